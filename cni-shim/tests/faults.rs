//! Faults: nothing remains of a failed call, every fault has its code, and `DEL` always ends.

mod common;

use std::fs::{File, OpenOptions};
use std::path::Path;

use common::router::Mode;
use common::{BRIDGE, Namespace, Node, finish, nowhere};
use control::{AttachmentRef, ErrorCode};
use hostnet::VethRequest;
use serde_json::{Value, json};

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn nothing_remains_after_an_error_of_the_router() {
    for (refusal, code) in [
        (ErrorCode::BadRequest, 7),
        (ErrorCode::Conflict, 102),
        (ErrorCode::Deadline, 11),
        (ErrorCode::Internal, 102),
        (ErrorCode::NoSpace, 11),
        (ErrorCode::NotReady, 11),
    ] {
        let node = Node::new();
        let pod = Namespace::new();
        node.router.set_mode(Mode::Refuse(refusal));
        let outcome = node.pod_call("ADD", "c1", &pod).run();
        outcome.assert_error(
            code,
            &format!("the router returned an error ({refusal}): injected error"),
        );
        outcome.assert_error(code, "remedy of the error");
        if matches!(refusal, ErrorCode::Deadline | ErrorCode::Internal) {
            // The router may still have an address, and also refuses to release it.
            let pending = node.pending().remove(0);
            assert_eq!(pending.container_id, "c1");
            std::fs::remove_dir_all(control::pending::directory(&node.socket())).unwrap();
        }
        node.assert_nothing_left(&pod);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn nothing_remains_without_a_router() {
    let node = Node::new();
    let pod = Namespace::new();
    node.router.stop();
    node.pod_call("ADD", "c1", &pod)
        .run()
        .assert_error(11, "is `weft run` running?");
    node.assert_nothing_left(&pod);
}

/// The router allocated an address, but its answer was lost.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn address_is_released_after_a_lost_answer() {
    let node = Node::new();
    let pod = Namespace::new();
    node.router.set_mode(Mode::HangUp);
    node.pod_call("ADD", "c1", &pod)
        .run()
        .assert_error(11, "stopped or killed");
    assert_eq!(node.router.requests("/v1/detach").len(), 1);
    assert_eq!(node.router.held(), []);
    // It is unknown whether the router has read the release, so a pending one is stored too.
    assert_eq!(node.pending(), [AttachmentRef::new("c1", "eth0").into()]);
    assert_eq!(
        (node.host.links(), pod.links()),
        (vec![BRIDGE.to_owned()], vec![])
    );
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn status_waits_for_a_router_that_has_just_opened_its_socket() {
    let node = Node::new();
    node.router.set_mode(Mode::Hang);
    let mut status = node.call("STATUS").start();
    while node.router.requests("/v1/status").is_empty() && status.try_wait().unwrap().is_none() {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    node.router.set_mode(Mode::Well);
    finish(status).assert_silent_success();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn hanging_router_times_out() {
    let node = Node::new();
    let pod = Namespace::new();
    node.router.set_mode(Mode::Hang);
    let add = node.pod_call("ADD", "c1", &pod).start();
    let other = Namespace::new();
    let del = node.pod_call("DEL", "c2", &other).run();
    del.assert_silent_success();
    assert!(del.stderr.contains("postponed"), "{del:?}");
    assert!(del.stderr.contains("did not answer within 3s"), "{del:?}");
    finish(add).assert_error(11, "did not answer within 10s");
    let pending: Vec<_> = node.pending().into_iter().map(|r| r.container_id).collect();
    assert_eq!(pending.len(), 2, "{pending:?}");
    assert_eq!(
        (node.host.links(), pod.links()),
        (vec![BRIDGE.to_owned()], vec![])
    );
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn nothing_remains_after_a_late_failure() {
    type Setup = fn(&Node);
    let nothing: Setup = |_| {};
    let cases: [(Setup, Value, u64, &str); 9] = [
        (
            |node| node.router.answer_with("bridge", json!("other")),
            json!({}),
            100,
            "bridge other does not exist",
        ),
        (
            |node| node.router.answer_with("bridge", json!("lo")),
            json!({}),
            100,
            "lo is not a bridge",
        ),
        (
            |node| node.router.answer_with("addresses", json!([])),
            json!({}),
            102,
            "the router returned no address",
        ),
        (
            nothing,
            json!({"bridge": "cni0"}),
            7,
            "the router's bridge is \"weft\"",
        ),
        (
            nothing,
            json!({"mtu": 9000}),
            7,
            "the overlay's MTU is 1450",
        ),
        (
            |node| {
                node.router
                    .answer_with("addresses", json!(["fd00:77::7/64"]))
            },
            json!({"mtu": 1279}),
            7,
            "IPv6 needs at least 1280",
        ),
        // The kernel refuses these after the interface was created and an address was set.
        (
            |node| {
                node.router
                    .answer_with("addresses", json!(["10.32.0.7/12", "ff02::1/64"]));
            },
            json!({}),
            100,
            "cannot set an address of eth0",
        ),
        (
            nothing,
            json!({"routes": [
                {"dst": "198.51.100.0/24"}, {"dst": "198.51.100.0/24", "gw": "10.32.0.9"},
            ]}),
            100,
            "cannot add a route through eth0",
        ),
        (
            |node| node.router.answer_with("mtu", json!(67)),
            json!({}),
            100,
            "cannot create the veth pair",
        ),
    ];
    for (setup, config, code, text) in cases {
        let node = Node::new();
        let pod = Namespace::new();
        setup(&node);
        let mut call = node.pod_call("ADD", "c1", &pod);
        for (key, value) in config.as_object().unwrap() {
            call = call.with(key, value.clone());
        }
        call.run().assert_error(code, text);
        node.assert_nothing_left(&pod);
        // Also after the DEL that a runtime sends.
        node.del("c1", &pod);
        node.assert_nothing_left(&pod);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn existing_interface_is_not_changed() {
    let node = Node::new();
    let pod = Namespace::new();
    let result = node.add("c1", &pod);
    let before = pod.link("eth0").unwrap();
    // The same container again, and another one in the same namespace.
    for id in ["c1", "c2"] {
        let outcome = node.pod_call("ADD", id, &pod).run();
        outcome.assert_error(4, "CNI_IFNAME=\"eth0\" is taken");
    }
    assert_eq!(
        node.router.requests("/v1/attach").len(),
        1,
        "no address was requested"
    );
    assert_eq!(
        node.router.requests("/v1/detach").len(),
        0,
        "and none released"
    );
    assert_eq!(pod.link("eth0").unwrap().mac, before.mac);
    let check = node
        .pod_call("CHECK", "c1", &pod)
        .with("prevResult", result);
    check.run().assert_silent_success();
    // The DEL for the second container does not affect the first.
    node.del("c2", &pod);
    check.run().assert_silent_success();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn only_one_of_two_simultaneous_adds_succeeds() {
    let node = Node::new();
    let pod = Namespace::new();
    let calls: Vec<_> = (0..6)
        .map(|_| node.pod_call("ADD", "c1", &pod).start())
        .collect();
    let outcomes: Vec<_> = calls.into_iter().map(finish).collect();
    let (made, refused): (Vec<_>, Vec<_>) = outcomes.iter().partition(|o| o.status == 0);
    assert_eq!(made.len(), 1, "{outcomes:?}");
    for outcome in refused {
        outcome.assert_error(4, "is taken");
    }
    assert_eq!(node.router.held(), [AttachmentRef::new("c1", "eth0")]);
    let check = node
        .pod_call("CHECK", "c1", &pod)
        .with("prevResult", made[0].result());
    check.run().assert_silent_success();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn invalid_namespace_is_refused() {
    let node = Node::new();
    let pod = Namespace::new();
    let at = |verb, path: &Path| {
        node.pod_call(verb, "c1", &pod)
            .env("CNI_NETNS", path.to_str().unwrap())
            .run()
    };
    at("ADD", nowhere()).assert_error(3, "wcni-nowhere does not exist");
    at("ADD", Path::new("/etc/hostname"))
        .assert_error(4, "/etc/hostname is not a network namespace");
    at("ADD", Path::new("/proc/self/ns/mnt")).assert_error(4, "is not a network namespace");
    at("ADD", node.dir.path()).assert_error(4, "is not a network namespace");
    at("ADD", &node.host.path()).assert_error(4, "the host's own network namespace");
    assert_eq!(node.router.requests("/v1/attach"), [Value::Null; 0]);
    node.assert_nothing_left(&pod);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn new_namespace_replaces_the_old_interface() {
    let node = Node::new();
    let (old, new) = (Namespace::new(), Namespace::new());
    node.add("c1", &old);
    let result = node.add("c1", &new);
    assert_eq!(result["ips"][0]["address"], "10.32.0.7/12");
    assert_eq!(old.links(), [""; 0], "the address is in one namespace only");
    assert_eq!(new.links(), ["eth0"]);
    node.del("c1", &new);
    node.assert_nothing_left(&new);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn foreign_interface_is_not_removed() {
    let node = Node::new();
    let pod = Namespace::new();
    let name = AttachmentRef::new("c1", "eth0").host_veth();
    let theirs = VethRequest {
        host: &name,
        mtu: 1500,
        host_mac: None,
        master: None,
        hairpin: false,
        host_up: false,
        peer_name: "theirs",
        peer_ns: None,
        peer_mac: None,
        alias: Some("weft:other/eth0"),
    };
    node.host.netlink().add_veth(&theirs).unwrap();
    let outcome = node.pod_call("ADD", "c1", &pod).run();
    outcome.assert_error(100, "weft:other/eth0");
    node.del("c1", &pod);
    assert!(node.host.link(&name).is_some());
}

/// The call was killed between creating the pair and setting its alias.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn interface_of_a_killed_call_is_replaced() {
    let node = Node::new();
    let (old, pod) = (Namespace::new(), Namespace::new());
    let name = AttachmentRef::new("c1", "eth0").host_veth();
    let half = VethRequest {
        host: &name,
        mtu: 1450,
        host_mac: None,
        master: None,
        hairpin: false,
        host_up: true,
        peer_name: "eth0",
        peer_ns: Some(&old.ns),
        peer_mac: None,
        alias: None,
    };
    node.host.netlink().add_veth(&half).unwrap();
    node.add("c1", &pod);
    assert_eq!(old.links(), [""; 0]);
    node.del("c1", &pod);
    node.host.netlink().add_veth(&half).unwrap();
    node.del("c1", &old);
    node.assert_nothing_left(&old);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn attachment_is_undone_if_the_result_cannot_be_written() {
    let node = Node::new();
    let pod = Namespace::new();
    let full: File = OpenOptions::new().write(true).open("/dev/full").unwrap();
    let outcome = node.pod_call("ADD", "c1", &pod).run_into(full);
    assert_eq!(outcome.status, 1);
    assert!(outcome.stderr.contains("error 5 after"), "{outcome:?}");
    node.assert_nothing_left(&pod);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn del_works_without_the_namespace() {
    let node = Node::new();
    let pod = Namespace::new();
    node.add("c1", &pod);
    let del = node.pod_call("DEL", "c1", &pod);
    drop(pod);
    // The kernel removes a namespace and its veth some time after its last use.
    del.run().assert_silent_success();
    del.run().assert_silent_success();
    let other = Namespace::new();
    node.assert_nothing_left(&other);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn del_without_a_router_stores_a_pending_release() {
    let node = Node::new();
    let pod = Namespace::new();
    node.add("c1", &pod);
    node.router.stop();
    let outcome = node.pod_call("DEL", "c1", &pod).run();
    outcome.assert_silent_success();
    assert!(outcome.stderr.contains("postponed"), "{outcome:?}");
    assert_eq!(
        (node.host.links(), pod.links()),
        (vec![BRIDGE.to_owned()], vec![])
    );
    assert_eq!(node.pending(), [AttachmentRef::new("c1", "eth0").into()]);
    node.del("c1", &pod);
    assert_eq!(node.pending().len(), 1);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn del_fails_if_it_cannot_store_a_pending_release() {
    let node = Node::new();
    let pod = Namespace::new();
    // Not even root can create a directory inside a file.
    let socket = "/dev/null/weft.sock";
    let outcome = node
        .pod_call("DEL", "c1", &pod)
        .with("socket", json!(socket))
        .run();
    outcome.assert_error(11, "/dev/null/pending-detach");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn del_waits_for_an_unfinished_add() {
    let node = Node::new();
    let pod = Namespace::new();
    for _ in 0..10 {
        let add = node.pod_call("ADD", "c1", &pod).start();
        let del = node.pod_call("DEL", "c1", &pod).start();
        finish(add);
        finish(del).assert_silent_success();
        // Whichever came first: after another DEL, which runtimes send, nothing remains.
        node.del("c1", &pod);
        node.assert_nothing_left(&pod);
    }
}
