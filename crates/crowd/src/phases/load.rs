//! The cost of rest and of everyday events.

use std::mem::take;

use lab::report::median;

use super::{controls, note_heap};
use crate::api::objects;
use crate::bench::{Bench, SECOND};
use crate::cluster::{APPS, DELETED, peer_name};
use crate::elements::ElementChanges;

const OWN_PODS: u32 = 10;
/// Seconds for the work that one new node causes.
const JOIN: u32 = 5;

pub(super) fn rest(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    // The router stores the pods of the controls within this time.
    bench.sleep(5 * SECOND)?;
    bench.api.store().traffic.clear();
    let (before, wakeups) = (bench.network.traffic()?, bench.router.wakeups());
    let handshakes = bench.counts()?.handshakes_received;
    let usage = bench.usage(|bench| bench.sleep(bench.options.seconds * SECOND))?;
    let after = bench.network.traffic()?;
    let wakeups = bench.router.wakeups().since(&wakeups);
    let traffic = take(&mut bench.api.store().traffic);

    bench.resting = usage.cpu_ms / usage.seconds;
    bench.note("CPU ms/s", bench.resting);
    bench.note("disk kB/s", usage.written_kb / usage.seconds);
    bench.note("wake-ups/s", wakeups as f64 / usage.seconds);
    let packets = after.tx_packets - before.tx_packets;
    bench.note("packets sent/s", packets as f64 / usage.seconds);
    let bytes = after.tx_bytes - before.tx_bytes;
    bench.note("kB sent/s", bytes as f64 / 1e3 / usage.seconds);
    let handshakes = bench.counts()?.handshakes_received - handshakes;
    bench.note("handshakes/s", f64::from(handshakes) / usage.seconds);
    note_heap(bench)?;
    let rate = |count: usize| count as f64 / usage.seconds;
    bench.note(
        "API kB/s",
        rate(traffic.values().map(|it| it.bytes).sum()) / 1e3,
    );
    for (kind, traffic) in traffic {
        if traffic.requests > 0 {
            bench.note(
                &format!("API {kind}, requests/min"),
                rate(traffic.requests) * 60.0,
            );
        }
        if traffic.bytes > 0 {
            bench.note(&format!("API {kind}, kB/s"), rate(traffic.bytes) / 1e3);
        }
    }
    Ok(())
}

/// Starts a pod on a random peer, and ends that peer's oldest pod as the next event.
pub(super) fn churn(bench: &mut Bench<'_>, per_second: u32) -> anyhow::Result<()> {
    let events = bench.options.seconds * per_second;
    let (mut random, mut crowded) = (fastrand::Rng::with_seed(per_second.into()), None);
    let elements = ElementChanges::subscribe(&bench.network.node)?;
    let usage = bench.repeat(events, SECOND / per_second, |bench| {
        if let Some(index) = crowded.take() {
            return bench.peers.call(move |peers| peers.end_pod(index));
        }
        let index = *crowded.insert(random.usize(DELETED.end..bench.options.nodes));
        let app = random.usize(..APPS);
        bench
            .peers
            .call(move |peers| peers.start_pod(index, app))
            .map(drop)
    })?;
    let events = f64::from(events);
    bench.note("CPU ms/s", usage.cpu_ms / usage.seconds);
    bench.note("CPU ms/s above rest", usage.extra_ms / usage.seconds);
    bench.note("disk kB per event", usage.written_kb / events);
    bench.note("set elements per event", elements.count()? as f64 / events);
    controls::policies(bench)?;
    controls::health(bench)
}

pub(super) fn own_pods(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let (mut times, packets) = (Vec::new(), bench.network.traffic()?.tx_packets);
    let usage = bench.repeat(OWN_PODS, SECOND / 4, |bench| {
        times.push(bench.add_pod()?.as_secs_f64() * 1e3);
        Ok(())
    })?;
    bench.note("CPU ms above rest", usage.extra_ms / f64::from(OWN_PODS));
    let packets = bench.network.traffic()?.tx_packets - packets;
    bench.note("packets sent", packets as f64 / f64::from(OWN_PODS));
    bench.note("ADD, ms", median(times).unwrap_or_default());
    Ok(())
}

pub(super) fn join(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let (nodes, mut names) = (bench.options.seconds.div_ceil(JOIN), Vec::new());
    let connections = bench.counts()?.connections;
    let usage = bench.repeat(nodes, JOIN * SECOND, |bench| {
        let index = bench.peers.call(|peers| peers.join())??;
        objects::join(&mut bench.api.store(), index);
        names.push(peer_name(index));
        Ok(())
    })?;
    let (nodes, connections) = (f64::from(nodes), bench.counts()?.connections - connections);
    bench.note("CPU ms above rest", usage.extra_ms / nodes);
    bench.note("disk kB", usage.written_kb / nodes);
    bench.note("connections", f64::from(connections) / nodes);
    let are_linked = bench.until(bench.options.patience * SECOND, SECOND, || {
        let log = bench.router.log();
        Ok(names
            .iter()
            .all(|name| log.contains(&format!("link up peer={name}"))))
    })?;
    bench.require(are_linked, "a new node has no link");
    Ok(())
}
