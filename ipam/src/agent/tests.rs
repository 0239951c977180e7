//! Agents that exchange messages in virtual time, with one file per subject.

mod block;
mod conflict;
mod further;
mod hostile;
#[cfg(feature = "model-check")]
mod model;
mod named;
mod nightly;
mod replacement;
mod roaming;
mod schedules;
mod space;
mod spread;
mod takeover;
mod world;

/// The value of `WEFT_SIM_ROUNDS` in the environment.
fn rounds() -> Option<u32> {
    let text = std::env::var("WEFT_SIM_ROUNDS").ok()?;
    let rounds = text.parse().ok().filter(|rounds| *rounds > 0);
    Some(rounds.unwrap_or_else(|| panic!("invalid WEFT_SIM_ROUNDS {text:?}: must be at least 1")))
}

/// The number of schedules to try: a tenth of a round, unless whole [`rounds`] are asked for.
fn sample(per_round: u32) -> u32 {
    rounds().map_or(per_round.div_ceil(10), |rounds| per_round * rounds)
}

/// A part of the protocol that a test disables, to prove that the model check notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Without {
    /// A take-over only raises the version, not the epoch.
    Epochs,
    /// A take-over is used before others have acknowledged it.
    Confirmation,
    /// A node that returns allocates before it has heard from another.
    Admission,
}
