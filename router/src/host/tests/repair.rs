//! Other programs change what weft has set up, and it returns.

use std::process::Command;
use std::time::{Duration, Instant};

use control::AttachmentRef;

use super::*;

/// Time for the kernel to finish what a change has started, such as a new carrier.
const SETTLED: Duration = Duration::from_secs(60);

/// Single changes of everything that weft sets or needs. `port` is a pod's.
const CHANGES: &[&str] = &[
    "ip link set dev br down",
    "ip link set dev br mtu 1300",
    "ip link set dev br address 02:00:00:00:00:99",
    "ip link set dev br arp off",
    "ip link property del dev br altname br-block-10.45.3.0-24-1",
    "ip link set dev br type bridge stp_state 1",
    "ip link set dev br type bridge forward_delay 1500",
    "ip link set dev br type bridge vlan_filtering 1",
    "ip link set dev br type bridge mcast_snooping 1",
    "ip link set dev br type bridge nf_call_iptables 0",
    "ip link set dev br type bridge nf_call_ip6tables 0",
    "ip link delete dev br",
    "ip link set dev br down && ip link set dev br name br9 && ip link set br9 up",
    "ip link set tap down && ip link set tap name tap9 && ip link set tap9 up",
    "ip address flush dev br",
    "ip address delete ADDRESS dev br",
    "ip FAMILY route flush dev br",
    "ip FAMILY route delete NETWORK dev br",
    "echo 1 >/proc/sys/net/ipv4/conf/br/proxy_arp",
    "echo 1 >/proc/sys/net/ipv4/conf/br/proxy_arp_pvlan",
    "echo 2 >/proc/sys/net/ipv6/conf/br/accept_ra",
    "ip link set tap nomaster",
    "ip link set tap master other",
    "ip link set tap down",
    "ip link set tap carrier off",
    "ip link set tap mtu 1300",
    "ip link set tap txqueuelen 1",
    "ip link set tap alias somebody",
    "ip link set tap type bridge_slave state 1",
    "ip link set tap type bridge_slave hairpin on",
    "ip link set tap type bridge_slave learning off",
    "ip link set tap type bridge_slave flood off",
    "ip link set tap type bridge_slave isolated off",
    "echo 0 >/proc/sys/net/ipv6/conf/tap/disable_ipv6",
    "ip link set port nomaster",
    "ip link set port master other",
    "ip link set port down",
    "ip link set port down && ip link set port name port9 && ip link set port9 up",
    "ip link set port mtu 1300",
    "ip link set port addrgenmode eui64",
    "ip link set port type bridge_slave state 1",
    "ip link set port type bridge_slave hairpin off",
    "ip link set port type bridge_slave guard on",
    "ip link set port type bridge_slave root_block on",
    "ip link set port type bridge_slave learning off",
    "ip link set port type bridge_slave flood off",
    "ip link set port type bridge_slave mcast_flood off",
    "ip link set port type bridge_slave bcast_flood off",
    "ip link set port type bridge_slave neigh_suppress on",
    "ip link set port type bridge_slave locked on",
];

/// Whether a command succeeds.
fn attempt(command: &str) -> bool {
    let output = Command::new("sh").args(["-c", command]).output();
    output.unwrap().status.success()
}

/// What the kernel's own tools show of the bridge and its ports, without counters, timers and
/// numbers that the kernel assigns.
fn state(port: &str, family: &str) -> String {
    let text = shell(&format!(
        "for i in br tap {port}; do
            ip -d -o link show dev $i
            grep -s . /proc/sys/net/ipv[46]/conf/$i/*
        done
        ip -o address show dev tap; ip -o address show dev {port}
        ip {family} -o address show dev br; ip {family} route show table all dev br; true"
    ));
    let mut state = String::new();
    for line in text.lines() {
        let mut words = line
            .split_whitespace()
            .skip_while(|word| word.ends_with(':'));
        while let Some(word) = words.next() {
            let volatile = [
                "port_id",
                "port_no",
                "designated_port",
                "topology_change",
                "topology_change_detected",
                "proto",
            ];
            if word.ends_with("_timer") || volatile.contains(&word) {
                words.next();
            } else if !["nodad", "UNKNOWN", "UP"].contains(&word) {
                state.push_str(word);
                state.push(' ');
            }
        }
        state.push('\n');
    }
    state
}

/// The differences between two states.
fn difference(before: &str, after: &str) -> String {
    let lost = before
        .lines()
        .filter(|line| !after.lines().any(|is| is == *line));
    let new = after
        .lines()
        .filter(|line| !before.lines().any(|was| was == *line));
    let lost = lost.map(|line| format!("- {line}\n"));
    lost.chain(new.map(|line| format!("+ {line}\n"))).collect()
}

/// A router's interfaces with one pod. `test` gets the name of the pod's port.
fn with_pod(name: &str, address: &str, test: impl FnOnce(&mut Host, &str) + Send) {
    let address: IpNet = address.parse().unwrap();
    in_namespace(name, || {
        let mut host = open();
        host.raise_bridge(1450, Vec::new()).unwrap();
        let _tap = tap();
        host.join_tap().unwrap();
        host.set_addresses(vec![address]).unwrap();
        let range = Range::of("10.45.3.0/24".parse().unwrap());
        let block = NodeBlock { range, number: 1 };
        host.note_blocks(&[block], "10.32.0.0/12".parse().unwrap())
            .unwrap();
        let (pod, mut netlink) = (AttachmentRef::new("one", "eth0"), Netlink::open().unwrap());
        let port = pod.host_veth();
        let bridge = netlink.link("br").unwrap().unwrap().index;
        let pair = netlink
            .add_veth(&VethRequest {
                master: Some(bridge),
                hairpin: true,
                host_up: true,
                alias: Some(&pod.alias()),
                ..VethRequest::new(&port, "eth0", 1450)
            })
            .unwrap();
        netlink.set_up(pair.peer).unwrap();
        shell("ip link add other type bridge && ip link set other up");
        test(&mut host, &port);
    });
}

fn restore(host: &mut Host) {
    host.restore_bridge().unwrap();
    let ports = host
        .restore_ports(|pod| pod.container_id == "one", || false)
        .unwrap();
    assert!(ports.lost.is_empty(), "{ports:?}");
}

/// Applies every change alone, and then random pairs of them.
fn changes_are_undone(name: &str, address: &str, family: &str, more: &[&str]) {
    with_pod(name, address, |host, port| {
        let network: IpNet = address.parse().unwrap();
        let changes: Vec<_> = CHANGES
            .iter()
            .chain(more)
            .map(|change| {
                change
                    .replace("ADDRESS", address)
                    .replace("NETWORK", &network.trunc().to_string())
                    .replace("FAMILY", family)
                    .replace(" port ", &format!(" {port} "))
            })
            .collect();
        // The kernel checks the bridge's link-local address when the first port has a carrier.
        let end = Instant::now() + SETTLED;
        while shell("ip -6 -o address show dev br scope link -tentative").is_empty() {
            assert!(Instant::now() < end, "the bridge is not ready");
            std::thread::sleep(Duration::from_millis(50));
        }
        restore(host);
        let before = state(port, family);
        let returns = |what: &str| {
            let end = Instant::now() + SETTLED;
            loop {
                let difference = difference(&before, &state(port, family));
                if difference.is_empty() {
                    break;
                }
                assert!(Instant::now() < end, "left by {what}:\n{difference}");
                std::thread::sleep(Duration::from_millis(50));
            }
        };
        for change in &changes {
            // Not all kernels have VLANs on bridges.
            if !attempt(change) {
                assert!(change.contains("vlan_filtering"), "{change} fails");
                continue;
            }
            let is_changed = state(port, family) != before;
            assert!(is_changed, "{change} changes nothing");
            restore(host);
            returns(change);
        }
        let seed: u64 = std::env::var("WEFT_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
        let mut random = seed;
        // An interface without its name and its alias is nobody's.
        let pairs: Vec<_> = changes
            .iter()
            .filter(|one| !one.contains(" name "))
            .collect();
        let mut any = || {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            pairs[usize::try_from(random >> 33).unwrap() % pairs.len()]
        };
        for _ in 0..20 {
            let (one, two) = (any(), any());
            // The first change may have removed what the second one needs.
            let _ = [attempt(one), attempt(two)];
            restore(host);
            returns(&format!("{one} && {two}, WEFT_TEST_SEED={seed}"));
        }
        let quiet = host.restore_bridge().unwrap();
        assert!(quiet.is_empty(), "{quiet:?}");
    });
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn changes_by_other_programs_are_undone() {
    let more = ["ip route flush table all dev br"];
    changes_are_undone("undone", "10.45.3.1/12", "-4", &more);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn changes_of_an_ipv6_bridge_are_undone() {
    let disable = "echo 1 >/proc/sys/net/ipv6/conf/br/disable_ipv6";
    let other_mac = "ip link set dev br address 02:00:00:00:00:99";
    // The kernel derives the link-local address from the MAC.
    let more = [disable, &format!("{disable} && {other_mac}")];
    changes_are_undone("undone6", "fd00:32::1/64", "-6", &more);
}

/// An operator keeps pods of one node apart.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn isolated_port_stays_isolated() {
    with_pod("isolated", "10.45.3.1/12", |host, port| {
        restore(host);
        shell(&format!("ip link set {port} type bridge_slave isolated on"));
        restore(host);
        assert!(shell(&format!("ip -d link show {port}")).contains("isolated on"));
    });
}

/// Interfaces of other programs, of other routers and of pods that are not ours stay as they are.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn foreign_interfaces_are_left_alone() {
    with_pod("left-alone", "10.45.3.1/12", |host, port| {
        let other = AttachmentRef::new("two", "eth0");
        shell(&format!(
            "ip link add {0} type veth peer name eth1 && ip link set {0} alias {1}
             ip link add mine type veth peer name eth2 && ip link set mine alias weft:one/eth0
             ip link delete {port}",
            other.host_veth(),
            other.alias()
        ));
        restore(host);
        let links = Netlink::open().unwrap().links().unwrap();
        for name in [&other.host_veth(), "mine"] {
            let link = links.iter().find(|link| link.name == name).unwrap();
            assert_eq!((link.master, link.up), (None, false), "{name}");
        }
        assert!(links.iter().all(|link| link.name != port));
    });
}

/// How Tailscale, WireGuard's tools and others select their own routing tables.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn route_in_another_table_does_not_take_the_range() {
    let cases = [
        ("10.45.3.1/12", "ip", "10.32.0.0/12", "10.32.0.9"),
        ("10.45.3.1/12", "ip", "10.0.0.0/8", "10.47.0.9"),
        ("10.45.3.1/12", "ip", "10.40.0.0/16", "10.40.0.9"),
        ("fd00:32::1/64", "ip -6", "fd00::/16", "fd00:32::9"),
    ];
    for (number, (address, ip, route, to)) in cases.into_iter().enumerate() {
        with_pod(&format!("vpn{number}"), address, |host, _| {
            let way = || shell(&format!("{ip} route get {to}"));
            let rules = || shell(&format!("{ip} rule"));
            let before = rules();
            shell(&format!(
                "ip link add vpn0 type bridge && ip link set vpn0 up
                 {ip} route add {route} dev vpn0 table 52
                 {ip} rule add priority 5210 fwmark 0x80000/0xff0000 lookup main
                 {ip} rule add priority 5270 lookup 52"
            ));
            assert!(way().contains("dev vpn0"), "{}", way());
            assert_eq!(host.keep_route().unwrap(), None);
            assert!(way().contains("dev br"), "{}", way());
            let with = rules();
            assert_eq!(host.keep_route().unwrap(), None);
            assert_eq!(rules(), with);

            // The client starts again, and now its rule comes first.
            shell(&format!(
                "{ip} rule delete priority 5270 && {ip} rule add priority 100 lookup 52"
            ));
            assert_eq!(host.keep_route().unwrap(), None);
            assert!(way().contains("dev br"), "{}", way());
            assert_eq!(rules().lines().count(), with.lines().count());

            // Nothing can come before this one. The message has a command that helps.
            shell(&format!(
                "{ip} rule delete priority 100 && {ip} rule add priority 1 lookup 52"
            ));
            let told = host.keep_route().unwrap().unwrap();
            assert!(told.contains("table 52") && told.contains("vpn0"), "{told}");
            shell(told.split_once("Run: ").unwrap().1);
            assert!(way().contains("dev br"), "{}", way());
            assert_eq!(host.keep_route().unwrap(), None);

            // The client has ended.
            shell(&format!(
                "ip link delete vpn0; {ip} route flush table 52
                 {ip} rule delete priority 1; {ip} rule delete priority 5210"
            ));
            assert_eq!(host.keep_route().unwrap(), None);
            assert_eq!(rules(), before);
        });
    }
}

/// Without weft, a VPN client may use the range.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn exception_goes_with_the_bridge() {
    with_pod("exception", "10.45.3.1/12", |host, port| {
        let before = shell("ip rule");
        shell(&format!(
            "ip link add vpn0 type bridge && ip link set vpn0 up && ip link delete {port}
             ip route add 10.0.0.0/8 dev vpn0 table 52 && ip rule add priority 5270 lookup 52"
        ));
        assert_eq!(host.keep_route().unwrap(), None);
        shell("ip rule delete priority 5270");
        assert_ne!(shell("ip rule"), before);
        shell("ip link delete tap");
        assert!(host.lower_bridge().unwrap());
        assert_eq!(shell("ip rule"), before);
    });
}
