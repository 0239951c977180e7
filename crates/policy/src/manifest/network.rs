//! `NetworkPolicy` of `networking.k8s.io/v1`.

use serde_json::Value;

use super::{Field, Head, ManifestError, examine, head, network, port_number, selector};
use crate::ports::{Port, Protocol};
use crate::rules::{Block, Namespaces, NetworkPolicy, Peer, PodSelector, Rule};

/// The most letters in the name of a port.
const PORT_NAME: usize = 15;

impl TryFrom<Value> for NetworkPolicy {
    type Error = ManifestError;

    /// Fails if the manifest is wrong in any version of the API.
    fn try_from(manifest: Value) -> Result<Self, ManifestError> {
        let (policy, problems) = examine(&manifest, read);
        problems.refuse().map(|()| policy)
    }
}

impl NetworkPolicy {
    /// Reads a manifest, and says what is wrong with it. The policy then isolates the pods that it
    /// selects as far as that can be read, and its rules allow nothing.
    pub fn read(manifest: &Value) -> (Self, Vec<ManifestError>) {
        let (policy, problems) = examine(manifest, read);
        (policy, problems.into_all())
    }
}

fn read(root: &Field<'_>) -> NetworkPolicy {
    let Head {
        namespace,
        name,
        spec,
    } = head(root, ["networking.k8s.io", "v1", "NetworkPolicy"]);
    let namespace = namespace.unwrap_or_else(|| "default".to_owned());
    let names = ["podSelector", "policyTypes", "ingress", "egress"];
    let [pods, types, ingress, egress] =
        spec.map_or([const { None }; 4], |spec| spec.fields(names));
    let rules = |field: Option<Field<'_>>, peers| -> Vec<Rule> {
        let rules = field.iter().flat_map(Field::items);
        rules.map(|field| rule(&namespace, peers, &field)).collect()
    };
    let ingress = rules(ingress, "from");
    let egress = rules(egress, "to");
    let (isolates_ingress, isolates_egress) = match types {
        Some(types) => directions(&types, !egress.is_empty()),
        None => (true, !egress.is_empty()),
    };
    let pods = selector(pods.as_ref());
    let is_valid = root.problems() == 0;
    let of = |isolates: bool, rules| isolates.then_some(if is_valid { rules } else { Vec::new() });
    NetworkPolicy {
        pods,
        ingress: of(isolates_ingress, ingress),
        egress: of(isolates_egress, egress),
        namespace,
        name,
    }
}

/// Whether the policy isolates ingress and egress. If no type can be read, it isolates both.
fn directions(types: &Field<'_>, has_egress: bool) -> (bool, bool) {
    let all = types.items();
    if all.is_empty() {
        return (true, has_egress);
    }
    let names = ["Ingress", "Egress"];
    let meant: Vec<_> = all
        .iter()
        .map(|one| {
            let text = one.text()?;
            if !names.contains(&text) {
                types.refuse_part(text, "must be Ingress or Egress");
            }
            let differs =
                |name: &str| strsim::osa_distance(&text.to_lowercase(), &name.to_lowercase());
            names.into_iter().find(|name| differs(name) <= 1)
        })
        .collect();
    let has = |name| meant.contains(&Some(name)) || meant.contains(&None);
    (has("Ingress"), has("Egress"))
}

fn rule(namespace: &str, peers: &'static str, field: &Field<'_>) -> Rule {
    let [peers, ports] = field.fields([peers, "ports"]);
    let peers = peers.iter().flat_map(Field::items);
    let ports = ports.iter().flat_map(Field::items);
    Rule {
        peers: peers.map(|field| peer(namespace, &field)).collect(),
        ports: ports.filter_map(|field| port(&field)).collect(),
    }
}

fn peer(namespace: &str, field: &Field<'_>) -> Peer {
    let before = field.problems();
    let [pods, namespaces, block] = field.fields(["podSelector", "namespaceSelector", "ipBlock"]);
    if let Some(block) = block {
        if pods.is_some() || namespaces.is_some() {
            block.refuse("cannot be combined with selectors; use two entries");
        }
        return ip_block(&block).map_or(Peer::Unknown, Peer::Block);
    }
    if pods.is_none() && namespaces.is_none() {
        if field.problems() == before {
            field.refuse(
                "must have a podSelector, a namespaceSelector or an ipBlock; namespaceSelector: {} \
                 selects all pods, and a rule without this list matches all peers",
            );
        }
        return Peer::Unknown;
    }
    Peer::Pods(PodSelector {
        namespaces: match namespaces {
            None => Namespaces::Named(namespace.to_owned()),
            namespaces => Namespaces::Labelled(selector(namespaces.as_ref())),
        },
        pods: selector(pods.as_ref()),
    })
}

fn ip_block(field: &Field<'_>) -> Option<Block> {
    let [cidr, except] = field.fields(["cidr", "except"]);
    let Some(cidr) = cidr else {
        field.refuse("must have a cidr, such as 10.0.0.0/8");
        return None;
    };
    let whole = network(&cidr)?;
    let parts = except.iter().flat_map(Field::items);
    let except = parts.filter_map(|field| {
        let part = network(&field)?;
        if part == whole || !whole.contains(&part) {
            field.refuse(format!("must be a smaller part of {whole}"));
        }
        Some(part)
    });
    Some(Block {
        network: whole,
        except: except.collect(),
    })
}

fn port(field: &Field<'_>) -> Option<Port> {
    let [protocol, port, end] = field.fields(["protocol", "port", "endPort"]);
    let protocol = match protocol {
        None => Protocol::Tcp,
        Some(field) => {
            let protocol = field.text()?.parse::<Protocol>();
            if protocol.is_err() {
                field.refuse("must be TCP, UDP or SCTP");
            }
            protocol.ok()?
        }
    };
    let Some(port) = port else {
        if let Some(end) = end {
            end.refuse("needs a port with a number");
        }
        return Some(Port::All(protocol));
    };
    if let Some(name) = port.value().as_str() {
        if let Some(remedy) = port_name_remedy(name) {
            port.refuse(remedy);
        }
        if let Some(end) = end {
            end.refuse("needs a port with a number");
        }
        return Some(Port::Named(name.to_owned(), Some(protocol)));
    }
    let first = port_number(&port)?;
    let last = match &end {
        Some(end) => port_number(end)?,
        None => first,
    };
    if let Some(end) = end.filter(|_| last < first) {
        end.refuse("must not be below port");
    }
    Some(Port::Range(protocol, first, last))
}

/// What to write instead of a name that no port can have.
fn port_name_remedy(name: &str) -> Option<&'static str> {
    let has_letter = name.contains(|letter: char| letter.is_ascii_alphabetic());
    let numbers = name
        .split(|letter: char| !letter.is_ascii_digit())
        .filter(|part| !part.is_empty())
        .count();
    let is_ok = |letter: char| matches!(letter, 'a'..='z' | '0'..='9' | '-');
    if has_letter && name.contains(['/', ' ']) {
        Some("write the protocol as a field of its own, such as protocol: UDP")
    } else if !has_letter && name.contains([',', ';', ' ']) {
        Some("write one entry for each port")
    } else if !has_letter && numbers == 2 {
        Some("write a range as port, its first number, and endPort, its last")
    } else if !has_letter {
        Some("a name needs a letter; write a number without quotes")
    } else if name.len() > PORT_NAME
        || !name.chars().all(is_ok)
        || name.starts_with('-')
        || name.ends_with('-')
        || name.contains("--")
    {
        Some("a name has up to 15 lower-case letters, digits and single hyphens between them")
    } else {
        None
    }
}
