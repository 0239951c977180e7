use std::assert_matches;
use std::time::Duration;

use mesh::links::LinkState;
use proptest::prelude::*;
use wire::PeerId;

use super::choice::{GRACE_PERIOD, Health};
use super::*;
use crate::inventory::News;
use crate::inventory::tests::{own_pod, range};
use crate::policies::{Manifests, parse};
use crate::rules::egress::Exit;
use crate::settings::PodsToNodes;

const SECOND: Duration = Duration::from_secs(1);

fn id(node: u8) -> PeerId {
    PeerId([node; 8])
}

fn bridge(node: u8) -> IpAddr {
    [10, 32, node, 1].into()
}

fn egress_address(node: u8) -> IpAddr {
    [192, 0, 2, 100 + node].into()
}

/// A node with a pod in the Namespace `pay`, and these addresses of its own.
fn node(number: u8, addresses: &[IpAddr], offer: &[(IpAddr, bool)]) -> Snapshot {
    let mut node = Snapshot::new(format!("n{number}").parse().unwrap(), range(), false);
    node.set_addresses([addresses.iter().copied().collect(), [bridge(number)].into()]);
    node.set_egress(offer.iter().copied().collect());
    let (attachment, pod) = own_pod("pay", "api", &format!("10.32.{number}.2"));
    node.add_pod(attachment, pod);
    node
}

fn announce(to: &mut Snapshot, number: u8, name: &str, records: BTreeSet<Vec<u8>>) {
    let records = records.into_iter().map(Into::into).collect();
    to.update_peers([(id(number), News::Announced(name.parse().unwrap(), records))]);
}

fn meet(to: &mut Snapshot, number: u8, other: &Snapshot) {
    announce(to, number, other.node().as_str(), other.announcements());
}

fn bindings(gateways: &[u8]) -> Bindings {
    let binding = Binding {
        sources: gateways.iter().copied().map(egress_address).collect(),
        destinations: Vec::new(),
    };
    [("pay".to_owned(), Ok(binding))].into()
}

/// Node 1 beside the gateways 2 to 4, which have an uplink or not.
fn demand(uplinks: [bool; 3]) -> Demand {
    let mut inventory = node(1, &[], &[]);
    for (number, works) in (2..).zip(uplinks) {
        let gateway = node(number, &[], &[(egress_address(number), works)]);
        meet(&mut inventory, number, &gateway);
    }
    Demand::new(&inventory, &bindings(&[2, 3, 4]))
}

/// The node that the packets of the first pods are routed to.
fn routed(plan: &Plan) -> Option<u8> {
    let Exit::Gateway(mark) = plan.steered[0].exit else {
        return None;
    };
    (2..5).find(|node| bridge(*node) == plan.gateways[&mark])
}

fn observed(health: [Health; 3]) -> BTreeMap<PeerId, Health> {
    (2..).map(id).zip(health).collect()
}

proptest! {
    /// Also across restarts, and a mark keeps its meaning.
    #[test]
    fn the_first_working_gateway_is_chosen_and_stays_until_it_fails(
        steps in prop::collection::vec(any::<([bool; 3], [bool; 3], bool)>(), 1..20),
    ) {
        let (mut chooser, mut last, mut marks) = (Chooser::default(), None, BTreeMap::new());
        for (now, (links, uplinks, restarts)) in (0..).map(|step| SECOND * step).zip(steps) {
            if restarts {
                let saved = serde_json::to_vec(&chooser.choices).unwrap();
                chooser = Chooser::new(serde_json::from_slice(&saved).unwrap());
            }
            let health = links.map(|is_up| if is_up { Health::Working } else { Health::Failed });
            chooser.observe(observed(health), now);
            let plan = chooser.plan(&demand(uplinks).groups, now);
            let works = |node: &u8| links[usize::from(node - 2)] && uplinks[usize::from(node - 2)];
            last = last.filter(works).or((2..5).find(works));
            prop_assert_eq!(routed(&plan), last);
            prop_assert_eq!(plan.status[0].address, last.map(egress_address));
            prop_assert_eq!(plan.steered[0].exit == Exit::Closed, last.is_none());
            prop_assert_eq!(plan.faults.contains_key("pay"), last.is_none());
            for (mark, via) in &plan.gateways {
                prop_assert_eq!(marks.get(mark).unwrap_or(via), via);
            }
            marks = plan.gateways;
        }
    }
}

#[test]
fn gateway_outlasts_a_start_but_not_silence() {
    use Health::{Failed, Silent, Unknown, Working};
    let (mut chooser, demand) = (Chooser::default(), demand([true; 3]));
    let grace = GRACE_PERIOD.as_secs();
    for (secs, health, expected, is_fault) in [
        (0, [Working; 3], 2, false),
        (1, [Unknown, Working, Working], 2, false),
        (grace, [Unknown, Working, Working], 2, false),
        (grace + 1, [Unknown, Working, Working], 3, false),
        (20, [Failed, Silent, Working], 4, false),
        (21, [Failed, Failed, Silent], 4, true),
    ] {
        let now = Duration::from_secs(secs);
        chooser.observe(observed(health), now);
        let plan = chooser.plan(&demand.groups, now);
        assert_eq!(routed(&plan), Some(expected), "at {secs} s");
        assert_eq!(!plan.faults.is_empty(), is_fault, "at {secs} s");
    }
    let never = Some((LinkState::Connecting, GRACE_PERIOD));
    assert_eq!(Health::new(never, false, GRACE_PERIOD), Failed);
    assert_eq!(Health::new(None, false, SECOND), Unknown);
}

#[test]
fn standby_serves_other_nodes_while_its_own_pods_take_the_first_gateway() {
    let mut inventory = node(3, &[], &[(egress_address(3), true)]);
    meet(
        &mut inventory,
        2,
        &node(2, &[], &[(egress_address(2), true)]),
    );
    let mut chooser = Chooser::default();
    chooser.observe(observed([Health::Working; 3]), SECOND);
    let plan = chooser.plan(&Demand::new(&inventory, &bindings(&[2, 3])).groups, SECOND);
    assert_eq!(routed(&plan), Some(2));
    let served = &plan.steered[1];
    assert_eq!(*served.pods, [IpAddr::from([10, 32, 2, 2])].into());
    assert_matches!(served.exit, Exit::Here(_, own) if own == egress_address(3));
}

#[test]
fn annotation_alone_claims_no_address() {
    let mut inventory = node(1, &[egress_address(1)], &[]);
    let other = [
        r#"{"node":{"addresses":["192.0.2.102"],"overlay_addresses":["10.32.2.1"]}}"#,
        r#"{"pod":{"namespace":"pay","name":"a","addresses":["10.32.2.2"]}}"#,
    ];
    announce(&mut inventory, 2, "other", other.map(Vec::from).into());
    let demand = Demand::new(&inventory, &bindings(&[1, 2]));
    let plan = Chooser::default().plan(&demand.groups, SECOND);
    assert_eq!(plan.steered[0].exit, Exit::Closed);
    assert!(plan.faults["pay"].contains("--egress-addresses"));
}

#[test]
fn namespaces_beyond_the_last_mark_are_closed() {
    let address = |number: u8| IpAddr::from([198, 51, 100, number]);
    let offer: Vec<_> = (0..=252).map(|number| (address(number), true)).collect();
    let (mut inventory, mut bindings) = (node(1, &[], &offer), Bindings::new());
    for number in 0..=252 {
        let name = format!("ns{number:03}");
        let (attachment, pod) = own_pod(&name, &name, &format!("10.33.0.{number}"));
        inventory.add_pod(attachment, pod);
        let (sources, destinations) = (vec![address(number)], Vec::new());
        bindings.insert(
            name,
            Ok(Binding {
                sources,
                destinations,
            }),
        );
    }
    let plan = Chooser::default().plan(&Demand::new(&inventory, &bindings).groups, SECOND);
    assert_eq!(Vec::from_iter(plan.faults.keys()), ["ns252"]);
    assert_eq!(plan.steered[252].exit, Exit::Closed);
}

#[test]
fn pods_take_the_overlay_to_unambiguous_addresses_that_the_underlay_misses() {
    let ip = |text: &str| text.parse::<IpAddr>().unwrap();
    let peers: [(&[&str], _); 8] = [
        (&["10.1.0.2", "203.0.113.2"], Some("10.1.0.2")),
        // A cloud whose links use IPv6.
        (&["10.1.0.3", "2001:db8::3"], Some("2001:db8::3")),
        // Behind NAT, and with its public address in the Node.
        (&["192.168.7.4"], Some("198.51.100.4")),
        (&["192.168.7.5", "198.51.100.5"], Some("198.51.100.5")),
        // Relayed.
        (&["192.168.8.6"], None),
        (&["203.0.113.7"], None),
        // Two homes.
        (&["192.168.9.9"], Some("198.51.100.8")),
        (&["192.168.9.9"], Some("198.51.100.9")),
    ];
    let (mut inventory, mut links) = (node(1, &[], &[]), BTreeMap::new());
    for (number, (addresses, link)) in (2..).zip(peers) {
        let addresses = Vec::from_iter(addresses.iter().copied().map(ip));
        meet(&mut inventory, number, &node(number, &addresses, &[]));
        links.insert(id(number), link.map(ip));
    }
    let hidden = nodes::hidden(&inventory, &links, &BTreeSet::new());
    let without_links = nodes::hidden(&inventory, &BTreeMap::new(), &hidden);
    assert_eq!(without_links, hidden);
    let shadowed = [ip(peers[2].0[0])].into();
    let routes = |mode| nodes::routes(&inventory, mode, [&hidden, &shadowed]);
    let first = |number: u8| (ip(peers[usize::from(number - 2)].0[0]), bridge(number));
    assert_eq!(routes(PodsToNodes::Underlay), [].into());
    assert_eq!(routes(PodsToNodes::Auto), [4, 5, 6].map(first).into());
    let public = [
        (ip("203.0.113.2"), bridge(2)),
        (ip("198.51.100.5"), bridge(5)),
    ];
    assert_eq!(
        routes(PodsToNodes::Overlay),
        (2..8).map(first).chain(public).collect()
    );
    assert_eq!(
        routes(PodsToNodes::Encrypted),
        [2, 3, 5, 6, 7]
            .map(first)
            .into_iter()
            .chain(public)
            .collect()
    );
}

#[test]
fn relay_counts_only_after_a_while() {
    let (mut relays, direct) = (nodes::Relays::default(), Some(IpAddr::from([10, 0, 0, 2])));
    for (secs, link, counts) in [
        (0, None, false),
        (5, None, true),
        (6, direct, true),
        (7, None, false),
        (65, None, false),
        (66, None, true),
    ] {
        let settled = relays.settled([(id(2), link)].into(), Duration::from_secs(secs));
        assert_eq!(!settled.is_empty(), counts, "{secs}");
    }
}

#[test]
fn rest_does_not_shorten_the_hold_down_of_a_relay() {
    let (direct, at) = (Some(IpAddr::from([10, 0, 0, 2])), Duration::from_secs);
    for rest in [0, 10, 55] {
        let mut relays = nodes::Relays::default();
        relays.settled([(id(2), direct)].into(), at(0));
        assert!(!relays.is_waiting);
        relays.rested(at(0), at(rest));
        for (secs, counts) in [(5, false), (59, false), (60, true)] {
            let settled = relays.settled([(id(2), None)].into(), at(rest + secs));
            assert_eq!((!settled.is_empty(), relays.is_waiting), (counts, !counts));
        }
    }
}

#[test]
fn slips_in_a_namespace_resemble_the_annotation() {
    for (rest, is_slip) in [
        ("annotations: 'weft/egress:192.0.2.7'}", true),
        ("annotations: {weft/egress=192.0.2.7}}", true),
        ("labels: {weft/egress: 192.0.2.7}}", true),
        ("}, annotations: {weft/egress: 192.0.2.7}", true),
        ("annotations: {weft.io/egress: 192.0.2.7}}", true),
        ("annotations: {Weft/Egres: 192.0.2.7}}", true),
        (
            "annotations: {weft/egress-to: '', note: 'had weft/egress'}}",
            false,
        ),
        ("labels: {app: weft-egress}}", false),
    ] {
        let text = format!("{{apiVersion: v1, kind: Namespace, metadata: {{name: pay, {rest}}}");
        let (mut manifests, parsed) = (Manifests::default(), parse(&text).unwrap().0);
        for (name, manifest) in parsed {
            manifests.apply(name, manifest);
        }
        assert_eq!(
            manifests.misplaced_egress("pay").is_some(),
            is_slip,
            "{rest}"
        );
    }
}
