mod away;

use super::*;

pub(crate) const SERVER: &str = "10.32.0.2";
pub(crate) const CLIENT: &str = "10.40.0.3";

pub(crate) fn range() -> Ranges {
    "10.32.0.0/12".parse().unwrap()
}

pub(crate) fn own_pod(namespace: &str, name: &str, address: &str) -> (AttachmentRef, OwnPod) {
    let attachment = AttachmentRef::new(name, "eth0");
    let address = format!("{address}/12").parse().unwrap();
    let pod = OwnPod {
        names: Vec::new(),
        pod: PodRef {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: None,
        },
        interface: PodInterface::new(&attachment, attachment.mac(), &[address]),
        labels: Labels::new(),
    };
    (attachment, pod)
}

/// A node with the pod `server`, and another one that has announced the pod `client`.
pub(crate) fn two_nodes() -> Snapshot {
    let mut other = Snapshot::new("n2".parse().unwrap(), range(), true);
    let (attachment, pod) = own_pod("shop", "client", CLIENT);
    other.add_pod(attachment, pod);
    other.describe("shop", "client", Some(description("client")));

    let mut inventory = Snapshot::new("n1".parse().unwrap(), range(), true);
    inventory.update_peers([announced(2, other.announcements())]);
    let (attachment, pod) = own_pod("shop", "server", SERVER);
    inventory.add_pod(attachment, pod);
    inventory.describe("shop", "server", Some(description("server")));
    inventory
}

/// The node with this number announces records.
pub(crate) fn announced(node: u8, records: BTreeSet<Vec<u8>>) -> (PeerId, News) {
    let name = format!("n{node}").parse().unwrap();
    let records = records.into_iter().map(Into::into).collect();
    (PeerId([node; 8]), News::Announced(name, records))
}

pub(crate) fn description(app: &str) -> PodDescription {
    PodDescription {
        labels: [("app".to_owned(), app.to_owned())].into(),
        ports: vec![NamedPort {
            name: "web".to_owned(),
            protocol: policy::Protocol::Tcp,
            port: 80,
        }],
        ..PodDescription::default()
    }
}

#[test]
fn readers_keep_their_snapshot_and_share_its_pods() {
    let inventory = Inventory::from(two_nodes());
    let (before, mut changes) = (inventory.snapshot(), inventory.changes());
    assert!(Arc::ptr_eq(&before, &inventory.snapshot()));

    let address: IpAddr = "192.0.2.1".parse().unwrap();
    inventory.set_addresses([address], []);
    assert!(changes.has_changed().unwrap());
    changes.mark_unchanged();
    inventory.set_addresses([address], []);
    assert!(!changes.has_changed().unwrap());

    let after = inventory.snapshot();
    let is_node = |all: &Snapshot| matches!(all.cluster().owner(address), policy::Owner::Node(_));
    assert!(is_node(&after) && !is_node(&before));
    let id = PeerId([2; 8]);
    assert!(Arc::ptr_eq(
        before.peers.get(id).unwrap(),
        after.peers.get(id).unwrap()
    ));

    inventory.announced(id, "n2".parse().unwrap(), Vec::new());
    assert!(changes.has_changed().unwrap());
    assert!(inventory.snapshot().peer(id).is_none() && after.peer(id).is_some());
}

#[test]
fn unused_addresses_are_in_the_range_and_belong_to_no_pod() {
    let asked = [SERVER, CLIENT, "10.32.0.99", "192.0.2.1"].map(|text| text.parse().unwrap());
    assert_eq!(two_nodes().unused(asked.into()), [asked[2]].into());
}

#[test]
fn own_pod_takes_its_address_from_a_node_that_is_away() {
    let mut inventory = two_nodes();
    inventory.update_peers([(PeerId([2; 8]), News::Away)]);
    let (attachment, pod) = own_pod("shop", "new", CLIENT);
    inventory.add_pod(attachment.clone(), pod);
    inventory.remove_pod(&attachment);
    let pods = inventory.cluster().pods;
    assert!(pods.iter().map(|pod| &pod.name).eq(["server"]), "{pods:?}");
}

/// Otherwise a restarted router fetches them again.
#[test]
fn saved_records_of_a_peer_are_exact() {
    for names in [&[][..], &["web", "client", "db"]] {
        let mut other = Snapshot::new("n2".parse().unwrap(), range(), true);
        other.set_addresses([["192.0.2.1".parse().unwrap()].into(), BTreeSet::new()]);
        let mut inventory = Snapshot::new("n1".parse().unwrap(), range(), true);
        let (file, mut journal) = (inventory.save(1, Vec::new()), Vec::new());
        for (name, address) in [("client", CLIENT), ("server", SERVER)] {
            let (attachment, mut pod) = own_pod("shop", name, address);
            pod.names = valid_names(names);
            other.add_pod(attachment, pod);
            other.describe("shop", name, Some(description(name)));
            let earlier = inventory.clone();
            inventory.update_peers([announced(2, other.announcements())]);
            journal.extend(inventory.save_changes(1, &earlier, None));
        }
        for (file, journal) in [(file, journal), (inventory.save(2, Vec::new()), Vec::new())] {
            let mut after = Snapshot::new("n1".parse().unwrap(), range(), true);
            after.restore(&file, &journal).unwrap();
            let saved = after.peer(PeerId([2; 8])).unwrap().encoded_records();
            let saved: BTreeSet<_> = saved.iter().map(|record| record.to_vec()).collect();
            assert_eq!(saved, other.announcements());
        }
    }
}
