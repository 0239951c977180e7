//! Chooses the links for a frame with a group address or an unknown destination: all links, unless
//! the recipients are known.

use wire::Mac;
use wire::membership::Message;

use crate::batch::BatchContext;
use crate::counters::add;
use crate::forwarding::{Forwarding, Slot};
use crate::groups::may_select;
use crate::resolver::{Destination, may_be_query};

/// The links that a frame is sent on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recipients<'a> {
    /// All links.
    All,
    /// One link.
    One(Slot),
    /// No link: the frame is for this node, and the bridge has delivered it.
    Local,
    /// The members of a group, and the links that receive all groups.
    Members(&'a [Slot], &'a [Slot]),
}

impl<'a> Recipients<'a> {
    /// Chooses the links for a frame from the TAP, and counts the decision. `new` means that the
    /// sender was just learned, so all other nodes should see the frame. `message` is its IGMP or
    /// MLD message, if any.
    pub(crate) fn of(
        frame: &[u8],
        dst: Mac,
        new: bool,
        message: Option<&Message<'_>>,
        BatchContext {
            forwarding,
            macs,
            counters,
            now,
        }: BatchContext<'a>,
    ) -> Self {
        let query = match may_be_query(dst) && !new {
            true => forwarding
                .resolver()
                .destination(frame, forwarding, macs, now),
            false => None,
        };
        let (recipients, counter) = match query {
            Some(Destination::Owner(slot)) => (Self::One(slot), &counters.asked_owner),
            Some(Destination::Here) => (Self::Local, &counters.asked_here),
            Some(Destination::All) => (Self::All, &counters.asked_all),
            None => (
                Self::of_group(frame, dst, message, forwarding),
                &counters.multicast_selected,
            ),
        };
        if query.is_some() || recipients != Self::All {
            add(counter, 1);
        }
        recipients
    }

    fn of_group(
        frame: &[u8],
        dst: Mac,
        message: Option<&Message<'_>>,
        forwarding: &'a Forwarding,
    ) -> Self {
        let groups = forwarding.groups();
        match message {
            // Members that see another station's report suppress their own (RFC 4541 §2.1.1), so
            // their nodes would not learn of them. Reports therefore only go to links that receive
            // all groups.
            Some(Message::Report(_)) => Self::Members(&[], groups.all()),
            Some(Message::Router) => Self::All,
            None if may_select(frame, dst) => match groups.listeners(dst) {
                Some(listeners) => Self::Members(listeners, groups.all()),
                None => Self::All,
            },
            None => Self::All,
        }
    }

    /// The slots of the links.
    pub(crate) fn slots(&'a self, forwarding: &'a Forwarding) -> impl Iterator<Item = Slot> + 'a {
        let (some, more) = match self {
            Self::All => (forwarding.flood(), &[][..]),
            Self::One(slot) => (std::slice::from_ref(slot), &[][..]),
            Self::Local => (&[][..], &[][..]),
            Self::Members(some, more) => (*some, *more),
        };
        some.iter().chain(more).copied()
    }
}
