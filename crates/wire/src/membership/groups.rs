//! The multicast groups that a node receives.

use crate::Mac;

/// Limit for listed groups. A node with more receives all multicast.
const MAX_GROUPS: usize = 256;

/// The multicast frames that a node should receive.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Groups {
    /// All, because its membership is unknown.
    #[default]
    All,
    /// Frames to these groups, in ascending order, in addition to those that every node receives.
    Only(Vec<Mac>),
}

impl Groups {
    /// Creates the membership from groups in any order.
    pub fn new(groups: impl IntoIterator<Item = Mac>) -> Self {
        let mut list: Vec<Mac> = groups.into_iter().take(MAX_GROUPS + 1).collect();
        list.sort_unstable();
        list.dedup();
        if list.len() > MAX_GROUPS {
            Self::All
        } else {
            Self::Only(list)
        }
    }

    /// Parses a list of 6-byte addresses. Ignores an incomplete one at the end.
    pub fn read(bytes: &[u8]) -> Self {
        Self::new(bytes.as_chunks::<6>().0.iter().copied().map(Mac))
    }
}

/// Whether frames to this group are sent only to its members. This excludes 224.0.0.0/24 (RFC 4541
/// §2.1.2) and the IPv6 groups with reserved low IDs, such as ff02::1 (RFC 4291 §2.7.1). It also
/// excludes solicited-node addresses: there is one per pod, and they get little traffic.
pub fn is_selective(group: Mac) -> bool {
    match group.0 {
        [0x01, 0x00, 0x5e, 0, 0, _] => false,
        [0x01, 0x00, 0x5e, high, ..] => high < 0x80,
        [0x33, 0x33, 0xff, ..] | [0x33, 0x33, 0, 0, 0, _] => false,
        [0x33, 0x33, ..] => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn macs(count: u16) -> impl Iterator<Item = Mac> {
        (0..count).rev().map(|n| {
            let [a, b] = n.to_be_bytes();
            Mac([0x01, 0, 0x5e, 0, a, b])
        })
    }

    #[test]
    fn i6_too_many_groups_mean_all_multicast() {
        let Groups::Only(list) = Groups::new(macs(256)) else {
            panic!("256 groups are listed");
        };
        assert!(list.len() == 256 && list.is_sorted());
        assert_eq!(Groups::new(macs(257)), Groups::All);
    }

    #[test]
    fn groups_without_reports_are_sent_to_all() {
        for (text, selective) in [
            ("01:00:5e:00:00:fb", false),
            ("01:00:5e:01:00:fb", true),
            ("01:00:5e:80:01:01", false),
            ("33:33:00:00:00:01", false),
            ("33:33:00:00:00:fb", false),
            ("33:33:ff:00:00:01", false),
            ("33:33:00:01:00:02", true),
            ("01:1b:19:00:00:00", false),
            ("ff:ff:ff:ff:ff:ff", false),
        ] {
            assert_eq!(is_selective(text.parse().unwrap()), selective, "{text}");
        }
    }
}
