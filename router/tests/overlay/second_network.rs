//! `--kubernetes` with `--network`, beside the plugin `bridge` as the main network. A guest is a
//! namespace behind a bridge in its pod, as in KubeVirt.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream};
use std::process::{Command, Output};
use std::time::Duration;

use control::NextHop;
use hostnet::netns::NetNs;
use ipnet::IpNet;
use serde_json::{Value, json};

use crate::cluster::{
    PATIENCE, WEFT, counter, eventually, nft, packets, pings, receive, seen_as, sh, udp,
};
use crate::forbidden::Forbidden;
use crate::in_cluster::{Kubernetes, Member};
use crate::runtime::PodNs;

const GUEST_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x77];

fn config(node: &Member, ipam: &Value) -> Value {
    let socket = node.dir.path().join("weft.sock");
    json!({ "type": "weft-cni", "network": "vms", "socket": socket, "ipam": ipam })
}

fn weft(node: &Member, verb: &str) -> Output {
    let mut command = Command::new(WEFT);
    command
        .args([verb, "--socket"])
        .arg(node.dir.path().join("weft.sock"));
    command.output().unwrap()
}

fn attach(node: &Member, config: &Value) -> (PodNs, Value) {
    let pod = PodNs::new();
    let added = pod
        .call(&node.machine.netns, "ADD", config, None)
        .expect_json();
    (pod, added)
}

fn addresses(added: &Value) -> Vec<IpAddr> {
    let address = |one: &Value| {
        one["address"]
            .as_str()
            .unwrap()
            .parse::<IpNet>()
            .unwrap()
            .addr()
    };
    added["ips"]
        .as_array()
        .into_iter()
        .flatten()
        .map(address)
        .collect()
}

/// A pod with a bridge for a guest's cable.
fn launcher(node: &Member) -> PodNs {
    let config = config(node, &json!({}));
    let (pod, added) = attach(node, &config);
    assert!(addresses(&added).is_empty(), "{added}");
    pod.call(&node.machine.netns, "CHECK", &config, Some(&added))
        .expect_ok();
    assert_eq!(sh(&pod.netns, "ip -o address show eth0"), "");
    sh(
        &pod.netns,
        "ip link add k6t up type bridge; ip link set eth0 master k6t",
    );
    pod
}

fn start(settings: &str) -> (Kubernetes, [Member; 2]) {
    let kube = Kubernetes::start();
    let nodes = kube.pair(&format!("network = \"vms\"\n{settings}"));
    for node in &nodes {
        sh(&node.machine.netns, "sysctl -q net.ipv4.ip_forward=1");
        let proxy = "table inet proxy {
            chain forward { type filter hook forward priority 0; ct state invalid drop; }
        }";
        nft(&node.machine.netns, proxy);
    }
    (kube, nodes)
}

/// As QEMU announces a guest.
fn rarp() -> Vec<u8> {
    let header = [0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3];
    let sender = [&GUEST_MAC[..], &[0; 4]].concat();
    [
        &[0xff; 6][..],
        &GUEST_MAC,
        &header,
        &sender,
        &sender,
        &[0; 18],
    ]
    .concat()
}

fn guest_moves(settings: &str, is_kernel: bool) {
    let (kube, mut nodes) = start(settings);
    let (launchers, guest) = (nodes.each_ref().map(launcher), PodNs::new());
    let own = Ipv4Addr::new(192, 168, 7, 7);
    // Without IPv6, the guest sends nothing by itself.
    sh(
        &guest.netns,
        "sysctl -q net.ipv6.conf.default.disable_ipv6=1",
    );
    let cable = format!(
        "ip link add cable up master k6t type veth peer name eth0 netns {0} mtu 1300 address 02:0:0:0:0:77
        ip -n {0} address add {own}/24 dev eth0; ip -n {0} link set eth0 up",
        guest.name
    );
    sh(&launchers[1].netns, &cable);
    let clients = [1, 2].map(|number| {
        let node = &nodes[number - 1];
        let (client, _) = attach(node, &config(node, &json!({})));
        sh(
            &client.netns,
            &format!("ip address add 192.168.7.{number}/24 dev eth0"),
        );
        eventually("the guest is reached", || pings(&client.netns, own, 56));
        client
    });
    let listed = String::from_utf8(weft(&nodes[1], "ps").stdout).unwrap();
    assert!(listed.contains(&launchers[1].name), "{listed}");
    let await_path = |nodes: &[Member; 2]| {
        for node in nodes {
            node.await_link();
            eventually("the kernel has the path", || {
                let kernel = node.status().unwrap().peers[0].kernel.clone();
                !is_kernel || kernel.and_then(|path| path.next_hop) == Some(NextHop::Vxlan)
            });
        }
    };
    await_path(&nodes);
    let listener = lab::probe::port::tcp(&guest.netns, (own, 80)).unwrap();
    let connect = || TcpStream::connect((own, 80));
    let mut client = clients[0].netns.run(connect).unwrap().unwrap();
    let (mut server, _) = listener.accept().unwrap();
    server.set_read_timeout(Some(PATIENCE)).unwrap();

    // Without ARP, only the announcement can tell the nodes where the guest is.
    let pin = "ip -4 neigh show dev eth0 | grep lladdr | while read -r address _ mac _; do
        ip neigh replace $address lladdr $mac dev eth0 nud permanent; done";
    for pod in clients.iter().chain([&guest]) {
        sh(&pod.netns, pin);
    }
    let announcer = packets(&guest.netns, "eth0");
    for round in 0..6 {
        let (from, to) = (1 - round % 2, round % 2);
        if round == 3 {
            nodes[from].restart(&kube.kubeconfig);
            await_path(&nodes);
        }
        sh(
            &launchers[from].netns,
            &format!("ip link set cable netns {}", launchers[to].name),
        );
        let plug = "ip link set cable up master k6t
            until bridge link show dev cable | grep -q forwarding; do sleep 0.01; done";
        sh(&launchers[to].netns, plug);
        eventually("the guest has its cable", || {
            sh(&guest.netns, "ip link show eth0").contains("state UP")
        });
        announcer.send(&rarp()).unwrap();
        assert!(
            pings(&clients[from].netns, own, 56),
            "{}",
            nodes[from].log()
        );
        client.write_all(b"!").unwrap();
        server.read_exact(&mut [0]).unwrap();
        eventually("the expected path carries the guest's frames", || {
            let mut tap = packets(&nodes[from].machine.netns, "wtap-vms");
            let is_answered = pings(&clients[from].netns, own, 56);
            let of_guest = |frame: &[u8]| frame[6..14] == [&GUEST_MAC[..], &[8, 0]].concat();
            is_answered
                && receive(&mut tap, Duration::from_millis(50), of_guest).is_none() == is_kernel
        });
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn guest_moves_on_the_kernel_path() {
    guest_moves("", true);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn guest_moves_with_encryption() {
    guest_moves("encryption = true", false);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_get_addresses_and_multicast_and_the_cluster_is_untouched() {
    let (kube, nodes) = start("range = \"dual\"");
    let pods = nodes
        .each_ref()
        .map(|node| attach(node, &config(node, &Value::Null)));
    let [(one, _), (two, added)] = &pods;
    assert_eq!(added["routes"], json!([{"dst": "224.0.0.0/4"}]));
    assert_eq!(addresses(added).len(), 2);
    for to in addresses(added) {
        eventually("the pods are connected", || {
            seen_as(&one.netns, &two.netns, to).is_some()
        });
    }
    let (group, any) = (Ipv4Addr::new(239, 255, 0, 1), Ipv4Addr::UNSPECIFIED);
    let (sender, receiver) = (udp(&one.netns, (any, 0)), udp(&two.netns, (any, 7400)));
    receiver.join_multicast_v4(&group, &any).unwrap();
    receiver
        .set_read_timeout(Some(Duration::from_millis(100)))
        .unwrap();
    eventually("multicast arrives", || {
        sender.send_to(b"topic", (group, 7400)).unwrap();
        receiver.recv(&mut [0; 8]).is_ok()
    });
    let tested = weft(&nodes[0], "test");
    assert!(tested.status.success(), "{tested:?}");
    for (name, node) in ["n1", "n2"].into_iter().zip(&nodes) {
        assert!(
            !kube
                .server
                .node(name)
                .to_string()
                .contains("NetworkUnavailable")
        );
        let conditions = node.status().unwrap().conditions;
        assert!(conditions.is_empty(), "{conditions:?}");
    }
    for kind in ["pods", "namespaces", "networkpolicies", "services"] {
        assert_eq!(kube.server.requests(kind), 0, "{kind}");
    }
}

/// Every source that a guest may choose, to every address of its node and behind it.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn guest_reaches_neither_its_node_nor_the_main_network() {
    let (_kube, nodes) = start("range = \"dual\"");
    let (node, machine) = (&nodes[0], &nodes[0].machine.netns);
    let ipam = json!({
        "type": "host-local", "dataDir": node.dir.path().join("ipam"),
        "routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}],
        "ranges": [[{"subnet": "10.244.0.0/24"}], [{"subnet": "fd24::/64"}]],
    });
    let bridge = json!({"type": "bridge", "bridge": "cni0", "isGateway": true, "ipam": ipam});
    let (main, added) = attach(node, &bridge);
    let service = format!(
        "table ip service {{ chain nat {{ type nat hook prerouting priority -100
            udp dport 30000 dnat to {0}:9; ip daddr 10.96.0.10 dnat to {0}; }}; }}",
        addresses(&added)[0]
    );
    nft(machine, &service);
    let (guest, own) = attach(node, &config(node, &Value::Null));
    let own = addresses(&own);
    let [four, six] = ["10.81.0.1", "fe80::1"].map(|gateway| gateway.parse::<IpAddr>().unwrap());
    let mac = sh(machine, "ip -br link show weft-vms | awk '{print $3}'");
    let script = format!(
        "ip route add default via {four}; ip route add default via {six} dev eth0
        ip neigh replace {six} dev eth0 lladdr {0}
        ip neigh replace {four} dev eth0 lladdr {0}
        ip address add 10.244.0.99/32 dev eth0; ip address add 192.168.7.7/32 dev eth0
        ip address add fd24::99/128 dev eth0 nodad",
        mac.trim()
    );
    sh(&guest.netns, &script);

    let listen = |netns: &NetNs| {
        let socket = udp(netns, (Ipv6Addr::UNSPECIFIED, 9));
        socket
            .set_read_timeout(Some(Duration::from_millis(500)))
            .unwrap();
        socket
    };
    let listeners = [machine, &main.netns, &nodes[1].machine.netns].map(listen);
    let parse = |text: &str| {
        text.split(' ')
            .map(|one| one.parse().unwrap())
            .collect::<Vec<IpAddr>>()
    };
    let sources = [own.clone(), parse("10.244.0.99 192.168.7.7 fd24::99")].concat();
    let others =
        "10.244.0.1 fd24::1 10.96.0.10 10.99.0.111 10.99.0.112 255.255.255.255 224.0.0.1 ff02::1";
    let targets = [addresses(&added), parse(others)].concat();
    for source in sources {
        let socket = udp(&guest.netns, (source, 0));
        socket.set_broadcast(true).unwrap();
        for &to in targets.iter().filter(|to| to.is_ipv4() == source.is_ipv4()) {
            for port in [9, 30_000] {
                socket
                    .send_to(to.to_string().as_bytes(), (to, port))
                    .unwrap();
            }
        }
    }
    for listener in listeners {
        let mut text = [0; 64];
        let got = listener.recv_from(&mut text);
        assert!(got.is_err(), "{got:?} {}", String::from_utf8_lossy(&text));
    }
    let port = node.status().unwrap().overlay.vxlan_port;
    let at_router = Forbidden::matching(
        &nodes[1].machine.netns,
        [format!(
            "udp dport {port} udp length {}",
            8 + b"frame".len()
        )],
    );
    let at_guest = Forbidden::matching(&guest.netns, ["meta l4proto tcp"]);
    let to_router = udp(&main.netns, (Ipv4Addr::UNSPECIFIED, 0));
    to_router
        .send_to(b"frame", (nodes[1].machine.address, port))
        .unwrap();
    eventually("a pod of the main network reaches no router", || {
        counter(&node.status().unwrap(), "drop_pod_router_port") > 0
    });
    assert_eq!(seen_as(&main.netns, &guest.netns, own[0]), None);
    at_router.assert_none();
    at_guest.assert_none();
    assert!(counter(&node.status().unwrap(), "drop_closed_network") > 0);
}

/// Calico, Talos and MicroK8s choose among the node's addresses. EKS masquerades nearly everything.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn node_has_no_part_in_the_network() {
    let (kube, mut nodes) = start("range = \"dual\"");
    let pods = nodes
        .each_ref()
        .map(|node| attach(node, &config(node, &Value::Null)));
    for node in &mut nodes {
        node.process.kill().unwrap();
        // Addresses that the router must remove, and the setting of kube-proxy's strictARP.
        let script = "ip address add 10.81.200.1/16 dev weft-vms; ip address add fe80::7/64 dev weft-vms
            ip address add fd32::10.81.200.1/112 dev weft-vms; sysctl -q net.ipv4.conf.all.arp_ignore=1";
        sh(&node.machine.netns, script);
        let nat = "table inet main {
            chain in { type nat hook prerouting priority -150; iifname != eth0 meta l4proto udp redirect; }
            chain out { type nat hook postrouting priority 50; masquerade; }
        }";
        nft(&node.machine.netns, nat);
        node.restart(&kube.kubeconfig);
    }
    let [(one, from), (two, to)] = &pods;
    for (from, to) in addresses(from).into_iter().zip(addresses(to)) {
        eventually("no NAT applies", || {
            seen_as(&one.netns, &two.netns, to) == Some(from)
        });
    }
    for node in &nodes {
        node.until(|status| {
            let path = status
                .peers
                .first()
                .and_then(|peer| peer.kernel.as_ref()?.next_hop);
            status.not_ready.is_empty() && path == Some(NextHop::Vxlan)
        });
        let seen = sh(&node.machine.netns, "ip -o address; ip route; ip -6 route");
        let is_own = |line: &str| line.contains(" eth0 ") || line.contains(" lo ");
        assert!(seen.lines().all(is_own), "{seen}");
    }
    let tested = weft(&nodes[0], "test");
    assert!(tested.status.success(), "{tested:?}");

    let [node, _] = &mut nodes;
    one.call(
        &node.machine.netns,
        "DEL",
        &config(node, &Value::Null),
        None,
    )
    .expect_ok();
    drop(node.process.child.stdin.take());
    node.process.wait().unwrap();
    let left = sh(
        &node.machine.netns,
        "ip link; nft list tables; ip rule; ip route show table all",
    );
    assert!(
        !left.contains("vms") && !left.contains("proto 67"),
        "{left}"
    );
}
