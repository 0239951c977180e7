//! The names of all containers, and what each means to a client.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use control::{COMPOSE_PROJECT, Lookup, NameStatus, Network, Ranges};
use policy::{Labels, Pod};

use crate::inventory::{NodeNames, Snapshot};

/// The label between a project and the domain. Without it, the project would read as a network.
const SERVICES: &str = "svc";
/// Number of hexadecimal digits in the short ID of a container, which is one of its names.
const SHORT_ID: usize = 12;

/// The names of all containers.
#[derive(Debug, Clone, Default)]
pub struct Directory {
    pub(super) network: Network,
    /// The network's DNS domain.
    pub(super) domain: String,
    /// `None` until there are names.
    ranges: Option<Ranges>,
    /// The names on this node.
    pub(super) own: NodeNames,
    /// The names on each other node.
    pub(super) others: Vec<NodeNames>,
    /// The nodes whose routers are away.
    pub(super) away: BTreeSet<String>,
    /// The pods of this node, by address.
    pub(super) views: BTreeMap<IpAddr, View>,
}

/// What an answer depends on, besides the name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct View {
    /// The client's Compose project.
    pub(super) project: Option<String>,
    namespace: String,
    /// Whether it has an IPv4 address in the network, and an IPv6 address.
    families: [bool; 2],
}

impl View {
    /// The view of the host's programs.
    pub(super) const HOST: Self = Self {
        project: None,
        namespace: String::new(),
        families: [true; 2],
    };

    /// The view of a container.
    pub fn new(namespace: &str, labels: &Labels, addresses: &[IpAddr]) -> Self {
        Self {
            project: labels.get(COMPOSE_PROJECT).cloned(),
            namespace: namespace.to_owned(),
            families: [IpAddr::is_ipv4, IpAddr::is_ipv6].map(|is| addresses.iter().any(is)),
        }
    }
}

/// The Compose project of a container.
pub(super) fn project(pod: &Pod) -> Option<&str> {
    pod.labels.get(COMPOSE_PROJECT).map(String::as_str)
}

impl Directory {
    /// The names in an inventory.
    pub fn new(network: Network, inventory: &Snapshot) -> Self {
        let named = inventory
            .peers()
            .map(|(_, peer)| peer)
            .filter(|peer| !peer.names.is_empty());
        let named: Vec<_> = named.collect();
        let peers = || named.iter();
        let away = peers().filter(|peer| peer.is_away);
        let mut views = BTreeMap::new();
        for (pod, _) in inventory.own_pods() {
            let view = View::new(&pod.namespace, &pod.labels, &pod.addresses);
            views.extend(pod.addresses.iter().map(|one| (*one, view.clone())));
        }
        Self {
            domain: network.domain(),
            network,
            ranges: Some(inventory.ranges()),
            own: inventory.own_names(),
            others: peers().map(|peer| peer.names.clone()).collect(),
            away: away.map(|peer| peer.name.to_string()).collect(),
            views,
        }
    }

    fn nodes(&self) -> impl Iterator<Item = &NodeNames> {
        [&self.own].into_iter().chain(&self.others)
    }

    /// The containers with this name, on all nodes.
    pub(super) fn find<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Pod> {
        self.nodes().flat_map(move |node| node.find(name))
    }

    /// Whether no container has a name.
    pub(super) fn is_empty(&self) -> bool {
        self.nodes().all(|node| node.iter().next().is_none())
    }

    /// All that can be looked up outside the domain, some of it several times.
    pub(super) fn spellings(&self) -> impl Iterator<Item = String> {
        let all = self.nodes().flat_map(NodeNames::iter);
        all.flat_map(|(name, pod)| {
            let reverse = pod.addresses.iter().copied().map(reverse_name);
            let names = [name.to_owned(), format!("{name}.{}", self.network)];
            names.into_iter().chain(reverse)
        })
    }

    /// All names with their addresses, sorted.
    pub fn list(&self) -> Vec<NameStatus> {
        let all = self.nodes().flat_map(NodeNames::iter);
        let all = all.flat_map(|(name, pod)| {
            pod.addresses.iter().map(move |address| NameStatus {
                name: name.to_owned(),
                address: *address,
                pod: pod.to_string(),
                node: pod.node.to_string(),
            })
        });
        let mut all: Vec<_> = all.collect();
        all.sort_unstable();
        all
    }

    /// Whether only weft can know this name.
    pub(super) fn is_in_domain(&self, name: &str) -> bool {
        is_within(name, &self.domain)
    }

    /// Whether an address is in the network.
    pub(super) fn is_in_range(&self, address: IpAddr) -> bool {
        self.ranges.is_some_and(|ranges| ranges.contains(address))
    }

    /// The name of a service that is the same for all clients.
    pub(super) fn full_name(&self, name: &str, project: &str) -> String {
        format!("{name}.{project}.{SERVICES}.{}", self.domain)
    }

    /// What a name means to a client. If it is unknown to [`View::HOST`], it is unknown to all.
    pub(super) fn look_up(&self, name: &str, view: &View) -> Lookup {
        if let Some(address) = reverse_address(name) {
            return self
                .reverse(address, view)
                .map_or(Lookup::Unknown, Lookup::Name);
        }
        let in_domain = without(name, &self.domain);
        // Docker tries the whole name first, too.
        let stems = [Some(name), without(name, self.network.as_str()), in_domain];
        let mut found = stems.into_iter().flatten().map(|stem| {
            let pods = visible(self.find(stem).collect(), stem, view);
            (stem, pods)
        });
        let of_project = || {
            let (service, wanted) = without(in_domain?, SERVICES)?.rsplit_once('.')?;
            let pods = self
                .find(service)
                .filter(|pod| project(pod) == Some(wanted));
            Some((service, pods.collect()))
        };
        let found = found.find(|(_, pods)| !pods.is_empty());
        match found.or_else(of_project) {
            Some((stem, pods)) if !pods.is_empty() => self.addresses(stem, pods, view),
            _ if name == self.domain => Lookup::Addresses(Vec::new()),
            _ => Lookup::Unknown,
        }
    }

    /// Whether a client's project decides what it gets for this name.
    pub(super) fn depends_on_project(&self, name: &str) -> bool {
        let other_project = View {
            project: Some(String::new()),
            ..View::HOST
        };
        self.look_up(name, &other_project) != self.look_up(name, &View::HOST)
    }

    fn addresses(&self, name: &str, mut pods: Vec<&Pod>, view: &View) -> Lookup {
        let projects: BTreeSet<_> = pods.iter().filter_map(|pod| project(pod)).collect();
        if let [one, other, ..] = projects.into_iter().collect::<Vec<_>>()[..] {
            return Lookup::Ambiguous(format!(
                "a lookup of {name} has failed, because the projects {one} and {other} both have \
                that name: use {} or {}",
                self.full_name(name, one),
                self.full_name(name, other),
            ));
        }
        // The kernel still reaches the containers of a node whose router restarts.
        prefer(&mut pods, |pod| !self.away.contains(&*pod.node));
        let addresses = pods.iter().flat_map(|pod| pod.addresses.iter().copied());
        let reached = addresses.filter(|address| view.families[usize::from(address.is_ipv6())]);
        let mut reached: Vec<_> = reached.collect();
        reached.sort_unstable();
        Lookup::Addresses(reached)
    }

    /// The container with this address, and its name.
    pub(super) fn owner(&self, address: IpAddr) -> Option<(&str, &Pod)> {
        let all = self.nodes().flat_map(NodeNames::iter);
        let names = all.filter(|(_, pod)| pod.addresses.contains(&address));
        let own = names.min_by_key(|(name, pod)| !pod.name.eq_ignore_ascii_case(name));
        own.map(|(name, pod)| (name, &**pod))
    }

    /// The name that Docker gives to an address, unless that leads the client elsewhere.
    fn reverse(&self, address: IpAddr, view: &View) -> Option<String> {
        let (name, pod) = self.owner(address)?;
        let hidden = project(pod).filter(|_| visible(vec![pod], name, view).is_empty());
        Some(match hidden {
            Some(project) => self.full_name(name, project),
            None => format!("{name}.{}", self.network),
        })
    }
}

/// Selects the containers that a name means to a client, from all that have it.
fn visible<'a>(mut pods: Vec<&'a Pod>, name: &str, view: &View) -> Vec<&'a Pod> {
    let own = view.project.as_deref();
    // Many projects have a `db`. Only IDs and names that begin with the project are unique.
    let is_unique = |pod: &Pod| {
        let is_id = name.len() == SHORT_ID && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        let rest = project(pod).and_then(|project| name.strip_prefix(project));
        let has_project = rest.is_some_and(|rest| rest.starts_with(['-', '_']));
        is_id || has_project && pod.name.eq_ignore_ascii_case(name)
    };
    pods.retain(|pod| own.is_none() || [None, own].contains(&project(pod)) || is_unique(pod));
    prefer(&mut pods, |pod| project(pod) == own);
    prefer(&mut pods, |pod| project(pod).is_none());
    if own.is_none() || pods.iter().all(|pod| project(pod) != own) {
        prefer(&mut pods, |pod| pod.namespace == view.namespace);
    }
    pods
}

/// Keeps the better ones, if there are any.
fn prefer(pods: &mut Vec<&Pod>, is_better: impl Fn(&Pod) -> bool) {
    if pods.iter().any(|pod| is_better(pod)) {
        pods.retain(|pod| is_better(pod));
    }
}

/// Whether a name is this domain, or below it.
pub(super) fn is_within(name: &str, domain: &str) -> bool {
    name == domain || without(name, domain).is_some()
}

/// The labels before these last ones.
fn without<'a>(name: &'a str, suffix: &str) -> Option<&'a str> {
    name.strip_suffix(suffix)?.strip_suffix('.')
}

/// RFC 1035 §3.5 and RFC 3596 §2.5.
pub(super) fn reverse_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(v4) => format!("{}.in-addr.arpa", Ipv4Addr::from(v4.to_bits().swap_bytes())),
        IpAddr::V6(v6) => {
            let mut name = String::new();
            for byte in v6.octets().iter().rev() {
                let _ = write!(name, "{:x}.{:x}.", byte & 0xf, byte >> 4);
            }
            name + "ip6.arpa"
        }
    }
}

fn reverse_address(name: &str) -> Option<IpAddr> {
    let address = match without(name, "in-addr.arpa") {
        Some(reversed) => {
            let reversed: Ipv4Addr = reversed.parse().ok()?;
            Ipv4Addr::from(reversed.to_bits().swap_bytes()).into()
        }
        None => {
            let digits: String = without(name, "ip6.arpa")?.rsplit('.').collect();
            Ipv6Addr::from(u128::from_str_radix(&digits, 16).ok()?).into()
        }
    };
    (reverse_name(address) == name).then_some(address)
}
