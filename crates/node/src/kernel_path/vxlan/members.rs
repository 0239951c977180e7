//! The peers of the VXLAN device.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use wire::PeerId;

/// A peer's tunnel endpoint on the underlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vtep {
    /// The VXLAN socket of its router.
    pub router: SocketAddr,
    /// All addresses from which its frames are accepted.
    pub sources: Arc<BTreeSet<IpAddr>>,
}

/// The peers of the device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// Those whose frames it accepts.
    pub admitted: BTreeMap<PeerId, Vtep>,
    /// Those of them to which frames are sent.
    pub used: BTreeSet<PeerId>,
}

impl Members {
    /// The VTEPs of the peers in use.
    pub fn in_use(&self) -> impl Iterator<Item = (PeerId, &Vtep)> {
        let mut used = self.used.iter().peekable();
        let admitted = self.admitted.iter().map(|(id, vtep)| (*id, vtep));
        admitted.filter(move |(id, _)| used.next_if(|next| *next == id).is_some())
    }

    /// The peers that have been admitted or come into use since `before`, and adds them to its
    /// [`by_source`](Self::by_source). `None` after any other change, or if two peers have one address.
    /// Then that map has to be built anew.
    pub fn growth(
        &self,
        before: &Self,
        by_source: &mut BTreeMap<IpAddr, PeerId>,
    ) -> Option<Vec<PeerId>> {
        let mut grown: Vec<_> = self.used.difference(&before.used).copied().collect();
        let mut old = before.admitted.iter().peekable();
        for (id, vtep) in &self.admitted {
            if old.next_if_eq(&(id, vtep)).is_none() {
                if vtep
                    .sources
                    .iter()
                    .any(|at| by_source.insert(*at, *id).is_some())
                {
                    return None;
                }
                grown.push(*id);
            }
        }
        (old.peek().is_none() && before.used.is_subset(&self.used)).then_some(grown)
    }

    /// The admitted peers by their addresses.
    pub fn by_source(&self) -> BTreeMap<IpAddr, PeerId> {
        let admitted = self.admitted.iter();
        let sources = admitted.flat_map(|(id, vtep)| vtep.sources.iter().map(|at| (*at, *id)));
        sources.collect()
    }
}
