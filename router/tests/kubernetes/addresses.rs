//! The commands of docs/fixed-addresses.md.

use crate::{eventually, example, names, sh};

pub(crate) fn misspelt_annotation_is_an_event() {
    let pod = &names("weft-test", "app=pod")[0];
    sh(&format!(
        "kubectl -n weft-test annotate {pod} weft/ip=10.32.0.50"
    ));
    eventually("the Event names the right annotation", || {
        sh(&format!("kubectl -n weft-test describe {pod}")).contains("with weft/address")
    });
}

pub(crate) fn pods_keep_their_addresses_on_another_node() {
    let commands = example("fixed-addresses.md", ("Kubernetes", 0));
    // Nobody types before the Namespace has its service account.
    let wait = "until kubectl -n shop get serviceaccount default; do sleep 0.2; done";
    sh(&commands.replacen('\n', &format!("\n{wait}\n"), 1));
    let field = |pod: &str, field: &str| {
        sh(&format!(
            "kubectl -n shop get pod {pod} --ignore-not-found -o 'jsonpath={{{field}}}'"
        ))
    };
    let client = &names("weft-test", "app=pod")[0];
    let has = |pod: &str, start: &str| {
        eventually(&format!("{pod} has {start}"), || {
            field(pod, ".status.podIP").starts_with(start)
        });
        let address = field(pod, ".status.podIP");
        sh(&format!(
            "kubectl -n weft-test exec {client} -- busybox ping -c 1 -W 300 {address}"
        ));
    };
    for (pod, address) in [
        ("mail", "10.32.0.50"),
        ("db-0", "10.32.1.0"),
        ("db-1", "10.32.1.1"),
        ("web", "10.32.2."),
    ] {
        has(pod, address);
    }

    let node = field("db-0", ".spec.nodeName");
    sh(&format!(
        "kubectl run thief --image weft-test:1 --annotations weft/address=10.32.1.5
         kubectl drain {node} --pod-selector statefulset.kubernetes.io/pod-name=db-0 --grace-period 1"
    ));
    has("db-0", "10.32.1.0");
    assert_ne!(field("db-0", ".spec.nodeName"), node);
    eventually("the refusal is an event", || {
        sh("kubectl describe pod thief").contains("does not allow the address 10.32.1.5")
    });
    sh(&format!(
        "kubectl uncordon {node}; kubectl delete pod thief --now --wait=false
         kubectl -n shop delete statefulset db --cascade=orphan; kubectl -n shop delete pods --all --now
         kubectl delete namespace shop --wait=false"
    ));
}
