//! The cluster of a case: three nodes with two pods each.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{self};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use control::{Client, Encapsulation, Fault, Health, NextHop, PeerStatus, Status};
use lab::inside::shell;
use lab::interrupt::Interrupt;
use lab::layout::{Families, Layout};
use lab::policies::PolicyFile;
pub(crate) use lab::probe::PATIENCE;
use lab::progress::Progress;
use lab::world::{Node, Pod, World, WorldOptions};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use node::kernel_path::Reason;

use crate::case::Case;
use crate::line::Line;
use crate::underlay::{Shape, switch};
use crate::values::{Carrier, OLD_PEER, UPDATE, old_executable};

/// The nodes, as indexes. The third one is also the relay.
pub(crate) const THIRD: usize = 0;
pub(crate) const CLIENTS: usize = 1;
pub(crate) const SERVERS: usize = 2;

const POLL: Duration = Duration::from_millis(200);
/// Seconds for which the routers are watched on a disturbed line.
const LOOKS: usize = 20;

/// Only the client reaches the server.
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: server, namespace: lab}
spec:
  podSelector: {matchLabels: {name: node3-pod1}}
  ingress: [{from: [{podSelector: {matchLabels: {name: node2-pod1}}}]}]
";

/// A new namespace inherits these from the machine, or has br_netfilter on.
pub(crate) const CLEAN: &str = "sysctl -qe net.ipv4.ip_forward=0 \
    net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0 net.ipv4.conf.eth0.rp_filter=0 \
    net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0";

pub(crate) struct Cluster {
    pub(crate) case: Case,
    pub(crate) world: World,
    /// The executable with which each node's router starts.
    pub(crate) executables: [PathBuf; 3],
    /// The further arguments of each node's router, from its next start on.
    pub(crate) further: [Vec<OsString>; 3],
    /// The executable under test.
    pub(crate) tested: PathBuf,
    /// Whether routers start with encryption.
    pub(crate) encrypts: bool,
    /// The cable of the servers' node, unless it is perfect.
    pub(crate) line: Option<Line>,
}

impl Cluster {
    pub(crate) fn build(case: Case) -> Result<Self> {
        Self::build_with(case, arguments(case, case.begins_encrypted()))
    }

    /// Like [`Self::build`], with other arguments for the routers' first start.
    pub(crate) fn build_with(case: Case, router_args: Vec<OsString>) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let weft = env::var_os("WEFT_TEST_EXECUTABLE");
        let tested = PathBuf::from(weft.unwrap_or_else(|| env!("CARGO_BIN_EXE_weft").into()));
        let weft = match case.event.name == UPDATE.name {
            true => old_executable()?,
            false => tested.clone(),
        };
        let options = WorldOptions {
            layout: Layout {
                name: format!("wm{}x{}", process::id(), NEXT.fetch_add(1, Relaxed)),
                nodes: 3,
                pods: 2,
                underlay_mtu: case.underlay.mtu(),
                underlay: match case.settings.dual {
                    true => Families::Dual,
                    false => Families::Ipv4,
                },
            },
            weft: weft.clone(),
            cni: None,
            detached: false,
            supervised: case.is_supervised(),
            policies: case.settings.guarded.then(policy).transpose()?,
            encrypted: case.has_password(),
            router_args,
        };
        let mut line = None;
        let prepare = |world: &World| {
            line = case.underlay.build(world)?;
            let network = [case.path.network, case.host.network].join("\n");
            shell(&switch(world)?, &network)?;
            let script = [CLEAN, case.host.nodes].join("\n");
            let mut nodes = world.nodes.iter();
            nodes.try_for_each(|node| shell(&node.netns, &script).map(drop))
        };
        let (interrupt, mut progress) = (Interrupt::default(), Progress::silent());
        let mut cluster = Self {
            case,
            world: World::build_on(&options, prepare, &interrupt, &mut progress)?,
            executables: [weft.clone(), weft.clone(), weft],
            further: Default::default(),
            tested,
            encrypts: case.begins_encrypted(),
            line,
        };
        if case.event.name == OLD_PEER.name {
            cluster.executables[SERVERS] = old_executable()?;
            cluster.restart(SERVERS, Signal::SIGTERM, Duration::ZERO)?;
        }
        Ok(cluster)
    }

    /// The pod that the policy allows.
    pub(crate) fn client(&self) -> &Pod {
        &self.world.pods[2 * CLIENTS]
    }

    /// The pod beside the client that the policy denies.
    pub(crate) fn stranger(&self) -> &Pod {
        &self.world.pods[2 * CLIENTS + 1]
    }

    /// The pod that the policy isolates.
    pub(crate) fn server(&self) -> &Pod {
        &self.world.pods[2 * SERVERS]
    }

    /// The pod beside the server that no policy isolates.
    pub(crate) fn open(&self) -> &Pod {
        &self.world.pods[2 * SERVERS + 1]
    }

    /// A pod on the third node.
    pub(crate) fn standby(&self) -> &Pod {
        &self.world.pods[2 * THIRD]
    }

    /// The pods' families, as indexes into [`Pod::addresses`].
    pub(crate) fn families(&self) -> std::ops::Range<usize> {
        0..1 + usize::from(self.case.settings.dual)
    }

    /// What has to carry packets between clients and servers.
    pub(crate) fn carrier(&self) -> Carrier {
        self.case.carrier(self.encrypts)
    }

    /// Starts a router that has ended.
    pub(crate) fn start(&mut self, node: usize) -> Result<()> {
        let arguments = [
            arguments(self.case, self.encrypts),
            self.further[node].clone(),
        ]
        .concat();
        self.world
            .start_router_as(node, &self.executables[node], arguments)
    }

    /// Ends a router, starts it again after `away`, and waits for the path.
    pub(crate) fn restart(&mut self, node: usize, signal: Signal, away: Duration) -> Result<()> {
        self.world.end_router(node, signal)?;
        if signal == Signal::SIGTERM {
            wait(|| self.check_missed(node))?;
        }
        thread::sleep(away);
        self.start(node)?;
        self.settle()
    }

    /// Checks that the others list a stopped node, and without a link.
    fn check_missed(&self, node: usize) -> Result<()> {
        let name = &self.world.nodes[node].layout.name;
        let is_missed = |peer: &PeerStatus| peer.name == *name && !peer.state.is_open();
        for other in self
            .world
            .nodes
            .iter()
            .filter(|one| one.layout.name != *name)
        {
            let peers = status(other)?.peers;
            ensure!(
                peers.iter().any(is_missed),
                "{name} is not missed: {peers:?}"
            );
        }
        Ok(())
    }

    /// Like [`Self::replace_router`], and waits for the path.
    pub(crate) fn hand_over(
        &self,
        node: usize,
        of: fn(&Node) -> Option<u32>,
        signal: Signal,
    ) -> Result<()> {
        self.replace_router(node, of, signal)?;
        wait(|| self.check_status())
    }

    /// Signals a router or its supervisor, and waits for the next router.
    pub(crate) fn replace_router(
        &self,
        node: usize,
        of: fn(&Node) -> Option<u32>,
        signal: Signal,
    ) -> Result<()> {
        let node = &self.world.nodes[node];
        let (before, pid) = (node.supervised_pid(), of(node).context("no router")?);
        kill(Pid::from_raw(pid.try_into()?), signal)?;
        wait(|| {
            let is_new = node.supervised_pid().is_some_and(|now| Some(now) != before);
            ensure!(is_new, "{} has no new router", node.layout.name);
            Ok(())
        })
    }

    /// Signals a router and its supervisor.
    pub(crate) fn signal(&self, node: usize, signal: Signal) -> Result<()> {
        let group = self.world.nodes[node].router_pid().context("no router")?;
        Ok(killpg(Pid::from_raw(group.try_into()?), signal)?)
    }

    /// Waits until [`Self::check_status`] passes, and the shortcut is ready.
    pub(crate) fn settle(&self) -> Result<()> {
        wait(|| self.check_status())?;
        if !self.case.path.shortcut.is_awaited() {
            return Ok(());
        }
        // Before Linux 6.6, a node's first direct route adds a qdisc to its NIC, which drops packets.
        // With the servers behind a gateway, that is the clients' route to the third node.
        if self.case.has_routes() && self.case.underlay.shape == Shape::Gateway && !self.encrypts {
            wait(|| {
                let peers = self.linked(CLIENTS)?.peers.into_iter();
                let mut hops = peers.filter_map(|peer| peer.kernel?.next_hop);
                ensure!(hops.any(|hop| hop == NextHop::Direct), "no direct route");
                Ok(())
            })?;
        }
        self.world.start_shortcut(&Interrupt::default())
    }

    /// No node may call a working network bad.
    pub(crate) fn check_health(&self) -> Result<()> {
        let mut faults = self.faults()?;
        faults.retain(|fault| fault.health == Health::Bad);
        ensure!(faults.is_empty(), "weft status says {faults:?}");
        Ok(())
    }

    /// Disturbs the line, and checks for a while that the routers keep their links, carriers and MTUs,
    /// and that none calls its health bad.
    pub(crate) fn disturb(&self) -> Result<()> {
        let Some(line) = &self.line else {
            return Ok(());
        };
        let look = || {
            self.check_status()?;
            self.check_health()?;
            let peers = self.linked(CLIENTS)?.peers.into_iter();
            let peers = peers.chain(self.linked(SERVERS)?.peers);
            let far_ends = peers.filter(|peer| peer.name != self.world.nodes[THIRD].layout.name);
            Ok(far_ends.map(|peer| peer.mtu).collect::<Vec<_>>())
        };
        let before = wait(look)?;
        line.disturb();
        for _ in 0..LOOKS {
            thread::sleep(Duration::from_secs(1));
            let now = look()?;
            let is_kept = now.iter().min() >= before.iter().min();
            ensure!(is_kept, "the link's MTU falls from {before:?} to {now:?}");
        }
        Ok(())
    }

    /// A node's status. Fails unless it is ready and has all links.
    pub(crate) fn linked(&self, node: usize) -> Result<Status> {
        let node = &self.world.nodes[node];
        let (name, status) = (&node.layout.name, status(node)?);
        ensure!(status.ipam.ready, "{name} is not ready");
        let open = status.peers.iter().filter(|peer| peer.state.is_open());
        ensure!(open.count() == 2, "{name} lacks a link: {:?}", status.peers);
        Ok(status)
    }

    /// Checks that all nodes have all links, and that clients' and servers' nodes report the carrier.
    pub(crate) fn check_status(&self) -> Result<()> {
        let nodes = &self.world.nodes;
        for (index, node) in nodes.iter().enumerate() {
            let (name, status) = (&node.layout.name, self.linked(index)?);
            let is_far_end = |peer: &&PeerStatus| peer.name != nodes[THIRD].layout.name;
            let Some(peer) = status.peers.iter().find(is_far_end) else {
                continue;
            };
            let paths = [&peer.kernel, &peer.kernel_ipv6];
            for kernel in self.families().map(|family| paths[family].as_ref()) {
                let carrier = match kernel.and_then(|kernel| kernel.next_hop) {
                    Some(NextHop::Direct) => Carrier::Routes,
                    Some(NextHop::Vxlan) => Carrier::Vxlan,
                    None if peer.via.is_some() => Carrier::Relay,
                    None if status.overlay.encrypted => Carrier::Encrypted,
                    None => Carrier::Router,
                };
                let is_best = carrier != Carrier::Router
                    || peer.encapsulation == Encapsulation::Vxlan
                    || self.case.underlay.shape == Shape::Nat;
                ensure!(
                    index == THIRD || carrier == self.carrier() && is_best,
                    "{name} reports {carrier:?} instead of {:?}: {kernel:?}, link {:?}",
                    self.carrier(),
                    peer.encapsulation
                );
            }
        }
        Ok(())
    }

    /// Checks that no kernel path between the clients' and the servers' nodes awaits a verdict.
    pub(crate) fn check_trials_are_over(&self) -> Result<()> {
        for (here, there) in [(CLIENTS, SERVERS), (SERVERS, CLIENTS)] {
            let (name, peers) = (
                &self.world.nodes[there].layout.name,
                self.linked(here)?.peers,
            );
            let peers = peers.into_iter().filter(|peer| peer.name == *name);
            let untested = Reason::Untested.describe(&name.parse()?);
            for path in peers
                .flat_map(|peer| [peer.kernel, peer.kernel_ipv6])
                .flatten()
            {
                let is_untested = |why: &String| why.contains(&untested);
                ensure!(!path.reason.iter().any(is_untested), "to {name}: {path:?}");
            }
        }
        Ok(())
    }

    /// What `weft status` shows on all nodes. Empty if their health is good.
    pub(crate) fn faults(&self) -> Result<Vec<Fault>> {
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let mut faults = Vec::new();
        for node in &self.world.nodes {
            faults.extend(status(node)?.faults(now));
        }
        Ok(faults)
    }
}

fn policy() -> Result<PolicyFile> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("server.yaml"), POLICY)?;
    PolicyFile::read(&[dir.path()])
}

/// The router's arguments. The world adds the password and the policies, which turn the guard on.
fn arguments(case: Case, encrypts: bool) -> Vec<OsString> {
    let mut arguments = vec!["--docker", "off", "--datapath", case.path.datapath];
    if let Some(setting) = case.path.shortcut.setting() {
        arguments.extend(["--shortcut", setting]);
    }
    if case.settings.dual {
        arguments.extend(["--range", "dual"]);
    }
    if case.has_password() && !encrypts {
        arguments.extend(["--encryption", "off"]);
    }
    arguments.into_iter().map(OsString::from).collect()
}

/// A router's status. [`Node::status`] gives up too soon for a busy machine.
pub(crate) fn status(node: &Node) -> Result<Status> {
    Ok(Client::new(&node.layout.socket, PATIENCE).status()?)
}

/// A pod's address of a family.
pub(crate) fn address(pod: &Pod, family: usize) -> IpAddr {
    pod.addresses().nth(family).expect("the pod has the family")
}

/// Waits until a check passes. Returns its last error after [`PATIENCE`].
pub(crate) fn wait<T>(check: impl FnMut() -> Result<T>) -> Result<T> {
    wait_at_most(PATIENCE, check)
}

pub(crate) fn wait_at_most<T>(limit: Duration, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let end = Instant::now() + limit;
    loop {
        match check() {
            Err(_) if Instant::now() < end => thread::sleep(POLL),
            result => return result.with_context(|| format!("after {limit:?}")),
        }
    }
}
