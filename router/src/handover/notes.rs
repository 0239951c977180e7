//! The links of a router, in memory that outlives it.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::{Deserialize, Serialize};
use wire::{Link, LinkKey, Mac, PeerId};

/// Whose data path it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// See [`terms`](super::terms).
    pub terms: Vec<String>,
    /// The node.
    pub id: PeerId,
    /// Its public key.
    pub public: [u8; 32],
    /// Whether it has a password.
    pub has_password: bool,
}

/// What the next router needs to know of the data path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notes {
    /// Whose it is.
    pub owner: Owner,
    /// The offloads of its TAP.
    pub tap_flags: u32,
    /// Its links.
    pub links: Vec<Link>,
    /// The MAC addresses behind them. After a crash, they are learned again.
    pub macs: Vec<(Mac, LinkKey)>,
}

/// A checksum, and the notes as JSON.
#[derive(Debug, Clone)]
pub struct NoteFile(Arc<File>);

impl NoteFile {
    pub(super) fn create() -> io::Result<Self> {
        Ok(memfd_create(c"links", MFdFlags::MFD_CLOEXEC)?.into())
    }

    /// Replaces the notes. If the process dies meanwhile, they cannot be read.
    ///
    /// # Errors
    /// There is no memory.
    pub fn write(&self, notes: &Notes) -> io::Result<()> {
        let mut text = serde_json::to_vec(notes)?;
        // Spaces overwrite longer notes, so that one call does it.
        let old = usize::try_from(self.0.metadata()?.len()).unwrap_or_default();
        text.resize(text.len().max(old.saturating_sub(SHA256_OUTPUT_LEN)), b' ');
        let whole = [digest(&SHA256, &text).as_ref(), &text].concat();
        self.0.write_all_at(&whole, 0)
    }

    pub(super) fn read(&self) -> anyhow::Result<Notes> {
        let mut whole = vec![0; self.0.metadata()?.len().try_into()?];
        self.0.read_exact_at(&mut whole, 0)?;
        let parts = whole.split_at_checked(SHA256_OUTPUT_LEN);
        let (sum, text) = parts.context("there are none")?;
        let is_whole = digest(&SHA256, text).as_ref() == sum;
        ensure!(is_whole, "it ended while it wrote them");
        serde_json::from_slice(text).context("they have another format")
    }
}

impl From<OwnedFd> for NoteFile {
    fn from(file: OwnedFd) -> Self {
        Self(Arc::new(file.into()))
    }
}

impl AsFd for NoteFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
