//! Address ranges without configuration, and lost state directories.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};
use std::{fs, thread};

use control::{AttachRequest, Client, is_of_router};
use hostnet::Netlink;
use lab::layout::IFNAME;
use lab::world::{Pod, World};
use nix::sys::signal::Signal;

use crate::cluster::{PATIENCE, assert_all_reach, cluster, eventually};

fn attach(world: &World, node: usize, container: &str) -> String {
    let client = Client::new(&world.nodes[node].layout.socket, PATIENCE);
    let request = AttachRequest {
        container_id: container.to_owned(),
        ifname: "eth0".to_owned(),
        ..AttachRequest::default()
    };
    let attached = client.attach(&request);
    let attached = attached.unwrap_or_else(|error| panic!("{error}\n{}", world.log_tails()));
    attached.addresses[0].to_string()
}

fn wait_ready(world: &World, node: usize) {
    let node = &world.nodes[node];
    eventually("addresses can be allocated", || {
        node.status().is_ok_and(|status| status.ipam.ready)
    });
}

/// Pods keep their addresses after the state directory is lost, with and without a peer (H3).
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i1_addresses_in_use_survive_the_loss_of_state() {
    for nodes in [1, 2] {
        let mut world = cluster(nodes, 3, &[]);
        let last = usize::from(nodes) - 1;
        world.end_router(last, Signal::SIGKILL).unwrap();
        let state = world.nodes[last].layout.state_dir.clone();
        fs::remove_dir_all(&state).unwrap();
        fs::create_dir(&state).unwrap();
        world.start_router_again(last, &[]).unwrap();
        wait_ready(&world, last);
        let pods = world.pods.iter().map(|pod| pod.address.to_string());
        let mut addresses: BTreeSet<String> = pods.collect();
        for i in 0..3 {
            let address = attach(&world, last, &format!("new{i}"));
            assert!(
                addresses.insert(address.clone()),
                "{address} is given twice"
            );
        }
    }
}

/// Somebody deletes the directory while the router runs.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i7_deleted_state_directory_is_restored() {
    let mut world = cluster(1, 2, &[]);
    let state = world.nodes[0].layout.state_dir.clone();
    let known = |world: &World| {
        let mut status = world.nodes[0].status().unwrap();
        // The router may take its own a moment later.
        let held = &mut status.ipam.allocations;
        held.retain(|held| !is_of_router(&held.container_id));
        (status.node.id, status.ipam.block, status.ipam.allocations)
    };
    let before = known(&world);
    // In one step, because the router may be writing there.
    fs::rename(&state, state.with_extension("deleted")).unwrap();
    eventually("all is there again", || {
        ["identity.key", "attachments.json", "ipam.redb"]
            .iter()
            .all(|file| state.join(file).exists())
    });
    world.end_router(0, Signal::SIGKILL).unwrap();
    world.start_router_again(0, &[]).unwrap();
    wait_ready(&world, 0);
    assert_eq!(known(&world), before);
}

/// After a reboot, the addresses of all containers of before are free at once. A container that is
/// still there keeps its own, even if the machine's boot ID has changed.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i1_i7_a_reboot_frees_the_addresses_of_ended_containers_alone() {
    let mut world = cluster(1, 4, &[]);
    let pods: Vec<_> = world.pods.iter().map(|pod| pod.address.addr()).collect();
    let boot = world.nodes[0].layout.state_dir.join("boot");
    for (ended, file, left) in [
        // In the same boot, an ADD may be under way that has no interface yet.
        (0..1, fs::read_to_string(&boot).unwrap(), 0..4),
        (1..3, "another boot".to_owned(), 3..4),
    ] {
        world.end_router(0, Signal::SIGKILL).unwrap();
        world.pods[ended].iter().for_each(delete_interface);
        fs::write(&boot, file).unwrap();
        world.start_router_again(0, &[]).unwrap();
        wait_ready(&world, 0);
        assert_eq!(held_by_pods(&world), pods[left].iter().copied().collect());
    }
}

/// The boot file says whether the release is still due, so it changes last.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_router_that_is_killed_after_a_reboot_leaves_no_address_behind() {
    let mut world = cluster(1, 4, &[]);
    let boot = world.nodes[0].layout.state_dir.join("boot");
    world.end_router(0, Signal::SIGKILL).unwrap();
    world.pods.iter().for_each(delete_interface);
    fs::write(&boot, "another boot").unwrap();

    world.start_router_again(0, &[]).unwrap();
    let deadline = Instant::now() + PATIENCE;
    while fs::read(&boot).is_ok_and(|id| id == b"another boot") {
        assert!(Instant::now() < deadline, "{}", world.log_tails());
        thread::sleep(Duration::from_millis(1));
    }
    world.end_router(0, Signal::SIGKILL).unwrap();

    world.start_router_again(0, &[]).unwrap();
    wait_ready(&world, 0);
    assert_eq!(held_by_pods(&world), BTreeSet::new());
}

fn held_by_pods(world: &World) -> BTreeSet<IpAddr> {
    let held = world.nodes[0].status().unwrap().ipam.allocations;
    let pods = held.iter().filter(|held| !is_of_router(&held.container_id));
    pods.map(|held| held.address.addr()).collect()
}

fn delete_interface(pod: &Pod) {
    let mut netlink = Netlink::open_in(&pod.netns).unwrap();
    let link = netlink.link(IFNAME).unwrap().unwrap();
    netlink.delete_link(link.index).unwrap();
}

/// All hosts have one list of peers, and one of them is not installed yet.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn nodes_start_a_range_without_an_absent_peer() {
    // The second node gets the first one's address by itself.
    let peers = ["--peer", "10.99.0.2", "--peer", "10.99.0.3"];
    let args = [["--ipam-init", ""].as_slice(), &peers].concat();
    let world = cluster(2, 1, &args);
    assert_all_reach(&world);
}

/// Without `--ipam-init` (H6).
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn first_node_starts_a_range_and_others_join() {
    let world = cluster(3, 1, &["--ipam-init", ""]);
    assert_all_reach(&world);
}

/// All nodes of the cluster have the same list, including the first one itself.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn node_in_its_own_peer_list_starts_a_range() {
    let world = cluster(1, 1, &["--ipam-init", "", "--peer", "10.99.0.1"]);
    wait_ready(&world, 0);
}
