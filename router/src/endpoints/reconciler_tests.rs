//! The reconcilers of the endpoints, on tokio's paused clock.

use tokio::sync::watch;
use wire::Trouble;

use super::addresses::{BlockNames, OwnAddresses};
use super::cleanup::Cleanup;
use super::gateway::GatewayUpkeep;
use super::ipv6::Ipv6Check;
use super::range::RangeCheck;
use super::routed::{ExportedRoutes, RoutedNodes};
use super::upkeep::Upkeep;
use super::*;
use crate::driver::forwarder::Forwarder;
use crate::driver::targets::{Remembered, Targets};
use crate::driver::tests::addresses::{open, pool};
use crate::driver::tests::lone_node;
use crate::host::tests::machine::{Machine, on_machine, pass};
use crate::host::tests::shell;
use crate::inventory::Inventory;
use crate::reconcile::tests::held;
use crate::state::StateDir;

pub(crate) fn endpoints(machine: &Machine, node: NodeHandle) -> Arc<Endpoints> {
    let settings = &machine.settings;
    let (mac, host) = (
        machine.host.lock().bridge_mac().unwrap(),
        machine.host.clone(),
    );
    let inventory = Inventory::new(settings, std::iter::empty());
    let conditions = machine.bench.conditions.clone();
    let enforcement = Enforcement::new(settings, inventory.clone(), conditions, <_>::default());
    let state = StateDir::new(&settings.state_dir);
    let handles = Handles {
        egress: Egress::new(settings, &state, &inventory, &enforcement, &machine.rules),
        shortcut: Shortcut::default(),
        settings: Arc::clone(settings),
        node: node.clone(),
        rules: machine.rules.clone(),
        inventory,
        enforcement,
    };
    Arc::new(Endpoints::new(
        handles,
        1450,
        Gateway::new(settings, mac, host, node, Forwarder::default()),
        Attachments::load(&state),
    ))
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_bridge_returns_or_is_reported() {
    on_machine("upkeep", &[], async |mut machine| {
        let (host, endpoints) = (machine.host.clone(), endpoints(&machine, lone_node()));
        machine.bench.tasks.keep(Upkeep {
            host,
            endpoints,
            last: Shared::default(),
        });
        for (change, is_lost) in [
            ("ip link delete dev br", false),
            (
                "ip link delete dev br && ip link add name br type vxlan id 1 dstport 1",
                true,
            ),
            ("ip link delete dev br", false),
        ] {
            crate::reconcile::tests::come_to_rest(&machine.bench.loops).await;
            shell(change);
            pass(5000).await;
            let has_tap = shell("ip link show tap").contains("master br");
            let is_raised = machine.bench.kinds() == [Trouble::BridgeLost];
            assert_eq!((has_tap, is_raised), (!is_lost, is_lost), "{change}");
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn another_network_in_the_range_is_reported_while_it_exists() {
    on_machine("range", &[], async |mut machine| {
        machine.bench.tasks.keep(RangeCheck {
            is_roaming: false,
            ranges: machine.settings.ranges,
            peers: Vec::new(),
            node: lone_node(),
            host: machine.host,
        });
        for (verb, raised) in [("add", &[Trouble::RangeInUse][..]), ("delete", &[])] {
            shell(&format!("ip address {verb} 10.33.0.1/24 dev eth0"));
            pass(5000).await;
            assert_eq!(machine.bench.kinds(), raised);
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn addresses_and_blocks_are_published_at_once() {
    on_machine("published", &[], async |mut machine| {
        let inventory = Inventory::new(&machine.settings, std::iter::empty());
        let underlay = watch::Sender::new(machine.host.lock().underlay(&[]).unwrap());
        let (gateways, blocks) = (watch::Sender::default(), watch::Sender::default());
        machine.bench.tasks.keep(OwnAddresses {
            settings: Arc::clone(&machine.settings),
            underlay: underlay.subscribe(),
            gateways: gateways.subscribe(),
            inventory: inventory.clone(),
        });
        machine.bench.tasks.keep(BlockNames {
            blocks: blocks.subscribe(),
            range: machine.settings.ranges.ring(),
            host: machine.host.clone(),
        });
        let announced = async || {
            pass(20).await;
            let records = inventory.snapshot().announcements();
            String::from_utf8(records.into_iter().flatten().collect()).unwrap()
        };
        assert!(
            announced().await.contains("10.32.0.1"),
            "that of the last run"
        );
        gateways.send_replace(vec!["10.40.0.1/12".parse().unwrap()]);
        assert!(announced().await.contains("10.40.0.1"));
        underlay.send_modify(|underlay| underlay.addresses = vec![[192, 0, 2, 7].into()]);
        assert!(announced().await.contains("192.0.2.7"));
        let range = ipam::Range::of("10.40.0.0/24".parse().unwrap());
        let block = ipam::NodeBlock { range, number: 3 };
        blocks.send_replace(vec![block]);
        pass(20).await;
        assert_eq!(machine.host.lock().blocks().unwrap(), *blocks.borrow());
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn the_bridge_gets_its_address_and_pending_releases_are_done() {
    on_machine("pool", &["--socket=DIR/api.sock"], async |mut machine| {
        let node = held(open(pool(), &machine.settings.state_dir))
            .await
            .unwrap();
        let endpoints = endpoints(&machine, node.clone());
        let tasks = &mut machine.bench.tasks;
        let gateway = GatewayUpkeep {
            endpoints: Arc::clone(&endpoints),
            failure: None,
        };
        held(tasks.keep_now(gateway)).await;
        let gateway = endpoints.gateways()[0].to_string();
        assert!(shell("ip address show dev br").contains(&gateway));

        let cleanup = Cleanup {
            endpoints: Arc::clone(&endpoints),
            host: machine.host,
        };
        tasks.keep_now(cleanup).await;
        let (pod, socket) = (AttachmentRef::new("one", "eth0"), &machine.settings.socket);
        let key = key(&pod).unwrap();
        held(node.allocate(key.clone(), None, None, ATTACH_DEADLINE))
            .await
            .unwrap();
        let record = pending::note(socket, &pod.into()).unwrap();
        held(async {
            tokio::time::advance(Duration::from_secs(31)).await;
            while record.exists() {
                tokio::task::yield_now().await;
            }
            assert_eq!(node.lookup(key).await.unwrap(), None);
        })
        .await;
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_kernel_without_ipv6_is_reported() {
    on_machine("ipv6", &[], async |mut machine| {
        for (lacks, raised) in [(false, &[][..]), (true, &[Trouble::Ipv6Missing])] {
            Arc::make_mut(&mut machine.settings).lacks_ipv6 = lacks;
            let endpoints = endpoints(&machine, lone_node());
            let inventory = Inventory::new(&machine.settings, std::iter::empty());
            machine.bench.tasks.keep(Ipv6Check {
                endpoints,
                inventory,
            });
            pass(0).await;
            assert_eq!(machine.bench.kinds(), raised);
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_record_that_has_outlived_its_pod_ends_with_the_next_use_of_its_address() {
    on_machine("former", &["--network-policy=off"], async |machine| {
        let mut pool = pool();
        pool.hold_down = Duration::ZERO;
        let node = held(open(pool, &machine.settings.state_dir)).await.unwrap();
        let endpoints = endpoints(&machine, node.clone());
        let mut address = None;
        for name in ["gone", "next", "last"] {
            let pod = AttachmentRef::new(name, "eth0");
            let attached = endpoints.attach(AttachRequest {
                container_id: name.to_owned(),
                ifname: "eth0".to_owned(),
                mac: Some(pod.mac()),
                address,
                ..AttachRequest::default()
            });
            address = Some(held(attached).await.unwrap().addresses[0].addr());
            let recorded = endpoints.pods().into_iter().map(|pod| pod.container_id);
            assert_eq!(Vec::from_iter(recorded), [name]);
            assert_eq!(endpoints.inventory.snapshot().own_pods().len(), 1);
            held(node.release(key(&pod).unwrap())).await.unwrap();
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_pod_whose_port_is_renamed_is_not_absent() {
    on_machine("renamed", &[], async |machine| {
        let pod = AttachmentRef::new("one", "eth0");
        shell(&format!("ip link set dev far alias '{}'", pod.alias()));
        assert!(
            machine
                .host
                .lock()
                .veths()
                .unwrap()
                .contains(&pod.host_veth())
        );
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn exported_routes_follow_the_blocks_and_are_restored() {
    on_machine("exported", &["--route-table=77"], async |mut machine| {
        let block = |network: &str| {
            let range = ipam::Range::of(network.parse().unwrap());
            vec![ipam::NodeBlock { range, number: 1 }]
        };
        let (node, blocks) = (lone_node(), watch::Sender::new(block("10.40.0.0/24")));
        let inventory = Inventory::new(&machine.settings, std::iter::empty());
        let remembered = Remembered::load(&StateDir::new(&machine.settings.state_dir));
        let targets = Targets::new(remembered, 1, node.clone(), <_>::default(), false);
        machine.bench.tasks.keep(ExportedRoutes {
            settings: machine.settings,
            host: machine.host,
            node,
            targets: Arc::new(targets),
            blocks: blocks.subscribe(),
            changes: inventory.changes(),
            inventory,
        });
        let after = async |milliseconds| {
            pass(milliseconds).await;
            shell("ip route show table 77 | cut -d' ' -f1")
        };
        assert_eq!(after(0).await, "10.40.0.0/24\n");
        blocks.send_replace(block("10.41.0.0/24"));
        assert_eq!(after(20).await, "10.41.0.0/24\n");
        shell("ip link set dev br down");
        assert_eq!(after(5000).await, "");
        assert_eq!(machine.bench.kinds(), [Trouble::RouteTable]);
        shell("ip link set dev br up");
        assert_eq!(after(5000).await, "10.41.0.0/24\n");
        assert_eq!(machine.bench.kinds(), []);
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn rules_follow_the_nodes_in_routed_networks() {
    let flags = ["--masquerade-except=192.0.2.0/24"];
    on_machine("routed", &flags, async |mut machine| {
        let inventory = Inventory::new(&machine.settings, std::iter::empty());
        assert!(machine.rules.restore(None).await);
        let nodes = RoutedNodes::new(&machine.settings, &inventory, &machine.rules);
        machine.bench.tasks.keep_now(nodes).await;
        for address in ["192.0.2.7", "192.0.2.8"] {
            let underlay = [address, "198.51.100.1"].map(|one| one.parse().unwrap());
            inventory.set_addresses(underlay, []);
            pass(20).await;
            let set = shell("nft list set inet weft_br routed_nodes");
            assert!(set.contains(&format!("{{ {address} }}")), "{set}");
        }
    });
}
