//! Finds what this machine loses to weft, although none of its own networks overlaps the range.
//!
//! The default route covers every range, so only evidence of use counts. Some evidence disappears
//! with the start. It is collected before, and stored until the operator deletes it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use control::{Ranges, first_few};
use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use hostnet::nft::{Family, Nft};
use hostnet::route::Route;
use tokio::task::spawn_blocking;
use wire::Trouble;

use crate::conditions::Conditions;
use crate::endpoints::sockets;
use crate::host::{PROTOCOL, devices};
use crate::inventory::Inventory;
use crate::reconcile::{Findings, Reconciler, Source, found};
use crate::rules::TableKind;
use crate::settings::Settings;
use crate::state::{StateDir, StateFile, named_file};

/// Most addresses or routes that a message names.
const NAMED: usize = 4;
/// Most addresses of connections that are counted.
const MAX_CONNECTED_HOSTS: usize = 1000;
/// Most messages that are stored. The oldest go first.
const MAX_STORED: usize = 4;
/// The second file has the servers behind systemd-resolved.
const RESOLVERS: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// Why `weft init` or `weft join` must not start a router here.
pub(crate) fn refusal(settings: &Settings) -> anyhow::Result<Option<String>> {
    let mut netlink = Netlink::open()?;
    if netlink.link(&settings.bridge)?.is_some() {
        return Ok(None);
    }
    let mut used = Vec::from_iter(connected_hosts(settings.ranges)?);
    // In an existing network, the name server may be a container, and the route may lead to one.
    if settings.peers.is_empty() {
        used.extend(named("the name server", name_servers(settings.ranges)));
        used.extend(hidden_routes(&mut netlink, settings)?);
    }
    Ok(hidden(settings.ranges, &used).or_else(|| foreign_table(&settings.bridge)))
}

/// Reports what this start and earlier ones take. Call it before the bridge and the rules exist.
pub(crate) fn record(settings: &Settings, is_new: bool, state: &StateDir, conditions: &Conditions) {
    let range = settings.ranges.to_string();
    // Another range, such as a provisional one, takes nothing any more.
    let mut stored: BTreeMap<String, Vec<String>> = StateFile::Displaced.load(state.path());
    let mut all = stored.remove(&range).unwrap_or_default();
    let mut new = Vec::from_iter(foreign_table(&settings.bridge));
    match is_new.then(|| before_first_start(settings)).transpose() {
        Ok(found) => new.extend(found.into_iter().flatten()),
        Err(error) => tracing::warn!(
            error = format!("{error:#}"),
            "cannot check who uses the range"
        ),
    }
    new.retain(|message| !all.contains(message));
    if !new.is_empty() {
        all.extend(new);
        all.drain(..all.len().saturating_sub(MAX_STORED));
        state.store(
            StateFile::Displaced,
            serde_json::json!({ range: all }).to_string().into(),
        );
    }
    if !all.is_empty() {
        let (all, file) = (all.join("; "), StateFile::Displaced.path(state.path()));
        let message = format!(
            "{all}. To end this report, delete {} and restart weft",
            file.display()
        );
        conditions.raise_for(Trouble::HostDisplaced, "start", message);
    }
}

fn before_first_start(settings: &Settings) -> anyhow::Result<Vec<String>> {
    let (mut netlink, ranges) = (Netlink::open()?, settings.ranges);
    let mut dropping = BTreeSet::new();
    for range in ranges.networks() {
        dropping.extend(
            netlink
                .dropping_routes(range)?
                .iter()
                .map(|route| route.dst),
        );
    }
    let deleted = named(
        "weft has deleted the route that dropped packets for",
        dropping,
    );
    let cut = hidden(ranges, connected_hosts(ranges)?.as_slice());
    Ok(cut.into_iter().chain(deleted).collect())
}

/// Reports the losses whose evidence stays.
#[derive(Debug)]
pub(crate) struct Displacement {
    pub(crate) settings: Arc<Settings>,
    pub(crate) inventory: Inventory,
}

impl Reconciler for Displacement {
    const NAME: &str = "the check of name servers, routing tables and ports";
    const ON_HANG: Option<Trouble> = Some(Trouble::HostDisplaced);
    const SOURCE: Source = Source::Network;

    fn interval(&self) -> Duration {
        Duration::from_secs(15)
    }

    async fn run(&mut self) -> Findings {
        let (settings, inventory) = (Arc::clone(&self.settings), self.inventory.snapshot());
        let look = move || {
            let mut netlink = Netlink::open()?;
            let mut servers = inventory.unused(name_servers(settings.ranges));
            servers.retain(|server| {
                inventory
                    .nodes()
                    .iter()
                    .all(|node| !node.overlay_addresses.contains(server))
            });
            let mut used = Vec::from_iter(named("the name server", servers));
            used.extend(hidden_routes(&mut netlink, &settings)?);
            let all = [
                hidden(settings.ranges, &used),
                closed_port(&mut netlink, &settings)?,
            ];
            let message = all.into_iter().flatten().reduce(|a, b| format!("{a}; {b}"));
            Ok(found([(Trouble::HostDisplaced, message)]))
        };
        spawn_blocking(look).await?
    }
}

fn named(what: &str, all: BTreeSet<impl std::fmt::Display>) -> Option<String> {
    (!all.is_empty()).then(|| format!("{what} {}", first_few(all, NAMED)))
}

fn hidden(ranges: Ranges, used: &[String]) -> Option<String> {
    (!used.is_empty()).then(|| {
        format!(
            "the range {ranges} cuts this machine off from {}: stop using that, or choose another \
            --range for all nodes",
            used.join(", and from ")
        )
    })
}

/// The machines in the range that have connections with this one, or through it.
fn connected_hosts(ranges: Ranges) -> anyhow::Result<Option<String>> {
    let mut all = BTreeSet::new();
    let mut add = |near: IpAddr, far: IpAddr| {
        // With both ends in the range, it is left from a pod network.
        if ranges.contains(far) && !ranges.contains(near) && all.len() < MAX_CONNECTED_HOSTS {
            all.insert(far);
        }
    };
    for protocol in ["tcp", "udp"] {
        sockets::list(protocol, |local, remote| add(local.ip(), remote.ip()))?;
    }
    let tracked = Nft::open().and_then(|mut nft| {
        nft.connections(|one| {
            if one.is_answered && one.asked == one.server {
                add(one.client, one.server);
            }
        })
    });
    if let Err(error) = tracked {
        tracing::debug!(%error, "cannot list forwarded connections");
    }
    Ok(named("its recent connections with", all))
}

/// This machine's name servers in the range.
fn name_servers(ranges: Ranges) -> BTreeSet<IpAddr> {
    let files = RESOLVERS.map(|file| pasted::decode(&named_file::read_optional(file.as_ref())).0);
    let lines = files.iter().flat_map(|text| text.lines());
    let servers = lines.filter_map(|line| {
        line.strip_prefix("nameserver")?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    });
    servers.filter(|server| ranges.contains(*server)).collect()
}

/// Routes into the range that a rule selects, as those of a VPN. weft's own rule comes first.
fn hidden_routes(netlink: &mut Netlink, settings: &Settings) -> anyhow::Result<Option<String>> {
    let rules = netlink.all_rules()?;
    let mut tables: BTreeSet<_> = rules.iter().map(|any| any.rule.table).collect();
    // Neither the kernel's three tables, nor those of `host::route_copies`.
    tables.retain(|table| table.abs_diff(Route::MAIN) > 1 && table >> 24 != u32::from(PROTOCOL));
    if tables.is_empty() {
        return Ok(None);
    }
    let bridge = netlink.link(&settings.bridge)?.map(|link| link.index);
    let mut routes = netlink.routes_of_all_tables()?;
    routes.retain(|route| {
        let is_own = route.protocol == PROTOCOL || bridge.is_some() && route.oif == bridge;
        let is_inside = settings
            .ranges
            .networks()
            .any(|range| range.contains(&route.dst));
        is_inside && !is_own && tables.contains(&route.table)
    });
    let routes = routes
        .iter()
        .map(|route| format!("{} in table {}", route.dst, route.table));
    Ok(named("the route to", routes.collect()))
}

/// weft's rules close the port of the kernel path, even if another program has it.
fn closed_port(netlink: &mut Netlink, settings: &Settings) -> anyhow::Result<Option<String>> {
    let mut is_own =
        || devices::existing(netlink, &settings.bridge).map(|all| all.iter().any(|link| link.up));
    let (port, mut is_bound) = (settings.kernel_vxlan_port(), false);
    if !is_own()? {
        sockets::list("udp", |local, _| is_bound |= local.port() == port)?;
    }
    // A device may have come up meanwhile.
    Ok((is_bound && !is_own()?).then(|| {
        format!(
            "weft drops datagrams to UDP port {port}, which another program uses (ss -lunp): move \
            that program, or set another --vxlan-port on all nodes"
        )
    }))
}

/// An operator's table that has the name of weft's. A saved copy of weft's has its chains.
fn foreign_table(bridge: &str) -> Option<String> {
    let name = TableKind::Main.name(bridge);
    let table = Nft::open()
        .and_then(|mut nft| nft.observe(Family::Inet, &name))
        .or_warn("cannot look for a table with the name of weft's")??;
    (table.is_copy() && !table.chains.contains_key("accounting")).then(|| {
        format!("weft replaces the nftables table inet {name} with its own: load your rules under another name")
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;
    use crate::host::tests::{in_namespace, settings, shell};

    /// Each kind of use, in both families, inside the range and beside it.
    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn use_of_the_range_is_reported_through_a_restart() {
        let settings = settings(&["--range=198.18.0.0/16,fd32::/48"]);
        let addresses = [
            "198.18.0.7",
            "198.18.255.9",
            "198.19.0.7",
            "fd32::1:7",
            "fd33::7",
        ];
        let kinds = ["tcp", "udp", "table", "blackhole"];
        for (far, kind) in addresses
            .iter()
            .flat_map(|far| kinds.map(|kind| (far, kind)))
        {
            let far: IpAddr = far.parse().unwrap();
            let (ip, near) = if far.is_ipv4() {
                ("ip", "127.0.0.1")
            } else {
                ("ip -6", "::1")
            };
            in_namespace("displaced", || {
                shell("ip link set lo up; ip link add vpn up type bridge");
                shell(&match kind {
                    "table" => {
                        format!("{ip} route add {far} dev vpn table 52; {ip} rule add lookup 52")
                    }
                    "blackhole" => format!("{ip} route add blackhole {far}"),
                    _ => format!("{ip} route add local {far} dev lo src {near}"),
                });
                let server = TcpListener::bind("[::]:22").unwrap();
                let client = (kind == "tcp").then(|| TcpStream::connect((far, 22)).unwrap());
                let socket = UdpSocket::bind("[::]:0").unwrap();
                if kind == "udp" {
                    socket.connect((far, 123)).unwrap();
                }
                let check = |message: Option<String>, is_due: bool| {
                    let is_named = message.map(|message| message.contains(&far.to_string()));
                    let is_due = is_due && settings.ranges.contains(far);
                    assert_eq!(is_named, is_due.then_some(true), "{kind} {far}");
                };
                check(refusal(&settings).unwrap(), kind != "blackhole");
                let dir = tempfile::tempdir().unwrap();
                let state = StateDir::new(dir.path());
                for is_new in [true, false] {
                    let conditions = Conditions::default();
                    record(&settings, is_new, &state, &conditions);
                    state.settle();
                    check(conditions.message(Trouble::HostDisplaced), kind != "table");
                }
                let other = crate::host::tests::settings(&["--range=10.42.0.0/16"]);
                let conditions = Conditions::default();
                record(&other, false, &state, &conditions);
                check(conditions.message(Trouble::HostDisplaced), false);
                drop((server, client));
            });
        }
    }
}
