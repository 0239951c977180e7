//! The commands of docs/second-network.md, in a cluster whose pod network is the plugin `bridge`.
//!
//! `WEFT_TEST_MULTUS` is the path of the real Multus on the nodes. Without it, a script calls the
//! plugins as Multus does.

use serde_json::json;

use crate::{KUBECONFIG, eventually, example, json, names, sh};

const PAGE: &str = "second-network.md";

const DEFINITION: &str = "kubectl apply -f - <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: network-attachment-definitions.k8s.cni.cncf.io}
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names: {plural: network-attachment-definitions, kind: NetworkAttachmentDefinition}
  versions:
    - {name: v1, served: true, storage: true,
       schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
END
until kubectl get network-attachment-definitions; do sleep 0.2; done";

/// Returns the result of the main network. Only the page's pods get the second one.
const STAND_IN: &str = r#"#!/bin/sh -e
case "$CNI_ARGS;" in *K8S_POD_NAME=one\;* | *K8S_POD_NAME=two\;*) second=yes ;; esac
/opt/cni/bin/bridge </opt/cni/main.json
[ -z "$second" ] || CNI_IFNAME=net1 /opt/cni/bin/weft-cni </opt/cni/second.json >&2"#;

pub(crate) fn pods_get_a_second_network() {
    let nodes = names("weft-test", "app=node");
    let on = |node: &str, script: &str| {
        sh(&format!(
            "kubectl -n weft-test exec -i {node} -- busybox chroot /node /bin/sh -e <<'NODE'\n{script}\nNODE"
        ))
    };
    for (number, node) in (1..).zip(&nodes) {
        on(node, &main_network(number));
    }
    sh(DEFINITION);
    let untouched = || {
        let path = "{.items[*].status.conditions[?(@.type==\"NetworkUnavailable\")]}";
        let files = nodes.iter().map(|node| on(node, "md5sum /etc/cni/net.d/*"));
        (
            sh(&format!("kubectl get nodes -o 'jsonpath={path}'")),
            files.collect::<Vec<_>>(),
        )
    };
    let before = untouched();

    // A network that cannot start leaves the nodes usable.
    sh("helm install broken deploy/helm --set secondNetwork=broken,settings.WEFT_MTU=7");
    let install = example(PAGE, ("Install", 0));
    let (apply, status) = install.trim_end().rsplit_once('\n').unwrap();
    sh(apply);
    eventually("the network is good", || {
        sh(&format!("{status} || :")).contains("health     good")
    });
    eventually("the other one has failed", || {
        let pods =
            json("kubectl -n kube-system get pods -l app.kubernetes.io/name=weft-broken -o json");
        pods.to_string().contains(r#""exitCode":64"#)
    });
    let swapped =
        sh("helm upgrade broken deploy/helm --dry-run=server --set image.tag=2 2>&1 || :");
    assert!(swapped.contains("add --reuse-values"), "{swapped}");
    sh("kubectl run plain --image weft-test:1
        kubectl wait --for=condition=Ready pod plain --timeout=5m; helm uninstall broken");
    let config =
        &json("kubectl get network-attachment-definitions vms-ipam -o json")["spec"]["config"];
    for node in &nodes {
        on(
            node,
            &format!("echo '{}' >/opt/cni/second.json", config.as_str().unwrap()),
        );
    }

    let attach = example(PAGE, ("Attach pods", 0));
    let hosts = sh("kubectl get nodes -o 'jsonpath={.items[*].metadata.name}'");
    let mut hosts = hosts.split(' ');
    let placed = attach
        .lines()
        .map(|line| match line.starts_with("kubectl run") {
            true => {
                let spec =
                    json!({"nodeName": hosts.next().unwrap(), "terminationGracePeriodSeconds": 1});
                format!("{line} --overrides '{}'\n", json!({ "spec": spec }))
            }
            false => format!("{line}\n"),
        });
    assert!(sh(&placed.collect::<String>()).contains(" net1 "));
    let exec = |pod, command: &str| sh(&format!("kubectl exec {pod} -- busybox {command}"));
    let listed = exec("two", "ip -4 -o address show net1");
    let address = listed
        .split_whitespace()
        .nth(3)
        .unwrap()
        .split('/')
        .next()
        .unwrap();
    exec("one", &format!("ping -c 1 -W 300 {address}"));
    let routes = exec("one", "ip route");
    assert!(
        routes.contains("default via 10.244.") && routes.contains("224.0.0.0/4 dev net1"),
        "{routes}"
    );
    sh("kubectl -n kube-system get configmap/weft-vms secret/weft-vms-password");
    assert_eq!(untouched(), before);
    for node in &nodes {
        let visible = "ip -o address show weft-vms; ip route show dev weft-vms; ip -6 route show dev weft-vms";
        assert_eq!(on(node, visible), "");
    }

    for block in [0, 1] {
        sh(&example(PAGE, ("Remove", block)));
    }
    for node in &nodes {
        eventually("bridge and rules are gone", || {
            !on(node, "ip -br link; nft list tables").contains("weft")
        });
    }
    sh("kubectl delete pod plain --now; kubectl delete namespace weft-test --wait=false");
}

/// A script that installs it on a node.
fn main_network(number: u8) -> String {
    let ipam = json!({"type": "host-local", "subnet": format!("10.244.{number}.0/24")});
    let main = json!({
        "cniVersion": "1.0.0", "name": "main", "type": "bridge", "isDefaultGateway": true, "ipam": ipam,
    });
    let multus = json!({
        "cniVersion": "1.0.0", "name": "multus", "type": "multus", "delegates": [main],
        "kubeconfig": std::env::var(KUBECONFIG).unwrap(),
    });
    let install = match std::env::var("WEFT_TEST_MULTUS") {
        Ok(path) => format!("cp {path} multus"),
        Err(_) => format!("cat >multus <<'END'\n{STAND_IN}\nEND\nchmod +x multus"),
    };
    format!(
        "cd /opt/cni/bin
        for plugin in bridge host-local loopback; do [ -e $plugin ] || cp /usr/lib/cni/$plugin .; done
        {install}
        echo '{main}' >/opt/cni/main.json; echo '{multus}' >/etc/cni/net.d/00-multus.conf"
    )
}
