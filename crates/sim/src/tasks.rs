//! A router's tasks for the kernel paths. They perform the actions of the real controllers.

mod direct;
mod vxlan;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use node::kernel_path::KernelPathView;
use wire::{NextHop, PeerId};

use crate::Cluster;
use crate::cluster::Event;
pub(crate) use direct::ENDPOINT_CHANNEL;

/// Longest time for a change of the kernel.
const MAX_INSTALL_TIME: Duration = Duration::from_millis(60);
/// Longest time from a router's start to that of a task.
const MAX_START_TIME: Duration = Duration::from_millis(200);
/// Time from an event to the task's reaction. Further events join it meanwhile.
const WAKE_LATENCY: Duration = Duration::from_millis(1);
/// Interval at which the task of a stopped process is tried again.
const STOPPED_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(crate) struct Tasks {
    vxlan: Option<Box<vxlan::Task>>,
    direct: Option<Box<direct::Task>>,
    timers: BTreeMap<NextHop, Timer>,
    /// The last published views.
    pub(crate) views: BTreeMap<NextHop, BTreeMap<PeerId, KernelPathView>>,
    /// The peers to which this router's links have sent a probe.
    pub(crate) probed: BTreeSet<PeerId>,
}

/// When a task runs next.
#[derive(Debug, Clone, Copy)]
enum Timer {
    /// It sleeps until then, or until an event.
    Idle(Duration),
    /// It waits for the kernel until then, and so do its events.
    Blocked(Duration),
}

impl Timer {
    const fn due(self) -> Duration {
        let (Self::Idle(due) | Self::Blocked(due)) = self;
        due
    }
}

impl Tasks {
    pub(crate) fn note_link_probe(&mut self, id: PeerId) {
        if self.vxlan.is_some() {
            self.probed.insert(id);
        }
    }
}

impl Cluster {
    pub(crate) fn start_tasks(&mut self, number: usize) {
        let Some(datapath) = self.datapath else {
            return;
        };
        let started = self.now + self.rng.up_to(MAX_START_TIME);
        let node = &mut self.nodes[number];
        node.tasks.vxlan = Some(vxlan::Task::adopt(node, started).into());
        if datapath == NextHop::Direct {
            let nonce = u32::try_from(self.rng.below(1 << 32)).expect("32 bits");
            node.tasks.direct = Some(direct::Task::adopt(number, node, nonce, started).into());
            self.set_timer(number, NextHop::Direct, Timer::Blocked(started));
        }
        self.set_timer(number, NextHop::Vxlan, Timer::Blocked(started));
    }

    pub(crate) fn run_task(&mut self, number: usize, hop: NextHop) {
        let node = &self.nodes[number];
        // An earlier timer or a restart has replaced this one.
        if node.tasks.timers.get(&hop).map(|timer| timer.due()) != Some(self.now) {
            return;
        }
        let timer = match hop {
            _ if node.stopped => Timer::Blocked(self.now + STOPPED_POLL_INTERVAL),
            NextHop::Vxlan => self.run_vxlan(number),
            NextHop::Direct => self.run_direct(number),
        };
        self.set_timer(number, hop, timer);
    }

    fn set_timer(&mut self, number: usize, hop: NextHop, timer: Timer) {
        self.nodes[number].tasks.timers.insert(hop, timer);
        self.schedule(timer.due(), Event::Task { node: number, hop });
    }

    fn wake_task(&mut self, number: usize, hop: NextHop) {
        let soon = self.now + WAKE_LATENCY;
        if matches!(self.nodes[number].tasks.timers[&hop], Timer::Idle(due) if due > soon) {
            self.set_timer(number, hop, Timer::Idle(soon));
        }
    }

    fn wait_for_kernel(&mut self) -> Timer {
        Timer::Blocked(self.now + self.rng.up_to(MAX_INSTALL_TIME))
    }

    fn sleep_until(&self, due: Duration, has_events: bool) -> Timer {
        Timer::Idle(if has_events {
            self.now
        } else {
            due.max(self.now)
        })
    }
}
