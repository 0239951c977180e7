//! Lets incidents of machines overlap, and checks that the network ends as a new one would.
//!
//! 1. Within [`HEAL_TIME`] of the last repair, frames pass between all nodes, and each knows what
//!    the others have announced meanwhile.
//! 2. Within [`SETTLE_TIME`], each link has the ends, encapsulation and kernel paths of a new one.

use std::time::Duration;

use sim::Cluster;
use wire::{Encapsulation, NextHop};

use super::generator::{one_of, setup};
use super::world::{MS, Network, S, Setup, World};

const HEAL_TIME: Duration = Duration::from_secs(15);
/// After late answers, a link takes 25 s to notice that its peer has gone.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// A port that a NAT has mistranslated rests for 80 s.
const NAT_SETTLE_TIME: Duration = Duration::from_secs(200);

#[derive(Debug, Clone, Copy)]
enum Incident {
    Reload,
    Crash,
    Pause,
    Reboot,
    LostState,
    Reinstallation,
    LateAddress,
    NewAddress,
    Partition,
    NatReboot,
}

impl Incident {
    const ALL: [Self; 10] = [
        Self::Reload,
        Self::Crash,
        Self::Pause,
        Self::Reboot,
        Self::LostState,
        Self::Reinstallation,
        Self::LateAddress,
        Self::NewAddress,
        Self::Partition,
        Self::NatReboot,
    ];

    fn begin(self, cluster: &mut Cluster, node: usize, span: Duration) {
        match self {
            Self::Reload => cluster.reload(node),
            Self::Crash => cluster.crash(node),
            Self::Pause => cluster.stop(node),
            Self::Reboot => cluster.power_off(node),
            Self::LostState => {
                cluster.shut_down(node);
                cluster.lose_state(node);
            }
            Self::Reinstallation => {
                cluster.power_off(node);
                cluster.lose_state(node);
            }
            Self::LateAddress => {
                cluster.power_off(node);
                cluster.set_addressed(node, false);
                cluster.start(node);
            }
            // All nodes have the first one's address in their settings.
            Self::NewAddress if node == 0 => {}
            Self::NewAddress => cluster.renumber(node),
            Self::Partition => cluster.partition(&[node]),
            Self::NatReboot => cluster.restart_nats(span),
        }
    }

    fn end(self, cluster: &mut Cluster, node: usize) {
        match self {
            Self::Crash | Self::Reboot | Self::LostState | Self::Reinstallation => {
                cluster.start(node)
            }
            Self::Pause => cluster.go_on(node),
            Self::LateAddress => cluster.set_addressed(node, true),
            Self::Partition => cluster.heal(),
            Self::Reload | Self::NewAddress | Self::NatReboot => {}
        }
    }
}

/// Draws and plays one history.
pub(super) fn incidents(cluster: &mut Cluster) -> Result<(), String> {
    let setup = setup(cluster, &[2, 3, 4]);
    cluster.configure = |config| config.announces = true;
    if let Some(is_symmetric) = one_of(cluster, &[None, None, Some(false), Some(true)]) {
        cluster.translate(&[1], is_symmetric);
    }
    let mut world = World::start(cluster, setup);
    announce_all(&mut world, b"before");
    world.run_for(S(10));
    let mut open: Vec<Option<(Incident, Duration)>> = vec![None; setup.nodes];
    let mut remaining = 2 + world.cluster.below(6);
    while remaining > 0 || open.iter().any(Option::is_some) {
        world.run_for(MS(300));
        let cluster = &mut *world.cluster;
        for (node, slot) in open.iter_mut().enumerate() {
            if let Some((incident, _)) = slot.take_if(|(_, end)| *end <= cluster.now()) {
                incident.end(cluster, node);
                cluster.announce(node, b"repaired".to_vec());
            } else if slot.is_none() && remaining > 0 && cluster.below(8) == 0 {
                let incident = one_of(cluster, &Incident::ALL);
                let span = MS(one_of(cluster, &[500, 2000, 5000, 12_000, 35_000]));
                cluster.note(|| format!("{incident:?} of {node} for {span:?}"));
                incident.begin(cluster, node, span);
                *slot = Some((incident, cluster.now() + span));
                remaining -= 1;
            }
        }
    }
    world
        .cluster
        .note(|| format!("all is repaired in {setup:?}"));
    let pause = world.cluster.rng.up_to(S(6));
    world.run_for(pause);
    announce_all(&mut world, b"after");
    within(&mut world, HEAL_TIME - pause, |world| {
        check_frames(world)?;
        check_announced(world, b"after")
    })?;
    // A node that has lost its probes in an outage cannot tell that from a NAT's mistake.
    let has_spare_port = world.cluster.nodes().iter().any(|node| {
        node.links()
            .values()
            .any(|(_, link)| link.local.spare_port.is_some())
    });
    let limit = if world.cluster.has_nat() || has_spare_port {
        NAT_SETTLE_TIME
    } else {
        SETTLE_TIME
    };
    within(&mut world, limit, |world| {
        check_frames(world)?;
        check_links(world)
    })?;
    world.cluster.frames.check()
}

/// The default route of a node fails, whose peer is behind a NAT. Then either router restarts.
pub(super) fn failed_uplink(cluster: &mut Cluster) -> Result<(), String> {
    let setup = Setup {
        datapath: NextHop::Vxlan,
        ..setup(cluster, &[2])
    };
    let is_symmetric = one_of(cluster, &[false, true]);
    cluster.translate(&[1], is_symmetric);
    let mut world = World::start(cluster, setup);
    world.cluster.set_first_uplink(0, true);
    world.run_for(S(10));
    world.cluster.set_first_uplink(0, false);
    within(&mut world, HEAL_TIME, check_frames)?;
    // Sessions are renewed meanwhile.
    (0..400).try_for_each(|_| check_frames(&mut world))?;
    let incident = one_of(world.cluster, &[Incident::Reload, Incident::Crash]);
    let node = world.cluster.below(2);
    incident.begin(world.cluster, node, S(0));
    incident.end(world.cluster, node);
    world.run_for(S(5));
    within(&mut world, HEAL_TIME, check_frames)?;
    world.cluster.set_first_uplink(0, true);
    within(&mut world, NAT_SETTLE_TIME, |world| {
        check_frames(world)?;
        check_links(world)
    })
}

/// Two nodes behind NATs that reboot get their direct link back.
pub(super) fn two_nats_reboot(cluster: &mut Cluster) -> Result<(), String> {
    let setup = setup(cluster, &[3]);
    cluster.translate(&[1], false);
    cluster.translate(&[2], false);
    let mut world = World::start(cluster, setup);
    world.run_for(S(20));
    let boot_time = world.cluster.rng.up_to(S(30));
    world.cluster.restart_nats(boot_time);
    world.run_for(boot_time);
    within(&mut world, HEAL_TIME * 2, check_frames)?;
    within(&mut world, NAT_SETTLE_TIME * 3, |world| {
        check_frames(world)?;
        check_links(world)
    })
}

/// The NAT of a relayed node reboots. The node's router starts into the wrong entries.
pub(super) fn start_behind_a_rebooted_nat(cluster: &mut Cluster) -> Result<(), String> {
    let setup = setup(cluster, &[3]);
    cluster.translate(&[1], false);
    cluster.translate(&[2], false);
    cluster.cut(1, 2);
    let mut world = World::start(cluster, setup);
    world.run_for(S(20));
    world.cluster.restart_nats(S(8));
    world.run_for(S(8));
    let incident = one_of(world.cluster, &[Incident::Crash, Incident::Reboot]);
    incident.begin(world.cluster, 2, S(0));
    let pause = world.cluster.rng.up_to(S(20));
    world.run_for(pause);
    incident.end(world.cluster, 2);
    // A path is down after 3 s. Each later step follows the one before at once, or within a retry.
    within(&mut world, S(9), check_frames)
}

/// A machine is reinstalled. Its new pods may get the addresses of the former ones, so those must
/// have lost their labels on all nodes before any knows the new ones.
pub(super) fn records_of_a_former_identity(cluster: &mut Cluster) -> Result<(), String> {
    let setup = setup(cluster, &[3, 4]);
    let mut world = start_with_pods_on_node_1(cluster, setup);
    let former = world.cluster.nodes()[1].hello.id;
    Incident::Reinstallation.begin(world.cluster, 1, S(0));
    let pause = world.cluster.rng.up_to(S(30));
    world.run_for(pause);
    Incident::Reinstallation.end(world.cluster, 1);
    let new = world.cluster.nodes()[1].hello.id;
    world.cluster.announce(1, b"after".to_vec());
    let mut last_held = Duration::ZERO;
    let is_announced = world.cluster.run_until(HEAL_TIME, |cluster| {
        let is_held = |id| {
            cluster
                .nodes()
                .iter()
                .any(|node| node.announced.contains_key(id))
        };
        if is_held(&former) {
            last_held = cluster.now();
        }
        is_held(&new)
    });
    match world.cluster.now() - last_held {
        _ if !is_announced => Err("no node has the new identity's records".to_owned()),
        Duration::ZERO => Err("the former identity's records have lasted too long".to_owned()),
        _ => Ok(()),
    }
}

/// A node answers late, so its peer waits long for each probe. Then its machine is reinstalled.
pub(super) fn reinstallation_after_late_answers(cluster: &mut Cluster) -> Result<(), String> {
    let setup = setup(cluster, &[2]);
    let mut world = start_with_pods_on_node_1(cluster, setup);
    let former = world.cluster.nodes()[1].hello.id;
    let slow = Network {
        queue: S(1) + world.cluster.rng.up_to(MS(1500)),
        is_flooded: true,
        ..Network::default()
    };
    world.run(slow, S(20));
    Incident::Reinstallation.begin(world.cluster, 1, S(0));
    world.run(Network::default(), S(3));
    Incident::Reinstallation.end(world.cluster, 1);
    let is_forgotten = |cluster: &Cluster| !cluster.nodes()[0].announced.contains_key(&former);
    match world.cluster.run_until(S(8), is_forgotten) {
        true => Ok(()),
        false => Err("the former identity's records have lasted too long".to_owned()),
    }
}

/// Two machines lose power, and one is reinstalled. The other returns later, and its last entry
/// makes the former identity look alive.
pub(super) fn former_identity_returns(cluster: &mut Cluster) -> Result<(), String> {
    let setup = Setup {
        hubs: None,
        ..setup(cluster, &[3, 4])
    };
    cluster.configure = |config| config.announces = true;
    let mut world = World::start(cluster, setup);
    announce_all(&mut world, b"before");
    world.run_for(S(20));
    let incidents = [(1, Incident::Reinstallation), (2, Incident::Reboot)];
    for (node, incident) in incidents {
        incident.begin(world.cluster, node, S(0));
    }
    let pause = world.cluster.rng.up_to(S(20));
    world.run_for(pause);
    for (node, incident) in incidents {
        incident.end(world.cluster, node);
        world.cluster.announce(node, b"repaired".to_vec());
        let pause = world.cluster.rng.up_to(S(6));
        world.run_for(pause);
    }
    announce_all(&mut world, b"after");
    within(&mut world, HEAL_TIME, |world| {
        check_frames(world)?;
        check_announced(world, b"after")
    })
}

fn start_with_pods_on_node_1(cluster: &mut Cluster, setup: Setup) -> World<'_> {
    cluster.configure = |config| config.announces = true;
    let mut world = World::start(cluster, setup);
    announce_all(&mut world, b"before");
    // A node with pods has a block, which gives it precedence for its name.
    world.cluster.input(1, mesh::Input::Blocks(vec![1]));
    world.run_for(S(20));
    world
}

/// Repeats a check that lets time pass.
fn within(
    world: &mut World<'_>,
    limit: Duration,
    check: impl Fn(&mut World<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let end = world.cluster.now() + limit;
    loop {
        match check(world) {
            Err(_) if world.cluster.now() <= end => {}
            result => return result.map_err(|error| format!("after {limit:?}: {error}")),
        }
    }
}

/// Sends a frame between all nodes, and waits for it.
fn check_frames(world: &mut World<'_>) -> Result<(), String> {
    let pairs = Vec::from_iter(world.paths().filter(|path| path.hop == NextHop::Vxlan));
    let sent = Vec::from_iter(
        pairs
            .iter()
            .map(|pair| world.cluster.unicast(pair.from, pair.to)),
    );
    world.run_for(MS(500));
    for (pair, number) in pairs.iter().zip(sent) {
        let frame = world.cluster.frames.get(number).expect("it is recent");
        if frame.copies[&pair.to].is_none() {
            return Err(format!("no frame passes from {} to {}", pair.from, pair.to));
        }
    }
    Ok(())
}

fn announce_all(world: &mut World<'_>, record: &[u8]) {
    (0..world.setup.nodes).for_each(|node| world.cluster.announce(node, record.to_vec()));
}

fn check_announced(world: &World<'_>, record: &[u8]) -> Result<(), String> {
    let nodes = world.cluster.nodes();
    for path in world.paths() {
        let known = nodes[path.to].announced.get(&nodes[path.from].hello.id);
        if known.is_none_or(|known| known.records != [record.into()]) {
            return Err(format!("{} has {known:?} of {}", path.to, path.from));
        }
    }
    Ok(())
}

fn check_links(world: &World<'_>) -> Result<(), String> {
    let cluster = &*world.cluster;
    for path in world.paths() {
        let is_plain = !cluster.is_translated(path.from) && !cluster.is_translated(path.to);
        let links = cluster.nodes()[path.from].links();
        let is_usual = links
            .get(&cluster.nodes()[path.to].hello.id)
            .is_some_and(|(_, link)| {
                link.local.is_default()
                    && link.relay.is_none()
                    && (!is_plain || link.sources == [link.endpoint.ip()])
                    && (link.encapsulation == Encapsulation::Vxlan) == is_plain
            });
        if !is_usual || links.len() >= world.setup.nodes {
            return Err(format!("{} has the links {links:?}", path.from));
        }
        if world.uses(path) != is_plain {
            return Err(world.complaint("is not as the network allows", path));
        }
    }
    Ok(())
}
