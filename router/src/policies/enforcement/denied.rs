//! The last connections that policies have denied, with the names and reasons of that time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use control::{DenialCount, DeniedConnection, DeniedConnections, JudgedConnection, share_fairly};
use hostnet::kernel::Feature;
use hostnet::nft::{NftError, PacketLog};
use nix::libc::ENOBUFS;
use policy::{Cluster, Connection, Owner, Protocol};
use tokio::task::spawn_blocking;
use wire::{Mac, Trouble};

use super::Enforcement;
use super::answers::{DnsFacts, with_note};
use super::strangers::Places;
use crate::conditions::unix_now;
use crate::inventory::workload;
use crate::policies::question::{describe, reason};
use crate::policies::rules::{AUDITED, LOGGED, PROXIED, RESET};
use crate::rules::refusals::ip_packet;
use crate::shared::clock::thread_time;

/// Most connections that are remembered. Then the oldest of the clients with most are forgotten,
/// until there is room for [`SPARE`] more.
const CAPACITY: usize = 256;
const SPARE: usize = 32;
/// Most pairs of namespace and policy that are counted. Further ones count as [`OTHERS`].
const COUNTED: usize = 100;
const OTHERS: &str = "others";
/// Most log lines in a minute.
const LINES: u32 = 60;
/// The pause after a batch of packets is this many times as long as the batch, up to a limit.
const PAUSE_FACTOR: u32 = 100;
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// The reason for a reset of a connection that policies allow.
const LOST: &str = "reset, because conntrack has lost the connection and this node has no record \
    of which end opened it. Policies allow only this direction";

/// The reason for a denied packet of the node.
const BY_PROXY: &str = "Docker's proxy hides the client of a published port, and policies do not \
    open this port to everybody. Call an IPv4 address of the host from another machine, or call \
    the container itself";

/// The reason for a denied packet to a name that is allowed by now.
const EARLY: &str = "it came before the kernel had the address from its DNS answer";

/// See the module.
#[derive(Debug, Clone, Default)]
pub(super) struct DeniedLog {
    /// By the connection, and whether only audited policies deny it.
    seen: BTreeMap<(JudgedConnection, bool), Seen>,
    /// By namespace and policy.
    counts: BTreeMap<[String; 2], u64>,
    /// The minute of the last log line, and the lines in it.
    lines: (u64, u32),
}

#[derive(Debug, Clone)]
struct Seen {
    connection: Connection,
    workloads: [Option<String>; 2],
    first: u64,
    last: u64,
    count: u64,
    reason: String,
    policy: Option<String>,
    /// Whether it was stopped although policies allowed it.
    was_allowed: bool,
    /// The MAC addresses of client and server in the last packet.
    macs: Option<[Mac; 2]>,
}

impl DeniedLog {
    /// Adds a packet that was logged with `prefix`. For [`AUDITED`], `cluster` has those policies.
    fn add(
        &mut self,
        cluster: &Cluster,
        (connection, dns): (Connection, DnsFacts),
        header: &[u8],
        prefix: &str,
        now: u64,
    ) {
        let audited = prefix == AUDITED;
        let judgement = cluster.judge(&connection);
        let sides = [
            (&judgement.egress, connection.client),
            (&judgement.ingress, connection.server),
        ];
        let denial = sides.into_iter().find_map(|(decision, address)| {
            Some((decision.as_ref().filter(|one| !one.allowed)?, address))
        });
        // The kernel logs all new connections of pods with audited policies.
        if audited && denial.is_none() {
            return;
        }
        let mut key = (describe(cluster, &connection), audited);
        key.0.server.domain = dns.domain;
        let before = self.seen.remove(&key);
        let count = before.as_ref().map_or(0, |seen| seen.count) + 1;
        let before = before.filter(|seen| now <= seen.last + DeniedConnection::LASTS);
        let first = before.as_ref().map(|seen| seen.first);
        let (reason, policy) = match (denial, before) {
            (Some((denial, _)), _) => (
                with_note(reason(&judgement), dns.note),
                denial.reason.policies(),
            ),
            (None, _) if prefix == PROXIED => (BY_PROXY.to_owned(), None),
            (None, _) if prefix == RESET => (LOST.to_owned(), None),
            (None, None) if matches!(cluster.owner(connection.server), Owner::Host(_)) => {
                (EARLY.to_owned(), None)
            }
            // The policies have changed since the kernel logged the packet.
            (None, Some(seen)) => (seen.reason, seen.policy),
            (None, None) => (
                "the rules of an earlier moment were still in place".to_owned(),
                None,
            ),
        };
        let workload = |address| match cluster.owner(address) {
            Owner::Pod(pod) => workload(pod).map(|name| pod.qualified(name)),
            _ => None,
        };
        let seen = Seen {
            connection,
            workloads: [connection.client, connection.server].map(workload),
            first: first.unwrap_or(now),
            last: now,
            count,
            reason,
            policy,
            was_allowed: [RESET, PROXIED].contains(&prefix) && denial.is_none(),
            macs: macs(header),
        };
        if first.is_none() {
            self.write_line(&key, &seen);
        }
        if let Some((_, address)) = denial.filter(|_| !audited)
            && let (Owner::Pod(pod), Some(policy)) = (cluster.owner(address), &seen.policy)
        {
            self.count([pod.namespace.clone(), policy.clone()]);
        }
        self.make_room();
        self.seen.insert(key, seen);
    }

    fn write_line(&mut self, (connection, audited): &(JudgedConnection, bool), seen: &Seen) {
        let (minute, lines) = (seen.last / 60, &mut self.lines);
        *lines = (minute, if lines.0 == minute { lines.1 + 1 } else { 1 });
        match lines.1 {
            ..=LINES => tracing::info!(
                client = connection.client.to_string(),
                server = connection.server.to_string(),
                port = connection.port,
                reason = seen.reason,
                audited,
                "connection denied"
            ),
            over if over == LINES + 1 => {
                tracing::info!("more connections are denied in this minute: weft policy denied");
            }
            _ => {}
        }
    }

    fn count(&mut self, mut labels: [String; 2]) {
        if self.counts.len() >= COUNTED && !self.counts.contains_key(&labels) {
            labels = [OTHERS; 2].map(str::to_owned);
        }
        *self.counts.entry(labels).or_default() += 1;
    }

    fn make_room(&mut self) {
        if self.seen.len() >= CAPACITY {
            let mut all: Vec<_> = std::mem::take(&mut self.seen).into_iter().collect();
            all.sort_by_key(|(_, seen)| Reverse(seen.last));
            share_fairly(&mut all, CAPACITY - SPARE, |(_, seen)| {
                seen.connection.client
            });
            self.seen = all.into_iter().collect();
        }
    }

    /// The addresses of all connections.
    pub(super) fn ends(&self) -> BTreeSet<IpAddr> {
        let connections = self.seen.values().map(|seen| seen.connection);
        connections
            .flat_map(|one| [one.client, one.server])
            .collect()
    }

    /// The addresses of connections that were denied since then.
    pub(super) fn since(&self, time: u64) -> Places {
        let mut addresses = Places::new();
        for seen in self.seen.values().filter(|seen| seen.last >= time) {
            let ends = [seen.connection.client, seen.connection.server];
            addresses.extend(ends.into_iter().zip(seen.macs.into_iter().flatten()));
        }
        addresses
    }

    /// The latest first. `clusters` are the present ones, without and with audited policies.
    pub(super) fn list(&self, clusters: &[Cluster; 2]) -> DeniedConnections {
        let denied = self.seen.iter().map(|((connection, audited), seen)| {
            let present = clusters[usize::from(*audited)].judge(&seen.connection);
            DeniedConnection {
                connection: connection.clone(),
                workloads: seen.workloads.clone(),
                last: seen.last,
                for_secs: seen.last.saturating_sub(seen.first),
                is_allowed_now: present.allowed() && !seen.was_allowed,
                count: seen.count,
                reason: seen.reason.clone(),
                policy: seen.policy.clone(),
                audited: *audited,
            }
        });
        let mut connections: Vec<_> = denied.collect();
        connections.sort_by_key(|denied| Reverse(denied.last));
        DeniedConnections { connections }
    }

    pub(super) fn counts(&self) -> Vec<DenialCount> {
        let count = |([namespace, policy], packets): (&[String; 2], &u64)| DenialCount {
            namespace: namespace.clone(),
            policy: policy.clone(),
            packets: *packets,
        };
        self.counts.iter().map(count).collect()
    }
}

/// Collects the packets that the kernel logs.
pub async fn follow(enforcement: Enforcement) -> &'static str {
    if !enforcement.is_on() {
        return std::future::pending().await;
    }
    let (conditions, group) = (enforcement.conditions.clone(), enforcement.log_group);
    match spawn_blocking(move || collect(&enforcement)).await {
        Ok(Err(error)) => {
            let message = format!(
                "weft policy denied lists nothing, because the log group {group} of nftables is not \
                 available: {:#}. Stop the program that has it, or change --vxlan-port",
                anyhow::Error::from(error)
            );
            // A missing module has its own condition.
            if matches!(Feature::Log.is_missing(), Ok(false)) {
                conditions.raise_for(Trouble::PolicyProblem, "log", message);
            }
        }
        Ok(Ok(())) => {}
        Err(error) => tracing::error!(%error, "reading the denied connections failed"),
    }
    std::future::pending().await
}

fn collect(enforcement: &Enforcement) -> Result<(), NftError> {
    let mut log = PacketLog::bind(enforcement.log_group, LOGGED)?;
    loop {
        let mut packets = match log.recv() {
            Ok(packets) => packets,
            // Some were lost, because there are too many.
            Err(error) if error.raw_os_error() == Some(ENOBUFS) => continue,
            Err(error) => {
                tracing::warn!(%error, "cannot read the denied connections any more");
                return Ok(());
            }
        };
        let began = thread_time();
        packets.extend(log.waiting(4 * CAPACITY));
        // A packet that has not waited in the queue may be here before its DNS answer is read.
        enforcement.await_answers();
        let logged = packets.iter().filter_map(|packet| ip_packet(&packet.bytes));
        let ends = logged.flat_map(|(ends, ..)| ends).collect();
        let mut clusters = [None, None];
        for packet in packets {
            let Some([sent, answered]) = connections(&packet.bytes) else {
                continue;
            };
            let audited = packet.prefix == AUDITED;
            let cluster = &mut clusters[usize::from(audited)];
            let cluster = cluster.get_or_insert_with(|| enforcement.judging_around(&ends, audited));
            // Either end may get a reset. Prefer the roles that policies allow, then the lower port.
            let rank = |one: &Connection| (!cluster.judge(one).allowed(), one.port);
            let (connection, header) = match packet.prefix == RESET && rank(&answered) < rank(&sent)
            {
                true => (answered, &[][..]),
                false => (sent, &packet.header[..]),
            };
            let lookup = enforcement.lookup(cluster, [connection.client, connection.server]);
            let mut denied = enforcement.denied.lock();
            denied.add(
                cluster,
                (connection, lookup),
                header,
                &packet.prefix,
                unix_now(),
            );
        }
        thread::sleep((thread_time().saturating_sub(began) * PAUSE_FACTOR).min(LONGEST_PAUSE));
    }
}

/// The source and the destination in an Ethernet header.
fn macs(header: &[u8]) -> Option<[Mac; 2]> {
    let (destination, rest) = header.split_first_chunk()?;
    Some([Mac(*rest.first_chunk()?), Mac(*destination)])
}

/// The packet's connection if the client has sent it, and if the server has. It may be truncated.
fn connections(packet: &[u8]) -> Option<[Connection; 2]> {
    let ([source, destination], protocol, payload) = ip_packet(packet)?;
    let protocol = Protocol::of_number(protocol);
    // All protocols with ports begin with the sender's and the receiver's.
    let connection = |client, server, offset: usize| {
        let port = match protocol {
            Protocol::Other => 0,
            _ => u16::from_be_bytes(*payload.get(offset..)?.first_chunk()?),
        };
        Some(Connection {
            client,
            server,
            protocol,
            port,
        })
    };
    Some([
        connection(source, destination, 2)?,
        connection(destination, source, 0)?,
    ])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use policy::{NetworkPolicy, Pod, Selector};

    use super::*;
    use crate::policies::rules::DENIED;

    /// These pods have the addresses from 10.32.0.1 on, and nobody may connect to them.
    fn cluster(namespace: &str, names: &[&str]) -> Cluster {
        let pod = |(number, name): (u8, &&str)| {
            Arc::new(Pod {
                namespace: namespace.to_owned(),
                name: (*name).to_owned(),
                node: "node-1".into(),
                addresses: vec![[10, 32, 0, number].into()],
                labels: Arc::new(policy::Labels::new()),
                ports: Vec::new(),
            })
        };
        Cluster {
            pods: (1..).zip(names).map(pod).collect(),
            network_policies: vec![NetworkPolicy {
                namespace: namespace.to_owned(),
                name: "closed".to_owned(),
                pods: Selector::default(),
                ingress: Some(Vec::new()),
                egress: None,
            }],
            ..Cluster::default()
        }
    }

    fn to_first(client: u8, port: u16) -> (Connection, DnsFacts) {
        let connection = Connection {
            client: [10, 32, 0, client].into(),
            server: [10, 32, 0, 1].into(),
            protocol: Protocol::Tcp,
            port,
        };
        (connection, DnsFacts::default())
    }

    #[test]
    fn denial_keeps_its_names_and_outlasts_a_scan() {
        let mut log = DeniedLog::default();
        let then = cluster("shop", &["db", "job", "scanner"]);
        log.add(&then, to_first(2, 5432), &[], DENIED, 1);
        for port in 1..2000 {
            log.add(&then, to_first(3, port), &[], DENIED, 2);
        }
        let mut now = cluster("shop", &["db", "api"]);
        now.network_policies.clear();
        let listed = log.list(&[now.clone(), now]).connections;
        let first = listed.last().unwrap();
        assert_eq!(first.connection.client.name.as_deref(), Some("shop/job"));
        assert_eq!(first.policy.as_deref(), Some("NetworkPolicy shop/closed"));
        assert!(first.is_allowed_now && listed.len() <= CAPACITY);
    }

    #[test]
    fn packet_that_is_read_after_a_change_keeps_the_policy() {
        let (mut log, mut cluster) = (DeniedLog::default(), cluster("shop", &["db", "job"]));
        log.add(&cluster, to_first(2, 80), &[], DENIED, 1);
        cluster.network_policies.clear();
        log.add(&cluster, to_first(2, 80), &[], DENIED, 2);
        let listed = log.list(&[cluster.clone(), cluster]).connections;
        assert!(listed[0].policy.is_some() && listed[0].count == 2);
    }

    #[test]
    fn i6_counts_are_bounded_and_complete() {
        let mut log = DeniedLog::default();
        for number in 0..3 * COUNTED {
            let cluster = cluster(&format!("team-{number}"), &["db", "job"]);
            log.add(&cluster, to_first(2, 80), &[], DENIED, 1);
        }
        let counts = log.counts();
        let packets: u64 = counts.iter().map(|count| count.packets).sum();
        assert_eq!((counts.len(), packets), (COUNTED + 1, 3 * COUNTED as u64));
    }
}
