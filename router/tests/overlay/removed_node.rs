//! `kubectl weft remove`, with whole routers. The test applies the patch, as the plugin does.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use control::{PeerState, Status};
use k8s_openapi::ByteString;
use lab::probe::ping::Pinger;
use lab::router::{Launch, Router, SOCKET};
use serde_json::{Value, json};

use crate::apiserver::ApiServer;
use crate::cluster::{PATIENCE, Stranger, WEFT, eventually, pings, pings_soon};
use crate::forbidden::Forbidden;
use crate::in_cluster::{Kubernetes, Member};
use crate::runtime::{Call, PodNs};

fn add_pod(member: &Member) -> (PodNs, Ipv4Addr) {
    member.await_link();
    let (pod, socket) = (PodNs::new(), member.dir.path().join(SOCKET));
    let call = Call {
        verb: "ADD",
        container_id: &pod.name,
        config: json!({"cniVersion": "1.0.0", "name": "weft", "type": "weft-cni", "socket": socket}),
    };
    let args = format!(
        "IgnoreUnknown=1;K8S_POD_NAMESPACE=a;K8S_POD_NAME={}",
        pod.name
    );
    let added = pod.execute_with(&member.machine.netns, &call, &args);
    let address = added.expect_json()["ips"][0]["address"].clone();
    let address: ipnet::Ipv4Net = serde_json::from_value(address).unwrap();
    (pod, address.addr())
}

/// Returns the command's notes.
fn remove(server: &ApiServer, kubeconfig: &Path, on: &Member, name: &str) -> String {
    let mut command = Command::new(WEFT);
    command.args(["plan-removal", name]);
    command.env("WEFT_SOCKET", on.dir.path().join(SOCKET));
    command.env("KUBECONFIG", kubeconfig);
    let output = on.machine.netns.run(|| command.output()).unwrap().unwrap();
    assert!(output.status.success(), "{output:?}");
    let patch: Value = serde_json::from_slice(&output.stdout).unwrap();
    let mut secret = json!({"metadata": {"name": "weft.removed"}});
    for (key, value) in patch["stringData"].as_object().unwrap() {
        secret["data"][key] = json!(ByteString(value.as_str().unwrap().into()));
    }
    server.set("secrets", secret);
    String::from_utf8(output.stderr).unwrap()
}

fn has_confirmed(server: &ApiServer, member: &Member) -> bool {
    let node = server.node(member.name).to_string();
    node.contains("WeftMember")
}

fn is_up(status: &Status, name: &str) -> bool {
    let mut peers = status.peers.iter();
    peers.any(|peer| peer.name == name && peer.state == PeerState::Up)
}

/// A router with the cluster's password that does not use the API server.
fn start_host(
    kube: &Kubernetes,
    name: &str,
    machine: &Stranger,
    peer: &Member,
) -> impl Sized + use<> {
    let dir = tempfile::tempdir().unwrap();
    let password: ByteString = serde_json::from_value(json!(kube.server.password())).unwrap();
    let peer = format!("--peer={}", peer.machine.address);
    let args = [
        "--name",
        name,
        "--encryption=off",
        "--metrics-address=off",
        &peer,
    ];
    let mut launch = Launch::new(WEFT, dir.path(), &args);
    let password = String::from_utf8(password.0).unwrap();
    launch.command.env("WEFT_PASSWORD", password);
    let child = launch.spawn(&machine.netns).unwrap();
    let router = Router {
        child,
        dir: dir.path().into(),
    };
    (router, dir)
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn removed_node_stays_out_and_all_others_stay_in() {
    let kube = Kubernetes::start();
    let [mut n1, mut off] = kube.pair("");
    let mut stolen = kube.start_on("n3", kube.machine("n3", 113), "");
    let other = kube.start_on("n5", kube.machine("n5", 117), "");
    let (other_pod, _) = add_pod(&other);
    let place = Stranger::join(&kube.world, 114);
    let _host = start_host(&kube, "server", &place, &n1);
    let [(pod1, at1), (off_pod, off_at), (stolen_pod, _)] = [&n1, &off, &stolen].map(add_pod);
    n1.until(|status| {
        ["n2", "n3", "server"]
            .iter()
            .all(|name| is_up(status, name))
    });
    assert!(pings(&stolen_pod.netns, at1, 56) && pings(&stolen_pod.netns, off_at, 56));
    assert!(pings(&other_pod.netns, at1, 56));
    assert!(!has_confirmed(&kube.server, &n1));
    let assert_cut_off = |pod: &PodNs, address| {
        let leaks = Forbidden::matching(&pod.netns, ["icmp type echo-request"]);
        assert!(!pings_soon(&stolen_pod.netns, address, 56));
        leaks.assert_none();
    };

    // The stolen node does not learn of its removal, so it does not help.
    let block =
        "table ip api { chain out { type filter hook output priority 0; tcp dport 6443 drop; }; }";
    crate::cluster::nft(&stolen.machine.netns, block);
    off.process.kill().unwrap();
    std::thread::scope(|scope| {
        let kubeconfig = &kube.kubeconfig;
        let (server, n1, stolen_pod) = (&kube.server, &n1, &stolen_pod);
        let removal = scope.spawn(move || {
            let notes = remove(server, kubeconfig, n1, "n3");
            assert!(notes.contains("server is no Node"), "{notes}");
            eventually("n1 confirms", || has_confirmed(server, n1));
            eventually("the traffic ends", || {
                !pings_soon(&stolen_pod.netns, at1, 56)
            });
        });
        let mut pinger = Pinger::open(&other_pod.netns, 79).unwrap();
        while !removal.is_finished() {
            assert!(pinger.ping(at1, 56, PATIENCE).unwrap().is_some());
            std::thread::sleep(Duration::from_millis(10));
        }
    });
    assert!(is_up(&n1.status().unwrap(), "server"));

    off.restart(&kube.kubeconfig);
    off.until(|status| {
        assert!(!is_up(status, "n3"));
        is_up(status, "n1")
    });
    assert_cut_off(&off_pod, off_at);
    assert!(pings(&off_pod.netns, at1, 56));

    // The password, a new name and a new key.
    let place = Stranger::join(&kube.world, 115);
    let _disguised = start_host(&kube, "n9", &place, &n1);
    let mut new = kube.start_on("n4", kube.machine("n4", 116), "");
    let first = new.until(|status| status.ipam.ready && is_up(status, "n1"));
    // A reinstalled machine keeps its Node.
    new.process.kill().unwrap();
    let new = kube.start_on("n4", new.machine, "");
    let second = new.until(|status| is_up(status, "n1"));
    assert_ne!(first.node.id, second.node.id);

    crate::cluster::nft(&n1.machine.netns, block);
    n1.restart(&kube.kubeconfig);
    n1.until(|status| {
        ["n2", "n4", "server"]
            .iter()
            .all(|name| is_up(status, name))
    });
    assert_cut_off(&pod1, at1);
    let status = n1.status().unwrap();
    assert!(!is_up(&status, "n3") && !is_up(&status, "n9"), "{status:?}");

    for member in [&n1, &stolen] {
        crate::cluster::nft(&member.machine.netns, "delete table ip api");
    }
    kube.server.delete("secrets", "weft.removed");
    eventually("the condition is deleted", || {
        !has_confirmed(&kube.server, &n1)
    });
    stolen.restart(&kube.kubeconfig);
    assert!(pings(&stolen_pod.netns, at1, 56));
}
