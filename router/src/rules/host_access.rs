//! Limits firewall advice to what containers need from their host: DNS, and ICMP for the health
//! checks.

use control::Ranges;

use super::firewall::{Blocked, Effect, RELOAD_FIREWALLD, firewalld, ufw_input};
use crate::settings::Settings;

/// Containers and the bridge may have such addresses without an IPv6 range too.
const LINK_LOCAL: &str = "fe80::/10";

/// The packets from a network's containers that their host has to accept.
#[derive(Debug, Clone)]
pub struct HostAccess {
    bridge: String,
    ranges: Ranges,
    /// The port of DNS. `None` in Kubernetes, whose pods also need the API server and kubelet.
    only_port: Option<u16>,
}

impl HostAccess {
    /// What the containers of this network need.
    pub fn new(settings: &Settings) -> Self {
        Self {
            bridge: settings.bridge.clone(),
            ranges: settings.ranges,
            only_port: (!settings.kubernetes).then(|| settings.names_port()),
        }
    }

    /// Changes the command, so that it opens nothing else on this machine.
    pub fn limit(&self, mut blocked: Blocked) -> Blocked {
        let Some(port) = self.only_port else {
            return blocked;
        };
        let command = &blocked.command;
        blocked.command = if *command == firewalld(&self.bridge) {
            self.firewalld()
        } else if blocked.effect != Effect::DropsToMachine {
            return blocked;
        } else if *command == ufw_input(&self.bridge) {
            // ufw admits ICMP itself.
            format!("{command} to any port {port}")
        } else if let Some(rules) = command.strip_prefix("nft '") {
            let rules = rules.trim_end_matches('\'').split("; ");
            let rules = rules.map(|rule| self.nft_rules(rule, port));
            format!("nft '{}'", Vec::from_iter(rules).join("; "))
        } else {
            let rules = command.split(" && ");
            Vec::from_iter(rules.map(|rule| self.iptables_rules(rule, port))).join(" && ")
        };
        blocked
    }

    /// The commands that put the bridge into a zone of firewalld, with only this access.
    pub fn firewalld(&self) -> String {
        let all = firewalld(&self.bridge);
        match self.only_port.map(|port| self.firewalld_rules(port)) {
            Some(rules) => all.replace(RELOAD_FIREWALLD, &format!("{rules} && {RELOAD_FIREWALLD}")),
            None => all,
        }
    }

    /// The zone accepts everything, and has Docker's own bridges too. So rich rules reject the
    /// ranges. They see only packets to this machine, and their priority puts them after the ports.
    fn firewalld_rules(&self, port: u16) -> String {
        let zone = "firewall-cmd --permanent --zone=docker";
        let reject = |range: String| {
            let family = if range.contains(':') { "ipv6" } else { "ipv4" };
            format!(
                "{zone} --add-rich-rule='rule priority=1 family={family} source address={range} reject'"
            )
        };
        let ranges = self.ranges.networks().map(|range| range.to_string());
        let mut rules = vec![
            format!("{zone} --add-port={port}/tcp --add-port={port}/udp"),
            format!("{zone} --add-protocol=icmp --add-protocol=ipv6-icmp"),
        ];
        rules.extend(ranges.chain([LINK_LOCAL.to_owned()]).map(reject));
        rules.join(" && ")
    }

    fn nft_rules(&self, rule: &str, port: u16) -> String {
        let from_bridge = format!("iifname \"{}\"", self.bridge);
        let Some(start) = rule.strip_suffix(&format!("{from_bridge} accept")) else {
            return rule.to_owned();
        };
        let start = format!("{start}{from_bridge} meta l4proto");
        format!("{start} {{ tcp, udp }} th dport {port} accept; {start} {{ icmp, icmpv6 }} accept")
    }

    fn iptables_rules(&self, rule: &str, port: u16) -> String {
        let Some((start, target)) = rule.split_once(&format!("-i {} -j", self.bridge)) else {
            return rule.to_owned();
        };
        let icmp = match rule.starts_with("ip6") {
            true => "icmpv6",
            false => "icmp",
        };
        let [udp, tcp] = ["udp", "tcp"].map(|name| format!("{name} --dport {port}"));
        let only = |what| format!("{start}-i {} -p {what} -j{target}", self.bridge);
        [&udp, &tcp, icmp].map(only).join(" && ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limited(only_port: Option<u16>, effect: Effect, command: &str) -> String {
        let access = HostAccess {
            bridge: "weft".to_owned(),
            ranges: Ranges::parse("10.32.0.0/12,fd00::/64", "").unwrap(),
            only_port,
        };
        let blocked = Blocked {
            by: String::new(),
            command: command.to_owned(),
            effect,
        };
        access.limit(blocked).command
    }

    #[test]
    fn input_is_limited_to_dns_and_icmp() {
        for (all, only) in [
            (
                "ufw prepend allow in on weft",
                "ufw prepend allow in on weft to any port 53",
            ),
            (
                "ip6tables -I INPUT -i weft -j ACCEPT",
                "ip6tables -I INPUT -i weft -p udp --dport 53 -j ACCEPT && \
                 ip6tables -I INPUT -i weft -p tcp --dport 53 -j ACCEPT && \
                 ip6tables -I INPUT -i weft -p icmpv6 -j ACCEPT",
            ),
            (
                "nft 'insert rule inet a b iifname \"weft\" accept'",
                "nft 'insert rule inet a b iifname \"weft\" meta l4proto { tcp, udp } th dport 53 \
                 accept; insert rule inet a b iifname \"weft\" meta l4proto { icmp, icmpv6 } accept'",
            ),
        ] {
            assert_eq!(limited(Some(53), Effect::DropsToMachine, all), only);
            assert_eq!(limited(Some(53), Effect::Drops, all), all);
            assert_eq!(limited(None, Effect::DropsToMachine, all), all);
        }
    }

    #[test]
    fn firewalld_rejects_each_range_outside_kubernetes() {
        let all = firewalld("weft");
        assert_eq!(limited(None, Effect::Drops, &all), all);
        let only = limited(Some(53), Effect::Drops, &all);
        let added = only.split(" && ").skip(2);
        let added = added.map(|one| one.trim_start_matches("firewall-cmd --permanent --zone="));
        assert_eq!(
            Vec::from_iter(added),
            [
                "docker --add-port=53/tcp --add-port=53/udp",
                "docker --add-protocol=icmp --add-protocol=ipv6-icmp",
                "docker --add-rich-rule='rule priority=1 family=ipv4 source address=10.32.0.0/12 reject'",
                "docker --add-rich-rule='rule priority=1 family=ipv6 source address=fd00::a20:0/108 reject'",
                "docker --add-rich-rule='rule priority=1 family=ipv6 source address=fe80::/10 reject'",
                "firewall-cmd --reload",
            ]
        );
    }
}
