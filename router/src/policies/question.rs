//! Connections as users name them, and what policies say about them.

pub mod domains;

use std::net::IpAddr;

use control::{
    AllowingRule, JudgedConnection, PolicyAnswer, PolicyDecision, PolicyEnd, PolicyQuestion,
};
use policy::{
    Closed, Cluster, Connection, Decision, Judgement, Owner, Pod, Protocol, Reason, Tier,
};

use super::ISOLATES_UNKNOWN;
use crate::inventory::{Service, pods_named, protocol_and_port};
use crate::rules::DNS_PORT;

/// Names of labels that controllers give to pods, and that change with each version or run.
const GENERATED: [&str; 6] = [
    "controller-revision-hash",
    "controller-uid",
    "job-name",
    "pod-template-generation",
    "pod-template-hash",
    "rollouts-pod-template-hash",
];

/// A port of the nodes that pods do not reach, whatever policies say.
pub type Guarded = (Protocol, u16);

/// Answers a question. `closed` are the policies of the cluster that are too large.
///
/// # Errors
/// An end or the port is unknown.
pub fn answer(
    cluster: &Cluster,
    question: &PolicyQuestion,
    guarded: &[Guarded],
    closed: &Closed,
) -> Result<PolicyAnswer, String> {
    let clients = addresses(cluster, &question.from)?;
    let servers = addresses(cluster, &question.to)?;
    let pairs = clients
        .iter()
        .flat_map(|client| servers.iter().map(move |server| (*client, *server)));
    let mut pairs = pairs.filter(|(client, server)| client.is_ipv4() == server.is_ipv4());
    let first = pairs.next().ok_or_else(|| {
        format!(
            "{} and {} have no addresses of one family",
            question.from, question.to
        )
    })?;
    let judge = |pair| answer_for(cluster, pair, question, guarded, closed);
    let mut answer = judge(first)?;
    // A rule with an address block is about one family.
    let other = pairs.find(|(client, _)| client.is_ipv4() != first.0.is_ipv4());
    let other = other.map(judge).transpose()?;
    answer.other_family = other
        .filter(|other| other.allowed != answer.allowed)
        .map(Box::new);
    Ok(answer)
}

/// Replaces each workload, label and Service by its first pod. `services` are those of the client
/// and the server.
///
/// # Errors
/// A Service has no pods, or a workload is in several namespaces.
pub fn about_pods(
    cluster: &Cluster,
    services: &[Option<Service>; 2],
    question: &PolicyQuestion,
) -> Result<PolicyQuestion, String> {
    let pod = |text: &String, service: &Option<Service>| {
        let is_known = |pod: &Pod| pod.name == *text || pod.to_string() == *text;
        if service.is_none() && addresses(cluster, text).is_ok() {
            return Ok(text.clone());
        }
        let pods = pods_named(cluster, service.as_ref(), text);
        match (pods.first().zip(pods.last()), service) {
            (Some((first, _)), _) if is_known(first) => Ok(text.clone()),
            (Some((first, last)), _)
                if first.namespace != last.namespace && !text.contains('=') =>
            {
                let [one, other] = [first, last].map(|pod| pod.qualified(text));
                Err(format!(
                    "{text:?} means {one} and {other}: name its namespace too"
                ))
            }
            (Some((first, _)), _) => Ok(first.to_string()),
            (None, Some(service)) => Err(format!("the Service {service} selects no pod")),
            (None, None) => Ok(text.clone()),
        }
    };
    let mut ports = services[1].iter().flat_map(|service| &service.ports);
    let (protocol, port) = protocol_and_port(&question.port)?;
    let target = ports.find(|(number, _)| port.parse() == Ok(*number));
    Ok(PolicyQuestion {
        from: pod(&question.from, &services[0])?,
        to: pod(&question.to, &services[1])?,
        port: match (target, protocol) {
            (Some((_, target)), Some(protocol)) => format!("{protocol}/{target}"),
            (Some((_, target)), None) => target.clone(),
            (None, _) => question.port.clone(),
        },
    })
}

/// Whether the server is a DNS cache on a node, which may have taken the address of a Service.
pub fn asks_local_dns(cluster: &Cluster, question: &PolicyQuestion) -> bool {
    let is_local = |address| {
        let mut nodes = cluster.local_networks.keys();
        nodes.any(|node| cluster.local_node(node, address).is_some())
    };
    protocol_and_port(&question.port).is_ok_and(|(_, port)| port.parse() == Ok(DNS_PORT))
        && question.to.parse().is_ok_and(is_local)
}

fn answer_for(
    cluster: &Cluster,
    (client, server): (IpAddr, IpAddr),
    question: &PolicyQuestion,
    guarded: &[Guarded],
    closed: &Closed,
) -> Result<PolicyAnswer, String> {
    let (protocol, port) = port(cluster, server, &question.port)?;
    let connection = Connection {
        client,
        server,
        protocol,
        port,
    };
    let judgement = cluster.judge(&connection);
    let decision = |decision: &Decision<'_>| PolicyDecision {
        allowed: decision.allowed,
        no_policy: matches!(decision.reason, Reason::NoPolicy),
        reason: match is_closed(decision, closed) {
            true => format!(
                "{}. A policy that is too large allows nothing: see weft status",
                decision.reason
            ),
            false => decision.reason.to_string(),
        },
    };
    let rules = remedies(cluster, &connection, &judgement, closed);
    let text = |AllowingRule { place, rule }: &AllowingRule| format!("{place}: {rule}");
    let mut answer = PolicyAnswer {
        connection: describe(cluster, &connection),
        allowed: judgement.allowed(),
        egress: judgement.egress.as_ref().map(decision),
        ingress: judgement.ingress.as_ref().map(decision),
        remedies: rules.iter().map(text).collect(),
        rules,
        not_enforced: None,
        other_family: None,
    };
    let is_guarded = guarded.contains(&(protocol, port));
    if is_guarded && pod(cluster, client).is_some() && pod(cluster, server).is_none() {
        answer.allowed = false;
        answer.remedies.clear();
        answer.rules.clear();
        answer.egress = Some(PolicyDecision {
            allowed: false,
            no_policy: false,
            reason:
                "weft keeps pods from this port of nodes and other machines, because its routers \
                     use it. No policy can allow it: use another port"
                    .to_owned(),
        });
    }
    Ok(answer)
}

/// A connection with the names of its ends.
pub fn describe(cluster: &Cluster, connection: &Connection) -> JudgedConnection {
    let end = |address, other| {
        let (name, node, domain) = match owner_for(cluster, address, other) {
            Owner::Pod(pod) => (Some(pod.to_string()), None, None),
            Owner::Node(node) => (
                Some(format!("node {}", node.name)),
                Some(node.name.clone()),
                None,
            ),
            Owner::Host(names) => (None, None, names.first().cloned()),
            Owner::Nobody => (None, None, None),
        };
        PolicyEnd {
            name,
            node,
            domain,
            address,
        }
    };
    JudgedConnection {
        client: end(connection.client, connection.server),
        server: end(connection.server, connection.client),
        port: show_port(connection.protocol, connection.port),
    }
}

/// A protocol with its port, if it has one.
pub fn show_port(protocol: Protocol, port: u16) -> String {
    match protocol {
        Protocol::Other => protocol.to_string(),
        _ => format!("{protocol} {port}"),
    }
}

/// The deciding reason: that of the side that forbids the connection, or else of the server's.
pub fn reason(judgement: &Judgement<'_>) -> String {
    let sides = [&judgement.egress, &judgement.ingress];
    let mut decisions = sides.into_iter().flatten();
    let denied = decisions.clone().find(|decision| !decision.allowed);
    let decision = denied.or_else(|| decisions.next_back());
    decision.map_or_else(
        || Reason::NoPolicy.to_string(),
        |decision| decision.reason.to_string(),
    )
}

fn pod(cluster: &Cluster, address: IpAddr) -> Option<&Pod> {
    match cluster.owner(address) {
        Owner::Pod(pod) => Some(pod),
        _ => None,
    }
}

/// Who has an address, as the other end sees it.
fn owner_for(cluster: &Cluster, address: IpAddr, other: IpAddr) -> Owner<'_> {
    match pod(cluster, other) {
        Some(pod) => cluster.owner_for(pod, address),
        None => cluster.owner(address),
    }
}

fn addresses(cluster: &Cluster, text: &str) -> Result<Vec<IpAddr>, String> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }
    let (namespace, name) = match text.split_once('/') {
        Some((namespace, name)) => (Some(namespace), name),
        None => (None, text),
    };
    let pods = cluster.pods.iter();
    let matches = |pod: &&std::sync::Arc<Pod>| {
        pod.name == name && namespace.is_none_or(|namespace| pod.namespace == namespace)
    };
    let found: Vec<_> = pods.filter(matches).collect();
    let mut nodes = cluster.nodes.iter();
    match (&found[..], nodes.find(|node| node.name == text)) {
        ([pod], _) => Ok(pod.addresses.clone()),
        ([], Some(node)) => Ok([&node.addresses[..], &node.overlay_addresses].concat()),
        ([], None) => Err(format!(
            "no pod, workload, label, Service, node or address {text:?}: name a pod as namespace/name, as weft ps does"
        )),
        ([one, two, ..], _) if one.namespace == two.namespace => {
            let addresses = found.iter().flat_map(|pod| &pod.addresses);
            let addresses: Vec<_> = addresses.take(8).map(ToString::to_string).collect();
            Err(format!(
                "several pods are called {text:?}: name one by its address, such as {}",
                addresses.join(" or ")
            ))
        }
        ([one, two, ..], _) => Err(format!(
            "{text:?} means {}/{name} and {}/{name}: name its namespace too",
            one.namespace, two.namespace
        )),
    }
}

fn port(cluster: &Cluster, server: IpAddr, text: &str) -> Result<(Protocol, u16), String> {
    if text.eq_ignore_ascii_case("icmp") {
        return Ok((Protocol::Other, 0));
    }
    let (protocol, port) = protocol_and_port(text)?;
    if let Ok(number) = port.parse::<u16>() {
        return Ok((protocol.unwrap_or(Protocol::Tcp), number));
    }
    let named = pod(cluster, server).into_iter().flat_map(|pod| &pod.ports);
    let mut named = named.filter(|one| one.name.eq_ignore_ascii_case(port));
    match named.find(|port| protocol.is_none_or(|protocol| port.protocol == protocol)) {
        Some(port) => Ok((port.protocol, port.port)),
        None => Err(format!(
            "invalid port {text:?}: use a number such as 80, udp/53, icmp, or the name of a port of the \
            receiving pod"
        )),
    }
}

/// Whether a policy that is too large denies the connection.
fn is_closed(decision: &Decision<'_>, closed: &Closed) -> bool {
    !decision.allowed && closed.denies(&decision.reason)
}

/// A rule for each side that forbids the connection.
fn remedies(
    cluster: &Cluster,
    connection: &Connection,
    judgement: &Judgement<'_>,
    closed: &Closed,
) -> Vec<AllowingRule> {
    let Connection { client, server, .. } = *connection;
    let sides = [
        ("egress", "to", &judgement.egress, server),
        ("ingress", "from", &judgement.ingress, client),
    ];
    let remedies = sides
        .into_iter()
        .filter_map(|(direction, field, decision, other)| {
            let decision = decision.as_ref().filter(|decision| !decision.allowed)?;
            if is_closed(decision, closed) {
                return None;
            }
            if let Owner::Host(names) = owner_for(cluster, other, client) {
                return name_remedy(names.first()?, connection, &decision.reason);
            }
            let Reason::Isolated(policies) = &decision.reason else {
                return None;
            };
            let mut policies = policies.iter();
            let policy = policies.find(|policy| policy.name != ISOLATES_UNKNOWN)?;
            let (peer, advice) = peer(cluster, &policy.namespace, other);
            let ports = match connection.protocol {
                // Only a rule without ports allows ICMP.
                Protocol::Other => String::new(),
                protocol => format!(
                    ", ports: [{{protocol: {protocol}, port: {}}}]",
                    connection.port
                ),
            };
            Some(AllowingRule {
                place: format!(
                    "{direction} of NetworkPolicy {}/{}",
                    policy.namespace, policy.name
                ),
                rule: format!("{{{field}: [{peer}]{ports}}}{advice}"),
            })
        });
    remedies.collect()
}

/// The rule that allows a host by its name.
fn name_remedy(name: &str, connection: &Connection, reason: &Reason<'_>) -> Option<AllowingRule> {
    let place = match reason {
        Reason::ClusterPolicy { policy, rule, .. } if policy.tier == Tier::Admin => {
            format!(
                "egress of {} {}, before rule {}",
                policy.kind,
                policy.name,
                rule + 1
            )
        }
        Reason::Isolated(policies) if policies.iter().all(|one| one.name == ISOLATES_UNKNOWN) => {
            return None;
        }
        _ => "egress of a ClusterNetworkPolicy in the Admin tier".to_owned(),
    };
    let ports = match connection.protocol {
        Protocol::Other => String::new(),
        protocol => format!(
            ", protocols: [{{{}: {{destinationPort: {{number: {}}}}}}}]",
            protocol.to_string().to_lowercase(),
            connection.port
        ),
    };
    let rule = format!("{{action: Accept, to: [{{domainNames: [{name:?}]}}]{ports}}}");
    Some(AllowingRule { place, rule })
}

/// An address as a peer of a rule in this namespace, and what else to do.
fn peer(cluster: &Cluster, namespace: &str, address: IpAddr) -> (String, String) {
    let Some(pod) = pod(cluster, address) else {
        let length = if address.is_ipv4() { 32 } else { 128 };
        return (
            format!("{{ipBlock: {{cidr: {address}/{length}}}}}"),
            String::new(),
        );
    };
    let labels = pod.labels.iter().filter(|(key, _)| !is_generated(key));
    let mut labels: Vec<_> = labels
        .map(|(key, value)| format!("{key}: {value:?}"))
        .collect();
    let mut advice = String::new();
    // A selector without labels would match all pods of the namespace.
    if labels.is_empty() {
        let label = format!("app: {:?}", pod.name);
        advice = format!(
            " (first recreate {}/{} with the label {label}, because it has none to select it by)",
            pod.namespace, pod.name
        );
        labels.push(label);
    }
    let pods = format!("podSelector: {{matchLabels: {{{}}}}}", labels.join(", "));
    let peer = match pod.namespace == namespace {
        true => format!("{{{pods}}}"),
        false => format!(
            "{{namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {:?}}}}}, {pods}}}",
            pod.namespace
        ),
    };
    (peer, advice)
}

/// Whether a label says nothing lasting about its pod. Kubernetes reserves the domain for itself,
/// except for the labels that it recommends to users.
pub(super) fn is_generated(key: &str) -> bool {
    let domain = key.split_once('/').map(|(domain, _)| domain);
    GENERATED.contains(&key)
        || domain.is_some_and(|domain| {
            domain == "weft" || domain != "app.kubernetes.io" && domain.ends_with("kubernetes.io")
        })
}
