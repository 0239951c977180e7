//! `--policy FILE`: pods with labels, network policies, and who reaches whom.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context;
use control::{PORT_LABEL, PolicyQuestion};
use policy::Protocol;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::examples::{Namespaces, Policies};
use super::layout::{Layout, MAX_NODES, MAX_PODS, PodLayout};
use super::probe::arrivals::{self, Attempt};
use super::probe::reach::{self, Service};
use super::progress::Progress;
use super::table::{Align, Table};
use super::world::{Pod, World};

pub(super) mod enforcement;
mod examples;
mod files;
#[cfg(test)]
mod tests;
mod workloads;

/// The namespace of the lab's usual pods.
const NAMESPACE: &str = "lab";
/// The file with the namespaces that the lab adds.
const GENERATED: &str = "lab-namespaces";
/// The port of a pod whose manifest names none.
const DEFAULT_PORT: u16 = 80;
/// The most pods of a lab.
const MAX_IDENTITIES: usize = MAX_NODES as usize * MAX_PODS as usize;

/// Manifests with policies, and perhaps workloads.
#[derive(Debug, Clone)]
pub struct PolicyFile {
    /// The pods of the lab. Without any, it has its usual ones.
    pub pods: Vec<Identity>,
    /// What the user should know about the manifests.
    pub(super) notes: Vec<String>,
    /// The texts, by their names without an extension.
    files: BTreeMap<String, String>,
}

/// Who a pod is for policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The namespace.
    pub namespace: String,
    /// The name.
    pub name: String,
    /// The labels.
    pub labels: BTreeMap<String, String>,
    /// The ports that it serves.
    pub ports: Vec<Port>,
}

/// A port that a pod serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// Whether it is a UDP port, not one of TCP.
    pub udp: bool,
    /// The number.
    pub number: u16,
}

/// Who reaches whom.
#[derive(Debug, Serialize)]
pub struct Matrix {
    /// Whether the policies are valid, and the routers predicted each result.
    pub ok: bool,
    /// The results.
    pub connections: Vec<Reached>,
    /// What is wrong with the policies.
    pub problems: Vec<String>,
}

/// The result of a connection.
#[derive(Debug, Serialize)]
pub struct Reached {
    /// The pod that opened it.
    pub from: String,
    /// The pod that should answer.
    pub to: String,
    /// Its port.
    pub port: String,
    /// Whether there was an answer.
    pub reached: bool,
    /// Whether a packet arrived at the pod, with or without an answer.
    pub arrived: bool,
    /// What the router says about it.
    pub reason: String,
    /// Whether the router says that it is allowed.
    pub allowed: bool,
    /// Whether the router says that no policy decides.
    #[serde(skip)]
    pub no_policy: bool,
}

impl Reached {
    fn is_predicted(&self) -> bool {
        self.reached == self.allowed && self.arrived == self.allowed
    }
}

impl Matrix {
    /// The results that the routers did not predict.
    pub fn wrong(&self) -> impl Iterator<Item = &Reached> {
        let all = self.connections.iter();
        all.filter(|one| !one.is_predicted())
    }
}

impl PolicyFile {
    /// Reads manifests as `kubectl apply -R` takes them: from files, directories or `-`.
    ///
    /// # Errors
    /// A file cannot be read, is too large or is not YAML, or a workload is invalid.
    pub fn read(paths: &[impl AsRef<Path>]) -> anyhow::Result<Self> {
        let (mut files, mut manifests) = (BTreeMap::new(), Vec::new());
        for argument in paths {
            for path in files::expand(argument.as_ref())? {
                let (text, documents) = files::read(&path)?;
                manifests.extend(documents);
                let name = files::name_of_copy(argument.as_ref(), &path);
                let is_used = |name: &str| name == GENERATED || files.contains_key(name);
                files.insert(unused_name(&name, is_used), text);
            }
        }
        let mut all = Self::of(&manifests)?;
        all.files.extend(files);
        Ok(all)
    }

    fn of(manifests: &[Value]) -> anyhow::Result<Self> {
        let (mut pods, policies) = (workloads::pods(manifests)?, Policies::of(manifests));
        let mut namespaces = Namespaces::of(manifests);
        let has_servers = pods.iter().any(|pod| !pod.ports.is_empty());
        let (mut notes, given) = (workloads::notes(manifests), pods.len());
        if pods.is_empty() && policies.are_meant_for(NAMESPACE) {
            notes.extend(policies.without_pods(|subject| namespaces.is_inside(subject, NAMESPACE)));
        } else {
            let has_workloads = manifests.iter().any(workloads::is_workload);
            policies.add_examples(&mut pods, &mut namespaces, has_workloads);
            notes.extend(
                policies.without_pods(|subject| {
                    pods.iter().any(|pod| namespaces.selects(subject, pod))
                }),
            );
        }
        for (index, pod) in pods.iter_mut().enumerate() {
            if pod.ports.is_empty() && (!has_servers || policies.may_decide(pod, &namespaces)) {
                policies.add_ports(pod, index >= given);
            }
        }
        let generated = namespaces
            .generated()
            .map(|text| (GENERATED.to_owned(), text));
        Ok(Self {
            pods,
            notes,
            files: generated.into_iter().collect(),
        })
    }

    /// Writes the files where routers read them. Those skip what is no policy or namespace.
    pub(super) fn write(&self, layout: &Layout) -> anyhow::Result<()> {
        let directory = layout.policies();
        fs::create_dir_all(&directory)?;
        // The files may have Secrets.
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o700))?;
        for (name, text) in &self.files {
            fs::write(directory.join(format!("{name}.yaml")), text)?;
        }
        Ok(())
    }

    /// Who a pod of the lab is. `None` if the lab does not need it.
    pub(super) fn identity(&self, layout: &Layout, pod: &PodLayout) -> Option<Identity> {
        if self.pods.is_empty() {
            return Some(Identity::default_of(pod));
        }
        // One after the other on each node.
        let index = (pod.number - 1) * layout.nodes + pod.node - 1;
        self.pods.get(usize::from(index)).cloned()
    }
}

impl Identity {
    /// Without a file, pods have their names as labels.
    pub(super) fn default_of(pod: &PodLayout) -> Self {
        let labels = [
            ("name", pod.name.clone()),
            ("node", format!("node{}", pod.node)),
        ];
        Self {
            namespace: NAMESPACE.to_owned(),
            name: pod.name.clone(),
            labels: labels.map(|(key, value)| (key.to_owned(), value)).into(),
            ports: vec![Port {
                udp: false,
                number: DEFAULT_PORT,
            }],
        }
    }

    fn label(&mut self, key: &str, value: String) {
        self.labels.insert(key.to_owned(), value);
    }

    fn serve(&mut self, name: Option<&str>, protocol: Protocol, number: u16) {
        // Without Kubernetes, routers know the names of ports from labels.
        if let Some(name) = name {
            self.label(
                &format!("{PORT_LABEL}{name}"),
                format!("{protocol}/{number}"),
            );
        }
        let udp = protocol == Protocol::Udp;
        let port = Port { udp, number };
        // Policies may name an SCTP port, but the lab cannot try it.
        if (udp || protocol == Protocol::Tcp) && !self.ports.contains(&port) {
            self.ports.push(port);
        }
    }

    /// Appends the pod, under a name that no other has.
    fn add_to(mut self, pods: &mut Vec<Self>) {
        self.name = unused_name(&self.name, |name| {
            let mut pods = pods.iter();
            pods.any(|pod| pod.namespace == self.namespace && pod.name == name)
        });
        pods.push(self);
    }
}

/// `base`, or else `base-2`, `base-3` and so on.
fn unused_name(base: &str, is_used: impl Fn(&str) -> bool) -> String {
    let (mut name, mut number) = (base.to_owned(), 1);
    while is_used(&name) {
        number += 1;
        name = format!("{base}-{number}");
    }
    name
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Connects from every pod to every port of all others, and asks the routers why.
pub(super) fn examine(world: &World, progress: &mut Progress) -> anyhow::Result<Matrix> {
    progress.step("connecting from every pod to every other");
    let services = world.pods.iter().flat_map(|pod| {
        let ports = pod.identity.ports.iter();
        ports.flat_map(move |port| {
            pod.addresses().map(move |address| {
                let (netns, port) = (&pod.netns, port.clone());
                let service = Service {
                    netns,
                    address,
                    port,
                };
                (pod, service)
            })
        })
    });
    let (owners, services): (Vec<_>, Vec<_>) = services.unzip();
    let clients: Vec<_> = world.pods.iter().map(|pod| &pod.netns).collect();
    let servers = world
        .pods
        .iter()
        .filter(|pod| !pod.identity.ports.is_empty());
    let receivers = Vec::from_iter(servers.map(|pod| (&pod.netns, attempts_at(pod, world))));
    let (results, arrived) = arrivals::during(&receivers, || reach::all(&clients, &services))?;
    let mut connections = Vec::new();
    for (pod, reached) in world.pods.iter().zip(results) {
        let router = world.node_of(pod).client();
        for ((service, owner), reached) in services.iter().zip(&owners).zip(reached) {
            if owner.layout == pod.layout {
                continue;
            }
            let attempt = attempt(pod, service.address, &service.port)
                .context("the pods have different families")?;
            let answer = router.why(&PolicyQuestion {
                from: attempt.from.to_string(),
                to: service.address.to_string(),
                port: service.port.to_string(),
            })?;
            let decisions = [&answer.egress, &answer.ingress].into_iter().flatten();
            let no_policy = decisions.clone().all(|decision| decision.no_policy);
            let deciding = decisions
                .clone()
                .find(|decision| !decision.allowed)
                .or(decisions.last());
            connections.push(Reached {
                from: pod.identity.to_string(),
                to: owner.identity.to_string(),
                port: match service.address == owner.address.addr() {
                    true => service.port.to_string(),
                    false => format!("{} over IPv6", service.port),
                },
                reached,
                arrived: reached || arrived.contains(&attempt),
                reason: deciding.map_or_else(String::new, |decision| decision.reason.clone()),
                allowed: answer.allowed,
                no_policy,
            });
        }
    }
    progress.finish();
    let problems = match world.nodes.first() {
        Some(node) => node.client().status()?.conditions,
        None => Vec::new(),
    };
    let problems = problems.into_iter();
    let problems = problems.filter(|one| ["policy_files", "policy_problem"].contains(&&*one.name));
    let problems: Vec<_> = problems.map(|one| one.message).collect();
    Ok(Matrix {
        ok: problems.is_empty() && connections.iter().all(Reached::is_predicted),
        connections,
        problems,
    })
}

/// `None` if the client has no address of that family.
fn attempt(client: &Pod, to: IpAddr, port: &Port) -> Option<Attempt> {
    Some(Attempt {
        from: client
            .addresses()
            .find(|own| own.is_ipv4() == to.is_ipv4())?,
        to: SocketAddr::new(to, port.number),
        udp: port.udp,
    })
}

/// The attempts of all pods to connect to this one.
fn attempts_at(server: &Pod, world: &World) -> HashSet<Attempt> {
    let mut attempts = HashSet::new();
    for client in &world.pods {
        for port in &server.identity.ports {
            attempts.extend(
                server
                    .addresses()
                    .filter_map(|to| attempt(client, to, port)),
            );
        }
    }
    attempts
}

impl std::fmt::Display for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}/{}",
            if self.udp { "udp" } else { "tcp" },
            self.number
        )
    }
}

/// Formats the matrix, and the reason for each connection that was denied.
pub(super) fn render(matrix: &Matrix) -> String {
    let mut clients: Vec<&str> = Vec::new();
    let mut services: Vec<(&str, &str)> = Vec::new();
    for one in &matrix.connections {
        if !clients.contains(&&*one.from) {
            clients.push(&one.from);
        }
        if !services.contains(&(&one.to, &one.port)) {
            services.push((&one.to, &one.port));
        }
    }
    services.sort_by_key(|(to, _)| clients.iter().position(|client| client == to));
    let mut legend = Table::new(&[Align::Right, Align::Left, Align::Left]);
    for (number, (to, port)) in (1..).zip(&services) {
        legend.row([number.to_string(), (*to).to_owned(), (*port).to_owned()]);
    }
    let mut align = vec![Align::Right; services.len() + 1];
    align[0] = Align::Left;
    let mut table = Table::new(&align);
    let numbers = (1..=services.len()).map(|number| number.to_string());
    table.row(["from \\ to".to_owned()].into_iter().chain(numbers));
    for client in &clients {
        let cells = services.iter().map(|(to, port)| {
            let mut connections = matrix.connections.iter();
            let one =
                connections.find(|one| one.from == *client && one.to == *to && one.port == *port);
            match one {
                None => "·",
                Some(one) if one.reached => "yes",
                Some(_) => "no",
            }
        });
        table.row([*client].into_iter().chain(cells));
    }
    let mut text = format!(
        "Who reaches whom:\n\n{}\n{}",
        legend.render(2),
        table.render(2)
    );
    text += &reasons(matrix);
    for one in matrix.wrong() {
        let (verdict, result) = match one.allowed {
            true => ("allows", "there was no answer"),
            false => ("forbids", "a packet arrived"),
        };
        text += &format!(
            "\nWRONG: the router {verdict} {} to {} {}, but {result}\n",
            one.from, one.to, one.port
        );
    }
    for problem in &matrix.problems {
        text += &format!("\nPROBLEM: {problem}\n");
    }
    if matrix.connections.is_empty() {
        text += "\nThere is nothing to connect to: add a second workload, or a policy that selects this one.\n";
    } else if matrix.connections.iter().all(|one| one.no_policy) {
        text += "\nNo policy applies to these connections.\n";
    } else if matrix.ok {
        text += "\nOK: the kernel did what the policies say.\n";
    }
    text
}

/// The denied connections by their reason, with a line for each pair of pods.
fn reasons(matrix: &Matrix) -> String {
    let mut reasons = BTreeMap::<_, BTreeMap<_, Vec<&str>>>::new();
    for one in matrix.connections.iter().filter(|one| !one.reached) {
        let pairs = reasons.entry(&one.reason).or_default();
        pairs
            .entry((&one.from, &one.to))
            .or_default()
            .push(&one.port);
    }
    let mut text = String::new();
    if !reasons.is_empty() {
        text += "\nWhy not:\n";
    }
    for (reason, pairs) in reasons {
        text += &format!("\n  {reason}:\n");
        for ((from, to), ports) in pairs {
            text += &format!("    {from} to {to} {}\n", ports.join(", "));
        }
    }
    text
}
