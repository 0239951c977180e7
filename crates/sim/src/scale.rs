//! Measures traffic, memory and reaction times of large clusters for the table of `sim scale`.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use crate::machine::Machine;
use crate::{Budget, Cluster, Traffic};

/// Up to this size, all links are simulated and nodes do not share entries. Larger clusters would
/// need too much time and memory.
const WHOLE: usize = 100;
/// In a larger cluster, only one node in this many has simulated links, and fewer still in a very
/// large one. The others only answer probes.
const SAMPLE: usize = 50;
const LARGE: usize = 2000;
const SAMPLE_LARGE: usize = 250;
/// Interval between checks of a condition.
const LOOK: Duration = Duration::from_millis(50);
/// Time limit for each measurement.
const PATIENCE: Duration = Duration::from_secs(1200);
/// All nodes start within this many seconds, but at least `STARTS_LEAST` per second.
const START_SECONDS: usize = 20;
const STARTS_LEAST: usize = 50;
/// How long a cluster settles before its idle traffic is measured.
const CALM: Duration = Duration::from_secs(180);
/// How long it is measured: several intervals of idle probes.
const REST: Duration = Duration::from_secs(1800);
/// Duration of a partition.
const PARTED: Duration = Duration::from_secs(60);
/// Downtime of a restarting node.
const DOWN: Duration = Duration::from_secs(20);

/// Measurements for one cluster size.
#[derive(Debug, Clone)]
pub struct Row {
    /// Number of nodes.
    pub nodes: usize,
    /// Until a new node and all others know each other, and until their links are up.
    pub join: Option<Times>,
    /// Idle traffic per node and minute.
    pub rest: Option<Rate>,
    /// Traffic per node and minute while 1 % of the nodes restart each minute.
    pub churn: Option<Rate>,
    /// Memory per node in bytes, including the simulation, but without links that are not
    /// simulated.
    pub memory: u64,
    /// After the end of a partition into halves.
    pub heal: Option<Times>,
    /// After the loss of a tenth of the nodes.
    pub loss: Option<Times>,
}

/// The measurements. With thousands of nodes, each takes long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// Idle traffic
    Rest,
    /// Time until a new node is connected
    Join,
    /// Traffic while 1 % of the nodes restart each minute
    Churn,
    /// Time to recover from a partition into halves
    Heal,
    /// Time to recover from the loss of a tenth of the nodes
    Loss,
}

impl Part {
    /// Whether it measures traffic, which would include that of an earlier part.
    const fn needs_rest(&self) -> bool {
        matches!(self, Self::Rest | Self::Churn)
    }
}

/// Reaction times. None if it took more than 20 minutes.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    /// Until the control plane was correct on all nodes.
    pub control: Option<Duration>,
    /// Until all data links were correct.
    pub links: Option<Duration>,
}

/// Traffic of a node per minute.
#[derive(Debug, Clone, Copy)]
pub struct Rate {
    /// Messages on control connections, on average.
    pub messages: f64,
    /// Their size in bytes.
    pub message_bytes: f64,
    /// Probes and their answers.
    pub probes: f64,
    /// Their size in bytes.
    pub probe_bytes: f64,
    /// Control bytes of the node that sends most.
    pub most: f64,
}

/// Runs some measurements on a cluster, one after the other.
///
/// # Errors
/// The cluster does not become connected.
pub fn measure(
    nodes: usize,
    seed: u64,
    parts: &[Part],
    mut progress: impl FnMut(&str),
) -> Result<Row, String> {
    let before = resident();
    let mut run = Run::new(nodes, seed);
    let formed = run.form();
    let (Some(control), Some(links)) = (formed.control, formed.links) else {
        return Err(format!(
            "{nodes} nodes did not become connected: {formed:?}"
        ));
    };
    let peak = run.cluster.peak;
    progress(&format!(
        "{nodes} nodes, {} starting each second through one address: all know all after {:.1} s, all links are \
         up after {:.1} s, at most {} messages and {} dials in a second",
        starts(nodes),
        control.as_secs_f64(),
        links.as_secs_f64(),
        peak.most_messages,
        peak.most_dials
    ));
    progress(&run.entries());
    // Other measurements do not need a quiet cluster, which takes long with thousands of nodes.
    if parts.first().is_some_and(Part::needs_rest) {
        run.cluster.run_for(CALM);
    }
    let memory = (resident().saturating_sub(before)) / nodes as u64 + run.unshared();
    let mut row = Row {
        nodes,
        join: None,
        rest: None,
        churn: None,
        memory,
        heal: None,
        loss: None,
    };
    for (index, part) in parts.iter().enumerate() {
        if index > 0 {
            run.settle();
            if part.needs_rest() {
                run.cluster.run_for(CALM);
            }
        }
        match part {
            Part::Rest => row.rest = Some(run.rate(REST, |_| ())),
            Part::Join => row.join = Some(run.join()),
            Part::Churn => row.churn = Some(run.churn()),
            Part::Heal => row.heal = Some(run.heal(&mut progress)),
            Part::Loss => row.loss = Some(run.lose()),
        }
        progress(&format!("{part:?}: {row}"));
    }
    Ok(row)
}

/// Number of nodes to start per second.
fn starts(nodes: usize) -> usize {
    (nodes / START_SECONDS).max(STARTS_LEAST)
}

struct Run {
    cluster: Cluster,
    /// Which nodes have simulated links.
    probes_links: fn(usize) -> bool,
}

impl Run {
    fn new(nodes: usize, seed: u64) -> Self {
        let mut cluster = Cluster::new(seed);
        cluster.budget = Budget {
            steps: u64::MAX,
            ..Budget::default()
        };
        cluster.thorough = false;
        // One more node joins later.
        cluster.configure = |config| {
            config.mesh.limits.peers = 6000;
            if let Some(links) = &mut config.peer_links {
                links.limits.peers = 6000;
            }
        };
        let whole = nodes <= WHOLE;
        if whole {
            cluster.entry_cache = None;
        }
        cluster.probes_links = if whole {
            |_| true
        } else if nodes < LARGE {
            |number| number.is_multiple_of(SAMPLE)
        } else {
            |number| number.is_multiple_of(SAMPLE_LARGE)
        };
        for number in cluster.add(nodes).skip(1) {
            cluster.target(number, 0);
        }
        let probes_links = cluster.probes_links;
        Self {
            cluster,
            probes_links,
        }
    }

    /// Starts all nodes.
    fn form(&mut self) -> Times {
        let count = self.cluster.nodes().len();
        let start = self.cluster.now();
        for number in 0..count {
            self.cluster.start(number);
            if (number + 1).is_multiple_of(starts(count)) {
                self.cluster.run_for(Duration::from_secs(1));
            }
        }
        self.times(start)
    }

    /// Waits until the cluster is correct again.
    fn settle(&mut self) {
        let now = self.cluster.now();
        self.times(now);
    }

    fn times(&mut self, start: Duration) -> Times {
        let probes_links = self.probes_links;
        let control = self.until(start, control_is_right);
        let links = self.until(start, |cluster| links_are_right(cluster, probes_links));
        Times { control, links }
    }

    fn until(&mut self, start: Duration, holds: impl Fn(&Cluster) -> bool) -> Option<Duration> {
        while !holds(&self.cluster) {
            if self.cluster.now() > start + PATIENCE {
                return None;
            }
            self.cluster.run_for(LOOK);
        }
        Some(self.cluster.now() - start)
    }

    /// Measures traffic while `each` is called every second.
    fn rate(&mut self, span: Duration, mut each: impl FnMut(&mut Cluster)) -> Rate {
        let count = |cluster: &Cluster| -> Vec<Traffic> {
            cluster.nodes().iter().map(|node| node.traffic).collect()
        };
        let before = count(&self.cluster);
        for _ in 0..span.as_secs() {
            each(&mut self.cluster);
            self.cluster.run_for(Duration::from_secs(1));
        }
        let after = count(&self.cluster);
        let sent: Vec<Traffic> = after.iter().zip(&before).map(|(a, b)| a.since(b)).collect();
        let minutes = span.as_secs_f64() / 60.0;
        let all = sent.len() as f64;
        // Nodes that do not probe still answer, so only the probing ones represent a real node.
        let judged = (0..sent.len()).filter(|n| (self.probes_links)(*n)).count() as f64;
        let sum = |of: fn(&Traffic) -> u64| sent.iter().map(of).sum::<u64>() as f64 / minutes;
        let most = sent.iter().map(|sent| sent.message_bytes).max();
        Rate {
            messages: sum(|sent| sent.messages) / all,
            message_bytes: sum(|sent| sent.message_bytes) / all,
            probes: sum(|sent| sent.probes) / judged,
            probe_bytes: sum(|sent| sent.probe_bytes) / judged,
            most: most.unwrap_or(0) as f64 / minutes,
        }
    }

    /// Statistics about entries since the start, as text.
    fn entries(&self) -> String {
        let meshes = self.cluster.nodes().iter().filter_map(Machine::mesh);
        let counters: Vec<_> = meshes.map(mesh::Mesh::counters).collect();
        let sum = |of: fn(&mesh::Counters) -> u64| counters.iter().map(of).sum::<u64>();
        let nodes = self.cluster.nodes().iter();
        let sent: u64 = nodes.map(|node| node.traffic.message_bytes).sum();
        format!(
            "{} kB sent by each node; {} versions of entries written, and received {} times by those who did not \
             know them and {} times by those who did",
            sent / 1000 / self.cluster.nodes().len() as u64,
            sum(|counters| counters.published),
            sum(|counters| counters.entries_taken),
            sum(|counters| counters.entries_known),
        )
    }

    fn join(&mut self) -> Times {
        let entry_point = self.cluster.below(self.cluster.nodes().len());
        // With simulated links, so that they can be checked.
        let probes_links = self.cluster.probes_links;
        self.cluster.probes_links = |_| true;
        let new_node = self.cluster.add(1).start;
        self.cluster.target(new_node, entry_point);
        let start = self.cluster.now();
        self.cluster.start(new_node);
        self.cluster.probes_links = probes_links;
        let times = self.times(start);
        let links = self.until(start, |cluster| links_of(cluster, new_node));
        Times {
            links: links.max(times.links),
            ..times
        }
    }

    /// Restarts 1 % of the nodes each minute, at least three in total.
    fn churn(&mut self) -> Rate {
        let count = self.cluster.nodes().len();
        let every = Duration::from_secs(6000) / u32::try_from(count).unwrap_or(u32::MAX);
        let span = (every * 3).max(Duration::from_secs(120));
        let (mut next, mut down) = (self.cluster.now(), Vec::new());
        self.rate(span, |cluster| {
            while next <= cluster.now() {
                next += every;
                let victim = cluster.below(count);
                if cluster.nodes()[victim].is_in() {
                    cluster.crash(victim);
                    down.push((cluster.now() + DOWN, victim));
                }
            }
            let now = cluster.now();
            for (_, victim) in down.extract_if(.., |(at, _)| *at <= now) {
                cluster.start(victim);
            }
        })
    }

    fn heal(&mut self, progress: &mut impl FnMut(&str)) -> Times {
        for number in 0..self.cluster.nodes().len() {
            if !self.cluster.nodes()[number].is_in() {
                self.cluster.start(number);
            }
        }
        self.settle();
        let half: BTreeSet<usize> = (0..self.cluster.nodes().len()).step_by(2).collect();
        self.cluster.halve(half);
        self.cluster.run_for(PARTED);
        progress(&format!("parted for {PARTED:?}; {}", self.entries()));
        self.cluster.heal();
        let start = self.cluster.now();
        self.times(start)
    }

    fn lose(&mut self) -> Times {
        // An offset, so that not only nodes with simulated links are lost.
        let lost: Vec<usize> = (3..self.cluster.nodes().len()).step_by(10).collect();
        let start = self.cluster.now();
        for number in lost {
            self.cluster.power_off(number);
        }
        self.times(start)
    }

    /// Size of the entries that nodes share here but not in reality.
    fn unshared(&self) -> u64 {
        if self.cluster.entry_cache.is_none() {
            return 0;
        }
        let mesh = self.cluster.nodes()[0].mesh();
        let entries = mesh.into_iter().flat_map(mesh::Mesh::entries);
        // The encoded and the decoded entry.
        let bytes = entries.map(|entry| size_of::<mesh::Entry>() + 2 * entry.bytes().len());
        bytes.sum::<usize>() as u64
    }
}

/// Gossip reaches all nodes from all nodes, and no others.
fn control_is_right(cluster: &Cluster) -> bool {
    let inside = cluster.inside();
    let nodes = cluster.nodes();
    inside
        .iter()
        .all(|number| nodes[*number].reachable.len() == inside.len() - 1)
}

/// All nodes with simulated links have a link to every other node, and no more.
fn links_are_right(cluster: &Cluster, probes_links: fn(usize) -> bool) -> bool {
    let inside = cluster.inside();
    let links = |node: &Machine| node.links().len() == inside.len() - 1;
    let mut probing = inside.iter().filter(|number| probes_links(**number));
    probing.all(|number| links(&cluster.nodes()[*number]))
}

fn links_of(cluster: &Cluster, number: usize) -> bool {
    cluster.nodes()[number].links().len() == cluster.inside().len() - 1
}

/// Resident memory of this process, in bytes.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse().ok());
    kilobytes.unwrap_or(0_u64) * 1024
}

impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |time: Option<Duration>| match time {
            Some(time) => format!("{:.1} s", time.as_secs_f64()),
            None => "over 20 min".to_owned(),
        };
        write!(f, "{} / {}", text(self.control), text(self.links))
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.0} + {:.0} / {:.0} + {:.0} kB ({:.1} kB/s; {:.1})",
            self.messages,
            self.probes,
            self.message_bytes / 1e3,
            self.probe_bytes / 1e3,
            (self.message_bytes + self.probe_bytes) / 60e3,
            (self.most + self.probe_bytes) / 60e3,
        )
    }
}

/// The table header in Markdown.
pub const HEAD: &str = "\
| nodes | one joins: known / linked | at rest, per node and minute: messages + probes / their bytes (per second; busiest \
node) | the same, 1 % restart each minute | memory per node | halves meet: known / linked | a tenth is lost: \
known / unlinked |
| --- | --- | --- | --- | --- | --- | --- |";

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn text<T: fmt::Display>(measured: &Option<T>) -> String {
            let text = measured.as_ref().map(T::to_string);
            text.unwrap_or_else(|| "not measured".to_owned())
        }
        write!(
            f,
            "| {} | {} | {} | {} | {:.1} MB | {} | {} |",
            self.nodes,
            text(&self.join),
            text(&self.rest),
            text(&self.churn),
            self.memory as f64 / 1e6,
            text(&self.heal),
            text(&self.loss)
        )
    }
}
