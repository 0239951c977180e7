//! The peers that a node reaches directly over sleeve, as published in its entry.

use std::collections::BTreeSet;

use wire::PeerId;

/// Limit for the listed identities: 2 KiB of an entry.
pub const MAX_REACH: usize = 256;

/// The peers that a node reaches directly over sleeve, in the shorter of two forms.
///
/// A peer that was not probed yet counts as reached. So a healthy network has empty lists, which do
/// not change when nodes join. Two nodes are neighbours if each reaches the other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    /// All peers except these, in ascending order.
    AllExcept(Vec<PeerId>),
    /// Only these, in ascending order.
    Only(Vec<PeerId>),
}

impl Default for Reach {
    fn default() -> Self {
        Self::AllExcept(Vec::new())
    }
}

impl Reach {
    /// Chooses the shorter form. If the list is too long, reached peers are dropped: an unused
    /// route is better than a broken one.
    pub fn new(reached: &BTreeSet<PeerId>, missed: &BTreeSet<PeerId>) -> Self {
        if missed.len() <= MAX_REACH && missed.len() <= reached.len() {
            Self::AllExcept(missed.iter().copied().collect())
        } else {
            Self::Only(reached.iter().copied().take(MAX_REACH).collect())
        }
    }

    /// Sorts a list from another node and limits its length like [`Reach::new`].
    #[must_use]
    pub fn normalised(self) -> Self {
        let sorted = |mut list: Vec<PeerId>| {
            list.sort_unstable();
            list.dedup();
            list
        };
        match self {
            Self::AllExcept(list) => {
                let list = sorted(list);
                if list.len() <= MAX_REACH {
                    Self::AllExcept(list)
                } else {
                    Self::Only(Vec::new())
                }
            }
            Self::Only(list) => {
                let mut list = sorted(list);
                list.truncate(MAX_REACH);
                Self::Only(list)
            }
        }
    }

    /// Whether the node reaches this peer.
    pub fn contains(&self, peer: PeerId) -> bool {
        match self {
            Self::AllExcept(list) => list.binary_search(&peer).is_err(),
            Self::Only(list) => list.binary_search(&peer).is_ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn peers(numbers: std::ops::Range<u64>) -> BTreeSet<PeerId> {
        numbers.map(|n| PeerId(n.to_be_bytes())).collect()
    }

    #[test]
    fn the_shorter_form_is_chosen_and_equivalent() {
        let healthy = Reach::new(&peers(0..1000), &peers(0..0));
        assert_eq!(healthy, Reach::default());
        let some = Reach::new(&peers(0..10), &peers(10..12));
        assert_matches!(&some, Reach::AllExcept(list) if list.len() == 2);
        let few = Reach::new(&peers(0..2), &peers(2..12));
        assert_matches!(&few, Reach::Only(list) if list.len() == 2);
        for peer in peers(0..12) {
            assert_eq!(some.contains(peer), peers(0..10).contains(&peer));
            assert_eq!(few.contains(peer), peers(0..2).contains(&peer));
        }
    }

    #[test]
    fn i6_a_shortened_list_never_claims_more() {
        let all = peers(0..2000);
        let (reached, missed) = (peers(0..1000), peers(1000..2000));
        let ours = Reach::new(&reached, &missed);
        let foreign = [
            Reach::AllExcept(missed.iter().rev().copied().collect()).normalised(),
            Reach::Only(reached.iter().rev().copied().collect()).normalised(),
        ];
        for reach in foreign.iter().chain([&ours]) {
            let (Reach::AllExcept(list) | Reach::Only(list)) = reach;
            assert!(list.len() <= MAX_REACH);
            assert!(
                all.iter()
                    .all(|peer| !reach.contains(*peer) || reached.contains(peer))
            );
        }
        assert!(ours.contains(PeerId(0_u64.to_be_bytes())));
    }
}
