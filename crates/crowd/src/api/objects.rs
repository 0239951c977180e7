//! The objects of the cluster.

use std::net::Ipv4Addr;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::Store;
use crate::Options;
use crate::cluster::{
    NAMESPACES, PASSWORD, ROUTER, SECRET, labels, namespace, peer_address, peer_name, range_id,
};

/// The name of the ConfigMap in which routers record the range and the nodes.
pub(crate) const RECORD: &str = "weft";
const RECORD_UID: &str = "00000000-0000-4000-8000-000000000001";
pub(super) const REGISTRATIONS: &str = "registrations";
const TIME: &str = "2026-01-01T00:00:00Z";

pub(super) fn populate(store: &mut Store, options: &Options) {
    store.define(REGISTRATIONS);
    let range = options.range();
    let data = json!({ "range": range, "id": range_id().to_string(), "password": "yes" });
    store.add("nodes", node(options.router_name(), ROUTER));
    for index in 0..options.nodes {
        join(store, index);
    }
    store.add(
        "configmaps",
        json!({ "metadata": { "name": RECORD, "uid": RECORD_UID }, "data": data }),
    );
    let data = json!({ "password": BASE64_STANDARD.encode(PASSWORD) });
    store.add(
        "secrets",
        json!({ "metadata": { "name": SECRET }, "data": data }),
    );
    for name in (0..NAMESPACES).map(namespace) {
        store.add("namespaces", json!({ "metadata": { "name": name } }));
        let policy = json!({
            "metadata": { "name": format!("within-{name}"), "namespace": name },
            "spec": { "podSelector": {}, "ingress": [{ "from": [{ "podSelector": {} }] }] },
        });
        store.add("networkpolicies", policy);
    }
    store.define("pods");
    store.define("services");
}

/// A pod on the router's node.
pub(crate) fn pod(name: &str, app: usize, node: &str) -> Value {
    let labels: Value = labels(app).parse().expect("the labels are JSON");
    json!({
        "metadata": { "name": name, "namespace": namespace(app), "labels": labels },
        "spec": { "nodeName": node, "containers": [] },
    })
}

/// Adds the Node of a peer, and its Registration.
pub(crate) fn join(store: &mut Store, index: usize) {
    let (name, address) = (peer_name(index), peer_address(index));
    store.add("nodes", node(name.as_str(), address));
    let spec = json!({ "record": RECORD_UID, "node": uid(address), "admitted": "yes" });
    store.add(
        REGISTRATIONS,
        json!({ "metadata": { "name": name.as_str() }, "spec": spec }),
    );
}

fn uid(address: Ipv4Addr) -> String {
    format!("{:08x}-0000-4000-8000-000000000000", address.to_bits())
}

/// A Node of 6 kB, a fifth of which is metadata. Real ones have 5 to 20 kB.
fn node(name: &str, address: Ipv4Addr) -> Value {
    let mut labels = json!({ "kubernetes.io/hostname": name, "kubernetes.io/os": "linux" });
    let mut managed = json!({});
    for number in 0..12 {
        let key = format!("node.example.org/label-{number}");
        managed[format!("f:{key}")] = json!({});
        labels[key] = format!("value-{number}").into();
    }
    let conditions = [
        ("NetworkUnavailable", "False", "WeftIsUp"),
        ("MemoryPressure", "False", "KubeletHasSufficientMemory"),
        ("DiskPressure", "False", "KubeletHasNoDiskPressure"),
        ("Ready", "True", "KubeletReady"),
    ];
    let conditions = conditions.map(|(kind, status, reason)| {
        json!({ "type": kind, "status": status, "reason": reason, "lastHeartbeatTime": TIME })
    });
    let images = (0..22).map(|number| {
        let image = format!("registry.example.org/team/image-{number}");
        let names = [format!("{image}@sha256:{number:064}"), image + ":1.4.2"];
        json!({ "names": names, "sizeBytes": 100_000_000 })
    });
    let resources = json!({ "cpu": "8", "memory": "32Gi", "pods": "110" });
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": name, "uid": uid(address), "labels": labels, "creationTimestamp": TIME,
            "managedFields": [{
                "manager": "kubelet", "operation": "Update", "time": TIME,
                "fieldsType": "FieldsV1", "fieldsV1": { "f:metadata": { "f:labels": managed } },
            }],
        },
        "status": {
            "addresses": [{ "type": "InternalIP", "address": address }],
            "capacity": resources, "allocatable": resources,
            "conditions": conditions, "images": Value::from_iter(images),
        },
    })
}
