//! The router hands over to the next one, as in an update.

use std::time::{Duration, Instant};

use lab::probe::ping::Pinger;

use super::controls;
use crate::bench::{Bench, SECOND};

/// Exceeds the 30 s for which inherited links and keys stay valid.
const WATCHED: Duration = Duration::from_secs(40);
/// A pause this long fails the run. Scheduling delays are far shorter.
const OUTAGE: Duration = Duration::from_secs(5);

pub(super) fn reload(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let last = bench.options.nodes - 1;
    let remote = bench.peers.call(move |peers| peers.start_pod(last, 0))?;
    let mut pinger = Pinger::open(&bench.pods[0].0, 3)?;
    let mut ping = || Ok(pinger.ping(remote, 56, SECOND / 5)?.is_some());
    let reaches = bench.until(WATCHED, Duration::ZERO, &mut ping)?;
    bench.require(reaches, "a pod does not reach a remote pod");

    let logged = bench.router.log().len();
    let lost = bench.peers.call(|peers| peers.counts.links_lost)?;
    bench.router.reload()?;
    let began = Instant::now();
    let (mut answered, mut pause) = (began, Duration::ZERO);
    while began.elapsed() < WATCHED {
        let is_answered = ping()?;
        pause = pause.max(answered.elapsed());
        if is_answered {
            answered = Instant::now();
        }
        bench.sleep(SECOND / 50)?;
    }
    let failure = format!("{remote} was silent for {pause:.1?}, and the limit is {OUTAGE:?}");
    bench.require(pause < OUTAGE, &failure);
    controls::check(bench)?;

    bench.note("longest pause of pings, ms", pause.as_secs_f64() * 1e3);
    let log = bench.router.log().split_off(logged);
    let handovers = log
        .matches("forwarding with the links of the last router")
        .count();
    let failure = format!("{handovers} handovers instead of one: use --keep, and read router.log");
    bench.require(handovers == 1, &failure);
    for (row, event) in [
        ("links lost", "link down"),
        ("kernel paths lost", "kernel path down"),
        ("conditions raised", "condition raised"),
    ] {
        bench.note(row, log.matches(event).count() as f64);
    }
    let lost = bench.peers.call(|peers| peers.counts.links_lost)? - lost;
    bench.note("links lost by peers", lost);
    Ok(())
}
