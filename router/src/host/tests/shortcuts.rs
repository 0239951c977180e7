//! The shortcut's reconcilers on a machine with a bridge, on tokio's paused clock.

use std::sync::Arc;

use control::ShortcutState;
use hostnet::nft::{Family, Nft, Step, Table};

use super::machine::{Machine, on_machine, pass};
use super::shell;
use crate::rules::TableKind;
use crate::shortcuts::Shortcut;
use crate::shortcuts::keep::{CAPTURE_TABLE, start};

pub(crate) async fn started(machine: &mut Machine) -> Shortcut {
    let (shortcut, settings) = (Shortcut::default(), Arc::clone(&machine.settings));
    let transactions = machine.transactions.clone();
    let started = start(
        &shortcut,
        (settings, TableKind::is_of_weft),
        transactions,
        &mut machine.bench.tasks,
    )
    .await;
    started.expect("this test needs root: it loads a BPF program");
    pass(0).await;
    shortcut
}

#[test]
#[ignore = "needs root: .ci/run"]
fn capture_pauses_the_shortcut_until_it_is_killed() {
    on_machine("captured", &["--shortcut=on"], async |mut machine| {
        let shortcut = started(&mut machine).await;
        assert_eq!(shortcut.status().state, ShortcutState::On);
        let table = Table {
            family: Family::Inet,
            name: format!("{CAPTURE_TABLE}1"),
            counters: Vec::new(),
            sets: Vec::new(),
            chains: Vec::new(),
        };
        let mut capture = Nft::open().unwrap();
        capture.apply(&[Step::CreateOwned(table)]).unwrap();
        pass(260).await;
        assert_eq!(shortcut.status().state, ShortcutState::Paused);
        drop(capture);
        // A program that another test is starting may have the socket for a moment.
        shell("while nft list tables | grep -q capture; do :; done");
        pass(260).await;
        assert_eq!(shortcut.status().state, ShortcutState::On);
    });
}

#[test]
#[ignore = "needs root: .ci/run"]
fn new_port_gets_the_program_within_a_second() {
    on_machine("hooks", &["--shortcut=on"], async |mut machine| {
        let shortcut = started(&mut machine).await;
        assert_eq!(shortcut.status().interfaces, 0);
        // With the qdisc, a pod need not send first. The TAP follows the first pod.
        shell("ip link add pod type veth; tc qdisc add dev pod clsact; ip link set pod master br");
        pass(1000).await;
        assert_eq!(shortcut.status().interfaces, 2);
    });
}

#[test]
#[ignore = "needs root: .ci/run"]
fn rules_of_another_program_void_the_recordings() {
    on_machine("foreign", &["--shortcut=on"], async |mut machine| {
        let shortcut = started(&mut machine).await;
        pass(1000).await;
        let before = shortcut.generation();
        shell("nft add table inet other");
        pass(260).await;
        assert!(shortcut.generation() > before);
    });
}
