//! The first five lines of `weft status`, and the faults below them.

use std::cmp::Reverse;
use std::fmt::{self, Write as _};

use control::{Fault, Health, PeerKind, PeerStatus, Status};

use super::{network, span};
use crate::cli::shown;
use crate::cli::terminal::{PLAIN, paint};

/// Control connections notice within this time of the link's failure that a peer has lost power.
const GOSSIP_LAG_SECS: u64 = 15;

/// Columns of the smallest common terminal.
const WIDTH: usize = 80;
/// Width of the label column.
const LABEL: usize = 11;
/// Number of faults that are explained without `-v`.
const EXPLAINED: usize = 5;
/// From this number on, free addresses of an IPv6 range are shown as "billions".
const COUNTLESS: u64 = 1 << 32;

/// Writes the summary. `now` is in seconds since 1970-01-01 UTC.
pub(super) fn write(
    out: &mut String,
    status: &Status,
    now: u64,
    verbose: bool,
    colour: bool,
) -> fmt::Result {
    let faults = faults(status, now);
    let health = faults.first().map_or(Health::Good, |fault| fault.health);
    let links_health = if linked(status).all(|peer| peer.state.is_open()) {
        Health::Good
    } else {
        health
    };
    let addresses_health = if status.ipam.ready {
        Health::Good
    } else {
        health
    };
    let lines = [
        ("health", health_line(health, &faults), Some(health)),
        ("node", node(status, now), None),
        ("links", links(status), warns(links_health)),
        ("addresses", addresses(status), warns(addresses_health)),
        ("pods", pods(status), None),
    ];
    for (label, text, health) in lines {
        let text = fit(&text, WIDTH - LABEL);
        match health.filter(|_| colour) {
            Some(health) => writeln!(out, "{label:<LABEL$}{}{text}{PLAIN}", paint(health))?,
            None => writeln!(out, "{label:<LABEL$}{text}")?,
        }
    }
    if let Some(migration) = status.migration.as_ref().filter(|one| one.is_running()) {
        writeln!(out, "migration  beside another network, {migration}")?;
    }
    let most = if verbose { faults.len() } else { EXPLAINED };
    if !faults.is_empty() {
        writeln!(out)?;
    }
    for fault in faults.iter().take(most) {
        // On one line, however long, so that a command in it can be copied.
        writeln!(out, "  {}", explain(fault))?;
    }
    if faults.len() > most {
        let more = faults.len() - most;
        writeln!(out, "  and {more} more: weft status -v")?;
    }
    Ok(())
}

/// The node's faults and its clients' failing connections, worst first.
pub(super) fn faults(status: &Status, now: u64) -> Vec<Fault> {
    let mut faults = status.faults(now);
    faults.extend(status.connections.problems.iter().map(|problem| Fault {
        health: problem.health,
        summary: "connections fail".to_owned(),
        subject: None,
        for_secs: problem.for_secs,
        detail: format!(
            "{}. For the cause: weft status --all",
            shown(&problem.summary())
        ),
    }));
    faults.sort_by_key(|fault| Reverse(fault.health));
    faults
}

fn warns(health: Health) -> Option<Health> {
    (health != Health::Good).then_some(health)
}

fn health_line(health: Health, faults: &[Fault]) -> String {
    let word = health.as_str();
    match faults {
        [] => word.to_owned(),
        [only] => format!("{word}: {}", only.summary),
        [first, more @ ..] => {
            let more = format!(", and {} more", more.len());
            let room = WIDTH - LABEL - word.len() - 2 - more.len();
            format!("{word}: {}{more}", fit(&first.summary, room))
        }
    }
}

fn node(status: &Status, now: u64) -> String {
    let node = &status.node;
    let at = node
        .underlay
        .first()
        .map_or_else(String::new, |address| format!(" at {}", address.ip()));
    let uptime = span(now.saturating_sub(node.started_unix));
    format!("{}{at}, weft {}, up {uptime}", node.name, status.version)
}

/// The other nodes. An address where none was found yet may be that of a node that is known
/// already.
fn linked(status: &Status) -> impl Iterator<Item = &PeerStatus> {
    let peers = status.peers.iter();
    peers.filter(|peer| peer.id.is_some() || peer.kind == PeerKind::Vtep)
}

fn links(status: &Status) -> String {
    let open = linked(status).filter(|peer| peer.state.is_open());
    let up = match linked(status).count() {
        0 if status.off.is_empty() => "no other node".to_owned(),
        0 => "none".to_owned(),
        all => format!("{} of {all} up", open.count()),
    };
    let up = match status.drained.len() {
        0 => up,
        _ => format!(
            "{up}, {} drained and down",
            control::first_few(&status.drained, 2)
        ),
    };
    let up = match status.off.len() {
        0 => up,
        _ => {
            let names = status.off.iter().map(|peer| &peer.name);
            let is_on = |peer: &PeerStatus| {
                peer.control_hops.is_some() && peer.since_secs >= GOSSIP_LAG_SECS
            };
            let state = match status.off.iter().any(is_on) {
                true => "out of reach",
                false => "off",
            };
            format!("{up}, {} roaming and {state}", control::first_few(names, 2))
        }
    };
    format!("{up}, {}", network::encryption(&status.overlay))
}

fn addresses(status: &Status) -> String {
    let ipam = &status.ipam;
    let line = |place: &str| {
        let free = match (ipam.ready, ipam.free) {
            (false, _) => "none for new pods".to_owned(),
            (true, COUNTLESS..) => format!("billions free{place}"),
            (true, free) => format!("{free} free{place}"),
        };
        format!("{}, {} in use, {free}", ipam.networks_text(), ipam.used)
    };
    match line(" on this node") {
        all if all.len() <= WIDTH - LABEL => all,
        _ => line(""),
    }
}

fn pods(status: &Status) -> String {
    let overlay = &status.overlay;
    let gateway = overlay
        .bridge_addresses
        .first()
        .map_or_else(String::new, |net| format!("gateway {}, ", net.addr()));
    let tracked = status.tracked.map_or_else(String::new, |table| {
        format!(
            ", conntrack {} % full",
            table.used * 100 / table.limit.max(1)
        )
    });
    let (pods, mtu) = (status.node.pods, overlay.mtu);
    let line = |gateway: &str| format!("{pods} attached, {gateway}MTU {mtu}{tracked}");
    // A long IPv6 address would push the rest out of the line.
    match line(&gateway) {
        all if all.len() <= WIDTH - LABEL => all,
        _ => line(""),
    }
}

fn explain(fault: &Fault) -> String {
    let mut text = fault.subject.clone().unwrap_or_default();
    if let (Some(_), Some(secs)) = (&fault.subject, fault.for_secs) {
        text += &format!(", for {}", span(secs));
    }
    if !text.is_empty() {
        text.push_str(": ");
    }
    text + &fault.detail
}

/// Shortens a text to a number of columns.
fn fit(text: &str, columns: usize) -> String {
    if text.chars().count() <= columns {
        return text.to_owned();
    }
    let kept: String = text.chars().take(columns.saturating_sub(3)).collect();
    format!("{}...", kept.trim_end())
}

#[cfg(test)]
mod tests;
