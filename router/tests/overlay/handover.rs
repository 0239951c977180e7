//! Encrypted traffic while routers are reloaded, replaced and killed.

use std::collections::BTreeSet;
use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lab::world::World;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use wire::sleeve::{self, Kind};

use crate::cluster::{Stranger, WEFT, assert_all_reach, counter, eventually, supervised};
use crate::datagrams::{Datagrams, IN_FLIGHT};
use crate::encrypted::{MARK, Password, capture, holding, is_up, send_marks, status};
use crate::relay::{move_behind_nat, part, relayed_by, way};
use crate::successor::Successor;
use crate::verbs::try_weft;

pub(crate) const PASSWORD: &str = "a long password for tests\n";
const RESUMED: &str = "forwarding with the links of the last router";

pub(crate) fn log(world: &World, node: usize) -> String {
    fs::read_to_string(&world.nodes[node].layout.log).unwrap()
}

fn signal(pid: Option<u32>, signal: Signal) {
    kill(Pid::from_raw(pid.unwrap().cast_signed()), signal).unwrap();
}

/// Does what starts another router, and waits until that has its links.
pub(crate) fn succeed<T>(world: &World, node: usize, start: impl FnOnce() -> T) -> T {
    let starts = || log(world, node).matches("router started").count();
    let (before, result) = (starts(), start());
    eventually("the next router has its links", || {
        let mut others = (0..world.nodes.len()).filter(|other| *other != node);
        starts() > before && others.all(|other| is_up(world, node, other))
    });
    result
}

pub(crate) fn reload(world: &World, node: usize) {
    let supervisor = world.nodes[node].router_pid();
    succeed(world, node, || signal(supervisor, Signal::SIGUSR2));
}

fn crash(world: &World, node: usize) {
    let router = world.nodes[node].supervised_pid();
    succeed(world, node, || signal(router, Signal::SIGKILL));
}

/// Asserts that at most this many datagrams between the first and the last pod are lost.
#[track_caller]
fn assert_loses_at_most(most: usize, world: &World, during: impl FnOnce()) {
    let datagrams = Datagrams::start(&world.pods[0], world.pods.last().unwrap(), 0).unwrap();
    during();
    send_marks(world);
    if let Err(error) = datagrams.end(most) {
        panic!("{error}{}", world.log_tails());
    }
}

/// The sealed datagrams in frames of the underlay.
fn sealed(frames: &[Vec<u8>]) -> impl Iterator<Item = (sleeve::Header, &[u8])> {
    let udp = frames
        .iter()
        .filter(|frame| frame.len() > 70 && frame[12..14] == [8, 0] && frame[23] == 17);
    let parsed = udp.filter_map(|frame| Some((sleeve::parse(&frame[42..]).ok()?.0, &frame[42..])));
    parsed.filter(|(header, _)| [Kind::SEALED, Kind::AGGREGATE].contains(&header.kind))
}

/// Reloads and kills the routers of these nodes in turn, `WEFT_TEST_HANDOVERS` times each. The first
/// node's underlay is captured.
fn hand_over(mut world: World, nodes: &[usize], rounds: usize) {
    let given = std::env::var("WEFT_TEST_HANDOVERS").ok();
    let rounds = given.map_or(rounds, |rounds| rounds.parse().unwrap());
    assert_all_reach(&world);
    let frames = capture(&mut world, 0, |world| {
        for &node in nodes.iter().cycle().take(rounds * nodes.len()) {
            assert_loses_at_most(0, world, || reload(world, node));
            assert_loses_at_most(IN_FLIGHT, world, || crash(world, node));
        }
    });
    assert_eq!(holding(&frames, MARK), 0);
    let mut nonces = BTreeSet::new();
    for (header, datagram) in sealed(&frames) {
        let nonce = (
            header.source,
            header.destination,
            header.epoch,
            &datagram[20..28],
        );
        assert!(nonces.insert(nonce), "{nonce:?} is used twice");
    }
    assert!(nonces.len() > 100 * rounds, "{}", nonces.len());
    for &node in nodes {
        assert_eq!(log(&world, node).matches(RESUMED).count(), 2 * rounds);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i4_direct_traffic_survives_updates_and_crashes() {
    let password = Password::new(PASSWORD);
    hand_over(supervised(2, &password.args()), &[0, 1], 2);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i4_relayed_traffic_survives_updates_and_crashes() {
    let password = Password::new(PASSWORD);
    let world = supervised(3, &password.args());
    part(&world, 0, 2, "");
    eventually("both relay through the second", || {
        send_marks(&world);
        let through = relayed_by(&world, 1);
        way(&world, 0, 2) == through && way(&world, 2, 0) == through
    });
    hand_over(world, &[0, 1], 1);
}

/// As when two hosts behind NATs have met through a third one, which is off now.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn links_outlast_reloads_without_the_mesh() {
    let password = Password::new(PASSWORD);
    let world = supervised(2, &password.args());
    part(&world, 0, 1, "meta l4proto tcp");
    assert_loses_at_most(0, &world, || {
        reload(&world, 0);
        reload(&world, 1);
    });
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i4_traffic_behind_a_nat_survives_updates_and_crashes() {
    let password = Password::new(PASSWORD);
    let mut world = supervised(2, &password.args());
    world.end_router(1, Signal::SIGKILL).unwrap();
    let _gateway = move_behind_nat(&world, 1, 77);
    world.start_router_again(1, &[]).unwrap();
    eventually("the link is up", || {
        is_up(&world, 0, 1) && is_up(&world, 1, 0)
    });
    hand_over(world, &[0, 1], 1);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn i4_recorded_datagrams_are_refused_after_a_crash() {
    let password = Password::new(PASSWORD);
    let mut world = supervised(2, &password.args());
    let frames = capture(&mut world, 1, |world| {
        assert_loses_at_most(0, world, || ());
    });
    let id = status(&world, 1).node.id;
    let recorded = sealed(&frames).filter(|(header, _)| header.destination == id);
    let recorded: Vec<_> = recorded.collect();
    assert!(recorded.len() > 10, "{}", recorded.len());
    crash(&world, 1);

    let stranger = Stranger::join(&world, 200);
    let socket = stranger.netns.run(|| UdpSocket::bind("0.0.0.0:0"));
    let (socket, to) = (socket.unwrap().unwrap(), world.nodes[1].layout.address);
    for (_, datagram) in &recorded {
        socket.send_to(datagram, (to, 6783)).unwrap();
    }
    // So the new router has the old key, and its window.
    eventually("all are known as replays", || {
        counter(&status(&world, 1), "drop_seal_replayed") == recorded.len() as u64
    });
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn replaced_router_returns_unless_it_is_stopped() {
    let password = Password::new(PASSWORD);
    let mut world = supervised(2, &password.args());
    assert_all_reach(&world);
    let replace = |further: &[&str]| Successor::start(&world, 1, further);
    assert_loses_at_most(0, &world, || {
        // One fails before it takes over, and one afterwards.
        assert!(!replace(&["--mtu", "none"]).passes(&world.nodes[1]));
        succeed(&world, 1, || {
            assert!(!replace(&["--metrics-address", "192.0.2.77:1"]).passes(&world.nodes[1]));
        });
    });

    assert_loses_at_most(IN_FLIGHT, &world, || {
        let killed = succeed(&world, 1, || replace(&[]));
        succeed(&world, 1, || drop(killed));
    });

    let datagrams = Datagrams::start(&world.pods[0], &world.pods[1], 0).unwrap();
    let _last = succeed(&world, 1, || replace(&[]));
    world.end_router(1, Signal::SIGTERM).unwrap();
    let ended = datagrams.end(0);
    assert!(
        ended.is_ok() && is_up(&world, 1, 0),
        "{ended:?}{}",
        world.log_tails()
    );
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn commands_wait_for_the_next_router() {
    let world = supervised(2, &[]);
    assert_all_reach(&world);
    let node = &world.nodes[0];
    let starts = || log(&world, 0).matches("router started").count();
    let commands: [&[&str]; 3] = [&["status"], &["ps"], &["status", "ipam"]];
    for round in 0..6 {
        let before = starts();
        match round % 3 {
            0 | 1 => signal(node.router_pid(), Signal::SIGUSR2),
            _ => signal(node.supervised_pid(), Signal::SIGKILL),
        }
        for command in commands.iter().cycle().take_while(|_| starts() == before) {
            let errors = String::from_utf8(try_weft(node, command).stderr).unwrap();
            assert!(!errors.contains("cannot reach"), "{command:?}: {errors}");
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn reloads_in_quick_succession_are_no_crash() {
    let password = Password::new(PASSWORD);
    let world = supervised(2, &password.args());
    assert_all_reach(&world);
    succeed(&world, 0, || {
        for pause in (0..200).step_by(10).map(Duration::from_millis) {
            signal(world.nodes[0].router_pid(), Signal::SIGUSR2);
            std::thread::sleep(pause);
        }
    });
    let log = log(&world, 0);
    assert!(
        !log.contains("crashed") && !log.contains("no reload"),
        "{log}"
    );
    assert_all_reach(&world);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn reload_with_another_decisive_setting_stops_the_router_first() {
    let config = tempfile::NamedTempFile::new().unwrap();
    let world = supervised(2, &["--config", config.path().to_str().unwrap()]);
    assert_all_reach(&world);
    fs::write(&config, "offloads = false").unwrap();
    reload(&world, 0);
    let log = log(&world, 0);
    assert!(log.contains("stopping") && !log.contains(RESUMED), "{log}");
    assert_all_reach(&world);
}

/// Two nodes, and the path of the first one's executable, which a test may replace.
fn replaceable(args: &[&str]) -> (World, PathBuf, TempDir) {
    // A hard link needs the same file system.
    let dir = tempfile::tempdir_in(Path::new(WEFT).parent().unwrap()).unwrap();
    let weft = dir.path().join("weft");
    fs::hard_link(WEFT, &weft).unwrap();
    let mut world = supervised(2, args);
    world.end_router(0, Signal::SIGTERM).unwrap();
    let args = args.iter().map(Into::into).collect();
    world.start_router_as(0, &weft, args).unwrap();
    eventually("the link is up", || {
        is_up(&world, 0, 1) && is_up(&world, 1, 0)
    });
    (world, weft, dir)
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn a_killed_check_of_the_settings_is_repeated_once() {
    let password = Password::new(PASSWORD);
    let (world, weft, _dir) = replaceable(&password.args());
    let kill_check_after = |command: &str| {
        fs::remove_file(&weft).unwrap();
        fs::write(&weft, format!("#!/bin/sh\n{command}\nkill -9 $$\n")).unwrap();
        fs::set_permissions(&weft, fs::Permissions::from_mode(0o755)).unwrap();
    };
    kill_check_after(r#"echo started >> "$0.log""#);
    signal(world.nodes[0].router_pid(), Signal::SIGUSR2);
    eventually("the reload is refused", || {
        log(&world, 0).contains("no reload")
    });
    let starts = fs::read_to_string(weft.with_extension("log")).unwrap();
    assert_eq!(starts.lines().count(), 2);

    kill_check_after(&format!(r#"ln -sf '{WEFT}' "$0""#));
    reload(&world, 0);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn settings_that_break_after_the_check_do_not_end_the_router() {
    let config = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    let path = config.to_str().unwrap();
    let (world, weft, dir) = replaceable(&["--config", path]);
    let script = dir.path().join("check");
    let text = format!("#!/bin/sh\necho 'mtu = 70000' >'{path}'\nln -sf '{WEFT}' \"$0\"\n");
    fs::write(&script, text).unwrap();
    // A child copies it, because nobody may have it open for writing when it runs.
    let mut install = std::process::Command::new("install");
    assert!(install.arg(&script).arg(&weft).status().unwrap().success());

    reload(&world, 0);
    let mut conditions = status(&world, 0).conditions.into_iter();
    let is_named = |message: &str| message.contains("70000");
    assert!(conditions.any(|one| one.name == "settings_invalid" && is_named(&one.message)));
    assert_all_reach(&world);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn old_executable_returns_if_a_reload_fails() {
    let config = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    let password = Password::new(PASSWORD);
    let args = [
        &password.args()[..],
        &["--config", config.to_str().unwrap()],
    ]
    .concat();
    let (world, weft, _dir) = replaceable(&args);
    // As a package does, the update deletes the old file.
    fs::remove_file(&weft).unwrap();
    symlink(WEFT, &weft).unwrap();
    let process = Path::new("/proc").join(world.nodes[0].router_pid().unwrap().to_string());
    let is_old = || fs::read_link(process.join("exe")).unwrap() != Path::new(WEFT);
    let failure = || {
        let mut conditions = status(&world, 0).conditions.into_iter();
        conditions.find(|one| one.name == "settings_invalid")
    };

    for (key, address) in [
        ("metrics_address", "192.0.2.77:1"),
        ("health_address", "192.0.2.78:1"),
    ] {
        fs::write(&config, format!("{key} = '{address}'")).unwrap();
        let downs = || log(&world, 1).matches("link down").count();
        let datagrams = Datagrams::start(&world.pods[0], &world.pods[1], 0).unwrap();
        let before = downs();
        reload(&world, 0);
        // On a slow machine, two starts outlast the 3 s after which the peer gives up the link.
        datagrams.check(usize::MAX, Duration::ZERO).unwrap();
        let ended = datagrams.end(if downs() == before { 0 } else { usize::MAX });
        assert!(ended.is_ok() && is_old(), "{ended:?}{}", world.log_tails());
        let message = failure().unwrap().message;
        assert!(message.contains(address), "{message}");
        assert_eq!(fs::read_to_string(process.join("comm")).unwrap(), "weft\n");
    }

    fs::write(&config, "").unwrap();
    reload(&world, 0);
    assert!(failure().is_none() && !is_old(), "{}", world.log_tails());

    crash(&world, 0);
    crash(&world, 0);
    let message = failure().unwrap().message;
    assert!(message.contains("SIGKILL") && is_old(), "{message}");
    assert_all_reach(&world);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i4_new_password_means_a_cold_start() {
    let mut world = supervised(2, &["--datapath", "userspace"]);
    assert_all_reach(&world);
    let password = Password::new(PASSWORD);
    let _successor = Successor::start(&world, 0, &password.args());
    eventually("it refuses the links", || {
        log(&world, 0).contains("its password_file was different")
    });
    let frames = capture(&mut world, 0, |world| {
        eventually("it has started", || {
            send_marks(world);
            log(world, 0).matches("router started").count() == 2
        });
        send_marks(world);
    });
    assert_eq!(holding(&frames, MARK), 0);
    assert!(!log(&world, 0).contains(RESUMED));
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn router_goes_on_if_no_other_can_take_over() {
    let password = Password::new(PASSWORD);
    let world = supervised(1, &password.args());
    let router = world.nodes[0].supervised_pid();
    fs::remove_file(password.args()[1]).unwrap();
    signal(world.nodes[0].router_pid(), Signal::SIGUSR2);
    eventually("the reload is refused", || {
        log(&world, 0).contains("no reload")
    });
    assert_eq!(world.nodes[0].supervised_pid(), router);

    // As with a release without handover, nobody listens.
    let world = crate::cluster::cluster(1, 1, &[]);
    assert!(!Successor::start(&world, 0, &[]).passes(&world.nodes[0]));
    assert!(
        log(&world, 0).contains("cannot hand over"),
        "{}",
        log(&world, 0)
    );
    assert!(world.nodes[0].status().is_ok());
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn refused_reload_is_a_condition_until_one_succeeds() {
    let config = tempfile::NamedTempFile::new().unwrap();
    let world = supervised(1, &["--config", config.path().to_str().unwrap()]);
    let shows = |text: &str| {
        let mut conditions = status(&world, 0).conditions.into_iter();
        conditions.any(|one| one.name == "settings_invalid" && one.message.contains(text))
    };
    for (settings, named) in [
        ("mut = 1300", "mut"),
        ("\n\nmtu = [", "line 3"),
        ("offloads = 'maybe'", "maybe"),
        ("password_file = '/missing'", "/missing"),
    ] {
        fs::write(&config, settings).unwrap();
        signal(world.nodes[0].router_pid(), Signal::SIGUSR2);
        eventually(settings, || shows(named));
    }
    crash(&world, 0);
    eventually("the next router shows it too", || shows("/missing"));
    fs::write(&config, "").unwrap();
    reload(&world, 0);
    assert!(!shows(""));
}
