//! A cluster on one machine. Nodes and pods are network namespaces, connected like real ones.
//!
//! ```text
//!   weft-lab-node1-pod1   weft-lab-node1-pod2         weft-lab-node2-pod1   ..
//!        eth0 \              / eth0                        eth0 |
//!      veth by weft-cni    veth by weft-cni              veth by weft-cni
//!          ┌───\────────────/────────┐               ┌──────────|───────────┐
//!          │   bridge weft           │               │     bridge weft      │
//!          │   TAP weft-tap          │               │     TAP weft-tap     │
//!          │   weft run --name node1 │               │     weft run ..      │
//!          │   eth0 10.99.0.1        │               │     eth0 10.99.0.2   │
//!          └────────|────────────────┘               └──────────|───────────┘
//!               weft-lab-node1                             weft-lab-node2
//!          ┌────────|───────────────────────────────────────────|───────────┐
//!          │      node1             bridge underlay           node2         │
//!          └────────────────────────────────────────────────────────────────┘
//!                                  weft-lab-underlay
//! ```
//!
//! Nothing is created in the caller's network namespace. A world that is not detached ends with its
//! owner, by [`World::destroy`] or on drop. If the owner is killed, the routers stop by themselves,
//! because only the owner has the other end of their standard input.

mod faults;
mod shortcut;

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use control::{Client, Status};
use hostnet::errors::ResultExt as _;
use hostnet::link::{BridgeOptions, VethRequest};
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use ipnet::IpNet;
use wire::{Mac, NextHop};

use super::cleanup::{Leftovers, counted};
use super::interrupt::Interrupt;
use super::layout::{self, IFNAME, Layout, NodeLayout, PodLayout, UNDERLAY_BRIDGE};
use super::plugin::Plugin;
use super::policies::{self, Identity, PolicyFile};
use super::preflight;
use super::probe::PATIENCE;
use super::process::ProcessId;
use super::progress::Progress;
use super::router::{self, Launch, POLL};
use super::state::{LabState, PodState};
pub use shortcut::{WARM_UP_PACKETS, has_program, warm_up};

/// Longest wait for the kernel to carry pods' packets. It usually takes 4 seconds.
const SETTLE_PATIENCE: Duration = Duration::from_secs(10);
/// Longest wait for the first router before the others are started.
const START_PATIENCE: Duration = Duration::from_secs(2);
/// Time limit for requests of `weft lab`, whose user waits. The API has the same limit.
const REQUEST: Duration = Duration::from_secs(10);
const SETTLE_POLL: Duration = Duration::from_millis(100);
/// The underlay is a bridge that only the lab uses, so the password need not be secret.
const PASSWORD: &[u8] = b"the password of a lab\n";

/// Options for building a world.
#[derive(Debug, Clone)]
pub struct WorldOptions {
    /// Its size and names.
    pub layout: Layout,
    /// Path of `weft`.
    pub weft: PathBuf,
    /// Path of the plugin; `None` to execute `weft` as `weft-cni`.
    pub cni: Option<PathBuf>,
    /// Whether the world outlives its owner.
    pub detached: bool,
    /// Whether the routers have supervisors. Those of a detached world always have. Only routers
    /// without one end when their owner is killed.
    pub supervised: bool,
    /// Network policies, and the pods that they are about.
    pub policies: Option<PolicyFile>,
    /// Whether the routers have a password, and so encrypt pods' frames.
    pub encrypted: bool,
    /// Additional arguments for the routers.
    pub router_args: Vec<OsString>,
}

/// A running cluster.
#[derive(Debug)]
pub struct World {
    /// The nodes, in order.
    pub nodes: Vec<Node>,
    /// The pods of all nodes, in the order of the nodes.
    pub pods: Vec<Pod>,
    state: LabState,
    plugin: Plugin,
    /// The options, if this process built the world.
    options: Option<WorldOptions>,
    /// Whether dropping this removes the world, unless it is detached.
    owned: bool,
}

/// A node: a namespace with a router and an interface on the underlay.
#[derive(Debug)]
pub struct Node {
    /// Its names and addresses.
    pub layout: NodeLayout,
    /// Its network namespace.
    pub netns: NetNs,
    /// The router, if this process started it.
    router: Option<Child>,
}

/// A pod: a namespace that `weft-cni` attached to its node.
#[derive(Debug)]
pub struct Pod {
    /// Its names.
    pub layout: PodLayout,
    /// Who it is for network policies.
    pub identity: Identity,
    /// Its network namespace.
    pub netns: NetNs,
    /// Its address with the prefix length of the overlay's range.
    pub address: IpNet,
    /// Its address of the other family, if it has both.
    pub second_address: Option<IpNet>,
    /// Next hop of its default route.
    pub gateway: Option<IpAddr>,
    /// The MAC address of its interface.
    pub mac: Mac,
}

impl Pod {
    /// Its addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let both = [self.address].into_iter().chain(self.second_address);
        both.map(|address| address.addr())
    }
}

impl World {
    /// Builds a world, and waits until all routers are connected and all pods attached. After a
    /// failure, everything is removed, and the error contains the ends of the routers' logs.
    ///
    /// The caller holds the [`LabLock`](super::state::LabLock) for this name, and has removed the
    /// remains of earlier worlds.
    pub fn build(
        options: &WorldOptions,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> anyhow::Result<Self> {
        Self::build_on(options, |_| Ok(()), interrupt, progress)
    }

    /// Like [`World::build`]. `prepare` configures the nodes and the underlay before any router
    /// starts.
    pub fn build_on(
        options: &WorldOptions,
        prepare: impl FnOnce(&Self) -> anyhow::Result<()>,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> anyhow::Result<Self> {
        preflight::check_size(&options.layout)?;
        let mut world = Self {
            nodes: Vec::new(),
            pods: Vec::new(),
            state: LabState {
                layout: options.layout.clone(),
                detached: options.detached,
                has_policies: options.policies.is_some(),
                ready: false,
                routers: Vec::new(),
                pods: Vec::new(),
            },
            plugin: Plugin::new(options.cni.as_deref(), &options.weft),
            options: Some(options.clone()),
            owned: true,
        };
        match world.construct(options, prepare, interrupt, progress) {
            Ok(()) => Ok(world),
            Err(error) => {
                let logs = if interrupt.check().is_err() {
                    String::new()
                } else {
                    world.log_tails()
                };
                progress.step("removing the lab");
                let removed = world.destroy();
                let error = if logs.is_empty() {
                    error
                } else {
                    anyhow!("{error:#}\n{logs}")
                };
                Err(match removed {
                    Ok(()) => error,
                    Err(left) => error.context(left),
                })
            }
        }
    }

    /// Waits until the kernel sends pods' packets between all nodes to this next hop. Gives up after
    /// a while, because other paths work too. An interrupt removes the world.
    pub fn settle(
        self,
        hop: NextHop,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> anyhow::Result<Self> {
        progress.step("waiting for the kernel's paths between the nodes");
        let takes = |peer: &control::PeerStatus| {
            let kernel = peer.kernel.as_ref();
            let mut both = kernel.into_iter().chain(&peer.kernel_ipv6);
            kernel.is_some() && both.all(|kernel| kernel.next_hop == Some(hop))
        };
        let is_settled = |node: &Node| {
            let status = node.client().status();
            status.is_ok_and(|status| status.peers.iter().all(takes))
        };
        let end = Instant::now() + SETTLE_PATIENCE;
        while !self.nodes.iter().all(is_settled) && Instant::now() < end {
            if let Err(interrupted) = interrupt.sleep(SETTLE_POLL) {
                self.destroy()?;
                return Err(interrupted.into());
            }
        }
        progress.finish();
        Ok(self)
    }

    /// Opens a world that another process has built.
    pub fn open(state: LabState, weft: &Path) -> anyhow::Result<Self> {
        let open = |name: &str| {
            NetNs::open(&NetNs::path(name))
                .with_context(|| format!("the namespace {name} of the lab is missing"))
        };
        let nodes = state
            .layout
            .nodes()
            .map(|layout| {
                Ok(Node {
                    netns: open(&layout.netns)?,
                    layout,
                    router: None,
                })
            })
            .collect::<anyhow::Result<_>>()?;
        let pods = state
            .layout
            .pods()
            .filter_map(|layout| {
                let pod = state.pods.iter().find(|pod| pod.name == layout.name)?;
                Some((layout, pod))
            })
            .map(|(layout, pod)| {
                Ok(Pod {
                    netns: open(&layout.netns)?,
                    identity: pod
                        .identity
                        .clone()
                        .unwrap_or_else(|| Identity::default_of(&layout)),
                    layout,
                    address: pod.address,
                    second_address: pod.second_address,
                    gateway: pod.gateway,
                    mac: pod.mac,
                })
            })
            .collect::<anyhow::Result<_>>()?;
        let plugin = Plugin::new(None, weft);
        Ok(Self {
            nodes,
            pods,
            state,
            plugin,
            options: None,
            owned: false,
        })
    }

    /// The size and names of the world.
    pub const fn layout(&self) -> &Layout {
        &self.state.layout
    }

    /// Whether it enforces network policies.
    pub const fn has_policies(&self) -> bool {
        self.state.has_policies
    }

    /// Whether the router that the lab started on this node still runs.
    pub(crate) fn has_running_router(&self, node: &Node) -> bool {
        let mut routers = self.state.routers.iter();
        routers.any(|(name, process)| *name == node.layout.name && process.is_alive())
    }

    /// The node of a pod.
    pub fn node_of(&self, pod: &Pod) -> &Node {
        &self.nodes[usize::from(pod.layout.node) - 1]
    }

    /// Detaches the pods, stops the routers and removes everything.
    pub fn destroy(mut self) -> anyhow::Result<()> {
        self.tear_down()
    }

    /// The end of each router's log, for error messages.
    pub fn log_tails(&self) -> String {
        let dirs = self.nodes.iter().map(|node| node.layout.dir.as_path());
        let tails: Vec<_> = dirs.filter_map(router::log_tail).collect();
        tails.join("\n")
    }

    fn construct(
        &mut self,
        options: &WorldOptions,
        prepare: impl FnOnce(&Self) -> anyhow::Result<()>,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> anyhow::Result<()> {
        let layout = &options.layout;
        fs::create_dir_all(layout.dir())
            .with_context(|| format!("cannot create {}", layout.dir().display()))?;
        self.save()?;
        if let Some(policies) = &options.policies {
            policies
                .write(layout)
                .context("cannot write the policies")?;
        }
        if options.encrypted {
            // Routers refuse a password file that other users can read.
            let mut file = OpenOptions::new();
            file.write(true).create_new(true).mode(0o600);
            file.open(layout.password())
                .and_then(|mut file| file.write_all(PASSWORD))
                .context("cannot write the password")?;
        }

        progress.step(format!(
            "creating {} on one network",
            counted(usize::from(layout.nodes), "node")
        ));
        self.make_nodes(layout, interrupt)?;
        prepare(self)?;

        progress.step("starting a router on each");
        for index in 0..self.nodes.len() {
            self.start_router(index, options)?;
            if index == 0 {
                // All others dial it. If it already listens, none has to retry.
                self.wait_answering(index, interrupt)?;
            }
        }

        progress.step("waiting for the routers to connect to each other");
        self.wait_joined(interrupt, progress)?;
        // Until then, a router tells the plugin to try again later.
        policies::enforcement::wait(self, interrupt, progress)?;

        let identity = |pod: &PodLayout| match &options.policies {
            Some(policies) => policies.identity(layout, pod),
            None => Some(Identity::default_of(pod)),
        };
        let pods = layout.pods();
        let pods: Vec<_> = pods
            .filter_map(|pod| Some((identity(&pod)?, pod)))
            .collect();
        progress.step(format!(
            "attaching {} with {}",
            counted(pods.len(), "pod"),
            self.plugin
        ));
        for (identity, pod) in pods {
            interrupt.check()?;
            progress.detail(&pod.name);
            self.attach(pod, identity)?;
        }
        self.state.ready = true;
        self.save()?;
        progress.finish();
        Ok(())
    }

    fn make_nodes(&mut self, layout: &Layout, interrupt: &Interrupt) -> anyhow::Result<()> {
        let underlay = NetNs::create(&layout.underlay_netns())?;
        let mut netlink = Netlink::open_in(&underlay)?;
        let bridge = netlink.add_bridge(
            UNDERLAY_BRIDGE,
            &BridgeOptions {
                mac: None,
                mtu: layout.underlay_mtu,
                alias: None,
            },
        )?;
        netlink.set_up(bridge)?;
        for node in layout.nodes() {
            interrupt.check()?;
            let netns = NetNs::create(&node.netns)?;
            netlink.add_veth(&VethRequest {
                host: &node.name,
                mtu: layout.underlay_mtu,
                host_mac: None,
                master: Some(bridge),
                hairpin: false,
                host_up: true,
                peer_name: IFNAME,
                peer_ns: Some(&netns),
                peer_mac: None,
                alias: None,
            })?;
            let mut inside = Netlink::open_in(&netns)?;
            let link = inside
                .link(IFNAME)?
                .with_context(|| format!("{} has no {IFNAME}", node.name))?;
            for address in layout.underlay_addresses(node.number) {
                inside.add_address(link.index, address)?;
            }
            inside.set_up(link.index)?;
            fs::create_dir_all(&node.dir)
                .with_context(|| format!("cannot create {}", node.dir.display()))?;
            self.nodes.push(Node {
                layout: node,
                netns,
                router: None,
            });
        }
        Ok(())
    }

    fn start_router(&mut self, index: usize, options: &WorldOptions) -> anyhow::Result<()> {
        let first = options.layout.node(1);
        let Node {
            layout: node,
            netns,
            router,
        } = &mut self.nodes[index];
        // Named here, so that the router refuses other paths in `router_args`.
        let mut args = vec!["--socket".into(), node.socket.clone()];
        args.extend(["--state-dir".into(), node.state_dir.clone()]);
        args.extend(options.router_args.iter().map(PathBuf::from));
        let mut launch = if options.detached || options.supervised {
            Launch::supervised(&options.weft, &node.dir, &args)
        } else {
            Launch::new(&options.weft, &node.dir, &args)
        };
        Launch::lift_memlock_limit();
        launch.limit(options.detached || options.supervised);
        let command = launch.command.args(["--name", &node.name]);
        if !options.router_args.iter().any(|arg| arg == "--ipam-init") {
            // Starts the range at once, because there is no other one.
            command
                .arg("--ipam-init")
                .arg(format!("seed={}", first.name));
        }
        if node.number != first.number {
            let address = options.layout.underlay_addresses(first.number)[0].addr();
            command.arg("--peer").arg(address.to_string());
        }
        if options.policies.is_some() {
            command.arg("--policies").arg(options.layout.policies());
        }
        if options.encrypted {
            command
                .arg("--password-file")
                .arg(options.layout.password());
        }
        let pid = router.insert(launch.spawn(netns)?).id();
        let process = ProcessId::started(pid, node.socket.as_os_str())
            .with_context(|| format!("the router of {} did not start", node.name))?;
        self.state.routers.push((node.name.clone(), process));
        self.save()
    }

    /// Waits until a router answers. Gives up after a while, because a later step waits as well.
    fn wait_answering(&mut self, index: usize, interrupt: &Interrupt) -> anyhow::Result<()> {
        let end = Instant::now() + START_PATIENCE;
        let node = &mut self.nodes[index];
        while node.client().status().is_err() && Instant::now() < end {
            node.check_running()?;
            interrupt.sleep(POLL)?;
        }
        Ok(())
    }

    /// Waits until every router has a link to every other and can allocate addresses.
    fn wait_joined(&mut self, interrupt: &Interrupt, progress: &Progress) -> anyhow::Result<()> {
        let end = Instant::now() + PATIENCE;
        let others = self.nodes.len() - 1;
        loop {
            let mut waiting = None;
            for node in &mut self.nodes {
                node.check_running()?;
                if let Some(reason) = node.unready(others) {
                    waiting = Some(format!("{}: {reason}", node.layout.name));
                    break;
                }
            }
            let Some(reason) = waiting else { return Ok(()) };
            progress.detail(&reason);
            if Instant::now() > end {
                bail!("the routers did not connect to each other within {PATIENCE:?}: {reason}");
            }
            interrupt.sleep(POLL)?;
        }
    }

    fn attach(&mut self, layout: PodLayout, identity: Identity) -> anyhow::Result<()> {
        let netns = NetNs::create(&layout.netns)?;
        let node = &self.nodes[usize::from(layout.node) - 1];
        let attached = self
            .plugin
            .add(&node.layout, &node.netns, &layout, &identity)?;
        self.state.pods.push(PodState {
            name: layout.name.clone(),
            identity: Some(identity.clone()),
            address: attached.address,
            second_address: attached.second_address,
            gateway: attached.gateway,
            mac: attached.mac,
        });
        self.save()?;
        self.pods.push(Pod {
            layout,
            identity,
            netns,
            address: attached.address,
            second_address: attached.second_address,
            gateway: attached.gateway,
            mac: attached.mac,
        });
        Ok(())
    }

    fn save(&self) -> anyhow::Result<()> {
        self.state.save().with_context(|| {
            format!(
                "cannot write in {}",
                layout::dir_of(&self.state.layout.name).display()
            )
        })
    }

    fn tear_down(&mut self) -> anyhow::Result<()> {
        self.owned = false;
        let mut problems = Vec::new();
        for pod in &self.pods {
            let node = self.node_of(pod);
            if let Err(error) =
                self.plugin
                    .del(&node.layout, &node.netns, &pod.layout, &pod.identity)
            {
                problems.push(format!("{error:#}"));
            }
        }
        // Sends SIGTERM to all at once, and then reaps them, which only their parent can do.
        let routers: Vec<_> = self
            .state
            .routers
            .iter()
            .map(|(_, process)| process.clone())
            .collect();
        if let Err(error) = ProcessId::end_all(&routers) {
            problems.push(error.to_string());
        }
        for child in self
            .nodes
            .iter_mut()
            .filter_map(|node| node.router.as_mut())
        {
            drop(child.stdin.take());
            if let Err(error) = child.try_wait() {
                problems.push(error.to_string());
            }
        }
        self.nodes.clear();
        self.pods.clear();
        if let Err(error) = Leftovers::find(&self.state.layout.name).remove() {
            problems.push(error.to_string());
        }
        fs::remove_dir(layout::dir_of(&self.state.layout.name))
            .ignore("the caller removes it with its lock");
        if problems.is_empty() {
            Ok(())
        } else {
            Err(anyhow!(problems.join("; ")))
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if self.owned
            && !self.state.detached
            && let Err(error) = self.tear_down()
        {
            crate::progress::print_line(&format!("cannot remove the lab: {error:#}"));
        }
    }
}

impl Node {
    /// The router's status, for tests. A paused router delays the error by [`PATIENCE`].
    pub fn status(&self) -> Result<Status, control::ClientError> {
        router::client(&self.layout.dir).status()
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(&self.layout.socket, REQUEST)
    }

    /// The process ID of a supervised router. [`Self::router_pid`] is that of its supervisor.
    pub fn supervised_pid(&self) -> Option<u32> {
        let parent = self.router_pid()?;
        let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).ok()?;
        let is_router = |pid: &&str| {
            fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1)
        };
        children.split_whitespace().rfind(is_router)?.parse().ok()
    }

    /// The process ID of the router, if this world has started it.
    pub fn router_pid(&self) -> Option<u32> {
        self.router.as_ref().map(Child::id)
    }

    /// Fails if the router has ended.
    fn check_running(&mut self) -> anyhow::Result<()> {
        match self
            .router
            .as_mut()
            .map(Child::try_wait)
            .transpose()?
            .flatten()
        {
            Some(status) => bail!("the router of {} ended with {status}", self.layout.name),
            None => Ok(()),
        }
    }

    /// Why this node is not ready; `None` if it is.
    fn unready(&self, peers: usize) -> Option<String> {
        let status = match self.client().status() {
            Ok(status) => status,
            Err(error) => return Some(error.to_string()),
        };
        let up = status
            .peers
            .iter()
            .filter(|peer| peer.state.is_open())
            .count();
        if up < peers {
            let reason = status
                .peers
                .iter()
                .find(|peer| !peer.state.is_open())
                .and_then(|peer| Some(format!(" ({}: {})", peer.name, peer.reason.as_ref()?)))
                .unwrap_or_default();
            return Some(format!("{up} of {} up{reason}", counted(peers, "peer")));
        }
        if !status.ipam.ready {
            let reason = status
                .ipam
                .reason
                .unwrap_or_else(|| "unknown reason".to_owned());
            return Some(format!("cannot allocate addresses: {reason}"));
        }
        None
    }
}
