//! Fixed addresses and Namespaces' subnets, from annotations.

use std::net::IpAddr;
use std::time::Instant;

use ipnet::IpNet;
use serde_json::{Value, json};

use crate::cluster::{PATIENCE, eventually, pings};
use crate::in_cluster::{Kubernetes, Member};
use crate::runtime::{Call, Outcome, PodNs};

/// How the router learns a pod's annotations.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Runtime {
    Containerd,
    Other,
}

pub(crate) struct Pod<'a> {
    pub(crate) ns: PodNs,
    node: &'a Member,
    added: Outcome,
}

fn config(node: &Member) -> Value {
    let socket = node.dir.path().join("weft.sock");
    json!({ "cniVersion": "1.0.0", "name": "weft", "type": "weft-cni", "socket": socket })
}

/// Calls the plugin for the pod `namespace/name`, with the annotations if the runtime has them.
pub(crate) fn add<'a>(node: &'a Member, pod: &str, annotations: Option<&Value>) -> Pod<'a> {
    let (ns, mut config) = (PodNs::new(), config(node));
    if let Some(annotations) = annotations {
        config["runtimeConfig"] = json!({ cni_shim::POD_ANNOTATIONS: annotations });
    }
    let (namespace, name) = pod.split_once('/').unwrap();
    let args = format!("IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}");
    let call = Call {
        verb: "ADD",
        container_id: &ns.name,
        config,
    };
    let added = ns.execute_with(&node.machine.netns, &call, &args);
    Pod { ns, node, added }
}

impl Pod<'_> {
    fn address(&self) -> IpAddr {
        let address = &self.added.expect_json()["ips"][0]["address"];
        address.as_str().unwrap().parse::<IpNet>().unwrap().addr()
    }

    fn is_refused(&self, why: &str) {
        let words = self.added.words();
        assert!(
            self.added.code().is_some() && words.contains(why),
            "{words}"
        );
    }

    fn delete(self) {
        let (netns, config) = (&self.node.machine.netns, config(self.node));
        self.ns.call(netns, "DEL", &config, None).expect_ok();
    }
}

fn describe(kube: &Kubernetes, node: usize, pod: &str, annotations: &Value) {
    let (namespace, name) = pod.split_once('/').unwrap();
    let object = json!({
        "metadata": {"name": name, "namespace": namespace, "annotations": annotations},
        "spec": {"nodeName": format!("n{}", node + 1), "containers": []},
    });
    kube.server.set("pods", object);
}

fn cluster() -> (Kubernetes, [Member; 2]) {
    let kube = Kubernetes::start();
    let shop = json!({"weft/addresses": "10.32.0.50,10.32.1.0/28", "weft/subnet": "10.32.2.0/24"});
    for (name, annotations) in [("shop", shop), ("open", json!({}))] {
        let metadata = json!({"name": name, "annotations": annotations});
        kube.server
            .set("namespaces", json!({ "metadata": metadata }));
    }
    let nodes = kube.pair("");
    (kube, nodes)
}

fn address_follows_its_pod(runtime: Runtime) {
    let (mut kube, nodes) = cluster();
    let told = |annotations| (runtime == Runtime::Containerd).then_some(annotations);
    let start = |node: usize, pod: &str, annotations| {
        describe(&kube, node, pod, annotations);
        // As kubelet does.
        let mut attempts = (0..10).map(|_| add(&nodes[node], pod, told(annotations)));
        let is_final = |pod: &Pod<'_>| !pod.added.words().contains("has not told");
        attempts.find(is_final).unwrap()
    };
    let (none, fixed) = (json!({}), json!({"weft/address": "10.32.0.50"}));
    let client = start(0, "open/client", &none);
    for (round, node) in [1, 0, 1].into_iter().enumerate() {
        let mail = start(node, &format!("shop/mail{round}"), &fixed);
        assert_eq!(mail.address().to_string(), "10.32.0.50");
        eventually("the client reaches it", || {
            pings(&client.ns.netns, mail.address(), 56)
        });
        let holder = format!("in use by shop/mail{round} on node n{}", node + 1);
        eventually("the error names the pod", || {
            let second = start(1 - node, "shop/second", &fixed).added;
            assert!(second.code().is_some(), "{}", second.words());
            second.words().contains(&holder)
        });
        mail.delete();
    }
    let numbered = json!({"weft/addresses": "10.32.1.0/28"});
    let subnet: IpNet = "10.32.2.0/24".parse().unwrap();
    let mut running = Vec::new();
    for node in [0, 1] {
        let db = start(node, &format!("shop/db-{node}"), &numbered);
        let web = start(node, &format!("shop/web{node}"), &none);
        assert_eq!(db.address().to_string(), format!("10.32.1.{node}"));
        assert!(subnet.contains(&web.address()), "{}", web.address());
        for pod in [db, web] {
            eventually("the client reaches it", || {
                pings(&client.ns.netns, pod.address(), 56)
            });
            running.push(pod);
        }
    }
    // Once the second change is reported, the first one is known too.
    describe(&kube, 0, "open/thief", &fixed);
    describe(&kube, 0, "open/client", &fixed);
    eventually("the changed annotation is reported", || {
        let all = nodes[0].status().unwrap().conditions;
        assert!(
            all.iter().all(|one| !one.name.starts_with("polic")),
            "{all:?}"
        );
        all.iter()
            .any(|one| one.name == "address_annotation" && one.message.contains("open/client"))
    });
    add(&nodes[0], "open/thief", told(&fixed)).is_refused("does not allow the address");

    kube.server.stop();
    let late = add(&nodes[0], "shop/late", told(&fixed));
    match runtime {
        Runtime::Containerd => assert_eq!(late.address().to_string(), "10.32.0.50"),
        Runtime::Other => late.is_refused("the API server has not told"),
    }
    add(&nodes[0], "open/late", told(&none)).added.expect_ok();
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn address_follows_its_pod_with_containerd() {
    address_follows_its_pod(Runtime::Containerd);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn address_follows_its_pod_with_other_runtimes() {
    address_follows_its_pod(Runtime::Other);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i1_one_of_two_pods_gets_an_address_and_a_dead_node_keeps_it() {
    let (kube, mut nodes) = cluster();
    let fixed = json!({"weft/address": "10.32.0.50"});
    let ask = |nodes: &[Member; 2], node: usize| {
        let name = format!("shop/mail{node}");
        describe(&kube, node, &name, &fixed);
        let pod = add(&nodes[node], &name, Some(&fixed));
        (pod.added.code().is_none(), pod.ns)
    };
    let pods = std::thread::scope(|scope| {
        let (ask, nodes) = (&ask, &nodes);
        [0, 1]
            .map(|node| scope.spawn(move || ask(nodes, node)))
            .map(|one| one.join().unwrap())
    });
    assert_ne!(pods[0].0, pods[1].0);
    let (holder, other) = (usize::from(pods[1].0), usize::from(pods[0].0));
    nodes[holder].process.kill().unwrap();
    nodes[holder].process.wait().unwrap();
    assert!(!ask(&nodes, other).0);
    kube.server.delete_node(&format!("n{}", holder + 1));
    let end = Instant::now() + 3 * PATIENCE;
    while !ask(&nodes, other).0 {
        assert!(Instant::now() < end, "{}", nodes[other].log());
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn restarted_node_starts_pods_of_each_kind_while_its_peer_is_down() {
    let (kube, mut nodes) = cluster();
    let (none, fixed) = (json!({}), json!({"weft/address": "10.32.0.50"}));
    let seed = kube.server.record()["seeds"].clone();
    let (starter, other): (usize, usize) = if seed == "n1" { (0, 1) } else { (1, 0) };
    let mail = add(&nodes[other], "shop/mail", Some(&fixed));
    mail.added.expect_ok();
    mail.delete();
    nodes[other].until(|status| {
        status
            .ipam
            .owned
            .iter()
            .any(|own| own.range.starts_with("10.32.2."))
    });
    eventually("both admissions are recorded", || {
        let record = kube.server.record();
        ["admitted.n1", "admitted.n2"]
            .iter()
            .all(|key| record.get(*key).is_some_and(|value| value == "yes"))
    });
    nodes[starter].process.kill().unwrap();
    nodes[other].restart(&kube.kubeconfig);
    let node = &nodes[other];
    node.until(|status| status.ipam.free > 256);
    for (pod, annotations, prefix) in [
        ("open/web", &none, "10."),
        ("shop/web", &none, "10.32.2."),
        ("shop/mail", &fixed, "10.32.0.50"),
    ] {
        let address = add(node, pod, Some(annotations)).address();
        assert!(address.to_string().starts_with(prefix), "{pod}: {address}");
    }
    let unused = json!({"weft/address": "10.32.1.1"});
    add(node, "shop/db", Some(&unused)).is_refused(&format!("node {seed}"));
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn ignored_annotations_get_one_event_on_their_pod() {
    let (kube, _nodes) = cluster();
    let metadata =
        |name, key: &str| json!({"metadata": {"name": name, "annotations": {key: "10.32.0.50"}}});
    kube.server
        .set("namespaces", metadata("typo", "weft.io/subnet"));
    kube.server
        .set("replicasets", metadata("mail-1", "weft/address"));
    describe(
        &kube,
        0,
        "shop/right",
        &json!({"weft/address": "10.32.0.50"}),
    );
    describe(&kube, 0, "open/short", &json!({"weft/ip": "10.32.0.50"}));
    describe(&kube, 0, "typo/plain", &json!({}));
    eventually("the first Event is there", || {
        !kube.server.events_on("plain").is_empty()
    });
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "mail-1", "uid": "1"});
    kube.server.set(
        "pods",
        json!({
            "metadata": {"name": "owned", "namespace": "shop", "ownerReferences": [owner]},
            "spec": {"nodeName": "n1", "containers": []},
        }),
    );
    for (pod, remedy) in [
        ("owned", "spec.template"),
        ("short", "weft/address"),
        ("plain", "weft/subnet"),
    ] {
        eventually(
            pod,
            || matches!(&kube.server.events_on(pod)[..], [one] if one.contains(remedy)),
        );
    }
    assert_eq!(kube.server.events_on("right"), [""; 0]);
}
