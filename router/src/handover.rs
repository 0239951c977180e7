//! What outlives a router, so that the next one forwards frames before it has started
//! (docs/internals/handover.md).
//!
//! The supervisor holds a *kit* of descriptors: the [`Vault`] with the keys, the [`NoteFile`] with
//! the links, and the data path's TAP queues and sockets. [`Message`]s pass it between processes.

mod message;
pub mod namespaces;
mod notes;
mod signs;
mod sockets;
pub(crate) mod vault;

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use anyhow::Context as _;
use control::Ranges;
use hostnet::errors::ResultExt as _;
use ring::digest::{SHA256, digest};

use crate::settings::{Settings, last_ranges};
use crate::state::identity::hex;
pub use message::{Message, Supervisor, socket_path};
pub use notes::{NoteFile, Notes, Owner};
pub(crate) use signs::{Signs, VMCLOCK_INTERVAL, vmclock};
pub use sockets::{HeldSockets, Labelled};
pub use vault::Vault;

/// The layout of kit, notes and vault. Routers of different formats start cold.
const FORMAT: u32 = 2;

/// One message carries 253 descriptors. A kit has two, and three for each queue, including the
/// express worker's.
pub const MOST_QUEUES: usize = 82;

/// The settings that decide how frames are sent and who may read them.
const DECISIVE: [&str; 21] = [
    "allow_identity",
    "bridge",
    "datapath",
    "encryption",
    "kubernetes",
    "listen",
    "mtu",
    "name",
    "offloads",
    "password_file",
    "password_secret",
    "password_transition",
    "queues",
    "range",
    "sleeve_port",
    "state_dir",
    "tap",
    "trusted_subnets",
    "vni",
    "vtep",
    "vxlan_port",
];

/// What two routers must have in common for a handover: one line for each setting. `password` is
/// that of the environment.
pub fn terms(settings: &Settings, password: Option<&str>) -> Vec<String> {
    let mut all: toml::Table = settings.to_toml().parse().unwrap_or_default();
    // The cluster's range is known only after the handover.
    if let Some(open) = all
        .get_mut("range")
        .filter(|range| range.as_str() == Some(""))
    {
        *open = last_ranges(settings)
            .unwrap_or(settings.ranges)
            .to_string()
            .into();
    }
    let line = |key| Some(format!("{key} {}", all.get(key)?));
    let hash = |text: &str| hex(digest(&SHA256, text.as_bytes()).as_ref());
    let password = password.map(|text| format!("password {}", hash(text)));
    let lines = DECISIVE.into_iter().filter_map(line).chain(password);
    lines.chain([format!("format {FORMAT}")]).collect()
}

/// Puts the range that the cluster has chosen into the terms.
pub fn set_range(terms: &mut [String], ranges: Ranges) {
    // `dual` stays as it is written.
    let is_cidr = |line: &&mut String| line.starts_with("range ") && line.contains('/');
    if let Some(line) = terms.iter_mut().find(is_cidr) {
        *line = format!("range \"{ranges}\"");
    }
}

/// The first setting that differs.
fn difference(last: &[String], terms: &[String]) -> Option<String> {
    let differs = |line: &&String| !terms.contains(line) || !last.contains(line);
    let line = terms.iter().chain(last).find(differs)?;
    line.split(' ').next().map(str::to_owned)
}

/// The memory of a kit.
#[derive(Debug, Clone)]
pub struct Kit {
    /// The keys.
    pub vault: Vault,
    /// The links.
    pub notes: NoteFile,
}

impl Kit {
    /// A kit without keys and notes.
    ///
    /// # Errors
    /// The kernel refuses the memory.
    pub fn create() -> std::io::Result<Self> {
        Ok(Self {
            vault: Vault::create()?,
            notes: NoteFile::create()?,
        })
    }

    /// Takes the last router's kit. Returns its notes, and the descriptors of its data path.
    ///
    /// # Errors
    /// It does not fit this router, and why.
    pub fn open(
        kit: Vec<OwnedFd>,
        terms: &[String],
    ) -> anyhow::Result<(Self, Notes, Vec<OwnedFd>)> {
        let mut kit = kit.into_iter();
        let (vault, notes) = kit.next().zip(kit.next()).context("it is incomplete")?;
        let file = NoteFile::from(notes);
        let notes = file.read().context("cannot read its links")?;
        if let Some(key) = difference(&notes.owner.terms, terms) {
            anyhow::bail!("its {key} was different");
        }
        let vault = Vault::open(vault).context("cannot take its keys")?;
        let now = Signs::now(vmclock().as_ref());
        if notes.owner.has_password && !vault.signs().are_like(now) {
            vault.take_all().iter().for_each(|key| key.record.retire());
            anyhow::bail!("this machine may have been restored from a snapshot");
        }
        vault.set_signs(now);
        Ok((Self { vault, notes: file }, notes, kit.collect()))
    }

    /// The setting for which [`Self::open`] would refuse this kit, if there is one.
    pub fn changed(kit: &[OwnedFd], terms: &[String]) -> Option<String> {
        let notes = NoteFile::from(
            kit.get(1)?
                .try_clone()
                .or_warn("cannot read the last router's notes")?,
        )
        .read()
        .or_warn("cannot read the last router's notes")?;
        difference(&notes.owner.terms, terms)
    }

    /// Returns the sign of a restore from a snapshot, if there is one within `limit`.
    pub fn await_restore(&self, limit: Duration) -> Option<&'static str> {
        let vmclock = vmclock();
        (0..limit.as_millis() / VMCLOCK_INTERVAL.as_millis()).find_map(|_| {
            std::thread::sleep(VMCLOCK_INTERVAL);
            self.vault.signs().restored(Signs::now(vmclock.as_ref()))
        })
    }

    /// All descriptors, with those of the data path.
    pub fn descriptors<'a>(&'a self, of_data_path: &[BorrowedFd<'a>]) -> Vec<BorrowedFd<'a>> {
        [&[self.vault.as_fd(), self.notes.as_fd()], of_data_path].concat()
    }
}

#[cfg(test)]
pub(crate) mod tests;
