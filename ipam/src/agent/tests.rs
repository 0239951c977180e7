//! Agents that exchange messages in virtual time, with one file per subject.

mod block;
mod conflict;
mod further;
mod hostile;
#[cfg(feature = "model-check")]
mod model;
mod named;
mod nightly;
mod schedules;
mod space;
mod takeover;
mod world;

/// A part of the protocol that a test disables, to prove that the model check notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Without {
    /// A take-over only raises the version, not the epoch.
    Epochs,
    /// A take-over is used before others have acknowledged it.
    Confirmation,
    /// A node that returns allocates before it has heard from another.
    Admission,
    /// A node does not look for a block, like one of an earlier release.
    Blocks,
}
