//! A router on each node, with pods attached by the plugin.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use control::{NextHop, PeerState, PolicyQuestion, Status};
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use lab::interrupt::Interrupt;
use lab::router::{Launch, SOCKET, client};
use lab::world::warm_up;

use super::{Counters, Overlay, POLL, READY, SETTLED, Side, Testbed, link};
use crate::binaries::Binaries;
use crate::plugin::{Plugin, Verb};
use crate::record::NotRun;

/// The setting that enables encryption.
const PASSWORD_KEY: &str = "password_file";
/// The label of all pods.
const LABEL: (&str, &str) = ("app", "web");
/// Only pods with that label reach each other.
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web, namespace: default}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]
";
/// An address that the policy denies (RFC 5737).
const STRANGER: &str = "192.0.2.1";

/// Starts a router in a namespace, with its socket, state and log in its own directory. It stops at
/// the end of its standard input.
pub(crate) fn start(
    weft: &Path,
    netns: &NetNs,
    directory: &Path,
    arguments: &[String],
) -> anyhow::Result<Child> {
    let mut launch = Launch::new(weft, directory, arguments);
    launch.command.arg("--metrics-address=off");
    launch.spawn(netns)
}

/// Waits until `ready` is true for the status of each router.
pub(crate) fn wait(
    directory: &Path,
    end: Instant,
    interrupt: &Interrupt,
    ready: impl Fn(&Status) -> bool,
) -> anyhow::Result<Status> {
    lab::router::wait(directory, None, end, interrupt, ready)
}

/// Number of working links of a router.
pub(crate) fn links(status: &Status) -> usize {
    let up = |peer: &&control::PeerStatus| peer.state == PeerState::Up;
    status.peers.iter().filter(up).count()
}

/// Why encryption is not available; `None` if it is.
pub(super) fn no_encryption() -> Option<NotRun> {
    let has = router::settings::Options::keys().any(|key| key == PASSWORD_KEY);
    (!has).then(|| NotRun {
        subject: Overlay::WeftSealed.label().to_owned(),
        reason: "this weft takes no password".to_owned(),
    })
}

impl Testbed {
    /// Starts routers with a password.
    pub(super) fn sealed(
        &mut self,
        binaries: &Binaries,
        interrupt: &Interrupt,
    ) -> anyhow::Result<()> {
        let path = self.directory.path().join("password");
        // Routers refuse a password file that other users can read.
        let mut options = OpenOptions::new();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(b"a password for benchmarks\n")?;
        let password = format!("--password-file={}", path.display());
        self.weft(&[&password], binaries, interrupt)?;
        for index in 0..self.sides.len() {
            let client = client(&self.router_directory(index));
            // Results without encryption must not get this name.
            ensure!(client.status()?.overlay.encrypted, "frames are not sealed");
        }
        Ok(())
    }

    pub(super) fn weft(
        &mut self,
        further: &[&str],
        binaries: &Binaries,
        interrupt: &Interrupt,
    ) -> anyhow::Result<()> {
        let policies = self.directory.path().join("policies");
        if self.setup.policy {
            fs::create_dir(&policies)?;
            fs::write(policies.join("web.yaml"), POLICY)?;
        }
        for index in 0..self.sides.len() {
            let directory = self.router_directory(index);
            let number = self.sides[index].number;
            let mut arguments = vec![
                format!("--name=n{number}"),
                "--ipam-init=seed=n1,n2".to_owned(),
                format!("--peer={}", self.setup.address(3 - number)),
            ];
            if let Some(mtu) = self.setup.pod_mtu {
                arguments.push(format!("--mtu={mtu}"));
            }
            if self.setup.policy {
                arguments.push(format!("--policies={}", policies.display()));
                arguments.push("--spoof-guard=on".to_owned());
            }
            if self.setup.overlay.demands_shortcut() {
                arguments.push("--shortcut=on".to_owned());
            }
            arguments.extend(further.iter().map(ToString::to_string));
            let side = &mut self.sides[index];
            let router = start(&binaries.weft, &side.node, &directory, &arguments)?;
            side.daemons.push(router);
        }
        let end = Instant::now() + READY;
        for index in 0..self.sides.len() {
            let directory = self.router_directory(index);
            wait(&directory, end, interrupt, |status| {
                status.ipam.ready && links(status) > 0
            })?;
            self.sides[index].attach(binaries, &directory.join(SOCKET))?;
        }
        let socket = self.router_directory(0).join(SOCKET);
        if let Some(neighbour) = &mut self.neighbour {
            neighbour.attach(binaries, &socket)?;
        }
        if self.setup.policy {
            self.wait_for_policy(interrupt)?;
        }
        Ok(())
    }

    /// Waits until each router lets the other pod reach its own, and denies a stranger.
    fn wait_for_policy(&self, interrupt: &Interrupt) -> anyhow::Result<()> {
        let end = Instant::now() + READY;
        for (index, side) in self.sides.iter().enumerate() {
            let client = client(&self.router_directory(index));
            let other = self.sides[1 - index].address.to_string();
            for (from, allowed) in [(other, true), (STRANGER.to_owned(), false)] {
                let question = PolicyQuestion {
                    from,
                    to: side.address.to_string(),
                    port: "80".to_owned(),
                };
                loop {
                    let answer = client.why(&question)?;
                    if answer.allowed == allowed && answer.not_enforced.is_none() {
                        break;
                    }
                    ensure!(
                        Instant::now() < end,
                        "the policy is not enforced: {answer:?}"
                    );
                    interrupt.sleep(POLL)?;
                }
            }
        }
        Ok(())
    }

    /// Waits until pods' packets take the path that the overlay is named after.
    ///
    /// # Errors
    /// They take another one.
    pub(crate) fn settle(&self, interrupt: &Interrupt) -> anyhow::Result<()> {
        let wanted = match self.setup.overlay {
            Overlay::Weft | Overlay::NoShortcut | Overlay::Shortcut => Some(NextHop::Vxlan),
            Overlay::WeftDirect | Overlay::ShortcutDirect => Some(NextHop::Direct),
            Overlay::WeftUserspace
            | Overlay::WeftSealed
            | Overlay::ShortcutSealed
            | Overlay::WeftPlain => None,
            Overlay::Beside if self.setup.beside_path.is_some() => self.setup.beside_path,
            Overlay::Beside => return self.wait_for_shortcut(interrupt),
            _ => return Ok(()),
        };
        let end = Instant::now() + SETTLED;
        for index in 0..self.sides.len() {
            let client = client(&self.router_directory(index));
            loop {
                let status = client.status()?;
                let kernel = status.peers.first().and_then(|peer| peer.kernel.clone());
                let hop = kernel.as_ref().and_then(|kernel| kernel.next_hop);
                if hop == wanted {
                    break;
                }
                let name = |hop: Option<NextHop>| hop.map_or("router", NextHop::as_str);
                ensure!(
                    Instant::now() < end,
                    "pods' packets take the path {:?} instead of {:?}: {}",
                    name(hop),
                    name(wanted),
                    kernel.and_then(|kernel| kernel.reason).unwrap_or_default()
                );
                interrupt.sleep(POLL)?;
            }
        }
        self.wait_for_shortcut(interrupt)
    }

    /// Sends from all pods until their ports have the shortcut's program. With `auto` it may be
    /// unavailable, as it is without `CAP_BPF`.
    fn wait_for_shortcut(&self, interrupt: &Interrupt) -> anyhow::Result<()> {
        let end = Instant::now() + READY;
        for index in 0..self.sides.len() {
            while let Some(shortcut) = self.status(index)?.overlay.shortcut {
                let is_excused =
                    shortcut.reason.is_some() && !self.setup.overlay.demands_shortcut();
                if is_excused || shortcut.interfaces > 0 && shortcut.waiting == 0 {
                    break;
                }
                ensure!(
                    Instant::now() < end,
                    "the shortcut does not start: {shortcut:?}"
                );
                for side in self.sides.iter().chain(&self.neighbour) {
                    let other = &self.sides[usize::from(side.number == 1)];
                    warm_up(&side.pod, Some(other.address))?;
                }
                interrupt.sleep(10 * POLL)?;
            }
        }
        Ok(())
    }

    /// Fails unless the shortcut carries packets, and has admitted this many flows to each other pod
    /// from the first. Skips routers with `--shortcut off`.
    pub(crate) fn check_shortcut(&self, flows: u64) -> anyhow::Result<()> {
        if !self.setup.overlay.is_weft() {
            return Ok(());
        }
        for (index, pods) in [1 + u64::from(self.setup.neighbour), 1]
            .into_iter()
            .enumerate()
        {
            let status = self.status(index)?;
            let Some(shortcut) = status.overlay.shortcut else {
                continue;
            };
            let has_counted = |name: &str| status.counters.get(name) > Some(&0);
            let is_used = has_counted("shortcut_packets") && shortcut.connections >= pods * flows;
            ensure!(
                is_used && shortcut.reason.is_none(),
                "flows do not take the shortcut: {shortcut:?}"
            );
            let has_tunnel =
                has_counted("shortcut_tunnel_packets") && shortcut.tunnel_reason.is_none();
            ensure!(
                has_tunnel || self.setup.overlay != Overlay::Weft,
                "the shortcut adds no VXLAN headers: {shortcut:?}"
            );
        }
        Ok(())
    }

    /// Counters of the routers' data paths; empty without routers.
    pub(crate) fn counters(&self) -> anyhow::Result<Vec<Counters>> {
        let directories = (0..self.sides.len()).map(|index| self.router_directory(index));
        directories
            .filter(|directory| directory.join(SOCKET).exists())
            .map(|directory| Ok(client(&directory).status()?.counters))
            .collect()
    }

    /// The status of the first or the second router.
    pub(crate) fn status(&self, index: usize) -> anyhow::Result<Status> {
        Ok(client(&self.router_directory(index)).status()?)
    }

    fn router_directory(&self, index: usize) -> PathBuf {
        self.directory.path().join((index + 1).to_string())
    }
}

impl Side {
    /// Attaches the pod with the plugin, and stores its address.
    fn attach(&mut self, binaries: &Binaries, socket: &Path) -> anyhow::Result<()> {
        let plugin = Plugin::labelling(&binaries.weft_cni, socket, &[LABEL]);
        let pod = format!("{}p", self.name);
        self.node.run(|| plugin.call(Verb::Add, &pod))??;
        let eth0 = link(&self.pod, "eth0")?.index;
        let addresses = Netlink::open_in(&self.pod)?.addresses(eth0)?;
        let v4 = addresses.iter().find(|address| address.addr().is_ipv4());
        self.address = v4.context("the plugin set no address")?.addr();
        Ok(())
    }
}
