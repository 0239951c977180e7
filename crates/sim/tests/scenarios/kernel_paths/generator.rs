//! Draws clusters, networks and restarts, and checks four promises:
//!
//! 1. A restart ends no working path.
//! 2. Each possible path is back within 10 s of a repair.
//! 3. Status blames no link before it was probed, and no port or route before it lost a packet.
//! 4. A restart does not slow the probes of a direct route with traffic.
//!
//! The third has two exceptions. A link may be called down while the mesh does not reach its peer,
//! and a round trip of nearly 2 s counts as a loss.

use std::time::Duration;

use mesh::links::LinkTiming;
use sim::Cluster;
use wire::NextHop;

use super::world::{MS, Network, S, Setup, World};

/// Larger clusters only restart, on a good network. Outages would take too long to simulate.
const MAX_MEDIUM_SIZE: usize = 1000;
/// How long a starting router is short of CPU. With a password and thousands of nodes, a lasting
/// backlog breaks the first promise.
const BACKLOG_TIME: Duration = Duration::from_secs(12);

pub(super) fn one_of<T: Copy>(cluster: &mut Cluster, values: &[T]) -> T {
    cluster.pick(values).expect("there are values")
}

/// Draws a cluster of one of these sizes.
pub(super) fn setup(cluster: &mut Cluster, sizes: &[usize]) -> Setup {
    let nodes = one_of(cluster, sizes);
    Setup {
        nodes,
        hubs: (nodes > 10).then_some(2),
        datapath: one_of(cluster, &[NextHop::Vxlan, NextHop::Direct]),
        has_password: one_of(cluster, &[false, true, true]),
    }
}

/// Draws and plays one history.
pub(super) fn history(cluster: &mut Cluster, setup: Setup) -> Result<(), String> {
    let nodes = setup.nodes;
    let mut world = World::start(cluster, setup);
    if one_of(world.cluster, &[false, true]) {
        world.add_defects();
    }
    world.await_paths(S(20) + LinkTiming::greeting_spread(nodes) * 2)?;
    restarts(&mut world)?;
    if nodes <= MAX_MEDIUM_SIZE {
        outage(&mut world)?;
    }
    Ok(())
}

/// Restarts routers on a slow network. In a small cluster, the restarts may overlap.
fn restarts(world: &mut World<'_>) -> Result<(), String> {
    let Setup { nodes, hubs, .. } = world.setup;
    let mut network = Network::default();
    if nodes <= MAX_MEDIUM_SIZE {
        let (delay, queue) = one_of(world.cluster, &[(0, 0), (300, 0), (50, 1500), (0, 2500)]);
        (network.delay, network.queue) = (MS(delay), MS(queue));
        network.loss = one_of(world.cluster, &[0, 0, 0, 5]);
        network.is_flooded = one_of(world.cluster, &[false, true]);
        world.run(network, S(30));
        world.await_paths(S(60))?;
    }
    let start = world.cluster.now();
    world.cluster.path_log.probes.clear();
    for _ in 0..=world.cluster.below(3) {
        if hubs.is_none() && one_of(world.cluster, &[false, true]) {
            let first = world.cluster.below(nodes);
            restart(world, first);
            let lead = world.cluster.rng.up_to(S(5));
            world.run_for(lead);
        }
        let number = hubs.map_or_else(|| world.cluster.below(nodes), |hubs| hubs - 1);
        restart(world, number);
        let settling = S(40).max(LinkTiming::greeting_spread(nodes));
        let backlog = one_of(world.cluster, &[S(0), BACKLOG_TIME, BACKLOG_TIME]);
        for (has_backlog, time) in [(true, backlog), (false, settling - backlog)] {
            world.cluster.set_backlog(number, has_backlog);
            world.keep_paths(start, time)?;
        }
    }
    world.check_status()?;
    // A restarted router collects answers for 3 s, and notices traffic within another second.
    world.check_probe_pauses(S(5) + network.delay * 2 + network.queue)
}

/// Reloads a router, or stops it for a while.
fn restart(world: &mut World<'_>, number: usize) {
    if one_of(world.cluster, &[false, true]) {
        return world.cluster.reload(number);
    }
    world.cluster.shut_down(number);
    let downtime = world.cluster.rng.up_to(S(10));
    world.run_for(downtime);
    world.cluster.start(number);
}

/// Lets the network fail in several ways, then repairs it.
pub(super) fn outage(world: &mut World<'_>) -> Result<(), String> {
    for _ in 0..=world.cluster.below(3) {
        let network = Network {
            loss: one_of(world.cluster, &[0, 10, 30, 100]),
            delay: MS(one_of(world.cluster, &[0, 0, 50, 300])),
            queue: MS(one_of(world.cluster, &[0, 0, 500, 2000])),
            is_filtered: one_of(world.cluster, &[false, false, false, true]),
            is_flooded: one_of(world.cluster, &[false, true]),
        };
        let time = world.cluster.rng.up_to(S(35));
        world.run(network, time);
    }
    world.run(Network::default(), S(10));
    world.check_paths()
}
