//! Learns the multicast groups of this node's pods by IGMP and MLD snooping (RFC 4541).
//!
//! Frames from pods and the time are the input, groups and the time of the next query the output.
//! Pods report a group when they join it, and later only after a query. So each node queries its
//! own pods, and removes groups that are not reported again. When a pod leaves a group, the node
//! sends a query soon, because other pods may still want it.
//!
//! A node wants all groups while it does not know which ones its pods need: until the first
//! answers, if there are too many groups, and while one of its pods is a multicast router, which
//! needs all groups and reports.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use wire::Mac;
use wire::membership::{
    Groups, MembershipChange, Message, group_mac, igmp_general_query, is_selective,
    mld_general_query, parse,
};

/// Interval of queries in seconds (RFC 3376 §8.2).
const INTERVAL: u8 = 125;
/// Time for pods to answer. RFC 3376 §8.3 has 10 s, but a node has few pods.
const RESPONSE: Duration = Duration::from_secs(2);
/// Lifetime of a group without a new report (RFC 3376 §8.4). Two queries may be lost.
const GROUP_LIFETIME: Duration = Duration::from_secs(2 * INTERVAL as u64 + 10);
/// Time from the first query to the second, and minimum interval of queries after leaves.
const SECOND_QUERY: Duration = Duration::from_secs(5);
/// Additional time for answers on a busy machine.
const SLACK: Duration = Duration::from_secs(3);
/// Most groups per node. With more, the node wants all.
const CAPACITY: usize = 1024;

/// What the node says about its pods' groups.
#[derive(Debug)]
pub(crate) struct PodGroups {
    /// The bridge's address, from which that of the queries is derived.
    bridge: Mac,
    memberships: Memberships,
    published: Groups,
    /// When the groups may change without a new message.
    next: Duration,
}

impl PodGroups {
    pub(crate) fn new(bridge: Mac, now: Duration) -> Self {
        Self {
            bridge,
            memberships: Memberships::new(now),
            published: Groups::All,
            next: now,
        }
    }

    /// Handles IGMP and MLD messages of pods.
    pub(crate) fn handle(&mut self, frames: &[Vec<u8>], now: Duration) {
        for frame in frames {
            self.memberships.handle_frame(frame, now);
        }
        self.next = now;
    }

    /// Wants all groups until the pods have answered new queries.
    pub(crate) fn relearn(&mut self, now: Duration) {
        let (known, new) = (&mut self.memberships, Memberships::new(now));
        known.all_until = known.all_until.max(new.all_until);
        (known.asked, known.due, self.next) = (new.asked, new.due, now);
    }

    /// The queries for the pods, if they are due.
    pub(crate) fn take_queries(&mut self, now: Duration) -> Option<[Vec<u8>; 2]> {
        self.memberships.take_due(now).then(|| queries(self.bridge))
    }

    /// The groups that this node wants, if they have changed.
    pub(crate) fn take_changed(&mut self, now: Duration) -> Option<Groups> {
        if now < self.next {
            return None;
        }
        self.next = self.memberships.next(now);
        let groups = self.memberships.groups(now);
        (groups != self.published).then(|| {
            tracing::debug!(?groups, "multicast groups changed");
            self.published = groups.clone();
            groups
        })
    }

    pub(crate) fn poll_timeout(&self) -> Duration {
        self.next
    }
}

/// The groups of this node's pods.
#[derive(Debug)]
struct Memberships {
    /// When each group expires.
    groups: BTreeMap<IpAddr, Duration>,
    /// Until when all groups are wanted.
    all_until: Duration,
    /// Times of the last and the next query.
    asked: Option<Duration>,
    due: Duration,
}

impl Memberships {
    /// Starts without groups. A query is due at once.
    fn new(now: Duration) -> Self {
        Self {
            groups: BTreeMap::new(),
            all_until: now + SECOND_QUERY + RESPONSE + SLACK,
            asked: None,
            due: now,
        }
    }

    /// Handles an Ethernet frame from a pod.
    fn handle_frame(&mut self, frame: &[u8], now: Duration) {
        match parse(frame) {
            Some(Message::Report(report)) => {
                report.for_each(|interest| self.update_membership(interest, now));
            }
            Some(Message::Router) => self.want_all(now),
            None => {}
        }
    }

    /// Returns whether a query is due. The caller then has to send [`queries`].
    fn take_due(&mut self, now: Duration) -> bool {
        let due = now >= self.due;
        if due {
            // The first query may be sent before there are pods.
            let first = self.asked.replace(now).is_none();
            self.due = now
                + match first {
                    true => SECOND_QUERY,
                    false => Duration::from_secs(INTERVAL.into()),
                };
        }
        due
    }

    /// The groups that this node wants.
    fn groups(&mut self, now: Duration) -> Groups {
        self.groups.retain(|_, until| *until > now);
        if now < self.all_until {
            return Groups::All;
        }
        let macs = self.groups.keys().filter_map(|group| group_mac(*group));
        Groups::new(macs)
    }

    /// When [`Memberships::take_due`] or [`Memberships::groups`] may change without a new frame.
    fn next(&self, now: Duration) -> Duration {
        let ends = self.groups.values().copied().chain([self.all_until]);
        ends.filter(|end| *end > now)
            .chain([self.due])
            .min()
            .unwrap_or(self.due)
    }

    fn update_membership(
        &mut self,
        MembershipChange { group, wanted }: MembershipChange,
        now: Duration,
    ) {
        // Frames for these groups always go to all nodes.
        if !group_mac(group).is_some_and(is_selective) {
            return;
        }
        if wanted {
            if self.groups.len() >= CAPACITY && !self.groups.contains_key(&group) {
                return self.want_all(now);
            }
            self.groups.insert(group, now + GROUP_LIFETIME);
        } else if let Some(until) = self.groups.get_mut(&group) {
            // Other pods may still want the group. They report it after the next query.
            let soonest = self
                .asked
                .map_or(now, |asked| now.max(asked + SECOND_QUERY));
            self.due = self.due.min(soonest);
            *until = (*until).min(self.due.max(now) + RESPONSE + SLACK);
        }
    }

    fn want_all(&mut self, now: Duration) {
        self.all_until = self.all_until.max(now + GROUP_LIFETIME);
    }
}

/// The queries for all groups, as IGMP and MLD. Their source is a MAC address that no interface
/// has, because the kernel treats its own one as a sign of a loop. The address leads to a high IPv6
/// link-local address. So any real multicast router wins the querier election (RFC 3810 §7.6.2).
fn queries(bridge: Mac) -> [Vec<u8>; 2] {
    let [_, b, c, d, e, f] = bridge.0;
    let mac = Mac([0xfe, b, c ^ 0x40, d, e, f]);
    let milliseconds = u16::try_from(RESPONSE.as_millis()).unwrap_or(u16::MAX);
    let tenths = u8::try_from(milliseconds / 100).unwrap_or(u8::MAX);
    [
        igmp_general_query(mac, tenths, INTERVAL).to_vec(),
        mld_general_query(mac, milliseconds, INTERVAL).to_vec(),
    ]
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use wire::checksum::checksum;

    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    /// An IGMPv2 message.
    fn says(kind: u8, group: Ipv4Addr) -> Vec<u8> {
        let mut igmp = [&[kind, 0, 0, 0][..], &group.octets()].concat();
        let sum = checksum(&igmp);
        igmp[2..4].copy_from_slice(&sum.to_be_bytes());
        let mut frame =
            wire::ethernet::header(Mac([1, 0, 0x5e, 0, 0, 2]), Mac([2; 6]), 0x0800).to_vec();
        frame.extend([
            0x45, 0, 0, 28, 0, 0, 0, 0, 1, 2, 0, 0, 10, 32, 0, 7, 224, 0, 0, 2,
        ]);
        frame.extend(igmp);
        frame
    }

    const JOIN: u8 = 0x16;
    const LEAVE: u8 = 0x17;

    #[test]
    fn pods_that_were_cut_off_are_asked_again() {
        let mut groups = PodGroups::new(Mac([2; 6]), S(0));
        for now in [0, 5] {
            assert!(groups.take_queries(S(now)).is_some());
        }
        assert_eq!(groups.take_changed(S(20)), Some(Groups::new([])));
        groups.relearn(S(20));
        assert_eq!(groups.take_changed(S(20)), Some(Groups::All));
        assert!(groups.take_queries(S(20)).is_some());
    }

    fn group(n: u16) -> Ipv4Addr {
        let [a, b] = n.to_be_bytes();
        Ipv4Addr::new(239, 1, a, b)
    }

    fn only(groups: &[u16]) -> Groups {
        Groups::new(groups.iter().map(|n| group_mac(group(*n).into()).unwrap()))
    }

    /// Memberships after all pods have answered, at 10 s.
    fn settled() -> Memberships {
        let mut of = Memberships::new(S(0));
        assert!(of.take_due(S(0)) && !of.take_due(S(4)) && of.take_due(S(5)));
        assert_eq!(of.groups(S(9)), Groups::All);
        assert_eq!(of.groups(S(10)), only(&[]));
        of
    }

    #[test]
    fn group_lasts_while_it_is_reported() {
        let mut of = settled();
        of.handle_frame(&says(JOIN, group(1)), S(20));
        assert_eq!(of.groups(S(20)), only(&[1]));
        assert!(!of.take_due(S(129)) && of.take_due(S(130)));
        of.handle_frame(&says(JOIN, group(1)), S(132));
        assert_eq!(of.groups(S(390)), only(&[1]));
        assert_eq!(of.next(S(390)), S(255));
        assert_eq!(of.groups(S(392)), only(&[]));
    }

    #[test]
    fn left_group_expires_without_other_reports() {
        let mut of = settled();
        for n in [1, 2] {
            of.handle_frame(&says(JOIN, group(n)), S(20));
        }
        for n in [1, 2, 3] {
            of.handle_frame(&says(LEAVE, group(n)), S(30));
        }
        assert_eq!(of.groups(S(30)), only(&[1, 2]));
        assert!(of.take_due(S(30)));
        of.handle_frame(&says(JOIN, group(2)), S(32));
        assert_eq!(of.groups(S(35)), only(&[2]));
        // Several leaves cause one query in five seconds.
        for second in 36..60 {
            of.handle_frame(&says(JOIN, group(1)), S(second));
            of.handle_frame(&says(LEAVE, group(1)), S(second));
            assert_eq!(
                of.take_due(S(second)),
                [36, 41, 46, 51, 56].contains(&second)
            );
        }
    }

    #[test]
    fn multicast_router_gets_all_groups() {
        let mut of = settled();
        of.handle_frame(&says(0x11, Ipv4Addr::UNSPECIFIED), S(20));
        assert_eq!(of.groups(S(20)), Groups::All);
        assert_eq!(of.groups(S(20) + GROUP_LIFETIME), only(&[]));
    }

    #[test]
    fn groups_for_all_nodes_are_omitted() {
        let mut of = settled();
        of.handle_frame(&says(JOIN, Ipv4Addr::new(224, 0, 0, 251)), S(20));
        of.handle_frame(&says(JOIN, Ipv4Addr::new(10, 0, 0, 1)), S(20));
        of.handle_frame(b"no frame at all", S(20));
        assert_eq!(of.groups(S(20)), only(&[]));
        assert!(of.groups.is_empty());
    }

    /// A pod that joins too many groups only makes its node receive all multicast (I6).
    #[test]
    fn i6_too_many_groups_become_all_groups() {
        let mut of = settled();
        for n in 0..257 {
            of.handle_frame(&says(JOIN, group(n)), S(20));
        }
        assert_eq!(of.groups(S(20)), Groups::All, "too many groups");
        for n in 257..5000 {
            of.handle_frame(&says(JOIN, group(n)), S(20));
        }
        assert_eq!(of.groups.len(), CAPACITY);
        assert_eq!(of.groups(S(20) + GROUP_LIFETIME), only(&[]));
    }

    #[test]
    fn queries_have_an_unused_source_address() {
        let bridge = Mac([0xfe, 1, 2, 3, 4, 5]);
        for query in queries(bridge) {
            assert_eq!(parse(&query), Some(Message::Router));
            assert_ne!(wire::ethernet::src(&query), Some(bridge));
        }
    }
}
