//! A hostile member claims that it owns the whole range.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use control::{AttachRequest, Client, IpamStatus};
use lab::world::World;
use router::driver::start_bare;
use router::state::StateDir;
use router::state::identity::Identity;

use crate::cluster::{PATIENCE, Stranger, assert_all_reach, cluster, eventually};
use crate::hostile::StopOnDrop;
use crate::verbs::weft;

/// A bytes field in Protocol Buffers.
fn bytes(number: u8, value: &[u8]) -> Vec<u8> {
    let length = u8::try_from(value.len()).unwrap();
    assert!(length < 128, "the length is one byte");
    [&[number << 3 | 2, length], value].concat()
}

/// An integer field.
fn number(number: u8, mut value: u64) -> Vec<u8> {
    let mut field = vec![number << 3];
    while value > 127 {
        field.push(0x80 | value.to_le_bytes()[0]);
        value >>= 7;
    }
    field.push(value.to_le_bytes()[0]);
    field
}

/// A claim to the whole range, with the greatest epoch and version. It is for an older range or the
/// current one.
fn theft(started: Option<u64>) -> Vec<u8> {
    let size = bytes(2, &[0x0f, 0xff, 0xff]);
    let segment = [size, number(4, u32::MAX.into()), number(5, u64::MAX)].concat();
    let range = bytes(1, b"10.32.0.0/12");
    let delta = [range, bytes(2, b"evil"), bytes(3, &segment)].concat();
    let mut message = bytes(3, &bytes(1, &delta));
    if let Some(started) = started {
        message.extend(bytes(11, &number(2, started)));
    }
    message
}

/// Repeatedly sends a message about addresses to all nodes until `stop` is set.
async fn take_part(target: SocketAddr, payload: Vec<u8>, stop: &AtomicBool) {
    let dir = tempfile::tempdir().unwrap();
    let identity = Identity::load_or_create(&StateDir::new(dir.path())).unwrap();
    let me = mesh::Hello {
        id: identity.id,
        name: "evil".parse().unwrap(),
        public_key: identity.public,
        run: 1,
        control_port: 6783,
        vxlan_port: 6784,
        vni: wire::Vni::DEFAULT,
        mtu: 1450,
        version: "evil".to_owned(),
        sleeve_port: 0,
        seen: None,
        is_target: false,
    };
    let signer = mesh::Signer::new(identity.private, [1; 32]);
    let mut config = mesh::Config::new(me, signer, 1);
    config.targets = vec![target.to_string().parse().unwrap()];
    let listen = "0.0.0.0:6783".parse().unwrap();
    let mesh = start_bare(config.into(), listen, dir.path(), None)
        .unwrap()
        .handle;
    while !stop.load(Relaxed) {
        let gossip = mesh.gossip(None, node::ADDRESS_CHANNEL, payload.clone());
        gossip.await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    mesh.leave().await;
}

/// Runs `during` while such a member is in the network.
fn with_member(world: &World, payload: Vec<u8>, during: impl FnOnce()) {
    let stranger = Stranger::join(world, 66);
    let target = (world.nodes[0].layout.address, 6783).into();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let run = || {
                let mut runtime = tokio::runtime::Builder::new_current_thread();
                let runtime = runtime.enable_all().build().unwrap();
                runtime.block_on(take_part(target, payload, &stop));
            };
            stranger.netns.run(run).unwrap();
        });
        let _stop = StopOnDrop(&stop);
        during();
    });
}

fn client(world: &World, node: usize) -> Client {
    Client::new(&world.nodes[node].layout.socket, PATIENCE)
}

/// Number of addresses that belong to `name` according to a node.
fn owned(ipam: &IpamStatus, name: &str) -> u64 {
    let peer = ipam.peers.iter().find(|peer| peer.name.as_str() == name);
    peer.map_or(0, |peer| peer.owned)
}

fn on_all(world: &World, is_so: impl Fn(&IpamStatus, &str) -> bool) -> bool {
    (0..world.nodes.len()).all(|node| {
        let status = client(world, node).status();
        status.is_ok_and(|status| is_so(&status.ipam, status.node.name.as_str()))
    })
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn pool_can_be_reset_after_a_member_claims_the_range() {
    for started in [None, Some(1)] {
        let world = cluster(3, 1, &[]);
        let mut given: BTreeSet<_> = world.pods.iter().map(|pod| pod.address).collect();
        let mut attach = |pod: &str| {
            for node in 0..3 {
                let request = AttachRequest {
                    container_id: format!("{pod}{node}"),
                    ifname: "eth0".to_owned(),
                    ..AttachRequest::default()
                };
                let attached = client(&world, node).attach(&request).unwrap();
                let address = attached.addresses[0];
                assert!(given.insert(address), "{address} is given twice");
            }
        };
        with_member(&world, theft(started), || {
            eventually("the pool is lost", || {
                on_all(&world, |ipam, _| owned(ipam, "evil") > 1 << 19)
            });
            attach("during");
        });
        attach("after");
        eventually("the member is out", || {
            let peers = world.nodes[0].status().unwrap().peers;
            peers.iter().all(|peer| peer.name != "evil")
        });
        weft(&world.nodes[0], &["rmpeer", "--reset-pool", "evil"]);
        eventually("all have a part of the pool again", || {
            on_all(&world, |ipam, me| {
                owned(ipam, "evil") == 0 && owned(ipam, me) > 256 && ipam.waiting.is_empty()
            })
        });
        attach("healed");
        assert_all_reach(&world);
    }
}
