//! A router that gives its node less than the one it has replaced makes way for that one.

use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use lab::world::World;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{assert_all_reach, eventually, sh, supervised};
use crate::encrypted::{Password, is_up, status};
use crate::handover::{PASSWORD, log, succeed};
use crate::relay::part;
use crate::successor::Successor;

/// The node that is updated.
const NODE: usize = 1;

fn await_links(world: &World) {
    let others = || (0..world.nodes.len()).filter(|other| *other != NODE);
    eventually("all links are up", || {
        others().all(|other| is_up(world, NODE, other) && is_up(world, other, NODE))
    });
    assert_all_reach(world);
}

fn assert_undone(world: &World, flags: &[&str]) {
    await_links(world);
    let mut successor = Successor::start(world, NODE, flags);
    assert!(
        !successor.passes(&world.nodes[NODE]),
        "{}",
        log(world, NODE)
    );
    eventually("the old router returns", || {
        log(world, NODE).contains("the successor has ended")
    });
    await_links(world);
    eventually("the old router is ready", || {
        let status = status(world, NODE);
        status.not_ready.is_empty()
            && status
                .conditions
                .iter()
                .all(|one| one.harm_to_pods().is_none())
    });
}

/// The old router would keep a password that the new one has stored.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn first_password_is_undone() {
    assert_undone(&supervised(2, &[]), &Password::new(PASSWORD).args());
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn mistyped_password_is_undone() {
    let [right, wrong] = [PASSWORD, "a long pasword for tests"].map(Password::new);
    assert_undone(&supervised(2, &right.args()), &wrong.args());
}

/// Starts the containers of a node's router pods, which all mount one password.
struct Kubelet {
    world: World,
    command: Command,
    secret: Password,
    _peer_secret: Password,
}

impl Kubelet {
    /// Also returns the container of the pod `old`. The password is mistyped afterwards.
    fn new() -> (Self, Successor) {
        let [secret, peer_secret] = [PASSWORD; 2].map(Password::new);
        let mut world = supervised(2, &peer_secret.args());
        let command = Successor::command(&world, NODE, &secret.args());
        // Only routers in Kubernetes store their settings.
        let settings = Successor::command(&world, NODE, &secret.args())
            .arg("--check")
            .output();
        let stored = format!("{}/settings.toml", status(&world, NODE).node.state_dir);
        std::fs::write(stored, settings.unwrap().stdout).unwrap();
        let mut old = Successor::command(&world, NODE, &[]);
        world.end_router(NODE, Signal::SIGTERM).unwrap();
        // Like a variable, its password changes only when the container restarts.
        let old = succeed(&world, NODE, || {
            Successor::spawn(&world.nodes[NODE], old.env("POD_NAME", "old"))
        });
        secret.write("a long pasword for tests");
        (
            Self {
                world,
                command,
                secret,
                _peer_secret: peer_secret,
            },
            old,
        )
    }

    fn start(&mut self, pod: &str) -> Successor {
        let starts = || log(&self.world, NODE).matches("router started").count();
        let before = starts();
        let container =
            Successor::spawn(&self.world.nodes[NODE], self.command.env("POD_NAME", pod));
        eventually("the router starts", || starts() > before);
        container
    }

    fn stop(mut container: Successor) {
        kill(
            Pid::from_raw(container.0.id().cast_signed()),
            Signal::SIGTERM,
        )
        .unwrap();
        container.0.wait().unwrap();
    }

    fn is_held(&self) -> bool {
        status(&self.world, NODE)
            .not_ready
            .concat()
            .contains("this update has failed")
    }

    fn assert_keeps_the_password(&mut self, pod: &str) -> Successor {
        let reloads = |world: &World| log(world, NODE).matches("passwords reloaded").count();
        let before = reloads(&self.world);
        let container = self.start(pod);
        eventually("the router refuses the update", || self.is_held());
        // A router starts with its stored keys in any case.
        sleep(Duration::from_secs(4));
        await_links(&self.world);
        assert_eq!(reloads(&self.world), before);
        container
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn failed_update_stays_stopped_until_it_is_corrected() {
    let (mut kubelet, old) = Kubelet::new();
    assert!(!kubelet.start("new").passes(&kubelet.world.nodes[NODE]));
    eventually("the old router returns", || {
        log(&kubelet.world, NODE).contains("the successor has ended")
    });
    Kubelet::stop(old);
    Kubelet::stop(kubelet.assert_keeps_the_password("new"));
    let _old = kubelet.assert_keeps_the_password("old");
    kubelet.secret.write(PASSWORD);
    let mut corrected = kubelet.start("new");
    assert!(corrected.passes(&kubelet.world.nodes[NODE]));
    assert!(!kubelet.is_held());
    await_links(&kubelet.world);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn trial_outlasts_the_old_container_and_a_new_pod_forces_the_update() {
    let (mut kubelet, old) = Kubelet::new();
    let mut new = kubelet.start("new");
    Kubelet::stop(old);
    assert!(!new.passes(&kubelet.world.nodes[NODE]));
    Kubelet::stop(kubelet.assert_keeps_the_password("new"));
    let _forced = kubelet.start("forced");
    eventually("the peer refuses the password", || {
        status(&kubelet.world, NODE)
            .conditions
            .iter()
            .any(|one| one.name == "password_refused")
    });
}

/// The router is ready, because one of its links works.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn incomplete_list_of_identities_is_undone() {
    let password = Password::new(PASSWORD);
    let world = supervised(3, &password.args());
    assert_undone(
        &world,
        &["--allow-identity", &status(&world, 0).node.fingerprint],
    );
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn settings_that_pods_depend_on_get_no_trial() {
    let world = supervised(2, &[]);
    let (node, router) = (&world.nodes[NODE], world.nodes[NODE].supervised_pid());
    for (key, value) in [
        ("range", "10.80.0.0/12"),
        ("name", "other"),
        ("bridge", "other"),
    ] {
        assert!(!Successor::start(&world, NODE, &[&format!("--{key}"), value]).passes(node));
        assert!(log(&world, NODE).contains(&format!("{key} is {value}, and")));
        assert_eq!(node.supervised_pid(), router);
    }
}

/// Only routers in Kubernetes store their settings.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn health_address_without_probes_is_undone() {
    let world = supervised(2, &[]);
    let stored = format!("{}/settings.toml", status(&world, NODE).node.state_dir);
    std::fs::write(stored, "health_address = '127.0.0.1:6785'").unwrap();
    assert_undone(&world, &["--health-address", "127.0.0.1:7777"]);
}

macro_rules! wrong_settings {
    ($($test:ident: $flag:literal $value:literal,)*) => {$(
        #[test]
        #[ignore = "needs namespaces: .ci/full"]
        fn $test() {
            assert_undone(&supervised(2, &[]), &[$flag, $value]);
        }
    )*};
}

wrong_settings! {
    wrong_vni_is_undone: "--vni" "7",
    wrong_mtu_is_undone: "--mtu" "9000",
    wrong_address_is_undone: "--listen" "127.0.0.1",
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn release_that_fails_after_15_s_is_undone() {
    let fails = |signal: Option<Signal>| {
        let world = supervised(2, &[]);
        await_links(&world);
        let mut successor = succeed(&world, NODE, || Successor::start(&world, NODE, &[]));
        sleep(Duration::from_secs(15));
        let netns = &world.nodes[NODE].netns;
        let router = sh(netns, &format!("pgrep -P {}", successor.0.id()));
        match signal {
            Some(signal) => kill(Pid::from_raw(router.trim().parse().unwrap()), signal).unwrap(),
            None => part(&world, 0, NODE, "meta l4proto udp"),
        }
        assert!(
            !successor.passes(&world.nodes[NODE]),
            "{}",
            log(&world, NODE)
        );
        for node in world.nodes.iter().filter(|_| signal.is_none()) {
            sh(&node.netns, "nft delete table inet parted");
        }
        await_links(&world);
    };
    std::thread::scope(|scope| {
        for signal in [Some(Signal::SIGKILL), Some(Signal::SIGSTOP), None] {
            scope.spawn(move || fails(signal));
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn good_update_passes_while_a_peer_is_down() {
    let password = Password::new(PASSWORD);
    let mut world = supervised(3, &password.args());
    await_links(&world);
    world.end_router(2, Signal::SIGKILL).unwrap();
    eventually("the link is down", || {
        status(&world, NODE)
            .peers
            .iter()
            .any(|peer| !peer.state.is_open())
    });
    let mut successor = Successor::start(&world, NODE, &["--mtu", "1300"]);
    assert!(
        successor.passes(&world.nodes[NODE]),
        "{}",
        log(&world, NODE)
    );
}
