//! The sandbox of docs/dns-policies.md, with the cluster's CoreDNS. This machine is the outside.

use std::io::Write as _;
use std::net::TcpListener;
use std::thread;

use crate::pages::documented_in;
use crate::{eventually, names, sh};

/// The API's own definition has a schema too, which the API server does not need.
const CRD: &str = r#"{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
  "metadata": {"name": "clusternetworkpolicies.policy.networking.k8s.io",
    "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"}},
  "spec": {"group": "policy.networking.k8s.io", "scope": "Cluster",
    "names": {"kind": "ClusterNetworkPolicy", "plural": "clusternetworkpolicies"},
    "versions": [{"name": "v1alpha2", "served": true, "storage": true, "schema": {
      "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}}"#;

pub(crate) fn sandbox_reaches_only_its_names() {
    let on_node = &names("weft-test", "app=node")[0];
    let routes = sh(&format!(
        "kubectl -n weft-test exec {on_node} -- busybox ip route"
    ));
    let outside = routes.split_once("default via ").unwrap().1;
    let outside = outside.split(' ').next().unwrap();
    let listener = TcpListener::bind((outside, 0)).unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    thread::spawn(move || while listener.accept().unwrap().0.write_all(b"hello").is_ok() {});

    let hosts =
        format!("hosts {{\\n {outside} api.example.com other.example.com\\n fallthrough\\n }}");
    let policy = documented_in("dns-policies.md", ("A sandbox", 0));
    let policy = policy.split_once('\n').unwrap().1;
    let policy = policy
        .replace("name: sandbox}", "name: weft-test}")
        .replace("443", &port);
    sh(&format!(
        "kubectl -n kube-system get configmap coredns -o json | sed 's/:53 {{/& \\\\n {}/' | kubectl replace -f -
         kubectl -n kube-system rollout restart deployment coredns
         kubectl -n kube-system rollout status deployment coredns --timeout=5m
         echo '{CRD}' | kubectl apply -f -
         kubectl wait --for=condition=Established crd --all
         kubectl apply -f - <<'END'\n{policy}\nEND",
        hosts.replace('\\', "\\\\")
    ));
    for pod in names("weft-test", "app=pod") {
        let reaches = |host: &str| {
            let connect = format!("busybox timeout 4 busybox nc {host} {port}");
            sh(&format!(
                "kubectl -n weft-test exec {pod} -- {connect} || :"
            )) == "hello"
        };
        // Debian's static busybox has no other resolver.
        let look_up = |name: &str| {
            let found = sh(&format!(
                "kubectl -n weft-test exec {pod} -- busybox nslookup -type=a {name}"
            ));
            assert!(found.contains(outside), "{found}");
        };
        eventually("the policy applies", || !reaches(outside));
        look_up("other.example.com");
        assert!(!reaches(outside));
        let denied = "kubectl -n kube-system exec daemonset/weft -- weft policy denied --all";
        eventually("the denial has the name", || {
            sh(denied).contains(&format!("{} (", pod.replace("pod/", "")))
                && sh(denied).contains("to other.example.com")
        });
        look_up("api.example.com");
        assert!(reaches(outside));
    }
    sh("kubectl delete clusternetworkpolicy sandbox");
    crate::pods_reach_pods();
}
