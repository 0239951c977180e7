//! Lost datagrams and deleted Nodes.

use std::mem::take;

use crate::api::objects::RECORD;
use crate::bench::{Bench, SECOND};
use crate::cluster::{DELETED, peer_name};

pub(super) fn loss(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let lost = |bench: &Bench<'_>| bench.router.lost_links().len();
    let (before, half) = (lost(bench), bench.options.seconds * SECOND / 2);
    let usage = bench.usage(|bench| {
        for (percent, duration) in [(30, half), (100, half), (0, 15 * SECOND)] {
            bench.peers.call(move |peers| peers.set_loss(percent))?;
            bench.sleep(duration)?;
        }
        Ok(())
    })?;
    let peers = bench.router.status()?.peers;
    let down = peers.iter().filter(|peer| !peer.state.is_open()).count();
    bench.note("CPU ms/s", usage.cpu_ms / usage.seconds);
    bench.note("links lost", (lost(bench) - before) as f64);
    bench.note("links down 15 s later", down as f64);
    bench.require(down == 0, "links stay down after the repair");
    Ok(())
}

pub(super) fn delete(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    bench.api.store().traffic.clear();
    let usage = bench.usage(|bench| {
        for index in DELETED {
            bench.peers.call(move |peers| peers.power_off(index))?;
            bench.api.store().delete("nodes", peer_name(index).as_str());
        }
        let patience = bench.options.patience * SECOND;
        let is_done = bench.until(patience, SECOND / 2, || Ok(is_recorded(bench)))?;
        bench.require(is_done, "the deleted Nodes are not taken over");
        // The peers confirm the takeover after it is recorded.
        bench.sleep(5 * SECOND)
    })?;
    let mut traffic = take(&mut bench.api.store().traffic);
    let reads = traffic.remove("get configmaps").unwrap_or_default();
    bench.note("duration, s", usage.seconds);
    bench.note(
        "CPU ms above rest, per Node",
        usage.extra_ms / DELETED.len() as f64,
    );
    bench.note("reads of the record", reads.requests as f64);

    let before = bench.counts()?.to_dead;
    let usage = bench.usage(|bench| bench.sleep(bench.options.seconds * SECOND))?;
    bench.note("afterwards, CPU ms/s", usage.cpu_ms / usage.seconds);
    bench.note(
        "afterwards, packets to them",
        bench.counts()?.to_dead - before,
    );
    let unconfirmed = bench.router.status()?.ipam.unconfirmed;
    bench.note("afterwards, unconfirmed addresses", unconfirmed as f64);
    Ok(())
}

fn is_recorded(bench: &Bench<'_>) -> bool {
    let record = bench.api.store().get("configmaps", RECORD);
    let mut keys = DELETED.map(|index| format!("deleted.{}", peer_name(index)));
    record.is_some_and(|record| keys.all(|key| record.whole.contains(&key)))
}
