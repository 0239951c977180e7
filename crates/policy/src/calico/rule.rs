//! What a rule of Calico matches.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde_json::Value;

use super::expression::{Expression, Pods, Scope};
use super::fields::Fields;
use super::object::Object;
use super::selector;
use crate::labels::Labels;
use crate::manifest::ManifestError;
use crate::ports::{Port, PortSet, Protocol};
use crate::rules::{Block, Direction};

/// Most `notNets` of a rule. Each is compared with all networks that the others leave.
const MAX_EXCEPTIONS: usize = 1000;

/// Matches connections by the other side's address and by the server's port.
#[derive(Default)]
pub(super) struct Rule {
    /// The other side: any of these, or any address if the list is empty.
    pub(super) peers: Vec<Peer>,
    /// Any of these, or any port and protocol if the list is empty.
    pub(super) ports: Vec<Port>,
}

/// The other side of a connection.
#[derive(Clone)]
pub(super) enum Peer {
    Pods(Pods),
    Block(Block),
}

/// A `GlobalNetworkSet` or `NetworkSet`: addresses that selectors match by its labels.
pub(super) struct NetworkSet {
    pub(super) namespace: Option<String>,
    pub(super) labels: Labels,
    pub(super) networks: Vec<IpNet>,
}

impl Rule {
    pub(super) fn matches_all(&self) -> bool {
        self.peers.is_empty() && self.ports.is_empty()
    }

    /// The networks among the peers, or those of all addresses.
    pub(super) fn networks(&self) -> Vec<IpNet> {
        if self.peers.is_empty() {
            return everywhere().to_vec();
        }
        let peers = self.peers.iter();
        peers
            .filter_map(|peer| match peer {
                Peer::Block(block) => Some(block.network),
                Peer::Pods(_) => None,
            })
            .collect()
    }
}

impl NetworkSet {
    pub(super) fn read(mut object: Object) -> Result<Self, ManifestError> {
        let networks = networks(&mut object.take_spec()?, "nets");
        Ok(Self {
            networks: networks.map_err(|error| error.inside("spec"))?,
            namespace: object.namespace,
            labels: object.labels,
        })
    }
}

/// Translates what a rule matches. `namespace` is that of its policy.
pub(super) fn translate(
    mut fields: Fields,
    direction: Direction,
    namespace: Option<&str>,
    sets: &[NetworkSet],
) -> Result<Vec<Rule>, ManifestError> {
    let protocol = protocol(&mut fields)?;
    // Annotations.
    fields.take::<Value>("metadata")?;
    let mut source: Fields = fields.take("source")?.unwrap_or_default();
    let mut destination: Fields = fields.take("destination")?.unwrap_or_default();
    fields.finish()?;

    let written_ports = destination.get("ports");
    let ports = ports(protocol, &mut destination).map_err(|error| error.inside("destination"))?;
    let (peer, name) = match direction {
        Direction::Ingress => (&mut source, "source"),
        Direction::Egress => (&mut destination, "destination"),
    };
    let peers = peers(peer, namespace, sets).map_err(|error| error.inside(name))?;
    for (side, name) in [(source, "source"), (destination, "destination")] {
        side.finish().map_err(|error| error.inside(name))?;
    }

    let is_named = |port: &Port| matches!(port, Port::Named(..));
    if direction == Direction::Ingress || !ports.iter().any(is_named) {
        return Ok(vec![Rule { peers, ports }]);
    }
    // Only pods have named ports, and Kubernetes refuses to combine them with networks.
    let pods = if peers.is_empty() {
        pods(&Expression::everything())
    } else {
        let peers = peers.iter().filter(|peer| matches!(peer, Peer::Pods(_)));
        peers.cloned().collect()
    };
    if pods.is_empty() {
        let remedy = "only pods have named ports; use numbers";
        let error = ManifestError::new("destination.ports", &written_ports, remedy);
        return Err(error);
    }
    let (named, ports) = ports.into_iter().partition(is_named);
    let named = Rule {
        peers: pods,
        ports: named,
    };
    let numbered = Rule { peers, ports };
    let rules = [named, numbered].into_iter();
    Ok(rules.filter(|rule| !rule.ports.is_empty()).collect())
}

fn protocol(fields: &mut Fields) -> Result<Option<Protocol>, ManifestError> {
    let Some(value) = fields.take::<Value>("protocol")? else {
        return Ok(None);
    };
    let name = value.as_str().map(str::to_uppercase);
    match (name.as_deref(), value.as_u64()) {
        (Some("TCP"), _) | (_, Some(6)) => Ok(Some(Protocol::Tcp)),
        (Some("UDP"), _) | (_, Some(17)) => Ok(Some(Protocol::Udp)),
        (Some("SCTP"), _) | (_, Some(132)) => Ok(Some(Protocol::Sctp)),
        _ => {
            let remedy = "Kubernetes matches only TCP, UDP and SCTP; a rule without protocol \
                          matches the others, too";
            Err(ManifestError::new("protocol", &value, remedy))
        }
    }
}

/// The ports of the server.
fn ports(protocol: Option<Protocol>, fields: &mut Fields) -> Result<Vec<Port>, ManifestError> {
    let written = fields.get("notPorts");
    let mut list = |field| -> Result<Vec<Port>, ManifestError> {
        let values: Vec<Value> = fields.take(field)?.unwrap_or_default();
        let ports = values.iter().map(|value| {
            port(protocol, value).map_err(|remedy| ManifestError::new(field, value, remedy))
        });
        ports.collect()
    };
    let (mut ports, except) = (list("ports")?, list("notPorts")?);
    if let Some(protocol) = protocol
        && ports.is_empty()
    {
        ports.push(Port::All(protocol));
    }
    if except.is_empty() {
        return Ok(ports);
    }
    let mut all = ports.iter().chain(&except);
    if all.any(|port| matches!(port, Port::Named(..))) {
        let remedy = "cannot be combined with named ports; use numbers";
        return Err(ManifestError::new("notPorts", &written, remedy));
    }
    let left = PortSet::of_rule(&ports, &[]).without(&PortSet::of_rule(&except, &[]));
    let ranges = left.ranges().filter(|(_, range)| *range.end() > 0);
    let ports: Vec<_> = ranges
        .map(|(protocol, range)| Port::Range(protocol, (*range.start()).max(1), *range.end()))
        .collect();
    if ports.is_empty() {
        let remedy = "leaves no port; remove the rule";
        return Err(ManifestError::new("notPorts", &written, remedy));
    }
    Ok(ports)
}

/// `80`, `"80"`, `"8000:8080"` or a name. Port 0 does not exist.
fn port(protocol: Option<Protocol>, value: &Value) -> Result<Port, &'static str> {
    let protocol = protocol.ok_or("needs a protocol")?;
    let text = match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let (first, last) = text.split_once(':').unwrap_or((&text, &text));
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number(first) || !is_number(last) {
        return Ok(Port::Named(text, Some(protocol)));
    }
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) if first.max(1) <= last => {
            Ok(Port::Range(protocol, first.max(1), last))
        }
        _ => Err("must be a port, a range such as 8000:8080, or a name"),
    }
}

/// The other side of the connection. An empty list matches every address.
fn peers(
    fields: &mut Fields,
    namespace: Option<&str>,
    sets: &[NetworkSet],
) -> Result<Vec<Peer>, ManifestError> {
    let selectors = ["selector", "notSelector", "namespaceSelector"];
    if !selectors.iter().any(|name| fields.has(name)) {
        return blocks(fields);
    }
    let [selector, _, namespaces] = selectors.map(|name| fields.get(name));
    let expression = selected(fields, namespace)?;
    for name in ["nets", "notNets"] {
        if fields.has(name) {
            let remedy = "cannot be combined with a selector; use one of them";
            return Err(ManifestError::new(name, &fields.get(name), remedy));
        }
    }
    let mut peers = pods(&expression);
    for set in sets {
        let matches = expression
            .matches(set.namespace.as_deref(), &set.labels)
            .map_err(|remedy| ManifestError::new("namespaceSelector", &namespaces, remedy))?;
        if matches {
            peers.extend(set.networks.iter().map(|network| block(*network, &[])));
        }
    }
    if peers.is_empty() {
        let remedy = "selects no pod and no network set of the file; add the network sets to it";
        let (field, value) = match selector {
            Value::Null => ("namespaceSelector", namespaces),
            selector => ("selector", selector),
        };
        return Err(ManifestError::new(field, &value, remedy));
    }
    Ok(peers)
}

/// What the selectors of a policy or a rule match together. Without `namespaceSelector`, those of a
/// namespaced policy match only in its namespace.
pub(super) fn selected(
    fields: &mut Fields,
    namespace: Option<&str>,
) -> Result<Expression, ManifestError> {
    let namespaces = fields.take_selector("namespaceSelector")?;
    let selector = fields.take_selector("selector")?;
    let not_selector = fields.take_selector("notSelector")?;
    if let (None, None, None, Some(text)) = (&namespaces, &selector, namespace, &not_selector) {
        let remedy = "matches addresses outside the cluster, too; use selector with !";
        return Err(ManifestError::new(
            "notSelector",
            &Value::from(text.as_str()),
            remedy,
        ));
    }
    let mut expression = match namespace {
        Some(name) if namespaces.is_none() => Expression::namespace(name),
        _ => Expression::everything(),
    };
    for (field, text, scope) in [
        ("namespaceSelector", namespaces, Scope::Namespace),
        ("selector", selector, Scope::Pod),
        ("notSelector", not_selector, Scope::Pod),
    ] {
        let Some(text) = text else { continue };
        let mut part = selector::parse(&text, scope);
        if field == "notSelector" {
            part = part.and_then(|part| part.not());
        }
        let combined = part.and_then(|part| expression.and(&part));
        expression =
            combined.map_err(|remedy| ManifestError::new(field, &Value::from(text), remedy))?;
    }
    Ok(expression)
}

fn pods(expression: &Expression) -> Vec<Peer> {
    expression.pods().into_iter().map(Peer::Pods).collect()
}

/// The addresses of `nets` without those of `notNets`.
fn blocks(fields: &mut Fields) -> Result<Vec<Peer>, ManifestError> {
    let written = fields.get("notNets");
    let except = networks(fields, "notNets")?;
    if except.len() > MAX_EXCEPTIONS {
        let remedy = format!("has more than {MAX_EXCEPTIONS} networks; deny them in a rule before");
        return Err(ManifestError::new("notNets", &written, remedy));
    }
    let mut networks = networks(fields, "nets")?;
    if networks.is_empty() && except.is_empty() {
        return Ok(Vec::new());
    }
    if networks.is_empty() {
        networks = everywhere().to_vec();
    }
    // Calico applies a rule only to the IP versions that each of its lists names.
    let is_meant = |network: &IpNet| {
        let is_ipv4 = network.addr().is_ipv4();
        except.is_empty() || except.iter().any(|part| part.addr().is_ipv4() == is_ipv4)
    };
    let networks = networks.into_iter().filter(is_meant);
    let left = networks.filter(|network| !except.iter().any(|part| part.contains(network)));
    let blocks: Vec<_> = left.map(|network| block(network, &except)).collect();
    if blocks.is_empty() {
        let remedy = "leaves no address; remove the rule";
        return Err(ManifestError::new("notNets", &written, remedy));
    }
    Ok(blocks)
}

/// All addresses.
pub(super) fn everywhere() -> [IpNet; 2] {
    [Ipv4Net::default().into(), Ipv6Net::default().into()]
}

fn block(network: IpNet, except: &[IpNet]) -> Peer {
    let except = except.iter().copied();
    Peer::Block(Block {
        network,
        except: except.filter(|part| network.contains(part)).collect(),
    })
}

/// Networks, or addresses that stand for themselves.
pub(super) fn networks(fields: &mut Fields, name: &str) -> Result<Vec<IpNet>, ManifestError> {
    let texts: Vec<String> = fields.take(name)?.unwrap_or_default();
    let networks = texts.into_iter().map(|text| {
        let address = || text.parse::<IpAddr>().map(IpNet::from);
        let network = pasted::unpadded(&text).parse().or_else(|_| address());
        network.map(|network: IpNet| network.trunc()).map_err(|_| {
            let remedy = "must be an address or a network such as 10.0.0.0/8";
            ManifestError::new(name, &Value::from(text.as_str()), remedy)
        })
    });
    networks.collect()
}
