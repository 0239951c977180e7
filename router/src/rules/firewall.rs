//! Other firewalls of the host that drop packets from pods.
//!
//! Docker sets the policy of `FORWARD` to DROP, and packets on the bridge pass that chain. The
//! router adds an exception there itself. Other firewalls are up to the operator. Accepting packets
//! in weft's own tables does not help, because every table can drop them.

use std::net::IpAddr;

use hostnet::nft::{ChainRef, ClosedChain, DroppingChain, Family, Passage, Sees};
use ipnet::IpNet;

use crate::rules::{IpFamily, VETH_PREFIX, vxlan_device_of};

pub(super) const RELOAD_FIREWALLD: &str = "firewall-cmd --reload";

/// A firewall that drops or may drop packets from pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocked {
    /// The chain.
    pub by: String,
    /// The command that adds an exception for pods.
    pub command: String,
    /// The effect on pods.
    pub effect: Effect,
}

/// A packet that a trace has seen dropped.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DroppedPacket {
    /// The chain.
    pub chain: ChainRef,
    /// Position of the rule in the chain, from 1. `None`: the chain's policy.
    pub rule: Option<usize>,
    /// Source address of the packet.
    pub from: IpAddr,
    /// Destination address of the packet.
    pub to: IpAddr,
    /// Whether it had an outgoing interface. In the hooks prerouting and input, none has.
    pub is_leaving: bool,
}

/// What a firewall does with packets from pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Drops them.
    Drops,
    /// Drops packets to this machine.
    DropsToMachine,
    /// May drop them, because not all of its rules can be read.
    MayDrop,
}

impl From<Passage> for Effect {
    fn from(passage: Passage) -> Self {
        match passage {
            Passage::Closed => Self::Drops,
            Passage::Unclear | Passage::Open => Self::MayDrop,
        }
    }
}

/// iptables-legacy, whose tables are not in nftables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LegacyIptables {
    /// The command that changes its rules.
    pub program: &'static str,
    /// What its `FORWARD` chain does with pods' packets.
    pub pods: Passage,
}

/// Chains that drop or may drop pods' packets and that the router cannot change itself.
pub fn blocked(chains: &[ClosedChain], old: LegacyIptables, bridge: &str) -> Vec<Blocked> {
    let program = old.program;
    // Inserted at the top, because a rule may drop everything.
    let old = (old.pods != Passage::Open).then(|| Blocked {
        by: format!("{program} FORWARD"),
        command: format!(
            "{program} -I FORWARD -i {bridge} -j ACCEPT && {program} -I FORWARD -o {bridge} -j ACCEPT"
        ),
        effect: old.pods.into(),
    });
    let foreign = chains
        .iter()
        .filter(|chain| !chain.is_iptables() && chain.pods != Passage::Open);
    let foreign = foreign.map(|chain| Blocked {
        by: chain.name.to_string(),
        command: command(chain, bridge),
        effect: chain.pods.into(),
    });
    old.into_iter().chain(foreign).collect()
}

/// A chain that drops everything. The exception has to be inserted at the top.
pub fn dropped(chain: &DroppingChain, bridge: &str, tap: &str) -> Blocked {
    let name = &chain.name;
    let rule = |side: &str, interface: &str| {
        format!("insert rule {name} {side}name \"{interface}\" accept")
    };
    let ports = |side| ports(bridge, tap).map(|port| rule(side, &port)).join("; ");
    let rules = match chain.sees {
        Sees::ToMachine => rule("iif", bridge),
        // Matches the ports, because not every kernel can match the bridge's name.
        Sees::IntoBridge => ports("iif"),
        Sees::OutOfBridge => ports("oif"),
        Sees::FromRouter => rule("iif", tap),
    };
    let iptables = match (name.family, &name.table[..], &name.chain[..]) {
        (Family::Ip, "filter", "INPUT") => Some("iptables"),
        (Family::Ip6, "filter", "INPUT") => Some("ip6tables"),
        _ => None,
    };
    Blocked {
        by: name.to_string(),
        command: match iptables {
            Some(_) if chain.is_of_ufw => ufw_input(bridge),
            Some(program) => format!("{program} -I INPUT -i {bridge} -j ACCEPT"),
            None => format!("nft '{rules}'"),
        },
        effect: match chain.sees {
            Sees::ToMachine => Effect::DropsToMachine,
            _ => Effect::Drops,
        },
    }
}

/// The names of the bridge's ports, as rules match them.
fn ports(bridge: &str, tap: &str) -> [String; 4] {
    let [four, six] = IpFamily::ALL.map(|underlay| vxlan_device_of(bridge, underlay));
    [tap.to_owned(), four, six, format!("{VETH_PREFIX}*")]
}

/// The rule that has dropped a packet, and the command that adds an exception before it.
pub fn dropped_by(packet: &DroppedPacket, bridge: &str, tap: &str, range: IpNet) -> Blocked {
    let name = &packet.chain;
    let part = match packet.rule {
        Some(number) => format!("rule {number}"),
        None => "policy".to_owned(),
    };
    let iptables = match name.family {
        Family::Ip => Some("iptables"),
        Family::Ip6 => Some("ip6tables"),
        Family::Inet | Family::Bridge | Family::Netdev | Family::Arp => None,
    };
    let is_of_ufw = |hook| {
        let chains = ["ufw", "ufw6"].map(|ufw| format!("{ufw}-user-{hook}"));
        chains.contains(&name.chain)
    };
    let tables = ["filter", "mangle", "raw", "security"];
    let command = match iptables.filter(|_| tables.contains(&name.table.as_str())) {
        Some(_) if is_of_ufw("input") => ufw_input(bridge),
        Some(_) if is_of_ufw("forward") => ufw_forward(bridge, range),
        Some(program) => iptables_exception(
            program,
            name,
            bridge,
            (!range.contains(&packet.to)).then_some(range),
        ),
        None if name.family == Family::Inet && name.table == "firewalld" => firewalld(bridge),
        None => {
            // Frames on a bridge have the names of its ports.
            let interfaces = match name.family {
                Family::Bridge | Family::Netdev => ports(bridge, tap).to_vec(),
                Family::Inet | Family::Ip | Family::Ip6 | Family::Arp => vec![bridge.to_owned()],
            };
            let sides: &[&str] = match packet.is_leaving {
                true => &["iif", "oif"],
                false => &["iif"],
            };
            let rules = interfaces.iter().flat_map(|interface| {
                let rule =
                    move |side| format!("insert rule {name} {side}name \"{interface}\" accept");
                sides.iter().map(rule)
            });
            format!("nft '{}'", rules.collect::<Vec<_>>().join("; "))
        }
    };
    Blocked {
        by: format!("{name}, {part}"),
        command,
        effect: Effect::Drops,
    }
}

/// A chain of iptables-legacy that drops pods' packets. `leaving` is the range, if they leave it.
pub fn dropped_by_legacy(name: &ChainRef, bridge: &str, leaving: Option<IpNet>) -> Blocked {
    let program = match name.family {
        Family::Ip6 => "ip6tables-legacy",
        _ => "iptables-legacy",
    };
    Blocked {
        by: format!("{program} {} {}", name.table, name.chain),
        command: iptables_exception(program, name, bridge, leaving),
        effect: Effect::Drops,
    }
}

fn iptables_exception(
    program: &str,
    name: &ChainRef,
    bridge: &str,
    leaving: Option<IpNet>,
) -> String {
    let table = match name.table.as_str() {
        "filter" => String::new(),
        table => format!(" -t {table}"),
    };
    let (into, out) = (format!("-i {bridge}"), format!("-o {bridge}"));
    let pods = match (name.chain.as_str(), leaving) {
        ("INPUT" | "PREROUTING", _) => vec![into],
        // The interface that they came from is not known any more.
        ("POSTROUTING", Some(range)) => vec![format!("-s {range}")],
        ("OUTPUT" | "POSTROUTING", _) => vec![out],
        _ => vec![into, out],
    };
    let rules = pods
        .iter()
        .map(|pods| format!("{program}{table} -I {} {pods} -j ACCEPT", name.chain));
    rules.collect::<Vec<_>>().join(" && ")
}

/// Docker puts each of its bridges into the zone `docker`, and fails if one is in another zone. It
/// keeps a zone of that name that exists, and otherwise creates the same. The first command fails if
/// the zone exists.
pub(super) fn firewalld(bridge: &str) -> String {
    let permanent = "firewall-cmd --permanent";
    format!(
        "firewall-cmd -q --permanent --new-zone=docker; \
        {permanent} --zone=docker --set-target=ACCEPT && \
        {permanent} --zone=docker --change-interface={bridge} && {RELOAD_FIREWALLD}"
    )
}

/// The commands that open a router's ports, one line for each firewall.
pub fn opening_ports(tcp: u16, udp: &[u16]) -> String {
    let udp: Vec<_> = udp.iter().map(u16::to_string).collect();
    format!(
        "  ufw allow {tcp}/tcp && ufw allow {}/udp\n  firewall-cmd --permanent \
        --add-port={tcp}/tcp --add-port={}/udp && {RELOAD_FIREWALLD}",
        udp.join(","),
        udp.join("/udp --add-port=")
    )
}

/// Before the operator's rules, which may deny the packets.
pub(super) fn ufw_input(bridge: &str) -> String {
    format!("ufw prepend allow in on {bridge}")
}

fn ufw_forward(bridge: &str, range: IpNet) -> String {
    format!(
        "ufw route prepend allow in on {bridge} && \
        ufw route prepend allow out on {bridge} from {range}"
    )
}

fn command(chain: &ClosedChain, bridge: &str) -> String {
    let name = &chain.name;
    if (name.family, name.table.as_str()) == (Family::Inet, "firewalld") {
        return firewalld(bridge);
    }
    // A rule after one that drops everything has no effect.
    let add = match chain.last {
        Some(_) => "insert",
        None => "add",
    };
    format!(
        "nft '{add} rule {name} iifname \"{bridge}\" accept; {add} rule {name} oifname \"{bridge}\" accept'"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(family: Family, table: &str, chain: &str, pods: Passage) -> ClosedChain {
        ClosedChain {
            name: ChainRef {
                family,
                table: table.into(),
                chain: chain.into(),
            },
            last: None,
            accepts: [None; 2],
            pods,
        }
    }

    #[test]
    fn the_exception_belongs_before_the_rule_that_drops() {
        for (family, table, name, rule, by, command) in [
            (
                Family::Ip,
                "mangle",
                "POSTROUTING",
                Some(3),
                "ip mangle POSTROUTING, rule 3",
                "iptables -t mangle -I POSTROUTING -s 10.32.0.0/12 -j ACCEPT",
            ),
            (
                Family::Ip,
                "filter",
                "FORWARD",
                Some(2),
                "ip filter FORWARD, rule 2",
                "iptables -I FORWARD -i weft -j ACCEPT && iptables -I FORWARD -o weft -j ACCEPT",
            ),
            (
                Family::Ip6,
                "raw",
                "PREROUTING",
                None,
                "ip6 raw PREROUTING, policy",
                "ip6tables -t raw -I PREROUTING -i weft -j ACCEPT",
            ),
            (
                Family::Ip6,
                "filter",
                "ufw6-user-input",
                Some(1),
                "ip6 filter ufw6-user-input, rule 1",
                "ufw prepend allow in on weft",
            ),
            (
                Family::Inet,
                "mine",
                "input",
                None,
                "inet mine input, policy",
                "nft 'insert rule inet mine input iifname \"weft\" accept'",
            ),
            (
                Family::Bridge,
                "mine",
                "all",
                Some(1),
                "bridge mine all, rule 1",
                "nft 'insert rule bridge mine all iifname \"weft-tap\" accept; \
                 insert rule bridge mine all oifname \"weft-tap\" accept; \
                 insert rule bridge mine all iifname \"weft-vx\" accept; \
                 insert rule bridge mine all oifname \"weft-vx\" accept; \
                 insert rule bridge mine all iifname \"weft_v6\" accept; \
                 insert rule bridge mine all oifname \"weft_v6\" accept; \
                 insert rule bridge mine all iifname \"vw*\" accept; \
                 insert rule bridge mine all oifname \"vw*\" accept'",
            ),
        ] {
            let packet = DroppedPacket {
                chain: chain(family, table, name, Passage::Closed).name,
                rule,
                from: [10, 32, 0, 1].into(),
                to: [192, 0, 2, 1].into(),
                is_leaving: !name.ends_with("input") && name != "PREROUTING",
            };
            let range = "10.32.0.0/12".parse().unwrap();
            let blocked = dropped_by(&packet, "weft", "weft-tap", range);
            assert_eq!((&blocked.by[..], &blocked.command[..]), (by, command));
        }
    }

    #[test]
    fn each_firewall_gets_the_right_command() {
        let chains = [
            chain(Family::Ip, "filter", "FORWARD", Passage::Closed),
            chain(Family::Inet, "firewalld", "filter_FORWARD", Passage::Closed),
            chain(Family::Inet, "mine", "forward", Passage::Unclear),
            chain(Family::Inet, "knows", "forward", Passage::Open),
        ];
        let old = LegacyIptables {
            program: "iptables-legacy",
            pods: Passage::Closed,
        };
        let found = blocked(&chains, old, "weft");
        let effects: Vec<_> = found.iter().map(|blocked| blocked.effect).collect();
        assert_eq!(effects, [Effect::Drops, Effect::Drops, Effect::MayDrop]);
        let commands: Vec<_> = found.iter().map(|blocked| &blocked.command[..]).collect();
        assert_eq!(
            commands,
            [
                "iptables-legacy -I FORWARD -i weft -j ACCEPT && \
                 iptables-legacy -I FORWARD -o weft -j ACCEPT",
                &firewalld("weft"),
                "nft 'add rule inet mine forward iifname \"weft\" accept; \
                 add rule inet mine forward oifname \"weft\" accept'",
            ]
        );
    }
}
