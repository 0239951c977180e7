//! Turns the names of a request into addresses and nodes, and addresses into names. Pure.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use control::{ApiError, TraceRequest};
use ipnet::IpNet;
use policy::{Cluster, Pod, Protocol};

use crate::inventory::{Service, pods_named, protocol_and_port};
use crate::rules::trace::Filter;
use crate::rules::{ICMP, SCTP, TCP, UDP};

/// Most nodes that watch for each end.
pub(super) const MAX_NODES: usize = 16;
/// Most pods of each end. Their addresses leave room for those that NAT adds.
const MAX_PODS: usize = Filter::MAX_ADDRESSES / 4;

/// The pods and nodes by address.
#[derive(Debug, Default)]
pub(super) struct Owners(HashMap<IpAddr, Owner>);

#[derive(Debug)]
struct Owner {
    name: String,
    node: String,
}

impl Owners {
    /// An address belongs to its first owner in these states of the cluster.
    pub(super) fn new(states: &[&Cluster]) -> Self {
        let mut all = HashMap::new();
        let pods = states.iter().flat_map(|cluster| &cluster.pods);
        let pods = pods.map(|pod| (pod.to_string(), &*pod.node, pod.addresses.clone()));
        let nodes = states
            .iter()
            .flat_map(|cluster| &cluster.nodes)
            .map(|node| {
                let addresses = [&node.addresses[..], &node.overlay_addresses].concat();
                (node.name.clone(), &*node.name, addresses)
            });
        for (name, node, addresses) in pods.chain(nodes) {
            for address in addresses {
                let (name, node) = (name.clone(), node.to_owned());
                all.entry(address).or_insert(Owner { name, node });
            }
        }
        Self(all)
    }

    /// The name of the pod or node, or else the address.
    pub(super) fn name(&self, address: IpAddr) -> String {
        let owner = self.0.get(&address);
        owner.map_or_else(|| address.to_string(), |owner| owner.name.clone())
    }

    pub(super) fn node(&self, address: IpAddr) -> Option<&str> {
        self.0.get(&address).map(|owner| &*owner.node)
    }

    /// The nodes that have to watch, and those for which there is no room. Clients outside the cluster
    /// can come by any node, so `here` and further ones fill the room.
    pub(super) fn watchers(&self, filter: &Filter, here: &str) -> [BTreeSet<String>; 2] {
        let nodes_of = |nets: &BTreeSet<IpNet>| {
            let is_in = |address: &IpAddr| nets.iter().any(|net| net.contains(address));
            let owners = self.0.iter().filter(|(address, _)| is_in(address));
            Vec::from_iter(BTreeSet::from_iter(owners.map(|(_, owner)| &*owner.node)))
        };
        let is_outside =
            |net: &IpNet| net.prefix_len() == 0 || !self.0.keys().any(|own| net.contains(own));
        let (mut clients, servers) = (nodes_of(&filter.clients), nodes_of(&filter.servers));
        if filter.clients.iter().any(is_outside) {
            let mut others = BTreeSet::from_iter(self.0.values().map(|owner| &*owner.node));
            clients.insert(0, here);
            others.retain(|node| !clients.contains(node));
            clients.extend(others);
        }
        let first = [&clients, &servers]
            .into_iter()
            .flat_map(|nodes| nodes.iter().take(MAX_NODES));
        let watchers = BTreeSet::from_iter(first.map(|node| (*node).to_owned()));
        // A further round adds the nodes of servers to which packets go.
        let left_out = clients.into_iter().filter(|node| !watchers.contains(*node));
        let left_out = left_out.map(str::to_owned).collect();
        [watchers, left_out]
    }
}

/// One end of a request.
#[derive(Debug, Default)]
struct End<'a> {
    networks: BTreeSet<IpNet>,
    pods: Vec<&'a Pod>,
}

/// The filter of a request, and what it leaves out. `services` are those that the ends name.
pub(super) fn filter(
    request: &TraceRequest,
    cluster: &Cluster,
    services: &[Option<Service>; 2],
) -> Result<(Filter, Vec<String>), ApiError> {
    let mut notes = Vec::new();
    let from = end(&request.from, cluster, services[0].as_ref(), &mut notes)?;
    let to = end(&request.to, cluster, services[1].as_ref(), &mut notes)?;
    let is_v4 = |net: &IpNet| net.addr().is_ipv4();
    let families = |end: &End<'_>| BTreeSet::from_iter(end.networks.iter().map(is_v4));
    if families(&from).is_disjoint(&families(&to)) {
        let TraceRequest { from, to, .. } = request;
        let message = format!("{from} and {to} have no addresses of one family");
        return Err(ApiError::bad_request(
            message,
            "name both by IPv4 or both by IPv6",
        ));
    }
    let (protocol, ports) = ports(&request.port, &to.pods, services[1].as_ref())?;
    let filter = Filter {
        is_from_outside: from.pods.is_empty() && request.from == "outside",
        clients: from.networks,
        servers: to.networks,
        protocol: Some(protocol),
        ports,
        skipped_ports: 0,
    };
    Ok((filter, notes))
}

fn end<'a>(
    text: &str,
    cluster: &'a Cluster,
    service: Option<&Service>,
    notes: &mut Vec<String>,
) -> Result<End<'a>, ApiError> {
    let mut pods = match service {
        Some(service) => {
            let pods = cluster.pods.iter().map(|pod| &**pod);
            pods.filter(|pod| service.selects(pod)).collect()
        }
        None if text.parse::<IpAddr>().is_ok() => Vec::new(),
        None => pods_named(cluster, None, text),
    };
    let mut addresses = Vec::from_iter(service.iter().flat_map(|it| it.addresses.clone()));
    addresses.extend(text.parse::<IpAddr>().map(|address| address.to_canonical()));
    if let Some(node) = cluster
        .nodes
        .iter()
        .find(|node| pods.is_empty() && node.name == text)
    {
        addresses.extend(node.addresses.iter().chain(&node.overlay_addresses));
    }
    let mut networks = BTreeSet::from_iter(addresses.into_iter().map(IpNet::from));
    networks.extend(control::padded_network(text).map(|net| net.trunc()));
    if pods.is_empty() && networks.is_empty() {
        let all = cluster.pods.iter().map(|pod| &**pod);
        pods = all.filter(|pod| pod.namespace == text).collect();
    }
    if pods.is_empty() && matches!(text, "any" | "outside") {
        networks.extend(
            ["0.0.0.0/0", "::/0"]
                .iter()
                .flat_map(|net| net.parse::<IpNet>()),
        );
    }
    let count = pods.len();
    let mut nodes = BTreeSet::new();
    pods.retain(|pod| {
        nodes.contains(&pod.node) || nodes.len() < MAX_NODES && nodes.insert(&pod.node)
    });
    pods.truncate(MAX_PODS);
    if pods.len() < count {
        notes.push(format!(
            "only {} of the {count} pods of {text} were watched",
            pods.len()
        ));
    }
    networks.extend(
        pods.iter()
            .flat_map(|pod| &pod.addresses)
            .map(|one| IpNet::from(*one)),
    );
    if networks.is_empty() {
        return Err(ApiError::bad_request(
            format!("no pod, workload, label, Service, namespace, node or address {text:?}"),
            "name a pod as namespace/name, and a machine outside the cluster by its address",
        ));
    }
    Ok(End { networks, pods })
}

/// The protocol, and the ports before and after a Service.
fn ports(
    text: &str,
    pods: &[&Pod],
    service: Option<&Service>,
) -> Result<(u8, BTreeSet<u16>), ApiError> {
    if text.eq_ignore_ascii_case("icmp") {
        return Ok((ICMP, BTreeSet::new()));
    }
    let invalid = || {
        ApiError::bad_request(
            format!("invalid port {text:?}"),
            "use a number such as 80, 53/udp, icmp, or the name of a port of the server's pods",
        )
    };
    let (mut protocol, port) = protocol_and_port(text).map_err(|_| invalid())?;
    let targets = service.iter().flat_map(|service| &service.ports);
    let targets = targets.filter(|(number, _)| port.parse() == Ok(*number));
    let mut ports = BTreeSet::new();
    for name in targets.map(|(_, target)| &**target).chain([port]) {
        ports.extend(name.parse::<u16>().into_iter().filter(|port| *port > 0));
        for named in pods.iter().flat_map(|pod| &pod.ports) {
            if named.name.eq_ignore_ascii_case(name)
                && *protocol.get_or_insert(named.protocol) == named.protocol
            {
                ports.insert(named.port);
            }
        }
    }
    let protocol = match protocol.unwrap_or(Protocol::Tcp) {
        _ if ports.is_empty() => return Err(invalid()),
        Protocol::Tcp => TCP,
        Protocol::Udp => UDP,
        Protocol::Sctp => SCTP,
        Protocol::Other => return Err(invalid()),
    };
    Ok((
        protocol,
        ports.into_iter().take(Filter::MAX_PORTS).collect(),
    ))
}
