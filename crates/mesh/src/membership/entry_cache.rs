//! A cache of entries that several meshes in one process share.
//!
//! A simulated cluster of 5,000 nodes has 25 million roster entries, but only 5,000 different ones.
//! A router has a single mesh and does not need this.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::entry::{EncodedEntry, EntryError, Stamp};

/// The newest entries, while any mesh uses them.
#[derive(Debug, Default)]
pub struct EntryCache(Mutex<HashMap<Stamp, Weak<EncodedEntry>>>);

impl EntryCache {
    /// Decodes and checks an entry, or returns the cached one.
    pub(crate) fn read(&self, stamp: Stamp, bytes: &[u8]) -> Result<Arc<EncodedEntry>, EntryError> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = entries.get(&stamp).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| known.bytes() == bytes) {
            return Ok(known);
        }
        let read = EncodedEntry::verify(bytes)?;
        if entries.len() >= entries.capacity() {
            entries.retain(|_, entry| entry.strong_count() > 0);
        }
        entries.insert(stamp, Arc::downgrade(&read));
        Ok(read)
    }
}
