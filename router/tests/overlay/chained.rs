//! Plugins by others that are chained after `weft-cni`, which must provide what they need.

mod host_ports;

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use lab::probe::port;
use serde_json::json;

use crate::cluster::{PATIENCE, Stranger, cluster, pings_soon};
use crate::runtime::PodNs;

/// Connections to a port of the node reach the pod, and the pod's veth has a rate limit.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn portmap_and_bandwidth_work() {
    let world = cluster(1, 1, &[]);
    let stranger = Stranger::join(&world, 100);
    let node = &world.nodes[0];
    // As on Kubernetes nodes, so that portmap's connection passes the forwarding path.
    node.netns
        .run(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1"))
        .unwrap()
        .unwrap();
    let pod = PodNs::new();
    let list = [
        json!({ "type": "weft-cni", "socket": node.layout.socket }),
        json!({ "type": "portmap", "capabilities": { "portMappings": true }, "runtimeConfig": {
            "portMappings": [{ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" }] } }),
        json!({ "type": "bandwidth", "ingressRate": 100_000_000, "ingressBurst": 10_000_000,
            "egressRate": 100_000_000, "egressBurst": 10_000_000 }),
    ];
    let mut previous = None;
    for config in &list {
        let added = pod.call(&node.netns, "ADD", config, previous.as_ref());
        previous = Some(added.expect_json());
    }
    let result = previous.unwrap();
    assert_eq!(
        result["interfaces"].as_array().unwrap().len(),
        3,
        "{result}"
    );

    let listener = port::tcp(&pod.netns, (Ipv4Addr::UNSPECIFIED, 80)).unwrap();
    let server = std::thread::spawn(move || {
        let (mut stream, client) = listener.accept().unwrap();
        stream.write_all(b"from the pod").unwrap();
        client
    });
    let target = SocketAddr::from((node.layout.address, 8080));
    let connect = || TcpStream::connect_timeout(&target, PATIENCE);
    let mut stream = stranger
        .netns
        .run(connect)
        .unwrap()
        .expect("the port is mapped");
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    assert_eq!(text, "from the pod");
    assert_eq!(server.join().unwrap().ip(), stranger.address);

    for config in list.iter().rev() {
        pod.call(&node.netns, "DEL", config, Some(&result))
            .expect_ok();
    }
    let address = result["ips"][0]["address"].as_str().unwrap();
    let address: std::net::IpAddr = address.split('/').next().unwrap().parse().unwrap();
    assert!(!pings_soon(&world.pods[0].netns, address, 56));
}
