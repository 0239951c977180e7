//! Small networks of nodes in virtual time.

mod addresses;
mod agreement;
mod budget;
mod confinement;
mod direct;
mod inheritance;
mod net;
mod networks;
mod relays;
mod repair;
mod schedules;
mod sizes;
mod steadiness;

use std::time::Duration;

use net::Net;

use crate::links::LinkConfig;

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

/// One of three kinds of clusters: without a password, encrypted, or with `--encryption off`.
fn protect(config: &mut LinkConfig, kind: u64) {
    config.sealed = !kind.is_multiple_of(3);
    if kind % 3 == 2 {
        config.trusted = vec!["0.0.0.0/0".parse().unwrap()];
    }
}

/// The seeds to try: `count` of them, or `WEFT_LINK_SEEDS`.
fn seeds(count: u64) -> std::ops::Range<u64> {
    0..std::env::var("WEFT_LINK_SEEDS").map_or(count, |text| text.parse().unwrap())
}
