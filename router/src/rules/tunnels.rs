//! Keeps unencrypted frames in a VPN whose interface is deleted.
//!
//! The default route applies at once, and links need seconds to fail. So the kernel remembers the
//! peers that it has reached through a tunnel, and drops their frames on other interfaces. Probes
//! pass. If the peer answers outside of the tunnels, the route has moved, and frames pass too until
//! it returns.

use std::collections::BTreeSet;
use std::time::Duration;

use hostnet::nft::{Base, Expr, HookPoint, Meta, Set, Table};
use wire::{probe, sleeve, vxlan};

use super::Side::{Destination, Source};
use super::forwarding::interfaces;
use super::{
    IpFamily, RuleSettings, STALE_ROUTE, UDP, accept, chain, drop_as, filter, goto, is, is_not,
    load, lookup, rule, set,
};

/// The set of the tunnels' names.
const TUNNELS: &str = "tunnels";
/// The sets of the peers behind them, and of those that have answered elsewhere since.
const TUNNELLED: &str = "tunnelled";
const REROUTED: &str = "rerouted";
/// Ends an entry: one tick of the slowest kernel clock. A shorter time would count as none.
const EXPIRE_AT_ONCE: Duration = Duration::from_millis(10);
/// Without a limit, each packet of a busy link would restart that timeout.
const EXPIRIES_PER_SECOND: u32 = 20;
/// The chain for datagrams to routers and VXLAN devices.
const TO_PEERS: &str = "to_tunnelled";
const UDP_HEADER_LEN: usize = 8;

impl RuleSettings {
    /// Adds the rules to the `inet` table.
    pub(super) fn keep_in_tunnels(&self, table: &mut Table, tunnels: &BTreeSet<String>) {
        let port_at = |offset, port: u16| {
            vec![
                load(Base::Transport, offset, 2),
                is(&port.to_be_bytes()),
                Expr::Meta(Meta::L4Proto),
                is(&[UDP]),
            ]
        };
        let to_port = |port| port_at(2, port);
        // Either end of sleeve may have a spare port, or that of a NAT.
        let is_sleeve = [to_port(self.sleeve_port), port_at(0, self.sleeve_port)];
        let is_vxlan = [self.kernel_vxlan_port(), self.vxlan_port].map(to_port);
        let leaving = is_vxlan.iter().chain(&is_sleeve);
        let leaving = leaving.map(|port| rule([&port[..], &[goto(TO_PEERS)]].concat()));

        let is_from_router = [&[to_port(self.vxlan_port)][..], &is_sleeve].concat();

        let is_probe = |header_len| payload(header_len, &probe::GROUP.0, is);
        let mut harmless = vec![[to_port(self.vxlan_port), is_probe(vxlan::HEADER_LEN)]];
        for port in &is_sleeve {
            harmless.push([port.clone(), is_probe(sleeve::HEADER_LEN)]);
            harmless.push([port.clone(), payload(0, &[sleeve::Kind::PLAIN.0], is_not)]);
        }
        let harmless = Vec::from_iter(
            harmless
                .iter()
                .map(|parts| rule([parts.concat(), vec![accept()]].concat())),
        );

        let (mut inside, mut outside, mut arriving) = (Vec::new(), Vec::new(), Vec::new());
        for family in IpFamily::ALL {
            let remember =
                |side, name| vec![family.load(side), Expr::Remember(family.name(name), None)];
            let is_in =
                |side, name, absent| vec![family.load(side), lookup(&family.name(name), absent)];
            let by_tunnel = |side, absent| {
                [
                    vec![Expr::Meta(side), lookup(TUNNELS, absent)],
                    family.packets(),
                ]
                .concat()
            };
            inside.push(rule(
                [
                    by_tunnel(Meta::OutName, false),
                    is_in(Destination, REROUTED, false),
                    vec![
                        Expr::Limit(EXPIRIES_PER_SECOND),
                        Expr::Remember(family.name(REROUTED), Some(EXPIRE_AT_ONCE)),
                    ],
                ]
                .concat(),
            ));
            inside.push(rule(
                [
                    by_tunnel(Meta::OutName, false),
                    remember(Destination, TUNNELLED),
                    vec![accept()],
                ]
                .concat(),
            ));
            outside.push(rule(
                [
                    family.packets(),
                    is_in(Destination, TUNNELLED, false),
                    is_in(Destination, REROUTED, true),
                    // Without a router, nothing ends the kernel path.
                    remember(Destination, TUNNELLED),
                    drop_as(STALE_ROUTE),
                ]
                .concat(),
            ));
            arriving.extend(is_from_router.iter().map(|port| {
                rule(
                    [
                        port.clone(),
                        by_tunnel(Meta::InName, true),
                        is_in(Source, TUNNELLED, false),
                        remember(Source, REROUTED),
                    ]
                    .concat(),
                )
            }));
            table.sets.extend([TUNNELLED, REROUTED].map(|name| Set {
                timeout: Some(peer_timeout()),
                ..set(&family.name(name), &[family.field()], BTreeSet::new())
            }));
        }
        table.sets.push(interfaces(TUNNELS, tunnels.iter()));
        table.chains.extend([
            chain(TO_PEERS, None, [&inside[..], &harmless, &outside].concat()),
            chain(
                "tunnels_output",
                filter(HookPoint::Output, 0),
                leaving.collect(),
            ),
            chain("tunnels_input", filter(HookPoint::Input, 1), arriving),
        ]);
    }
}

/// How long the sets keep a peer. Only probes renew an idle link's entry, and their jitter adds up
/// to half an interval. A set's timeout is fixed, so it has to suit the largest cluster: 2 hours.
fn peer_timeout() -> Duration {
    Duration::from_secs(probe::idle_interval(mesh::MAX_PEERS).as_secs() * 2)
}

/// Compares the bytes at an offset in the UDP payload.
fn payload(offset: usize, bytes: &[u8], compare: fn(&[u8]) -> Expr) -> Vec<Expr> {
    let [offset, len] = [UDP_HEADER_LEN + offset, bytes.len()]
        .map(|value| u32::try_from(value).unwrap_or(u32::MAX));
    vec![load(Base::Transport, offset, len), compare(bytes)]
}
