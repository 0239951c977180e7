//! DNS names in questions and in the reasons of denials.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use control::{PolicyAnswer, PolicyQuestion, first_few};
use policy::{Cluster, DomainName, Owner, Peer, Pod, Rule, areas};

use super::{addresses, pod};
use crate::policies::lookups::{Lookup, Lookups};

/// Most addresses of a name that are judged.
const MAX_JUDGED: usize = 32;

/// Gives the cluster the names of these addresses.
pub fn add_hosts(
    cluster: &mut Cluster,
    lookups: &Lookups,
    addresses: impl IntoIterator<Item = IpAddr>,
) {
    let named = addresses
        .into_iter()
        .map(|address| (address, lookups.names(address)));
    cluster
        .hosts
        .extend(named.filter(|(_, names)| !names.is_empty()));
}

/// A question's server that is a DNS name.
#[derive(Debug)]
pub struct AskedName {
    name: String,
    /// Its addresses in the client's families.
    addresses: Vec<IpAddr>,
    /// If no pod has looked it up, an address stands in.
    is_known: bool,
}

impl AskedName {
    /// Adds its hosts to the cluster. `None` if the server is something else.
    pub fn find(
        cluster: &mut Cluster,
        lookups: &Lookups,
        question: &PolicyQuestion,
    ) -> Option<Self> {
        let name = question.to.parse::<DomainName>().ok()?.to_string();
        let is_service = name.split('.').nth(2) == Some("svc");
        if is_service || addresses(cluster, &question.to).is_ok() {
            return None;
        }
        let clients = addresses(cluster, &question.from).ok()?;
        let has_family = |one: &IpAddr| {
            clients
                .iter()
                .any(|client| client.is_ipv4() == one.is_ipv4())
        };
        let known = lookups.addresses(&name).into_iter().filter(has_family);
        let mut addresses = Vec::from_iter(known.take(MAX_JUDGED));
        add_hosts(cluster, lookups, addresses.iter().copied());
        let is_known = !addresses.is_empty();
        if !is_known {
            let address = ordinary_address(cluster.rules(), clients.first()?.is_ipv4())?;
            cluster.hosts.insert(address, [name.clone()].into());
            addresses.push(address);
        }
        Some(Self {
            name,
            addresses,
            is_known,
        })
    }

    /// The answer for one of its addresses that is denied, or else for the first.
    ///
    /// # Errors
    /// Those of `answer`.
    pub fn answer(
        &self,
        answer: impl Fn(IpAddr) -> Result<PolicyAnswer, String>,
    ) -> Result<PolicyAnswer, String> {
        let all: Result<Vec<_>, _> = self.addresses.iter().copied().map(answer).collect();
        let worst = all?.into_iter().min_by_key(|one| one.allowed);
        let mut worst = worst.ok_or_else(|| format!("{} has no address", self.name))?;
        let server = &mut worst.connection.server;
        server.domain = Some(self.name.clone());
        if !self.is_known {
            server.address = Ipv4Addr::UNSPECIFIED.into();
            if let Some(egress) = worst
                .egress
                .as_mut()
                .filter(|egress| egress.allowed && !egress.no_policy)
            {
                egress.reason += ". That holds after a lookup at a trusted resolver, and this \
                    node has no current answer";
            }
        }
        Ok(worst)
    }
}

/// The middle of the widest range that no rule divides.
pub fn ordinary_address<'a>(rules: impl Iterator<Item = &'a Rule>, is_v4: bool) -> Option<IpAddr> {
    let blocks = rules
        .flat_map(|rule| &rule.peers)
        .filter_map(|peer| match peer {
            Peer::Block(block) => Some(block.clone()),
            _ => None,
        });
    // The ranges of public unicast addresses.
    let (first, last) = match is_v4 {
        true => (1 << 24, 224 << 24),
        false => (0x2 << 124, 0x4 << 124),
    };
    let starts = areas(&Vec::from_iter(blocks.enumerate())).into_iter();
    let starts = starts.filter_map(|(start, _)| match start {
        IpAddr::V4(start) => is_v4.then(|| u128::from(start.to_bits())),
        IpAddr::V6(start) => (!is_v4).then(|| start.to_bits()),
    });
    let borders = Vec::from_iter(starts.map(|start| start.clamp(first, last)).chain([last]));
    let widest = borders.windows(2).max_by_key(|two| two[1] - two[0])?;
    let middle = widest[0].midpoint(widest[1]);
    Some(match is_v4 {
        true => Ipv4Addr::from_bits(middle.try_into().ok()?).into(),
        false => Ipv6Addr::from_bits(middle).into(),
    })
}

/// What a denial has to do with DNS, if the client has rules by name.
pub fn explanation(
    cluster: &Cluster,
    [client, server_address]: [IpAddr; 2],
    lookup: Option<&Lookup>,
    (resolvers, now): (&BTreeSet<IpAddr>, u64),
) -> Option<String> {
    let rules = cluster.egress_rules(pod(cluster, client)?);
    let domains = Vec::from_iter(rules.flat_map(|rule| rule.domains()));
    let is_allowed = |lookup: &&Lookup| domains.iter().any(|domain| domain.matches(&lookup.name));
    let server = super::owner_for(cluster, server_address, client);
    Some(match (server, lookup.filter(is_allowed)) {
        (Owner::Node(_), Some(Lookup { name, .. })) => {
            format!("{name} is a node, and domainNames match only hosts outside the cluster")
        }
        (
            _,
            Some(Lookup {
                name,
                expired: Some(at),
            }),
        ) => format!(
            "The answer for {name} expired {} s ago: the client has to look it up again",
            now.saturating_sub(*at)
        ),
        (Owner::Nobody, _)
            if lookup.is_none() && !domains.is_empty() && !resolvers.contains(&server_address) =>
        {
            format!(
                "No trusted resolver has given this address to a pod here (--policy-resolvers: {})",
                first_few(resolvers, 8)
            )
        }
        _ => return None,
    })
}

/// The note for the denial of a pod on another node, if that node knows more.
pub fn ask_own_node(cluster: &Cluster, pod: &Pod, server: IpAddr) -> Option<String> {
    let has_names = cluster
        .egress_rules(pod)
        .any(|rule| rule.domains().next().is_some());
    let may_be_local = match server {
        IpAddr::V4(address) => address.is_private() || address.is_link_local(),
        IpAddr::V6(address) => address.is_unique_local(),
    };
    let is_outside = matches!(
        cluster.owner_for(pod, server),
        Owner::Host(_) | Owner::Nobody
    );
    (is_outside && (has_names || may_be_local)).then(|| {
        format!(
            "Ask on {}: only the pod's node knows its local addresses and DNS answers",
            pod.node
        )
    })
}
