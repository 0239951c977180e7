//! Routers under the limits that a container runtime or a shell sets.

use std::{env, fs, thread};

use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

use crate::cluster::{assert_all_reach, eventually, sh, supervised};
use crate::handover::{log, reload, succeed};
use crate::successor::Successor;

/// Processes that `start` starts cannot send signals, as under CRI-O's AppArmor profile.
fn without_signals<T: Send>(start: impl FnOnce() -> T + Send) -> T {
    let calls = [
        libc::SYS_kill,
        libc::SYS_tgkill,
        libc::SYS_pidfd_send_signal,
    ];
    let filter = SeccompFilter::new(
        calls.map(|call| (call, Vec::new())).into(),
        SeccompAction::Allow,
        SeccompAction::Errno(libc::EACCES.cast_unsigned()),
        env::consts::ARCH.try_into().unwrap(),
    );
    let program = BpfProgram::try_from(filter.unwrap()).unwrap();
    let confined = || {
        seccompiler::apply_filter(&program).unwrap();
        start()
    };
    thread::scope(|scope| scope.spawn(confined).join().unwrap())
}

fn signal(to: &Successor, signal: Signal) {
    kill(Pid::from_raw(to.0.id().cast_signed()), signal).unwrap();
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn router_reloads_hands_over_and_stops_without_signals() {
    let mut world = supervised(1, &[]);
    let confined = || without_signals(|| Successor::start(&world, 0, &[]));
    let mut first = succeed(&world, 0, confined);
    assert!(first.passes(&world.nodes[0]));
    let mut second = succeed(&world, 0, confined);
    world.end_router(0, Signal::SIGTERM).unwrap();
    signal(&first, Signal::SIGTERM);
    assert!(first.0.wait().unwrap().success());

    succeed(&world, 0, || signal(&second, Signal::SIGUSR2));
    signal(&second, Signal::SIGTERM);
    eventually("the last router stops", || {
        second.0.try_wait().unwrap().is_some()
    });
    let log = log(&world, 0);
    assert_eq!(log.matches("handing over to").count(), 3, "{log}");
    assert!(second.0.wait().unwrap().success(), "{log}");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn router_raises_its_file_limit_and_takes_no_huge_pages() {
    let world = supervised(2, &[]);
    assert_all_reach(&world);
    let node = &world.nodes[0];
    let supervisor = node.router_pid().unwrap();
    sh(
        &node.netns,
        &format!("prlimit --pid {supervisor} --nofile=256:1000"),
    );
    reload(&world, 0);
    let router = node.supervised_pid().unwrap();
    let soft = format!("prlimit --pid {router} --nofile --noheadings --output SOFT");
    assert_eq!(sh(&node.netns, &soft).trim(), "1000");
    let status = fs::read_to_string(format!("/proc/{router}/status")).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}
