//! Tests that the router does its job. Otherwise low costs would mean nothing.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant, UNIX_EPOCH};

use lab::probe::ping::Pinger;

use crate::bench::{Bench, SECOND};

const PATIENCE: Duration = Duration::from_secs(30);
/// The peer whose new pods ping the router's first pod.
const PEER: usize = 1;

pub(super) fn check(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let remote = policies(bench)?;
    let mut pinger = Pinger::open(&bench.pods[0].0, 2)?;
    let ping = || Ok(pinger.ping(remote, 56, SECOND)?.is_some());
    let reaches = bench.until(PATIENCE, Duration::ZERO, ping)?;
    bench.require(reaches, "a pod does not reach a remote pod");

    let serves = bench.until(PATIENCE, SECOND, || {
        let counts = bench.counts()?;
        Ok(counts.checks_answered > 0 && counts.forwarded > 0)
    })?;
    bench.require(
        serves,
        "the router answers no health check, or forwards no gossip",
    );
    health(bench)
}

/// Starts an allowed pod and a denied one on a peer. Returns the allowed one.
pub(super) fn policies(bench: &mut Bench<'_>) -> anyhow::Result<Ipv4Addr> {
    let began = Instant::now();
    let (allowed, got_in) = try_new_pod(bench, 0, PATIENCE)?;
    bench.note(
        "ms until a new remote pod gets in",
        began.elapsed().as_secs_f64() * 1e3,
    );
    bench.require(got_in, "an allowed new pod does not get in");
    let (_, got_in) = try_new_pod(bench, 1, SECOND)?;
    bench.require(!got_in, "a pod of another namespace gets in");
    Ok(allowed)
}

fn try_new_pod(bench: &Bench<'_>, app: usize, limit: Duration) -> anyhow::Result<(Ipv4Addr, bool)> {
    let own = bench.pods[0].1;
    let new = bench.peers.call(move |peers| peers.start_pod(PEER, app))?;
    let got_in = bench.until(limit, SECOND / 50, || {
        bench.peers.call(move |peers| {
            peers.ping_from(PEER, new, own);
            peers.is_admitted(new)
        })
    })?;
    Ok((new, got_in))
}

pub(super) fn health(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let mut faults = Vec::new();
    bench.until(PATIENCE, 5 * SECOND, || {
        faults = bench
            .router
            .status()?
            .faults(UNIX_EPOCH.elapsed()?.as_secs());
        // This condition is correct for a range that was chosen too small.
        if bench.options.is_range_nearly_full() {
            let blocks = wire::Trouble::IpamBlocks.name();
            faults.retain(|fault| fault.subject.as_deref() != Some(blocks));
        }
        Ok(faults.is_empty())
    })?;
    let texts = faults
        .iter()
        .map(|it| format!("{} ({})", it.summary, it.detail));
    let failure = format!("health is not good: {}", control::first_few(texts, 3));
    bench.require(faults.is_empty(), &failure);
    Ok(())
}
