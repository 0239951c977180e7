//! A running cluster gets its first password node by node, and later removes it again.

use control::Encapsulation;
use lab::world::World;
use nix::sys::signal::Signal;

use crate::cluster::{assert_all_reach, cluster, eventually, pings, v4};
use crate::encrypted::{MARK, Password, capture, holding, is_up, send_many_marks, status};
use crate::relay::way;

const PASSWORD: &str = "a long password for tests\n";
const TRANSITION: [&str; 2] = ["--password-transition", "on"];
const ENCRYPTION_OFF: [&str; 2] = ["--encryption", "off"];
/// Data in a full-size packet of a pod without a password, without the headers of IP and ICMP.
const FULL: usize = 1450 - 28;

/// Replaces the routers one by one. Pods reach each other after each step.
fn roll(world: &mut World, args: &[&str]) {
    for node in 0..3 {
        world.end_router(node, Signal::SIGTERM).unwrap();
        world.start_router_again(node, args).unwrap();
        eventually("all have links with all", || {
            let pairs = [(0, 1), (1, 0), (1, 2), (2, 1), (0, 2), (2, 0)];
            pairs.iter().all(|&(from, to)| is_up(world, from, to))
        });
        assert_all_reach(world);
        for pod in &world.pods[1..] {
            assert!(pings(&world.pods[0].netns, v4(pod), FULL), "a full packet");
        }
    }
}

fn in_transition(world: &World, node: usize) -> bool {
    let conditions = status(world, node).conditions;
    conditions.iter().any(|c| c.name == "password_transition")
}

/// The node loses its password file or the setting, and continues with its stored key.
fn i4_a_node_keeps_its_password(world: &mut World, password: &Password) {
    let missing = |world: &World| {
        let conditions = status(world, 0).conditions.into_iter();
        let mut missing = conditions.filter(|one| one.name == "password_missing");
        missing.next().map(|one| one.message)
    };
    let met = |world: &World| [(0, 1), (1, 0), (0, 2), (2, 0)].map(|(a, b)| is_up(world, a, b));
    world.end_router(0, Signal::SIGTERM).unwrap();
    world.start_router_again(0, &[]).unwrap();
    eventually("it is one of them", || met(world) == [true; 4]);
    assert!(status(world, 0).overlay.encrypted);
    let why = missing(world).unwrap();
    assert!(why.contains("no password is set"), "{why}");

    world.end_router(0, Signal::SIGTERM).unwrap();
    password.write("");
    world.start_router_again(0, &password.args()).unwrap();
    eventually("it is one of them again", || met(world) == [true; 4]);
    let why = missing(world).unwrap();
    assert!(why.contains("contains no password"), "{why}");
    password.write(PASSWORD);
    eventually("the file is read again", || missing(world).is_none());
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn first_password_of_a_running_cluster() {
    let password = Password::new(PASSWORD);
    let mut world = cluster(3, 1, &[]);
    let with = password.args();
    let both = [with, TRANSITION].concat();
    let open = [with, ENCRYPTION_OFF].concat();

    roll(&mut world, &both);
    for node in 0..3 {
        assert!(in_transition(&world, node));
        assert!(!status(&world, node).overlay.password_required);
    }
    // Only members have access, but frames are as fast and large as without a password.
    roll(&mut world, &open);
    eventually("all frames are in the clear", || {
        let pairs = [(0, 1), (1, 0), (1, 2), (2, 1), (0, 2), (2, 0)];
        let vxlan = Some((Encapsulation::Vxlan, None));
        pairs
            .iter()
            .all(|&(from, to)| way(&world, from, to) == vxlan)
    });
    for node in 0..3 {
        let overlay = status(&world, node).overlay;
        assert!(overlay.password_required && !overlay.encrypted);
        assert_eq!(overlay.mtu, 1450);
    }
    // Frames become encrypted node by node. Pods keep their MTU.
    roll(&mut world, &with);
    let frames = capture(&mut world, 0, |world| {
        send_many_marks(world, 40);
        assert_all_reach(world);
    });
    assert!(frames.len() > 40, "{} frames crossed", frames.len());
    assert_eq!(holding(&frames, MARK), 0);
    for node in 0..3 {
        assert!(!in_transition(&world, node));
        assert!(status(&world, node).overlay.encrypted);
    }
    i4_a_node_keeps_its_password(&mut world, &password);

    roll(&mut world, &both);
    roll(&mut world, &TRANSITION);
    roll(&mut world, &[]);
    assert!(!status(&world, 0).overlay.encrypted);
}
