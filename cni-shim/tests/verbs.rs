//! Tests every verb in every version of the specification, field by field, in real namespaces.

mod common;

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::net::UnixListener;
use std::thread::JoinHandle;
use std::time::Duration;

use common::router::Mode;
use common::{BRIDGE, GATEWAY, Namespace, Node, Router, VERSIONS, finish};
use control::AttachmentRef;
use hostnet::{LinkKind, Netlink, PacketSocket};
use serde_json::{Value, json};
use wire::Mac;

/// Ends a wait for something that never happens. No working machine is this slow.
const PATIENCE: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn version_lists_what_is_supported() {
    let node = Node::new();
    for version in VERSIONS {
        let stdin = json!({"cniVersion": version}).to_string();
        let answer = node.call("VERSION").run_with(stdin.as_bytes()).result();
        assert_eq!(
            answer,
            json!({"cniVersion": version, "supportedVersions": VERSIONS})
        );
    }
    let answer = node.call("VERSION").run_with(b"").result();
    assert_eq!(
        answer,
        json!({"cniVersion": "1.1.0", "supportedVersions": VERSIONS})
    );
    node.call("VERSION")
        .run_with(b"{")
        .assert_error(6, "standard input");
    node.call("VERSION")
        .run_with(br#"{"cniVersion": 1}"#)
        .assert_error(6, "cniVersion");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn result_of_add_in_every_version() {
    for version in VERSIONS {
        let node = Node::new();
        let pod = Namespace::new();
        let result = add(&node, &pod, version);

        let veth = node.veth_of("c1").unwrap();
        let eth0 = pod.link("eth0").unwrap();
        let mut host = json!({"name": veth.name, "mac": veth.mac});
        let mut inside = json!({"name": "eth0", "mac": eth0.mac, "sandbox": pod.path()});
        let mut ip = json!({"address": "10.32.0.7/12", "gateway": GATEWAY, "interface": 1});
        if version == "1.1.0" {
            host["mtu"] = json!(1450);
            inside["mtu"] = json!(1450);
        }
        if ["0.3.1", "0.4.0"].contains(&version) {
            ip["version"] = json!("4");
        }
        let expected = json!({
            "cniVersion": version,
            "interfaces": [host, inside],
            "ips": [ip],
            "routes": [{"dst": "0.0.0.0/0", "gw": GATEWAY}],
            "dns": {},
        });
        assert_eq!(result, expected);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn add_attaches_pods_to_one_ethernet() {
    let node = Node::new();
    let pod = Namespace::new();
    node.add("c1", &pod);

    let bridge = node.host.link(BRIDGE).unwrap();
    let veth = node.veth_of("c1").unwrap();
    assert_eq!(
        (veth.kind, veth.master, veth.up),
        (Some(LinkKind::Veth), Some(bridge.index), true)
    );
    assert_eq!(
        (veth.mtu, veth.alias.as_deref()),
        (1450, Some("weft:c1/eth0"))
    );
    let eth0 = pod.link("eth0").unwrap();
    assert_eq!((eth0.mtu, eth0.up, eth0.running), (1450, true, true));
    assert_eq!(veth.peer_index, Some(eth0.index));
    assert!(
        pod.addresses(&eth0)
            .contains(&"10.32.0.7/12".parse().unwrap())
    );

    let routes = pod.netlink().routes(Some(eth0.index)).unwrap();
    let default = routes
        .iter()
        .find(|route| route.dst.prefix_len() == 0)
        .unwrap();
    assert_eq!(default.gateway, Some(GATEWAY.parse().unwrap()));
    // The range is on-link, so the pod resolves addresses on other nodes by ARP.
    let choice = pod
        .netlink()
        .route_to("10.44.1.2".parse().unwrap())
        .unwrap()
        .unwrap();
    assert_eq!((choice.oif, choice.gateway), (eth0.index, None));
}

/// The broadcast address is set, and datagrams to it reach every pod.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn pods_reach_each_other_and_the_broadcast_address() {
    let node = Node::new();
    let (one, two) = (Namespace::new(), Namespace::new());
    node.add("c1", &one);
    node.add("c2", &two);
    let bind = |pod: &Namespace| {
        pod.ns
            .run(|| UdpSocket::bind("0.0.0.0:9000").unwrap())
            .unwrap()
    };
    let (a, b) = (bind(&one), bind(&two));
    b.set_read_timeout(Some(PATIENCE)).unwrap();
    a.set_broadcast(true).unwrap();
    let mut buffer = [0; 16];
    for destination in ["10.32.0.8:9000", "10.47.255.255:9000"] {
        a.send_to(b"hello", destination).unwrap();
        let (length, from) = b.recv_from(&mut buffer).unwrap();
        assert_eq!(
            (&buffer[..length], from.to_string().as_str()),
            (&b"hello"[..], "10.32.0.7:9000")
        );
    }
    // The neighbour is the other pod itself, not a router between them.
    let eth0 = one.link("eth0").unwrap();
    let neighbours = one.netlink().neighbours(eth0.index).unwrap();
    let other: IpAddr = "10.32.0.8".parse().unwrap();
    let found = neighbours
        .iter()
        .find(|neighbour| neighbour.address == other)
        .unwrap();
    assert_eq!(found.mac, two.link("eth0").unwrap().mac);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn add_announces_its_addresses() {
    let node = Node::new();
    let (listener, pod) = (Namespace::new(), Namespace::new());
    node.add("c1", &listener);
    let index = listener.link("eth0").unwrap().index;
    let mut socket = listener
        .ns
        .run(|| PacketSocket::bind(index).unwrap())
        .unwrap();
    node.router
        .answer_with("addresses", json!(["10.32.0.8/12", "fd00:77::8/64"]));
    node.add("c2", &pod);
    let mac = pod.link("eth0").unwrap().mac;
    let arp = wire::arp::announcement(mac, "10.32.0.8".parse().unwrap()).to_vec();
    let na = wire::ndp::unsolicited_na(mac, "fd00:77::8".parse().unwrap()).to_vec();
    let mut missing = vec![arp, na];
    while !missing.is_empty() {
        let packet = socket.recv(PATIENCE).unwrap();
        // The kernel also sends other packets when an interface comes up.
        let packet = packet.expect("the announcement reaches the other pod");
        missing.retain(|frame| packet.outgoing || !packet.bytes.starts_with(frame));
    }
}

/// In hairpin mode, a broadcast frame comes back to its sender.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn hairpin_mode_is_on_by_default() {
    for (setting, expected) in [(None, true), (Some(true), true), (Some(false), false)] {
        let node = Node::new();
        let pod = Namespace::new();
        let mut call = node.pod_call("ADD", "c1", &pod);
        if let Some(setting) = setting {
            call = call.with("hairpinMode", json!(setting));
        }
        call.run().result();
        let index = pod.link("eth0").unwrap().index;
        let mut socket = pod.ns.run(|| PacketSocket::bind(index).unwrap()).unwrap();
        let frame = wire::arp::announcement(Mac::local([1; 6]), "10.32.9.9".parse().unwrap());
        socket.send(&frame).unwrap();
        let mut returned = false;
        let wait = if expected {
            PATIENCE
        } else {
            Duration::from_millis(300)
        };
        while !returned && let Some(packet) = socket.recv(wait).unwrap() {
            returned |= !packet.outgoing && packet.bytes.starts_with(&frame);
        }
        assert_eq!(returned, expected, "hairpinMode {setting:?}");
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn add_passes_the_pod_name_to_the_router() {
    let node = Node::new();
    let pod = Namespace::new();
    let args = "K8S_POD_UID=8e1c;K8S_POD_NAME=nginx-0;X=y;K8S_POD_NAMESPACE=web;IgnoreUnknown=1";
    let outcome = node.pod_call("ADD", "c1", &pod).env("CNI_ARGS", args).run();
    outcome.result();
    let request = node.router.requests("/v1/attach").remove(0);
    let expected = json!({
        "container_id": "c1", "ifname": "eth0", "netns": pod.path(), "network": "pods",
        "pod": {"namespace": "web", "name": "nginx-0", "uid": "8e1c"},
        "mac": pod.link("eth0").unwrap().mac,
    });
    assert_eq!(request, expected);
    let line = outcome.stderr;
    for part in [
        "ADD pod web/nginx-0 container c1 eth0",
        "10.32.0.7/12 on weft",
        " ms",
    ] {
        assert!(line.contains(part), "{part:?} is not in {line:?}");
    }
}

/// `cnitool` derives the container ID from the path of the pod's namespace.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn same_container_id_on_two_nodes_has_different_mac_addresses() {
    let macs = [Node::new(), Node::new()].map(|node| {
        let pod = Namespace::new();
        node.add("c1", &pod);
        pod.link("eth0").unwrap().mac
    });
    assert_ne!(macs[0], macs[1]);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn add_follows_the_configuration() {
    let node = Node::new();
    let pod = Namespace::new();
    let result = node
        .pod_call("ADD", "c1", &pod)
        .with("mtu", json!(1376))
        .with("bridge", json!(BRIDGE))
        .with("ipam", json!({}))
        .with(
            "dns",
            json!({"nameservers": ["10.96.0.10"], "search": ["svc.local"]}),
        )
        .with(
            "routes",
            json!([{"dst": "10.96.0.0/12"}, {"dst": "198.51.100.0/24", "gw": "10.32.0.9"}]),
        )
        .with(
            "runtimeConfig",
            json!({"ips": ["10.33.0.5/12"], "mac": "02:00:00:00:00:55"}),
        )
        .run()
        .result();
    let eth0 = pod.link("eth0").unwrap();
    assert_eq!((eth0.mtu, eth0.mac), (1376, Mac([2, 0, 0, 0, 0, 0x55])));
    assert_eq!(node.veth_of("c1").unwrap().mtu, 1376);
    assert!(
        pod.addresses(&eth0)
            .contains(&"10.33.0.5/12".parse().unwrap())
    );
    assert_eq!(result["interfaces"][1]["mtu"], 1376);
    assert_eq!(
        result["dns"],
        json!({"nameservers": ["10.96.0.10"], "search": ["svc.local"]})
    );
    let expected = json!([
        {"dst": "10.96.0.0/12", "gw": GATEWAY}, {"dst": "198.51.100.0/24", "gw": "10.32.0.9"},
    ]);
    assert_eq!(result["routes"], expected);
    let routes = pod.netlink().routes(Some(eth0.index)).unwrap();
    let via: BTreeSet<_> = routes
        .iter()
        .filter_map(|r| Some((r.dst.to_string(), r.gateway?)))
        .collect();
    let expected = [("10.96.0.0/12", GATEWAY), ("198.51.100.0/24", "10.32.0.9")]
        .map(|(dst, gw)| (dst.to_owned(), gw.parse().unwrap()));
    assert_eq!(via, BTreeSet::from(expected), "without a default route");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn add_supports_both_families() {
    let node = Node::new();
    let pod = Namespace::new();
    node.router
        .answer_with("addresses", json!(["10.32.0.7/12", "fd00:77::7/64"]));
    node.router
        .answer_with("gateways", json!([GATEWAY, "fd00:77::1"]));
    let result = add(&node, &pod, "0.4.0");
    assert_eq!(
        result["ips"][1],
        json!({"address": "fd00:77::7/64", "gateway": "fd00:77::1", "interface": 1, "version": "6"})
    );
    assert_eq!(
        result["routes"][1],
        json!({"dst": "::/0", "gw": "fd00:77::1"})
    );
    let eth0 = pod.link("eth0").unwrap();
    assert!(
        pod.addresses(&eth0)
            .contains(&"fd00:77::7/64".parse().unwrap())
    );
    let routes = pod.netlink().routes(Some(eth0.index)).unwrap();
    let gateways: Vec<_> = routes.iter().filter_map(|route| route.gateway).collect();
    assert!(
        gateways.contains(&"fd00:77::1".parse().unwrap()),
        "{gateways:?}"
    );
    check(&node, &pod, &result, "0.4.0").assert_silent_success();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn second_network_keeps_the_first_default_route() {
    let node = Node::new();
    let pod = Namespace::new();
    let first = node.add("c1", &pod);
    let second = node
        .pod_call("ADD", "c1", &pod)
        .env("CNI_IFNAME", "net1")
        .with("prevResult", first.clone())
        .run()
        .result();
    // Results of the earlier plugin come first.
    assert_eq!(second["interfaces"][0], first["interfaces"][0]);
    assert_eq!(second["interfaces"][3]["name"], "net1");
    assert_eq!(second["ips"][1]["interface"], 3);
    assert_eq!(second["ips"][1]["address"], "10.32.0.8/12");
    assert_eq!(second["routes"], first["routes"]);
    check(&node, &pod, &second, "1.1.0").assert_silent_success();
    node.pod_call("DEL", "c1", &pod)
        .env("CNI_IFNAME", "net1")
        .run()
        .assert_silent_success();
    assert_eq!(pod.links(), ["eth0"]);
    node.del("c1", &pod);
    node.assert_nothing_left(&pod);
}

/// Multus gives a pod a second interface in the same network.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn packets_leave_through_the_interface_of_their_source() {
    let node = Node::new();
    let pod = Namespace::new();
    let alone = pod.netlink().rules().unwrap();
    node.add("c1", &pod);
    assert_eq!(pod.netlink().rules().unwrap(), alone, "one needs no rules");
    let net1 = node.pod_call("ADD", "c1", &pod).env("CNI_IFNAME", "net1");
    net1.run().result();

    let rules = pod.netlink().rules().unwrap();
    let rule = rules.iter().find(|rule| !alone.contains(rule)).unwrap();
    assert_eq!(rule.from.to_string(), "10.32.0.8/32");
    let routes = pod.netlink().routes_of_all_tables().unwrap();
    let own: Vec<_> = routes.iter().filter(|r| r.table == rule.table).collect();
    let index = pod.link("net1").unwrap().index;
    assert!(own.iter().all(|route| route.oif == Some(index)));
    let destinations: BTreeSet<_> = own.iter().map(|route| route.dst.to_string()).collect();
    assert_eq!(
        destinations,
        ["0.0.0.0/0", "10.32.0.0/12"].map(str::to_owned).into()
    );

    let del = node.pod_call("DEL", "c1", &pod).env("CNI_IFNAME", "net1");
    del.run().assert_silent_success();
    assert_eq!(pod.netlink().rules().unwrap(), alone);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn routes_have_all_their_attributes() {
    let node = Node::new();
    let pod = Namespace::new();
    let routes = json!([
        {"dst": "192.0.2.0/24", "mtu": 1300, "advmss": 1200, "priority": 77, "table": 1000},
        {"dst": "198.51.100.0/24", "scope": 253},
    ]);
    let add = node.pod_call("ADD", "c1", &pod).with("routes", routes);
    let result = add.run().result();
    assert_eq!(result["routes"][0]["priority"], 77);
    assert_eq!(result["routes"][1].get("gw"), None);
    let found = pod.netlink().routes_of_all_tables().unwrap();
    let of = |dst: &str| *found.iter().find(|r| r.dst.to_string() == dst).unwrap();
    let (first, second) = (of("192.0.2.0/24"), of("198.51.100.0/24"));
    assert_eq!((first.mtu, first.advmss), (Some(1300), Some(1200)));
    assert_eq!((first.priority, first.table), (Some(77), 1000));
    assert_eq!(second.gateway, None);
    check(&node, &pod, &result, "1.1.0").assert_silent_success();

    // Older versions do not define these keys.
    let (node, pod) = (Node::new(), Namespace::new());
    let routes = json!([{"dst": "192.0.2.0/24", "priority": 77}]);
    let add = node.pod_call("ADD", "c1", &pod).with("routes", routes);
    let result = add.version("1.0.0").run().result();
    assert_eq!(
        result["routes"],
        json!([{"dst": "192.0.2.0/24", "gw": GATEWAY}])
    );
}

fn add(node: &Node, pod: &Namespace, version: &str) -> Value {
    let call = node.pod_call("ADD", "c1", pod).version(version);
    call.run().result()
}

fn check(node: &Node, pod: &Namespace, result: &Value, version: &str) -> common::Outcome {
    node.pod_call("CHECK", "c1", pod)
        .version(version)
        .with("prevResult", result.clone())
        .run()
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn check_succeeds_after_add() {
    for version in VERSIONS {
        let node = Node::new();
        let pod = Namespace::new();
        let result = add(&node, &pod, version);
        match version {
            "0.3.1" => check(&node, &pod, &result, version).assert_error(1, "CHECK"),
            _ => check(&node, &pod, &result, version).assert_silent_success(),
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn check_names_each_difference() {
    type Harm = fn(&Node, &Namespace);
    let harms: [(&str, Harm); 8] = [
        ("does not have 10.32.0.7/12", |_, pod| {
            let eth0 = pod.link("eth0").unwrap();
            pod.netlink()
                .del_address(eth0.index, "10.32.0.7/12".parse().unwrap())
                .unwrap();
        }),
        ("no route to 0.0.0.0/0 via 10.32.0.1", |_, pod| {
            let eth0 = pod.link("eth0").unwrap();
            let route = hostnet::Route::default_via(GATEWAY.parse().unwrap(), eth0.index);
            pod.netlink().del_route(&route).unwrap();
        }),
        ("eth0 in the pod is down", |_, pod| {
            let eth0 = pod.link("eth0").unwrap();
            pod.netlink().set_down(eth0.index).unwrap();
        }),
        ("has the MAC 02:00:00:00:00:01, not", |_, pod| {
            let eth0 = pod.link("eth0").unwrap();
            pod.netlink()
                .set_mac(eth0.index, Mac([2, 0, 0, 0, 0, 1]))
                .unwrap();
        }),
        ("is not on the bridge weft", |node, _| {
            let veth = node.veth_of("c1").unwrap();
            node.host.netlink().set_master(veth.index, None).unwrap();
        }),
        ("is down", |node, _| {
            let veth = node.veth_of("c1").unwrap();
            node.host.netlink().set_down(veth.index).unwrap();
        }),
        ("eth0 is not in the pod", |node, _| {
            let veth = node.veth_of("c1").unwrap();
            node.host.netlink().delete_link(veth.index).unwrap();
        }),
        ("does not know c1/eth0", |node, _| {
            node.router.forget(&AttachmentRef::new("c1", "eth0"));
        }),
    ];
    for (text, harm) in harms {
        let node = Node::new();
        let pod = Namespace::new();
        let result = node.add("c1", &pod);
        check(&node, &pod, &result, "1.1.0").assert_silent_success();
        harm(&node, &pod);
        check(&node, &pod, &result, "1.1.0").assert_error(101, text);
    }
}

/// CRI-O calls `CHECK` after every `ADD`. Plugins such as `tuning` and `sbr` run in between.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn check_accepts_changes_by_later_plugins() {
    type Change = fn(&mut Netlink, u32);
    let changes: [(&str, Change); 4] = [
        ("smaller MTU", |pod, eth0| pod.set_mtu(eth0, 1400).unwrap()),
        ("larger MTU", |pod, eth0| pod.set_mtu(eth0, 9000).unwrap()),
        ("default route in another table", |pod, eth0| {
            let route = hostnet::Route::default_via(GATEWAY.parse().unwrap(), eth0);
            let table = 100;
            pod.add_route(&hostnet::Route { table, ..route }).unwrap();
            pod.del_route(&route).unwrap();
        }),
        ("default route through another machine", |pod, eth0| {
            let route = hostnet::Route::default_via(GATEWAY.parse().unwrap(), eth0);
            pod.del_route(&route).unwrap();
            let other = hostnet::Route::default_via("10.32.0.99".parse().unwrap(), eth0);
            pod.add_route(&other).unwrap();
        }),
    ];
    for (what, change) in changes {
        let node = Node::new();
        let pod = Namespace::new();
        let result = node.add("c1", &pod);
        change(&mut pod.netlink(), pod.link("eth0").unwrap().index);
        let checked = check(&node, &pod, &result, "1.1.0");
        assert_eq!(checked.status, 0, "{what}: {}", checked.stderr);
    }
}

/// Code 3 would tell the runtime that there is no address to release.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn check_without_the_namespace_leaves_the_address_to_del() {
    let node = Node::new();
    let pod = Namespace::new();
    let mut result = node.add("c1", &pod);
    result["interfaces"][1]["sandbox"] = json!("/run/netns/gone");
    let gone = node
        .pod_call("CHECK", "c1", &pod)
        .env("CNI_NETNS", "/run/netns/gone")
        .with("prevResult", result);
    gone.run().assert_error(101, "does not exist");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn check_needs_the_result_of_the_add() {
    let node = Node::new();
    let pod = Namespace::new();
    let result = node.add("c1", &pod);
    node.pod_call("CHECK", "c1", &pod)
        .run()
        .assert_error(7, "prevResult");
    let mut other = result.clone();
    other["interfaces"][1]["name"] = json!("eth1");
    check(&node, &pod, &other, "1.1.0").assert_error(7, "does not list eth0");
    let mut other = result.clone();
    other["ips"] = json!([]);
    check(&node, &pod, &other, "1.1.0").assert_error(101, "10.32.0.7/12");
    node.router.stop();
    check(&node, &pod, &result, "1.1.0").assert_error(11, "is `weft run` running?");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn del_removes_everything_in_every_version() {
    for version in VERSIONS {
        let node = Node::new();
        let pod = Namespace::new();
        let result = add(&node, &pod, version);
        let del = node
            .pod_call("DEL", "c1", &pod)
            .version(version)
            .with("prevResult", result);
        let outcome = del.run();
        outcome.assert_silent_success();
        assert!(
            outcome.stderr.contains("10.32.0.7/12 released"),
            "{outcome:?}"
        );
        node.assert_nothing_left(&pod);
        // A second time, and without the variables that only ADD needs.
        del.run().assert_silent_success();
        node.pod_call("DEL", "c1", &pod)
            .without("CNI_NETNS")
            .run()
            .assert_silent_success();
        node.assert_nothing_left(&pod);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn status_shows_whether_pods_can_be_added() {
    let node = Node::new();
    node.call("STATUS").run().assert_silent_success();
    node.call("STATUS")
        .version("1.0.0")
        .run()
        .assert_error(1, "STATUS");
    node.router.set_ipam_ready(false);
    node.call("STATUS")
        .run()
        .assert_error(50, "waiting for the seed peers a and b");
    node.router.stop();
    node.call("STATUS")
        .run()
        .assert_error(51, "is `weft run` running?");
}

/// Stops the router at the next call, which it does not read, and starts it again after a moment.
fn restart_router(node: &Node) -> JoinHandle<Router> {
    let socket = node.socket();
    std::fs::write(socket.with_extension("sock.lock"), "process 7").expect("write the lock file");
    node.router.stop();
    let last = UnixListener::bind(&socket).expect("bind the socket");
    std::thread::spawn(move || {
        let call = last.accept().expect("accept the call");
        std::fs::remove_file(&socket).expect("remove the socket");
        drop(call);
        std::thread::sleep(Duration::from_millis(500));
        Router::start(socket)
    })
}

/// After an error, the runtime would mark the node NotReady.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn status_waits_for_a_restarting_router() {
    let node = Node::new();
    let next = restart_router(&node);
    node.call("STATUS").run().assert_silent_success();
    next.join().unwrap().stop();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn add_waits_for_a_restarting_router() {
    let node = Node::new();
    let pod = Namespace::new();
    let next = restart_router(&node);
    node.add("c1", &pod);
    next.join().unwrap().stop();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn add_waits_for_a_router_that_announces_its_restart() {
    let node = Node::new();
    let pod = Namespace::new();
    node.router.set_mode(Mode::Restart);
    node.add("c1", &pod);
    assert_eq!(node.router.requests(control::path::ATTACH).len(), 2);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn gc_removes_unlisted_attachments() {
    let node = Node::new();
    let pods: Vec<_> = (0..3).map(|_| Namespace::new()).collect();
    for (number, pod) in pods.iter().enumerate() {
        node.add(&format!("c{number}"), pod);
    }
    let keep = json!([{"containerID": "c1", "ifname": "eth0"}]);
    let gc = node
        .call("GC")
        .with("cni.dev/valid-attachments", keep.clone());
    gc.run().assert_silent_success();
    assert_eq!(node.router.held(), [AttachmentRef::new("c1", "eth0")]);
    assert_eq!(node.router.requests("/v1/gc")[0]["network"], "pods");
    let left: Vec<_> = (0..3)
        .map(|n| node.veth_of(&format!("c{n}")).is_some())
        .collect();
    assert_eq!(left, [false, true, false]);
    gc.run().assert_silent_success();

    // A missing list does not count as empty.
    node.call("GC")
        .run()
        .assert_error(7, "cni.dev/valid-attachments");
    assert_eq!(node.router.held().len(), 1);
    gc.version("1.0.0").run().assert_error(1, "GC");
    node.call("GC")
        .with("cni.dev/valid-attachments", json!([]))
        .run()
        .assert_silent_success();
    assert_eq!(node.host.links(), [BRIDGE]);
    node.router.stop();
    // As Go writes an empty list, and under the name of older drafts.
    for key in ["cni.dev/valid-attachments", "cni.dev/attachments"] {
        let node = Node::new();
        let pod = Namespace::new();
        node.add("c1", &pod);
        let gc = node.call("GC").with(key, Value::Null);
        gc.run().assert_silent_success();
        node.assert_nothing_left(&pod);
    }
    let gc = node.call("GC").with("cni.dev/valid-attachments", keep);
    gc.run().assert_error(11, "is `weft run` running?");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn twenty_pods_at_once() {
    let node = Node::new();
    let pods: Vec<_> = (0..20).map(|_| Namespace::new()).collect();
    let id = |number: usize| format!("container-{number}");
    let start = |verb: &'static str| -> Vec<_> {
        let calls = pods.iter().enumerate();
        calls
            .map(|(number, pod)| node.pod_call(verb, &id(number), pod).start())
            .collect()
    };
    let results: Vec<_> = start("ADD")
        .into_iter()
        .map(|child| finish(child).result())
        .collect();
    let addresses: BTreeSet<_> = results
        .iter()
        .map(|result| result["ips"][0]["address"].to_string())
        .collect();
    assert_eq!(addresses.len(), 20);
    assert_eq!(node.host.links().len(), 21);
    for (pod, result) in pods.iter().zip(&results) {
        let eth0 = pod.link("eth0").unwrap();
        let address = result["ips"][0]["address"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        assert!(eth0.running && pod.addresses(&eth0).contains(&address));
    }
    for child in start("DEL") {
        finish(child).assert_silent_success();
    }
    for pod in &pods {
        node.assert_nothing_left(pod);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn version_and_help() {
    let run = |argument: &str| {
        let program = env!("CARGO_BIN_EXE_weft-cni");
        let output = std::process::Command::new(program)
            .arg(argument)
            .output()
            .unwrap();
        assert!(output.status.success());
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(run("--version").contains("CNI 0.3.1, 0.4.0, 1.0.0, 1.1.0"));
    assert!(run("--help").contains("/opt/cni/bin/weft-cni"));
    let node = Node::new();
    node.call("")
        .without("CNI_COMMAND")
        .run()
        .assert_error(4, "CNI_COMMAND is not set");
}
