//! Chains `portmap` and `bandwidth` from Debian's `containernetworking-plugins` after `weft-cni`.
//! They must accept its result, and it must accept theirs.
//!
//! The plugins support versions up to 1.0.0.

mod common;

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use common::{BRIDGE, Namespace, Node};
use serde_json::{Value, json};

/// The directory with a reference plugin: in `CNI_PATH`, or where distributions install it.
fn directory_of(plugin: &str) -> PathBuf {
    let usual = "/usr/lib/cni:/usr/libexec/cni:/opt/cni/bin";
    let path = std::env::var("CNI_PATH").unwrap_or_else(|_| usual.to_owned());
    let found = std::env::split_paths(&path).find(|dir| dir.join(plugin).is_file());
    found.unwrap_or_else(|| {
        panic!("no {plugin} in {path}: install containernetworking-plugins, or set CNI_PATH")
    })
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn portmap_and_bandwidth_accept_the_result() {
    for version in ["0.3.1", "0.4.0", "1.0.0"] {
        let node = Node::new();
        let pod = Namespace::new();
        let ours = |verb, prev: &Value| {
            let call = node.pod_call(verb, "c1", &pod).version(version);
            call.with("prevResult", prev.clone()).run()
        };
        let bandwidth = |verb, prev: &Value| {
            let limit = json!({
                "ingressRate": 1_000_000, "ingressBurst": 100_000,
                "egressRate": 1_000_000, "egressBurst": 100_000,
            });
            let capabilities = json!({ "bandwidth": limit });
            foreign(&node, &pod, verb, "bandwidth", version, &capabilities, prev)
        };
        let portmap = |verb, prev: &Value| {
            let ports = json!([{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]);
            let capabilities = json!({ "portMappings": ports });
            foreign(&node, &pod, verb, "portmap", version, &capabilities, prev)
        };
        let parse = |text: String| serde_json::from_str::<Value>(&text).unwrap();

        let result = node
            .pod_call("ADD", "c1", &pod)
            .version(version)
            .run()
            .result();
        let limited = parse(bandwidth("ADD", &result));
        // It creates its own interface for shaping, so it has found the veth.
        assert_eq!(limited["interfaces"].as_array().unwrap().len(), 3);
        let last = parse(portmap("ADD", &limited));
        assert_eq!(last["ips"], result["ips"]);
        if version != "0.3.1" {
            ours("CHECK", &last).assert_silent_success();
            assert_eq!(bandwidth("CHECK", &last), "");
            // Not portmap: version 1.1.1 looks for IPv6 rules even if the pod has no IPv6 address.
        }
        portmap("DEL", &last);
        bandwidth("DEL", &last);
        ours("DEL", &last).assert_silent_success();
        assert_eq!(node.host.links(), [BRIDGE]);
        node.assert_nothing_left(&pod);
    }
}

/// Runs another plugin like a runtime does, and returns its answer.
fn foreign(
    node: &Node,
    pod: &Namespace,
    verb: &str,
    name: &str,
    version: &str,
    capabilities: &Value,
    prev: &Value,
) -> String {
    let dir = directory_of(name);
    let config = json!({
        "cniVersion": version, "name": "pods", "type": name, "snat": true,
        "runtimeConfig": capabilities, "prevResult": prev,
    });
    let spawn = || {
        Command::new(dir.join(name))
            .env("CNI_COMMAND", verb)
            .env("CNI_CONTAINERID", "c1")
            .env("CNI_IFNAME", "eth0")
            .env("CNI_NETNS", pod.path())
            .env("CNI_PATH", &dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("start the plugin")
    };
    let mut child = node
        .host
        .ns
        .run(spawn)
        .expect("the node's namespace exists");
    let mut stdin = child.stdin.take().expect("standard input is a pipe");
    stdin
        .write_all(config.to_string().as_bytes())
        .expect("the plugin reads its input");
    drop(stdin);
    let output = child.wait_with_output().expect("the plugin ends");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{name} {verb}: {text}");
    text
}

/// A call of `loopback` like containerd's.
fn loopback<'a>(node: &'a Node, verb: &'a str, pod: &Namespace) -> common::Call<'a> {
    let call = node
        .pod_call(verb, "c1", pod)
        .named("/opt/cni/bin/loopback");
    let call = call.env("CNI_IFNAME", "lo").env("CNI_ARGS", "UNKNOWN=1");
    let call = call.with("name", json!("cni-loopback"));
    call.with("type", json!("loopback"))
}

/// The reference plugin answers all versions in the format of 1.0.0, so it is the oracle for that one.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn loopback_works_in_every_version() {
    let (node, pod) = (Node::new(), Namespace::new());
    let is_up = || pod.link("lo").is_some_and(|lo| lo.up);
    let versions = loopback(&node, "VERSION", &pod).run().result();
    let versions = versions["supportedVersions"].as_array().unwrap();
    assert_eq!(versions.len(), 7);
    for version in versions.iter().map(|version| version.as_str().unwrap()) {
        let call = |verb| loopback(&node, verb, &pod).version(version).run();
        let result = call("ADD").result();
        assert!(is_up(), "{version}");
        assert_eq!(result["cniVersion"], version);
        assert!(result.to_string().contains("127.0.0.1/8"), "{result}");
        assert_eq!(call("ADD").result(), result, "ADD is repeated");
        match version {
            "0.1.0" | "0.2.0" => assert_eq!(result["ip4"]["ip"], "127.0.0.1/8"),
            _ => assert_eq!(result["ips"][0]["version"] == "4", version < "1.0.0"),
        }
        if version == "1.0.0" {
            let dir = directory_of("loopback");
            let mut reference = Command::new(dir.join("loopback"))
                .envs([("CNI_COMMAND", "ADD"), ("CNI_CONTAINERID", "c1")])
                .env("CNI_IFNAME", "lo")
                .env("CNI_PATH", &dir)
                .env("CNI_NETNS", pod.path())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .expect("start the plugin");
            let config = json!({"cniVersion": version, "name": "lo", "type": "loopback"});
            write!(reference.stdin.take().unwrap(), "{config}").unwrap();
            assert_eq!(result, common::finish(reference).result());
        }
        for (verb, since) in [("CHECK", "0.4.0"), ("GC", "1.1.0"), ("STATUS", "1.1.0")] {
            match version >= since {
                true => call(verb).assert_silent_success(),
                false => call(verb).assert_error(1, verb),
            }
        }
        for _ in 0..2 {
            call("DEL").assert_silent_success();
            assert!(!is_up(), "{version}");
        }
    }
    let call = |verb| loopback(&node, verb, &pod);
    call("CHECK").run().assert_error(101, "lo is down");
    call("ADD").version("9.0.0").run().assert_error(1, "9.0.0");
    call("ADD").run_with(b"{").assert_error(6, "decode");
    let earlier = json!({"cniVersion": "1.1.0", "ips": [{"address": "10.32.0.7/12"}]});
    let chained = call("ADD").with("prevResult", earlier.clone());
    assert_eq!(chained.run().result(), earlier);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn loopback_needs_no_namespace_for_del_and_spares_the_host() {
    let node = Node::new();
    let call = |verb| loopback(&node, verb, &node.host);
    call("ADD").run().result();
    let file = node.dir.path().join("unmounted");
    std::fs::write(&file, "").unwrap();
    for path in ["".as_ref(), common::nowhere(), &file, &node.host.path()] {
        let del = call("DEL").env("CNI_NETNS", path.to_str().unwrap());
        del.run().assert_silent_success();
    }
    assert!(node.host.link("lo").unwrap().up);
    let add = call("ADD").without("CNI_NETNS");
    add.run().assert_error(4, "CNI_NETNS");
}
