//! Sends TCP and UDP through each type of Service, with and without policies, in the cluster of
//! `.ci/kubernetes`. `docs/platforms.md` lists the variants and the checks.
//!
//! Each node has one pod of each role, named like `server1`. Each Service has one server, so the test
//! knows which nodes a packet crosses.

#[path = "../common/forbidden.rs"]
#[expect(dead_code, reason = "other tests count by source")]
mod forbidden;

use std::net::IpAddr;
use std::path::Path;
use std::sync::OnceLock;
use std::thread;

use hostnet::netns::NetNs;
use libtest_mimic::Trial;
use serde_json::{Value, json};

use self::forbidden::Forbidden;
use crate::probe::{self, Check, PORT};
use crate::{
    all_routers_say, eventually, json, nodes_become_ready, pods_are_in_the_range_of_the_cluster,
    routers, sh, step,
};

const NODES: [u16; 2] = [1, 2];
const HOST_PORT: u16 = 18080;
/// The Services with node ports: name, type and `externalTrafficPolicy`.
const EXTERNAL: [(&str, &str, &str); 4] = [
    ("node-port", "NodePort", "Cluster"),
    ("local-node-port", "NodePort", "Local"),
    ("balancer", "LoadBalancer", "Cluster"),
    ("local-balancer", "LoadBalancer", "Local"),
];

static VARIANT: OnceLock<String> = OnceLock::new();

/// A role and a node.
type Client = (&'static str, u16);
/// The test's own process, on the nodes' network.
const OUTSIDE: Client = ("outside", 0);

pub(crate) fn steps(variant: &str) -> Vec<Trial> {
    VARIANT.set(variant.to_owned()).unwrap();
    let steps = [
        step(chart_is_installed),
        step(nodes_become_ready),
        step(pods_start),
        step(pods_are_in_the_range_of_the_cluster),
        step(services_become_ready),
        step(kube_proxy_runs_in_both_modes),
        step(links_take_the_expected_path),
        // Nodes come first, because the path MTUs that they learn must not harm pods.
        step(nodes_reach_servers),
        step(outside_client_reaches_servers),
        step(pods_reach_servers),
        step(servers_reach_themselves),
        step(pods_reach_nodes),
        step(policies_allow_and_deny),
        step(traffic_took_the_expected_path),
    ];
    steps.map(|step| step.with_kind(variant)).into()
}

fn variant() -> &'static str {
    VARIANT.get().unwrap()
}

fn chart_is_installed() {
    let values = match variant() {
        "defaults" | "dual" => "",
        "encrypted" => "--set settings.WEFT_ENCRYPTION=on",
        "shortcut" => "--set settings.WEFT_SHORTCUT=on",
        "direct" => "--set settings.WEFT_DATAPATH=direct",
        platform => &format!("-f deploy/helm/platforms/{platform}.yaml"),
    };
    sh(&format!("helm install weft deploy/helm {values}"));
}

fn pods_start() {
    probe::load_image();
    sh("kubectl create namespace weft-test");
    sh("kubectl -n weft-test wait --for=create serviceaccount default --timeout=5m");
    let roles = ["node", "server", "client", "stranger", "confined"];
    create(roles.into_iter().flat_map(on_each_node).map(pod));
    sh(
        "kubectl -n weft-test wait --for=condition=Ready pods --all --timeout=5m
        kubectl -n kube-system rollout status deployment coredns --timeout=5m",
    );
}

fn pod((role, node): Client) -> Value {
    let name = format!("{role}{node}");
    let field = |name, path| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    let port =
        |protocol| json!({"protocol": protocol, "containerPort": PORT, "hostPort": HOST_PORT});
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": role, "name": name}},
        "spec": {
            "nodeName": format!("node{node}"),
            "hostNetwork": role == "node",
            "dnsPolicy": "ClusterFirstWithHostNet",
            "dnsConfig": {"options": [{"name": "attempts", "value": "1"}, {"name": "timeout", "value": "30"}]},
            "containers": [{
                "name": "probe", "image": "weft-probe:1",
                "env": [field("POD_NAME", "metadata.name"), field("POD_IPS", "status.podIPs")],
                "ports": (role == "server").then(|| ["TCP", "UDP"].map(port)),
                "startupProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 1, "failureThreshold": 300},
            }],
        },
    })
}

fn service(name: &str, node: u16, mut spec: Value) -> Value {
    if spec["type"] != "ExternalName" {
        let port = |name: &str| json!({"name": name, "protocol": name.to_uppercase(), "port": 80, "targetPort": PORT});
        spec["ports"] = json!(["tcp", "udp"].map(port));
        spec["selector"] = json!({"name": format!("server{node}")});
        spec["ipFamilyPolicy"] = json!("PreferDualStack");
    }
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("{name}{node}")}, "spec": spec})
}

fn services_become_ready() {
    for node in NODES {
        let alias = format!("cluster-ip{node}.weft-test.svc.cluster.local");
        let internal = [
            service("cluster-ip", node, json!({})),
            service("headless", node, json!({"clusterIP": "None"})),
            service(
                "alias",
                node,
                json!({"type": "ExternalName", "externalName": alias}),
            ),
        ];
        create(
            internal
                .into_iter()
                .chain(EXTERNAL.map(|(name, kind, policy)| {
                    service(
                        name,
                        node,
                        json!({"type": kind, "externalTrafficPolicy": policy}),
                    )
                })),
        );
        for (host, name) in [(1, "balancer"), (2, "local-balancer")] {
            // The cluster's network routes these addresses to the server's node.
            let ingress = [
                format!("198.18.{node}.{host}"),
                format!("fd18:{node}::{host}"),
            ]
            .map(|ip| json!({"ip": ip}));
            let status =
                json!({"status": {"loadBalancer": {"ingress": ingress[..families().len()]}}});
            sh(&format!(
                "kubectl -n weft-test patch service {name}{node} --subresource status -p '{status}'"
            ));
        }
    }
    eventually("all Services have endpoints", || {
        let ready =
            sh("kubectl -n weft-test get endpointslices -o 'jsonpath={..conditions.ready}'");
        ready.matches("true").count() == (2 + EXTERNAL.len()) * NODES.len() * families().len()
    });
    // kube-proxy applies changes in order. Waiting for a last Service leaves the others' first
    // packets to the checks.
    create(NODES.map(|node| service("last", node, json!({}))));
    for node in NODES {
        for address in crate::services(&format!("last{node}")) {
            crate::await_service(&format!("node{node}"), address);
        }
    }
}

fn kube_proxy_runs_in_both_modes() {
    let modes = NODES.map(|node| fetch(node, "10249/proxyMode"));
    assert_eq!(modes, ["iptables", "nftables"]);
}

fn links_take_the_expected_path() {
    eventually("links take the expected path", || {
        let expected = match variant() {
            "encrypted" => Value::Null,
            "direct" => json!("direct"),
            _ => json!("vxlan"),
        };
        routers().iter().all(|router| {
            let paths = sh(&format!(
                "kubectl -n kube-system exec {router} -- weft status links -o json || :"
            ));
            let paths: Vec<Value> = serde_json::from_str(&paths).unwrap_or_default();
            let mut paths = paths.iter();
            paths.any(|path| path["in_use"] == true && path["kernel"]["next_hop"] == expected)
        })
    });
}

fn traffic_took_the_expected_path() {
    assert_eq!(all_routers_say(" up, encrypted"), variant() == "encrypted");
    for router in routers() {
        let log = sh(&format!("kubectl -n kube-system logs {router} -c weft"));
        assert!(!log.contains("kernel path down"), "{log}");
    }
    let objects = Objects::get();
    for (node, peer) in [(1, 2), (2, 1)] {
        let server = objects.pod(("server", peer), false);
        let route = exec(("node", node), &format!("busybox ip route get {server}"));
        assert_eq!(route.contains("dev eth0"), variant() == "direct", "{route}");

        let metrics = fetch(node, "6782/metrics");
        let is_counted =
            |line: &str| line.starts_with("weft_shortcut_packets_total") && !line.ends_with(" 0");
        // The default admits a flow later.
        assert!(
            metrics.lines().any(is_counted) || variant() != "shortcut",
            "{metrics}"
        );
    }
    eventually("health is good", || all_routers_say("health     good"));
}

fn nodes_reach_servers() {
    assert_reach(&on_each_node("node"), |_, _| true);
}

fn outside_client_reaches_servers() {
    assert_reach(&[OUTSIDE], |_, _| true);
}

fn pods_reach_servers() {
    assert_reach(&on_each_node("client"), |_, _| true);
}

fn servers_reach_themselves() {
    assert_reach(&on_each_node("server"), |(_, node), server| node == server);
}

fn pods_reach_nodes() {
    let objects = Objects::get();
    assert_pass(&on_each_node("client"), |client, node, ipv6| {
        let mut check = objects.direct(client, ("node", node), ipv6);
        check.keeps_source = false;
        vec![check]
    });
}

fn policies_allow_and_deny() {
    let objects = Objects::get();
    let roles = ["node", "client", "stranger", "confined"];
    let mut clients = roles.map(on_each_node).concat();
    let direct = |client, server, ipv6| objects.direct(client, ("server", server), ipv6);
    assert_pass(&clients, |client, server, ipv6| {
        vec![direct(client, server, ipv6)]
    });

    sh("kubectl apply -f router/tests/kubernetes/traffic-policies.yaml");
    let judge = |(role, node): Client, server, mut check: Check| {
        let is_allowed = match role {
            "node" => node == server,
            "confined" => server == 1,
            _ => role != "stranger",
        };
        check.server = check.server.filter(|_| is_allowed);
        check
    };
    let restricted = ["stranger", "confined"].map(on_each_node).concat();
    eventually("the policies deny strangers and confined pods", || {
        let denied = |client, server, ipv6| {
            let check = judge(client, server, direct(client, server, ipv6));
            Vec::from_iter(check.server.is_none().then_some(check))
        };
        failures(&restricted, denied).is_empty()
    });
    clients.push(OUTSIDE);
    assert_pass(&clients, |client, server, ipv6| {
        // Kubernetes does not define how policies treat a masqueraded client.
        let checks = objects.checks(client, server, ipv6).into_iter();
        let checks = checks.filter(|check| check.keeps_source);
        checks.map(|check| judge(client, server, check)).collect()
    });
}

/// The pods and Services of the test.
struct Objects(Value);

impl Objects {
    fn get() -> Self {
        Self(json("kubectl -n weft-test get pods,services -o json"))
    }

    fn find(&self, name: &str, node: u16) -> &Value {
        let mut items = self.0["items"].as_array().unwrap().iter();
        items
            .find(|item| item["metadata"]["name"] == format!("{name}{node}"))
            .unwrap()
    }

    fn pod(&self, (role, node): Client, ipv6: bool) -> String {
        address(&self.find(role, node)["status"]["podIPs"], ipv6)
    }

    /// A check of a pod's own address.
    fn direct(&self, (role, _): Client, to: Client, ipv6: bool) -> Check {
        Check {
            title: "pod".to_owned(),
            host: self.pod(to, ipv6),
            port: PORT,
            ipv6,
            server: Some(format!("{}{}", to.0, to.1)),
            keeps_source: true,
            discovers_mtu: matches!(role, "node" | "outside"),
        }
    }

    /// A check of each address and name by which a client reaches a node's server.
    fn checks(&self, client: Client, server: u16, ipv6: bool) -> Vec<Check> {
        let direct = self.direct(client, ("server", server), ipv6);
        let to = |title: &str, host, port, keeps_source| Check {
            title: title.to_owned(),
            host,
            port,
            keeps_source,
            ..direct.clone()
        };
        let card = |node| self.pod(("node", node), ipv6);
        let is_outside = client == OUTSIDE;
        // kube-proxy masquerades nodes, and pods that call themselves.
        let is_kept = !matches!(client.0, "node" | "server");

        let mut checks = vec![to("hostPort", card(server), HOST_PORT, is_outside)];
        if !is_outside {
            checks.extend([
                direct.clone(),
                to("ClusterIP", format!("cluster-ip{server}"), 80, is_kept),
                to("ExternalName", format!("alias{server}"), 80, is_kept),
                to("headless", format!("headless{server}"), PORT, true),
            ]);
        }
        for (name, kind, policy) in EXTERNAL {
            let (service, is_local) = (self.find(name, server), policy == "Local");
            if kind == "LoadBalancer" {
                let host = address(&service["status"]["loadBalancer"]["ingress"], ipv6);
                checks.push(to(name, host, 80, is_local && is_kept));
                continue;
            }
            let port = service["spec"]["ports"][0]["nodePort"]
                .to_string()
                .parse()
                .unwrap();
            for node in NODES {
                // weft masquerades a pod that calls another node, which makes it an external client.
                let is_internal = node == client.1;
                let mut check = to(
                    name,
                    card(node),
                    port,
                    is_local && is_kept && (is_internal || is_outside),
                );
                if is_local && node != server && !is_internal {
                    check.server = None;
                }
                checks.push(check);
            }
        }
        checks
    }
}

/// Selects from a list of `{"ip": ADDRESS}`.
fn address(list: &Value, ipv6: bool) -> String {
    let mut found = list
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| entry["ip"].as_str().unwrap());
    found
        .find(|ip| ip.parse::<IpAddr>().unwrap().is_ipv6() == ipv6)
        .unwrap()
        .to_owned()
}

fn assert_reach(clients: &[Client], calls: fn(Client, u16) -> bool) {
    let objects = Objects::get();
    assert_pass(clients, |client, server, ipv6| {
        match calls(client, server) {
            true => objects.checks(client, server, ipv6),
            false => Vec::new(),
        }
    });
}

fn assert_pass(clients: &[Client], checks: impl Fn(Client, u16, bool) -> Vec<Check>) {
    let run = |allowed: bool| {
        let failed = failures(clients, |client, node, ipv6| {
            let mut checks = checks(client, node, ipv6);
            checks.retain(|check| check.server.is_some() == allowed);
            checks
        });
        assert!(failed.is_empty(), "\n{failed}");
    };
    for &client in clients {
        assert!(
            NODES
                .iter()
                .any(|&node| !checks(client, node, false).is_empty())
        );
    }
    run(true);
    // Denied checks run alone, so any new connection is forbidden, even a masqueraded one.
    let opening = [
        format!("tcp dport {PORT} tcp flags syn"),
        format!("udp dport {PORT}"),
    ];
    let counters = NODES.map(|node| Forbidden::matching(&server_netns(node), &opening));
    run(false);
    counters.into_iter().for_each(Forbidden::assert_none);
}

/// The test sees the processes of all nodes. Some end while grep reads.
fn server_netns(node: u16) -> NetNs {
    let found = sh(&format!(
        "grep -lszx POD_NAME=server{node} /proc/[0-9]*/environ | head -1"
    ));
    NetNs::open(&Path::new(&found).with_file_name("ns/net")).unwrap()
}

/// Each client runs its checks for each node and family.
fn failures(clients: &[Client], checks: impl Fn(Client, u16, bool) -> Vec<Check>) -> String {
    thread::scope(|scope| {
        let start = |&client: &Client| {
            let of_family = |&ipv6| NODES.map(|node| checks(client, node, ipv6)).concat();
            let checks: Vec<_> = families().iter().flat_map(of_family).collect();
            scope.spawn(move || {
                let failed = match client {
                    _ if checks.is_empty() => String::new(),
                    OUTSIDE => probe::failures(&checks),
                    _ => exec(
                        client,
                        &format!("{} <<'END'\n{}\nEND", probe::NAME, json!(checks)),
                    ),
                };
                let lines = failed
                    .lines()
                    .map(|line| format!("{}{} to {line}\n", client.0, client.1));
                lines.collect::<String>()
            })
        };
        let threads: Vec<_> = clients.iter().map(start).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}

/// For each family of the cluster, whether it is IPv6.
fn families() -> &'static [bool] {
    match variant() {
        "dual" => &[false, true],
        _ => &[false],
    }
}

fn on_each_node(role: &'static str) -> [Client; 2] {
    NODES.map(|node| (role, node))
}

fn create(objects: impl IntoIterator<Item = Value>) {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(objects)});
    sh(&format!(
        "kubectl -n weft-test create -f - <<'END'\n{list}\nEND"
    ));
}

fn exec((role, node): Client, command: &str) -> String {
    sh(&format!(
        "kubectl -n weft-test exec -i {role}{node} -- {command}"
    ))
}

/// Gets `PORT/PATH` from a node's loopback address.
fn fetch(node: u16, path: &str) -> String {
    exec(
        ("node", node),
        &format!("busybox wget -qO- http://127.0.0.1:{path}"),
    )
}
