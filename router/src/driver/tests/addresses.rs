//! The address pool with its thread and its file: restarts, crashes, full disks, changed settings.

use std::assert_matches;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use control::{ApiError, ErrorCode, IpamStatus};
use ipam::AllocationKey;
use ipnet::IpNet;
use node::{AddressConfig, RangeStart};

use super::*;
use crate::driver::ipam_store::FILE;
use crate::shared::clock::unix_ms;
use crate::state::small_disk::on_small_disk;

/// Deadline for requests that cannot succeed.
const SHORT: Duration = Duration::from_millis(300);

pub(crate) fn pool() -> AddressConfig {
    AddressConfig {
        start: FIRST,
        hold_down: Duration::from_secs(3600),
        ..AddressConfig::new("a".parse().unwrap(), net("10.32.0.0/12"))
    }
}

/// Starts a range at once.
const FIRST: RangeStart = RangeStart::IfNone { named: true };

fn key(i: usize) -> AllocationKey {
    AllocationKey::new(format!("c{i}"), "eth0").unwrap()
}

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

/// An address of node a's block, which follows from its name.
fn own(i: usize) -> IpNet {
    net(&format!("10.41.121.{i}/12"))
}

/// The status without the counters of sent messages.
async fn status(ipam: &NodeHandle) -> IpamStatus {
    IpamStatus {
        gossip_messages: 0,
        gossip_bytes: 0,
        ..ipam.pool_status().await.unwrap()
    }
}

/// Starts a node and waits for its store.
pub(crate) async fn open(pool: AddressConfig, dir: &Path) -> anyhow::Result<NodeHandle> {
    let config = node::Config {
        addresses: Some(pool),
        unix_ms: unix_ms(),
        ..config(1, &[]).into()
    };
    let bare = start_bare(config, ANY_PORT, dir, None)?;
    let mut tasks = crate::reconcile::tests::Bench::new().tasks;
    tasks.keep(bare.opening.store_check());
    tokio::spawn(async move { tasks.ended().await });
    bare.opening.finish().await?;
    Ok(bare.handle)
}

async fn get(ipam: &NodeHandle, i: usize) -> Result<IpNet, ApiError> {
    ipam.allocate(key(i), None, None, TIMEOUT).await
}

#[tokio::test]
async fn addresses_and_hold_downs_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let ipam = open(pool(), dir.path()).await.unwrap();
    for i in 1..=4 {
        assert_eq!(get(&ipam, i).await.unwrap(), own(i));
    }
    assert_eq!(ipam.release(key(2)).await.unwrap(), [own(2)]);
    assert_eq!(ipam.release(key(2)).await.unwrap(), []);
    let before = status(&ipam).await;
    ipam.close_pool().await.unwrap();
    assert_eq!(get(&ipam, 9).await.unwrap_err().code, ErrorCode::NotReady);

    let ipam = open(pool(), dir.path()).await.unwrap();
    assert_eq!(status(&ipam).await, before);
    assert_eq!(ipam.lookup(key(3)).await.unwrap(), Some(own(3)));
    assert_eq!(ipam.lookup(key(2)).await.unwrap(), None);
    assert_eq!(get(&ipam, 1).await.unwrap(), own(1));
    assert_eq!(
        get(&ipam, 5).await.unwrap(),
        own(5),
        ".2 is still held down"
    );
}

#[tokio::test]
async fn a_hold_down_ends() {
    let dir = tempfile::tempdir().unwrap();
    let hold_down = Duration::from_millis(100);
    let config = AddressConfig {
        hold_down,
        ..pool()
    };
    let ipam = open(config, dir.path()).await.unwrap();
    get(&ipam, 1).await.unwrap();
    ipam.release(key(1)).await.unwrap();
    sleep(hold_down * 2).await;
    assert_eq!(get(&ipam, 2).await.unwrap(), own(1));
    ipam.release(key(2)).await.unwrap();
    ipam.close_pool().await.unwrap();
    sleep(hold_down * 2).await;
    let config = AddressConfig {
        hold_down,
        ..pool()
    };
    let ipam = open(config, dir.path()).await.unwrap();
    assert_eq!(get(&ipam, 3).await.unwrap(), own(1));
}

/// The clock may be far in the past or future, or the setting may be shorter than before. An
/// address is never held for longer than the setting.
#[tokio::test]
async fn a_hold_down_never_grows_over_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let long = Duration::from_secs(365 * 86_400);
    let config = AddressConfig {
        hold_down: long,
        ..pool()
    };
    let ipam = open(config, dir.path()).await.unwrap();
    get(&ipam, 1).await.unwrap();
    ipam.release(key(1)).await.unwrap();
    ipam.close_pool().await.unwrap();
    let hold_down = Duration::from_millis(1);
    let config = AddressConfig {
        hold_down,
        ..pool()
    };
    let ipam = open(config, dir.path()).await.unwrap();
    sleep(hold_down * 20).await;
    assert_eq!(get(&ipam, 2).await.unwrap(), own(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_requests_get_different_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let ipam = open(pool(), dir.path()).await.unwrap();
    let asked: Vec<_> = (0..200)
        .map(|i| {
            let ipam = ipam.clone();
            tokio::spawn(async move { (i, get(&ipam, i).await.unwrap()) })
        })
        .collect();
    let mut given = BTreeSet::new();
    for task in asked {
        let (i, address) = task.await.unwrap();
        given.insert(address);
        assert_eq!(ipam.lookup(key(i)).await.unwrap(), Some(address));
    }
    assert_eq!(given.len(), 200);
    assert_eq!(
        (given.first(), given.last()),
        (Some(&own(1)), Some(&own(200)))
    );
    let before = status(&ipam).await;
    assert_eq!((before.used, before.allocations.len()), (200, 200));
    ipam.close_pool().await.unwrap();
    let ipam = open(pool(), dir.path()).await.unwrap();
    assert_eq!(status(&ipam).await, before);
}

/// A copy of the file at that moment is what kill -9 leaves.
#[tokio::test]
async fn an_answer_survives_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let ipam = open(pool(), dir.path()).await.unwrap();
    for i in 1..20 {
        let address = get(&ipam, i).await.unwrap();
        let after = tempfile::tempdir().unwrap();
        fs::copy(dir.path().join(FILE), after.path().join(FILE)).unwrap();
        let survivor = open(pool(), after.path()).await.unwrap();
        assert_eq!(survivor.lookup(key(i)).await.unwrap(), Some(address));
        let next = get(&survivor, 1000).await.unwrap();
        assert_eq!(next, own(i + 1));
    }
}

#[tokio::test]
async fn status_shows_addresses_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let ipam = open(pool(), dir.path()).await.unwrap();
    get(&ipam, 1).await.unwrap();
    let status = ipam.pool_status().await.unwrap();
    assert!(status.ready && status.reason.is_none(), "{status:?}");
    assert_eq!(status.range, net("10.32.0.0/12"));
    assert_eq!(status.block.as_deref(), Some("10.41.121.0/24"));
    assert_eq!(status.owned.len(), 1);
    assert_eq!(
        (status.owned[0].range.as_str(), status.owned[0].size),
        ("10.32.0.0-10.47.255.255", 1 << 20)
    );
    // The first and last address of the range are never used.
    assert_eq!((status.used, status.free), (1, (1 << 20) - 3));
    let has = &status.allocations[0];
    assert_eq!(
        (has.container_id.as_str(), has.ifname.as_str(), has.address),
        ("c1", "eth0", own(1))
    );
}

#[tokio::test]
async fn errors_on_the_api_socket() {
    let dir = tempfile::tempdir().unwrap();
    let ipam = open(pool(), dir.path()).await.unwrap();
    let claim =
        |i, address: &str| ipam.allocate(key(i), None, Some(address.parse().unwrap()), TIMEOUT);
    claim(1, "10.32.0.7").await.unwrap();
    for (refused, code, remedy) in [
        (
            claim(2, "10.32.0.7").await,
            ErrorCode::Conflict,
            "delete container c1",
        ),
        (
            claim(2, "10.0.0.7").await,
            ErrorCode::BadRequest,
            "10.32.0.0/12",
        ),
    ] {
        let error = refused.unwrap_err();
        assert_eq!(error.code, code, "{error}");
        assert!(error.remedy.contains(remedy), "{error}");
    }
}

/// Also when the driver's queue is full.
#[tokio::test]
async fn unresponsive_pool_is_an_error_at_the_deadline() {
    let ipam = stuck_node();
    for _ in 0..3 {
        let asked = ipam.allocate(key(1), None, None, Duration::from_millis(10));
        let error = asked.await.unwrap_err();
        assert_eq!(error.code, ErrorCode::Deadline);
        assert!(error.message.contains("10ms"), "{error}");
    }
}

#[tokio::test]
async fn without_a_range_no_address_is_allocated() {
    let dir = tempfile::tempdir().unwrap();
    let undecided = || AddressConfig {
        start: RangeStart::Never,
        ..pool()
    };
    let ipam = open(undecided(), dir.path()).await.unwrap();
    // The node counts real time. Its timer has to end before that of the caller.
    tokio::time::pause();
    let (asked, ()) = tokio::join!(ipam.allocate(key(1), None, None, SHORT), async {
        ipam.view().await;
        std::thread::sleep(SHORT);
    });
    tokio::time::resume();
    let error = asked.unwrap_err();
    assert_eq!(error.code, ErrorCode::NotReady);
    let status = ipam.pool_status().await.unwrap();
    assert!(!status.ready && status.reason.unwrap().contains("weft connect HOST"));
    ipam.close_pool().await.unwrap();

    let ipam = open(pool(), dir.path()).await.unwrap();
    get(&ipam, 1).await.unwrap();
    ipam.close_pool().await.unwrap();

    // A range that was started stays.
    let ipam = open(undecided(), dir.path()).await.unwrap();
    assert_eq!(get(&ipam, 2).await.unwrap(), own(2));
}

#[tokio::test]
async fn changed_range_or_name_keeps_existing_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let ipam = open(pool(), dir.path()).await.unwrap();
    let bridge = AllocationKey::new("weft:bridge", "weft").unwrap();
    ipam.allocate(bridge.clone(), None, None, TIMEOUT)
        .await
        .unwrap();
    let address = get(&ipam, 1).await.unwrap();
    ipam.close_pool().await.unwrap();

    let range = net("10.64.0.0/16");
    let other_range = AddressConfig { range, ..pool() };
    let other_name = AddressConfig {
        me: "z".parse().unwrap(),
        ..pool()
    };
    for (config, remedy) in [
        (other_range.clone(), "--range 10.32.0.0/12"),
        (other_name, "--name a"),
    ] {
        let ipam = open(config, dir.path()).await.unwrap();
        let error = get(&ipam, 2).await.unwrap_err();
        assert_eq!(error.code, ErrorCode::NotReady);
        assert!(
            error.message.contains('1') && error.remedy.contains(remedy),
            "{error}"
        );
        let status = ipam.pool_status().await.unwrap();
        assert!(!status.ready && status.reason.unwrap().contains(remedy));
        assert_eq!(
            get(&ipam, 1).await.unwrap(),
            address,
            "existing addresses are served"
        );
        assert_eq!(ipam.lookup(key(1)).await.unwrap(), Some(address));
        ipam.close_pool().await.unwrap();
    }

    let ipam = open(pool(), dir.path()).await.unwrap();
    assert_eq!(
        ipam.lookup(key(1)).await.unwrap(),
        Some(address),
        "unchanged"
    );
    ipam.close_pool().await.unwrap();

    // Without containers the new setting applies at once, and the bridge gets a new address.
    let ipam = open(other_range, dir.path()).await.unwrap();
    ipam.release(key(1)).await.unwrap();
    assert_eq!(ipam.lookup(bridge).await.unwrap(), None);
    let address = get(&ipam, 1).await.unwrap();
    assert!(range.contains(&address.addr()), "{address}");
}

#[tokio::test]
async fn invalid_range_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    for (range, says) in [
        ("10.32.0.1/12", "use 10.32.0.0/12"),
        ("10.32.0.0/31", "/30 or shorter"),
    ] {
        let invalid = AddressConfig {
            range: net(range),
            ..pool()
        };
        let text = format!("{:#}", open(invalid, dir.path()).await.unwrap_err());
        assert!(text.contains(says), "{text}");
    }
    assert!(!dir.path().join(FILE).exists());
}

#[tokio::test]
async fn store_in_use_is_refused_and_a_damaged_one_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let ipam = open(pool(), dir.path()).await.unwrap();
    let text = format!("{:#}", open(pool(), dir.path()).await.unwrap_err());
    assert!(
        text.contains("ipam.redb is in use by another process"),
        "{text}"
    );
    ipam.close_pool().await.unwrap();
    for damaged in ["", "garbage"] {
        fs::write(dir.path().join(FILE), damaged).unwrap();
        // What the kernel knows.
        let live = vec![(key(1), own(1))];
        let found = AddressConfig { live, ..pool() };
        let ipam = open(found, dir.path()).await.unwrap();
        let aside = dir.path().join(format!("{FILE}.damaged"));
        assert_eq!(fs::read_to_string(aside).unwrap(), damaged);
        let known = ipam.lookup(key(1)).await.unwrap();
        assert_eq!(known, Some(own(1)));
        assert_ne!(get(&ipam, 2).await.unwrap(), own(1), "I1");
        ipam.close_pool().await.unwrap();
    }
}

/// On a full disk, callers get an error, no address is allocated, and existing ones stay known. The
/// pool recovers when there is space.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_full_disk_refuses_and_recovers() {
    on_small_disk("4m", |path| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let ipam = open(pool(), path).await.unwrap();
            let ballast = path.join("ballast");
            let mut held = Vec::new();
            for i in 0..50 {
                held.push(get(&ipam, i).await.unwrap());
            }
            // Fills the remaining space.
            let _ = fs::write(&ballast, vec![0; 4 << 20]);
            let mut i = 50;
            let error = loop {
                match get(&ipam, i).await {
                    Ok(address) => held.push(address),
                    Err(error) => break error,
                }
                i += 1;
                assert!(i < 100_000, "the disk never filled up");
            };
            assert_eq!(error.code, ErrorCode::Internal, "{error}");
            assert!(error.message.contains("no disk space left"), "{error}");
            assert_eq!(ipam.lookup(key(i)).await.unwrap(), None, "rolled back");
            assert_eq!(ipam.lookup(key(7)).await.unwrap(), Some(held[7]));
            let status = ipam.pool_status().await.unwrap();
            assert_eq!(status.used, i as u64);
            assert!(!status.ready && status.reason.unwrap().contains("no disk space left"));

            // Removing it would free nothing while a starting program has it open.
            fs::write(&ballast, "").unwrap();
            let next = get(&ipam, 200_000).await.unwrap();
            assert!(!held.contains(&next));
            assert!(ipam.pool_status().await.unwrap().ready);
            ipam.close_pool().await.unwrap();
            let ipam = open(pool(), path).await.unwrap();
            for (i, address) in held.iter().enumerate() {
                assert_eq!(ipam.lookup(key(i)).await.unwrap(), Some(*address));
            }
        });
    });
}

/// Pods whose addresses the store has lost keep them (H3).
#[tokio::test]
async fn i1_addresses_of_live_pods_are_adopted() {
    let dir = tempfile::tempdir().unwrap();
    let live = vec![(key(1), own(1)), (key(2), own(3))];
    let ipam = open(AddressConfig { live, ..pool() }, dir.path())
        .await
        .unwrap();
    assert_eq!(get(&ipam, 2).await.unwrap(), own(3));
    assert_eq!(get(&ipam, 3).await.unwrap(), own(2));
    assert_eq!(get(&ipam, 4).await.unwrap(), own(4));
    ipam.close_pool().await.unwrap();

    // The store is an old copy, in which another pod has this address.
    let config = AddressConfig {
        live: vec![(key(9), own(4))],
        ..pool()
    };
    let ipam = open(config, dir.path()).await.unwrap();
    assert_eq!(ipam.lookup(key(4)).await.unwrap(), None);
    assert_eq!(get(&ipam, 9).await.unwrap(), own(4));
}

/// Without any setting, the first node starts a range (H6).
#[tokio::test]
async fn the_first_node_starts_a_range() {
    let dir = tempfile::tempdir().unwrap();
    let config = AddressConfig {
        start: RangeStart::IfNone { named: false },
        ..pool()
    };
    let ipam = open(config, dir.path()).await.unwrap();
    get(&ipam, 1).await.unwrap();
}

/// After the state directory is lost, the bridge still has the block, and new pods get addresses of
/// it.
#[tokio::test]
async fn block_is_recovered_from_the_bridge() {
    let dir = tempfile::tempdir().unwrap();
    let ipam = open(pool(), dir.path()).await.unwrap();
    get(&ipam, 1).await.unwrap();
    let mut blocks = ipam.blocks();
    let blocks = blocks.wait_for(|blocks| !blocks.is_empty()).await;
    let blocks = blocks.unwrap().clone();
    ipam.close_pool().await.unwrap();

    let dir = tempfile::tempdir().unwrap();
    let config = AddressConfig {
        start: RangeStart::Never,
        blocks,
        live: vec![(key(1), own(1))],
        ..pool()
    };
    let ipam = open(config, dir.path()).await.unwrap();
    assert_eq!(get(&ipam, 2).await.unwrap(), own(2));
}

/// Also while the disk is busy: the next start would read the file.
#[tokio::test]
async fn i7_deleted_file_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let ipam = open(pool(), dir.path()).await.unwrap();
    let file = dir.path().join(FILE);
    fs::remove_file(&file).unwrap();
    let start = Instant::now();
    for i in 0.. {
        get(&ipam, i).await.unwrap();
        ipam.release(key(i)).await.unwrap();
        if file.exists() {
            break;
        }
        assert!(start.elapsed() < TIMEOUT);
    }
}

/// After a failed write, a missing file is an error. An empty one would not know the addresses of
/// running pods.
#[test]
fn i1_missing_file_is_not_replaced_by_an_empty_one() {
    let dir = tempfile::tempdir().unwrap();
    let (reports, mut inbox) = mpsc::channel(8);
    let location = Location {
        state_dir: dir.path().to_owned(),
        me: pool().me,
        range: Universe::new(pool().range).unwrap(),
    };
    let mut disk = Disk::start(location, reports).unwrap();
    let mut load = || {
        disk.ask(Job::Load);
        match inbox.blocking_recv() {
            Some(Report::Disk(DiskReport::Done(node::Input::Loaded(result)))) => result,
            other => panic!("{other:?}"),
        }
    };
    load().unwrap();
    fs::remove_dir_all(dir.path()).unwrap();
    let error = load().unwrap_err();
    assert!(error.to_string().contains("ipam.redb"), "{error}");
}

/// The thread's results wait in a queue, so the test decides how long each job takes.
#[test]
fn job_that_hangs_fails_and_its_result_answers_no_other() {
    use node::Input::{Loaded, Stored};
    let dir = tempfile::tempdir().unwrap();
    let (reports, mut inbox) = mpsc::channel(8);
    let location = Location {
        state_dir: dir.path().to_owned(),
        me: pool().me,
        range: Universe::new(pool().range).unwrap(),
    };
    let mut disk = Disk::start(location, reports).unwrap();
    let mut end = |disk: &mut Disk| match inbox.blocking_recv() {
        Some(Report::Disk(DiskReport::Done(result))) => disk.done(result),
        other => panic!("{other:?}"),
    };
    let late = || std::time::Instant::now() + 2 * crate::state::PATIENCE;

    let began = std::time::Instant::now();
    assert!(disk.ask(Job::Load).is_none() && disk.overdue(began).is_none());
    assert_matches!(disk.overdue(late()), Some(Loaded(Err(_))));
    let Some(Loaded(Err(error))) = disk.ask(Job::Load) else {
        panic!("the node waits for the disk");
    };
    let error = error.to_string();
    assert!(error.ends_with("ipam.redb: the disk does not answer"));
    assert!(end(&mut disk).is_none());
    assert_matches!(disk.ask(Job::Load), Some(Loaded(Ok(_))));

    let (reset, writes) = (false, Vec::new());
    let batch = node::addresses::Batch { reset, writes };
    assert!(disk.ask(Job::Store(batch)).is_none());
    assert_matches!(disk.overdue(late()), Some(Stored(Err(_))));
    assert!(end(&mut disk).is_none() && disk.overdue(late()).is_none());
    assert!(disk.ask(Job::Load).is_none());
    assert_matches!(end(&mut disk), Some(Loaded(Ok(_))));
}
