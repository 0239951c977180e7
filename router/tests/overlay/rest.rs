//! What routers do while nothing happens (docs/internals/rest.md).

use std::collections::BTreeMap;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use lab::world::{Node, World};

use crate::cluster::{eventually, sh, supervised};
use crate::encrypted::Password;

/// A new pod is announced for 50 s, and waits a minute for the shortcut.
const SETTLING_TIME: Duration = Duration::from_secs(65);
/// It has one slow tick.
const WINDOW: Duration = Duration::from_secs(60);
const MAX_WAKE_UPS_PER_SECOND: u64 = 30;

/// How often each thread of a router and its supervisor has gone to sleep, by its ID and name.
/// Other programs' load causes only involuntary switches.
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

/// What a node has done within [`WINDOW`].
#[derive(Debug)]
struct Activity {
    /// By thread.
    wake_ups: BTreeMap<String, u64>,
}

/// Lets the cluster come to rest, and watches its first node.
fn activity_at_rest(world: &World) -> Activity {
    sleep(SETTLING_TIME);
    let (node, began) = (&world.nodes[0], Instant::now());
    let before = sleeps(node);
    // Threads for blocking calls end after 10 s without work.
    let mut wake_ups = BTreeMap::new();
    while began.elapsed() < WINDOW {
        sleep(Duration::from_secs(1));
        wake_ups.extend(sleeps(node));
    }
    for (thread, count) in &mut wake_ups {
        *count -= before.get(thread).unwrap_or(&0);
    }
    Activity { wake_ups }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn lone_router_rarely_wakes_and_still_repairs() {
    let password = Password::new("a password that is long enough");
    let world = supervised(1, &password.args());
    let Activity { wake_ups } = activity_at_rest(&world);
    let total: u64 = wake_ups.values().sum();
    let limit = MAX_WAKE_UPS_PER_SECOND * WINDOW.as_secs();
    println!("{total} wake-ups in {WINDOW:?}: {wake_ups:?}");
    assert!((1..=limit).contains(&total));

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
