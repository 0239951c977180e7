//! `ClusterNetworkPolicy` of `policy.networking.k8s.io`.

use serde_json::Value;

use super::{Field, Head, ManifestError, examine, head, network, port_number, selector};
use crate::labels::Selector;
use crate::ports::{Port, Protocol};
use crate::rules::{
    Action, Block, ClusterPolicy, ClusterRule, Direction, Namespaces, Peer, PodSelector, Rule, Tier,
};

/// The last priority.
pub(super) const LAST: u16 = 1000;

impl TryFrom<Value> for ClusterPolicy {
    type Error = ManifestError;

    /// Fails if the manifest is wrong in any version of the API.
    fn try_from(manifest: Value) -> Result<Self, ManifestError> {
        let (policy, problems) = examine(&manifest, read);
        problems.refuse().map(|()| policy)
    }
}

impl ClusterPolicy {
    /// Reads a manifest, and says what is wrong with it. A rule that is wrong accepts nothing, or
    /// denies everything. The API asks for that, because its later versions may narrow or widen
    /// rules.
    pub fn read(manifest: &Value) -> (Self, Vec<ManifestError>) {
        let (policy, problems) = examine(manifest, read);
        (policy, problems.into_all())
    }
}

fn read(root: &Field<'_>) -> ClusterPolicy {
    let Head { name, spec, .. } = head(
        root,
        ["policy.networking.k8s.io", "", "ClusterNetworkPolicy"],
    );
    if spec.is_none() {
        root.refuse("must have a spec");
    }
    let names = ["tier", "priority", "subject", "ingress", "egress"];
    let [tier, priority, subject, ingress, egress] = spec
        .as_ref()
        .map_or([const { None }; 5], |spec| spec.fields(names));
    if let Some(spec) = spec {
        for (name, field) in [
            ("tier", &tier),
            ("priority", &priority),
            ("subject", &subject),
        ] {
            if field.is_none() {
                spec.child(name, &Value::Null).refuse("is required");
            }
        }
    }
    let tier = tier.map_or(Tier::Admin, |field| read_tier(&field));
    let rules = |field: Option<Field<'_>>, direction| -> Vec<ClusterRule> {
        let rules = field.iter().flat_map(Field::items);
        rules.map(|field| rule(tier, direction, &field)).collect()
    };
    let nobody = PodSelector {
        namespaces: Namespaces::Named(String::new()),
        pods: Selector::default(),
    };
    ClusterPolicy {
        kind: "ClusterNetworkPolicy",
        name,
        tier,
        priority: priority.map_or(LAST, |field| read_priority(&field)),
        subject: subject
            .and_then(|field| {
                let [namespaces, pods] = field.fields(["namespaces", "pods"]);
                let subject = pod_selector(namespaces, pods);
                if subject.is_none() {
                    field.refuse("must have either namespaces or pods");
                }
                subject
            })
            .unwrap_or(nobody),
        ingress: rules(ingress, Direction::Ingress),
        egress: rules(egress, Direction::Egress),
    }
}

fn read_tier(field: &Field<'_>) -> Tier {
    let text = field.text().unwrap_or_default();
    if !["Admin", "Baseline"].contains(&text) {
        field.refuse("must be Admin or Baseline");
    }
    match text.to_lowercase().as_str() {
        "baseline" => Tier::Baseline,
        _ => Tier::Admin,
    }
}

fn read_priority(field: &Field<'_>) -> u16 {
    let number = field.number();
    let priority = number
        .and_then(|number| u16::try_from(number).ok())
        .filter(|priority| *priority <= LAST);
    if number.is_some() && priority.is_none() {
        field.refuse("must be between 0 and 1000");
    }
    priority.unwrap_or(LAST)
}

fn rule(tier: Tier, direction: Direction, field: &Field<'_>) -> ClusterRule {
    let list = match direction {
        Direction::Ingress => "from",
        Direction::Egress => "to",
    };
    let before = field.problems();
    let [name, action, peers, ports] = field.fields(["name", "action", list, "protocols"]);
    let written = action.as_ref().and_then(|field| field.value().as_str());
    let may_name = (tier, direction, written) == (Tier::Admin, Direction::Egress, Some("Accept"));
    let peers: Vec<Peer> = match peers {
        Some(peers) => peers
            .items()
            .iter()
            .flat_map(|field| read_peers(field, may_name))
            .collect(),
        None => Vec::new(),
    };
    if peers.is_empty() {
        field.refuse(format!("must have at least one entry in {list}"));
    }
    let ports = ports
        .iter()
        .flat_map(Field::items)
        .filter_map(|field| port(&field))
        .collect();
    let is_known = field.problems() == before;
    let action = match written {
        Some("Accept") => Action::Accept,
        Some("Pass") => Action::Pass,
        Some("Deny") => Action::Deny,
        _ => {
            let field = action.unwrap_or_else(|| field.child("action", &Value::Null));
            field.refuse_unknown("must be Accept, Deny or Pass. The rule denies");
            Action::Deny
        }
    };
    let (action, rule) = match action {
        action if is_known => (action, Rule { peers, ports }),
        Action::Accept => {
            let peers = vec![Peer::Unknown];
            (Action::Accept, Rule { peers, ports })
        }
        Action::Deny | Action::Pass => (Action::Deny, Rule::default()),
    };
    ClusterRule {
        name: name
            .and_then(|name| name.text())
            .unwrap_or_default()
            .to_owned(),
        action,
        rule,
    }
}

/// `may_name`: the rule may have DNS names.
fn read_peers(field: &Field<'_>, may_name: bool) -> Vec<Peer> {
    let before = field.problems();
    let [namespaces, pods, nodes, networks, domains] =
        field.fields(["namespaces", "pods", "nodes", "networks", "domainNames"]);
    if let Some(domains) = domains {
        if !may_name {
            // A client can reach the same address without a lookup, so a name cannot deny.
            domains.refuse(
                "names are only for egress rules with the action Accept, in the tier Admin: accept \
                 the names, and deny networks in a later rule",
            );
        } else if [&namespaces, &pods, &nodes, &networks]
            .iter()
            .any(|other| other.is_some())
        {
            domains.refuse("cannot be combined with other fields: write a dash before it");
        }
        return domains.items().iter().map(domain).collect();
    }
    if let Some(networks) = networks {
        let networks = networks.items();
        let blocks = networks.iter().filter_map(network).map(|network| {
            let except = Vec::new();
            Peer::Block(Block { network, except })
        });
        return blocks.collect();
    }
    if let Some(nodes) = nodes {
        return vec![Peer::Nodes(selector(Some(&nodes)))];
    }
    let pods = pod_selector(namespaces, pods);
    if pods.is_none() && field.problems() == before {
        field.refuse("must have namespaces, pods, nodes, networks or domainNames");
    }
    vec![pods.map_or(Peer::Unknown, Peer::Pods)]
}

fn domain(field: &Field<'_>) -> Peer {
    let parsed = field.text().map(|text| text.trim().parse());
    let name = parsed.and_then(|name| name.map_err(|remedy| field.refuse(remedy)).ok());
    name.map_or(Peer::Unknown, Peer::Domain)
}

fn pod_selector(namespaces: Option<Field<'_>>, pods: Option<Field<'_>>) -> Option<PodSelector> {
    let (namespaces, pods) = match (namespaces, pods) {
        (None, None) => return None,
        (Some(namespaces), pods) => {
            if pods.is_some() {
                namespaces.refuse("cannot be combined with pods, which select namespaces, too");
            }
            (selector(Some(&namespaces)), Selector::default())
        }
        (None, Some(field)) => {
            let [namespaces, pods] = field.fields(["namespaceSelector", "podSelector"]);
            (selector(namespaces.as_ref()), selector(pods.as_ref()))
        }
    };
    Some(PodSelector {
        namespaces: Namespaces::Labelled(namespaces),
        pods,
    })
}

/// `None` for a protocol or condition that weft does not know.
fn port(field: &Field<'_>) -> Option<Port> {
    let before = field.problems();
    let names = ["tcp", "udp", "sctp", "destinationNamedPort"];
    let [tcp, udp, sctp, named] = field.fields(names);
    if let Some(name) = named.as_ref().and_then(Field::text) {
        return Some(Port::Named(name.to_owned(), None));
    }
    let mut protocols = [
        (Protocol::Tcp, tcp),
        (Protocol::Udp, udp),
        (Protocol::Sctp, sctp),
    ]
    .into_iter();
    let port = protocols.find_map(|(protocol, ports)| {
        let [port] = ports?.fields(["destinationPort"]);
        let [number, range] = port?.fields(["number", "range"]);
        let (first, last) = match (number, range) {
            (Some(number), _) => (number.clone(), number),
            (None, Some(range)) => {
                let [start, end] = range.fields(["start", "end"]);
                start.zip(end)?
            }
            (None, None) => return None,
        };
        let (start, end) = (port_number(&first)?, port_number(&last)?);
        if end < start {
            last.refuse("must not be below the range's start");
        }
        Some(Port::Range(protocol, start, end))
    });
    if port.is_none() && field.problems() == before {
        field.refuse("must have a destinationPort, such as tcp: {destinationPort: {number: 80}}");
    }
    port
}
