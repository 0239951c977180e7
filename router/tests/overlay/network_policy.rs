//! Network policies with whole routers: at a pod's first packet, for open connections, and while
//! the router or the API server is away.

mod flushes;
mod seams;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use control::{Client, PolicyQuestion};
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use lab::layout::IFNAME;
use lab::probe::port;
use lab::world::{Node, Pod, World};
use nix::sys::signal::Signal;
use serde_json::json;
use tempfile::TempDir;

use crate::cluster::{
    PATIENCE, WEFT, assert_blocked, cluster, eventually, pings, pings_soon, sh, v4,
};
use crate::forbidden::Forbidden;
use crate::hostile::StopOnDrop;
use crate::runtime::{Call, PodNs};

const PORT: u16 = 80;
/// Wait for an answer that need not come.
const SOON: Duration = Duration::from_millis(300);

/// The directory with the policies of all nodes.
pub(crate) struct Policies(TempDir);

impl Policies {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn args(&self) -> [&str; 2] {
        ["--policies", self.0.path().to_str().unwrap()]
    }

    pub(crate) fn apply(&self, name: &str, spec: &str) {
        self.apply_in("lab", name, spec);
    }

    pub(crate) fn apply_in(&self, namespace: &str, name: &str, spec: &str) {
        let text = format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
             metadata: {{name: {name}, namespace: {namespace}}}, spec: {spec}}}"
        );
        self.write(name, &text);
    }

    pub(crate) fn write(&self, name: &str, manifest: &str) {
        std::fs::write(self.file(name), manifest).unwrap();
    }

    pub(crate) fn delete(&self, name: &str) {
        std::fs::remove_file(self.file(name)).unwrap();
    }

    pub(crate) fn file(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(format!("{name}.yaml"))
    }
}

/// Answers each byte on all connections to a namespace.
pub(crate) fn echo(netns: &NetNs) -> Arc<AtomicU32> {
    let listener = port::tcp(netns, ([0_u8; 16], PORT)).unwrap();
    let accepted = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&accepted);
    thread::spawn(move || {
        for stream in listener.incoming() {
            count.fetch_add(1, Relaxed);
            let mut stream = stream.unwrap();
            thread::spawn(move || {
                let mut byte = [0];
                while stream.read_exact(&mut byte).is_ok() && stream.write_all(&byte).is_ok() {}
            });
        }
    });
    accepted
}

pub(crate) fn connect(from: &NetNs, to: impl Into<IpAddr>) -> Option<TcpStream> {
    let address = SocketAddr::new(to.into(), PORT);
    let connect = || TcpStream::connect_timeout(&address, SOON);
    let stream = from.run(connect).unwrap().ok()?;
    stream.set_nodelay(true).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    Some(stream)
}

/// Whether a byte comes back soon. Late answers to earlier bytes count, too.
pub(crate) fn answers(stream: &mut TcpStream) -> bool {
    stream.write_all(&[1]).is_ok() && stream.read_exact(&mut [0]).is_ok()
}

/// Waits for the answer to a byte.
#[track_caller]
fn assert_answers(stream: &mut TcpStream, what: &str) {
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    assert!(answers(stream), "no answer: {what}");
    stream.set_read_timeout(Some(SOON)).unwrap();
}

/// Waits for a connection that answers.
#[track_caller]
pub(crate) fn establish(from: &NetNs, to: impl Into<IpAddr>) -> TcpStream {
    let (to, mut stream) = (to.into(), None);
    eventually(&format!("a connection to {to} opens"), || {
        stream = connect(from, to);
        stream.is_some()
    });
    let mut stream = stream.unwrap();
    assert_answers(&mut stream, "a new connection");
    stream
}

/// Waits until a node that had no policy rules has them in its kernel.
#[track_caller]
pub(crate) fn await_rules(node: &NetNs) {
    eventually("the kernel has the policy rules", || {
        sh(node, "nft list tables").matches("weft_policy\n").count() == 2
    });
}

/// Whether the policies of a pod's node know the owner of an address.
pub(crate) fn knows_address(world: &World, pod: &Pod, address: &str) -> bool {
    let (from, to) = (address.to_owned(), pod.identity.to_string());
    let port = PORT.to_string();
    let client = Client::new(&world.node_of(pod).layout.socket, PATIENCE);
    let answer = client.why(&PolicyQuestion { from, to, port }).unwrap();
    answer.not_enforced.is_none() && answer.connection.client.name.is_some()
}

pub(crate) fn why(node: &Node, from: &Pod, to: &Pod) -> control::PolicyAnswer {
    let question = PolicyQuestion {
        from: from.identity.to_string(),
        to: to.identity.to_string(),
        port: PORT.to_string(),
    };
    Client::new(&node.layout.socket, PATIENCE)
        .why(&question)
        .unwrap()
}

/// One server and two clients on a node. Only the first client is allowed.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn policies_hold_for_open_connections_and_without_the_router() {
    let policies = Policies::new();
    let mut world = cluster(1, 3, &policies.args());
    let [server, allowed, forbidden] = [0, 1, 2].map(|index| {
        let name = &world.pods[index].layout.netns;
        NetNs::open(&NetNs::path(name)).unwrap()
    });
    let address = v4(&world.pods[0]);
    echo(&server);
    let mut good = establish(&allowed, address);
    let mut bad = establish(&forbidden, address);

    let only_second = "{podSelector: {matchLabels: {name: node1-pod1}}, \
                       ingress: [{from: [{podSelector: {matchLabels: {name: node1-pod2}}}]}]}";
    policies.apply("server", only_second);
    await_rules(&world.nodes[0].netns);
    let leaks = Forbidden::sources(&server, world.pods[2].addresses());
    assert!(connect(&forbidden, address).is_none());
    assert!(!answers(&mut bad), "the forbidden connection goes on");
    assert_answers(&mut good, "with the policy");
    let answer = why(&world.nodes[0], &world.pods[2], &world.pods[0]);
    assert!(!answer.allowed && answer.ingress.unwrap().reason.contains("lab/server"));
    assert!(why(&world.nodes[0], &world.pods[1], &world.pods[0]).allowed);
    let client = Client::new(&world.nodes[0].layout.socket, PATIENCE);
    eventually("the denied connection is listed", || {
        let denied = client.denied().unwrap().connections;
        let mut denied = denied.iter();
        denied.any(|one| one.connection.client.name.as_deref() == Some("lab/node1-pod3"))
    });

    let holds = |good: &mut TcpStream, bad: &mut TcpStream, when: &str| {
        assert!(
            !answers(bad),
            "{when}: the forbidden connection lives again"
        );
        assert!(
            connect(&forbidden, address).is_none(),
            "{when}: a forbidden connection opens"
        );
        // A new flow of one datagram, which nothing repeats if it is denied.
        let [from, to] = [&allowed, &server].map(|pod| port::udp(pod, ([0_u8; 4], 0)).unwrap());
        to.set_read_timeout(Some(PATIENCE)).unwrap();
        from.send_to(&[1], (address, to.local_addr().unwrap().port()))
            .unwrap();
        to.recv(&mut [0]).expect(when);
        establish(&allowed, address);
        assert_answers(good, when);
    };
    world.end_router(0, Signal::SIGKILL).unwrap();
    holds(&mut good, &mut bad, "without a router");
    world.start_router_again(0, &[]).unwrap();
    let restarted = Instant::now();
    while restarted.elapsed() < Duration::from_secs(5) {
        holds(&mut good, &mut bad, "after a restart");
    }
    leaks.assert_none();

    for (switch, is_open) in [("off", true), ("on", false)] {
        world.end_router(0, Signal::SIGTERM).unwrap();
        let switch = ["--network-policy", switch];
        world.start_router_again(0, &switch).unwrap();
        eventually("policies are switched", || answers(&mut bad) == is_open);
    }
    await_rules(&world.nodes[0].netns);
    let leaks = Forbidden::sources(&server, world.pods[2].addresses());
    holds(&mut good, &mut bad, "switched on again");
    leaks.assert_none();

    policies.delete("server");
    eventually("the connection goes on without the policy", || {
        answers(&mut bad)
    });
}

/// A pod is attacked from before it exists.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn pod_is_isolated_from_its_first_packet_on() {
    let policies = Policies::new();
    let world = cluster(1, 1, &policies.args());
    let node = &world.nodes[0];
    let address = Ipv4Addr::new(10, 32, 0, 77);
    let start = |is_open: bool| {
        let pod = PodNs::new();
        let accepted = echo(&pod.netns);
        let leaks = Forbidden::sources(&pod.netns, world.pods[0].addresses());
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let stop = StopOnDrop(&is_over);
            scope.spawn(|| {
                while !is_over.load(Relaxed) {
                    connect(&world.pods[0].netns, address);
                }
            });
            thread::sleep(SOON);
            let call = |verb| Call {
                verb,
                container_id: &pod.name,
                config: json!({
                    "cniVersion": "1.0.0", "name": "weft", "type": "weft-cni", "socket": node.layout.socket,
                    "args": {"cni": {"ips": [address], "labels": [{"key": "app", "value": "new"}]}},
                }),
            };
            pod.execute(&node.netns, &call("ADD")).expect_json();
            match is_open {
                true => eventually("an open pod is reached", || accepted.load(Relaxed) > 0),
                false => thread::sleep(Duration::from_secs(1)),
            }
            drop(stop);
            pod.execute(&node.netns, &call("DEL")).expect_ok();
        });
        if !is_open {
            leaks.assert_none();
        }
    };
    start(true);
    let text = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: new}, \
                spec: {podSelector: {matchLabels: {app: new}}}}";
    std::fs::write(policies.file("new"), text).unwrap();
    eventually("the router has the policy", || {
        node.status().unwrap().node.policies == Some(1)
    });
    start(false);
}

/// The labels of a pod travel to other nodes, which allow it.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn labels_are_known_on_all_nodes() {
    let policies = Policies::new();
    policies.apply(
        "all",
        "{podSelector: {}, policyTypes: [Ingress, Egress], \
          ingress: [{from: [{podSelector: {matchLabels: {name: node1-pod1}}}]}], \
          egress: [{to: [{podSelector: {matchLabels: {node: node2}}}]}]}",
    );
    let world = cluster(2, 2, &policies.args());
    let reaches =
        |from: usize, to: usize| pings_soon(&world.pods[from].netns, v4(&world.pods[to]), 56);
    eventually("the first pod reaches those of the other node", || {
        reaches(0, 2) && reaches(0, 3)
    });
    assert_blocked(&world.pods[1].netns, &world.pods[2]);
    assert_blocked(&world.pods[0].netns, &world.pods[1]);
    for node in &world.nodes {
        let pod = world
            .pods
            .iter()
            .find(|pod| world.node_of(pod).layout == node.layout)
            .unwrap();
        assert!(
            pings(&node.netns, v4(pod), 56),
            "a node does not reach its own pod"
        );
    }
}

/// A node's address in an `ipBlock` matches all its addresses, also that of its bridge. Replacing an
/// address also breaks the node's control connections.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn new_address_of_a_node_reaches_the_policies() {
    let policies = Policies::new();
    let from = "[{ipBlock: {cidr: 10.99.0.200/32}}]";
    policies.apply(
        "all",
        &format!("{{podSelector: {{}}, ingress: [{{from: {from}}}]}}"),
    );
    let world = cluster(2, 1, &policies.args());
    let (server, moving) = (&world.pods[0], &world.nodes[1]);
    let reaches = || pings_soon(&moving.netns, v4(server), 56);
    let is_known = |address| knows_address(&world, server, address);
    eventually("the first address is known", || is_known("10.99.0.2"));
    assert_blocked(&moving.netns, server);

    let mut netlink = Netlink::open_in(&moving.netns).unwrap();
    let link = netlink.link(IFNAME).unwrap().unwrap().index;
    let addresses = netlink.addresses(link).unwrap();
    let first = addresses.iter().find(|net| net.addr().is_ipv4()).unwrap();
    for (old, new) in [(Some(*first), "10.99.0.100"), (None, "10.99.0.200")] {
        if let Some(old) = old {
            netlink.del_address(link, old).unwrap();
        }
        let net = format!("{new}/{}", first.prefix_len());
        netlink.add_address(link, net.parse().unwrap()).unwrap();
        // Without the kernel's notification, this would take two minutes.
        eventually("the new address is known", || is_known(new));
    }
    assert!(!is_known("10.99.0.2"));
    eventually("the kernel allows the node", reaches);
}

/// Invalid files do not open anything.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn invalid_policies_are_reported() {
    let policies = Policies::new();
    policies.apply("closed", "{podSelector: {}}");
    let world = cluster(1, 2, &policies.args());
    let condition = |name: &str| {
        let status = world.nodes[0].status().unwrap();
        let mut conditions = status.conditions.into_iter();
        conditions
            .find(|condition| condition.name == name)
            .map(|found| found.message)
    };
    let [from, to] = [0, 1].map(|index| &world.pods[index]);
    assert_blocked(&from.netns, to);
    std::fs::write(policies.file("broken"), "kind: [").unwrap();
    eventually("the file is reported", || {
        condition("policy_files").is_some()
    });
    assert_blocked(&from.netns, to);
    policies.delete("broken");
    eventually("the condition ends", || condition("policy_files").is_none());
    policies.apply("odd", "{podSelector: {}, ingress: [{ports: [{port: 0}]}]}");
    eventually("the policy is reported", || {
        condition("policy_problem").is_some_and(|message| message.contains("lab/odd"))
    });
    assert_blocked(&from.netns, to);
}

/// `weft policy` as users call it.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn commands_explain_policies() {
    let policies = Policies::new();
    policies.apply("closed", "{podSelector: {matchLabels: {name: node1-pod2}}}");
    let world = cluster(1, 2, &policies.args());
    let run = |args: &[&str], input: Option<&Path>| {
        let mut command = std::process::Command::new(WEFT);
        command.arg("policy").args(args);
        command.arg("--socket").arg(&world.nodes[0].layout.socket);
        command.args(input);
        let output = command.output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8(text).unwrap())
    };
    let asks = ["why", "lab/node1-pod1", "node1-pod2", "80"];
    eventually("the policy is known", || !run(&asks, None).0);
    let (_, text) = run(&asks, None);
    assert!(text.starts_with("denied: lab/node1-pod1"), "{text}");
    assert!(text.contains("NetworkPolicy lab/closed"), "{text}");
    assert!(
        text.contains("{from: [{podSelector: {matchLabels: {"),
        "{text}"
    );
    let (allowed, text) = run(&["why", "node1-pod2", "node1-pod1", "udp/53"], None);
    assert!(allowed && text.contains("no policy applies"), "{text}");
    let (found, text) = run(&["why", "nobody", "node1-pod1", "80"], None);
    assert!(!found && text.contains("\"nobody\""), "{text}");

    let draft = policies.0.path().join("draft");
    let text = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
                metadata: {name: closed, namespace: lab}, spec: {podSelector: {matchLabels: {name: node1-pod1}}}}";
    std::fs::write(&draft, text).unwrap();
    let (_, text) = run(&["try"], Some(&draft));
    let allowed = "allowed: all ports and protocols\n  from lab/node1-pod1, ";
    assert!(text.contains(allowed), "{text}");
    assert!(text.contains("\n  to lab/node1-pod2\n"), "{text}");
    let denied = "denied: all ports and protocols\n  from lab/node1-pod2, ";
    assert!(text.contains(denied), "{text}");
    assert!(text.contains("\n  to lab/node1-pod1\n"), "{text}");
}
