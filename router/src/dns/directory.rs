//! The names of all containers, and what each means to a client.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use control::{COMPOSE_PROJECT, COMPOSE_SERVICE, Lookup, NameStatus, Network, Ranges};
use policy::{Labels, Pod};

use super::KnownServices;
use super::local::{LocalContainer, LocalDocker};
use super::search::Search;
use crate::inventory::{NodeNames, Snapshot, UNHEALTHY};

/// The label between a project and the domain. Without it, the project would read as a network.
const SERVICES: &str = "svc";
/// Stands for `docker run` among the projects of a name.
const NO_PROJECT: &str = "";

/// The names of all containers.
#[derive(Debug, Clone, Default)]
pub struct Directory {
    pub(super) network: Network,
    /// The network's DNS domain.
    pub(super) domain: String,
    /// `None` until there are names.
    pub(super) ranges: Option<Ranges>,
    /// The names on this node.
    pub(super) own: NodeNames,
    /// The names on each other node.
    pub(super) others: Vec<NodeNames>,
    /// The nodes whose routers are away.
    pub(super) away: BTreeSet<String>,
    /// The pods of this node, by address.
    pub(super) views: BTreeMap<IpAddr, View>,
    pub(super) services: Arc<KnownServices>,
    pub(super) docker: Arc<LocalDocker>,
    pub(super) search: Search,
}

/// What an answer depends on, besides the name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct View {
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
    pub(super) fn new(namespace: &str, labels: &Labels, addresses: &[IpAddr]) -> Self {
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

/// Whether a container has this name only within its project. Any project may have a `db`, also one
/// that is yet to start it. A container's own name is for all, as is an alias that has a dot or the
/// project's name.
fn is_private(pod: &Pod, name: &str) -> bool {
    let is_service = pod
        .labels
        .get(COMPOSE_SERVICE)
        .is_some_and(|is| is.eq_ignore_ascii_case(name));
    let is_qualified = |project| !is_service && (name.contains(project) || name.contains('.'));
    !pod.name.eq_ignore_ascii_case(name) && project(pod).is_some_and(|own| !is_qualified(own))
}

/// Whether a container has no health check that fails.
pub(super) fn is_healthy(pod: &Pod) -> bool {
    !pod.labels.contains_key(UNHEALTHY)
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
            ..Self::default()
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
        self.all().next().is_none()
    }

    /// Each name with its container.
    pub(super) fn all(&self) -> impl Iterator<Item = (&str, &Arc<Pod>)> {
        self.nodes().flat_map(NodeNames::iter)
    }

    /// Each name with its project, for [`KnownServices`]. Names of `docker run` are often random, so
    /// they count only beside a project's container with that name.
    pub(super) fn owners(&self) -> Vec<(&str, &str)> {
        let mut all: Vec<_> = self
            .all()
            .map(|(name, pod)| (name, project(pod).unwrap_or(NO_PROJECT)))
            .collect();
        let of_projects = all.iter().filter(|(_, owner)| *owner != NO_PROJECT);
        let of_projects: BTreeSet<_> = of_projects.map(|(name, _)| *name).collect();
        all.retain(|(name, _)| of_projects.contains(name));
        all
    }

    /// All names with their addresses, sorted.
    pub fn list(&self) -> Vec<NameStatus> {
        let all = self.all().flat_map(|(name, pod)| {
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
        self.search
            .meant(name)
            .any(|name| is_within(name, &self.domain))
    }

    /// Whether an address is in the network.
    pub(super) fn is_in_range(&self, address: IpAddr) -> bool {
        self.ranges.is_some_and(|ranges| ranges.contains(address))
    }

    /// The name of a service that is the same for all clients.
    pub(super) fn full_name(&self, name: &str, project: &str) -> String {
        full_name(name, project, &self.domain)
    }

    /// The container names that a query may be for. Docker tries the whole name first, too.
    pub(super) fn stems<'a>(&'a self, asked: &'a str) -> impl Iterator<Item = &'a str> {
        self.search.meant(asked).flat_map(|name| {
            let shorter = [self.network.as_str(), &self.domain].map(|end| without(name, end));
            [name].into_iter().chain(shorter.into_iter().flatten())
        })
    }

    /// What a name means to a client.
    pub(super) fn look_up(&self, name: &str, view: &View) -> Lookup {
        if let Some(address) = reverse_address(name) {
            return self
                .reverse(address, view)
                .map_or(Lookup::Unknown, Lookup::Name);
        }
        let mut found = self
            .stems(name)
            .map(|stem| (stem, self.visible(stem, view)));
        let found = found.find(|(_, pods)| !pods.is_empty());
        match found.or_else(|| self.search.meant(name).find_map(|name| self.service(name))) {
            Some((stem, pods)) => self.addresses(stem, pods, view),
            None if name == self.domain => Lookup::Addresses(Vec::new()),
            None => Lookup::Unknown,
        }
    }

    /// What a name means to the container of Docker with this address, if Docker has listed it. As
    /// in Docker, links and private networks come first.
    pub(super) fn look_up_inside(&self, name: &str, address: IpAddr) -> Option<Lookup> {
        let client = self.listed(address)?;
        let linked = self
            .search
            .meant(name)
            .find_map(|name| client.links.get(name));
        let name = linked.map_or(name, String::as_str);
        let private = self
            .search
            .meant(name)
            .find_map(|name| self.docker.private(client, name));
        Some(match private {
            Some(addresses) => Lookup::Addresses(addresses),
            None => self.nearest(name, self.look_up(name, self.views.get(&address)?)),
        })
    }

    /// As in Docker, a short name gives only this host's containers if there are any.
    pub(super) fn nearest(&self, name: &str, mut lookup: Lookup) -> Lookup {
        if let (Lookup::Addresses(all), false) = (&mut lookup, self.is_in_domain(name)) {
            prefer(all, |address| self.views.contains_key(address));
        }
        lookup
    }

    /// The container of Docker with this address, once the inventory has it too. Docker gives the
    /// address of one container to the next.
    pub(super) fn listed(&self, address: IpAddr) -> Option<&LocalContainer> {
        let (client, view) = (self.docker.member(address)?, self.views.get(&address)?);
        (client.project == view.project).then_some(client)
    }

    /// Whether the clients on this host may mean different containers by this name: several projects
    /// have or have had it, or another than its own has containers here. `docker run` counts as one.
    pub(super) fn is_contested(&self, name: &str) -> bool {
        self.stems(name).any(|stem| {
            let running = self.find(stem).map(project);
            let local = self.docker.named(stem).map(|one| one.project.as_deref());
            let mut all = self
                .services
                .projects(stem)
                .map(Some)
                .chain(running)
                .chain(local);
            let here = || {
                self.docker
                    .containers
                    .iter()
                    .filter_map(|one| one.project.as_deref())
            };
            let is_hidden = |pod: &Pod| {
                is_private(pod, stem) && here().any(|other| Some(other) != project(pod))
            };
            all.next()
                .is_some_and(|first| all.any(|other| other != first))
                || self.find(stem).any(is_hidden)
        })
    }

    /// Whether a project has or has had this name.
    pub(super) fn belongs_to(&self, name: &str, project: &str) -> bool {
        self.services.projects(name).any(|one| one == project)
    }

    /// The service of a [full name](Self::full_name), and its containers: none while it is stopped.
    fn service<'a>(&'a self, name: &'a str) -> Option<(&'a str, Vec<&'a Pod>)> {
        let (service, wanted) =
            without(without(name, &self.domain)?, SERVICES)?.rsplit_once('.')?;
        let pods: Vec<_> = self
            .find(service)
            .filter(|pod| project(pod) == Some(wanted))
            .collect();
        (!pods.is_empty() || self.belongs_to(service, wanted)).then_some((service, pods))
    }

    /// Selects the containers that a name means to a client, from all that have it.
    fn visible<'a>(&'a self, name: &'a str, view: &View) -> Vec<&'a Pod> {
        let (mut pods, own): (Vec<_>, _) = (self.find(name).collect(), view.project.as_deref());
        let is_own = |pod: &&Pod| project(pod) == own;
        if own.is_some_and(|own| self.belongs_to(name, own) || pods.iter().any(is_own)) {
            pods.retain(is_own);
        } else {
            let is_reserved = self.belongs_to(name, NO_PROJECT);
            let is_named = |pod: &Pod| pod.name.eq_ignore_ascii_case(name);
            pods.retain(|pod| !is_reserved || project(pod).is_none() || is_named(pod));
            pods.retain(|pod| own.is_none() || !is_private(pod, name));
            prefer(&mut pods, |pod| project(pod).is_none());
            prefer(&mut pods, |pod| pod.namespace == view.namespace);
        }
        pods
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
        prefer(&mut pods, |pod| is_healthy(pod));
        let addresses = pods.iter().flat_map(|pod| pod.addresses.iter().copied());
        let reached = addresses.filter(|address| view.families[usize::from(address.is_ipv6())]);
        let mut reached: Vec<_> = reached.collect();
        reached.sort_unstable();
        Lookup::Addresses(reached)
    }

    /// The container with this address, and its name.
    fn owner(&self, address: IpAddr) -> Option<(&str, &Pod)> {
        let names = self
            .all()
            .filter(|(_, pod)| pod.addresses.contains(&address));
        let own = names.min_by_key(|(name, pod)| !pod.name.eq_ignore_ascii_case(name));
        own.map(|(name, pod)| (name, &**pod))
    }

    /// The name that Docker gives to an address, unless that leads the client elsewhere.
    fn reverse(&self, address: IpAddr, view: &View) -> Option<String> {
        let (name, pod) = self.owner(address)?;
        let hidden = project(pod)
            .filter(|_| self.is_contested(name) && view.project.as_deref() != project(pod));
        Some(match hidden {
            Some(project) => self.full_name(name, project),
            None => format!("{name}.{}", self.network),
        })
    }
}

/// The name of a service in the network with this domain.
pub(super) fn full_name(name: &str, project: &str, domain: &str) -> String {
    format!("{name}.{project}.{SERVICES}.{domain}")
}

/// Keeps the better ones, if there are any.
fn prefer<T>(all: &mut Vec<T>, is_better: impl Fn(&T) -> bool) {
    if all.iter().any(&is_better) {
        all.retain(is_better);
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
                name += &format!("{:x}.{:x}.", byte & 0xf, byte >> 4);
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
