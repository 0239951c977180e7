//! Checks that are repeated every few seconds.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval};

use super::conntrack;
use super::traffic::Traffic;
use super::{forwarding, ipv6, range, upkeep};
use crate::api::parts::Parts;
use crate::api::refusal::Refusal;
use crate::host::Host;
use crate::shared::Shared;
use crate::state::files::StateFiles;
use datapath::Datapath;

/// Why tasks end that need the data path.
pub(super) const DATA_PATH: &str = "the data path";
/// Length of a turn.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval for expiring MAC addresses, checking the host and saving peers' addresses, in turns.
const UPKEEP_TURNS: u32 = 5;
/// Interval for pending releases of a DEL that found the router too slow, and for pods whose
/// interface is gone, in turns.
const CLEANUP_TURNS: u32 = 30;

pub(super) async fn run(parts: Parts) -> &'static str {
    let ticker = parts.loops.register("the periodic tasks");
    let mut turns = interval(INTERVAL);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut turn = 0u32;
    let (mut traffic, mut refusal) = (Traffic::default(), Refusal::default());
    let (mut outer, mut conntrack) = (BTreeSet::new(), conntrack::Watch::default());
    let state_files = Shared::new(StateFiles::new(parts.settings.state_dir.clone()));
    loop {
        turns.tick().await;
        ticker.tick();
        turn = turn.wrapping_add(1);
        if parts.forwarder.with(Datapath::stalled_for) == Some(Duration::MAX) {
            return DATA_PATH;
        }
        if let Some(totals) = parts.forwarder.with(Datapath::links) {
            let carried = parts.kernel_paths.borrow().clone();
            let (activity, too_big) = traffic.since(totals, &carried.carried);
            parts.node.traffic(activity, too_big).await;
        }
        refusal.check(&parts.node, &parts.conditions).await;
        // With an old name, the rules would let other machines pass.
        if let Ok(Ok(names)) = parts.host.blocking(Host::outer_names).await
            && names != outer
        {
            outer = names;
            parts.rules.restore().await;
        }
        if turn.is_multiple_of(UPKEEP_TURNS) {
            parts.targets.remember_peers().await;
            let age = parts.settings.mac_age;
            parts.forwarder.with(|datapath| datapath.expire_macs(age));
            upkeep::keep_host(&parts).await;
            upkeep::keep_state(&parts, &state_files).await;
            parts.rules.restore().await;
            parts.enforcement.restore().await;
            forwarding::keep(&parts).await;
            range::check(&parts).await;
            ipv6::check(&parts).await;
            upkeep::check_services(&parts);
            conntrack.check(&parts.conditions);
            drop(spawn_blocking(hostnet::memory::release_unused).await);
        }
        if turn.is_multiple_of(CLEANUP_TURNS) {
            parts.endpoints.release_pending().await;
            parts.endpoints.release_absent(&parts.host).await;
        }
    }
}
