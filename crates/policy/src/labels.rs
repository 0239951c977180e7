//! Labels, and the selectors that match them.

use std::collections::{BTreeMap, BTreeSet};

/// The labels of a pod, namespace or node.
pub type Labels = BTreeMap<String, String>;

/// Selects objects by their labels. All requirements must hold. Without any, it selects everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Selector(BTreeSet<Requirement>);

/// What a selector requires of one label.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Requirement {
    /// The label's key.
    pub key: String,
    /// The condition for its value.
    pub operator: Operator,
}

/// The condition for a label's value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operator {
    /// The label exists and has one of these values.
    In(BTreeSet<String>),
    /// The label is missing or has another value.
    NotIn(BTreeSet<String>),
    /// The label exists.
    Exists,
    /// The label is missing.
    DoesNotExist,
}

impl Selector {
    /// Whether all requirements hold.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.0
            .iter()
            .all(|requirement| requirement.operator.accepts(labels.get(&requirement.key)))
    }

    /// What it requires, in the order of the keys.
    pub fn requirements(&self) -> impl Iterator<Item = &Requirement> {
        self.0.iter()
    }

    /// Whether it selects all that the other selects, because it requires nothing else.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        self.0.is_subset(&other.0)
    }

    /// Whether no labels match both.
    pub(crate) fn excludes(&self, other: &Self) -> bool {
        self.0.iter().any(|one| {
            let mut others = other.0.iter();
            others.any(|two| one.key == two.key && one.operator.excludes(&two.operator))
        })
    }
}

impl FromIterator<Requirement> for Selector {
    fn from_iter<I: IntoIterator<Item = Requirement>>(requirements: I) -> Self {
        Self(requirements.into_iter().collect())
    }
}

impl Operator {
    fn accepts(&self, value: Option<&String>) -> bool {
        match self {
            Self::In(values) => value.is_some_and(|value| values.contains(value)),
            Self::NotIn(values) => value.is_none_or(|value| !values.contains(value)),
            Self::Exists => value.is_some(),
            Self::DoesNotExist => value.is_none(),
        }
    }

    /// Accepts exactly what this does not accept.
    pub(crate) fn opposite(&self) -> Self {
        match self {
            Self::In(values) => Self::NotIn(values.clone()),
            Self::NotIn(values) => Self::In(values.clone()),
            Self::Exists => Self::DoesNotExist,
            Self::DoesNotExist => Self::Exists,
        }
    }

    /// Whether no value is accepted by both.
    fn excludes(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::In(one), Self::In(two)) => one.is_disjoint(two),
            (Self::In(some), Self::NotIn(others)) | (Self::NotIn(others), Self::In(some)) => {
                some.is_subset(others)
            }
            (Self::In(_) | Self::Exists, Self::DoesNotExist)
            | (Self::DoesNotExist, Self::In(_) | Self::Exists) => true,
            _ => false,
        }
    }
}
