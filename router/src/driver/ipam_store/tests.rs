//! Committed changes survive any crash, and damaged files are refused.

use std::assert_matches;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use proptest::prelude::*;
use redb::{BackendError, StorageBackend};

use super::*;
use crate::state::small_disk::on_small_disk;

fn name(text: &str) -> PeerName {
    text.parse().unwrap()
}

fn range() -> Universe {
    Universe::new("10.32.0.0/12".parse().unwrap()).unwrap()
}

fn ring() -> Ring {
    let mut ring = Ring::owned(range(), name("a"));
    let (_, upper) = range().range().halves().unwrap();
    ring.give(upper, &name("a"), &name("b")).unwrap();
    ring
}

fn open(dir: &Path) -> Result<(Store, Stored), StoreError> {
    Store::create(dir, &name("a"), range())?;
    Store::open(dir)
}

fn used(host: u8, container: u32) -> Write {
    Write::Used(Allocation {
        key: AllocationKey::new(format!("c{container}"), "eth0").unwrap(),
        address: IpNet::new([10, 32, 0, host].into(), 12).unwrap(),
    })
}

fn released(host: u8, at: u64) -> Write {
    Write::Released {
        address: [10, 32, 0, host].into(),
        reusable_unix_ms: at,
    }
}

/// The content of a file after these batches.
fn expected<'a>(batches: impl IntoIterator<Item = &'a Vec<Write>>) -> Stored {
    let mut state = Stored {
        node: name("a"),
        ring: Ring::undecided(range()),
        agent: Vec::new(),
        allocations: Vec::new(),
        released: Vec::new(),
    };
    let mut used = BTreeMap::new();
    let mut released = BTreeMap::new();
    for write in batches.into_iter().flatten() {
        match write {
            Write::Used(allocation) => {
                released.remove(&allocation.address.addr());
                used.insert(allocation.address.addr(), allocation.clone());
            }
            Write::Released {
                address,
                reusable_unix_ms,
            } => {
                used.remove(address);
                released.insert(*address, *reusable_unix_ms);
            }
            Write::Reusable { address } => {
                released.remove(address);
            }
            Write::Ring(ring, agent) => {
                (state.ring, state.agent) = (ring.clone(), agent.clone());
            }
        }
    }
    state.allocations = used.into_values().collect();
    state.released = released.into_iter().collect();
    state
}

fn any_batches() -> impl Strategy<Value = Vec<Vec<Write>>> {
    let write = prop_oneof![
        4 => (0u8..20, 0u32..9).prop_map(|(host, container)| used(host, container)),
        3 => (0u8..20, 0u64..9).prop_map(|(host, at)| released(host, at)),
        1 => (0u8..20).prop_map(|host| Write::Reusable { address: [10, 32, 0, host].into() }),
        1 => Just(Write::Ring(ring(), vec![7])),
    ];
    prop::collection::vec(prop::collection::vec(write, 1..6), 1..6)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    /// Also if the file is opened again after each batch.
    #[test]
    fn committed_batches_are_read_back(batches in any_batches(), reopen: bool) {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, stored) = open(dir.path()).unwrap();
        prop_assert_eq!(stored, expected([]));
        for (i, batch) in batches.iter().enumerate() {
            store.commit(batch).unwrap();
            if reopen {
                drop(store);
                let stored;
                (store, stored) = open(dir.path()).unwrap();
                prop_assert_eq!(stored, expected(&batches[..=i]));
            }
        }
        drop(store);
        prop_assert_eq!(open(dir.path()).unwrap().1, expected(&batches));
    }
}

/// An IPv6 address stays distinct from an IPv4 address with the same number.
#[test]
fn both_families_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).unwrap();
    let v6: IpAddr = "::a20:1".parse().unwrap();
    let key = AllocationKey::new("c9", "eth0").unwrap();
    let address = IpNet::new(v6, 64).unwrap();
    store
        .commit(&[used(1, 1), Write::Used(Allocation { key, address })])
        .unwrap();
    store
        .commit(&[Write::Released {
            address: v6,
            reusable_unix_ms: 7,
        }])
        .unwrap();
    drop(store);
    let stored = open(dir.path()).unwrap().1;
    assert_eq!(stored.allocations.len(), 1);
    assert_eq!(stored.released, [(v6, 7)]);
}

#[test]
fn reset_starts_over() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).unwrap();
    store
        .commit(&[used(1, 1), released(2, 9), Write::Ring(ring(), vec![7])])
        .unwrap();
    let other = Universe::new("10.64.0.0/16".parse().unwrap()).unwrap();
    store.reset(&name("z"), other).unwrap();
    drop(store);
    // The name and range apply only to a new file.
    let stored = open(dir.path()).unwrap().1;
    assert_eq!(
        (stored.node, stored.ring),
        (name("z"), Ring::undecided(other))
    );
    assert!(stored.allocations.is_empty() && stored.released.is_empty());
}

#[test]
fn second_process_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).unwrap();
    let error = open(dir.path()).unwrap_err();
    let text = error.to_string();
    assert_matches!(error, StoreError::InUse { .. }, "{text}");
    assert!(
        text.contains("ipam.redb") && text.contains("--state-dir"),
        "{text}"
    );
    drop(store);
    open(dir.path()).unwrap();
}

#[test]
fn missing_directory_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let error = open(&dir.path().join("nowhere")).unwrap_err();
    assert_matches!(error, StoreError::Io { .. }, "{error}");
    assert!(error.to_string().contains("nowhere/ipam.redb"), "{error}");
}

#[test]
fn draft_of_a_crashed_start_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("ipam.redb.new"), "half").unwrap();
    open(dir.path()).unwrap();
    assert!(!dir.path().join("ipam.redb.new").exists());
}

#[test]
fn newer_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path()).unwrap();
    let transaction = store.database.begin_write().unwrap();
    let format = 2u32.to_be_bytes();
    transaction
        .open_table(META)
        .unwrap()
        .insert("format", format.as_slice())
        .unwrap();
    transaction.commit().unwrap();
    drop(store);
    let error = open(dir.path()).unwrap_err();
    assert_matches!(error, StoreError::Format { .. }, "{error}");
    assert!(
        error
            .to_string()
            .contains("has format 2, but this release of weft supports 1"),
        "{error}"
    );
}

#[test]
fn invalid_file_is_refused_and_kept() {
    for content in [
        &b""[..],
        b"\0",
        b"not a database",
        &[0; 4096],
        &[0xff; 100_000],
    ] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        fs::write(&path, content).unwrap();
        let error = open(dir.path()).unwrap_err();
        let text = error.to_string();
        assert_matches!(error, StoreError::Damaged { .. }, "{text}");
        assert!(
            text.contains("ipam.redb") && text.contains("restart the router"),
            "{text}"
        );
        assert_eq!(fs::read(&path).unwrap(), content, "it was overwritten");
    }
}

/// A file with some history: tables with more than one page, and pages that were freed and reused.
fn busy_file(dir: &Path) -> Stored {
    let (store, _) = open(dir).unwrap();
    store.commit(&[Write::Ring(ring(), vec![7])]).unwrap();
    for i in 0..40u8 {
        let batch: Vec<Write> = (0..6).map(|j| used(i * 6 + j, u32::from(i))).collect();
        store.commit(&batch).unwrap();
        store.commit(&[released(i * 3, i.into())]).unwrap();
    }
    drop(store);
    open(dir).unwrap().1
}

/// Opening a damaged file either fails or returns exactly what was written.
#[test]
#[ignore = "slow: .ci/full"]
fn damaged_file_is_refused_or_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let stored = busy_file(dir.path());
    let path = dir.path().join(FILE);
    let good = fs::read(&path).unwrap();
    let mut noticed = 0;
    // A prime step reaches most pages, each at a different offset.
    const STEP: usize = 1009;
    for at in (0..good.len()).step_by(STEP) {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        fs::write(&path, &bad).unwrap();
        match open(dir.path()) {
            Ok((_, read)) => assert_eq!(read, stored, "byte {at} was damaged unnoticed"),
            Err(error) => {
                assert!(error.to_string().contains("ipam.redb"), "{error}");
                noticed += 1;
            }
        }
    }
    assert!(
        noticed > 10,
        "of {} damaged files, {noticed} were noticed",
        good.len() / STEP
    );
    for length in (0..good.len()).step_by(good.len() / 30) {
        fs::write(&path, &good[..length]).unwrap();
        match open(dir.path()) {
            Ok((_, read)) => assert_eq!(read, stored, "cut at {length}"),
            Err(error) => assert_matches!(error, StoreError::Damaged { .. }, "{length}: {error}"),
        }
    }
}

/// A disk that keeps unsynced writes apart, and fails at a chosen operation.
#[derive(Debug, Clone, Default)]
struct FaultyDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    /// What a reader sees.
    view: Vec<u8>,
    /// What survives a power loss for certain.
    durable: Vec<u8>,
    /// Operations since the last sync.
    pending: Vec<Operation>,
    operations: usize,
    dies_at: Option<usize>,
}

#[derive(Debug)]
enum Operation {
    Write(usize, Vec<u8>),
    SetLen(usize),
}

impl FaultyDisk {
    fn of(image: Vec<u8>, dies_at: Option<usize>) -> Self {
        let durable = image.clone();
        Self(Arc::new(Mutex::new(DiskState {
            view: image,
            durable,
            dies_at,
            ..Default::default()
        })))
    }

    #[expect(clippy::unwrap_in_result, reason = "a poisoned lock is a failed test")]
    fn counted(&self) -> io::Result<std::sync::MutexGuard<'_, DiskState>> {
        let mut state = self.0.lock().unwrap();
        state.operations += 1;
        if state.dies_at.is_some_and(|at| state.operations > at) {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        Ok(state)
    }

    /// The disk's content after a power loss. Of the unsynced writes, some survive, some do not,
    /// and some do in part. `seed` selects which.
    fn after_power_loss(&self, seed: u64) -> Vec<u8> {
        let state = self.0.lock().unwrap();
        let mut image = state.durable.clone();
        let mut random = seed;
        for operation in &state.pending {
            // A step of Knuth's MMIX generator.
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let keep = (random >> 33) % 4;
            match operation {
                Operation::SetLen(length) if keep > 0 => image.resize(*length, 0),
                Operation::Write(at, data) if keep > 0 => {
                    // Sectors are written atomically, several sectors are not.
                    let whole = if keep == 1 {
                        data.len() / 2 / 512 * 512
                    } else {
                        data.len()
                    };
                    if image.len() < at + whole {
                        image.resize(at + whole, 0);
                    }
                    image[*at..at + whole].copy_from_slice(&data[..whole]);
                }
                _ => {}
            }
        }
        image
    }
}

#[expect(clippy::unwrap_in_result, reason = "the test injects these faults")]
impl StorageBackend for FaultyDisk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().unwrap().view.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.0.lock().unwrap();
        let from = usize::try_from(offset).unwrap();
        let bytes = state.view.get(from..from + out.len());
        out.copy_from_slice(bytes.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut state = self.counted()?;
        let len = usize::try_from(len).unwrap();
        state.view.resize(len, 0);
        state.pending.push(Operation::SetLen(len));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.counted()?;
        state.durable = state.view.clone();
        state.pending.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.counted()?;
        let at = usize::try_from(offset).unwrap();
        if state.view.len() < at + data.len() {
            state.view.resize(at + data.len(), 0);
        }
        state.view[at..at + data.len()].copy_from_slice(data);
        state.pending.push(Operation::Write(at, data.to_vec()));
        Ok(())
    }
}

/// Simulates a power loss or a full disk at each operation. Everything acknowledged survives, and
/// the current batch survives completely or not at all.
#[test]
#[ignore = "slow: .ci/full"]
fn acknowledged_batches_survive_any_crash() {
    let fresh = {
        let disk = FaultyDisk::default();
        let database = builder().create_with_backend(disk.clone()).unwrap();
        write_empty(&database, &name("a"), range()).unwrap();
        drop(database);
        disk.after_power_loss(0)
    };
    let batches: Vec<Vec<Write>> = (0..12u8)
        .map(|i| {
            vec![
                used(i, i.into()),
                released(i / 2, 5),
                used(i + 100, 7),
                Write::Ring(ring(), vec![7]),
            ]
        })
        .collect();
    let states: Vec<Stored> = (0..=batches.len())
        .map(|n| expected(&batches[..n]))
        .collect();
    let mut dies_at = 0;
    loop {
        let disk = FaultyDisk::of(fresh.clone(), Some(dies_at));
        let mut acknowledged = 0;
        if let Ok(database) = builder().create_with_backend(disk.clone()) {
            for batch in &batches {
                if write(&database, batch).is_err() {
                    break;
                }
                acknowledged += 1;
            }
        }
        let mut images: Vec<Vec<u8>> = (0..8).map(|seed| disk.after_power_loss(seed)).collect();
        // After kill -9 or on a full disk, all written data is visible.
        images.push(disk.0.lock().unwrap().view.clone());
        for image in images {
            let database = builder()
                .create_with_backend(FaultyDisk::of(image, None))
                .unwrap();
            let read = read(&database).unwrap();
            let whole = read == states[acknowledged]
                || states
                    .get(acknowledged + 1)
                    .is_some_and(|next| read == *next);
            assert!(
                whole,
                "died at operation {dies_at} after {acknowledged} batches: {read:?}"
            );
        }
        if acknowledged == batches.len() {
            break;
        }
        dies_at += 1;
    }
    assert!(
        dies_at > 2 * batches.len(),
        "a batch takes at least a write and a sync"
    );
}

/// Uses a small tmpfs in its own mount namespace.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn full_disk_loses_nothing() {
    on_small_disk("3m", |path| {
        let (mut store, _) = open(path).unwrap();
        fs::write(path.join("ballast"), vec![0; 512 << 10]).unwrap();
        let mut acknowledged = Vec::new();
        let batch = |i: u32| -> Vec<Write> {
            (0..200)
                .map(|j| {
                    let key = AllocationKey::new(format!("{:0>200}", i * 200 + j), "eth0").unwrap();
                    let host = Family::V4.address(u128::from(0x0a20_0000 + i * 200 + j));
                    Write::Used(Allocation {
                        key,
                        address: IpNet::new(host, 12).unwrap(),
                    })
                })
                .collect()
        };
        let mut failures = 0;
        for i in 0..100 {
            match store.commit(&batch(i)) {
                Ok(()) => acknowledged.push(batch(i)),
                Err(error) => {
                    failures += 1;
                    assert_matches!(error, StoreError::Full { .. }, "{error}");
                    assert!(error.to_string().contains("free some"), "{error}");
                    drop(store);
                    let stored;
                    (store, stored) = open(path).expect("a full disk can still be read");
                    assert_eq!(stored.allocations, expected(&acknowledged).allocations);
                    // With free space, the store works again.
                    if failures == 1 {
                        fs::remove_file(path.join("ballast")).unwrap();
                    }
                }
            }
        }
        assert!(
            failures > 1 && acknowledged.len() > 2,
            "{failures}, {}",
            acknowledged.len()
        );
    });
}
