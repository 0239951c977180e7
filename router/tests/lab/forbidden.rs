//! `weft lab --policy` judges a denial at the receiver.

use std::fs;

use serde_json::Value;

use super::{Turn, text, weft};

const CLOSED_PODS: &str = "\
{kind: Pod, metadata: {name: a}}
---
{kind: Pod, metadata: {name: b}, spec: {containers: [{ports: [
  {containerPort: 80}, {containerPort: 80, protocol: UDP}]}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}, spec: {podSelector: {}}}
";

fn exec(pod: &str, script: &str) -> String {
    let output = weft(&["lab", "exec", pod, "--", "sh", "-ec", script]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn forbidden_packet_without_an_answer_fails_the_lab() {
    let _turn = Turn::take();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, CLOSED_PODS).unwrap();
    let file = file.path().to_str().unwrap();
    let up = weft(&["lab", "up", "--dual", "--nodes", "2", "--policy", file]);
    assert!(up.status.success(), "{}", text(&up.stderr));

    // A cable past the nodes. The receiver ignores its frames, which are for another MAC address.
    let list = "ip -o address show eth0 scope global | grep -oP 'inet6? \\K[^/]+'";
    let [own, other] = ["node1-pod1", "node2-pod1"].map(|pod| exec(pod, list));
    let cable = "ip link add leak up type veth peer leak netns weft-lab-node2-pod1";
    exec("node1-pod1", cable);
    exec("node2-pod1", "ip link set leak up");
    for (from, to) in own.lines().zip(other.lines()) {
        let route = format!(
            "ip route add {to} dev leak src {from}
             ip neighbour add {to} lladdr 02:00:00:00:00:01 dev leak"
        );
        exec("node1-pod1", &route);
    }

    let show = weft(&["lab", "show", "--json"]);
    let matrix: Value = serde_json::from_slice(&show.stdout).unwrap();
    assert_eq!(show.status.code(), Some(1), "{matrix:#}");
    let connections = matrix["connections"].as_array().unwrap().iter();
    let leaked = connections.filter(|one| one["arrived"] == true && one["reached"] == false);
    assert_eq!(leaked.count(), 4, "{matrix:#}");
}
