//! `weft lab status`: shows the nodes, links and pods of a running lab.

use std::io::{self, Write};
use std::process::ExitCode;

use serde::Serialize;

use super::report::PeerReport;
use super::table::{Align, Table};
use super::world::World;

#[derive(Debug, Serialize)]
struct LabStatus {
    nodes: Vec<NodeLine>,
    pods: Vec<PodLine>,
}

#[derive(Debug, Serialize)]
struct NodeLine {
    name: String,
    netns: String,
    address: String,
    socket: String,
    /// `running`, or why the router does not answer.
    router: String,
    links: Vec<String>,
    /// The path of pods' packets on each link.
    paths: Vec<String>,
}

#[derive(Debug, Serialize)]
struct PodLine {
    name: String,
    netns: String,
    address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    second_address: Option<String>,
    mac: String,
    /// The pod's name in policies.
    #[serde(skip_serializing_if = "Option::is_none")]
    identity: Option<String>,
}

/// Prints the status. Fails if a router does not answer.
pub(super) fn print(world: &World, json: bool) -> anyhow::Result<ExitCode> {
    let mut all_answer = true;
    let nodes = world
        .nodes
        .iter()
        .map(|node| {
            let (router, peers) = match node.client().status() {
                Ok(status) => {
                    let peers = status.peers.iter();
                    let peers = peers.map(|peer| PeerReport::new(&status, peer)).collect();
                    ("running".to_owned(), peers)
                }
                Err(error) => {
                    all_answer = false;
                    (error.to_string(), Vec::new())
                }
            };
            let link = |peer: &PeerReport| format!("{} {}", peer.name, peer.state);
            NodeLine {
                name: node.layout.name.clone(),
                netns: node.layout.netns.clone(),
                address: node.layout.address.to_string(),
                socket: node.layout.socket.display().to_string(),
                router,
                links: peers.iter().map(link).collect(),
                paths: peers.iter().map(PeerReport::path).collect(),
            }
        })
        .collect();
    let pods = world
        .pods
        .iter()
        .map(|pod| PodLine {
            name: pod.layout.name.clone(),
            netns: pod.layout.netns.clone(),
            address: pod.address.to_string(),
            second_address: pod.second_address.map(|net| net.to_string()),
            mac: pod.mac.to_string(),
            identity: world.has_policies().then(|| pod.identity.to_string()),
        })
        .collect();
    let status = LabStatus { nodes, pods };
    let text = if json {
        serde_json::to_string_pretty(&status)? + "\n"
    } else {
        render(&status)
    };
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error.into()),
        _ => {}
    }
    Ok(if all_answer {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn render(status: &LabStatus) -> String {
    let mut nodes = Table::new(&[Align::Left; 4]);
    nodes.row(["NODE", "UNDERLAY", "ROUTER", "LINKS"]);
    for node in &status.nodes {
        let links = node.links.iter().zip(&node.paths);
        let links: Vec<_> = links
            .map(|(link, path)| format!("{link}: {path}"))
            .collect();
        nodes.row([&node.name, &node.address, &node.router, &links.join("; ")]);
    }
    let has_policies = status.pods.iter().any(|pod| pod.identity.is_some());
    let mut pods = Table::new(&[Align::Left; 5][..4 + usize::from(has_policies)]);
    let header = ["POD", "ADDRESS", "MAC", "NAMESPACE"].into_iter();
    pods.row(header.chain(has_policies.then_some("IN POLICIES")));
    for pod in &status.pods {
        let columns = [&pod.name, &pod.address, &pod.mac, &pod.netns].into_iter();
        pods.row(columns.chain(&pod.identity));
        if let Some(second) = &pod.second_address {
            pods.row(["", second]);
        }
    }
    format!("{}\n{}", nodes.render(0), pods.render(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_router_is_shown() {
        let node = |name: &str, router: &str, links: &[&str]| NodeLine {
            name: name.to_owned(),
            netns: format!("weft-lab-{name}"),
            address: "10.99.0.1".to_owned(),
            socket: "/run/weft-lab/node1/weft.sock".to_owned(),
            router: router.to_owned(),
            links: links.iter().map(|link| (*link).to_owned()).collect(),
            paths: links.iter().map(|_| "direct".to_owned()).collect(),
        };
        let pod = PodLine {
            name: "node1-pod1".to_owned(),
            netns: "weft-lab-node1-pod1".to_owned(),
            address: "10.32.0.2/12".to_owned(),
            mac: "02:00:00:00:00:01".to_owned(),
            identity: None,
            second_address: None,
        };
        let status = LabStatus {
            nodes: vec![
                node("node1", "running", &["node2 up", "node3 up"]),
                node("node2", "gone", &[]),
            ],
            pods: vec![pod],
        };
        assert_eq!(
            render(&status),
            "\
NODE   UNDERLAY   ROUTER   LINKS
node1  10.99.0.1  running  node2 up: direct; node3 up: direct
node2  10.99.0.1  gone

POD         ADDRESS       MAC                NAMESPACE
node1-pod1  10.32.0.2/12  02:00:00:00:00:01  weft-lab-node1-pod1
"
        );
    }
}
