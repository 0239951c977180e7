//! Follows the kernel's notifications about interfaces and addresses, so that nothing polls them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hostnet::{Link, LinkEvents, NetlinkError};
use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Host;
use crate::reconcile::{Findings, Reconciler};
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
