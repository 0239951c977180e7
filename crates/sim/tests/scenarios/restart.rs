//! All nodes of a large network restart at once.

use std::time::Duration;

use mesh::{Counters, Mesh};
use sim::{Budget, Cluster, Peak, Traffic, run};

const S: fn(u64) -> Duration = Duration::from_secs;
const NODES: usize = 500;
/// Only one node in this many has simulated links, otherwise the test would take minutes.
const SAMPLE: usize = 50;
/// Neighbours that a node chooses in a network of this size: two on each side in the ring, and half
/// the logarithm less one.
const WANTED: u64 = 8;
/// Connections of a node, including those that others choose: the logarithm plus two.
const DEGREE: u64 = 11;

/// Gossip reaches all nodes from all nodes, and all simulated links are up.
fn is_whole(cluster: &Cluster) -> bool {
    let mut nodes = cluster.nodes().iter().enumerate();
    nodes.all(|(number, node)| {
        let links = node.links().len() == NODES - 1 || !number.is_multiple_of(SAMPLE);
        node.reachable.len() == NODES - 1 && links
    })
}

fn counters(cluster: &Cluster) -> Vec<Counters> {
    let meshes = cluster.nodes().iter().filter_map(sim::Machine::mesh);
    meshes.map(Mesh::counters).collect()
}

/// Starts nodes that all have the first one as target, and waits until they are connected.
fn form(
    cluster: &mut Cluster,
    nodes: usize,
    whole: impl Fn(&Cluster) -> bool,
) -> Result<(), String> {
    for number in cluster.add(nodes).skip(1) {
        cluster.target(number, 0);
    }
    for number in 0..nodes {
        cluster.start(number);
    }
    match cluster.run_until(S(60), whole) {
        true => Ok(()),
        false => Err("they do not become connected".to_owned()),
    }
}

/// Crashes all nodes at once. They remember the saved addresses.
fn crash(cluster: &mut Cluster, nodes: usize) {
    for number in 0..nodes {
        let node = cluster.node(number);
        let mesh = node.mesh();
        node.remembered = mesh.map_or_else(Vec::new, Mesh::addresses);
        cluster.crash(number);
    }
}

#[test]
#[ignore = "slow: .ci/full"]
fn restarting_500_nodes_causes_no_message_storm() {
    run(0..1, |cluster| {
        cluster.budget = Budget {
            steps: 200_000_000,
            ..Budget::default()
        };
        cluster.thorough = false;
        cluster.probes_links = |number| number.is_multiple_of(SAMPLE);
        form(cluster, NODES, is_whole)?;

        // As in a careless upgrade.
        crash(cluster, NODES);
        let before: Vec<Traffic> = cluster.nodes().iter().map(|node| node.traffic).collect();
        cluster.peak = Peak::default();
        let start = cluster.now();
        for number in 0..NODES {
            cluster.start(number);
            cluster.run_for(S(1) / 500);
        }
        if !cluster.run_until(S(20), is_whole) {
            return Err("they are not connected after 20 s".to_owned());
        }
        cluster.run_for((start + S(40)).saturating_sub(cluster.now()));

        let all = counters(cluster);
        let nodes = NODES as u64;
        // Each node dials its chosen neighbours, and again because it knows few nodes at first. Its
        // target and the remembered addresses at most double the number.
        let dials = all.iter().map(|counters| counters.dials);
        let mean = dials.clone().sum::<u64>() / nodes;
        let most = dials.max().unwrap_or(0);
        if mean > 2 * WANTED || most > 4 * WANTED {
            return Err(format!("{mean} dials of a node, {most} of one"));
        }
        // The peak is below the total number of wanted connections.
        if cluster.peak.most_dials > nodes * WANTED {
            return Err(format!("{:?}", cluster.peak));
        }
        // Announcements are sent at most 20 times a second on each connection, and stop after half
        // of the time. Each may cause a request and an answer.
        let after = cluster.nodes().iter().zip(&before);
        let sent = after.map(|(node, before)| node.traffic.since(before).messages);
        let mean = sent.clone().sum::<u64>() / nodes;
        let most = sent.max().unwrap_or(0);
        if mean > 3 * 20 * DEGREE * 20 {
            return Err(format!("{mean} messages of a node"));
        }
        // The common target hears from each node twice, and sends each of them all entries.
        let accepted = all.iter().map(|counters| counters.accepted).max();
        if accepted > Some(2 * nodes) || most > nodes * 4 * DEGREE {
            return Err(format!("{accepted:?} connections of one, {most} messages"));
        }

        cluster.run_for(S(30));
        let dials = counters(cluster).iter().map(|c| c.dials).sum::<u64>();
        if dials != all.iter().map(|c| c.dials).sum::<u64>() || !is_whole(cluster) {
            return Err("the traffic does not stop".to_owned());
        }
        Ok(())
    });
}

/// Without targets, nodes find each other only by remembered addresses. They must form one network,
/// although the first connection of each leads to few nodes.
#[test]
#[ignore = "slow: .ci/full"]
fn nodes_with_only_remembered_addresses_connect() {
    run(0..3, |cluster| {
        let nodes = 300;
        cluster.probes_links = |_| false;
        let whole = |cluster: &Cluster| {
            let mut all = cluster.nodes().iter();
            all.all(|node| node.reachable.len() == nodes - 1)
        };
        form(cluster, nodes, whole)?;
        crash(cluster, nodes);
        for number in 0..nodes {
            cluster.node(number).targets.clear();
            cluster.start(number);
            cluster.run_for(S(1) / 300);
        }
        if !cluster.run_until(S(60), whole) {
            let sizes = cluster.nodes().iter().map(|node| node.reachable.len());
            let sizes: Vec<usize> = sizes.collect();
            return Err(format!("the network stays partitioned: {sizes:?}"));
        }
        Ok(())
    });
}
