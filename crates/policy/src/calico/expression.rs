//! What selectors match, as label selectors of Kubernetes.
//!
//! All requirements of a label selector must hold. `||` and `!` need more than that. So an
//! expression is a list of alternatives, each with its requirements.

use std::collections::BTreeSet;

use crate::cluster::NAMESPACE_NAME;
use crate::labels::{Labels, Operator, Requirement, Selector};

/// Bounds the size of an expression, which can grow exponentially with its length.
const MAX_ALTERNATIVES: usize = 25;

/// Matches if one of the alternatives does. Without any, it matches nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Expression(BTreeSet<Alternative>);

type Alternative = BTreeSet<(Scope, Requirement)>;

/// Selects pods by their labels and those of their namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pods {
    pub(super) namespaces: Selector,
    pub(super) pods: Selector,
}

/// Whose label a requirement is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Namespace,
    Pod,
}

/// What to do about an expression that cannot be translated.
pub(super) type Remedy = &'static str;

impl Expression {
    /// Matches every pod, and addresses of network sets.
    pub(super) fn everything() -> Self {
        Self(BTreeSet::from([Alternative::new()]))
    }

    pub(super) fn nothing() -> Self {
        Self(BTreeSet::new())
    }

    /// Matches what belongs to a namespace.
    pub(super) fn namespace(name: &str) -> Self {
        let operator = Operator::In(BTreeSet::from([name.to_owned()]));
        Self::requirement(Scope::Namespace, NAMESPACE_NAME, operator)
    }

    pub(super) fn requirement(scope: Scope, key: &str, operator: Operator) -> Self {
        let key = key.to_owned();
        let requirement = (scope, Requirement { key, operator });
        Self(BTreeSet::from([Alternative::from([requirement])]))
    }

    pub(super) fn or(mut self, other: Self) -> Result<Self, Remedy> {
        self.0.extend(other.0);
        self.limited()
    }

    pub(super) fn and(&self, other: &Self) -> Result<Self, Remedy> {
        let pairs = self
            .0
            .iter()
            .flat_map(|one| other.0.iter().map(move |two| one | two));
        Self(pairs.collect()).limited()
    }

    pub(super) fn not(&self) -> Result<Self, Remedy> {
        let mut alternatives = self.0.iter();
        alternatives.try_fold(Self::everything(), |all, alternative| {
            let opposites = alternative.iter().map(|(scope, requirement)| {
                let operator = requirement.operator.opposite();
                let key = requirement.key.clone();
                Alternative::from([(*scope, Requirement { key, operator })])
            });
            all.and(&Self(opposites.collect()))
        })
    }

    fn limited(self) -> Result<Self, Remedy> {
        if self.0.len() > MAX_ALTERNATIVES {
            return Err("has too many alternatives; use several rules or policies");
        }
        Ok(self)
    }

    /// The pods that it matches: those that any of these selects.
    pub(super) fn pods(&self) -> Vec<Pods> {
        let named = |operator| Requirement {
            key: NAMESPACE_NAME.to_owned(),
            operator,
        };
        // Every namespace has the label with its name.
        let always = (Scope::Namespace, named(Operator::Exists));
        let never = (Scope::Namespace, named(Operator::DoesNotExist));
        let alternatives = self
            .0
            .iter()
            .filter(|alternative| !alternative.contains(&never));
        alternatives
            .map(|alternative| {
                let mut alternative = alternative.clone();
                alternative.remove(&always);
                split(&alternative)
            })
            .collect()
    }

    /// Whether it matches a network set with these labels. Fails if that depends on other labels of
    /// the set's namespace than its name.
    pub(super) fn matches(&self, namespace: Option<&str>, labels: &Labels) -> Result<bool, Remedy> {
        let namespace_labels: Labels = namespace
            .map(|name| (NAMESPACE_NAME.to_owned(), name.to_owned()))
            .into_iter()
            .collect();
        for Pods { namespaces, pods } in self.0.iter().map(split) {
            if !pods.matches(labels) {
                continue;
            }
            let is_unknown = |requirement: &Requirement| requirement.key != NAMESPACE_NAME;
            if namespace.is_some() && namespaces.requirements().any(is_unknown) {
                return Err("may match a NetworkSet; select its namespace by name");
            }
            if namespaces.matches(&namespace_labels) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Pods {
    /// The namespace of all these pods, if the selector names one and requires nothing else of it.
    pub(super) fn namespace(&self) -> Option<&str> {
        let mut requirements = self.namespaces.requirements();
        match (requirements.next(), requirements.next()) {
            (Some(Requirement { key, operator }), None) if key == NAMESPACE_NAME => {
                match operator {
                    Operator::In(names) if names.len() == 1 => names.first().map(String::as_str),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    /// Whether it selects all that the other selects, because it requires nothing else.
    pub(super) fn includes(&self, other: &Self) -> bool {
        self.namespaces.includes(&other.namespaces) && self.pods.includes(&other.pods)
    }

    /// Whether no pod is selected by both.
    pub(super) fn excludes(&self, other: &Self) -> bool {
        self.namespaces.excludes(&other.namespaces) || self.pods.excludes(&other.pods)
    }
}

fn split(alternative: &Alternative) -> Pods {
    let of = |wanted| {
        let requirements = alternative.iter().filter(|(scope, _)| *scope == wanted);
        requirements
            .map(|(_, requirement)| requirement.clone())
            .collect()
    };
    Pods {
        namespaces: of(Scope::Namespace),
        pods: of(Scope::Pod),
    }
}
