//! What routers do while nothing happens (docs/internals/rest.md).

use std::collections::BTreeMap;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use lab::world::{Node, World};

use crate::cluster::{cluster, counter, eventually, pings_soon, sh, supervised, v4};
use crate::encrypted::Password;

/// A new pod is announced for 50 s, and waits a minute for the shortcut. Checks follow that.
const SETTLING_TIME: Duration = Duration::from_secs(85);
/// It has one slow tick.
const WINDOW: Duration = Duration::from_secs(60);
/// The limits for one second, among three nodes.
const MAX_WAKE_UPS: u64 = 30;
const MAX_PACKETS: u64 = 5;
const MAX_BYTES: u64 = 1000;
/// A kernel path has its own probes, and its counters are read each second.
const KERNEL_PATH_LIMITS: [u64; 3] = [70, 10, 2000];
/// A lone router has 9. Beside other tests it also waits for the kernel's locks, which can double
/// that.
const MAX_LONE_WAKE_UPS: u64 = 28;

/// How often each thread of a router and its supervisor has gone to sleep, by its ID and name.
/// Other programs' use of the CPU causes only involuntary switches.
fn sleeps(node: &Node) -> BTreeMap<String, u64> {
    let processes = [node.router_pid(), node.supervised_pid()].map(Option::unwrap);
    let threads = processes.map(|pid| fs::read_dir(format!("/proc/{pid}/task")).unwrap());
    let threads = threads.into_iter().flatten().filter_map(|thread| {
        // The thread may have ended.
        let status = fs::read_to_string(thread.ok()?.path().join("status")).ok()?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
        let count = field("voluntary_ctxt_switches:")?.trim().parse().ok()?;
        let name = format!("{} {}", field("Name:")?.trim(), field("Pid:")?.trim());
        Some((name, count))
    });
    threads.collect()
}

/// The bytes and packets that a node has sent on the underlay.
fn sent(node: &Node) -> [u64; 2] {
    let counters = sh(&node.netns, "grep eth0: /proc/thread-self/net/dev");
    let counters = Vec::from_iter(counters.split(':').nth(1).unwrap().split_whitespace());
    [8, 9].map(|column| counters[column].parse().unwrap())
}

/// What a node has done within [`WINDOW`].
#[derive(Debug)]
struct Activity {
    /// By thread.
    wake_ups: BTreeMap<String, u64>,
    bytes: u64,
    packets: u64,
}

impl Activity {
    fn assert_within(&self, [wake_ups, packets, bytes]: [u64; 3]) {
        let total: u64 = self.wake_ups.values().sum();
        println!("{total} wake-ups in {WINDOW:?}: {self:?}");
        assert!((1..=wake_ups * WINDOW.as_secs()).contains(&total));
        assert!(self.packets <= packets * WINDOW.as_secs());
        assert!(self.bytes <= bytes * WINDOW.as_secs());
    }
}

/// Lets the cluster come to rest, and watches its first node.
fn activity_at_rest(world: &World) -> Activity {
    sleep(SETTLING_TIME);
    let (node, began) = (&world.nodes[0], Instant::now());
    let (before, sent_before) = (sleeps(node), sent(node));
    // Threads for blocking calls end after 10 s without work.
    let mut wake_ups = BTreeMap::new();
    while began.elapsed() < WINDOW {
        sleep(Duration::from_secs(1));
        wake_ups.extend(sleeps(node));
    }
    for (thread, count) in &mut wake_ups {
        *count -= before.get(thread).unwrap_or(&0);
    }
    let [bytes, packets] = sent(node);
    Activity {
        wake_ups,
        bytes: bytes - sent_before[0],
        packets: packets - sent_before[1],
    }
}

/// Pods' packets end the rest of their link, which then gets full-size probes and checks.
fn assert_traffic_is_probed(world: &World) {
    eventually("the link is busy", || {
        let ([before, _], began) = (sent(&world.nodes[0]), Instant::now());
        while began.elapsed() < WINDOW / 4 {
            assert!(pings_soon(&world.pods[0].netns, v4(&world.pods[1]), 56));
            sleep(Duration::from_secs(1));
        }
        sent(&world.nodes[0])[0] - before > 2 * MAX_BYTES * began.elapsed().as_secs()
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn encrypted_links_are_quiet_until_pods_use_them() {
    let password = Password::new("a password that is long enough");
    let world = supervised(3, &password.args());
    activity_at_rest(&world).assert_within([MAX_WAKE_UPS, MAX_PACKETS, MAX_BYTES]);
    assert_traffic_is_probed(&world);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn kernel_paths_are_quiet_until_pods_use_them() {
    let world = supervised(3, &["--datapath", "vxlan"]);
    activity_at_rest(&world).assert_within(KERNEL_PATH_LIMITS);
    assert_traffic_is_probed(&world);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn direct_routes_are_quiet_until_pods_use_them() {
    let world = supervised(3, &["--datapath", "direct"]);
    activity_at_rest(&world).assert_within(KERNEL_PATH_LIMITS);
    assert_traffic_is_probed(&world);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn lone_router_rarely_wakes_and_still_repairs() {
    let password = Password::new("a password that is long enough");
    let world = supervised(1, &password.args());
    activity_at_rest(&world).assert_within([MAX_LONE_WAKE_UPS, 1, 100]);

    let node = &world.nodes[0];
    let store = node.layout.state_dir.join("ipam.redb");
    fs::remove_file(&store).unwrap();
    eventually("the address store is back", || store.exists());
    let bridge = node.status().unwrap().overlay.bridge;
    sh(&node.netns, &format!("ip link set {bridge} down"));
    eventually("the bridge is up again", || {
        sh(&node.netns, "ip link show up type bridge").contains(&bridge)
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_storm_of_routes_is_counted() {
    let world = cluster(1, 0, &[]);
    let (node, mut tables) = (&world.nodes[0], 1000..);
    // After another change, the router discards the queue without counting it.
    eventually("the status has an overflow", || {
        let table = tables.next().unwrap();
        let route = format!("route add blackhole 198.51.100.0/24 table {table} metric %g");
        sh(&node.netns, &format!("seq -f '{route}' 300 | ip -batch -"));
        counter(&node.status().unwrap(), "netlink_overflows") > 0
    });
}
