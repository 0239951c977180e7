//! A cluster with kernel paths, traffic and a changing network, and its checks.

use std::collections::BTreeMap;
use std::time::Duration;

use sim::{Cluster, Path, Rule};
use wire::NextHop;

pub(super) const S: fn(u64) -> Duration = Duration::from_secs;
pub(super) const MS: fn(u64) -> Duration = Duration::from_millis;
/// Interval between the frames of a busy pair.
const FRAME_INTERVAL: Duration = Duration::from_millis(500);

/// The nodes and their settings.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setup {
    pub(super) nodes: usize,
    /// Makes the cluster a star.
    pub(super) hubs: Option<usize>,
    pub(super) datapath: NextHop,
    /// With a password and `--encryption off`, as in the manifest.
    pub(super) has_password: bool,
}

/// The state of the whole network.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Network {
    /// Lost packets in each direction, in percent.
    pub(super) loss: u64,
    /// The delay in each direction.
    pub(super) delay: Duration,
    /// The length to which the queue of node 0 builds up.
    pub(super) queue: Duration,
    /// Whether a firewall drops what kernels send, and passes what routers send.
    pub(super) is_filtered: bool,
    /// Whether node 0 talks to all its peers. One node in twenty always does.
    pub(super) is_flooded: bool,
}

/// A lasting property of the network between one node and all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Defect {
    /// Full-size packets are dropped.
    SmallMtu,
    /// The packets of one kernel path are dropped.
    Blocks(NextHop),
}

pub(super) struct World<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) setup: Setup,
    network: Network,
    defects: BTreeMap<usize, Defect>,
    next_frames: Duration,
}

impl<'a> World<'a> {
    /// Starts all routers.
    pub(super) fn start(cluster: &'a mut Cluster, setup: Setup) -> Self {
        cluster.datapath = Some(setup.datapath);
        cluster.password = setup.has_password.then_some(1);
        cluster.is_encryption_off = true;
        cluster.budget.steps *= 1 + setup.nodes as u64 / 1000;
        let machines = cluster.add(setup.nodes);
        match setup.hubs {
            Some(hubs) => cluster.make_star(hubs),
            None => (1..setup.nodes).for_each(|number| cluster.target(number, 0)),
        }
        machines.for_each(|number| cluster.start(number));
        Self {
            cluster,
            setup,
            network: Network::default(),
            defects: BTreeMap::new(),
            next_frames: Duration::ZERO,
        }
    }

    /// Gives every fifth node a defect.
    pub(super) fn add_defects(&mut self) {
        let kinds = [
            Defect::SmallMtu,
            Defect::Blocks(NextHop::Vxlan),
            Defect::Blocks(NextHop::Direct),
        ];
        let kinds = kinds.into_iter().cycle().skip(self.cluster.below(3));
        self.defects = (3..self.setup.nodes).step_by(5).zip(kinds).collect();
        self.set(self.network);
    }

    pub(super) fn set(&mut self, network: Network) {
        self.network = network;
        self.cluster.heal();
        self.cluster.note(|| format!("{network:?}"));
        self.cluster.congest(0, network.queue);
        self.cluster.everywhere(|rule| {
            (rule.lost, rule.delay) = (network.loss * 10, network.delay);
            rule.tcp = network.loss < 100;
            (rule.kernel_vxlan, rule.routed) = (!network.is_filtered, !network.is_filtered);
        });
        for (number, defect) in &self.defects {
            let apply = |rule: &mut Rule| match defect {
                Defect::SmallMtu => rule.mtu = 1300,
                Defect::Blocks(NextHop::Vxlan) => rule.kernel_vxlan = false,
                Defect::Blocks(NextHop::Direct) => rule.routed = false,
            };
            for peer in self.cluster.peers_of(*number) {
                self.cluster.rule(*number, peer, apply);
            }
        }
    }

    /// Lets time pass while pods send.
    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.cluster.now() + time;
        while let now = self.cluster.now()
            && now < end
        {
            if now >= self.next_frames {
                self.next_frames = now + FRAME_INTERVAL;
                self.send_frames();
            }
            self.cluster.run_for(end.min(self.next_frames) - now);
        }
    }

    fn is_busy(&self, a: usize, b: usize) -> bool {
        (self.network.is_flooded && a.min(b) == 0) || a.max(b) % 20 == 2
    }

    fn send_frames(&mut self) {
        let expired = self.cluster.now().saturating_sub(S(10));
        self.cluster.frames.forget_before(expired);
        for from in 0..self.setup.nodes {
            for to in self.cluster.peers_of(from) {
                if self.is_busy(from, to) {
                    self.cluster.unicast(from, to);
                }
            }
        }
    }

    pub(super) fn run(&mut self, network: Network, time: Duration) {
        self.set(network);
        self.run_for(time);
    }

    /// All paths that the settings allow.
    pub(super) fn paths(&self) -> impl Iterator<Item = Path> {
        let hops: &[_] = match self.setup.datapath {
            NextHop::Vxlan => &[NextHop::Vxlan],
            NextHop::Direct => &[NextHop::Vxlan, NextHop::Direct],
        };
        (0..self.setup.nodes).flat_map(move |from| {
            let peers = self.cluster.peers_of(from);
            peers.flat_map(move |to| hops.iter().map(move |&hop| Path { hop, from, to }))
        })
    }

    pub(super) fn uses(&self, Path { hop, from, to }: Path) -> bool {
        self.cluster.uses(hop, from, to)
    }

    fn is_possible(&self, Path { hop, from, to }: Path) -> bool {
        let mut defects = [from, to]
            .into_iter()
            .filter_map(|at| self.defects.get(&at));
        !defects.any(|defect| [Defect::SmallMtu, Defect::Blocks(hop)].contains(defect))
    }

    /// Checks that both ends use each possible path, and no other.
    pub(super) fn check_paths(&self) -> Result<(), String> {
        match self
            .paths()
            .find(|path| self.uses(*path) != self.is_possible(*path))
        {
            Some(path) => Err(self.complaint("is not as the network allows", path)),
            None => self.check_invariants(),
        }
    }

    pub(super) fn check_no_paths(&self) -> Result<(), String> {
        match self.paths().find(|path| self.uses(*path)) {
            Some(path) => Err(self.complaint("has not ended", path)),
            None => self.check_invariants(),
        }
    }

    /// Waits until [`Self::check_paths`] passes.
    pub(super) fn await_paths(&mut self, limit: Duration) -> Result<(), String> {
        let end = self.cluster.now() + limit;
        while self.cluster.now() < end && self.check_paths().is_err() {
            self.check_invariants()?;
            self.run_for(FRAME_INTERVAL);
        }
        self.check_paths()
    }

    /// Lets time pass, and checks that no path has ended since `start`.
    pub(super) fn keep_paths(&mut self, start: Duration, time: Duration) -> Result<(), String> {
        let end = self.cluster.now() + time;
        while let now = self.cluster.now()
            && now < end
        {
            self.run_for(S(1).min(end - now));
            let mut ended = self.cluster.path_log.ended.iter();
            if let Some((path, _)) = ended.find(|(_, at)| **at >= start) {
                return Err(self.complaint("has ended", *path));
            }
        }
        self.check_invariants()
    }

    /// Checks that no direct route with traffic has gone without a probe for this long.
    pub(super) fn check_probe_pauses(&self, limit: Duration) -> Result<(), String> {
        let routes = self.paths().filter(|path| path.hop == NextHop::Direct);
        for path in routes.filter(|path| self.uses(*path) && self.is_busy(path.from, path.to)) {
            let times = self
                .cluster
                .path_log
                .probes
                .get(&path)
                .copied()
                .unwrap_or_default();
            let pause = times.longest_pause.max(self.cluster.now() - times.last);
            if pause > limit {
                return Err(self.complaint(&format!("had no probe for {pause:?}"), path));
            }
        }
        Ok(())
    }

    /// I8: status names the paths that the kernels use, once they are steady.
    pub(super) fn check_status(&self) -> Result<(), String> {
        let shown = |path: &Path| self.cluster.path_view(path.hop, path.from, path.to)?.hop;
        match self
            .paths()
            .find(|path| shown(path).is_some() != self.uses(*path))
        {
            Some(path) => Err(self.complaint("is not as status says", path)),
            None => Ok(()),
        }
    }

    fn check_invariants(&self) -> Result<(), String> {
        match &self.cluster.path_log.false_blame {
            Some(blame) => Err(format!("{blame}, in {:?}", self.setup)),
            None => self.cluster.frames.check(),
        }
    }

    pub(super) fn complaint(&self, text: &str, path: Path) -> String {
        let reason = |from, to| self.cluster.path_view(path.hop, from, to)?.reason.clone();
        format!(
            "{path:?} {text}. The two ends report the reasons {:?} and {:?}, at {:?} in {:?} and {:?}",
            reason(path.from, path.to),
            reason(path.to, path.from),
            self.cluster.now(),
            self.setup,
            self.network
        )
    }
}
