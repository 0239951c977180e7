//! The driver's reconcilers, on tokio's paused clock.

use futures::FutureExt as _;
use wire::{Link, Mac};

use super::*;
use crate::driver::forwarder::{self, Expiry, Forwarder, LinkNotes};
use crate::driver::names::VtepNames;
use crate::driver::refusal::Refusal;
use crate::driver::targets::{Remembered, Targets};
use crate::driver::traffic::TrafficMonitor;
use crate::driver::underlay::UnderlayMonitor;
use crate::handover::{Kit, Owner};
use crate::host::tests::machine::{Machine, on_machine, pass};
use crate::host::tests::shell;
use crate::reconcile::tests::{Bench, held};
use crate::reconcile::{Ended, Reconciler as _};
use crate::settings::Endpoint;

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn underlay_follows_addresses_mtu_and_routes() {
    on_machine("underlay", &[], async |mut machine| {
        let first = machine.host.lock().underlay(&[]).unwrap();
        let (underlay, latest) = watch::channel(first);
        machine.bench.tasks.keep(UnderlayMonitor {
            pace: Default::default(),
            settings: machine.settings,
            host: machine.host,
            node: lone_node(),
            interfaces: machine.interfaces,
            peers: Vec::new(),
            preferred: Vec::new(),
            mtu: 1450,
            underlay,
        });
        for (change, milliseconds, addresses, mtu) in [
            ("ip address add 192.0.2.2/24 dev eth0", 520, 2, 1500),
            ("ip link set eth0 mtu 1400", 520, 2, 1400),
            ("ip link set eth0 mtu 1500", 520, 2, 1500),
            (
                "ip route change default via 192.0.2.9 mtu 1300",
                5000,
                2,
                1300,
            ),
        ] {
            shell(change);
            pass(milliseconds).await;
            let now = latest.borrow().clone();
            assert_eq!((now.addresses.len(), now.mtu), (addresses, mtu), "{change}");
            let is_raised = machine.bench.kinds() == [Trouble::MtuTooLarge];
            assert_eq!(is_raised, mtu < 1500, "{change}");
        }
    });
}

#[tokio::test]
async fn a_refusal_counts_once_it_lasts() {
    let ((of_a, config_a), (of_b, config_b)) = (keys(1, &[1]), keys(2, &[2]));
    let a = running(Some(of_a), config_a, None);
    let b = running(Some(of_b), config_b, Some(a.address()));
    b.condition(Trouble::OtherPassword).await;
    tokio::time::pause();
    let mut bench = Bench::new();
    bench.tasks.keep(Refusal {
        node: b.handle,
        conditions: b.conditions,
        since: None,
    });
    pass(4000).await;
    assert_eq!(bench.kinds(), []);
    pass(2100).await;
    assert_eq!(bench.kinds(), [Trouble::PasswordRefused]);
}

/// A data path on a TAP of its own.
fn data_path(machine: &Machine) -> (Forwarder, forwarder::Running) {
    let mut settings = (*machine.settings).clone();
    settings.tap = "second".to_owned();
    let (forwarder, terms) = (Forwarder::default(), Vec::new());
    let owner = Owner {
        terms,
        id: id(1),
        public: [1; 32],
        has_password: false,
    };
    let running = forwarder.start(&settings, owner, None).unwrap();
    (forwarder, running)
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn silent_mac_addresses_are_forgotten_at_the_next_run() {
    on_machine("expiry", &[], async |mut machine| {
        let (forwarder, silent) = (data_path(&machine).0, Mac([2, 0, 0, 0, 0, 9]));
        machine.bench.tasks.keep(Expiry {
            forwarder: forwarder.clone(),
            mac_age: Duration::ZERO,
            heaps: Default::default(),
        });
        pass(0).await;
        forwarder.with(|datapath| {
            let peer = SocketAddr::from(([192, 0, 2, 2], 6784));
            datapath.set_links(&[Link::vxlan(Some(id(2)), peer, 1450)]);
            datapath.learn([(silent, Some(id(2)))]);
        });
        // The data path counts real seconds.
        std::thread::sleep(Duration::from_secs(1));
        for (milliseconds, is_known) in [(4900, true), (100, false)] {
            pass(milliseconds).await;
            let macs = forwarder.with(Datapath::macs).unwrap();
            assert_eq!(macs.iter().any(|(one, _)| one.mac == silent), is_known);
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn router_ends_a_second_after_its_data_path() {
    on_machine("traffic", &[], async |mut machine| {
        let forwarder = data_path(&machine).0;
        machine.bench.tasks.keep(TrafficMonitor {
            idle_passes: 0,
            forwarder: forwarder.clone(),
            node: lone_node(),
            by_kernel: |_| Default::default(),
            traffic: Default::default(),
        });
        pass(3000).await;
        assert_eq!(machine.bench.tasks.ended().now_or_never(), None);
        shell("ip link delete second");
        let start = std::time::Instant::now();
        while forwarder.with(Datapath::stalled_for) != Some(Duration::MAX) {
            assert!(start.elapsed() < TIMEOUT, "the workers go on");
            std::thread::sleep(Duration::from_millis(10));
        }
        pass(1000).await;
        let ended = machine.bench.tasks.ended().now_or_never();
        assert_eq!(ended, Some(Ended::DataPath));
    });
}

#[tokio::test(start_paused = true)]
async fn name_of_a_vtep_is_looked_up_each_minute() {
    let vtep = Endpoint::parse("localhost:4789", 0).unwrap();
    let mut config = node::Config::from(config(1, &[]));
    let named = [(vtep.to_string(), None)];
    config.links = node::links::LinkTable::new(1500, 6784, [], named, Duration::ZERO);
    let bare = start_bare(config, ANY_PORT, Path::new("/nowhere"), None).unwrap();
    let (node, mut bench) = (bare.handle, Bench::new());
    bench.tasks.keep(VtepNames {
        vteps: vec![vtep.clone()],
        node: node.clone(),
    });
    for (milliseconds, is_current) in [(0, true), (59_000, false), (1000, true)] {
        pass(milliseconds).await;
        let links = node.view().await.unwrap().link_table;
        let address = links.vteps()[0].0.resolved.clone().unwrap();
        assert_eq!(address.ip().is_loopback(), is_current, "{address}");
        let outdated = SocketAddr::from(([192, 0, 2, 1], 4789));
        node.vtep_resolved(vtep.to_string(), Ok(outdated)).await;
    }
}

#[tokio::test]
async fn peers_are_saved_for_the_next_start() {
    let (dir, a) = (tempfile::tempdir().unwrap(), Running::start(1, &[]));
    let b = Running::start(2, &[a.address()]);
    // The peer's first entry has no address: it learns that from the connection.
    let knows_address = async {
        while b.handle.peer_addresses().await.unwrap().is_empty() {
            pass(10).await;
        }
    };
    timeout(lab::probe::PATIENCE, knows_address).await.unwrap();
    tokio::time::pause();
    let (state, mut bench) = (StateDir::new(dir.path()), Bench::new());
    let targets = Targets::new(Remembered::load(&state), 1, b.handle, b.conditions, false);
    bench
        .tasks
        .keep(targets::PeerRecord(Arc::new(targets), Default::default()));
    pass(0).await;
    held(state.flush(crate::state::PATIENCE)).await.unwrap();
    let saved = Remembered::load(&state);
    assert!(saved.addresses().contains(&a.address()), "{saved:?}");
    let names = saved.nodes().into_iter().map(|node| node.entry.id);
    assert_eq!(names.collect::<Vec<_>>(), [id(1)]);
}

/// Without the runner, no interval can hide a missing wake-up.
#[tokio::test]
async fn each_new_member_is_saved_without_delay() {
    let (dir, first) = (tempfile::tempdir().unwrap(), Running::start(1, &[]));
    let (state, address) = (StateDir::new(dir.path()), first.address());
    let remembered = Remembered::load(&state);
    let targets = Targets::new(remembered, 1, first.handle, first.conditions, false);
    let mut record = targets::PeerRecord(Arc::new(targets), Default::default());
    let mut members = Vec::new();
    for number in 2..6 {
        members.push(Running::start(number, &[address]));
        while Remembered::load(&state).nodes().len() < members.len() {
            timeout(lab::probe::PATIENCE, record.woken()).await.unwrap();
            record.run().await.unwrap();
            state.flush(lab::probe::PATIENCE).await.unwrap();
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn links_are_noted_for_the_next_router_without_delay() {
    on_machine("notes", &[], async |mut machine| {
        let ((forwarder, mut running), kit) = (data_path(&machine), Kit::create().unwrap());
        running.kit = Some(kit.clone());
        let notes = LinkNotes::new(&forwarder, &running).unwrap();
        machine.bench.tasks.keep_now(notes).await;
        let peer = SocketAddr::from(([192, 0, 2, 2], 6784));
        for links in [vec![Link::vxlan(Some(id(2)), peer, 1450)], Vec::new()] {
            forwarder.with(|datapath| datapath.set_links(&links));
            pass(20).await;
            let files = kit.descriptors(&[]).into_iter();
            let files = files.map(|file| file.try_clone_to_owned().unwrap());
            assert_eq!(Kit::open(files.collect(), &[]).unwrap().1.links, links);
        }
    });
}
