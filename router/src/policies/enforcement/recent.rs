//! A journal of the latest allowed addresses, which the state directory may lack after a crash.
//!
//! It lies beside the API socket, in memory. So an address is in it before the kernel has it, and no
//! packet waits for a disk. It ends with the machine, as the connections do.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::policies::lookups::SavedLookup;
use crate::state::named_file;

/// A file of this many bytes replaces the one before it. That is about 15,000 addresses.
const MAX_SIZE: u64 = 1 << 20;

/// The earlier file and the current one.
#[derive(Debug, Clone, Default)]
pub(super) struct Recent([PathBuf; 2]);

impl Recent {
    pub(super) fn beside(socket: &Path) -> Self {
        Self(["lookups.1", "lookups"].map(|extension| socket.with_added_extension(extension)))
    }

    /// Adds the entries that were learned at this time.
    pub(super) fn append(&self, entries: &[SavedLookup], now: u64) -> io::Result<()> {
        let [earlier, current] = &self.0;
        let mut file = File::options()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(current)?;
        // The line before may be incomplete.
        file.write_all(&[b"\n", &serde_json::to_vec(&(now, entries))?[..]].concat())?;
        match file.metadata()?.len() {
            ..MAX_SIZE => Ok(()),
            _ => fs::rename(current, earlier),
        }
    }

    /// The entries that were learned at this time or later.
    pub(super) fn since(&self, time: u64) -> Vec<SavedLookup> {
        let files = self
            .0
            .each_ref()
            .map(|path| named_file::read_optional(path));
        let lines = files
            .iter()
            .flat_map(|file| file.split(|byte| *byte == b'\n'));
        let lines = lines.filter_map(|line| serde_json::from_slice::<(u64, Vec<_>)>(line).ok());
        lines
            .filter(|(at, _)| *at >= time)
            .flat_map(|(_, entries)| entries)
            .collect()
    }
}
