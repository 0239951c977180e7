//! Another program damages a running node, and the status is compared with what pods see.

use std::net::Ipv4Addr;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use control::{Health, Status};
use hostnet::netlink::Netlink;
use lab::probe::ping::Pinger;
use lab::world::World;

use crate::cluster::{PATIENCE, Stranger, cluster, sh, v4};

/// Clusters that are damaged at the same time.
const CLUSTERS: usize = 5;

/// What people and programs do to hosts, and how to undo it. `$PORT` is a pod's port on the bridge.
const DAMAGES: [(&str, &str); 20] = [
    ("ip route flush dev weft", "ip route replace 10.32.0.0/12 dev weft"),
    ("ip address flush dev weft", ":"),
    ("ip link set weft down", "ip link set weft up"),
    ("ip link set $PORT nomaster", "ip link set $PORT master weft"),
    ("ip link set $PORT down", "ip link set $PORT up"),
    ("ip link set weft-tap nomaster", "ip link set weft-tap master weft"),
    ("ip link set weft-tap down", "ip link set weft-tap up"),
    (
        "echo 0 >/proc/sys/net/ipv4/conf/weft/forwarding",
        "echo 1 >/proc/sys/net/ipv4/conf/weft/forwarding",
    ),
    (
        "echo 0 >/proc/sys/net/ipv4/conf/eth0/forwarding",
        "echo 1 >/proc/sys/net/ipv4/conf/eth0/forwarding",
    ),
    ("echo 0 >/proc/sys/net/ipv4/ip_forward", "echo 1 >/proc/sys/net/ipv4/ip_forward"),
    (
        "ip route add 10.32.0.0/12 dev eth0 table 52 && ip rule add priority 5270 table 52",
        "ip rule del priority 5270 table 52; ip route flush table 52",
    ),
    (
        "ip rule add to 10.32.0.0/12 priority 99 unreachable",
        "ip rule del to 10.32.0.0/12 priority 99 unreachable",
    ),
    (
        "iptables -I FORWARD -s 10.32.0.0/12 -j DROP",
        "iptables -D FORWARD -s 10.32.0.0/12 -j DROP",
    ),
    (
        "iptables -I OUTPUT -d 10.32.0.0/12 -j DROP",
        "iptables -D OUTPUT -d 10.32.0.0/12 -j DROP",
    ),
    (
        "iptables -t raw -A PREROUTING ! -i eth0 -s 10.32.0.0/12 -j DROP",
        "iptables -t raw -F PREROUTING",
    ),
    ("iptables -P FORWARD DROP", "iptables -P FORWARD ACCEPT"),
    (
        "nft 'table bridge wall { chain drops { type filter hook forward priority 0
            ip daddr 10.32.0.0/12 drop; }; }'",
        "nft delete table bridge wall",
    ),
    (
        "nft 'table inet wall { chain drops { type filter hook postrouting priority 200
            oifname != \"weft\" ip daddr != 127.0.0.0/8 meta l4proto { icmp, udp } ct original ip saddr 10.32.0.0/12 drop; }; }'",
        "nft delete table inet wall",
    ),
    ("nft delete table inet weft", ":"),
    ("nft flush ruleset", ":"),
];

/// Whether a pod of the first node can do what it should: reach its node, a pod of its node, a pod
/// of another node, and a machine outside; and whether the node reaches it.
fn works(world: &World, outside: Ipv4Addr) -> bool {
    let [pod, neighbour, far, ..] = &world.pods[..] else {
        panic!("two pods on each node")
    };
    let node = &world.nodes[0];
    let reaches = |netns, targets: &[Ipv4Addr]| {
        let mut pinger = Pinger::open(netns, 78).unwrap();
        let targets: Vec<_> = targets.iter().copied().map(Into::into).collect();
        // The kernel may say that there is no route.
        let reached = pinger.reach(&targets, 2, Duration::from_millis(400));
        reached.is_ok_and(|reached| reached.into_iter().all(|reached| reached))
    };
    let targets = [node.layout.address, v4(neighbour), v4(far), outside];
    reaches(&pod.netns, &targets) && reaches(&node.netns, &[v4(pod)])
}

fn is_good(status: &Status) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let faults = status.faults(now.as_secs());
    !faults.iter().any(|fault| fault.health == Health::Bad)
}

/// Damages a cluster in these ways, one after the other. Returns those that went unnoticed.
fn unnoticed(damages: &[(&str, &str)], number: u8) -> Vec<String> {
    let world = cluster(2, 2, &[]);
    let outside = Stranger::join(&world, 100 + number);
    let node = &world.nodes[0];
    let links = Netlink::open_in(&node.netns).unwrap().links().unwrap();
    let alias = format!("/{}", lab::layout::IFNAME);
    let port = links.iter().find(|link| {
        let of_pod = link
            .alias
            .as_ref()
            .is_some_and(|name| name.ends_with(&alias));
        of_pod && link.name.starts_with("vw")
    });
    let port = format!("PORT={}; ", port.unwrap().name);
    let is_well = || works(&world, outside.address) && is_good(&node.status().unwrap());
    let mut unnoticed = Vec::new();
    for (damage, undo) in damages {
        let end = Instant::now() + PATIENCE;
        while !is_well() {
            let conditions = node.status().unwrap().conditions;
            assert!(Instant::now() < end, "before {damage}: {conditions:?}");
        }
        sh(&node.netns, &format!("{port}{damage}"));
        let end = Instant::now() + PATIENCE;
        // Repaired or reported: both will do.
        while !works(&world, outside.address) && is_good(&node.status().unwrap()) {
            if Instant::now() > end {
                unnoticed.push((*damage).to_owned());
                break;
            }
        }
        sh(
            &node.netns,
            &format!("{port}{{ {undo}; }} 2>/dev/null || true"),
        );
    }
    unnoticed
}

/// `WEFT_TEST_SEED` chooses another order.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i8_status_is_never_good_while_pods_are_cut_off() {
    let seed = std::env::var("WEFT_TEST_SEED").ok();
    let seed = seed.and_then(|seed| seed.parse().ok());
    let seed: u64 = seed.unwrap_or(1);
    let mut damages = DAMAGES;
    let mut random = seed;
    for last in (1..damages.len()).rev() {
        // Knuth's MMIX generator.
        random = random.wrapping_mul(6_364_136_223_846_793_005);
        random = random.wrapping_add(1_442_695_040_888_963_407);
        let other = usize::try_from((random >> 33) % (last as u64 + 1)).unwrap();
        damages.swap(last, other);
    }
    let unnoticed: Vec<_> = thread::scope(|scope| {
        let share = damages.len() / CLUSTERS;
        let running = damages.chunks(share).zip(0u8..);
        let running: Vec<_> = running
            .map(|(damages, number)| scope.spawn(move || unnoticed(damages, number)))
            .collect();
        let ended = running.into_iter();
        ended.flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(
        unnoticed.is_empty(),
        "WEFT_TEST_SEED={seed}: {unnoticed:#?}"
    );
}
