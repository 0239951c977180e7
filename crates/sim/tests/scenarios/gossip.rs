//! What announcements cost, and that nodes with many records agree after faults.

use std::collections::BTreeSet;
use std::time::Duration;

use sim::{Cluster, run};

const S: fn(u64) -> Duration = Duration::from_secs;
/// The records of a node in docs/sizing.md.
const PODS: usize = 30;
const RECORD_LEN: usize = 288;
const RECORDS_LEN: u64 = (PODS * RECORD_LEN) as u64;

/// An event, its bytes for each node as [`World::cost`] counts them, and its limit for gossip.
type Cost = (&'static str, [u64; 2], u64);

struct World<'a> {
    cluster: &'a mut Cluster,
    /// The records of each machine.
    records: Vec<BTreeSet<Vec<u8>>>,
}

impl<'a> World<'a> {
    fn new(cluster: &'a mut Cluster, nodes: usize) -> Result<Self, String> {
        cluster.configure = |config| config.announces = true;
        cluster.probes_links = |_| false;
        for number in cluster.add(nodes).skip(1) {
            cluster.target(number, 0);
        }
        let records = vec![BTreeSet::new(); nodes];
        let mut world = Self { cluster, records };
        for number in 0..nodes {
            world.cluster.start(number);
            world.replace_pods(number, PODS);
        }
        // Until spare connections are closed.
        world.cluster.run_for(S(60));
        world.agrees().map(|()| world)
    }

    /// Ends this many pods, and starts as many.
    fn replace_pods(&mut self, number: usize, count: usize) {
        let records = &mut self.records[number];
        *records = records.iter().skip(count).cloned().collect();
        while records.len() < PODS {
            let name = self.cluster.rng.next_u64();
            records.insert(format!("{name:x<RECORD_LEN$}").into_bytes());
        }
        self.announce(number);
    }

    fn announce(&mut self, number: usize) {
        let records = self.records[number].clone();
        self.cluster.announce_all(number, records);
    }

    fn restart(&mut self, number: usize) {
        self.cluster.shut_down(number);
        self.cluster.run_for(S(2));
        self.cluster.start(number);
        self.cluster.run_for(S(1));
    }

    fn agrees(&self) -> Result<(), String> {
        let nodes = self.cluster.nodes();
        for (at, node) in nodes.iter().enumerate() {
            for owner in (0..nodes.len()).filter(|owner| *owner != at) {
                let known = node.announced.get(&nodes[owner].hello.id);
                let known = known.filter(|known| !known.is_away);
                let known = known.map(|known| known.records.iter().map(|it| it.to_vec()).collect());
                if known.as_ref() != Some(&self.records[owner]) {
                    return Err(format!("{at} lacks the current records of {owner}"));
                }
            }
        }
        Ok(())
    }

    /// The bytes for each node within a time after an event: of gossip, and of all messages.
    fn cost(&mut self, span: Duration, event: impl Fn(&mut Self)) -> Result<[u64; 2], String> {
        let sent = |world: &Self| {
            let all = world.cluster.nodes().iter().map(|node| node.traffic);
            all.fold([0, 0], |[gossip, all], it| {
                [gossip + it.gossip_bytes, all + it.message_bytes]
            })
        };
        let before = sent(self);
        event(self);
        self.cluster.run_for(span);
        let after = sent(self);
        self.agrees()?;
        Ok([0, 1].map(|at| (after[at] - before[at]) / self.records.len() as u64))
    }

    /// The costs of events in a cluster at rest. Each has its limit for gossip.
    fn costs(&mut self) -> Result<Vec<Cost>, String> {
        type Event = fn(&mut World<'_>);
        let events: [(&str, Event, u64); 6] = [
            ("ten seconds at rest", |_| (), 0),
            (
                "a restart",
                |world| {
                    world.restart(1);
                    world.announce(1);
                },
                RECORDS_LEN / 2,
            ),
            (
                "a reload",
                |world| {
                    world.cluster.reload(2);
                    world.announce(2);
                },
                RECORDS_LEN / 2,
            ),
            (
                "30 new pods",
                |world| world.replace_pods(3, PODS),
                RECORDS_LEN * 3 / 2,
            ),
            (
                "a restart with a new pod",
                |world| {
                    world.restart(4);
                    world.replace_pods(4, 1);
                },
                RECORDS_LEN * 5 / 2,
            ),
            (
                "a restart without saved records",
                |world| {
                    world.cluster.node(5).announced.clear();
                    world.restart(5);
                    world.announce(5);
                },
                RECORDS_LEN * 4,
            ),
        ];
        // The repetitions after 32 intervals have ended, and the next ones are far.
        let interval = S(30) + Duration::from_millis(50 * self.records.len() as u64);
        self.cluster.run_for(interval * 44);
        let cost =
            |(name, event, limit): (_, Event, _)| Ok((name, self.cost(S(10), event)?, limit));
        events.into_iter().map(cost).collect()
    }
}

#[test]
fn nodes_get_no_records_that_they_have_and_others_once() {
    let mut cluster = Cluster::new(1);
    let costs = World::new(&mut cluster, 20).and_then(|mut world| world.costs());
    for (event, [gossip, _], limit) in costs.unwrap() {
        assert!(gossip <= limit, "{event}: {gossip} bytes for each node");
    }
}

/// With 200 nodes, it also needs routes without loops. Prints the figures for docs/sizing.md.
#[test]
#[ignore = "slow: .ci/full"]
fn an_unchanged_restart_stays_cheap_in_larger_clusters() {
    for nodes in [50, 200] {
        let mut cluster = Cluster::new(1);
        cluster.thorough = false;
        let mut world = World::new(&mut cluster, nodes).unwrap();
        let start = world
            .cluster
            .nodes()
            .iter()
            .map(|it| it.traffic.gossip_bytes);
        let start = start.sum::<u64>() / nodes as u64;
        let costs = world.costs().unwrap();
        let neighbours = 2.0 * cluster.held().len() as f64 / nodes as f64;
        println!("{nodes} nodes, {neighbours} neighbours, {start} bytes each to start: {costs:?}");
        let (_, [gossip, all], _) = costs[1];
        assert!(gossip < RECORDS_LEN && all < 2 * RECORDS_LEN);
    }
}

#[test]
fn all_nodes_have_the_current_records_after_losses_and_restarts() {
    run(0..60, |cluster| {
        let nodes = 10 + cluster.below(5);
        let mut world = World::new(cluster, nodes)?;
        for _ in 0..25 {
            let number = world.cluster.below(nodes);
            match world.cluster.below(8) {
                0 => (0..nodes).for_each(|_| world.cluster.reset_any()),
                1 => world.cluster.partition(&[number]),
                2 => world.cluster.heal(),
                3 => world.cluster.reload(number),
                4 => world.restart(number),
                5 => {
                    world.cluster.power_off(number);
                    // Its disk has lost a peer, or the peer's last record.
                    let (other, kept) = (world.cluster.below(nodes), world.cluster.below(2));
                    let id = world.cluster.nodes()[other].hello.id;
                    if let Some(saved) = world.cluster.node(number).announced.get_mut(&id) {
                        saved.records.truncate(kept * (PODS - 1));
                    }
                    world.cluster.start(number);
                }
                _ => {}
            }
            let count = world.cluster.pick(&[0, 0, 1, PODS]).unwrap_or(0);
            world.replace_pods(number, count);
            // The shortest pause lets the next fault hit a broadcast on its way.
            let longest = world.cluster.pick(&[3, 1000, 30_000]).unwrap_or(0);
            let span = world.cluster.rng.up_to(Duration::from_millis(longest));
            world.cluster.run_for(span);
        }
        world.cluster.heal();
        world.cluster.run_for(S(150));
        world.agrees()
    });
}
