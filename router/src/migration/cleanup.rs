//! Removes the old network's devices, routes, rules and files from a node.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::Context as _;
use control::first_few;
use hostnet::link::{Link, LinkKind};
use hostnet::nft::{Family, ForeignRule, Nft, Step};
use hostnet::route::Route;
use hostnet::{Netlink, iptables};

use super::{MAX_NAMED, conflist};
use crate::install::CniDirs;
use crate::inventory::Snapshot;
use crate::old_networks::{
    DEVICES, FILES, IPIP_DEVICE, KUBE_ROUTER_RULES, RULES, TABLES, is_old_conflist, state_dirs,
};

/// `RTPROT_BIRD`, and the protocol of Calico's Felix.
const CALICO_PROTOCOLS: [u8; 2] = [12, 80];
/// Steps in a transaction. Calico has thousands of chains, and the send buffer is limited.
const MAX_STEPS: usize = 500;
/// Time limit for IP sets to become unused.
const IP_SET_TIMEOUT: Duration = Duration::from_secs(5);

/// Tells whether a chain, comment or IP set is the old network's.
type Filter<'a> = &'a dyn Fn(&str) -> bool;

/// Returns what stays, with the reason. Can be repeated after an error.
pub(super) fn remove(dirs: &CniDirs, inventory: &Snapshot) -> anyhow::Result<Vec<String>> {
    let (mut netlink, mut nft) = (Netlink::open()?, Nft::open()?);
    // kube-router may also be a firewall of its own, which stays.
    let has_kube_router = inventory
        .host_pods()
        .any(|name| name.starts_with("kube-router"));
    let is_old_name = &|name: &str| {
        RULES.contains(name)
            || !has_kube_router && KUBE_ROUTER_RULES.contains(name.trim_start_matches("inet6:"))
    };
    for family in [Family::Ip, Family::Ip6, Family::Arp] {
        remove_rules(&mut nft, family, is_old_name)
            .context("cannot delete the old network's rules")?;
    }
    let left = [
        (
            "chains of iptables-legacy, until the next reboot",
            legacy_chains(inventory, is_old_name)?,
        ),
        (
            "IP sets, until the next reboot",
            remove_ip_sets(&mut nft, is_old_name)?,
        ),
        (
            "devices, until the next reboot",
            remove_devices(&mut netlink, inventory)?,
        ),
        (
            "routes of unknown origin",
            remove_routes(&mut netlink, inventory)?,
        ),
        ("files, if they exist", remove_files(dirs)?),
    ];
    let left = left.into_iter().filter(|(_, names)| !names.is_empty());
    Ok(left
        .map(|(kind, names)| format!("{kind}: {}", first_few(names, 2 * MAX_NAMED)))
        .collect())
}

/// Whether a route leads into the old network, and not into weft's part of its range.
pub(super) fn is_old_route(route: &Route, inventory: &Snapshot) -> bool {
    inventory
        .old_ranges()
        .iter()
        .any(|old| old.contains(&route.dst))
        && !inventory
            .ranges()
            .networks()
            .any(|own| own.contains(&route.dst))
}

fn remove_rules(nft: &mut Nft, family: Family, is_old_name: Filter<'_>) -> anyhow::Result<()> {
    let tables = nft
        .tables(family)?
        .into_keys()
        .filter(|name| TABLES.contains(name));
    nft.apply(&Vec::from_iter(
        tables.map(|name| Step::Delete(family, name)),
    ))?;
    let mut chains = nft.all_chains(family)?;
    chains.retain(|chain| is_old_name(&chain.chain));
    // No packet may enter the chains while some of them are empty.
    let entries = nft
        .all_rules(family)?
        .into_iter()
        .filter(|rule| is_entry(rule, is_old_name));
    let steps: Vec<_> = entries
        .map(|rule| Step::DelRule {
            from: rule.chain,
            handle: rule.handle,
        })
        .chain(
            chains
                .iter()
                .map(|chain| Step::SetRules(chain.clone(), Vec::new())),
        )
        .chain(chains.iter().cloned().map(Step::DelChain))
        .collect();
    Ok(steps
        .chunks(MAX_STEPS)
        .try_for_each(|steps| nft.apply(steps))?)
}

/// Whether the old network has added this rule to a chain that stays.
fn is_entry(rule: &ForeignRule, is_old_name: Filter<'_>) -> bool {
    let is_old = rule.jump.as_ref().is_some_and(|chain| is_old_name(chain))
        || is_old_name(&rule.comment)
        || rule.chain.chain == "FORWARD" && rule.interface.as_deref() == Some("weave");
    is_old && !is_old_name(&rule.chain.chain)
}

fn legacy_chains(
    inventory: &Snapshot,
    is_old_name: Filter<'_>,
) -> anyhow::Result<BTreeSet<String>> {
    let mut chains = BTreeSet::new();
    for &range in inventory.old_ranges() {
        for table in iptables::tables(range)? {
            chains.extend(iptables::chains(&table, range).context("cannot read iptables-legacy")?);
        }
    }
    chains.retain(|name| is_old_name(name));
    Ok(chains)
}

fn remove_ip_sets(nft: &mut Nft, is_old_name: Filter<'_>) -> anyhow::Result<BTreeSet<String>> {
    let mut sets = nft.ip_sets()?;
    sets.retain(|name| is_old_name(name));
    // The kernel releases the sets of deleted rules after an RCU grace period. Weave Net also has
    // sets of sets, whose members can only be deleted after them.
    let started = Instant::now();
    while !sets.is_empty() && started.elapsed() < IP_SET_TIMEOUT {
        thread::sleep(IP_SET_TIMEOUT / 50);
        sets.retain(|name| nft.delete_ip_set(name).is_err());
    }
    let left = |name: String| Some(format!("{name} ({})", nft.delete_ip_set(&name).err()?));
    Ok(sets.into_iter().filter_map(left).collect())
}

fn remove_devices(netlink: &mut Netlink, inventory: &Snapshot) -> anyhow::Result<BTreeSet<String>> {
    let (links, mut left) = (netlink.links()?, BTreeSet::new());
    let is_old = |link: &Link| link.kind.is_some() && DEVICES.contains(&link.name);
    for link in links
        .iter()
        .filter(|link| is_old(link) || link.name == IPIP_DEVICE)
    {
        // One end of a veth pair goes with the other.
        if netlink.link_by_index(link.index)?.is_none() {
            continue;
        }
        let addresses = netlink.addresses(link.index)?.into_iter();
        let (old, others): (Vec<_>, Vec<_>) =
            addresses.partition(|has| inventory.is_old(&has.addr()));
        let has_guests = link.kind == Some(LinkKind::Bridge)
            && links
                .iter()
                .any(|port| port.master == Some(link.index) && !is_old(port));
        if link.name == IPIP_DEVICE {
            old.into_iter()
                .try_for_each(|address| netlink.del_address(link.index, address))?;
        } else if has_guests
            || others
                .iter()
                .any(|has| crate::host::is_reachable(has.addr()))
        {
            left.insert(format!("{} (in use)", link.name));
        } else if let Err(error) = netlink.delete_link(link.index) {
            left.insert(format!("{} ({:#})", link.name, anyhow::Error::from(error)));
        }
    }
    Ok(left)
}

fn remove_routes(netlink: &mut Netlink, inventory: &Snapshot) -> anyhow::Result<BTreeSet<String>> {
    let nodes: BTreeSet<_> = inventory
        .nodes()
        .into_iter()
        .flat_map(|node| node.addresses)
        .collect();
    let mut routes = Vec::from_iter(
        netlink
            .routes(None)?
            .into_iter()
            .map(|route| (route, false)),
    );
    for &range in inventory.old_ranges() {
        routes.extend(
            netlink
                .dropping_routes(range)?
                .into_iter()
                .map(|route| (route, true)),
        );
    }
    let mut left = BTreeSet::new();
    for (route, drops) in routes
        .iter()
        .filter(|(route, _)| is_old_route(route, inventory))
    {
        let leads_to_node = route.gateway.is_some_and(|via| nodes.contains(&via));
        if !leads_to_node && !CALICO_PROTOCOLS.contains(&route.protocol) {
            left.insert(route.dst.to_string());
        } else if *drops {
            netlink.del_dropping_route(route)?;
        } else {
            netlink.del_route(route)?;
        }
    }
    Ok(left)
}

fn remove_files(dirs: &CniDirs) -> anyhow::Result<BTreeSet<String>> {
    let mut left = BTreeSet::new();
    for dir in [&dirs.conf, &dirs.bin] {
        for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if is_old_conflist(&name) || FILES.contains(&name) {
                left.extend(state_dirs(&name).iter().map(ToString::to_string));
                let file = dir.join(&name);
                if let Err(error) = fs::remove_file(&file) {
                    let file = file.display();
                    anyhow::ensure!(
                        !is_old_conflist(&name),
                        "cannot delete {file}: {error}. Delete it on the node"
                    );
                    left.insert(format!("{file} ({})", error.kind()));
                }
            }
        }
    }
    conflist::end_selection(&dirs.conf)?;
    Ok(left)
}
