//! Records what happens to kernel paths, and compares the routers' reasons with it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use node::kernel_path::{KernelPathView, Reason};
use wire::{NextHop, PeerId};

use crate::Cluster;

/// The history of all kernel paths.
#[derive(Debug, Default)]
pub struct PathLog {
    /// The paths that kernels have stopped using, oldest first.
    pub ended: Vec<EndedPath>,
    /// The first reason that a router has published without evidence.
    pub false_blame: Option<String>,
    /// The longest pause between one router's probes of each direct route, by sender and receiver.
    pub probe_pauses: BTreeMap<(usize, usize), Duration>,
    /// The paths that have lost a packet in either direction.
    lossy: BTreeSet<(NextHop, usize, usize)>,
}

/// A path that a kernel has stopped using.
#[derive(Debug, Clone, Copy)]
pub struct EndedPath {
    /// The time.
    pub at: Duration,
    /// The kind of path.
    pub hop: NextHop,
    /// The kernel's machine.
    pub from: usize,
    /// The peer's machine.
    pub to: usize,
}

impl PathLog {
    pub(crate) fn note_loss(&mut self, hop: NextHop, a: usize, b: usize) {
        self.lossy.extend([(hop, a, b), (hop, b, a)]);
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
        if !is_used {
            let at = self.now;
            self.path_log.ended.push(EndedPath { at, hop, from, to });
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
                    self.path_log.lossy.contains(&(hop, from, to))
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
