use std::assert_matches;

use hostnet::plan::{self, BridgeSpec, Plan, PlanError, Step, TapSpec};
use hostnet::{BridgeOptions, Netlink, Offloads, Tap, TapOptions};
use ipnet::IpNet;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use wire::Mac;

use crate::world::{World, net, veth, wait_for};

fn spec() -> BridgeSpec {
    BridgeSpec {
        name: "weft".to_owned(),
        owner: "node-1".to_owned(),
        mac: Some(Mac([2, 0, 0, 0, 0, 1])),
        mtu: 1450,
        addresses: vec![net("10.32.0.1/12"), net("fd00::1/64")],
        tap: Some(TapSpec {
            name: "weft-tap".to_owned(),
            mtu: 1450,
            tx_queue_len: 2000,
            isolated: false,
        }),
        adopt: false,
    }
}

fn tap(world: &World) -> Tap {
    let options = TapOptions {
        name: "weft-tap",
        queues: 2,
        vnet_hdr: true,
        offloads: Offloads::ALL,
    };
    world.run(|| Tap::open(&options).unwrap())
}

/// Waits until the device is gone: another test's child holds it until its exec(2).
fn close(tap: Tap, netlink: &mut Netlink) {
    drop(tap);
    wait_for("the TAP to go", || {
        netlink.link("weft-tap").unwrap().is_none().then_some(())
    });
}

fn planned(netlink: &mut Netlink, spec: &BridgeSpec) -> Result<Plan, PlanError> {
    let observed = plan::observe(netlink, spec).unwrap();
    plan::bridge_plan(&observed, spec)
}

fn torn_down(netlink: &mut Netlink, spec: &BridgeSpec) -> Plan {
    let observed = plan::observe(netlink, spec).unwrap();
    let plan = plan::teardown_plan(&observed, spec);
    let errors = plan::apply_all(netlink, &plan);
    assert!(errors.is_empty(), "{errors:?}");
    plan
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn the_bridge_is_created_once_and_deleted() {
    let world = World::new();
    let mut netlink = world.netlink();
    let _tap = tap(&world);
    let before = netlink.links().unwrap().len();
    let plan = planned(&mut netlink, &spec()).unwrap();
    plan::apply(&mut netlink, &plan).unwrap();
    assert_eq!(planned(&mut netlink, &spec()).unwrap(), Plan::default());

    let bridge = netlink.link("weft").unwrap().unwrap();
    let port = netlink.link("weft-tap").unwrap().unwrap();
    assert!(
        bridge.up && port.up && !port.link_local,
        "{bridge:?} {port:?}"
    );
    assert_eq!(
        (port.master, port.mtu, port.tx_queue_len),
        (Some(bridge.index), 1450, 2000)
    );
    assert!(netlink.addresses(port.index).unwrap().is_empty());
    let addresses = netlink.addresses(bridge.index).unwrap();
    assert!(
        spec().addresses.iter().all(|a| addresses.contains(a)),
        "{addresses:?}"
    );

    torn_down(&mut netlink, &spec());
    assert_eq!(netlink.links().unwrap().len(), before);
    assert!(torn_down(&mut netlink, &spec()).is_empty());
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_modified_bridge_is_repaired() {
    let (world, pod) = (World::new(), World::new());
    let mut netlink = world.netlink();
    let first = tap(&world);
    let plan = planned(&mut netlink, &spec()).unwrap();
    plan::apply(&mut netlink, &plan).unwrap();
    let bridge = netlink.link("weft").unwrap().unwrap().index;
    let mut request = veth("vw1", "eth0", &pod.ns);
    request.master = Some(bridge);
    netlink.add_veth(&request).unwrap();

    // After a restart the TAP is gone, and somebody has changed settings.
    close(first, &mut netlink);
    netlink.set_mtu(bridge, 1400).unwrap();
    netlink.set_down(bridge).unwrap();
    netlink.add_address(bridge, net("10.99.0.1/16")).unwrap();
    netlink.del_address(bridge, net("10.32.0.1/12")).unwrap();
    let _second = tap(&world);
    let plan = planned(&mut netlink, &spec()).unwrap();
    assert!(
        !plan
            .steps
            .iter()
            .any(|step| matches!(step, Step::AddBridge { .. })),
        "{plan:?}"
    );
    plan::apply(&mut netlink, &plan).unwrap();
    assert_eq!(planned(&mut netlink, &spec()).unwrap(), Plan::default());
    assert!(
        !netlink
            .addresses(bridge)
            .unwrap()
            .contains(&net("10.99.0.1/16"))
    );
    // The pod's port is still in the bridge.
    assert_eq!(netlink.link("vw1").unwrap().unwrap().master, Some(bridge));
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_foreign_bridge_is_rejected_or_adopted_and_never_deleted() {
    let world = World::new();
    let mut netlink = world.netlink();
    let _tap = tap(&world);
    let mac = Mac([2, 0, 0, 0, 0, 9]);
    let options = BridgeOptions {
        mac: Some(mac),
        mtu: 1500,
        alias: None,
    };
    let bridge = netlink.add_bridge("weft", &options).unwrap();
    netlink.add_address(bridge, net("192.0.2.1/24")).unwrap();

    let error = planned(&mut netlink, &spec()).unwrap_err();
    assert!(
        matches!(error, PlanError::Foreign { .. }) && error.to_string().contains("--bridge"),
        "{error}"
    );
    assert!(torn_down(&mut netlink, &spec()).is_empty());

    let adopting = BridgeSpec {
        adopt: true,
        ..spec()
    };
    let plan = planned(&mut netlink, &adopting).unwrap();
    plan::apply(&mut netlink, &plan).unwrap();
    assert!(planned(&mut netlink, &adopting).unwrap().is_empty());
    let adopted = netlink.link("weft").unwrap().unwrap();
    assert_eq!((adopted.mac, adopted.alias, adopted.up), (mac, None, true));
    torn_down(&mut netlink, &adopting);
    assert!(netlink.link("weft").unwrap().is_some());
    let left: Vec<_> = netlink
        .addresses(bridge)
        .unwrap()
        .into_iter()
        .filter(|a| matches!(a, IpNet::V4(_)))
        .collect();
    assert_eq!(left, [net("192.0.2.1/24")]);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_bridge_of_another_node_is_rejected_while_its_router_runs() {
    let world = World::new();
    let mut netlink = world.netlink();
    let tap = tap(&world);
    let other = BridgeSpec {
        owner: "node-2".to_owned(),
        ..spec()
    };
    let plan = planned(&mut netlink, &other).unwrap();
    plan::apply(&mut netlink, &plan).unwrap();
    let without_tap = BridgeSpec {
        tap: None,
        ..spec()
    };
    let error = planned(&mut netlink, &without_tap).unwrap_err();
    assert_eq!(
        error,
        PlanError::OtherNode {
            name: "weft".to_owned(),
            owner: "node-2".to_owned()
        }
    );
    assert!(torn_down(&mut netlink, &without_tap).is_empty());
    // The machine may have got another name.
    close(tap, &mut netlink);
    let plan = planned(&mut netlink, &without_tap).unwrap();
    plan::apply(&mut netlink, &plan).unwrap();
    assert!(!torn_down(&mut netlink, &without_tap).is_empty());
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn other_interfaces_are_rejected_and_unchanged() {
    let (world, pod) = (World::new(), World::new());
    let mut netlink = world.netlink();
    let made = netlink.add_veth(&veth("weft", "eth0", &pod.ns)).unwrap();
    let error = planned(&mut netlink, &spec()).unwrap_err();
    assert_eq!(
        error.to_string(),
        "weft is a veth, not a bridge: choose another name with --bridge, or delete it"
    );
    assert!(
        torn_down(
            &mut netlink,
            &BridgeSpec {
                adopt: true,
                ..spec()
            }
        )
        .is_empty()
    );
    netlink.rename(made.host, "weft-tap").unwrap();
    let error = planned(&mut netlink, &spec()).unwrap_err();
    assert_matches!(error, PlanError::NotATap { .. }, "{error}");
    netlink.delete_link(made.host).unwrap();
    let error = planned(&mut netlink, &spec()).unwrap_err();
    assert_matches!(error, PlanError::NoTap { .. }, "{error}");
}

/// plan(observe(apply(plan))) is empty, for any earlier state and any wanted state.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn the_plan_after_applying_is_empty() {
    let world = World::new();
    let mut netlink = world.netlink();
    let _tap = tap(&world);
    let address = prop_oneof![
        // 10.32.0.3 could be the broadcast address of another one.
        (0u8..3, 8u8..=32).prop_map(|(host, len)| net(&format!("10.32.0.{host}/{len}"))),
        (1u8..4).prop_map(|host| net(&format!("fd00::{host}/64"))),
    ];
    let specs = (
        proptest::option::of(0u8..3),
        1280u16..9000,
        proptest::collection::vec(address, 0..4),
        proptest::option::of(1u32..5000),
        any::<bool>(),
    )
        .prop_map(|(mac, mtu, addresses, queue, adopt)| BridgeSpec {
            mac: mac.map(|last| Mac([2, 0, 0, 0, 0, last])),
            mtu,
            addresses,
            tap: queue.map(|tx_queue_len| TapSpec {
                tx_queue_len,
                mtu,
                isolated: tx_queue_len % 2 == 0,
                name: "weft-tap".to_owned(),
            }),
            adopt,
            ..spec()
        });
    // Each case starts from the state of the previous one.
    let mut runner = TestRunner::new(Config::with_cases(60));
    let netlink = std::cell::RefCell::new(&mut netlink);
    runner
        .run(&specs, |spec| {
            let mut netlink = netlink.borrow_mut();
            let plan = planned(&mut netlink, &spec).unwrap();
            plan::apply(&mut netlink, &plan).map_err(|e| TestCaseError::fail(format!("{e:?}")))?;
            prop_assert_eq!(planned(&mut netlink, &spec).unwrap(), Plan::default());
            Ok(())
        })
        .unwrap();
}
