//! The events that the simulator does not produce.

use std::assert_matches;

use wire::Link;

use super::*;
use crate::kernel_path::direct::Gateway;

const S: fn(u64) -> Duration = Duration::from_secs;
const PEER: PeerId = PeerId([2; 8]);

fn blocks() -> [IpNet; 2] {
    ["10.32.2.0/24", "fd00::200/120"].map(|block| block.parse().unwrap())
}

fn ranges() -> [IpNet; 2] {
    ["10.32.0.0/12", "fd00::/108"].map(|range| range.parse().unwrap())
}

/// A dual-stack controller with an endpoint, and with adopted routes to these blocks.
fn start(adopted: &[IpNet]) -> DirectController {
    let adopted = adopted.iter().map(|block| (*block, true)).collect();
    let mut controller = DirectController::new(PeerId([1; 8]), 0, ranges(), &adopted);
    let endpoint = TestEndpoint {
        address: [10, 32, 1, 9].into(),
        host: [10, 32, 1, 1].into(),
        mtu: 1450,
        direct: true,
        counterparts: None,
    };
    controller.handle(Event::OwnEndpoint(Some(endpoint)), S(0));
    controller
}

/// Answers the controller's questions, and returns the networks that have a route afterwards.
fn pass(controller: &mut DirectController, is_direct: bool, now: Duration) -> Vec<IpNet> {
    let (address, mut routed) = (IpAddr::from([192, 0, 2, 2]), Vec::new());
    while let Some(action) = controller.poll_action(now) {
        match action {
            Action::ReadPeers => {
                let link = Link::vxlan(Some(PEER), (address, 6784).into(), 1450);
                let mut peers = LinkedPeers::default();
                peers.links.insert(PEER, ("peer".parse().unwrap(), link));
                let host = HostState {
                    is_direct,
                    has_rules: true,
                    blocks: [(Owner::Peer(PEER), blocks().into())].into(),
                    released: [([10, 32, 8, 0].into(), [10, 32, 9, 255].into())].into(),
                    ..HostState::default()
                };
                controller.handle(Event::Peers(peers, host), now);
            }
            Action::LookUp(_) => {
                for range in ranges() {
                    let found = [(
                        address,
                        Ok(Gateway {
                            address,
                            interface: 2,
                        }),
                    )]
                    .into();
                    controller.handle(
                        Event::Gateways {
                            range,
                            found,
                            moved: Vec::new(),
                        },
                        now,
                    );
                }
            }
            Action::Install { table, .. } => routed = table.routes.into_keys().collect(),
            _ => {}
        }
    }
    routed
}

#[test]
fn a_failure_ends_only_the_route_of_its_family() {
    let [v4, v6] = blocks();
    for (failed, other) in [(v4, v6), (v6, v4)] {
        let family = Family::of(failed.addr());
        for event in [
            Event::Refused(PEER, failed),
            Event::ChecksFailed(family, vec![PEER]),
        ] {
            let mut controller = start(&blocks());
            assert_eq!(pass(&mut controller, true, S(0)), blocks());
            controller.handle(event, S(1));
            assert_eq!(pass(&mut controller, true, S(1)), [other]);
        }
    }
}

#[test]
fn unwanted_routes_drain_before_the_task_is_done() {
    let mut controller = start(&blocks());
    for (now, is_done) in [(S(0), false), (S(5), true)] {
        assert_eq!(pass(&mut controller, false, now).is_empty(), is_done);
        assert_eq!(controller.is_done(), is_done);
    }
}

#[test]
fn a_tick_without_an_answer_of_the_node_changes_nothing() {
    let mut controller = start(&[]);
    assert_matches!(controller.poll_action(S(0)), Some(Action::ReadPeers));
    assert!(controller.poll_action(S(0)).is_none());
    assert!(!controller.is_done());
}

#[test]
fn routes_without_an_endpoint_are_deselected_once() {
    let mut controller = start(&blocks());
    controller.handle(Event::OwnEndpoint(None), S(1));
    let due = S(1) + NO_ENDPOINT_TIMEOUT;
    assert_eq!(controller.poll_timeout(), Some(due));
    assert!(controller.poll_action(due - S(1)).is_none());
    assert_matches!(controller.poll_action(due), Some(Action::Deselect));
    assert_eq!(controller.poll_timeout(), None);
}

#[test]
fn adopted_routes_end_with_their_blocks() {
    for (third, is_kept) in [(7, true), (8, false), (9, false), (10, true)] {
        let block = IpNet::new([10, 32, third, 0].into(), 24).unwrap();
        let routed = pass(&mut start(&[block]), true, S(0));
        assert_eq!(routed.contains(&block), is_kept, "{block}");
    }
}
