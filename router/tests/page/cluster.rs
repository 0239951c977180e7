//! A made-up cluster that answers as a router would. The same seed makes the same cluster.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};

mod answers;
mod services;

use control::{
    ClusterView, DeniedConnection, DropRate, Encapsulation, FlowVerdict, Flows, History,
    JudgedConnection, LinkReport, MissingNode, NextHop, NodeReport, PathStatus, PeerState,
    PodTraffic, PodView, PolicyEnd, PolicyView, Survey, SurveyRequest, TrackedConnections,
};
use router::rules::drop_texts;

/// A name that tries to be markup, and to be read backwards.
pub(crate) const HOSTILE: &str = "shop/<script>alert(1)</script>\u{202e}gnp.exe";
/// The workload that floods its node in a sick cluster.
const FLOODS: &str = "shop/worker";

/// Nodes and pods, with who talks to whom.
#[derive(Debug)]
pub(crate) struct Cluster {
    random: u64,
    nodes: Vec<String>,
    pods: Vec<PodView>,
    talks: Vec<Talk>,
    policies: Vec<PolicyView>,
    trouble: Option<Trouble>,
}

/// Who has which trouble in a sick cluster, as indices of nodes.
#[derive(Debug, Clone, Copy)]
struct Trouble {
    silent: usize,
    lossy: usize,
    relayed: usize,
    relay: usize,
    flooded: usize,
}

/// A conversation of two pods.
#[derive(Debug)]
struct Talk {
    from: usize,
    to: usize,
    protocol: &'static str,
    port: u16,
    sent: u64,
    received: u64,
    verdict: FlowVerdict,
}

impl Cluster {
    /// Makes a cluster with about this many pods.
    pub(crate) fn new(nodes: usize, pods: usize, sick: bool) -> Self {
        let name = |node| match nodes < 12 {
            true => format!("node{}", node + 1),
            false => format!(
                "{}-{:02}",
                ["a", "b", "c"][node * 3 / nodes],
                node % nodes.div_ceil(3) + 1
            ),
        };
        let mut cluster = Self {
            random: 11,
            nodes: (0..nodes).map(name).collect(),
            pods: Vec::new(),
            talks: Vec::new(),
            policies: Vec::new(),
            trouble: None,
        };
        cluster.nodes.sort();
        cluster.nodes.dedup();
        cluster.fill(pods);
        if sick {
            cluster.fall_ill();
        }
        cluster
    }

    /// Adds a busy pod with a hostile name.
    pub(crate) fn with_hostile_names(mut self) -> Self {
        let pod = self.add_pod(HOSTILE, None);
        self.talk(pod, 0, ("tcp", 80), 900_000_000);
        self
    }

    fn below(&mut self, limit: usize) -> usize {
        // SplitMix64.
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.random;
        x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((x ^ x >> 31) >> 32).unwrap() % limit
    }

    fn add_pod(&mut self, name: &str, workload: Option<&str>) -> usize {
        let node = self.below(self.nodes.len());
        let number = u32::try_from(self.pods.len()).unwrap();
        let first = u32::from(Ipv4Addr::new(10, 32, 0, 2));
        self.pods.push(PodView {
            name: name.to_owned(),
            workload: workload.map(str::to_owned),
            node: self.nodes[node].clone(),
            addresses: vec![IpAddr::V4(Ipv4Addr::from(first + number * 7))],
        });
        self.pods.len() - 1
    }

    /// Pods with names as those of a Deployment or, numbered, of a StatefulSet.
    fn run(&mut self, workload: &str, pods: usize, numbered: bool) -> Vec<usize> {
        let pods = 0..pods.max(1);
        let pods = pods.map(|number| {
            let name = match numbered {
                true => format!("{workload}-{number}"),
                false => {
                    let id = self.below(1 << 20);
                    format!("{workload}-7d4b9c-{id:05x}")
                }
            };
            self.add_pod(&name, Some(workload))
        });
        pods.collect()
    }

    fn talk(
        &mut self,
        from: usize,
        to: usize,
        (protocol, port): (&'static str, u16),
        bytes: usize,
    ) {
        let sent = u64::try_from(bytes / 2 + self.below(bytes)).unwrap();
        let received = u64::try_from(self.below(bytes)).unwrap();
        self.talks.push(Talk {
            from,
            to,
            protocol,
            port,
            sent,
            received,
            verdict: FlowVerdict::Forwarded,
        });
    }

    /// Each client talks to two of the servers.
    fn connect(
        &mut self,
        clients: &[usize],
        servers: &[usize],
        port: (&'static str, u16),
        bytes: usize,
    ) {
        for client in clients {
            for _ in 0..2 {
                let server = servers[self.below(servers.len())];
                self.talk(*client, server, port, bytes);
            }
        }
    }

    fn fill(&mut self, pods: usize) {
        let names = [
            "shop", "payments", "search", "accounts", "orders", "stock", "media", "mail",
        ];
        let names = &names[..names.len().min(1 + pods / 25)];
        let dns = self.run("kube-system/coredns", pods / 200, false);
        let entry = self.run("ingress/nginx", pods / 100, false);
        let brokers = self.run("kafka/broker", pods / 150, true);
        let share = pods.saturating_sub(self.pods.len()) / names.len();
        for name in names {
            let mut run = |app: &str, tenths: usize, numbered| {
                self.run(&format!("{name}/{app}"), share * tenths / 10, numbered)
            };
            let (web, api) = (run("web", 3, false), run("api", 4, false));
            let (worker, database) = (run("worker", 2, false), run("postgres", 1, true));
            self.connect(&entry, &web, ("tcp", 8080), 900_000);
            self.connect(&web, &api, ("tcp", 8080), 400_000);
            self.connect(&api, &database, ("tcp", 5432), 300_000);
            self.connect(&worker, &brokers, ("tcp", 9092), 2_000_000);
            self.connect(&api, &dns, ("udp", 53), 900);
            self.policies.push(PolicyView {
                name: format!("NetworkPolicy {name}/database-clients"),
                pods: database.len() as u64,
                ingress: true,
                egress: false,
            });
        }
    }

    fn fall_ill(&mut self) {
        let count = self.nodes.len();
        let [silent, lossy, relayed, relay] = [85, 46, 62, 20].map(|percent| count * percent / 100);
        let pod = |cluster: &Self, workload: &str, not_on: &[usize]| {
            let mut pods = cluster.pods.iter();
            let is_free =
                |pod: &PodView| not_on.iter().all(|node| cluster.nodes[*node] != pod.node);
            let is_one = |pod: &PodView| pod.workload.as_deref() == Some(workload) && is_free(pod);
            pods.position(is_one).unwrap_or(0)
        };
        let sender = pod(self, FLOODS, &[silent, lossy]);
        let flooded = self
            .nodes
            .iter()
            .position(|node| *node == self.pods[sender].node)
            .unwrap();
        let broker = pod(self, "kafka/broker", &[flooded, silent]);
        self.talk(sender, broker, ("tcp", 9092), 360_000_000);
        self.trouble = Some(Trouble {
            silent,
            lossy,
            relayed,
            relay,
            flooded,
        });
        let database = pod(self, "payments/postgres", &[]);
        self.talks.push(Talk {
            from: pod(self, "shop/api", &[]),
            to: database,
            protocol: "tcp",
            port: 5432,
            sent: 0,
            received: 0,
            verdict: FlowVerdict::Denied {
                reason: denial("payments"),
                policy: Some("NetworkPolicy payments/database-clients".to_owned()),
                ago_secs: 2,
            },
        });
        for talk in &mut self.talks {
            if self.pods[talk.to].node == self.nodes[silent] {
                (talk.sent, talk.received) = (0, 0);
                talk.verdict = FlowVerdict::Unanswered {
                    for_secs: 180,
                    failure: control::Failure::Unanswered,
                };
            }
        }
    }

    /// Answer to `GET /v1/cluster`.
    pub(crate) fn view(&self) -> ClusterView {
        let mut pods = self.pods.clone();
        pods.sort_by(|a, b| a.name.cmp(&b.name));
        ClusterView {
            nodes: self.nodes.clone(),
            pods,
            policies: self.policies.clone(),
        }
    }

    /// Answer to `POST /v1/survey`.
    pub(crate) fn survey(&self, request: &SurveyRequest) -> Survey {
        let silent = self.trouble.map(|trouble| trouble.silent);
        let count = self.nodes.len();
        let node_of: HashMap<&str, usize> =
            self.nodes.iter().map(String::as_str).zip(0..).collect();
        let mut traffic = vec![0; count * count];
        let mut pods = vec![(0, 0); self.pods.len()];
        for talk in &self.talks {
            let [from, to] = [talk.from, talk.to].map(|pod| node_of[self.pods[pod].node.as_str()]);
            traffic[from * count + to] += talk.sent;
            traffic[to * count + from] += talk.received;
            for (pod, sends, receives) in [
                (talk.from, talk.sent, talk.received),
                (talk.to, talk.received, talk.sent),
            ] {
                pods[pod].0 += sends;
                pods[pod].1 += receives;
            }
        }
        let reports = (0..count).filter(|node| Some(*node) != silent).map(|node| {
            let links = (0..count).filter(|other| *other != node);
            let links = links.map(|other| self.link(node, other, &traffic, request));
            self.report(node, links.collect(), &pods, request)
        });
        Survey {
            via: self.nodes[0].clone(),
            reports: reports.collect(),
            missing: silent
                .map(|node| MissingNode {
                    name: self.nodes[node].clone(),
                    reason: "unreachable".to_owned(),
                })
                .into_iter()
                .collect(),
            flows: request
                .flows
                .as_ref()
                .map_or_else(Flows::default, |query| self.flows(query)),
        }
    }

    fn report(
        &self,
        node: usize,
        links: Vec<LinkReport>,
        traffic: &[(u64, u64)],
        request: &SurveyRequest,
    ) -> NodeReport {
        let name = &self.nodes[node];
        let of_node = || {
            self.pods
                .iter()
                .zip(traffic)
                .filter(|(pod, _)| pod.node == *name)
        };
        let asked = |pod: &PodView| {
            let names = [Some(&pod.name), pod.workload.as_ref()];
            let all = request.pods.as_ref();
            all.is_none_or(|asked| names.contains(&Some(asked)))
        };
        let mut senders: Vec<PodTraffic> = of_node()
            .filter(|(pod, _)| asked(pod))
            .map(|(pod, (sends, receives))| PodTraffic {
                pod: pod.name.clone(),
                workload: pod.workload.clone(),
                address: pod.addresses.first().copied(),
                sends: *sends,
                receives: *receives,
            })
            .collect();
        senders.sort_by_key(|pod| std::cmp::Reverse(pod.sends));
        senders.truncate(30);
        let drop = |reason: &str, rate| DropRate {
            reason: reason.to_owned(),
            title: drop_texts()
                .find(|text| text.reason == reason)
                .map_or_else(String::new, |text| text.title.to_owned()),
            rate,
        };
        let mut drops = vec![drop("no_peer", 0.4), drop("same_port", 9.0)];
        let trouble = self.trouble;
        if trouble.is_some_and(|trouble| trouble.flooded == node) {
            drops.push(drop("tap_queue_full", 3120.0));
        }
        if trouble.is_some_and(|trouble| trouble.lossy == node) {
            drops.push(drop("seal_bad_tag", 640.0));
        }
        let denied = self.denied(name);
        if !denied.is_empty() {
            drops.push(drop("policy_ingress", 69.0));
        }
        let sent: u64 = links.iter().map(|link| link.sent).sum();
        let lost = drops.iter().filter(|drop| DropRate::is_loss(&drop.reason));
        let lost = lost.map(|drop| drop.rate).sum();
        // Trouble has begun 14 minutes ago.
        let since = |before: f64, now: f64| {
            let values = (0..60).map(|minute| if minute < 46 { before } else { now });
            values.collect::<Vec<_>>()
        };
        let delays = links.iter().filter_map(|link| link.rtt_us);
        let delay = delays.sum::<u64>() / links.len() as u64;
        NodeReport {
            migration: None,
            muted: Default::default(),
            other_clients: Vec::new(),
            traces: Vec::new(),
            age_secs: None,
            drained: Vec::new(),
            node: name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pods: of_node().count() as u64,
            faults: Vec::new(),
            history: History {
                bytes: (0..60)
                    .map(|minute| sent / 100 * (96 + (minute * 7 + 3 * node as u64) % 9))
                    .collect(),
                rtt_us: (0..60).map(|minute| delay + (minute * 13) % 40).collect(),
                lost: since(0.4, lost),
                denied: since(0.0, if denied.is_empty() { 0.0 } else { 69.0 }),
            },
            links,
            drops,
            senders,
            tracked: Some(TrackedConnections {
                used: 4_210,
                limit: 262_144,
            }),
            flows: Flows::default(),
            denied,
            failures: Some(Vec::new()),
            past_faults: Vec::new(),
            late_ms: None,
            is_cut: false,
            mtu: 1450,
        }
    }

    fn denied(&self, node: &str) -> Vec<DeniedConnection> {
        let talks = self.talks.iter().filter_map(|talk| match &talk.verdict {
            FlowVerdict::Denied {
                reason, ago_secs, ..
            } => Some((talk, reason, ago_secs)),
            _ => None,
        });
        let here = talks.filter(|(talk, ..)| self.pods[talk.to].node == node);
        let denied = here.map(|(talk, reason, ago)| DeniedConnection {
            workloads: Default::default(),
            connection: self.judged(talk.from, talk.to, format!("TCP {}", talk.port)),
            last: *ago,
            count: 12,
            reason: reason.clone(),
            policy: None,
            audited: false,
            for_secs: 60,
            is_allowed_now: false,
        });
        denied.collect()
    }

    fn judged(&self, from: usize, to: usize, port: String) -> JudgedConnection {
        let [client, server] = [from, to].map(|pod| PolicyEnd {
            domain: None,
            name: Some(self.pods[pod].name.clone()),
            node: None,
            address: self.pods[pod].addresses[0],
        });
        JudgedConnection {
            client,
            server,
            port,
        }
    }

    fn link(&self, from: usize, to: usize, traffic: &[u64], request: &SurveyRequest) -> LinkReport {
        let mix = (from * 31 + to * 17) % 23;
        let rtt = 140
            + 30 * mix as u64
            + if from * 3 / self.nodes.len() == to * 3 / self.nodes.len() {
                0
            } else {
                600
            };
        let names = [&self.nodes[from], &self.nodes[to]];
        let mut link = LinkReport {
            peer: names[1].clone(),
            state: PeerState::Up,
            reason: None,
            is_explained: false,
            since_secs: 86_400,
            via: None,
            next_hop: Some(NextHop::Direct),
            encapsulation: Encapsulation::Vxlan,
            rtt_us: Some(rtt),
            loss_percent: Some(0),
            steady_loss: None,
            queued_us: None,
            mtu: 1450,
            sent: traffic[from * self.nodes.len() + to],
            received: traffic[to * self.nodes.len() + from],
            paths: Vec::new(),
        };
        if let Some(trouble) = self.trouble {
            let is_far =
                self.nodes.len() < 12 || from * 3 / self.nodes.len() != to * 3 / self.nodes.len();
            if to == trouble.silent {
                link.state = PeerState::Down;
                link.reason = Some("no answer to 3 probes".to_owned());
                (link.since_secs, link.next_hop, link.rtt_us) = (180, None, None);
            } else if to == trouble.relayed && from != trouble.relay && is_far {
                link.reason = Some("UDP 6784 and 6783 get no answer".to_owned());
                link.via = Some(self.nodes[trouble.relay].clone());
                (link.since_secs, link.next_hop, link.rtt_us) = (5400, None, Some(2 * rtt));
                link.encapsulation = Encapsulation::Sleeve;
            } else if [from, to].contains(&trouble.lossy) && mix < 16 {
                link.state = PeerState::Degraded;
                link.reason = Some("probes are lost".to_owned());
                link.loss_percent = Some(u8::try_from(6 + mix / 3).unwrap());
            }
        }
        if names.iter().all(|name| {
            request
                .paths_between
                .iter()
                .any(|asked| asked.as_str() == **name)
        }) {
            let path = |encapsulation, mtu| PathStatus {
                cause: None,
                encapsulation,
                via: link
                    .via
                    .clone()
                    .filter(|_| encapsulation == Encapsulation::Sleeve),
                in_use: encapsulation == link.encapsulation,
                plain: None,
                address: None,
                state: link.state,
                reason: link.reason.clone(),
                since_secs: link.since_secs,
                mtu: Some(mtu),
                rtt_us: link.rtt_us,
                loss_percent: link.loss_percent,
            };
            link.paths = vec![
                path(Encapsulation::Vxlan, 1450),
                path(Encapsulation::Sleeve, 1438),
            ];
        }
        link
    }
}

fn denial(namespace: &str) -> String {
    format!("no rule of NetworkPolicy {namespace}/database-clients allows it")
}

fn namespace(pod: &str) -> &str {
    pod.split('/').next().unwrap_or_default()
}
