//! The store of the address pool: `ipam.redb` in the state directory.
//!
//! One redb file holds the ring, the addresses in use and those held down. A commit is one
//! transaction and one `fdatasync`. When `Store::commit` returns, the batch survives `kill -9` and
//! power loss. If it fails, none of the batch counts, and the store has to be opened again.
//!
//! redb checksums every page. Opening reads all of them, so damage is found at the start, not when
//! an address is allocated twice.

mod error;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use hostnet::errors::ResultExt as _;
use ipam::{Allocation, AllocationKey, Family, Ring, Universe};
use ipnet::IpNet;
use node::addresses::{Stored, Write};
use redb::{Builder, Database, ReadableDatabase, ReadableTable, TableDefinition};
use wire::PeerName;

use self::error::Failure;
pub use self::error::StoreError;

/// The file's name in the state directory.
pub(crate) const FILE: &str = "ipam.redb";

/// Whether the directory has a store.
pub fn exists(state_dir: &Path) -> bool {
    state_dir.join(FILE).exists()
}

/// Increased when older releases could no longer read the file.
const FORMAT: u32 = 1;

/// redb's page cache. The state of a node is smaller: a few hundred addresses take far less than 1
/// MB, and 100,000 take about 15 MB.
const CACHE: usize = 4 << 20;

/// `format` (u32, big-endian), `node`, `range` (both text), `ring` ([`Ring::encode`]),
/// `agent` ([`ipam::Agent::state`]).
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

/// Family (4 or 6) and address to container id, interface name, prefix length.
const USED: TableDefinition<'_, (u8, u128), (&str, &str, u8)> = TableDefinition::new("used");

/// Family and address to the time when it may be used again, in milliseconds since 1970-01-01 UTC.
const RELEASED: TableDefinition<'_, (u8, u128), u64> = TableDefinition::new("released");

/// An open store. The file is locked until it is dropped.
pub(crate) struct Store {
    database: Database,
    path: PathBuf,
    /// Device and inode of the open file.
    file: (u64, u64),
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl Store {
    /// Creates an empty store for `node` and `range`, with an undecided ring, if there is none.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub(crate) fn create(
        state_dir: &Path,
        node: &PeerName,
        range: Universe,
    ) -> Result<(), StoreError> {
        let path = state_dir.join(FILE);
        let fail = |refusal: Failure| refusal.at(&path);
        if path.try_exists().map_err(|error| fail(error.into()))? {
            return Ok(());
        }
        create(&path, node, range, &[]).map_err(fail)
    }

    /// Opens the store of a state directory and reads it.
    ///
    /// # Errors
    /// See [`StoreError`]. An existing file is never replaced or truncated.
    pub(crate) fn open(state_dir: &Path) -> Result<(Self, Stored), StoreError> {
        let path = state_dir.join(FILE);
        let fail = |refusal: Failure| refusal.at(&path);
        let file = place(&path).map_err(|error| fail(error.into()))?;
        // redb may panic on a damaged file. That counts as an error.
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let mut database = builder().open(&path)?;
            database.check_integrity()?;
            let stored = read(&database)?;
            Ok((database, stored))
        }));
        let opened = opened.unwrap_or_else(|_| Err(Failure::damaged("reading it failed")));
        let (database, stored) = opened.map_err(fail)?;
        let store = Self {
            database,
            path,
            file,
        };
        Ok((store, stored))
    }

    /// The file's path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the path still leads to the open file, which somebody may have deleted or replaced.
    pub(crate) fn is_at_its_path(&self) -> bool {
        place(&self.path).is_ok_and(|file| file == self.file)
    }

    /// Writes the content of the open file to its path again. The new file has to be opened.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub(crate) fn restore(&self) -> Result<(), StoreError> {
        let written = || -> Result<(), Failure> {
            let stored = read(&self.database)?;
            let used = stored.allocations.into_iter().map(Write::Used);
            let released = stored.released.into_iter();
            let released = released.map(|(address, reusable_unix_ms)| Write::Released {
                address,
                reusable_unix_ms,
            });
            let range = stored.ring.universe();
            let ring = Write::Ring(stored.ring, stored.agent);
            let writes: Vec<_> = used.chain(released).chain([ring]).collect();
            if let Some(dir) = self.path.parent() {
                fs::create_dir_all(dir)?;
            }
            create(&self.path, &stored.node, range, &writes)
        };
        written().map_err(|refusal| refusal.at(&self.path))
    }

    /// Writes a batch atomically, and waits until it is on disk.
    ///
    /// # Errors
    /// After an error, drop the store and open it again.
    pub(crate) fn commit(&self, writes: &[Write]) -> Result<(), StoreError> {
        write(&self.database, writes).map_err(|refusal| refusal.at(&self.path))
    }

    /// Replaces the content with an empty state for this node and range. Only for a state without
    /// addresses of containers.
    ///
    /// # Errors
    /// See [`commit`](Self::commit).
    pub(crate) fn reset(&self, node: &PeerName, range: Universe) -> Result<(), StoreError> {
        write_empty(&self.database, node, range).map_err(|refusal| refusal.at(&self.path))
    }
}

/// Device and inode of a file.
fn place(path: &Path) -> std::io::Result<(u64, u64)> {
    let file = fs::metadata(path)?;
    Ok((file.dev(), file.ino()))
}

fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE);
    builder
}

/// Creates the file under a temporary name first, so that a file with the final name is always
/// complete.
fn create(path: &Path, node: &PeerName, range: Universe, writes: &[Write]) -> Result<(), Failure> {
    let draft = path.with_extension("redb.new");
    match fs::remove_file(&draft) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
        // Removes the draft of a crashed start, if there is one.
        _ => {}
    }
    let written = builder()
        .create(&draft)
        .map_err(Failure::from)
        .and_then(|database| {
            write_empty(&database, node, range)?;
            if !writes.is_empty() {
                write(&database, writes)?;
            }
            drop(database);
            fs::rename(&draft, path)?;
            // The name is durable only after a sync of its directory.
            if let Some(dir) = path.parent() {
                File::open(dir)?.sync_all()?;
            }
            Ok(())
        });
    if written.is_err() {
        // The draft is incomplete, and on a full disk it takes space.
        fs::remove_file(&draft).ignore("the first error is returned");
    }
    written
}

fn write_empty(database: &Database, node: &PeerName, range: Universe) -> Result<(), Failure> {
    let transaction = database.begin_write()?;
    transaction.delete_table(USED)?;
    transaction.delete_table(RELEASED)?;
    transaction.open_table(USED)?;
    transaction.open_table(RELEASED)?;
    {
        let mut meta = transaction.open_table(META)?;
        meta.insert("format", FORMAT.to_be_bytes().as_slice())?;
        meta.insert("node", node.as_str().as_bytes())?;
        meta.insert("range", range.to_string().as_bytes())?;
        meta.insert("ring", Ring::undecided(range).encode().as_slice())?;
        meta.insert("agent", [].as_slice())?;
    }
    transaction.commit()?;
    Ok(())
}

fn write(database: &Database, writes: &[Write]) -> Result<(), Failure> {
    let transaction = database.begin_write()?;
    {
        let mut used = transaction.open_table(USED)?;
        let mut released = transaction.open_table(RELEASED)?;
        for write in writes {
            match write {
                Write::Used(Allocation { key, address }) => {
                    let at = cell(address.addr());
                    released.remove(at)?;
                    let value = (key.container_id(), key.ifname(), address.prefix_len());
                    used.insert(at, value)?;
                }
                Write::Released {
                    address,
                    reusable_unix_ms,
                } => {
                    used.remove(cell(*address))?;
                    released.insert(cell(*address), reusable_unix_ms)?;
                }
                Write::Reusable { address } => {
                    released.remove(cell(*address))?;
                }
                Write::Ring(ring, agent) => {
                    let mut meta = transaction.open_table(META)?;
                    meta.insert("ring", ring.encode().as_slice())?;
                    meta.insert("agent", agent.as_slice())?;
                }
            }
        }
    }
    transaction.commit()?;
    Ok(())
}

fn read(database: &Database) -> Result<Stored, Failure> {
    let transaction = database.begin_read()?;
    let meta = transaction.open_table(META)?;
    let field = |name: &str| -> Result<Vec<u8>, Failure> {
        match meta.get(name)? {
            Some(value) => Ok(value.value().to_vec()),
            None => Err(Failure::damaged(format!("{name} is missing"))),
        }
    };
    let format = field("format")?;
    let Ok(format) = <[u8; 4]>::try_from(format).map(u32::from_be_bytes) else {
        return Err(Failure::damaged("the format is not a number"));
    };
    if format != FORMAT {
        return Err(Failure::Format {
            found: format,
            known: FORMAT,
        });
    }
    let node = parsed("node", field("node")?)?;
    let net: IpNet = parsed("range", field("range")?)?;
    let range = Universe::new(net).map_err(Failure::damaged)?;
    let ring = Ring::decode(&field("ring")?).map_err(Failure::damaged)?;
    if ring.universe() != range {
        let theirs = ring.universe();
        return Err(Failure::damaged(format!(
            "the range is {range}, but the ring's is {theirs}"
        )));
    }
    let agent = field("agent")?;
    let mut allocations = Vec::new();
    for entry in transaction.open_table(USED)?.iter()? {
        let (at, value) = entry?;
        let (container_id, ifname, prefix_len) = value.value();
        let key = AllocationKey::new(container_id, ifname).map_err(Failure::damaged)?;
        let address = IpNet::new(address(at.value())?, prefix_len).map_err(Failure::damaged)?;
        allocations.push(Allocation { key, address });
    }
    let mut released = Vec::new();
    for entry in transaction.open_table(RELEASED)?.iter()? {
        let (at, reusable_unix_ms) = entry?;
        released.push((address(at.value())?, reusable_unix_ms.value()));
    }
    Ok(Stored {
        node,
        ring,
        agent,
        allocations,
        released,
    })
}

fn parsed<T>(name: &str, bytes: Vec<u8>) -> Result<T, Failure>
where
    T: std::str::FromStr<Err: std::fmt::Display>,
{
    let text = String::from_utf8(bytes).map_err(Failure::damaged)?;
    text.parse()
        .map_err(|error| Failure::damaged(format!("{name}: {error}")))
}

/// An address as a key of the tables.
fn cell(address: IpAddr) -> (u8, u128) {
    match address {
        IpAddr::V4(v4) => (4, v4.to_bits().into()),
        IpAddr::V6(v6) => (6, v6.to_bits()),
    }
}

fn address((family, number): (u8, u128)) -> Result<IpAddr, Failure> {
    match (family, u32::try_from(number)) {
        (4, Ok(_)) => Ok(Family::V4.address(number)),
        (6, _) => Ok(Family::V6.address(number)),
        _ => Err(Failure::damaged(format!(
            "address {number:#x} of family {family}"
        ))),
    }
}
