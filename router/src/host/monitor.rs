//! Follows the kernel's notifications about the network, so that nothing polls them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hostnet::kernel::Feature;
use hostnet::nft::Passage;
use hostnet::sysctl::{self, Family};
use hostnet::{ConfigurationEvents, Link, LinkEvents, NeighbourTable, NetlinkError, iptables};
use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Host;
use crate::reconcile::changes::{Changes, NOTICE_PAUSE};
use crate::reconcile::{Findings, RARELY, Reconciler, Tasks};
use crate::shared::Shared;
use crate::shared::readable::Readable;

/// All interfaces are read again after this time. Some changes have no notification, such as a new
/// alias of an interface that is down.
const RESYNC: Duration = Duration::from_secs(120);

/// The list of all interfaces. Reading it takes long on a node with many pods.
#[derive(Debug)]
pub(super) struct Links {
    events: LinkEvents,
    read: Option<(Arc<[Link]>, Instant)>,
    /// When the last notification was found.
    pub(super) changed: Instant,
}

impl Links {
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self {
            events: LinkEvents::open()?,
            read: None,
            changed: Instant::now(),
        })
    }
}

impl Host {
    /// All interfaces. Their traffic counters may be stale, because no notification follows them.
    pub(super) fn links(&mut self) -> Result<Arc<[Link]>, NetlinkError> {
        if self.links.events.take() {
            (self.links.read, self.links.changed) = (None, Instant::now());
        }
        let read = match self.links.read.take() {
            Some(read) if read.1.elapsed() < RESYNC => read,
            _ => (self.netlink.links()?.into(), Instant::now()),
        };
        Ok(Arc::clone(&self.links.read.insert(read).0))
    }

    fn outer(&mut self) -> Result<Vec<Outer>, NetlinkError> {
        let links = self.links()?;
        let outer = super::forwarding::others(&links).map(|link| {
            Ok(Outer {
                link: (link.index, link.name.clone(), link.mtu, link.up),
                addresses: self.netlink.addresses(link.index)?,
            })
        });
        outer.collect()
    }

    fn unannounced(&mut self) -> Result<UnannouncedState, NetlinkError> {
        let mut names = Vec::from_iter(self.settings().into_iter().map(|(name, _)| name));
        names.push(sysctl::interface(
            Family::V4,
            &self.spec.name,
            "route_localnet",
        ));
        if self.spec.addresses.iter().any(|net| net.addr().is_ipv6()) {
            let accepting = super::forwarding::accepting_advertisements(&self.links()?);
            let setting = |name: &String| sysctl::interface(Family::V6, name, "accept_ra");
            names.extend(accepting.iter().map(setting));
        }
        let settings = Vec::from_iter(names.iter().map(|name| sysctl::read(name).ok()));
        let legacy = |net: &IpNet| iptables::forward(&self.spec.name, net.trunc()).ok();
        let legacy = Vec::from_iter(self.spec.addresses.iter().map(legacy));
        let mut tables = self.netlink.neighbour_tables()?;
        for table in &mut tables {
            table.used = table.used * 8 / table.limit.max(1);
        }
        Ok(UnannouncedState {
            settings,
            legacy,
            tables,
            lacks_br_netfilter: Feature::BridgeNetfilter.is_missing().ok(),
        })
    }
}

/// The state that the router keeps or checks, and whose changes the kernel does not announce.
/// `None` is unreadable. That is a change too, and the task that it wakes reports the error.
#[derive(Debug, PartialEq, Eq)]
struct UnannouncedState {
    settings: Vec<Option<String>>,
    legacy: Vec<Option<Passage>>,
    /// With their use in eighths.
    tables: Vec<NeighbourTable>,
    lacks_br_netfilter: Option<bool>,
}

/// An interface that leads out of the overlay.
#[derive(Debug, PartialEq, Eq)]
struct Outer {
    link: (u32, String, u32, bool),
    addresses: Vec<IpNet>,
}

/// Wakes others when an interface that leads out of the overlay changes. Pods wake nobody.
#[derive(Debug)]
pub(super) struct Monitor {
    host: Shared<Host>,
    events: Readable<LinkEvents>,
    outer: Vec<Outer>,
    changes: watch::Sender<()>,
}

impl Monitor {
    /// Subscribes in the calling thread's network namespace.
    ///
    /// # Errors
    /// The kernel does not open a socket.
    pub(super) fn open(host: Shared<Host>) -> io::Result<Self> {
        Ok(Self {
            host,
            events: Readable::new(LinkEvents::open()?)?,
            outer: Vec::new(),
            changes: watch::Sender::new(()),
        })
    }

    /// Changes with the interfaces.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }
}

impl Reconciler for Monitor {
    const NAME: &str = "the interface monitor";
    const PAUSE: Duration = Duration::from_millis(500);

    fn interval(&self) -> Duration {
        RESYNC
    }

    async fn woken(&mut self) {
        self.events.wait().await;
    }

    async fn run(&mut self) -> Findings {
        self.events.get_mut().take();
        let outer = self.host.blocking(Host::outer).await??;
        if outer != self.outer {
            self.outer = outer;
            self.changes.send_replace(());
        }
        Ok(Vec::new())
    }
}

/// Lets the tasks rest that follow the network, in the calling thread's network namespace.
pub(super) fn announce_changes(tasks: &mut Tasks, host: &Shared<Host>) -> io::Result<()> {
    let events = Readable::new(ConfigurationEvents::open()?)?;
    // The socket misses the changes before its opening.
    tasks.changes.of_network();
    tasks.keep(Notifications(events, tasks.changes.clone()));
    tasks.keep(Unannounced {
        host: host.clone(),
        last: None,
        changes: tasks.changes.clone(),
    });
    Ok(())
}

/// Passes the kernel's notifications on. An overflow of their queue counts as one.
struct Notifications(Readable<ConfigurationEvents>, Changes);

impl Reconciler for Notifications {
    const NAME: &str = "the network monitor";
    const PAUSE: Duration = NOTICE_PAUSE;

    fn interval(&self) -> Duration {
        RARELY
    }

    async fn woken(&mut self) {
        self.0.wait().await;
    }

    async fn run(&mut self) -> Findings {
        let events = self.0.get_mut();
        if events.take() {
            self.1.of_notifications(events.overflows);
        }
        Ok(Vec::new())
    }
}

/// Polls [`Host::unannounced`], which is much cheaper than the tasks that depend on it.
struct Unannounced {
    host: Shared<Host>,
    last: Option<UnannouncedState>,
    changes: Changes,
}

impl Reconciler for Unannounced {
    const NAME: &str = "the check of the kernel's settings";

    async fn run(&mut self) -> Findings {
        let now = self.host.blocking(Host::unannounced).await??;
        if self.last.as_ref().is_some_and(|last| *last != now) {
            self.changes.overdue();
        }
        self.last = Some(now);
        Ok(Vec::new())
    }
}
