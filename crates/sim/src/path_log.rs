//! Records what happens to kernel paths, and compares the routers' reasons with it.

use std::collections::BTreeMap;
use std::time::Duration;

use node::kernel_path::{KernelPathView, Reason};
use wire::{NextHop, PeerId};

use crate::Cluster;

/// A path that comes into use forgets older losses. Newer ones may be of its current round.
const MAX_ROUND_TIME: Duration = Duration::from_secs(10);

/// The history of all kernel paths.
#[derive(Debug, Default)]
pub struct PathLog {
    /// When a kernel has last stopped using each path.
    pub ended: BTreeMap<Path, Duration>,
    /// The first reason that a router has published without evidence.
    pub false_blame: Option<String>,
    /// The probes of each direct route.
    pub probes: BTreeMap<Path, ProbeTimes>,
    /// When each path has last lost a packet, in either direction.
    losses: BTreeMap<Path, Duration>,
}

/// When a path was probed.
#[derive(Debug, Clone, Copy, Default)]
pub struct ProbeTimes {
    /// The time of the last probe.
    pub last: Duration,
    /// The longest pause between two probes of one router.
    pub longest_pause: Duration,
}

/// One direction of a kernel path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path {
    /// The kind of path.
    pub hop: NextHop,
    /// The kernel's machine.
    pub from: usize,
    /// The peer's machine.
    pub to: usize,
}

impl PathLog {
    pub(crate) fn note_loss(&mut self, hop: NextHop, a: usize, b: usize, now: Duration) {
        for (from, to) in [(a, b), (b, a)] {
            self.losses.insert(Path { hop, from, to }, now);
        }
    }

    /// `started` is the start of the sender's router.
    pub(crate) fn note_probe(&mut self, path: Path, started: Duration, now: Duration) {
        let times = self.probes.entry(path).or_default();
        if times.last > started {
            times.longest_pause = times.longest_pause.max(now - times.last);
        }
        times.last = now;
    }
}

impl Cluster {
    /// A path as `weft status` would show it.
    pub fn path_view(&self, hop: NextHop, from: usize, to: usize) -> Option<&KernelPathView> {
        let views = self.nodes[from].tasks.views.get(&hop)?;
        views.get(&self.nodes[to].hello.id)
    }

    pub(crate) fn path_changed(&mut self, hop: NextHop, from: usize, to: usize) {
        let is_used = self.uses(hop, from, to);
        self.note(|| format!("{from}: {hop:?} path to {to} is used: {is_used}"));
        let path = Path { hop, from, to };
        let (log, now) = (&mut self.path_log, self.now);
        if !is_used {
            log.ended.insert(path, now);
        } else if log
            .losses
            .get(&path)
            .is_some_and(|at| *at + MAX_ROUND_TIME < now)
        {
            log.losses.remove(&path);
        }
    }

    pub(crate) fn publish(
        &mut self,
        from: usize,
        hop: NextHop,
        views: BTreeMap<PeerId, KernelPathView>,
    ) {
        for (id, view) in &views {
            let Some(reason) = &view.reason else {
                continue;
            };
            let to = self.identities[id];
            if self
                .path_view(hop, from, to)
                .is_some_and(|last| last.reason == view.reason)
            {
                continue;
            }
            let text = || format!("{from}: {hop:?} path to {to} has the reason {reason:?}");
            self.note(text);
            let has_evidence = match reason {
                Reason::NoLink => {
                    let node = &self.nodes[from];
                    node.tasks.probed.contains(id) || !node.reachable.contains_key(id)
                }
                Reason::NoAnswer(_) | Reason::Failed(_) => {
                    self.path_log.losses.contains_key(&Path { hop, from, to })
                }
                _ => true,
            };
            if !has_evidence {
                let blame = format!("{} without evidence, at {:?}", text(), self.now);
                self.path_log.false_blame.get_or_insert(blame);
            }
        }
        self.nodes[from].tasks.views.insert(hop, views);
    }
}
