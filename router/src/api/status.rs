//! Collects the reports of all parts for `weft status` and the metrics.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use control::{
    ApiError, AttachmentRef, Condition, DOCKER_HOLDER, IpamStatus, NodeStatus, OverlayStatus,
    SessionStatus, Status, TrackedConnections, is_of_router,
};
use hostnet::Conntrack;
use ipnet::IpNet;
use wire::Trouble;

use super::Api;
use crate::api::{refusal, reports};
use crate::io::driver::NodeView;
use crate::rules::UNTRACKED;
use crate::status;

impl Api {
    /// The node's status.
    ///
    /// # Errors
    /// A part does not answer, or has stopped.
    pub async fn status(&self) -> Result<Status, ApiError> {
        let parts = &self.parts;
        let mut ipam = reports::ipam(&parts.node).await?;
        if !ipam.ready {
            // The most important reason comes first.
            ipam.reason = refusal::reason(&parts.conditions).or(ipam.reason);
        }
        ipam.ipv6_network = parts.settings.ranges.of_new_pods().embedded();
        show_docker(&mut ipam, parts.endpoints.of_docker());
        for held in &mut ipam.allocations {
            let attachment = AttachmentRef::new(&held.container_id, &held.ifname);
            held.mac = parts.endpoints.mac(&attachment);
        }
        let dropped = parts.rules.dropped().await;
        let mesh = reports::mesh(&parts.node).await?;
        let forwarding = parts.forwarder.with(|datapath| {
            (
                (datapath.links(), datapath.gone_links()),
                datapath.macs(),
                datapath.counters(),
                datapath.capabilities(),
                datapath.queues(),
            )
        });
        let Some(((links, gone_links), macs, mut counters, offloads, queues)) = forwarding else {
            return Err(ApiError::not_ready("the router is shutting down", ""));
        };
        self.add_counters(&mut counters, &mesh, dropped);
        let tracked = Conntrack::read();
        if let Some(table) = tracked {
            counters.insert(format!("drop_{UNTRACKED}"), table.dropped);
            counters.insert("conntrack_evicted".to_owned(), table.evicted);
        }
        let conditions = parts.conditions.all();
        let of_pool =
            |found: &&Condition| Trouble::named(&found.name).is_some_and(Trouble::is_of_pool);
        ipam.conditions = conditions.iter().filter(of_pool).cloned().collect();
        Ok(status::assemble(status::Parts {
            node: self.node(&mesh, &ipam),
            overlay: self.overlay(offloads, queues),
            peers: &mesh.peers,
            targets: &mesh.targets,
            named: &mesh.named,
            link_views: &mesh.links,
            link_table: &mesh.link_table,
            links: &links,
            gone_links: &gone_links,
            kernel_paths: &parts.kernel_paths.borrow().clone(),
            sessions: session_status(&mesh),
            macs: &macs,
            not_ready: self.not_ready(&ipam, &mesh),
            ipam,
            tracked: tracked.map(|table| TrackedConnections {
                used: table.used,
                limit: table.limit,
            }),
            pods: parts.endpoints.pods(),
            counters,
            conditions,
            now: mesh.now,
        }))
    }

    fn node(&self, mesh: &NodeView, ipam: &IpamStatus) -> NodeStatus {
        let (settings, facts) = (&self.parts.settings, &self.parts.facts);
        let underlay = self.parts.underlay.borrow().addresses.clone();
        let given = ipam.allocations.iter();
        let given = given.filter(|held| !is_of_router(&held.container_id));
        NodeStatus {
            name: settings.name.clone(),
            id: facts.id,
            fingerprint: facts.fingerprint.to_string(),
            started_unix: facts.started_unix,
            underlay: underlay
                .into_iter()
                .map(|address| SocketAddr::new(address, settings.vxlan_port))
                .collect(),
            control: Some(facts.control),
            left: mesh.left,
            discovery: settings.discovery,
            connections: mesh.peers.iter().filter(|peer| peer.connected).count() as u64,
            conn_limit: settings.conn_limit as u64,
            pods: (given.count() + self.parts.endpoints.foreign()) as u64,
            policies: self.parts.enforcement.policies(),
            socket: settings.socket.display().to_string(),
            state_dir: settings.state_dir.display().to_string(),
        }
    }

    fn overlay(&self, offloads: Vec<String>, queues: usize) -> OverlayStatus {
        let (settings, facts) = (&self.parts.settings, &self.parts.facts);
        let password_required = facts.has_password && !settings.password_transition;
        OverlayStatus {
            bridge: settings.bridge.clone(),
            bridge_mac: facts.bridge_mac,
            bridge_addresses: self.parts.endpoints.gateways(),
            tap: settings.tap.clone(),
            queues,
            mtu: facts.mtu,
            underlay_mtu: self.parts.underlay.borrow().mtu,
            vni: settings.vni.get(),
            vxlan_port: settings.vxlan_port,
            sleeve_port: settings.sleeve_port,
            offloads,
            password_required,
            encrypted: password_required && settings.encryption != Some(false),
            trusted_subnets: settings.trusted_subnets.clone(),
        }
    }

    /// Adds the counters of all parts to those of the data path.
    fn add_counters(
        &self,
        counters: &mut BTreeMap<String, u64>,
        node: &NodeView,
        dropped_by_rules: BTreeMap<String, u64>,
    ) {
        let sessions = node.session_counters.iter();
        let named = sessions.flat_map(|counters| counters.each());
        let named = named.chain(node.counters.named()).chain([
            ("mesh_cut_off", node.connections.cut_off),
            ("mesh_unproven_dropped", node.connections.unproven_dropped),
            ("mesh_cargo_dropped", node.connections.cargo_dropped),
            ("mesh_gossip_dropped", node.gossip_dropped),
            ("surveys_refused", self.surveys_refused.load(Relaxed)),
            ("http_connections_dropped", self.http_dropped.load(Relaxed)),
        ]);
        let named = named.chain(self.parts.names.counters());
        counters.extend(named.map(|(name, value)| (name.to_owned(), value)));
        let dropped = dropped_by_rules.into_iter();
        counters.extend(dropped.map(|(name, packets)| (format!("drop_{name}"), packets)));
    }
}

/// Replaces the addresses that are reserved for Docker by their network, and counts those that its
/// containers have.
fn show_docker(ipam: &mut IpamStatus, containers: usize) {
    let held = ipam
        .allocations
        .extract_if(.., |held| held.container_id == DOCKER_HOLDER);
    let held: Vec<IpNet> = held.map(|held| held.address.addr().into()).collect();
    ipam.used = (ipam.used + containers as u64).saturating_sub(held.len() as u64);
    // The last address of the range is never reserved.
    let last = held.first().map(|_| ipam.range.broadcast().into());
    let networks = IpNet::aggregate(&held.into_iter().chain(last).collect());
    ipam.docker = networks.into_iter().min_by_key(IpNet::prefix_len);
}

fn session_status(node: &NodeView) -> Vec<SessionStatus> {
    let sessions = node.sessions.iter();
    sessions
        .map(|(peer, session)| SessionStatus {
            peer: *peer,
            cipher: session.cipher.label().to_owned(),
            age_secs: session.age.as_secs(),
        })
        .collect()
}
