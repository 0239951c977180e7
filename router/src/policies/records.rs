//! Makes room among the [records of connections](super::rules::recovery). A record outlives its
//! connection by days, so a crawler or a public server would fill the set.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use hostnet::nft::{Element, Elements, Family, Nft, NftError, Step, TableRef};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use wire::Trouble;

use super::enforcement::Enforcement;
use super::rules::UNRECORDED;
use super::rules::recovery::{TCP_ROLES, UDP_ROLES};
use crate::reconcile::{Findings, RARELY, Reconciler, changed, found};
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::rules::{IpFamily, TableKind};

/// Connections stay without a record for this long after a set has filled.
const INTERVAL: Duration = Duration::from_secs(5);
/// A set with this many records is about to reach the kernel's limit.
const NEARLY_FULL: usize = 60_000;
/// A record that expires before its deletion would fail that of all others.
const EXPIRING: Duration = Duration::from_secs(10);

/// See the module.
pub(super) struct Records {
    enforcement: Enforcement,
    changes: watch::Receiver<u64>,
    table: String,
    /// The packets that have found no room so far.
    unrecorded: u64,
}

impl Records {
    pub(super) fn new(enforcement: &Enforcement, bridge: &str) -> Self {
        Self {
            enforcement: enforcement.clone(),
            changes: enforcement.changes(),
            table: TableKind::Policy.name(bridge),
            unrecorded: 0,
        }
    }

    fn has_policies(&self) -> bool {
        self.enforcement.policies().is_some_and(|count| count > 0)
    }
}

impl Reconciler for Records {
    const NAME: &str = "the records of connections";
    const PAUSE: Duration = INTERVAL;
    const WAITS: Duration = SLOW_COMMIT;

    fn interval(&self) -> Duration {
        if self.has_policies() {
            INTERVAL
        } else {
            RARELY
        }
    }

    async fn woken(&mut self) {
        changed(&mut self.changes).await;
    }

    async fn run(&mut self) -> Findings {
        self.changes.mark_unchanged();
        if !self.has_policies() {
            return Ok(Vec::new());
        }
        let (table, before) = (self.table.clone(), self.unrecorded);
        let checked = spawn_blocking(move || -> Result<_, NftError> {
            let mut nft = Nft::open()?;
            let counters = nft.counters(Family::Inet, &table)?;
            let count = counters.get(UNRECORDED).map_or(0, |one| one.packets);
            Ok((count, count > before && !make_room(&mut nft, &table)?))
        });
        let is_full;
        (self.unrecorded, is_full) = checked.await??;
        let full = is_full.then(|| {
            "pods with policies have too many open connections to different addresses or \
             ports. Further ones end if conntrack is flushed: spread such pods over more nodes"
                .to_owned()
        });
        Ok(found([(Trouble::PolicyRecordsFull, full)]))
    }
}

/// Deletes the older records of each full set for which conntrack has no entry. Returns whether all
/// sets have room now.
fn make_room(nft: &mut Nft, table: &str) -> Result<bool, NftError> {
    let mut has_room = true;
    for records in [TCP_ROLES, UDP_ROLES] {
        for family in IpFamily::ALL {
            let set = family.name(records.name);
            let mut all = nft.expiring(Family::Inet, table, &set)?;
            let count = all.len();
            if count < NEARLY_FULL {
                continue;
            }
            let mut used = HashSet::new();
            nft.connections(|one| used.extend(records.keys(one)))?;
            all.retain(|(key, left)| *left > EXPIRING && !used.contains(key));
            all.sort_unstable_by_key(|(_, left)| *left);
            let oldest = all.into_iter().take(count / 2);
            let elements: BTreeSet<_> = oldest.map(|(key, _)| Element::from(key)).collect();
            has_room &= count - elements.len() < NEARLY_FULL;
            if !elements.is_empty() {
                let (family, name) = (Family::Inet, table.to_owned());
                let table = TableRef { family, name };
                nft.apply(&[Step::DelElements(Elements {
                    table,
                    set,
                    elements,
                })])?;
            }
        }
    }
    Ok(has_room)
}
