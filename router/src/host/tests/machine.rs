//! A machine with a bridge and packet rules, for the tests of reconcilers on tokio's paused clock.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use wire::Trouble;

use super::*;
use crate::host::forwarding::keep::Forwarding;
use crate::host::monitor::{Monitor, announce_changes};
use crate::reconcile::tests::{Bench, come_to_rest, paused};
use crate::reconcile::{Findings, Reconciler, Source};
use crate::rules::packet_rules::PacketRules;
use crate::rules::table_watch::{LostTables, TableEvents};
use crate::shared::Shared;

pub(crate) struct Machine {
    pub(crate) bench: Bench,
    pub(crate) settings: Arc<Settings>,
    pub(crate) host: Shared<Host>,
    pub(crate) rules: PacketRules,
    pub(crate) interfaces: watch::Receiver<()>,
    pub(crate) lost_tables: watch::Receiver<()>,
    pub(crate) transactions: watch::Receiver<u32>,
}

/// Runs a test on a machine with the card `eth0`, the bridge `br` and both monitors. `DIR` in the
/// flags is an empty directory.
pub(crate) fn on_machine(name: &str, flags: &[&str], test: impl AsyncFnOnce(Machine) + Send) {
    let dir = tempfile::tempdir().unwrap();
    let line = ["--bridge=br", "--tap=tap", "--state-dir=DIR"]
        .iter()
        .chain(flags);
    let path = dir.path().to_str().unwrap();
    let line: Vec<_> = line.map(|flag| flag.replace("DIR", path)).collect();
    let settings = Arc::new(settings(&Vec::from_iter(line.iter().map(String::as_str))));
    in_namespace(name, || {
        shell(
            "echo 1 >/proc/sys/net/ipv6/conf/default/addr_gen_mode
            echo 0 >/proc/sys/net/ipv4/ip_forward
            ip link add eth0 up type veth peer name far && ip link set far up && ip link set lo up
            ip address add 192.0.2.1/24 dev eth0 && ip route add default via 192.0.2.9",
        );
        let mut host = Host::open(&settings, ID).unwrap();
        host.raise_bridge(1450, address()).unwrap();
        let _tap = tap();
        host.join_tap().unwrap();
        let mac = host.bridge_mac().unwrap();
        paused(async {
            let (mut bench, host) = (Bench::new(), Shared::new(host));
            let conditions = bench.conditions.clone();
            let rules = PacketRules::new(
                &settings,
                (mac, false),
                BTreeMap::new(),
                conditions,
                <_>::default(),
            );
            let monitor = Monitor::open(host.clone()).unwrap();
            let (mut interfaces, tables) = (monitor.changes(), TableEvents::default());
            let lost_tables = tables.lost.subscribe();
            let transactions = tables.generation.subscribe();
            bench.tasks.keep_now(monitor).await;
            let tables = LostTables::open("br", tables, bench.tasks.changes.clone());
            bench.tasks.keep(tables.unwrap());
            announce_changes(&mut bench.tasks, &host).unwrap();
            bench.tasks.follow_files();
            interfaces.mark_unchanged();
            let machine = Machine {
                bench,
                settings,
                host,
                rules,
                interfaces,
                lost_tables,
                transactions,
            };
            test(machine).await;
        });
    });
}

/// Lets this many milliseconds pass, and the runs that are due by then.
pub(crate) async fn pass(milliseconds: u64) {
    sleep(Duration::from_millis(milliseconds + 2)).await;
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn outer_interfaces_wake_others_and_ports_do_not() {
    on_machine("monitor", &[], async |mut machine| {
        for (change, wakes) in [
            ("ip address add 192.0.2.2/24 dev eth0", true),
            // A worker of the kernel announces it later, and then adds its local route.
            (
                "ip address add fd00::1/64 dev eth0 nodad
                timeout 60 sh -c 'until ip -6 route show table local | grep -qw fd00::1; do :; done'",
                true,
            ),
            ("ip link set eth0 mtu 1400", true),
            (
                "ip link add port up master br type vxlan id 1 dstport 1",
                false,
            ),
            ("ip link delete port", false),
            ("ip link add eth1 type bridge", true),
            ("ip link set eth1 name eth2", true),
        ] {
            shell(change);
            pass(500).await;
            let has_woken = machine.interfaces.borrow_and_update().has_changed();
            assert_eq!(has_woken, wakes, "{change}");
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn interfaces_are_read_after_a_change_and_rarely_otherwise() {
    on_machine("links", &[], async |machine| {
        let links = || machine.host.lock().links().unwrap();
        // More notifications than the socket holds.
        shell("for i in $(seq 1200 1499); do echo link set eth0 mtu $i; done | ip -batch -");
        let eth0 = links().iter().find(|link| link.name == "eth0").cloned();
        assert_eq!(eth0.map(|link| link.mtu), Some(1499));
        // The kernel reports new carriers in its own time.
        let stays = async || {
            let before = links();
            pass(60_000).await;
            Arc::ptr_eq(&before, &links())
        };
        while !stays().await {}
        let before = links();
        pass(120_000).await;
        assert!(!Arc::ptr_eq(&before, &links()));
    });
}

/// Counts its runs.
struct Counter(Shared<u32>);

impl Reconciler for Counter {
    const NAME: &str = "the counter";
    const SOURCE: Source = Source::Network;

    async fn run(&mut self) -> Findings {
        *self.0.lock() += 1;
        Ok(Vec::new())
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn changes_of_the_configuration_end_the_rest_and_traffic_does_not() {
    on_machine("rest", &[], async |mut machine| {
        let runs = Shared::default();
        machine.bench.tasks.keep(Counter(runs.clone()));
        // The kernel reports new carriers in its own time, and the bridge's ports after them.
        std::thread::sleep(Duration::from_millis(1200));
        for (change, wakes) in [
            ("true", false),
            (
                "ip neigh add 192.0.2.7 lladdr 2:0:0:0:0:7 dev eth0 nud stale",
                false,
            ),
            (
                "ip neigh add 192.0.2.8 lladdr 2:0:0:0:0:8 dev eth0 nud permanent",
                true,
            ),
            ("ip link set eth0 mtu 1400", true),
            ("ip address add 192.0.2.2/24 dev eth0", true),
            ("ip route add blackhole 198.51.100.0/24", true),
            (
                "for i in $(seq 2000); do echo route add blackhole 198.51.100.0/24 metric $i; done | ip -b -",
                true,
            ),
            ("ip rule add table 7", true),
            ("nft add table ip other", true),
            ("echo 1 >/proc/sys/net/ipv4/conf/eth0/forwarding", true),
            ("echo 1 >/proc/sys/net/ipv4/conf/br/proxy_arp", true),
            ("echo 1 >/proc/sys/net/ipv4/conf/br/proxy_arp_pvlan", true),
            ("echo 1 >/proc/sys/net/ipv4/conf/br/route_localnet", true),
        ] {
            come_to_rest(&machine.bench.loops).await;
            *runs.lock() = 0;
            shell(change);
            pass(5000).await;
            assert_eq!(*runs.lock() > 0, wakes, "{change}");
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn rules_and_forwarding_follow_the_machine() {
    on_machine("forwarding", &[], async |mut machine| {
        machine.bench.tasks.keep(Forwarding {
            settings: machine.settings,
            host: machine.host,
            rules: machine.rules,
            interfaces: machine.interfaces,
            lost_tables: machine.lost_tables,
        });
        pass(250).await;
        let tables = shell("nft list tables | sort");
        let rules = "nft -s list ruleset | grep -c .";
        let forwards = |name| format!("cat /proc/sys/net/ipv4/conf/{name}/forwarding");
        let all = shell(rules);
        for (change, milliseconds, question, answer) in [
            (
                "nft flush ruleset",
                1000,
                "nft list tables | sort",
                &tables[..],
            ),
            (
                "nft list tables | head -1 | sed s/^/flush\\ / | nft -f -",
                5000,
                rules,
                &all,
            ),
            (
                "ip link add eth1 type bridge",
                520,
                &forwards("eth1"),
                "2\n",
            ),
            (
                "echo 0 >/proc/sys/net/ipv4/conf/eth0/forwarding",
                5000,
                &forwards("eth0"),
                "2\n",
            ),
        ] {
            come_to_rest(&machine.bench.loops).await;
            shell(change);
            pass(milliseconds).await;
            assert_eq!(shell(question), answer, "{change}");
        }
        assert!(tables.contains("inet") && !machine.bench.kinds().contains(&Trouble::PacketRules));
    });
}
