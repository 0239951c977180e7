//! Files that may have policies, but of which the router has never read a valid version. New
//! containers wait if such a file could be meant for them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The namespaces that a file could be meant for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Scope {
    All,
    /// Those that are named like one of these words.
    Words(BTreeSet<String>),
}

impl Scope {
    /// That of a text that cannot be parsed. `None` if nothing in it hints at a policy or a gateway.
    pub(super) fn of(text: &str) -> Option<Self> {
        let text = text.to_lowercase();
        let has = |parts: &[&str]| parts.iter().any(|part| text.contains(part));
        if has(&[
            "clusternetwork",
            "adminnetwork",
            "globalnetwork",
            "subject:",
        ]) {
            return Some(Self::All);
        }
        if !has(&["networkpolic", "podselector", "weft/egress"]) {
            return None;
        }
        let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '-');
        let mut words: BTreeSet<_> = words.map(str::to_owned).collect();
        let names_one = |document: &str| {
            let unquoted = document.replace('"', "");
            unquoted.contains("namespace:") || !unquoted.contains("spec:")
        };
        if !text.split("\n---").all(names_one) {
            words.insert("default".to_owned());
        }
        Some(Self::Words(words))
    }

    pub(super) fn has(&self, namespace: &str) -> bool {
        match self {
            Self::All => true,
            Self::Words(words) => words.contains(namespace),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_text_holds_the_namespaces_that_it_could_mean() {
        let held = |text| {
            let scope = Scope::of(text);
            ["default", "shop", "blog"].map(|name| scope.as_ref().is_some_and(|all| all.has(name)))
        };
        let shop = "kind: NetworkPolicy\nmetadata: {name: a, namespace: shop\nspec: {}";
        assert_eq!(held(shop), [false, true, false]);
        let unnamed = format!("{shop}\n---\nkind: NetwrkPolicy\nspec:\n\tpodSelector: {{}}");
        assert_eq!(held(&unnamed), [true, true, false]);
        let bound = "kind: Namespace\nmetadata: {name: blog, annotations: {weft/egress: gw}";
        assert_eq!(held(bound), [false, false, true]);
        assert_eq!(held("kind: ClusterNetworkPolicy\n\t"), [true; 3]);
        assert_eq!(held("shop: [notes"), [false; 3]);
    }
}
