//! The servers and the table in one sandbox.
//!
//! A new sandbox is served before its networks are known. If it gets no address in this network,
//! the router leaves it again.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hostnet::Resource;
use socket2::Socket;

use super::Handles;
use crate::dns::keeper::NamesTable;
use crate::dns::rules::{EMBEDDED, Lease, SandboxRules};
use crate::dns::sandbox::Sandbox;
use crate::dns::server::{Server, address_of, bind};
use crate::dns::transport::Leases;
use crate::handover::Labelled;

/// A new sandbox may get its address during this time.
const STARTING: Duration = Duration::from_secs(5);
/// The last router's table stays for at most this time, until Docker has listed its containers.
const LISTING: Duration = Duration::from_secs(10);
/// The labels of the sockets begin with this.
pub(super) const LABEL: &str = "sandbox";

/// See the module.
#[derive(Debug)]
pub(super) struct Entry {
    /// The kernel's name of the namespace.
    name: String,
    sandbox: Arc<Sandbox>,
    table: NamesTable<SandboxRules>,
    served: Option<Served>,
    /// Until when it is served without an address in the network.
    starting: Instant,
    /// Until when the last router's table may stay.
    inherited: Option<Instant>,
    /// The address for which the table is up to date.
    address: Option<IpAddr>,
    /// Whether an earlier router has left a table.
    had_table: bool,
}

#[derive(Debug)]
struct Served {
    rules: SandboxRules,
    leases: Arc<Leases>,
    /// Those of UDP and TCP.
    servers: [Server; 2],
}

impl Entry {
    /// Starts the servers. A new table sends them all queries, until [`Self::keep`] finds an
    /// address in the network.
    /// `is_older`: the sandbox was there before this router.
    pub(super) fn enter(
        handles: &Handles,
        name: &str,
        path: &Path,
        is_older: bool,
    ) -> anyhow::Result<Self> {
        let (sandbox, nft) = Sandbox::open(path, handles.supervisor.clone(), &handles.settings)?;
        let mut table = NamesTable::new(&handles.settings.bridge, nft);
        let mut entry = Self {
            name: name.to_owned(),
            sandbox: Arc::new(sandbox),
            had_table: table.exists()?,
            table,
            served: None,
            starting: Instant::now() + if is_older { Duration::ZERO } else { STARTING },
            inherited: handles
                .sockets
                .get(&labels(name)[0])
                .map(|_| Instant::now() + LISTING),
            address: None,
        };
        if let Some(rules) = entry.serve(handles)?
            && !entry.had_table
        {
            entry.install(
                Some(SandboxRules {
                    takes_all: true,
                    ..rules
                }),
                true,
                BTreeSet::new,
            )?;
        }
        Ok(entry)
    }

    /// Starts, updates or removes the servers and the table. `has_changed`: the names may differ from
    /// those of the last call.
    pub(super) fn keep(
        &mut self,
        handles: &Handles,
        has_changed: bool,
        hashes: impl FnOnce(IpAddr) -> BTreeSet<u32>,
    ) -> anyhow::Result<()> {
        let docker = &handles.service.names.directory().docker;
        let (rules, address) = (self.serve(handles)?, self.sandbox.address());
        if docker.containers.is_empty() && self.inherited.is_some_and(|end| Instant::now() < end) {
            return Ok(());
        }
        // The full table has no lease, so it must not stay in a container of another network.
        let rules = rules.map(|rules| SandboxRules {
            takes_all: address.is_none(),
            ..rules
        });
        let has_changed = std::mem::replace(&mut self.address, address) != address || has_changed;
        self.install(rules, has_changed, || {
            address.map(hashes).unwrap_or_default()
        })
    }

    /// Starts the servers if they are wanted, and then returns their rules.
    fn serve(&mut self, handles: &Handles) -> anyhow::Result<Option<SandboxRules>> {
        self.sandbox.read_addresses()?;
        let docker = &handles.service.names.directory().docker;
        let is_starting = || {
            Instant::now() < self.starting
                && !docker.has_started_outside(&self.sandbox.other_addresses())
        };
        if !handles.is_on() || self.sandbox.address().is_none() && !is_starting() {
            return Ok(None);
        }
        let served = match &mut self.served {
            Some(served) if !served.servers.iter().any(Server::has_ended) => served,
            ended => ended.insert(Served::start(handles, &self.sandbox, &self.name)?),
        };
        Ok(Some(served.rules.clone()))
    }

    /// Without rules, the servers stop after the table is gone.
    fn install(
        &mut self,
        rules: Option<SandboxRules>,
        has_changed: bool,
        hashes: impl FnOnce() -> BTreeSet<u32>,
    ) -> anyhow::Result<()> {
        let is_served = rules.is_some();
        let whole = |rules: &SandboxRules, all: &BTreeSet<_>| rules.table(all.iter().copied());
        self.table.keep(rules, has_changed, hashes, whole)?;
        match &self.served {
            Some(served) if is_served => served.leases.renew(Lease::Containers),
            _ => self.served = None,
        }
        Ok(())
    }

    /// Stops the servers, and leaves the table.
    pub(super) fn stop(&mut self) {
        self.served = None;
    }

    /// Whether it has been in the network without a table.
    pub(super) const fn was_missed(&self) -> bool {
        !self.had_table && self.address.is_some()
    }

    pub(super) fn sockets(&self) -> Labelled {
        let servers = self.served.iter().flat_map(|served| &served.servers);
        labels(&self.name)
            .into_iter()
            .zip(servers.map(Server::socket))
            .collect()
    }
}

impl Served {
    /// Listens with the last router's sockets, or on new ports.
    fn start(handles: &Handles, sandbox: &Arc<Sandbox>, name: &str) -> io::Result<Self> {
        let [udp, tcp, leases] = sandbox.sockets([Resource::Udp, Resource::Tcp, Resource::Udp])?;
        let bound = |new: Socket, is_tcp: bool| {
            // The loopback interface may still be down.
            new.set_freebind_v4(true)?;
            let held = handles.sockets.get(&labels(name)[usize::from(is_tcp)]);
            held.map_or_else(|| bind(new, SocketAddr::new(EMBEDDED, 0), is_tcp), Ok)
        };
        let (udp, tcp) = (bound(udp, false)?, bound(tcp, true)?);
        let rules = SandboxRules {
            bridge: handles.settings.bridge.clone(),
            domain: handles.settings.network.domain(),
            udp: address_of(&udp)?.port(),
            tcp: address_of(&tcp)?.port(),
            takes_all: false,
        };
        let leases = Arc::new(Leases::new(leases, rules.udp)?);
        let start =
            |socket| Server::start(&handles.service, socket, &leases, Some(Arc::clone(sandbox)));
        let servers = [start(udp)?, start(tcp)?];
        Ok(Self {
            rules,
            leases,
            servers,
        })
    }
}

fn labels(name: &str) -> [String; 2] {
    ["udp", "tcp"].map(|protocol| format!("{LABEL} {name} {protocol}"))
}
