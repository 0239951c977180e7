//! Describes the nodes' kernel state in lines that are equal for equal clusters.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{History, lock};

/// An interface can vanish while this runs. One that is down shows `noop` only if it was never up.
/// The shortcut is a filter with the priority 65001, instead of tcx, on each port that has ever needed
/// the stamp.
const DUMP: &str = r#"set +e; {
    ip -o link; ip -o address; bridge -d -o link
    for family in -4 -6; do ip $family rule | sed "s/^/rule$family /"; ip -o $family route show table all; done
    ip neighbour show nud permanent; ip neighbour show proxy
    bridge fdb | grep -E 'permanent|static' | grep -Ev '^(33:33|01:00:5e)'
    for device in $(tc qdisc | awk '/clsact|ingress/ { print $5 }'); do for hook in ingress egress; do
        tc filter show dev $device $hook | grep -v 'pref 65001' | grep -q bpf && echo "bpf $device $hook"
    done; done
    grep -s . /proc/sys/net/ipv?/conf/{all,eth0,weft}/{forwarding,rp_filter,proxy_arp,accept_ra}
} | sed -E '/fe80::/d; s/^[0-9]+: //; s/qdisc noop/qdisc noqueue/
    s/@[^:]+|brd \S+|link-netns\S* \S+|alias .*//g'"#;

/// The number of times that each line occurs.
type State = BTreeMap<String, usize>;

impl History {
    pub(super) fn kernel_state(&self) -> Result<State> {
        let mut owners = BTreeMap::new();
        for end in self.running_pods() {
            let addresses = end.pod.addresses().map(|address| address.to_string());
            let own = addresses.chain([end.pod.mac.to_string()]);
            owners.extend(own.map(|address| (address, end.pod.layout.name.clone())));
        }
        for machine in &self.machines {
            for address in &lock(&machine.card).addresses {
                owners.insert(address.to_string(), machine.layout.name.clone());
            }
        }
        let mut state = State::new();
        for machine in &self.machines {
            let text =
                machine.shell(DUMP)? + &nft_lines(&machine.shell("nft -j -s list ruleset")?)?;
            for line in text.replace("\":", " ").lines() {
                let words = line.split(|c: char| !c.is_alphanumeric() && !".:_-!=".contains(c));
                let words = words.filter(|word| !["", ":"].contains(word));
                let words = words.map(|word| {
                    owners
                        .get(word)
                        .map_or_else(|| generalise(word), String::as_str)
                });
                let line = format!(
                    "{}: {}",
                    machine.layout.name,
                    words.collect::<Vec<_>>().join(" ")
                );
                *state.entry(line).or_default() += 1;
            }
        }
        Ok(state)
    }
}

pub(super) fn differences(found: &State, fresh: &State) -> BTreeSet<String> {
    // A node keeps its policy tables after its last isolated pod, without effect.
    let isolating: BTreeSet<_> = fresh.keys().filter_map(|line| policy_node(line)).collect();
    let counts = |line: &&String| policy_node(line).is_none_or(|node| isolating.contains(node));
    // The first such source brings a node's IPv6 device up, and the last takes it down.
    let unequal = &nodes_with_ipv6_source(found) ^ &nodes_with_ipv6_source(fresh);
    let describe = |line| {
        let [found, fresh] = [found, fresh].map(|state| state.get::<String>(line).unwrap_or(&0));
        (found != fresh).then(|| format!("{found} instead of {fresh}: {line}"))
    };
    found
        .keys()
        .chain(fresh.keys())
        .filter(counts)
        .filter(|line| !is_ipv6_source(line) && !is_kept_on_purpose(line))
        .filter(|line| ipv6_device_node(line).is_none_or(|node| !unequal.contains(node)))
        .filter_map(describe)
        .collect()
}

/// Whether a line admits frames from a peer's current IPv6 address. Links prefer IPv4, so timing
/// decides whether a peer has answered there, also in a new cluster.
fn is_ipv6_source(line: &str) -> bool {
    let (_, rest) = line.split_once(": ").unwrap_or_default();
    let is_element = rest.contains("vteps6 ") || rest.contains("kernel_peers6 ");
    let is_route = rest.starts_with("node") && rest.ends_with("proto 67 metric 1024 pref medium");
    // A route through the bridge takes pods to a relayed node.
    is_route && !rest.contains(" dev weft ") || is_element && rest.contains(" node")
}

fn nodes_with_ipv6_source(state: &State) -> BTreeSet<&str> {
    let sources = state.keys().filter(|line| is_ipv6_source(line));
    let nodes = sources.filter_map(|line| Some(line.split_once(':')?.0));
    nodes.collect()
}

/// The node of a line about the VXLAN device for IPv6, or about its rules.
fn ipv6_device_node(line: &str) -> Option<&str> {
    let (node, rest) = line.split_once(": ")?;
    let is_filter = rest.starts_with("rule chain ") && rest.contains("vteps6 ");
    let is_routing = rest.starts_with("rule-6 ") && rest.contains(" dport 6786 ");
    (rest.contains("weft_v6") || is_filter || is_routing).then_some(node)
}

/// Whether a line is a counter, which outlives its rules, or belongs to a problem's running trace, or
/// to the hook that follows DNAT for ten minutes after a dropped connection attempt.
fn is_kept_on_purpose(line: &str) -> bool {
    let (_, rest) = line.split_once(": ").unwrap_or_default();
    let is_hook = rest.starts_with("rule chain translated ") || rest.contains(" name translated ");
    rest.starts_with("counter ")
        || rest.contains("weft_trace_")
        || is_hook && rest.contains("weft_refusals")
}

/// The node of a line about the policy tables.
fn policy_node(line: &str) -> Option<&str> {
    let (node, rest) = line.split_once(':')?;
    rest.contains("weft_policy").then_some(node)
}

/// One line for each nftables object, and for each element that traffic has not added.
fn nft_lines(json: &str) -> Result<String> {
    type Object = BTreeMap<String, BTreeMap<String, Value>>;
    let ruleset: BTreeMap<String, Vec<Object>> = serde_json::from_str(json)?;
    let mut text = String::new();
    for (kind, mut fields) in ruleset.into_values().flatten().flatten() {
        let elements = fields.remove("elem").unwrap_or_default();
        fields.retain(|key, _| !["handle", "size", "packets", "bytes"].contains(&key.as_str()));
        let object = format!("{kind} {}", serde_json::to_string(&fields)?);
        text += &format!("{object}\n");
        // The set `generation` counts the changes of the policies.
        if !["timeout", "dynamic", "generation"]
            .iter()
            .any(|word| object.contains(word))
        {
            for element in elements.as_array().into_iter().flatten() {
                text += &format!("element {} {} {element}\n", fields["table"], fields["name"]);
            }
        }
    }
    Ok(text)
}

/// Replaces a word that differs between equal clusters with its kind.
fn generalise(word: &str) -> &str {
    match word.parse::<u64>() {
        Ok(1300..1500) => "MTU",
        Ok(10_000..) => "NUMBER",
        _ if word.len() == 17 && word.matches(':').count() == 5 => "MAC",
        _ if ["10.3", "10.4"].iter().any(|range| word.starts_with(range)) => "IPv4",
        _ if word.starts_with("fd32:") => "IPv6",
        _ if word.starts_with("fe80:") => "LINK_LOCAL",
        _ if word.starts_with("vw") => "PORT",
        _ => word,
    }
}

/// The IPv6 device is a leftover unless a source on the same node explains it.
pub(crate) fn ipv6_device_needs_a_source() -> Result<()> {
    let device = [
        "node2: weft_v6: BROADCAST MULTICAST UP LOWER_UP",
        "node2: rule chain input expr protocol ip6 op == right from_vteps6 counter",
        "node2: rule-6 32765: from all iif lo ipproto udp dport 6786 lookup NUMBER",
    ];
    let own = "node2: element weft from_vteps6 node1";
    let other = "node1: element weft from_vteps6 node2";
    let copy = "node2: node1 dev eth0 table NUMBER proto 67 metric 1024 pref medium";
    let relayed = "node2: node3 via IPv6 dev weft table NUMBER proto 67 metric 1024 pref medium";
    let state = |lines: &[&str]| lines.iter().map(|line| ((*line).to_owned(), 1)).collect();
    for (found, fresh, expected) in [
        (&[own][..], &[][..], 0),
        (&[], &[], device.len()),
        (&[other], &[], device.len()),
        (&[own], &[own], device.len()),
        (&[own, copy, relayed], &[relayed], 0),
        (&[relayed], &[], device.len() + 1),
    ] {
        let lines = differences(&state(&[found, &device].concat()), &state(fresh));
        ensure!(lines.len() == expected, "{found:?}, {fresh:?}: {lines:?}");
    }
    Ok(())
}
