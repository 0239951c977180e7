//! `weft status`: prints the state of a node, as text or JSON.

mod cluster;
mod egress;
pub(super) mod follow;
mod names;
mod network;
mod summary;

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use clap::ValueEnum;
use control::{
    Client, Health, IpamStatus, OverlayStatus, PeerStatus, SessionStatus, ShortcutState,
    ShortcutStatus, Status, SurveyRequest, TrackedConnections, problems,
};
use hostnet::errors::ResultExt as _;
use lab::format::{Format, FormatArgs};
use lab::table::{Align, Table};

use super::print_error;
use super::router::RouterArgs;
use super::terminal::{has_colour, without_colour, write_page};

use crate::shared::clock::since_1970;

/// Exit statuses of `--check`. 1 is any command's failure.
const EXIT_ATTENTION: u8 = 2;
const EXIT_BAD: u8 = 3;

/// Flags of `weft status`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    router: RouterArgs,

    /// Show only this part
    #[arg(value_enum)]
    part: Option<Part>,

    #[command(flatten)]
    output: FormatArgs,

    /// Show everything: interfaces, traffic of each link, dropped frames
    #[arg(long, short, conflicts_with = "part")]
    verbose: bool,

    /// Show the problems of all nodes, each once, with cause and remedy
    #[arg(long, conflicts_with_all = ["part", "verbose", "wait"])]
    all: bool,

    /// With --all: also show the problems that have ended within this time, up to 1h
    #[arg(long, value_name = "TIME", requires = "all", value_parser = history)]
    since: Option<u64>,

    /// Wait until the node is ready and has joined its network, but at most this long
    /// (60s without a value)
    #[arg(
        long,
        value_name = "TIME",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "60s",
        value_parser = time
    )]
    wait: Option<Duration>,

    /// Refresh every second until Ctrl-C
    #[arg(long, conflicts_with = "wait")]
    watch: bool,

    #[command(flatten)]
    lifetime: super::terminal::Lifetime,

    /// Set the exit status by the health: 0 good, 2 attention or starting, 3 bad, 1 if the router
    /// does not answer
    #[arg(long, conflicts_with = "watch")]
    check: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The other nodes: identity, address, and the path of control messages
    Peers,
    /// Every path to every node: encapsulation, state, reason, age, MTU, round trip, loss
    Links,
    /// The paths of frames and control messages to each node
    Routes,
    /// The addresses where this node looks for others, where they come from, and the result
    Targets,
    /// The address pool: owners, and addresses in use, free, blocked and requested
    Ipam,
    /// The DNS records of the containers of all nodes
    Names,
    /// The egress gateway of each Namespace, and the nodes that pods reach over the overlay
    Egress,
}

pub(super) fn time(text: &str) -> Result<Duration, &'static str> {
    humantime::parse_duration(text).map_err(|_| "write a time such as 60s")
}

/// A time that nodes remember, in seconds.
pub(super) fn history(text: &str) -> Result<u64, &'static str> {
    match time(text)?.as_secs() {
        secs @ ..=SurveyRequest::HISTORY => Ok(secs),
        _ => Err("nodes remember one hour: write 1h or less"),
    }
}

/// When something took place that has ended.
pub(super) fn period(ended_secs: u64, for_secs: u64) -> String {
    format!(
        "from {} to {} ago",
        span(ended_secs + for_secs),
        span(ended_secs)
    )
}

pub(super) fn run(args: &Args) -> ExitCode {
    args.lifetime.watch();
    if args.watch {
        follow::refresh(follow::EACH_SECOND, || {
            now(args).map_or_else(|error| format!("weft: {error}\n"), |(text, _)| text)
        });
    }
    let answer = match args.wait {
        Some(within) => follow::ready(&args.router, within)
            .and_then(|status| Ok((show(&status, args)?, health(&status)))),
        None => now(args),
    };
    match answer {
        Ok((text, health)) => {
            write_page(&text);
            match health {
                _ if !args.check => ExitCode::SUCCESS,
                Health::Good => ExitCode::SUCCESS,
                Health::Starting | Health::Attention => ExitCode::from(EXIT_ATTENTION),
                Health::Bad => ExitCode::from(EXIT_BAD),
            }
        }
        Err(error) => {
            print_error(error);
            ExitCode::FAILURE
        }
    }
}

/// The present state of the node or the cluster, as the flags ask, and its health.
fn now(args: &Args) -> Result<(String, Health), String> {
    let client = args.router.client();
    if args.all {
        let survey = client.survey(&SurveyRequest {
            since_secs: args.since,
            ..SurveyRequest::default()
        });
        let survey = survey.map_err(|error| error.to_string())?;
        let text = cluster::show(&survey, args.since, args.output.format())?;
        let worst = problems(&survey).iter().map(|one| one.health).max();
        return Ok((text, worst.unwrap_or(Health::Good)));
    }
    let status = client.status().map_err(|error| error.to_string())?;
    Ok((show(&status, args)?, health(&status)))
}

fn health(status: &Status) -> Health {
    let faults = summary::faults(status, since_1970().as_secs());
    faults.first().map_or(Health::Good, |fault| fault.health)
}

/// All pages about the node, by their names in `weft report`.
pub(super) fn files_of_node(client: &Client) -> anyhow::Result<Vec<(&'static str, String)>> {
    let status = client.status()?;
    let parts = [Part::Links, Part::Routes, Part::Targets, Part::Ipam].map(Some);
    let pages = [None].into_iter().chain(parts);
    let pages: Vec<_> = pages.map(|part| page(&status, part, true, false)).collect();
    let json = json(&status, None)?;
    Ok(vec![
        ("status.txt", pages.join("\n")),
        ("status.json", json),
    ])
}

/// The problems of the cluster with their history, by their names in `weft report`.
pub(super) fn files_of_cluster(client: &Client) -> anyhow::Result<Vec<(&'static str, String)>> {
    let since_secs = Some(SurveyRequest::HISTORY);
    let survey = client.survey(&SurveyRequest {
        since_secs,
        ..SurveyRequest::default()
    })?;
    let show = |format| cluster::show(&survey, since_secs, format).map_err(anyhow::Error::msg);
    Ok(vec![
        ("cluster.txt", without_colour(&show(Format::Text)?)),
        ("cluster.json", show(Format::Json)?),
    ])
}

/// Formats the status as the flags ask.
fn show(status: &Status, args: &Args) -> Result<String, String> {
    if args.part == Some(Part::Names) {
        let names = args
            .router
            .client()
            .names()
            .map_err(|error| error.to_string())?;
        return names::show(&names, args.output.format());
    }
    if args.part == Some(Part::Egress) {
        let egress = args.router.client().egress();
        return egress::show(
            &egress.map_err(|error| error.to_string())?,
            args.output.format(),
        );
    }
    match args.output.format() {
        Format::Text => Ok(page(status, args.part, args.verbose, has_colour())),
        Format::Json => json(status, args.part)
            .map(|json| json + "\n")
            .map_err(|error| format!("cannot write the status as JSON: {error}")),
    }
}

fn json(status: &Status, part: Option<Part>) -> serde_json::Result<String> {
    match part {
        Some(Part::Ipam) => serde_json::to_string_pretty(&status.ipam),
        Some(Part::Peers) => {
            serde_json::to_string_pretty(&Vec::from_iter(status.peers.iter().chain(&status.off)))
        }
        Some(Part::Links) => serde_json::to_string_pretty(&network::links(status)),
        Some(Part::Routes) => serde_json::to_string_pretty(&network::routes(status)),
        Some(Part::Targets) => serde_json::to_string_pretty(&status.targets),
        Some(Part::Names | Part::Egress) | None => serde_json::to_string_pretty(status),
    }
}

/// The summary, everything, or one part, as text.
fn page(status: &Status, part: Option<Part>, verbose: bool, colour: bool) -> String {
    let mut out = String::new();
    let written = match part {
        None => {
            let now = since_1970().as_secs();
            summary::write(&mut out, status, now, verbose, colour).and_then(|()| match verbose {
                true => write_details(&mut out, status, now),
                false => Ok(()),
            })
        }
        Some(Part::Peers) => network::write_peers(&mut out, status),
        Some(Part::Links) => network::write_links(&mut out, status),
        Some(Part::Routes) => network::write_routes(&mut out, status),
        Some(Part::Targets) => network::write_targets(&mut out, status),
        Some(Part::Ipam) => write_plan(&mut out, &status.ipam),
        // They are no part of the status.
        Some(Part::Names | Part::Egress) => Ok(()),
    };
    written.ignore("writing to a String does not fail");
    out
}

fn write_plan(out: &mut String, ipam: &IpamStatus) -> fmt::Result {
    write_pool(out, ipam)?;
    if let Some(docker) = ipam.docker {
        writeln!(out, "           Docker's containers get {docker}")?;
    }
    if ipam.pending > 0 {
        writeln!(out, "           {} requests wait", ipam.pending)?;
    }
    if ipam.unconfirmed > 0 {
        writeln!(
            out,
            "           {} taken over, waiting for {}",
            ipam.unconfirmed,
            join(&ipam.waiting)
        )?;
    }
    writeln!(out, "owners")?;
    for peer in &ipam.peers {
        let free = peer
            .free
            .map_or_else(|| "?".to_owned(), |free| free.to_string());
        let state = match (peer.gone, peer.connected) {
            (true, _) => "gone",
            (false, true) => "connected",
            (false, false) => "unreachable",
        };
        writeln!(
            out,
            "           {:<20} {:>10} owned {free:>10} free for others  {state}",
            peer.name, peer.owned
        )?;
    }
    for blocked in &ipam.blocked {
        writeln!(
            out,
            "blocked    {} held by containers of {}",
            blocked.range, blocked.node
        )?;
    }
    for held in &ipam.owned_elsewhere {
        writeln!(
            out,
            "conflict   {} held by {}, owned by another node",
            held.address, held.holder
        )?;
    }
    for condition in &ipam.conditions {
        writeln!(out, "condition  {}: {}", condition.name, condition.message)?;
    }
    Ok(())
}

/// The details of `-v`, below the summary. `now` is in seconds since 1970-01-01 UTC.
fn write_details(out: &mut String, status: &Status, now: u64) -> fmt::Result {
    let node = &status.node;
    let uptime = span(now.saturating_sub(node.started_unix));
    writeln!(
        out,
        "\nnode       {}, identity {}, weft {}",
        node.name, node.id, status.version
    )?;
    writeln!(out, "           fingerprint {}", node.fingerprint)?;
    writeln!(out, "           up {uptime}, state in {}", node.state_dir)?;
    if !node.underlay.is_empty() {
        writeln!(out, "           reached at {}", join(&node.underlay))?;
    }
    write_overlay(out, status)?;
    write_pool(out, &status.ipam)?;
    let local = status.macs.iter().filter(|mac| mac.port == "local").count();
    writeln!(
        out,
        "macs       {local} on this node, {} elsewhere",
        status.macs.len() - local
    )?;
    if let Some(policies) = node.policies {
        let noun = if policies == 1 { "policy" } else { "policies" };
        writeln!(out, "policies   {policies} network {noun} enforced")?;
    }
    if let Some(tracked) = status.tracked {
        let TrackedConnections { used, limit } = tracked;
        writeln!(out, "conntrack  {used} entries of {limit} at most")?;
    }
    write_flooding(out, &status.counters)?;
    write_network(out, status)?;
    write_peers(out, status)?;

    let drops: Vec<_> = status
        .counters
        .iter()
        .filter_map(|(name, value)| Some((name.strip_prefix("drop_")?, value)))
        .filter(|(_, value)| **value > 0)
        .collect();
    if !drops.is_empty() {
        let drops: Vec<_> = drops
            .iter()
            .map(|(reason, value)| format!("{reason} {value}"))
            .collect();
        writeln!(out, "\ndropped    {}", drops.join(", "))?;
    }
    Ok(())
}

/// Counters of frames sent to all nodes, and of frames for which that was avoided.
fn write_flooding(out: &mut String, counters: &BTreeMap<String, u64>) -> fmt::Result {
    let count = |name: &str| counters.get(name).copied().unwrap_or_default();
    writeln!(
        out,
        "flooding   {} frames to all, {} of multicast to listeners",
        count("flooded"),
        count("multicast_selected")
    )?;
    writeln!(
        out,
        "           addresses asked of their owners {}, of this node {}, of all {}",
        count("asked_owner"),
        count("asked_here"),
        count("asked_all")
    )
}

fn write_overlay(out: &mut String, status: &Status) -> fmt::Result {
    let overlay = &status.overlay;
    let OverlayStatus {
        bridge,
        bridge_mac,
        tap,
        queues,
        mtu,
        underlay_mtu,
        ..
    } = overlay;
    let addresses = match overlay.bridge_addresses.as_slice() {
        [] => "no address".to_owned(),
        addresses => join(addresses),
    };
    writeln!(
        out,
        "overlay    bridge {bridge} ({bridge_mac}), {addresses}"
    )?;
    let workers = if *queues == 1 {
        "1 queue".to_owned()
    } else {
        format!("{queues} queues")
    };
    let offloads = match overlay.offloads.as_slice() {
        [] => "none".to_owned(),
        offloads => offloads.join(" "),
    };
    writeln!(out, "           tap {tap}, {workers}, offloads {offloads}")?;
    let mut devices = status.peers.iter();
    let device = devices.find_map(|peer| peer.kernel.as_ref()?.address);
    let kernel = device.map_or_else(String::new, |to| format!(" (kernel path: {})", to.port()));
    writeln!(
        out,
        "           VXLAN to UDP {}{kernel}, VNI {}, sleeve to UDP {}",
        overlay.vxlan_port, overlay.vni, overlay.sleeve_port,
    )?;
    let trusted = match (overlay.encrypted, overlay.trusted_subnets.as_slice()) {
        (false, _) | (_, []) => String::new(),
        (true, trusted) => format!(" ({})", join(trusted)),
    };
    writeln!(out, "           {}{trusted}", network::encryption(overlay))?;
    writeln!(out, "           MTU {mtu} on an underlay of {underlay_mtu}")?;
    let mut shortcut = overlay.shortcut.iter();
    shortcut.try_for_each(|shortcut| write_shortcut(out, shortcut))
}

fn write_shortcut(out: &mut String, shortcut: &ShortcutStatus) -> fmt::Result {
    /// Interfaces without the program that are named.
    const SHOWN: usize = 5;
    let state = match shortcut.state {
        ShortcutState::Starting => "starting".to_owned(),
        ShortcutState::On => format!(
            "on: connections {}, interfaces {}",
            shortcut.connections, shortcut.interfaces
        ),
        ShortcutState::Paused => "paused for a capture or a trace".to_owned(),
        ShortcutState::Unavailable => {
            format!("unavailable: {}", shortcut.reason.as_deref().unwrap_or(""))
        }
    };
    writeln!(out, "shortcut   {state}")?;
    if let Some(reason) = shortcut
        .tunnel_reason
        .as_ref()
        .filter(|_| shortcut.reason.is_none())
    {
        writeln!(out, "           not for tunnel headers: {reason}")?;
    }
    if shortcut.waiting > 0 {
        writeln!(out, "           new pods without it: {}", shortcut.waiting)?;
    }
    for skipped in shortcut.skipped.iter().take(SHOWN) {
        writeln!(out, "           not used: {skipped}")?;
    }
    match shortcut.skipped.len().saturating_sub(SHOWN) {
        0 => Ok(()),
        others => writeln!(out, "           not used: {others} more interfaces"),
    }
}

fn write_pool(out: &mut String, ipam: &IpamStatus) -> fmt::Result {
    let state = match (&ipam.reason, ipam.ready) {
        (None, true) => "ready".to_owned(),
        (None, false) => "not ready".to_owned(),
        (Some(reason), true) => format!("ready, but {reason}"),
        (Some(reason), false) => format!("not ready: {reason}"),
    };
    writeln!(out, "addresses  {}, {state}", ipam.networks_text())?;
    writeln!(
        out,
        "           {} in use and {} free on this node",
        ipam.used, ipam.free
    )?;
    if !ipam.owned.is_empty() {
        let owned = ipam.owned.iter().map(|owned| &owned.range);
        writeln!(out, "           owns {}", control::first_few(owned, 4))?;
    }
    match &ipam.blocks[..] {
        [] => Ok(()),
        [block] => writeln!(out, "           its block is {block}"),
        blocks => writeln!(out, "           its blocks are {}", blocks.join(", ")),
    }
}

fn write_network(out: &mut String, status: &Status) -> fmt::Result {
    let node = &status.node;
    let targets = match status.targets.len() {
        1 => "1 target".to_owned(),
        many => format!("{many} targets"),
    };
    writeln!(
        out,
        "network    {targets}, discovery {}, {} control connections of {} at most",
        if node.discovery { "on" } else { "off" },
        node.connections,
        node.conn_limit
    )
}

fn write_peers(out: &mut String, status: &Status) -> fmt::Result {
    if status.peers.is_empty() {
        return writeln!(out, "peers      none");
    }
    let mut rows = vec![
        [
            "PEER", "STATE", "FOR", "ADDRESS", "PATH", "MTU", "RTT", "SENT", "RECEIVED", "REASON",
        ]
        .map(str::to_owned),
    ];
    rows.extend(network::sorted(status).into_iter().map(|peer| {
        let dash = || "-".to_owned();
        [
            peer.name.clone(),
            peer.state.as_str().to_owned(),
            network::state_age(peer),
            network::destination(peer),
            via(peer, &status.sessions),
            if peer.mtu == 0 {
                dash()
            } else {
                peer.mtu.to_string()
            },
            peer.rtt_us.map_or_else(dash, rtt),
            peer.tx_frames.to_string(),
            peer.rx_frames.to_string(),
            peer.reason.clone().unwrap_or_default(),
        ]
    }));
    writeln!(out)?;
    write_table(out, &rows)
}

/// How pods' packets reach a peer: `direct`, `vxlan`, `sleeve by node-3`, `sleeve, key 15s`, `vxlan, plain (trusted
/// subnet 10.0.0.0/8)`.
fn via(peer: &PeerStatus, sessions: &[SessionStatus]) -> String {
    let next_hop = peer.kernel.as_ref().and_then(|kernel| kernel.next_hop);
    let mut text = match next_hop {
        Some(next_hop) => next_hop.as_str().to_owned(),
        None => network::encapsulation_and_relay(peer.encapsulation, peer.via.as_deref()),
    };
    if let Some(ipv6) = peer
        .kernel_ipv6
        .as_ref()
        .filter(|path| path.next_hop != next_hop)
    {
        text += &format!(", IPv6 {}", ipv6.name());
    }
    if let Some(subnet) = peer.plain {
        text += &format!(", {}", network::plain(subnet));
        return text;
    }
    let session = sessions.iter().find(|one| Some(one.peer) == peer.id);
    if let Some(session) = session {
        text += &format!(", key {}", span(session.age_secs));
    }
    text
}

fn write_table<const N: usize>(out: &mut String, rows: &[[String; N]]) -> fmt::Result {
    let mut table = Table::new(&[Align::Left; N]);
    rows.iter().for_each(|row| table.row(row));
    out.write_str(&table.render(0))
}

/// Formats a duration in its two largest units.
fn span(secs: u64) -> String {
    let (days, hours, minutes) = (secs / 86_400, secs / 3600 % 24, secs / 60 % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{secs}s"),
        (0, 0, _) => format!("{minutes}m{:02}s", secs % 60),
        (0, _, _) => format!("{hours}h{minutes:02}m"),
        _ => format!("{days}d{hours:02}h"),
    }
}

/// Formats a round-trip time, without decimals above 10 ms.
fn rtt(micros: u64) -> String {
    if micros < 10_000 {
        format!("{}.{:02}ms", micros / 1000, micros % 1000 / 10)
    } else {
        format!("{}ms", micros / 1000)
    }
}

fn join<T: fmt::Display>(list: &[T]) -> String {
    list.iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The node's own block is free for its pods only.
    #[test]
    fn free_addresses_of_the_pool_are_those_for_other_nodes() {
        let mut ipam = crate::status::sample::status().ipam;
        let peer = |name: &str, free| control::IpamPeer {
            name: name.parse().unwrap(),
            owned: 524_288,
            reserved: 256,
            free,
            connected: true,
            gone: false,
        };
        ipam.peers = vec![peer("node-1", None), peer("node-2", Some(524_032))];
        let mut page = String::new();
        write_plan(&mut page, &ipam).unwrap();
        let expected = "
           2 in use and 524286 free on this node
           owns 10.32.0.0-10.39.255.255
owners
           node-1                   524288 owned          ? free for others  connected
           node-2                   524288 owned     524032 free for others  connected
";
        assert!(page.ends_with(expected), "{page}");
    }

    #[test]
    fn verbose_text() {
        let mut page = String::new();
        write_details(&mut page, &crate::status::sample::status(), 1_000_090).unwrap();
        let expected = "
node       node-1, identity 0101010101010101, weft 0.1.0
           fingerprint 0101010101010101010101010101010101010101010101010101010101010101
           up 1m30s, state in /var/lib/weft
           reached at 192.0.2.1:6784
overlay    bridge weft (02:00:00:00:00:01), 10.32.0.1/12
           tap weft-tap, 2 queues, offloads tso udp-gso
           VXLAN to UDP 6784, VNI 1, sleeve to UDP 6783
           not encrypted, no password required
           MTU 1450 on an underlay of 1500
addresses  10.32.0.0/12, ready
           2 in use and 524286 free on this node
           owns 10.32.0.0-10.39.255.255
macs       1 on this node, 1 elsewhere
policies   3 network policies enforced
conntrack  1200 entries of 262144 at most
flooding   7 frames to all, 3 of multicast to listeners
           addresses asked of their owners 5, of this node 0, of all 1
network    1 target, discovery on, 1 control connections of 200 at most

PEER            STATE  FOR    ADDRESS           PATH   MTU   RTT     SENT  RECEIVED  REASON
node-3          down   1m15s  192.0.2.172:6784  vxlan  1450  -       0     0         no reply on UDP 6784 and 6783
192.0.2.7:8472  up     1m30s  192.0.2.7:8472    vxlan  1450  -       0     0
node-2          up     1m15s  192.0.2.171:6784  vxlan  1450  0.31ms  10    8

dropped    no_peer 3
";
        assert_eq!(page, expected, "\n{page}");
    }

    #[test]
    fn key_age_is_shown_with_a_password() {
        let mut status = crate::status::sample::status();
        status.overlay.encrypted = true;
        let peer = status.peers[1].id.unwrap();
        status.peers[1].encapsulation = control::Encapsulation::Sleeve;
        let cipher = "aes-256-gcm".to_owned();
        status.sessions = vec![SessionStatus {
            peer,
            cipher,
            age_secs: 75,
        }];
        let page = page(&status, None, true, false);
        assert!(
            page.contains("sleeve to UDP 6783\n           encrypted\n"),
            "{page}"
        );
        assert!(page.contains("  sleeve, key 1m15s  "), "{page}");
    }

    #[test]
    fn i8_unencrypted_link_in_trusted_subnet_is_marked() {
        let mut status = crate::status::sample::status();
        status.overlay.encrypted = true;
        status.overlay.trusted_subnets = vec!["192.0.2.0/24".parse().unwrap()];
        status.peers[1].plain = Some("192.0.2.0/24".parse().unwrap());
        let page = page(&status, None, true, false);
        let overlay = "encrypted except in trusted subnets (192.0.2.0/24)\n";
        assert!(page.contains(overlay), "{page}");
        let link = "  vxlan, plain (trusted subnet 192.0.2.0/24)  ";
        assert!(page.contains(link), "{page}");
    }

    #[test]
    fn formats_durations() {
        for (secs, shown) in [
            (0, "0s"),
            (59, "59s"),
            (61, "1m01s"),
            (3661, "1h01m"),
            (90_000, "1d01h"),
        ] {
            assert_eq!(span(secs), shown);
        }
        assert_eq!(rtt(90), "0.09ms");
        assert_eq!(rtt(12_345), "12ms");
    }
}
