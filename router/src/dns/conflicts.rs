//! Finds the Compose containers that run on two hosts by mistake.

use wire::Trouble;

use super::directory::{Directory, project};
use crate::reconcile::Finding;

/// The label of a container that runs on several hosts on purpose.
const REPLICATED: &str = "weft/replicated";
/// Most findings of each kind.
pub(super) const SHOWN: usize = 8;

/// The Compose containers of this node that another node runs too.
pub(super) fn twice(names: &Directory) -> impl Iterator<Item = Finding> {
    names.own.iter().filter_map(|(name, own)| {
        let is_single = project(own).is_some() && !own.labels.contains_key(REPLICATED);
        if !is_single || !own.name.eq_ignore_ascii_case(name) {
            return None;
        }
        let mut others = names.others.iter().flat_map(|node| node.find(name));
        let other = others.find(|other| {
            (&other.name, project(other)) == (&own.name, project(own))
                && !names.away.contains(&*other.node)
        })?;
        Some(Finding {
            kind: Trouble::ContainerTwice,
            subject: own.to_string(),
            message: format!(
                "the container {} runs on {} and on {}, and each host uses its own. Remove one, and \
                start services with `docker compose up --no-deps`. If both are wanted, give the \
                service the label {REPLICATED}",
                own.name, own.node, other.node
            ),
        })
    })
}
