//! One node has a different password. All nodes report it.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use lab::world::World;
use nix::sys::signal::Signal;

use crate::cluster::{Stranger, assert_all_reach, cluster, eventually};
use crate::encrypted::{Password, is_up, status};

/// Longer than the router's grace period before it reports that all others refuse it.
const JUDGED: Duration = Duration::from_secs(8);

/// The message of a condition on a node.
fn condition(world: &World, node: usize, name: &str) -> Option<String> {
    let conditions = status(world, node).conditions.into_iter();
    let mut of_name = conditions.filter(|condition| condition.name == name);
    of_name.next().map(|condition| condition.message)
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn wrong_password_is_reported_by_both_sides() {
    let (right, wrong) = (
        Password::new("a long password for tests\n"),
        Password::new("quite another password\n"),
    );
    let mut world = cluster(3, 1, &[]);
    for node in 0..3 {
        world.end_router(node, Signal::SIGTERM).unwrap();
        let args = if node == 2 { &wrong } else { &right }.args();
        world.start_router_again(node, &args).unwrap();
    }
    eventually("the node knows that all others refuse it", || {
        world.nodes[2].status().is_ok() && condition(&world, 2, "password_refused").is_some()
    });
    let refused = condition(&world, 2, "password_refused").unwrap();
    assert!(refused.contains("the password differs"), "{refused}");
    let reason = status(&world, 2).ipam.reason.unwrap_or_default();
    assert!(!reason.contains("rmpeer"), "{reason}");
    let log = std::fs::read_to_string(&world.nodes[2].layout.log).unwrap();
    assert!(log.contains("refuse this one for its password"), "{log}");
    // The other side reports it too.
    eventually("the other side names the password", || {
        condition(&world, 0, "other_password").is_some()
    });
    let other = condition(&world, 0, "other_password").unwrap();
    assert!(other.contains("the password differs"), "{other}");
    // The other nodes stay connected, also when their password file changes.
    right.write("a long password for tests\nthe next password\n");
    eventually("both have read the file", || {
        [0, 1].iter().all(|&node| {
            let log = std::fs::read_to_string(&world.nodes[node].layout.log).unwrap();
            log.contains("passwords reloaded")
        })
    });
    std::thread::sleep(JUDGED);
    assert!(condition(&world, 0, "other_password").is_some());
    for node in [0, 1] {
        assert_eq!(condition(&world, node, "password_refused"), None);
        // The refused node is not listed again as unreachable.
        let faults = status(&world, node).faults(0);
        assert_eq!(faults.len(), 1, "{faults:?}");
    }

    // With the correct password, everything recovers, although the router starts with its stored
    // keys.
    world.end_router(2, Signal::SIGTERM).unwrap();
    world.start_router_again(2, &right.args()).unwrap();
    eventually("it is one of them", || {
        [(0, 2), (2, 0), (1, 2), (2, 1)]
            .iter()
            .all(|&(from, to)| is_up(&world, from, to))
    });
    assert_all_reach(&world);
    eventually("nobody speaks of passwords any more", || {
        (0..3).all(|node| {
            let conditions = status(&world, node).conditions;
            !conditions.iter().any(|c| c.name.contains("password"))
        })
    });
}

/// Both files are older than the stored keys, and no peer refuses those.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_restart_with_another_password_file_ends_the_former_password() {
    let [former, next] = ["a long password for tests", "quite another password"].map(Password::new);
    let mut world = cluster(2, 1, &[]);
    let restart = |world: &mut World, node: usize, password: &Password| {
        world.end_router(node, Signal::SIGTERM).unwrap();
        world.start_router_again(node, &password.args()).unwrap();
        eventually("the router answers", || world.nodes[node].status().is_ok());
    };
    restart(&mut world, 0, &former);
    restart(&mut world, 1, &former);
    eventually("the former password works", || is_up(&world, 0, 1));
    restart(&mut world, 0, &next);
    eventually("the router has changed its keys", || {
        let log = std::fs::read_to_string(&world.nodes[0].layout.log).unwrap();
        log.contains("passwords reloaded")
    });
    eventually("the peer is shut out", || !is_up(&world, 0, 1));
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn http_on_the_mesh_port_raises_no_password_condition() {
    let password = Password::new("a long password for tests\n");
    let world = cluster(1, 1, &password.args());
    let stranger = Stranger::join(&world, 66);
    let target = (world.nodes[0].layout.address, 6783);
    let stream = stranger.netns.run(|| TcpStream::connect(target));
    let mut stream = stream.unwrap().unwrap();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    // The router closes the connection.
    let _ = stream.read_to_end(&mut Vec::new());
    std::thread::sleep(JUDGED);
    assert_eq!(status(&world, 0).conditions, []);
}
