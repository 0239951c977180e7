//! Tests weft in a real Kubernetes cluster. It is installed and removed with the commands in
//! `docs/install.md`, first with Helm and then with the manifest.
//!
//! `.ci/kubernetes` and `.ci/kind` provide a cluster. With the argument `--short`, the test installs
//! the chart and tries only pods, a Service and a policy. `--traffic=VARIANT` runs [`traffic`],
//! and `--migration=VARIANT` runs [`migration`].

#![expect(clippy::unwrap_used, reason = "any unexpected result fails the test")]

mod addresses;
mod dns_policy;
mod egress;
mod helm;
mod migration;
mod pages;
mod probe;
mod removal;
mod restart;
mod second_network;
mod traffic;

use std::fs;
use std::net::SocketAddr;
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use libtest_mimic::{Arguments, Completion, Trial};
use serde_json::Value;

use pages::{
    CLEAN_NODE, DUAL_STACK, ENCRYPTION, HELM, INSTALL, REMOVE, REPOSITORY, SURGE, documented,
    documented_in,
};

/// Path of the credentials for the cluster under test.
const KUBECONFIG: &str = "WEFT_TEST_KUBECONFIG";
/// A shell command that imports the image archive `$1` on all nodes.
const LOAD: &str = "WEFT_TEST_LOAD";
/// Path of an archive of weft's image. Without it the test builds one, with `deploy/image`.
const IMAGE: &str = "WEFT_TEST_IMAGE";

/// Held by the running step. A failed step poisons the lock, so that the next ones are skipped.
static TURN: Mutex<()> = Mutex::new(());

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args().collect();
    if words[0] == probe::NAME {
        probe::main(&words[1..]);
        return ExitCode::SUCCESS;
    }
    let (forms, others): (Vec<_>, Vec<_>) = words.into_iter().partition(|word| {
        word == "--short" || word.starts_with("--traffic=") || word.starts_with("--migration=")
    });
    let mut arguments = Arguments::from_iter(others);
    arguments.test_threads = Some(1);
    let mut trials = vec![step(images_are_built_and_loaded)];
    match forms.first().map(|form| form.split_once('=')) {
        Some(Some(("--migration", variant))) => trials.extend(migration::steps(variant)),
        Some(Some((_, variant))) => trials.extend(traffic::steps(variant)),
        Some(None) => trials.extend(first_steps().chain([
            step(pods_reach_a_service),
            step(policies_decide_who_reaches_pods),
        ])),
        None => trials.extend(first_steps().chain(later_steps())),
    }
    let conclusion = libtest_mimic::run(&arguments, trials);
    assert!(
        arguments.list || conclusion.num_passed + conclusion.num_failed > 0,
        "no step matches the arguments: --list shows the names"
    );
    conclusion.exit_code()
}

fn first_steps() -> impl Iterator<Item = Trial> {
    [
        step(helm::chart_is_installed),
        step(nodes_become_ready),
        step(pods_start_on_all_nodes),
        step(pods_are_in_the_range_of_the_cluster),
        step(pods_reach_pods),
        step(addresses::misspelt_annotation_is_an_event),
        step(plugin_for_kubectl_works),
    ]
    .into_iter()
}

fn later_steps() -> Vec<Trial> {
    vec![
        step(dns_policy::sandbox_reaches_only_its_names),
        step(helm::password_is_changed_and_rolled_back),
        step(helm::only_a_sudden_password_change_restarts_all_routers),
        step(helm::forgotten_range_is_refused),
        step(helm::trace_follows_a_service_and_has_drop_reasons),
        step(helm::chart_is_uninstalled),
        step(manifest_is_applied),
        step(pods_reach_a_service),
        step(pods_reach_a_load_balancer_on_another_node),
        step(nodes_reach_pods),
        step(host_ports_lead_to_pods),
        step(cluster_becomes_dual),
        step(weft_test_passes),
        step(traffic_is_shown_by_workload),
        step(packets_of_a_pod_can_be_captured),
        step(lasting_problem_is_an_event),
        step(policies_decide_who_reaches_pods),
        step(addresses::pods_keep_their_addresses_on_another_node),
        step(egress::pods_leave_through_a_gateway),
        step(a_router_may_change_its_own_node_only),
        step(restart::rolling_restart_loses_no_packet),
        step(frames_are_encrypted_on_request),
        step(restart::update_with_surge_loses_no_encrypted_packet),
        step(restart::wrong_password_stops_at_the_first_node),
        step(addresses_of_a_deleted_node_come_back),
        step(removal::removed_node_stays_out_until_it_is_let_in),
        step(uninstalling_leaves_nothing),
        step(second_network::pods_get_a_second_network),
    ]
}

/// A test that continues with the state of the previous steps. It is named after the function.
fn step<F: Fn() + Send + 'static>(run: F) -> Trial {
    let name = std::any::type_name::<F>().rsplit("::").next().unwrap();
    Trial::ignorable_test(name, move || {
        let Ok(_turn) = TURN.lock() else {
            return Ok(Completion::ignored_with("an earlier step failed"));
        };
        for variable in [KUBECONFIG, LOAD] {
            assert!(
                std::env::var_os(variable).is_some(),
                "{variable} is not set: run .ci/kubernetes or .ci/kind"
            );
        }
        run();
        Ok(Completion::Completed)
    })
}

fn images_are_built_and_loaded() {
    let dir = env!("CARGO_TARGET_TMPDIR");
    let weft = std::env::var(IMAGE).unwrap_or_else(|_| {
        // `cargo test` sets variables about this package, which would make cargo rebuild
        // dependencies.
        let unset = "unset $(env | grep -oE '^CARGO_(PKG|MANIFEST)_[A-Z_]+')";
        sh(&format!("{unset}; deploy/image -o {dir}/weft.tar"));
        format!("{dir}/weft.tar")
    });
    load(&weft);
    sh(&format!(
        "install -D -t {dir}/busybox/bin $(command -v busybox)
         .ci/cluster/pack {dir}/busybox 'busybox tail -f /dev/null' docker.io/library/weft-test:1"
    ));
    load(&format!("{dir}/busybox.tar"));
}

fn load(archive: &str) {
    sh(&format!("sh -euc \"${LOAD}\" load '{archive}'"));
}

fn manifest_is_applied() {
    // The cluster is dual-stack. weft gets IPv6 in `cluster_becomes_dual`.
    let manifest = concat!(env!("CARGO_TARGET_TMPDIR"), "/weft.yaml");
    sh(&format!(
        "sed 's|WEFT_RANGE: .*|WEFT_RANGE: 10.32.0.0/12|' deploy/weft.yaml >{manifest}"
    ));
    sh(&documented(INSTALL).replace("deploy/weft.yaml", manifest));
    nodes_become_ready();
    pods_start_on_all_nodes();
    pods_reach_pods();
}

fn nodes_become_ready() {
    sh("kubectl wait --for=condition=Ready node --all --timeout=5m");
}

fn pods_start_on_all_nodes() {
    sh("kubectl apply -f router/tests/kubernetes/pods.yaml
        kubectl -n weft-test rollout status daemonset node --timeout=5m
        kubectl -n weft-test rollout status daemonset pod --timeout=5m");
}

/// The test's pods have one address in each range of kubeadm's `podSubnet`.
fn pods_are_in_the_range_of_the_cluster() {
    let ranges = sh(
        "kubectl -n kube-system get configmap kubeadm-config -o yaml | sed -n 's/ podSubnet://p'",
    );
    let ranges: Vec<IpNet> = ranges
        .split(',')
        .map(|range| range.parse().unwrap())
        .collect();
    let pods = names("weft-test", "app!=node");
    assert!(!pods.is_empty());
    for pod in pods {
        let found = addresses(&pod, "{.status.podIPs[*].ip}", 0);
        let mut pairs = ranges.iter().zip(&found);
        assert!(
            found.len() == ranges.len() && pairs.all(|(range, own)| range.contains(&own.ip())),
            "{pod} has {found:?}, but the cluster has {ranges:?}"
        );
    }
}

fn pods_reach_pods() {
    assert_reach("pod", &sockets("pod", 8080));
}

fn pods_reach_a_service() {
    for (service, address) in [("pod", services("pod")), ("local", services("local"))] {
        for pod in names("weft-test", "app=pod") {
            for &address in &address {
                await_service(&pod, address);
            }
        }
        // kube-proxy selects a random pod each time.
        assert_reach("pod", &address.repeat(5));
        let path = "jsonpath={.spec.ports[0].nodePort}";
        let port = sh(&format!(
            "kubectl -n weft-test get service {service} -o '{path}'"
        ));
        for from in ["pod", "node"] {
            assert_reach(from, &sockets("node", port.parse().unwrap()));
        }
    }
}

/// With `externalTrafficPolicy: Local`, this needs kube-proxy's `clusterCIDR`.
fn pods_reach_a_load_balancer_on_another_node() {
    let pod = &names("weft-test", "app=pod")[0];
    let spec =
        r#"{"spec":{"externalTrafficPolicy":"Local","selector":{"app":null,"balanced":"yes"}}}"#;
    let status = r#"{"status":{"loadBalancer":{"ingress":[{"ip":"192.0.2.1"}]}}}"#;
    sh(&format!(
        "kubectl -n weft-test label {pod} balanced=yes
         kubectl -n weft-test create service loadbalancer balanced --tcp 80:8080
         kubectl -n weft-test patch service balanced -p '{spec}'
         kubectl -n weft-test patch service balanced --subresource status -p '{status}'"
    ));
    for pod in names("weft-test", "app=pod") {
        await_service(&pod, "192.0.2.1:80".parse().unwrap());
    }
    sh("kubectl -n weft-test delete service balanced");
}

fn await_service(pod: &str, service: SocketAddr) {
    let connect = format!("busybox timeout 2 busybox nc {} 80", service.ip());
    eventually(&format!("{pod} reaches the Service {service}"), || {
        let exec = format!("kubectl -n weft-test exec {pod} -- {connect}");
        sh(&format!("{exec} 2>/dev/null | wc -c")) != "0"
    });
}

/// The later steps use both families. Services have both if the nodes do.
fn cluster_becomes_dual() {
    let before = sockets("pod", 8080);
    restart_quickly(&documented(DUAL_STACK));
    eventually("health is good", || all_routers_say("health     good"));
    assert_eq!(sockets("pod", 8080), before);
    pods_reach_pods();
    sh("kubectl -n weft-test rollout restart daemonset pod");
    pods_start_on_all_nodes();
    eventually("all pods have both families", || {
        sockets("pod", 8080).len() == 2 * before.len()
    });
    let patch = r#"{"spec":{"ipFamilyPolicy":"PreferDualStack"}}"#;
    sh(&format!(
        "kubectl -n weft-test patch service pod local -p '{patch}'"
    ));
    pods_reach_pods();
    pods_reach_a_service();
    nodes_reach_pods();
    host_ports_lead_to_pods();
    eventually("health is good", || all_routers_say("health     good"));
}

fn nodes_reach_pods() {
    assert_reach("node", &sockets("pod", 8080));
}

fn host_ports_lead_to_pods() {
    assert_reach("node", &sockets("node", 18080));
}

fn plugin_for_kubectl_works() {
    sh(".ci/kubectl/in-cluster");
}

fn weft_test_passes() {
    sh("kubectl -n kube-system exec daemonset/weft -- weft test");
}

fn traffic_is_shown_by_workload() {
    let flows =
        "kubectl -n kube-system exec daemonset/weft -- weft flows --to weft-test/pod -o json";
    eventually("flows between the pods", || {
        assert_reach("pod", &sockets("pod", 8080));
        let rows = json(flows)["rows"].clone();
        let rows = rows.as_array().unwrap();
        let is_found = |row: &Value| {
            let ends = [&row["from"]["name"], &row["to"]["name"]];
            ends == ["weft-test/pod"; 2] && row["port"] == 8080 && row["received"] != 0
        };
        rows.iter().any(is_found)
    });
    let all = sh("kubectl -n kube-system exec daemonset/weft -- weft status --all");
    assert!(
        all.contains("2 nodes") && !all.contains("does not report"),
        "{all}"
    );
}

fn packets_of_a_pod_can_be_captured() {
    let pods = json("kubectl -n weft-test get pods -l app=pod -o json");
    let (pod, spec) = (
        &pods["items"][0]["metadata"]["name"],
        &pods["items"][0]["spec"],
    );
    let (pod, node) = (pod.as_str().unwrap(), spec["nodeName"].as_str().unwrap());
    let router = sh(&format!(
        "kubectl -n kube-system get pods -l app.kubernetes.io/name=weft \
           --field-selector spec.nodeName={node} -o name"
    ));
    let capture = format!(
        "timeout 300 kubectl -n kube-system exec {router} -- weft capture weft-test/{pod} --port 8080 -c 3"
    );
    thread::scope(|scope| {
        let captured = scope.spawn(|| sh(&format!("{capture} | tcpdump -n -r - 2>/dev/null")));
        while !captured.is_finished() {
            assert_reach("pod", &sockets("pod", 8080));
        }
        let lines = captured.join().unwrap();
        assert_eq!(lines.lines().count(), 3, "{lines}");
    });
}

/// A smaller MTU of the network is one, and harms nobody here.
fn lasting_problem_is_an_event() {
    let pod = &names("weft-test", "app=node")[0];
    let set = |mtu: u32| {
        let command = format!("busybox ip link set eth0 mtu {mtu}");
        sh(&format!("kubectl -n weft-test exec {pod} -- {command}"))
    };
    set(1300);
    eventually("an event of the node names the MTU", || {
        let described = sh("kubectl describe node");
        let mut lines = described.lines();
        lines.any(|line| line.contains("WeftMtuTooLarge") && line.contains("MTU"))
    });
    set(1500);
}

/// The namespace is closed, and then open for the pods of one node.
fn policies_decide_who_reaches_pods() {
    sh("kubectl apply -f router/tests/kubernetes/policies.yaml");
    let pods = names("weft-test", "app=pod");
    let reaches = |from: usize, to: SocketAddr| {
        let (pod, address, port) = (&pods[from], to.ip(), to.port());
        let connect = format!("busybox timeout 2 busybox nc {address} {port} | busybox grep -q .");
        let exec = format!("kubectl -n weft-test exec {pod} -- busybox sh -c");
        sh(&format!("{exec} '{connect} && echo yes || echo no'")) == "yes"
    };
    let segments_received = |pod: usize| {
        let table = sh(&format!(
            "kubectl -n weft-test exec {} -- busybox grep ^Tcp: /proc/net/snmp",
            pods[pod]
        ));
        let (names, values) = table.split_once('\n').unwrap();
        let mut counters = names.split(' ').zip(values.split(' '));
        counters
            .find(|(name, _)| *name == "InSegs")
            .unwrap()
            .1
            .to_owned()
    };
    // Each call follows an attempt that has timed out, so earlier connections are over.
    let nothing_arrives = |from: usize, to: usize, addresses: &[SocketAddr]| {
        let before = segments_received(to);
        for address in addresses {
            reaches(from, *address);
        }
        assert_eq!(segments_received(to), before, "{addresses:?}");
    };
    let address = |pod: &str| {
        let path = "jsonpath={.status.podIPs[-1:].ip}";
        let address = sh(&format!("kubectl -n weft-test get {pod} -o '{path}'"));
        SocketAddr::new(address.parse().unwrap(), 8080)
    };
    let [first, second] = [0, 1].map(|index| address(&pods[index]));
    let service = services("pod")[0];
    eventually("pods are closed", || {
        !reaches(0, second) && !reaches(1, first)
    });
    nothing_arrives(0, 1, &[second]);
    // The Service may also choose the client itself, which is allowed.
    nothing_arrives(0, 1, &[service; 6]);

    let label = |label: &str| sh(&format!("kubectl -n weft-test label {} {label}", pods[0]));
    label("client=yes");
    eventually("a pod with the label is allowed", || reaches(0, second));
    assert!(!reaches(1, first), "a pod without the label is allowed");
    nothing_arrives(1, 0, &[first]);
    let why = "kubectl -n kube-system exec daemonset/weft -- weft policy why";
    let [from, to] = [&pods[1], &pods[0]].map(|pod| pod.replace("pod/", "weft-test/"));
    let answer = sh(&format!("{why} {from} {to} 8080 || true"));
    assert!(
        answer.starts_with("denied") && answer.contains("weft-test/closed"),
        "{answer}"
    );

    label("client-");
    eventually("the pod lost its right", || !reaches(0, second));
    nothing_arrives(0, 1, &[second]);
    sh("kubectl delete -f router/tests/kubernetes/policies.yaml");
    eventually("pods are open again", || {
        reaches(0, second) && reaches(1, first)
    });
}

/// With `deploy/admission.yaml`, which stays for the later steps.
fn a_router_may_change_its_own_node_only() {
    sh("kubectl apply -f deploy/admission.yaml");
    let routers = json("kubectl -n kube-system get pods -l app.kubernetes.io/name=weft -o json");
    let [router, other] = [&routers["items"][0], &routers["items"][1]];
    let (name, uid) = (&router["metadata"]["name"], &router["metadata"]["uid"]);
    let token = sh(&format!(
        "kubectl -n kube-system create token weft --bound-object-kind Pod --bound-object-name {name} \
           --bound-object-uid {uid}"
    ));
    let server = sh("kubectl config view --minify -o 'jsonpath={.clusters[0].cluster.server}'");
    // kubectl would first read the status, which routers may not.
    let answer = |router: &Value, patch: &str| {
        let node = router["spec"]["nodeName"].as_str().unwrap();
        sh(&format!(
            "curl --silent --show-error --insecure --request PATCH {server}/api/v1/nodes/{node}/status \
               --header 'Authorization: Bearer {token}' \
               --header 'Content-Type: application/strategic-merge-patch+json' --data '{patch}'"
        ))
    };
    let condition = r#"{"status":{"conditions":[{"type":"NetworkUnavailable","status":"False","reason":"Test"}]}}"#;
    // The API server needs a moment to apply a new policy.
    eventually("the status of another node is refused", || {
        answer(other, condition).contains("may not change node")
    });
    let label = r#"{"metadata":{"labels":{"weft-test":"yes"}}}"#;
    let refusal = answer(router, label);
    assert!(
        refusal.contains("may not change a node's labels"),
        "{refusal}"
    );
    let patched: Value = serde_json::from_str(&answer(router, condition)).unwrap();
    assert_eq!(patched["kind"], "Node", "{patched}");
}

/// Runs commands that restart the routers, without the manifest's pause after each node.
/// `rolling_restart_loses_no_packet` has that pause.
fn restart_quickly(commands: &str) {
    let daemonset = "kubectl -n kube-system get daemonset weft";
    let pause = sh(&format!(
        "{daemonset} -o 'jsonpath={{.spec.minReadySeconds}}'"
    ));
    let set = |seconds: &str| {
        let patch = format!(r#"{{"spec":{{"minReadySeconds":{seconds}}}}}"#);
        sh(&format!(
            "kubectl -n kube-system patch daemonset weft -p '{patch}'"
        ))
    };
    set("0");
    sh(commands);
    set(&pause);
}

fn frames_are_encrypted_on_request() {
    assert!(all_routers_say(
        " up, password required, pods' frames not encrypted"
    ));
    restart_quickly(&documented(ENCRYPTION));
    eventually("links are encrypted", || all_routers_say(" up, encrypted"));
    pods_reach_pods();
}

/// Whether `weft status` succeeds on all nodes, and prints this.
fn all_routers_say(text: &str) -> bool {
    let routers = names("kube-system", "app.kubernetes.io/name=weft");
    let says = |router: &String| {
        let status = format!("kubectl -n kube-system exec {router} -- weft status");
        let status = sh(&format!("{status} || echo failed"));
        status.contains(text) && !status.ends_with("failed")
    };
    !routers.is_empty() && routers.iter().all(says)
}

/// Simulates the replacement of a machine: its Node is deleted, and later created again.
fn addresses_of_a_deleted_node_come_back() {
    let (name, node) = worker();
    sh(&format!("kubectl delete node {name}"));
    delete_pods_of(&name);
    await_takeover(&name);
    register_again(node);
}

/// The cluster would do that itself, a minute after the Node is gone.
fn delete_pods_of(name: &str) {
    sh(&format!(
        "kubectl delete pods -A --force --field-selector spec.nodeName={name}"
    ));
    eventually("the pods of the deleted node are gone", || {
        sh(&format!(
            "kubectl get pods -A -o name --field-selector spec.nodeName={name}"
        ))
        .is_empty()
    });
}

/// The name and the Node of a worker.
fn worker() -> (String, Value) {
    let mut all = json("kubectl get node -l '!node-role.kubernetes.io/control-plane' -o json");
    let node = all["items"].as_array_mut().unwrap().pop().unwrap();
    (node["metadata"]["name"].as_str().unwrap().to_owned(), node)
}

fn await_takeover(name: &str) {
    eventually("other nodes own its part of the pool", || {
        let status = json("kubectl -n kube-system exec daemonset/weft -- weft status -o json");
        let mut owners = status["ipam"]["peers"].as_array().unwrap().iter();
        owners.all(|owner| owner["name"] != name || owner["owned"] == owner["reserved"])
    });
}

/// Does what a restart of the kubelet would do, and waits for the node's pods.
fn register_again(mut node: Value) {
    for of_the_old in ["uid", "resourceVersion"] {
        node["metadata"].as_object_mut().unwrap().remove(of_the_old);
    }
    node.as_object_mut().unwrap().remove("status");
    let file = concat!(env!("CARGO_TARGET_TMPDIR"), "/node.json");
    fs::write(file, node.to_string()).unwrap();
    sh(&format!("kubectl create -f {file}"));
    nodes_become_ready();
    let nodes = sh("kubectl get nodes -o name").lines().count();
    eventually("the node has a pod again", || {
        sockets("pod", 8080).len() == 2 * nodes
    });
    pods_start_on_all_nodes();
    pods_reach_pods();
}

fn uninstalling_leaves_nothing() {
    sh("kubectl delete -f deploy/admission.yaml");
    uninstall(&documented(REMOVE));
}

/// Removes weft with these commands, and checks that nothing is left.
fn uninstall(commands: &str) {
    sh("kubectl -n weft-test delete service,daemonset pod
        kubectl -n kube-system delete deployment coredns --ignore-not-found --cascade=foreground
        kubectl -n weft-test wait --for=delete pod -l app=pod --timeout=5m");
    sh(commands);
    let kinds = "clusterroles,clusterrolebindings,roles,rolebindings,serviceaccounts,configmaps,secrets,daemonsets,crds";
    let objects = sh(&format!("kubectl -n kube-system get {kinds} -o name"));
    assert_no_weft(&objects);

    let look = "ls /opt/cni/bin /etc/cni/net.d /var/lib /run; ip -br link; nft list tables";
    let script = format!("{}\nset -e; {look}", documented(CLEAN_NODE));
    for node in names("weft-test", "app=node") {
        let left = sh(&format!(
            "kubectl -n weft-test exec -i {node} -- busybox chroot /node /bin/sh <<'END'\n{script}\nEND"
        ));
        assert_no_weft(&left);
    }
}

fn assert_no_weft(found: &str) {
    let left: Vec<_> = found.lines().filter(|line| line.contains("weft")).collect();
    assert!(left.is_empty(), "left behind: {left:#?}");
}

/// Checks that every pod of this DaemonSet receives data that a pod sends to each of these sockets.
fn assert_reach(from: &str, sockets: &[SocketAddr]) {
    for pod in names("weft-test", &format!("app={from}")) {
        for socket in sockets {
            let (address, port) = (socket.ip(), socket.port());
            sh(&format!(
                "kubectl -n weft-test exec {pod} -- busybox timeout 300 busybox nc {address} {port} >/dev/null"
            ));
        }
    }
}

/// This port on each pod of a DaemonSet, in the families that weft's pods have.
fn sockets(app: &str, port: u16) -> Vec<SocketAddr> {
    let of = |app| {
        let path = "{.items[*].status.podIPs[*].ip}";
        addresses(&format!("pods -l app={app}"), path, port)
    };
    let is_dual = of("pod").iter().any(SocketAddr::is_ipv6);
    let mut sockets = of(app);
    sockets.retain(|socket| is_dual || socket.is_ipv4());
    sockets
}

fn services(name: &str) -> Vec<SocketAddr> {
    addresses(&format!("service {name}"), "{.spec.clusterIPs[*]}", 80)
}

fn addresses(objects: &str, path: &str, port: u16) -> Vec<SocketAddr> {
    let found = sh(&format!(
        "kubectl -n weft-test get {objects} -o 'jsonpath={path}'"
    ));
    let found = found.split_whitespace();
    found
        .map(|address| SocketAddr::new(address.parse().unwrap(), port))
        .collect()
}

fn routers() -> Vec<String> {
    names("kube-system", "app.kubernetes.io/name=weft")
}

fn names(namespace: &str, selector: &str) -> Vec<String> {
    let names = sh(&format!(
        "kubectl -n {namespace} get pods -l {selector} -o name"
    ));
    names.lines().map(str::to_owned).collect()
}

/// The commands of another page, with the test's image.
fn example(page: &str, block: (&str, usize)) -> String {
    let commands = documented_in(page, block).replace("nginx", "weft-test:1");
    commands.split_once('\n').unwrap().1.to_owned()
}

/// Runs a shell script in the repository and returns its output. `kubectl` uses the cluster under
/// test.
fn sh(script: &str) -> String {
    let output = Command::new("timeout")
        .args(["1h", "sh", "-euc", script])
        .current_dir(REPOSITORY)
        .env(
            "KUBECONFIG",
            std::env::var_os(KUBECONFIG).unwrap_or_default(),
        )
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{script}\n{printed}\n{errors}\n{}",
        output.status
    );
    printed.trim().to_owned()
}

fn json(script: &str) -> Value {
    serde_json::from_str(&sh(script)).unwrap()
}

fn eventually(what: &str, answer: impl FnMut() -> bool) {
    assert!(becomes_true(answer), "not within 5 minutes: {what}");
}

fn becomes_true(mut answer: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + Duration::from_secs(300);
    while !answer() {
        if Instant::now() > end {
            return false;
        }
        thread::sleep(Duration::from_millis(500));
    }
    true
}
