//! An entry of the setting `mute`, or of the label `weft/mute`.

use std::fmt;
use std::str::FromStr;

use ipnet::IpNet;

use crate::{FailedEnd, FailedFlow, address_or_network};

/// Names a client or a server, and optionally the server's port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mute {
    text: String,
    name: String,
    network: Option<IpNet>,
    port: Option<u16>,
    /// `None` for any.
    protocol: Option<String>,
}

impl FromStr for Mute {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let with_port = text
            .rsplit_once(':')
            .filter(|_| address_or_network(text).is_none());
        let protocol = ["tcp", "udp", "sctp"].into_iter().find(|protocol| {
            with_port.is_some_and(|(_, port)| {
                port.split_once('/').is_some_and(|(_, it)| it == *protocol)
            })
        });
        let with_port = with_port.and_then(|(name, port)| {
            let port = protocol
                .and(port.split_once('/'))
                .map_or(port, |(number, _)| number);
            Some((name.trim_matches(['[', ']']), port.parse().ok()?))
        });
        let (name, port) = with_port.map_or((text, None), |(name, port)| (name, Some(port)));
        let is_word = |word: &str| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            !word.is_empty() && word.chars().all(is_plain)
        };
        // Digits and dots alone are a mistyped address.
        let is_name =
            name.splitn(2, '/').all(is_word) && name.contains(|c: char| c.is_ascii_alphabetic());
        if port == Some(0) || !is_name && address_or_network(name).is_none() {
            return Err(
                "name a pod, workload, namespace, node, Service, address or CIDR, with an optional \
                 port from 1 to 65535, such as shop/db:5432 or 203.0.113.0/24",
            );
        }
        Ok(Self {
            text: text.to_owned(),
            name: name.to_owned(),
            network: address_or_network(name),
            port,
            protocol: protocol.map(str::to_owned),
        })
    }
}

impl fmt::Display for Mute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Mute {
    /// Whether it is the name of a Service.
    pub fn is_service(&self) -> bool {
        self.name.rsplit('.').next() == Some("svc")
    }

    /// The entries in the value of a label, each parsed.
    pub fn list(value: &str) -> impl Iterator<Item = (&str, Result<Self, &'static str>)> {
        value
            .split(',')
            .map(str::trim)
            .map(|one| (one, one.parse()))
    }

    /// Whether it names an end of the flow, and no other port.
    pub fn covers(&self, flow: &FailedFlow) -> bool {
        let mut ends = [&flow.from, &flow.to].into_iter().chain(&flow.asked);
        self.port.is_none_or(|port| port == flow.port)
            && self
                .protocol
                .as_ref()
                .is_none_or(|protocol| *protocol == flow.protocol)
            && ends.any(|end| self.names(end))
    }

    fn names(&self, end: &FailedEnd) -> bool {
        if let Some(network) = self.network {
            return network.contains(&end.address);
        }
        let is_meant = |name: &String| {
            let parts = name.split_once('/');
            *name == self.name
                || parts.is_some_and(|parts| <[_; 2]>::from(parts).contains(&&*self.name))
        };
        let mut names = [&end.name]
            .into_iter()
            .chain(&end.workload)
            .chain(&end.node);
        names.any(is_meant)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn entry_covers_a_flow_if_it_names_an_end_and_no_other_port() {
        let flow = json!({"protocol": "tcp", "port": 5432, "failure": "refused",
            "began_secs": 20, "last_secs": 0,
            "from": {"name": "shop/web-1", "workload": "shop/web", "node": "node1", "kind": "pod",
                "address": "10.32.0.2"},
            "to": {"name": "fd00::7", "kind": "outside", "address": "fd00::7"},
            "asked": {"name": "db.pay.svc", "kind": "outside", "address": "10.96.0.20"}});
        let flow: FailedFlow = serde_json::from_value(flow).unwrap();
        let ends = "shop/web-1 shop/web web shop node1 10.32.0.2 10.32.0.0/24 fd00::7 fd00::1/64 \
            db.pay.svc 10.96.0.20 010.032.000.000/24";
        let others = "shop/we pay/web sho node2 10.32.0.3 10.33.0.0/16 fd00::8 db.shop.svc";
        for (names, is_end) in [(ends, true), (others, false)] {
            for name in names.split(' ') {
                let host = if name.contains(':') {
                    format!("[{name}]")
                } else {
                    name.to_owned()
                };
                let texts = [
                    name.to_owned(),
                    format!("{host}:5432"),
                    format!("{host}:5432/udp"),
                ];
                let covers = texts.map(|text| text.parse::<Mute>().unwrap().covers(&flow));
                assert_eq!(covers, [is_end, is_end, false], "{name}");
            }
        }
    }

    #[test]
    fn bad_entries_are_refused() {
        let bad = "|:80|db:|db:0|db:70000|db:http|a/b/c|shop/*|a b|10.0.0.256|10.0.0.0/33|/db";
        for text in bad.split('|') {
            assert!(text.parse::<Mute>().is_err(), "{text}");
        }
    }
}
