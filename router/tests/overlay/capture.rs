//! `weft capture` shows a pod's packets as the pod sees them, whichever way they take.

use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::process::{Child, Command, Stdio};

use lab::world::World;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{WEFT, cluster, eventually, nft, sh, udp, v4};
use crate::encrypted::{MARK, Password};
use crate::outside::delete_pod;
use crate::verbs::{try_weft, weft};

const PORT: u16 = 53;
/// The header of a pcap file, and of each packet.
const HEADER: usize = 24;
const PACKET_HEADER: usize = 16;

/// Starts to capture the packets of the first pod.
pub(crate) fn capture(world: &World, args: &[&str]) -> Child {
    let socket = world.nodes[0].layout.socket.as_os_str();
    let pod = &world.pods[0].layout.container_id;
    let start = || {
        Command::new(WEFT)
            .args(["capture", pod, "--socket"])
            .arg(socket)
            .args(args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
    };
    world.nodes[0].netns.run(start).unwrap().unwrap()
}

/// Waits until the rules are in place.
pub(crate) fn wait_for_header(capture: &mut Child) {
    let mut header = [0; HEADER];
    let output = capture.stdout.as_mut().unwrap();
    output.read_exact(&mut header).unwrap();
}

fn signal(capture: &Child, signal: Signal) {
    let id = i32::try_from(capture.id()).unwrap();
    kill(Pid::from_raw(id), signal).unwrap();
}

/// Ends a capture. Returns the source and the destination of each packet.
pub(crate) fn end(capture: Child) -> Vec<(IpAddr, IpAddr)> {
    signal(&capture, Signal::SIGINT);
    let output = capture.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let mut rest = &output.stdout[..];
    let mut packets = Vec::new();
    while !rest.is_empty() {
        let len = u32::from_le_bytes(rest[8..12].try_into().unwrap());
        let packet = &rest[PACKET_HEADER..][..usize::try_from(len).unwrap()];
        let address = |at: usize| <[u8; 4]>::try_from(&packet[at..at + 4]).unwrap().into();
        packets.push((address(12), address(16)));
        rest = &rest[PACKET_HEADER + packet.len()..];
    }
    let summary = format!("{} packets captured, 0 lost\n", packets.len());
    assert_eq!(String::from_utf8_lossy(&output.stderr), summary);
    packets
}

/// Sends a datagram to a server and an answer back. The client may know the server by another
/// address.
fn exchange(client: &UdpSocket, server: &UdpSocket, known_as: Ipv4Addr) {
    client.send_to(MARK, (known_as, PORT)).unwrap();
    let (_, from) = server.recv_from(&mut [0; 64]).unwrap();
    server.send_to(MARK, from).unwrap();
    let (_, from) = client.recv_from(&mut [0; 64]).unwrap();
    assert_eq!(from, SocketAddr::from((known_as, PORT)));
}

fn rules(world: &World) -> String {
    sh(&world.nodes[0].netns, "nft list tables")
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn each_packet_is_captured_once_with_the_addresses_that_the_pod_sees() {
    for args in [&[][..], &["--datapath", "userspace"]] {
        let world = cluster(2, 2, args);
        let [pod, neighbour, far, _] = &world.pods[..] else {
            panic!("{} pods", world.pods.len());
        };
        let services = [[10, 96, 0, 1], [10, 96, 0, 2]].map(Ipv4Addr::from);
        nft(
            &world.nodes[0].netns,
            &format!(
                "table ip kube-proxy {{
                    chain services {{
                        type nat hook prerouting priority -100
                        ip daddr {} udp dport {PORT} dnat to {}
                        ip daddr {} udp dport {PORT} dnat to {}
                    }}
                }}",
                services[0],
                v4(neighbour),
                services[1],
                v4(far)
            ),
        );
        let [own, near, away] = [pod, neighbour, far].map(|pod| udp(&pod.netns, (v4(pod), PORT)));
        let node = udp(&world.nodes[0].netns, (Ipv4Addr::UNSPECIFIED, 0));
        let mut capture = capture(&world, &["--port", &PORT.to_string()]);
        wait_for_header(&mut capture);

        let mut expected = Vec::new();
        let mut exchanged = |client: IpAddr, server: Ipv4Addr| {
            expected.extend([(client, server.into()), (server.into(), client)]);
        };
        for (server, known_as) in [
            (&near, v4(neighbour)),
            (&away, v4(far)),
            (&near, services[0]),
            (&away, services[1]),
        ] {
            exchange(&own, server, known_as);
            exchanged(v4(pod).into(), known_as);
        }
        exchange(&away, &own, v4(pod));
        exchanged(v4(far).into(), v4(pod));
        exchange(&node, &own, v4(pod));
        exchanged(pod.gateway.unwrap(), v4(pod));
        // Each port of the bridge gets a copy.
        let group = Ipv4Addr::new(224, 0, 0, 251);
        near.send_to(MARK, (group, PORT)).unwrap();
        exchange(&near, &own, v4(pod));
        expected.push((v4(neighbour).into(), group.into()));
        expected.extend([
            (v4(neighbour).into(), v4(pod).into()),
            (v4(pod).into(), v4(neighbour).into()),
        ]);
        assert_eq!(end(capture), expected, "{args:?}");
        assert!(!rules(&world).contains("capture"), "{}", rules(&world));
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn tcpdump_reads_what_is_encrypted_between_nodes() {
    let password = Password::new("a long password for tests\n");
    let world = cluster(2, 1, &password.args());
    let [pod, far] = &world.pods[..] else {
        panic!("{} pods", world.pods.len());
    };
    let [own, away] = [pod, far].map(|pod| udp(&pod.netns, (v4(pod), PORT)));
    let mut capture = capture(&world, &["--count", "2", "--host", &v4(far).to_string()]);
    let mut tcpdump = Command::new("tcpdump")
        .args(["-n", "-A", "-r", "-"])
        .stdin(capture.stdout.take().unwrap())
        .stdout(Stdio::piped())
        .spawn()
        .expect("tcpdump is installed");
    eventually("the rules are in place", || {
        rules(&world).contains("capture")
    });
    exchange(&own, &away, v4(far));
    let mut text = String::new();
    let mut output = tcpdump.stdout.take().unwrap();
    output.read_to_string(&mut text).unwrap();
    assert!(tcpdump.wait().unwrap().success());
    assert!(capture.wait().unwrap().success());
    for (from, to) in [(pod, far), (far, pod)] {
        let packet = format!("IP {}.{PORT} > {}.{PORT}: ", v4(from), v4(to));
        assert!(text.contains(&packet), "{text}");
    }
    let mark = str::from_utf8(MARK).unwrap();
    assert_eq!(text.matches(mark).count(), 2, "{text}");
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn killed_capture_leaves_no_rule_and_others_go_on() {
    let world = cluster(1, 2, &[]);
    let [pod, other] = &world.pods[..] else {
        panic!("{} pods", world.pods.len());
    };
    let other_port = (PORT + 1).to_string();
    let [mut killed, mut wrong_port, mut wrong_host] =
        [&[][..], &["--port", &other_port], &["--host", "10.32.0.99"]]
            .map(|args| capture(&world, args));
    let mut all = capture(&world, &[]);
    for capture in [&mut killed, &mut wrong_port, &mut wrong_host, &mut all] {
        wait_for_header(capture);
    }
    let count = || rules(&world).matches("inet weft_capture").count();
    assert_eq!(count(), 4);
    signal(&killed, Signal::SIGKILL);
    killed.wait().unwrap();
    eventually("its rules are gone", || count() == 3);
    let [own, server] = [pod, other].map(|pod| udp(&pod.netns, (v4(pod), PORT)));
    exchange(&own, &server, v4(other));
    let (client, server) = (v4(pod).into(), v4(other).into());
    let mut packets = end(all);
    // The router asks its pods for their groups.
    packets.retain(|(_, to)| !to.is_multicast());
    assert_eq!(packets, [(client, server), (server, client)]);
    assert_eq!(end(wrong_port), []);
    assert_eq!(end(wrong_host), []);
    assert_eq!(count(), 0);
}

/// `weft capture POD | head` ends without another packet.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn capture_ends_with_its_reader() {
    let world = cluster(1, 1, &[]);
    let mut capture = capture(&world, &[]);
    wait_for_header(&mut capture);
    drop(capture.stdout.take());
    assert!(capture.wait().unwrap().success());
    assert!(!rules(&world).contains("capture"));
}

/// Otherwise it would show the packets of the next pod with this address.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn capture_ends_with_its_pod() {
    let world = cluster(1, 1, &[]);
    let mut capture = capture(&world, &[]);
    wait_for_header(&mut capture);
    delete_pod(&world, 0);
    eventually("the capture ends", || capture.try_wait().unwrap().is_some());
    let output = capture.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(
        output.stderr.starts_with(b"the pod has ended\n"),
        "{output:?}"
    );
    assert!(!rules(&world).contains("capture"));
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn weft_ps_names_the_nodes_interface_of_a_pod() {
    let world = cluster(1, 1, &[]);
    let (node, pod) = (&world.nodes[0], &world.pods[0]);
    let address = v4(pod).to_string();
    let output = weft(node, &["ps", "--interface", &address]).stdout;
    let interface = String::from_utf8(output).unwrap();
    let link = sh(&node.netns, &format!("ip link show {interface}"));
    assert!(link.contains("master weft"), "{link}");
    let list = String::from_utf8(weft(node, &["ps"]).stdout).unwrap();
    let mut rows = list
        .lines()
        .map(|row| row.split_whitespace().collect::<Vec<_>>());
    let row = rows.find(|row| row[0] == pod.layout.container_id).unwrap();
    let [_, _, _, with_prefix, listed, _] = row[..] else {
        panic!("{list}");
    };
    assert_eq!(with_prefix, pod.address.to_string());
    assert_eq!(listed, interface.trim());
    let unknown = try_weft(node, &["ps", "--interface", "shop/web"]);
    assert!(!unknown.status.success());
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn ipv6_packets_are_captured_too() {
    let world = cluster(1, 2, &["--range", "fd00:a::/64"]);
    let [pod, other] = [0, 1].map(|number| world.pods[number].address.addr());
    let args = ["--count", "2", "--port", "53", "--host", &other.to_string()];
    let mut capture = capture(&world, &args);
    wait_for_header(&mut capture);
    let [client, server] = [(0, pod), (1, other)]
        .map(|(number, address)| udp(&world.pods[number].netns, (address, PORT)));
    client.send_to(MARK, (other, PORT)).unwrap();
    server.send_to(MARK, (pod, PORT)).unwrap();
    let output = capture.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let packets = output.stdout.chunks(PACKET_HEADER + 40 + 8 + MARK.len());
    let sources: Vec<_> = packets
        .map(|packet| &packet[PACKET_HEADER + 8..][..16])
        .collect();
    let [IpAddr::V6(pod), IpAddr::V6(other)] = [pod, other] else {
        panic!("{pod} and {other} are not IPv6");
    };
    assert_eq!(sources, [pod.octets(), other.octets()]);
}
