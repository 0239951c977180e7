//! Namespaces and policies, as manifests of Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use control::shortened;
use policy::{
    ClusterPolicy, DomainName, Labels, ManifestError, NAMESPACE_NAME, Namespaces, NetworkPolicy,
    Selector, Tier,
};
use serde_json::{Value, json};

use crate::kube::annotations::{ADDRESSES, AUDIT, EGRESS, EGRESS_TO, SUBNET};

/// The field of a saved manifest's `status` that has its file.
const FILE: &str = "weft/file";
/// Most problems of a manifest that are named.
const SHOWN: usize = 5;

/// The kind of a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// `Namespace` of `v1`.
    Namespace,
    /// `NetworkPolicy` of `networking.k8s.io/v1`.
    NetworkPolicy,
    /// `ClusterNetworkPolicy` of `policy.networking.k8s.io`.
    ClusterNetworkPolicy,
    /// Its predecessor in the tier `Admin`.
    AdminNetworkPolicy,
    /// Its predecessor in the tier `Baseline`.
    BaselineAdminNetworkPolicy,
}

/// Identifies a manifest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The kind.
    pub kind: Kind,
    /// The namespace; empty for kinds without one.
    pub namespace: String,
    /// The name.
    pub name: String,
}

/// All manifests.
#[derive(Debug, Default)]
pub struct Manifests(BTreeMap<Name, Manifest>);

#[derive(Debug, Clone)]
struct Manifest {
    /// As it was given, to be saved.
    value: Value,
    content: Content,
    is_audited: bool,
    /// Why it does not apply as it is.
    problem: Option<String>,
    /// The file that it is from, if that is known.
    file: Option<PathBuf>,
}

#[derive(Debug, Clone)]
enum Content {
    Namespace(Labels),
    Network(NetworkPolicy),
    Cluster(ClusterPolicy),
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 5] = [
        Self::Namespace,
        Self::NetworkPolicy,
        Self::ClusterNetworkPolicy,
        Self::AdminNetworkPolicy,
        Self::BaselineAdminNetworkPolicy,
    ];

    /// As in a manifest.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Namespace => "Namespace",
            Self::NetworkPolicy => "NetworkPolicy",
            Self::ClusterNetworkPolicy => "ClusterNetworkPolicy",
            Self::AdminNetworkPolicy => "AdminNetworkPolicy",
            Self::BaselineAdminNetworkPolicy => "BaselineAdminNetworkPolicy",
        }
    }
}

impl Name {
    /// The name of a manifest. One that is misspelt still has a name, so that it can close its
    /// pods.
    ///
    /// # Errors
    /// The kind is missing or not supported, or there is no name.
    pub fn of(manifest: &Value) -> Result<Self, String> {
        let [version, written] =
            ["apiVersion", "kind"].map(|name| manifest[name].as_str().unwrap_or_default().trim());
        let (namespace, name) = policy::name(manifest);
        let shown = name.as_deref().unwrap_or("a manifest without a name");
        if version.contains("projectcalico.org") {
            return Err(format!(
                "{written} {shown} is a policy of Calico, which does not apply: translate it with \
                 `weft policy import FILE`"
            ));
        }
        let mut kinds = Kind::ALL.into_iter();
        let kind = kinds.find(|kind| kind.as_str().eq_ignore_ascii_case(written));
        let kind = kind.ok_or_else(|| {
            format!(
                "invalid kind {written:?} of {shown}, which does not apply: must be Namespace, \
                 NetworkPolicy or ClusterNetworkPolicy, or one of its predecessors"
            )
        })?;
        let name = name.ok_or_else(|| {
            format!(
                "a {} without metadata.name, which does not apply: give it a name",
                kind.as_str()
            )
        })?;
        let namespace = match kind {
            Kind::NetworkPolicy => namespace.unwrap_or_else(|| "default".to_owned()),
            _ => String::new(),
        };
        Ok(Self {
            kind,
            namespace,
            name,
        })
    }

    /// What is wrong with a manifest of this name.
    pub(super) fn problem(&self, manifest: &Value) -> Option<String> {
        let problem = Manifest::read(self, manifest.clone()).problem?;
        Some(shortened(format!("{self}: {problem}")))
    }

    /// Whether it is that of a policy.
    pub fn is_policy(&self) -> bool {
        self.kind != Kind::Namespace
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.kind.as_str())?;
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace)?;
        }
        f.write_str(&self.name)
    }
}

/// Manifests of supported kinds, and what is wrong with those that may have been meant as such.
pub(super) type Parsed = (Vec<(Name, Value)>, Vec<String>);

/// Parses manifests, separated by `---`. Items of lists count as manifests. Objects such as
/// Services, which people keep beside their policies, are skipped.
///
/// # Errors
/// The text is not YAML.
pub fn parse(text: &str) -> Result<Parsed, String> {
    let documents = policy::documents(text).map_err(|error| shortened(error.to_string()))?;
    let (mut manifests, mut problems) = (Vec::new(), Vec::new());
    let related = |manifest: &Value| !policy::is_unrelated(manifest);
    for manifest in documents.into_iter().filter(related) {
        match Name::of(&manifest) {
            Ok(name) => manifests.push((name, manifest)),
            Err(problem) => problems.push(shortened(problem)),
        }
    }
    Ok((manifests, problems))
}

impl Manifests {
    /// Whether a policy selects nodes by their labels.
    pub fn selects_nodes(&self) -> bool {
        let policies = self.cluster_policies(true);
        let rules = policies.flat_map(|policy| policy.ingress.iter().chain(&policy.egress));
        rules
            .flat_map(|rule| &rule.rule.peers)
            .any(|peer| matches!(peer, policy::Peer::Nodes(_)))
    }

    /// The DNS names in all policies, also in audited ones.
    pub fn domains(&self) -> BTreeSet<DomainName> {
        let rules = self
            .cluster_policies(true)
            .flat_map(|policy| &policy.egress);
        rules.flat_map(|one| one.rule.domains()).cloned().collect()
    }

    /// Adds or replaces a manifest. Returns whether it is new.
    pub fn apply(&mut self, name: Name, value: Value) -> bool {
        let has = self.0.get(&name);
        let is_new = has.is_none_or(|has| has.value != value);
        if is_new {
            let manifest = Manifest::read(&name, value);
            self.0.insert(name, manifest);
        }
        is_new
    }

    /// Adds or replaces a manifest from a file, which its problems name. Returns whether the
    /// manifest or the path is new.
    pub fn apply_file(&mut self, name: &Name, value: &Value, path: &Path) -> bool {
        let mut value = value.clone();
        if let Some(fields) = value.as_object_mut() {
            fields.remove("status");
        }
        // It tells that the API server has accepted the object. Somebody may have changed it since.
        if let Some(Value::Object(metadata)) = value.get_mut("metadata") {
            metadata.remove("uid");
        }
        let is_new = self.apply(name.clone(), value);
        let file = self.0.get_mut(name).map(|manifest| &mut manifest.file);
        let before = file.and_then(|file| file.replace(path.to_owned()));
        is_new || before.as_deref() != Some(path)
    }

    /// Removes a manifest. Returns whether it was there.
    pub fn remove(&mut self, name: &Name) -> bool {
        self.0.remove(name).is_some()
    }

    /// Removes all other manifests of this kind. Returns whether there were any.
    pub fn keep(&mut self, kind: Kind, names: &BTreeSet<Name>) -> bool {
        let before = self.0.len();
        self.0
            .retain(|name, _| name.kind != kind || names.contains(name));
        self.0.len() < before
    }

    /// A copy with more manifests. Equal names replace those that exist.
    pub(super) fn with(&self, manifests: Vec<(Name, Value)>) -> Self {
        let mut all = Self(self.0.clone());
        for (name, manifest) in manifests {
            all.apply(name, manifest);
        }
        all
    }

    /// All manifests as they were given. Those from a valid version of a file name it.
    pub(super) fn saved(&self, is_valid: impl Fn(&Path) -> bool) -> Vec<Value> {
        let saved = |manifest: &Manifest| {
            let mut value = manifest.value.clone();
            let file = manifest.file.as_deref().filter(|file| is_valid(file));
            if let Some((file, fields)) = file.and_then(Path::to_str).zip(value.as_object_mut()) {
                fields.insert("status".to_owned(), json!({ FILE: file }));
            }
            value
        };
        self.0.values().map(saved).collect()
    }

    /// Adds one of [`Self::saved`].
    pub(super) fn restore(&mut self, mut value: Value) {
        let Ok(name) = Name::of(&value) else {
            return;
        };
        let status = value.as_object_mut().and_then(|all| all.remove("status"));
        let file = status.and_then(|status| Some(status[FILE].as_str()?.into()));
        let manifest = Manifest::read(&name, value);
        self.0.insert(name, Manifest { file, ..manifest });
    }

    /// All manifests, each with its file if that is known.
    pub(super) fn with_files(&self) -> impl Iterator<Item = (&Name, &Value, Option<&Path>)> {
        let all = self.0.iter();
        all.map(|(name, one)| (name, &one.value, one.file.as_deref()))
    }

    /// The policies and namespaces that do not apply as they are, each with the reason.
    pub fn problems(&self) -> Vec<(String, String)> {
        let own = self.0.iter().filter_map(|(name, one)| {
            let problem = one.problem.as_ref()?;
            let problem = match &one.file {
                Some(path) => format!("{problem} ({})", path.display()),
                None => problem.clone(),
            };
            Some((shortened(name.to_string()), shortened(problem)))
        });
        own.chain(self.equal_priorities()).collect()
    }

    /// Number of policies.
    pub fn policies(&self) -> usize {
        self.0.keys().filter(|name| name.is_policy()).count()
    }

    /// The annotations of a Namespace, if it is known.
    pub fn annotations(&self, namespace: &str) -> Option<Labels> {
        let all = self.namespace(namespace)?["metadata"]["annotations"].as_object();
        let all = all.into_iter().flatten();
        Some(all.map(|(key, value)| (key.clone(), text(value))).collect())
    }

    /// The names of the Namespaces.
    pub fn namespace_names(&self) -> impl Iterator<Item = &str> {
        let namespaces = self.0.keys().filter(|name| !name.is_policy());
        namespaces.map(|name| name.name.as_str())
    }

    /// A text in a Namespace that resembles `weft/egress`, but is no such annotation.
    pub fn misplaced_egress(&self, namespace: &str) -> Option<&str> {
        fn find(value: &Value) -> Option<&str> {
            let resembles = |text: &&str| {
                let text = text.trim().to_lowercase();
                text.starts_with("weft") && text.contains("/egres")
            };
            match value {
                Value::String(text) => Some(&text[..]).filter(resembles),
                Value::Array(items) => items.iter().find_map(find),
                Value::Object(fields) => fields.iter().find_map(|(key, value)| {
                    let is_set = !value
                        .as_str()
                        .is_some_and(|text| key == EGRESS_TO && text.trim().is_empty());
                    Some(&key[..])
                        .filter(|key| is_set && resembles(key))
                        .or_else(|| find(value))
                }),
                Value::Null | Value::Bool(_) | Value::Number(_) => None,
            }
        }
        find(self.namespace(namespace)?)
    }

    fn namespace(&self, name: &str) -> Option<&Value> {
        let (kind, namespace, name) = (Kind::Namespace, String::new(), name.to_owned());
        Some(
            &self
                .0
                .get(&Name {
                    kind,
                    namespace,
                    name,
                })?
                .value,
        )
    }

    /// The Namespaces' values of `weft/subnet`.
    pub fn subnets(&self) -> impl Iterator<Item = &str> {
        let namespaces = self
            .0
            .iter()
            .filter(|(name, _)| name.kind == Kind::Namespace);
        namespaces.filter_map(|(_, one)| one.value["metadata"]["annotations"][SUBNET].as_str())
    }

    pub(super) fn namespaces(&self) -> BTreeMap<String, Labels> {
        let all = self.0.iter();
        all.filter_map(|(name, manifest)| match &manifest.content {
            Content::Namespace(labels) => {
                let mut labels = labels.clone();
                labels.insert(NAMESPACE_NAME.to_owned(), name.name.clone());
                Some((name.name.clone(), labels))
            }
            _ => None,
        })
        .collect()
    }

    pub(super) fn network_policies(&self, audited: bool) -> impl Iterator<Item = &NetworkPolicy> {
        self.enforced(audited).filter_map(|content| match content {
            Content::Network(policy) => Some(policy),
            _ => None,
        })
    }

    pub(super) fn cluster_policies(&self, audited: bool) -> impl Iterator<Item = &ClusterPolicy> {
        self.enforced(audited).filter_map(|content| match content {
            Content::Cluster(policy) => Some(policy),
            _ => None,
        })
    }

    /// Whether some policies are only audited.
    pub fn has_audited(&self) -> bool {
        self.0.values().any(|manifest| manifest.is_audited)
    }

    fn enforced(&self, audited: bool) -> impl Iterator<Item = &Content> {
        let all = self.0.values();
        let enforced = all.filter(move |manifest| audited || !manifest.is_audited);
        enforced.map(|manifest| &manifest.content)
    }

    /// The API leaves open which of two policies with one priority comes first.
    fn equal_priorities(&self) -> Vec<(String, String)> {
        let mut first = BTreeMap::new();
        let mut equal = Vec::new();
        for policy in self.cluster_policies(true) {
            let place = (policy.tier, policy.priority);
            if let Some(other) = first.get(&place) {
                let why = format!(
                    "it has the priority of {other}, {}: they apply in the order of their names. Give \
                     each its own",
                    policy.priority
                );
                equal.push((format!("{} {}", policy.kind, policy.name), why));
            } else {
                first.insert(place, policy.name.clone());
            }
        }
        equal
    }
}

impl Manifest {
    fn read(name: &Name, value: Value) -> Self {
        let (is_audited, annotation) =
            read_annotations(name.kind, &value["metadata"]["annotations"]);
        let (content, problem) = match name.kind {
            Kind::Namespace => {
                let (labels, problems) = policy::namespace(&value);
                (Content::Namespace(labels), list(&problems))
            }
            Kind::NetworkPolicy => {
                let (policy, problems) = NetworkPolicy::read(&value);
                let closes = match policy.pods == Selector::default() {
                    true => "it isolates all pods of the namespace, and its rules allow nothing",
                    false => "its rules allow nothing",
                };
                let problems = list(&problems).map(|problems| format!("{closes}: {problems}"));
                (Content::Network(policy), problems)
            }
            kind => {
                let (policy, problems) = match kind {
                    Kind::ClusterNetworkPolicy => ClusterPolicy::read(&value),
                    Kind::AdminNetworkPolicy => ClusterPolicy::read_admin(&value, Tier::Admin),
                    _ => ClusterPolicy::read_admin(&value, Tier::Baseline),
                };
                let of_rule = |error: &ManifestError| error.field.contains("gress[");
                let effect = match &policy.subject.namespaces {
                    Namespaces::Named(name) if name.is_empty() => "it applies to no pod",
                    _ if problems.iter().any(of_rule) => {
                        "a rule that is wrong denies everything, or accepts nothing"
                    }
                    _ => "the rest applies",
                };
                let problems = list(&problems).map(|problems| format!("{effect}: {problems}"));
                (Content::Cluster(policy), problems)
            }
        };
        let problems: Vec<_> = [problem, annotation].into_iter().flatten().collect();
        Self {
            content,
            is_audited,
            problem: (!problems.is_empty()).then(|| problems.join(". Also, ")),
            file: None,
            value,
        }
    }
}

/// The API server takes only texts. Elsewhere, `true` without quotes says as much.
fn text(value: &Value) -> String {
    let text = value.as_str();
    text.map_or_else(|| value.to_string(), str::to_owned)
}

/// The first problems. `None` if there are none.
fn list(problems: &[ManifestError]) -> Option<String> {
    let first = problems.iter().take(SHOWN).map(ManifestError::to_string);
    let mut shown: Vec<_> = first.collect();
    if problems.len() > SHOWN {
        shown.push(format!("and {} more", problems.len() - SHOWN));
    }
    (!shown.is_empty()).then(|| shown.join("; "))
}

/// Whether a policy is only audited, and what is wrong with its annotations for weft.
fn read_annotations(kind: Kind, annotations: &Value) -> (bool, Option<String>) {
    let own = annotations.as_object().into_iter().flatten();
    let own = own.filter(|(name, _)| name.starts_with(control::ANNOTATIONS));
    let (mut is_audited, mut problem) = (false, None);
    for (name, value) in own {
        let text = text(value);
        let remedy = match (name.as_str(), text.as_str(), value.is_string()) {
            (ADDRESSES | SUBNET | EGRESS | EGRESS_TO, _, _) if kind == Kind::Namespace => continue,
            _ if kind == Kind::Namespace && name != AUDIT => {
                "a Namespace takes weft/addresses, weft/subnet, weft/egress and weft/egress-to. It \
                 has no effect"
            }
            (AUDIT, "true", true) => {
                is_audited = true;
                continue;
            }
            (AUDIT, "false", true) => continue,
            (AUDIT, "true", false) => {
                is_audited = true;
                "write it in quotes. The policy is only audited"
            }
            (AUDIT, _, _) => "must be \"true\" or \"false\". The policy is enforced",
            _ => "the only annotation is weft/audit. It has no effect",
        };
        let why = format!("invalid metadata.annotations.{name} {text:?}: {remedy}");
        problem.get_or_insert(why);
    }
    (is_audited, problem)
}
