//! Limits the time for computing tables, and their size.

use std::cell::Cell;

/// The tables would take more work than the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TooLarge;

/// The work that is left, in steps of some nanoseconds.
pub(super) struct Work(Cell<usize>);

/// The work for an entry of the tables, which the kernel has to store as well.
pub(super) const ENTRY: usize = 120;

/// The work for reading a peer of a rule, or an exception of a block.
pub(super) const PEER: usize = 50;

impl Work {
    pub(super) const fn up_to(limit: usize) -> Self {
        Self(Cell::new(limit))
    }

    pub(super) fn spend(&self, steps: usize) -> Result<(), TooLarge> {
        self.0.set(self.0.get().checked_sub(steps).ok_or(TooLarge)?);
        Ok(())
    }
}
