//! The keys of the sessions with their counters and replay windows, in memory that outlives a router.
//!
//! No nonce is used twice (I4), because a key's counter is never copied or reset:
//!
//! - Workers count in the key's record itself, before they seal.
//! - A record is valid from after its counter is 0 and its key complete, until the key is retired.
//! - A retired record serves another key only after the last worker has dropped the old one.
//! - One process at a time has the vault.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use fastpath::{KeyState, OpenKey, SealKey};
use hostnet::sharing::Words;
use mesh::noise::{CipherChoice, DirectionKey, SessionTiming};
use wire::PeerId;

use super::{Signs, vmclock};
use crate::shared::Shared;
use crate::shared::clock::since_boot;

/// Four keys for each of 8,192 peers. Only records that were used take memory.
const RECORDS: usize = 4 * 8192;

/// Words before the records: how many were ever used, and the [`Signs`].
const HEADER: usize = 8;
const USED: usize = 0;
const BOOT: usize = 1;
const MARKER: usize = 2;

/// Words of a record. The key's state begins on a cache line of its own.
const RECORD: usize = STATE + OpenKey::WORDS;
/// A [`Use`], or 0 if the record is not valid.
const USE: usize = 0;
const PEER: usize = 1;
/// The epoch, and the flags below.
const TERMS: usize = 2;
/// Nanoseconds since the boot.
const MADE: usize = 3;
const KEY: usize = 4;
const STATE: usize = 8;
const AES: u64 = 1 << 16;
const AGGREGATES: u64 = 1 << 17;
const LANES: u64 = 1 << 18;

/// What a key does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    Seals = 1,
    Opens = 2,
}

/// See the module. Clones share it.
#[derive(Debug, Clone)]
pub struct Vault {
    words: Words,
    /// The records below [`USED`] that no key has.
    free: Shared<Vec<usize>>,
}

/// The place of one key. It stays valid for the next router, unless it is retired.
#[derive(Debug)]
pub(crate) struct Record {
    vault: Vault,
    index: usize,
}

/// A key of the last router.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) peer: PeerId,
    pub(crate) usage: Use,
    pub(crate) key: DirectionKey,
    pub(crate) record: Arc<Record>,
}

impl Vault {
    pub(super) fn create() -> io::Result<Self> {
        let vault = Self::of(Words::create(HEADER + RECORDS * RECORD)?)?;
        vault.set_signs(Signs::now(vmclock().as_ref()));
        Ok(vault)
    }

    pub(super) fn open(file: OwnedFd) -> io::Result<Self> {
        Self::of(Words::open(file)?)
    }

    fn of(words: Words) -> io::Result<Self> {
        if words.get().len() != HEADER + RECORDS * RECORD {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let free = Shared::default();
        Ok(Self { words, free })
    }

    /// The signs since which no key was restored from a snapshot.
    pub(crate) fn signs(&self) -> Signs {
        let header = self.words.get();
        Signs {
            boot: Duration::from_nanos(header[BOOT].load(SeqCst)),
            marker: header[MARKER].load(SeqCst),
        }
    }

    /// Call it only when all keys from before a restore are retired.
    pub(crate) fn set_signs(&self, signs: Signs) {
        let header = self.words.get();
        header[BOOT].store(nanos(signs.boot), SeqCst);
        header[MARKER].store(signs.marker, SeqCst);
    }

    /// The keys that the last router has left, newest first. Call it once, before any is stored.
    pub(crate) fn take_all(&self) -> Vec<Found> {
        let oldest = nanos(since_boot().saturating_sub(SessionTiming::default().open));
        let records = (0..self.used()).map(|index| self.record(index));
        let mut found: Vec<_> = records.filter_map(|record| record.found(oldest)).collect();
        found.sort_by_key(|found| std::cmp::Reverse(found.record.words()[MADE].load(SeqCst)));
        found
    }

    /// Stores a key that has never been used. `None` if the vault is full.
    pub(crate) fn store(
        &self,
        peer: PeerId,
        usage: Use,
        key: &DirectionKey,
    ) -> Option<Arc<Record>> {
        let record = self.record(self.allocate()?);
        let words = record.words();
        let state = match usage {
            Use::Seals => &words[STATE..][..SealKey::WORDS],
            Use::Opens => &words[STATE..],
        };
        state.iter().for_each(|word| word.store(0, SeqCst));
        let aes = if key.cipher == CipherChoice::Aes256Gcm {
            AES
        } else {
            0
        };
        let aggregates = if key.aggregates { AGGREGATES } else { 0 };
        let lanes = if key.lanes { LANES } else { 0 };
        words[TERMS].store(u64::from(key.epoch) | aes | aggregates | lanes, SeqCst);
        words[PEER].store(u64::from_ne_bytes(peer.0), SeqCst);
        words[MADE].store(nanos(since_boot()), SeqCst);
        for (word, bytes) in words[KEY..STATE].iter().zip(key.key.as_chunks().0) {
            word.store(u64::from_ne_bytes(*bytes), SeqCst);
        }
        words[USE].store(usage as u64, SeqCst);
        Some(Arc::new(record))
    }

    fn allocate(&self) -> Option<usize> {
        let mut free = self.free.lock();
        free.pop().or_else(|| {
            let next = Some(self.used()).filter(|used| *used < RECORDS)?;
            self.words.get()[USED].store(next as u64 + 1, SeqCst);
            Some(next)
        })
    }

    fn used(&self) -> usize {
        let used = usize::try_from(self.words.get()[USED].load(SeqCst));
        used.map_or(RECORDS, |used| used.min(RECORDS))
    }

    fn record(&self, index: usize) -> Record {
        let vault = self.clone();
        Record { vault, index }
    }
}

impl AsFd for Vault {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.words.as_fd()
    }
}

impl Record {
    /// The words in which the key counts.
    pub(crate) fn state(self: &Arc<Self>) -> KeyState {
        KeyState::Lent(&self.words()[STATE..], Arc::<Self>::clone(self))
    }

    /// Erases the key, so that no later router uses it. Workers that have it go on counting.
    pub(crate) fn retire(&self) {
        // `USE` comes first.
        self.words()[..STATE]
            .iter()
            .for_each(|word| word.store(0, SeqCst));
    }

    fn found(self, oldest: u64) -> Option<Found> {
        let word = |index: usize| self.words()[index].load(SeqCst);
        let mut uses = [Use::Seals, Use::Opens].into_iter();
        let usage = uses.find(|usage| *usage as u64 == word(USE));
        let Some(usage) = usage.filter(|_| word(MADE) >= oldest) else {
            self.retire();
            return None;
        };
        let [.., high, low] = word(TERMS).to_be_bytes();
        let mut key = DirectionKey {
            epoch: u16::from_be_bytes([high, low]),
            cipher: match word(TERMS) & AES {
                0 => CipherChoice::ChaCha20Poly1305,
                _ => CipherChoice::Aes256Gcm,
            },
            aggregates: word(TERMS) & AGGREGATES != 0,
            lanes: word(TERMS) & LANES != 0,
            key: [0; 32],
        };
        for (index, bytes) in (KEY..).zip(key.key.as_chunks_mut().0) {
            *bytes = word(index).to_ne_bytes();
        }
        let peer = PeerId(word(PEER).to_ne_bytes());
        let record = Arc::new(self);
        Some(Found {
            peer,
            usage,
            key,
            record,
        })
    }

    fn words(&self) -> &'static [AtomicU64] {
        &self.vault.words.get()[HEADER + self.index * RECORD..][..RECORD]
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if self.words()[USE].load(SeqCst) == 0 {
            self.vault.free.lock().push(self.index);
        }
    }
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos().try_into().unwrap_or(u64::MAX)
}
