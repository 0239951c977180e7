//! A disk that is full, damaged or hangs. New pods get an error, nothing remains half-done, and
//! everything works again when the disk does.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use control::{AttachRequest, AttachmentRef, Client};
use lab::inside::{METRICS, get};
use lab::probe::ping::Pinger;
use lab::world::Node;
use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use router::state::StateFile;
use serde_json::json;
use wire::Mac;

use crate::cluster::{PATIENCE, assert_all_reach, cluster, eventually, pings, switched, v4};
use crate::cni::held;
use crate::encrypted::Password;
use crate::network_policy::Policies;
use crate::runtime::PodNs;

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn full_disk_only_affects_new_pods() {
    let mut world = cluster(1, 2, &["--ipam-hold-down", "1s"]);
    let state = world.nodes[0].layout.state_dir.clone();
    world.end_router(0, Signal::SIGTERM).unwrap();
    let disk = SmallDisk::under(&state);
    world.start_router_again(0, &[]).unwrap();
    let node = &world.nodes[0];
    let ready = || node.status().is_ok_and(|status| status.ipam.ready);
    eventually("the router is back", ready);
    let config = json!({"type": "weft-cni", "socket": node.layout.socket});

    let before = PodNs::new();
    let result = before.call(&node.netns, "ADD", &config, None).expect_json();
    let client = Client::new(&node.layout.socket, PATIENCE);
    let (mut attached, mut containers) = (vec![before], Vec::new());
    let refused = loop {
        disk.fill();
        use_up_free_pages(&client, &mut containers);
        let pod = PodNs::new();
        let added = pod.call(&node.netns, "ADD", &config, None);
        if added.code().is_some() {
            added.expect_error(102, "no disk space left");
            if added.words().contains("cannot write the address store") {
                break pod;
            }
        }
        // The store was opened again, and found a free page.
        attached.push(pod);
        assert!(attached.len() < 10, "the disk never filled up");
    };
    let before = &attached[0];
    let mut inside = hostnet::netlink::Netlink::open_in(&refused.netns).unwrap();
    assert!(inside.link("eth0").unwrap().is_none());
    // Existing pods are not affected.
    assert!(pings(&before.netns, v4(&world.pods[0]), 56));
    before
        .call(&node.netns, "CHECK", &config, Some(&result))
        .expect_ok();
    assert_all_reach(&world);

    disk.free();
    let added = refused
        .call(&node.netns, "ADD", &config, None)
        .expect_json();
    assert_ne!(added["ips"], result["ips"], "I1");
    assert!(pings(&refused.netns, v4(&world.pods[1]), 56));
    eventually("ready again", ready);

    for pod in attached.iter().chain([&refused]) {
        pod.call(&node.netns, "DEL", &config, None).expect_ok();
    }
    for container in containers {
        client.detach(&container.into()).unwrap();
    }
    eventually("all addresses are back", || {
        held(&world).len() == world.pods.len()
    });
}

/// The pods' addresses come from elsewhere, so only their records need the disk.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pod_is_refused_until_its_record_is_saved() {
    let mut world = cluster(1, 1, &[]);
    let state = world.nodes[0].layout.state_dir.clone();
    world.end_router(0, Signal::SIGTERM).unwrap();
    let disk = SmallDisk::under(&state);
    world.start_router_again(0, &[]).unwrap();
    let client = Client::new(&world.nodes[0].layout.socket, PATIENCE);
    let is_back = || client.status().is_ok();
    let attach = |number: u8| {
        client.attach(&AttachRequest {
            container_id: format!("c{number}"),
            ifname: "eth0".to_owned(),
            mac: Some(Mac::local([number; 6])),
            addresses: vec![format!("172.30.0.{number}/24").parse().unwrap()],
            ..AttachRequest::default()
        })
    };
    eventually("the router is back", is_back);

    disk.fill();
    let full = attach(1).unwrap_err().to_string();
    assert!(full.contains("no disk space left: free some"), "{full}");
    // The record is in memory now, but still not on the disk.
    attach(1).unwrap_err();
    eventually("the disk is reported", || {
        let conditions = client.status().unwrap().conditions;
        conditions.iter().any(|one| one.name == "state_full")
    });
    disk.free();
    attach(1).unwrap();

    world.end_router(0, Signal::SIGKILL).unwrap();
    world.start_router_again(0, &[]).unwrap();
    eventually("the router is back", is_back);
    let pods = client.status().unwrap().pods;
    assert!(pods.iter().any(|pod| pod.container_id == "c1"), "{pods:?}");

    // The router restores a deleted directory, so that is no reason to refuse.
    drop(disk);
    // In one step, because the router may be writing there.
    fs::rename(&state, state.with_extension("deleted")).unwrap();
    attach(2).unwrap();
}

/// A FIFO in place of each file's draft makes all writes hang, from the router's start on.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i5_disk_that_hangs_only_affects_new_pods() {
    let (policies, password) = (Policies::new(), Password::new("one password of tests\n"));
    let mut world = switched(2, 1, &[policies.args(), password.args()].concat());
    let state = world.nodes[0].layout.state_dir.clone();
    world.end_router(0, Signal::SIGTERM).unwrap();
    for file in StateFile::ALL {
        mkfifo(&file.draft(&state), Mode::S_IRWXU).unwrap();
        // Otherwise the start has no reason to write it.
        if !matches!(file, StateFile::Identity | StateFile::Attachments) {
            let _ = fs::remove_file(file.path(&state));
        }
    }
    world.start_router_again(0, &[]).unwrap();
    let node = &world.nodes[0];
    let reaches = || pings(&world.pods[1].netns, v4(&world.pods[0]), 56);
    eventually("the router is back", || node.status().is_ok() && reaches());
    let trouble = || {
        let mut conditions = node.status().unwrap().conditions.into_iter();
        conditions.find(|one| one.name == "state_full")
    };

    let config = json!({"type": "weft-cni", "socket": node.layout.socket});
    let pod = PodNs::new();
    thread::scope(|scope| {
        let added = scope.spawn(|| pod.call(&node.netns, "ADD", &config, None));
        while !added.is_finished() {
            assert!(answers(node, "/healthz") && answers(node, "/metrics") && reaches());
            thread::sleep(Duration::from_millis(100));
        }
        let refused = added.join().unwrap();
        refused.expect_error(102, "cannot save the pod's record");
        refused.expect_error(102, "the disk does not answer");
    });
    eventually("the disk is reported", || {
        trouble().is_some_and(|found| found.message.contains("attachments.json, policies.json"))
    });
    policies.apply("closed", "{podSelector: {}}");
    eventually("a policy is enforced", || {
        let mut pinger = Pinger::open(&world.pods[1].netns, 78).unwrap();
        let limit = Duration::from_millis(500);
        matches!(pinger.ping(v4(&world.pods[0]), 56, limit), Ok(None))
    });
    policies.delete("closed");
    eventually("the next change is enforced", reaches);

    let mut options = OpenOptions::new();
    options.read(true).custom_flags(OFlag::O_NONBLOCK.bits());
    let _readers = StateFile::ALL.map(|file| options.open(file.draft(&state)).unwrap());
    eventually("the trouble ends", || trouble().is_none());
    pod.call(&node.netns, "ADD", &config, None).expect_json();
    assert!(StateFile::Keys.path(&state).is_file());
    pod.call(&node.netns, "DEL", &config, None).expect_ok();
}

/// Whether the router's metrics port returns 200 for this path.
fn answers(node: &Node, path: &str) -> bool {
    get(&node.netns, METRICS, path).unwrap().0 == 200
}

/// What is wrong with the disk when the router starts.
enum Disk {
    /// It is full, and this file is missing, as after the loss of the state directory.
    FullWithout(&'static str),
    ReadOnly,
}

/// Pods keep their network, and none gets an address that another one has (I1, I7).
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i7_router_starts_on_a_disk_that_it_cannot_write() {
    let password = Password::new("one password of tests\n");
    let args = [&password.args()[..], &["--ipam-hold-down", "1s"]].concat();
    let mut world = cluster(2, 2, &args);
    let state = world.nodes[0].layout.state_dir.clone();
    let files = [
        "none",
        "starts",
        "machine",
        "lock",
        "attachments.json",
        "ipam.redb",
        "identity.key",
    ];
    let cases = files
        .map(Disk::FullWithout)
        .into_iter()
        .chain([Disk::ReadOnly]);
    for trouble in cases {
        world.end_router(0, Signal::SIGTERM).unwrap();
        let disk = SmallDisk::under(&state);
        let what = match trouble {
            Disk::FullWithout(file) => {
                let _ = fs::remove_file(state.join(file));
                disk.fill();
                format!("a full disk without {file}")
            }
            Disk::ReadOnly => {
                disk.set_read_only(true);
                "a read-only disk".to_owned()
            }
        };
        world.start_router_again(0, &[]).unwrap();
        eventually(&format!("{what} is reported"), || {
            world.nodes[0].status().is_ok_and(|status| {
                let mut conditions = status.conditions.iter();
                conditions.any(|one| one.name == "state_full")
            })
        });
        eventually(
            &format!("pods of two nodes reach each other with {what}"),
            || pings(&world.pods[0].netns, v4(&world.pods[2]), 56),
        );
        assert_all_reach(&world);

        match trouble {
            Disk::FullWithout(_) => disk.free(),
            Disk::ReadOnly => disk.set_read_only(false),
        }
        let node = &world.nodes[0];
        let config = json!({"type": "weft-cni", "socket": node.layout.socket});
        let pod = PodNs::new();
        eventually(&format!("a pod starts after {what}"), || {
            pod.call(&node.netns, "ADD", &config, None).code().is_none()
        });
        let held = world.nodes[0].status().unwrap().ipam.allocations;
        let addresses: BTreeSet<_> = held.iter().map(|held| held.address).collect();
        assert_eq!(addresses.len(), held.len(), "I1 after {what}");
        assert!(pings(&pod.netns, v4(&world.pods[2]), 56), "{what}");
        pod.call(&node.netns, "DEL", &config, None).expect_ok();
        eventually(&format!("the trouble ends after {what}"), || {
            let status = world.nodes[0].status().unwrap();
            status.conditions.iter().all(|one| one.name != "state_full")
        });
        assert!(state.join("identity.key").exists(), "{what}");
        world.end_router(0, Signal::SIGTERM).unwrap();
        drop(disk);
        world.start_router_again(0, &[]).unwrap();
    }
}

/// The node finds its addresses again, and gives out none twice (I1, I7).
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i7_router_starts_with_damaged_files() {
    let mut world = cluster(2, 2, &[]);
    let state = world.nodes[0].layout.state_dir.clone();
    for damage in [&b""[..], &[0xff; 5000]] {
        world.end_router(0, Signal::SIGKILL).unwrap();
        let mut files = 0;
        for file in fs::read_dir(&state).unwrap() {
            fs::write(file.unwrap().path(), damage).unwrap();
            files += 1;
        }
        assert!(files > 5);
        world.start_router_again(0, &[]).unwrap();
        eventually("the damage is reported", || {
            world.nodes[0].status().is_ok_and(|status| {
                let mut conditions = status.conditions.iter();
                status.ipam.ready
                    && conditions.any(|one| {
                        let files = ["identity.key.damaged", "ipam.redb.damaged"];
                        one.name == "state_damaged"
                            && files.iter().all(|file| one.message.contains(file))
                    })
            })
        });
        let node = &world.nodes[0];
        let config = json!({"type": "weft-cni", "socket": node.layout.socket});
        let pod = PodNs::new();
        pod.call(&node.netns, "ADD", &config, None).expect_json();
        let held = node.status().unwrap().ipam.allocations;
        let addresses: BTreeSet<_> = held.iter().map(|held| held.address).collect();
        assert_eq!(addresses.len(), held.len(), "I1: {held:?}");
        for pod in &world.pods[..2] {
            let (id, address) = (&pod.layout.container_id, v4(pod));
            let mut held = held.iter();
            assert!(held.any(|held| held.container_id == *id && held.address.addr() == address));
        }
        eventually("pods of two nodes reach each other", || {
            pings(&pod.netns, v4(&world.pods[2]), 56)
                && pings(&world.pods[0].netns, v4(&world.pods[2]), 56)
        });
        pod.call(&node.netns, "DEL", &config, None).expect_ok();
    }
}

/// The store's file may have free pages, which are enough for some containers. Attaches as many.
fn use_up_free_pages(client: &Client, attached: &mut Vec<AttachmentRef>) {
    loop {
        let container = AttachmentRef::new(format!("c{}", attached.len()), "eth0");
        let request = AttachRequest {
            container_id: container.container_id.clone(),
            ifname: container.ifname.clone(),
            ..AttachRequest::default()
        };
        if client.attach(&request).is_err() {
            return;
        }
        attached.push(container);
        assert!(attached.len() < 10_000, "the disk never filled up");
    }
}

/// A small tmpfs mounted over a directory, with its previous content. Unmounted when dropped.
struct SmallDisk {
    at: PathBuf,
}

impl SmallDisk {
    fn under(at: &Path) -> Self {
        let kept = tempfile::tempdir().unwrap();
        copy(at, kept.path());
        let options = Some("size=6m");
        mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), options).unwrap();
        copy(kept.path(), at);
        Self { at: at.to_owned() }
    }

    fn ballast(&self) -> PathBuf {
        self.at.join("ballast")
    }

    /// Fills the remaining space.
    fn fill(&self) {
        let mut options = OpenOptions::new();
        let mut ballast = options
            .create(true)
            .append(true)
            .open(self.ballast())
            .unwrap();
        let full = loop {
            if let Err(error) = ballast.write_all(&[0; 4096]) {
                break error;
            }
        };
        assert_eq!(full.kind(), ErrorKind::StorageFull);
    }

    fn set_read_only(&self, read_only: bool) {
        let mut flags = MsFlags::MS_REMOUNT;
        flags.set(MsFlags::MS_RDONLY, read_only);
        let none = None::<&str>;
        mount(none, &self.at, none, flags, none).unwrap();
    }

    fn free(&self) {
        fs::remove_file(self.ballast()).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The router may still have open files there.
        umount2(&self.at, MntFlags::MNT_DETACH).unwrap();
    }
}

/// Copies a directory. Blocks of zeros become holes, so that the store has no reserved space in its
/// file when the disk is full.
fn copy(from: &Path, to: &Path) {
    let mut cp = Command::new("cp");
    let cp = cp.args(["--recursive", "--sparse=always"]);
    assert!(cp.arg(from.join(".")).arg(to).status().unwrap().success());
}
