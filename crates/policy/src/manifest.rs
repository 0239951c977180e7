//! Policies as Kubernetes manifests write them.

mod admin;
mod cluster;
mod documents;
mod field;
pub(crate) mod names;
mod network;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

pub(crate) use documents::objects;
pub use documents::{MAX_TEXT, SyntaxError, documents, text};
use field::{Field, Problems, is_misspelt, plain};

use crate::labels::{Labels, Operator, Requirement, Selector};

/// A manifest that makes no sense. Kubernetes' API refuses most of these, but files are not
/// checked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {field} {value:?}: {remedy}")]
pub struct ManifestError {
    /// The path of the field.
    pub field: String,
    /// Its value.
    pub value: String,
    /// What is allowed.
    pub remedy: Cow<'static, str>,
}

/// The most letters of a value in an error.
const SHOWN: usize = 80;

impl ManifestError {
    pub(crate) fn new(
        field: &str,
        value: &dyn Display,
        remedy: impl Into<Cow<'static, str>>,
    ) -> Self {
        let mut value = value.to_string();
        if let Some((end, _)) = value.char_indices().nth(SHOWN) {
            value.truncate(end);
            value.push('…');
        }
        Self {
            field: field.to_owned(),
            value,
            remedy: remedy.into(),
        }
    }

    pub(crate) fn inside(mut self, parent: &str) -> Self {
        self.field = format!("{parent}.{}", self.field);
        self
    }
}

/// The fields of `metadata`. The API server adds most of them.
const METADATA: [&str; 16] = [
    "name",
    "namespace",
    "labels",
    "annotations",
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "generation",
    "managedFields",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
    "uid",
    "clusterName",
];

/// Reads a manifest, and collects what is wrong with it.
fn examine<T>(manifest: &Value, read: impl FnOnce(&Field<'_>) -> T) -> (T, Problems) {
    let problems = Problems::of(manifest);
    let found = read(&Field::root(manifest, &problems));
    (found, problems)
}

/// What every manifest has.
struct Head<'a> {
    namespace: Option<String>,
    name: String,
    spec: Option<Field<'a>>,
}

/// The namespace and the name of a manifest. Both may be missing.
pub fn name(manifest: &Value) -> (Option<String>, Option<String>) {
    let problems = Problems::default();
    let ([metadata], _) = Field::root(manifest, &problems).split(["metadata"]);
    names(metadata)
}

fn names(metadata: Option<Field<'_>>) -> (Option<String>, Option<String>) {
    let Some(metadata) = metadata else {
        return (None, None);
    };
    let [name, namespace, ..] = metadata.fields(METADATA);
    (
        namespace.as_ref().and_then(names::namespace),
        name.as_ref().and_then(names::object),
    )
}

/// The labels of a `Namespace`, and what is wrong with its name and with them. Numbers and truth
/// values are taken for texts.
pub fn namespace(manifest: &Value) -> (Labels, Vec<ManifestError>) {
    let problems = Problems::of(manifest);
    let ([metadata], _) = Field::root(manifest, &problems).split(["metadata"]);
    let fields = metadata.map(|metadata| metadata.fields(METADATA));
    let [name, _, labels, ..] = fields.unwrap_or_default();
    if let Some(name) = name {
        names::namespace(&name);
    }
    let labels = labels.iter().flat_map(Field::entries).map(|(key, value)| {
        check_label(&value, key);
        let text = value.text().map(str::to_owned);
        (
            key.to_owned(),
            text.unwrap_or_else(|| value.value().to_string()),
        )
    });
    (labels.collect(), problems.into_all())
}

/// The kinds that matter to policies, in lower case.
const KINDS: [&str; 3] = ["namespace", "networkpolicy", "clusternetworkpolicy"];
/// The API group of policies, and its other kinds.
const GROUP: (&str, [&str; 4]) = (
    "networking.k8s.io",
    ["ingress", "ingressclass", "ipaddress", "servicecidr"],
);

/// Whether a manifest has nothing to do with policies, such as a `Service`. A policy whose kind is
/// misspelt or missing has, and so have those of other programs.
pub fn is_unrelated(manifest: &Value) -> bool {
    let Some(fields) = manifest.as_object() else {
        return false;
    };
    let text = |name| manifest[name].as_str().unwrap_or_default().to_lowercase();
    let (kind, version) = (text("kind"), text("apiVersion"));
    if kind.is_empty() {
        let of_manifests = ["apiVersion", "kind", "metadata", "spec"];
        return !of_manifests.iter().any(|name| fields.contains_key(*name));
    }
    let (group, others) = GROUP;
    let is_of_group = version.split('/').next() == Some(group);
    !kind.contains("networkpolic")
        && !KINDS.iter().any(|right| is_misspelt(&kind, right))
        && (!is_of_group || others.contains(&kind.as_str()))
}

/// Refuses a label that no object can have. The API server accepts them in selectors of old objects
/// and of ClusterNetworkPolicies.
fn check_label(value: &Field<'_>, key: &str) {
    if !value.is_accepted() {
        names::check_label(value, key);
        names::check_label_value(value);
    }
}

/// Reads what all kinds have in common, and refuses other types. Items of the API's lists do not
/// name theirs.
fn head<'a>(root: &Field<'a>, [group, version, kind]: [&str; 3]) -> Head<'a> {
    let [written_version, written_kind, metadata, spec, _] =
        root.fields(["apiVersion", "kind", "metadata", "spec", "status"]);
    if let Some(field) = written_version {
        let (of, number) = field.text().and_then(|text| text.split_once('/')).unzip();
        let is_version = number.is_some_and(|number| version.is_empty() || number == version);
        if of != Some(group) || !is_version {
            let example = if version.is_empty() {
                "v1alpha2"
            } else {
                version
            };
            field.refuse(format!("must be {group}/{example}"));
        }
    }
    if let Some(field) = written_kind
        && field.text() != Some(kind)
    {
        field.refuse(format!("must be {kind}"));
    }
    let (namespace, name) = names(metadata);
    if name.is_none() {
        let field = root.child("metadata.name", &Value::Null);
        field.refuse("must name the policy");
    }
    Head {
        namespace,
        name: name.unwrap_or_default(),
        spec,
    }
}

/// A missing selector is an empty one, which matches everything. So is one of which nothing can be
/// read.
fn selector(field: Option<&Field<'_>>) -> Selector {
    let Some(field) = field else {
        return Selector::default();
    };
    let ([labels, expressions], others) = field.split(["matchLabels", "matchExpressions"]);
    let mut requirements = Vec::new();
    let mut add = |key: &str, values: BTreeSet<String>| {
        if !values.is_empty() {
            requirements.push(Requirement {
                key: key.trim().to_owned(),
                operator: Operator::In(values),
            });
        }
    };
    // Labels without `matchLabels`.
    for other in others {
        other.refuse_unknown("unknown field; write labels below matchLabels");
        if labels.is_none() && expressions.is_none() {
            add(other.name(), plain(other.value()));
        }
    }
    for (key, value) in labels.iter().flat_map(Field::entries) {
        if key.trim() != key {
            value.refuse("the label's name begins or ends with a space: remove it");
        }
        check_label(&value, key);
        add(key, value.texts());
    }
    let expressions = expressions.iter().flat_map(Field::items);
    requirements.extend(expressions.filter_map(|field| requirement(&field)));
    requirements.into_iter().collect()
}

fn requirement(field: &Field<'_>) -> Option<Requirement> {
    let [key, operator, values] = field.fields(["key", "operator", "values"]);
    let listed: Vec<_> = values.iter().flat_map(Field::items).collect();
    let values: BTreeSet<String> = listed.iter().flat_map(Field::texts).collect();
    let Some(key) = key else {
        field.refuse("must have a key");
        return None;
    };
    let name = key.word()?;
    if !key.is_accepted() {
        names::check_label(&key, &name);
        listed.iter().for_each(names::check_label_value);
    }
    let Some(operator) = operator else {
        field.refuse("must have an operator: In, NotIn, Exists or DoesNotExist");
        return None;
    };
    let written = operator.text().unwrap_or_default();
    let all = ["In", "NotIn", "Exists", "DoesNotExist"];
    if !all.contains(&written) {
        operator.refuse("must be In, NotIn, Exists or DoesNotExist");
    }
    let has_values = !values.is_empty();
    let (meant, takes_values) = match written.trim().to_lowercase().as_str() {
        "in" => (Operator::In(values), true),
        "notin" => (Operator::NotIn(values), true),
        "exists" => (Operator::Exists, false),
        "doesnotexist" => (Operator::DoesNotExist, false),
        _ => return None,
    };
    if takes_values != has_values {
        operator.refuse("needs values with In and NotIn, and none with Exists and DoesNotExist");
        return None;
    }
    Some(Requirement {
        key: name,
        operator: meant,
    })
}

/// A port's number. 0 is none.
fn port_number(field: &Field<'_>) -> Option<u16> {
    let port = u16::try_from(field.number()?).ok().filter(|port| *port > 0);
    if port.is_none() {
        field.refuse("must be between 1 and 65535");
    }
    port
}

fn network(field: &Field<'_>) -> Option<IpNet> {
    let text = field.text()?;
    let network = pasted::unpadded(text).parse().ok();
    if network.is_none() {
        let example = match text.trim().parse::<IpAddr>() {
            Ok(address) if address.is_ipv4() => format!("{address}/32"),
            Ok(address) => format!("{address}/128"),
            Err(_) => "10.0.0.0/8".to_owned(),
        };
        field.refuse(format!(
            "must be an address and a prefix length, such as {example}"
        ));
    }
    network.map(|network: IpNet| network.trunc())
}
