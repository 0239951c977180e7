//! Policies know the pods of a node whose router is away, until the node leaves or is removed.

use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use control::{Client, PolicyQuestion, RemoveRequest};
use lab::world::{Node, World};
use nix::sys::signal::Signal::{SIGKILL, SIGTERM};

use crate::cluster::{PATIENCE, WEFT, cluster, eventually};
use crate::datagrams::Datagrams;
use crate::network_policy::Policies;

/// The nodes of the client and of the server.
const CLIENT: usize = 0;
const SERVER: usize = 1;
/// Longer than a router keeps the kernel's rules after its start.
const START: Duration = Duration::from_secs(4);

fn client(node: &Node) -> Client {
    Client::new(&node.layout.socket, PATIENCE)
}

/// Whether the server's node allows the client; `None` while its router does not answer.
fn is_allowed(world: &World) -> Option<bool> {
    let [from, to] = [CLIENT, SERVER].map(|pod| world.pods[pod].address.addr().to_string());
    let port = "udp/53".to_owned();
    let answer = client(&world.nodes[SERVER]).why(&PolicyQuestion { from, to, port });
    Some(answer.ok()?.allowed)
}

pub(crate) fn uses_kernel(node: &Node) -> bool {
    let mut links = Command::new(WEFT);
    links.args(["status", "links", "--socket"]);
    let links = links.arg(&node.layout.socket).output().unwrap();
    let links = String::from_utf8_lossy(&links.stdout);
    let words = links.split_whitespace().collect::<Vec<_>>().join(" ");
    words.contains("kernel vxlan yes") || words.contains("direct yes")
}

/// Each pod accepts only the other, by its label.
fn two_nodes(policies: &Policies) -> World {
    for (to, from) in [("node1-pod1", "node2-pod1"), ("node2-pod1", "node1-pod1")] {
        let [pods, from] = [to, from].map(|name| format!("{{matchLabels: {{name: {name}}}}}"));
        let spec =
            format!("{{podSelector: {pods}, ingress: [{{from: [{{podSelector: {from}}}]}}]}}");
        policies.apply(to, &spec);
    }
    let world = cluster(2, 1, &policies.args());
    eventually("the policies apply", || {
        let has_policies = |node: &Node| node.status().unwrap().node.policies == Some(2);
        let is_saved = |node: &Node| node.layout.state_dir.join("policies.json").exists();
        let mut nodes = world.nodes.iter();
        nodes.all(|node| has_policies(node) && is_saved(node)) && is_allowed(&world) == Some(true)
    });
    world
}

fn start(world: &mut World, nodes: &[usize]) {
    for node in nodes {
        world.start_router_again(*node, &[]).unwrap();
    }
    for node in nodes {
        eventually("the router answers", || world.nodes[*node].status().is_ok());
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn policies_deny_no_allowed_packet_while_routers_restart() {
    let policies = Policies::new();
    let mut world = two_nodes(&policies);
    eventually("the kernel carries the packets", || {
        world.nodes.iter().all(uses_kernel)
    });
    // Unlike in the matrix, a router starts while its peer is away.
    let both = [[CLIENT, SERVER], [SERVER, CLIENT]]
        .map(|[from, to]| Datagrams::start(&world.pods[from], &world.pods[to], 0).unwrap());

    world.end_router(CLIENT, SIGTERM).unwrap();
    sleep(Duration::from_secs(1));
    assert_eq!(is_allowed(&world), Some(true), "after the stop");
    world.end_router(SERVER, SIGKILL).unwrap();
    start(&mut world, &[SERVER]);
    sleep(START);
    assert_eq!(is_allowed(&world), Some(true), "after its own restart");
    world.end_router(SERVER, SIGTERM).unwrap();
    start(&mut world, &[CLIENT, SERVER]);
    sleep(START);
    assert_eq!(is_allowed(&world), Some(true), "after both have started");
    for datagrams in both {
        let ended = datagrams.end(0);
        ended.unwrap_or_else(|error| panic!("{error}{}", world.log_tails()));
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn labels_end_when_their_node_is_removed_or_leaves() {
    let policies = Policies::new();
    let mut world = two_nodes(&policies);
    for forget in [false, true] {
        world.end_router(CLIENT, SIGTERM).unwrap();
        let request = RemoveRequest {
            name: world.nodes[CLIENT].layout.name.parse().unwrap(),
            forget,
            reset_pool: false,
        };
        eventually("the node is removed", || {
            client(&world.nodes[SERVER]).remove(&request).is_ok()
        });
        eventually("its labels end", || is_allowed(&world) == Some(false));
        start(&mut world, &[CLIENT]);
        eventually("its labels return", || is_allowed(&world) == Some(true));
    }
    client(&world.nodes[CLIENT]).leave().unwrap();
    eventually("its labels end", || is_allowed(&world) == Some(false));
}
