//! What this node knows of nodes whose routers are away.

use mesh::SplitMix64;
use policy::Owner;

use super::*;

const NODES: u8 = 4;
const ADDRESSES: u8 = 6;

fn address(number: u8) -> IpAddr {
    IpAddr::from([10, 40, 0, number])
}

fn fresh(node: u8) -> Snapshot {
    Snapshot::new(format!("n{node}").parse().unwrap(), range(), false)
}

/// The records of a node with these pods. Each has its address's number and a name.
fn records(node: u8, pods: &BTreeMap<u8, String>) -> BTreeSet<Vec<u8>> {
    let mut inventory = fresh(node);
    for (number, name) in pods {
        let (attachment, mut pod) = own_pod("shop", name, &address(*number).to_string());
        pod.names = vec![name.clone()];
        inventory.add_pod(attachment, pod);
    }
    inventory.announcements()
}

/// Pods start and end, and routers go away. The address of a pod whose router is away may go to
/// another node. This router restarts at any time.
#[test]
#[ignore = "slow: .ci/full"]
fn each_address_has_the_labels_and_the_name_of_its_last_owner() {
    for seed in 0..200 {
        let mut random = SplitMix64::new(seed);
        let mut below = |bound: u8| u8::try_from(random.below(bound.into())).unwrap();
        let mut inventory = fresh(NODES);
        let mut owners: BTreeMap<u8, (u8, String)> = BTreeMap::new();
        let mut away = BTreeSet::new();
        for step in 0..60 {
            let (node, number) = (below(NODES), below(ADDRESSES));
            let owner = owners.get(&number).map(|(owner, _)| *owner);
            let news = match below(8) {
                0 => {
                    let saved = inventory.save(1, Vec::new());
                    inventory = fresh(NODES);
                    inventory.restore(&saved, &[]).unwrap();
                    None
                }
                1 | 2 => {
                    away.insert(node);
                    Some((PeerId([node; 8]), News::Away))
                }
                3 => {
                    owners.retain(|_, (owner, _)| *owner != node);
                    Some(announced(node, BTreeSet::new()))
                }
                _ => {
                    away.remove(&node);
                    if owner == Some(node) {
                        owners.remove(&number);
                    } else if owner.is_none_or(|owner| away.contains(&owner)) {
                        owners.insert(number, (node, format!("pod{step}")));
                    }
                    let own = owners.iter().filter(|(_, (owner, _))| *owner == node);
                    let own = own.map(|(number, (_, name))| (*number, name.clone()));
                    Some(announced(node, records(node, &own.collect())))
                }
            };
            inventory.update_peers(news);

            let cluster = inventory.cluster();
            let names = inventory.peers().flat_map(|(_, peer)| peer.names.iter());
            let names: Vec<_> = names.collect();
            for number in 0..ADDRESSES {
                let wanted = owners.get(&number).map(|(_, name)| name);
                let found = match cluster.owner(address(number)) {
                    Owner::Pod(pod) => Some(&pod.name),
                    Owner::Node(_) | Owner::Host(_) | Owner::Nobody => None,
                };
                assert_eq!(found, wanted, "seed {seed}, step {step}");
                let named = names
                    .iter()
                    .filter(|(_, pod)| pod.addresses == [address(number)]);
                let named = named.map(|(name, _)| *name);
                assert!(named.eq(wanted), "seed {seed}, step {step}: {names:?}");
            }
        }
    }
}

/// A router that loses power counts as present for some seconds.
#[test]
fn later_announcement_wins_after_a_restart() {
    for [earlier, later] in [[1, 2], [2, 1]] {
        let mut before = fresh(0);
        for (node, name) in [(earlier, "old"), (later, "new")] {
            let pods = [(7, name.to_owned())].into();
            before.update_peers([announced(node, records(node, &pods))]);
        }
        let mut after = fresh(0);
        after.restore(&before.save(1, Vec::new()), &[]).unwrap();
        let pods = after.cluster().pods;
        assert!(pods.iter().map(|pod| &pod.name).eq(["new"]), "{pods:?}");
    }
}

#[test]
fn node_that_is_away_keeps_its_addresses_until_another_one_has_them() {
    let with_gateway = |node: u8, gateway: u8| {
        let mut inventory = fresh(node);
        inventory.set_addresses([BTreeSet::new(), [address(gateway)].into()]);
        announced(node, inventory.announcements())
    };
    let owner = |inventory: &Snapshot, number| match inventory.cluster().owner(address(number)) {
        Owner::Node(node) => node.name.clone(),
        other => format!("{other:?}"),
    };
    let mut inventory = fresh(0);
    let pods = [(8, "old".to_owned())].into();
    inventory.update_peers([with_gateway(1, 7), announced(2, records(2, &pods))]);
    inventory.update_peers([1, 2].map(|node| (PeerId([node; 8]), News::Away)));
    assert_eq!(owner(&inventory, 7), "n1");
    assert_eq!(
        inventory.peers().filter(|(_, peer)| peer.is_away).count(),
        2
    );
    inventory.update_peers([with_gateway(3, 7), with_gateway(4, 8)]);
    assert_eq!([7, 8].map(|number| owner(&inventory, number)), ["n3", "n4"]);
}

#[test]
fn saved_labels_of_own_pods_await_the_api_server() {
    let mut after = Snapshot::new("n1".parse().unwrap(), range(), true);
    assert!(!after.awaits_labels(), "a node without pods");
    let (attachment, pod) = own_pod("shop", "server", SERVER);
    after.add_pod(attachment, pod);
    assert!(
        after
            .restore(&two_nodes().save(1, Vec::new()), &[])
            .is_some()
            && after.awaits_labels()
    );
    let listed = [("shop".to_owned(), "server".to_owned())].into();
    assert!(after.keep_descriptions(&listed) && !after.awaits_labels());
}
