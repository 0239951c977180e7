//! The packet rules send the router the questions for containers' names, and no others.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use control::{AttachRequest, AttachmentRef, Client};
use hostnet::netns::NetNs;
use mesh::SplitMix64;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};

use crate::cluster::{PATIENCE, Stranger, cluster, eventually, supervised, udp};
use crate::dns::{look_up, look_up_within};
use crate::handover::{reload, succeed};
use crate::successor::Successor;

/// Who has answered.
#[derive(Debug, PartialEq, Eq)]
enum By {
    Router { addresses: usize },
    Resolver,
}

/// The resolver returns each question as it is.
fn ask(socket: &UdpSocket, resolver: SocketAddr, name: &str) -> By {
    let mut packet = Packet::new_query(7);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let question = Question::new(
        Name::new_unchecked(name),
        TYPE::A.into(),
        CLASS::IN.into(),
        false,
    );
    packet.questions.push(question);
    socket
        .send_to(&packet.build_bytes_vec().unwrap(), resolver)
        .unwrap();
    let mut buffer = [0; 512];
    let (len, from) = socket.recv_from(&mut buffer).unwrap();
    assert_eq!(from, resolver);
    let reply = Packet::parse(&buffer[..len]).unwrap();
    match reply.has_flags(PacketFlag::RESPONSE) {
        true => By::Router {
            addresses: reply.answers.len(),
        },
        false => By::Resolver,
    }
}

fn bind(netns: &NetNs, port: u16) -> UdpSocket {
    udp(netns, (Ipv4Addr::UNSPECIFIED, port))
}

/// Gives a node a container without an interface.
fn attach(router: &Client, number: usize, names: Vec<String>) -> IpAddr {
    let attachment = AttachmentRef::new(format!("named{number}"), "eth0");
    let request = AttachRequest {
        mac: Some(attachment.mac()),
        container_id: attachment.container_id,
        ifname: attachment.ifname,
        names,
        ..AttachRequest::default()
    };
    router.attach(&request).unwrap().addresses[0].addr()
}

/// All questions come from one port, as those of a resolver that keeps its socket.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn names_of_every_length_are_answered_and_others_go_on() {
    let world = cluster(2, 1, &[]);
    let machine = Stranger::join(&world, 53);
    let (resolver, echo) = (
        SocketAddr::from((machine.address, 53)),
        bind(&machine.netns, 53),
    );
    std::thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((len, from)) = echo.recv_from(&mut buffer) {
            echo.send_to(&buffer[..len], from).unwrap();
        }
    });
    let mut random = SplitMix64::new(32);
    let letters = b"abcdefghijklmnopqrstuvwxy0123456789-_";
    let mut letter = || char::from(letters[usize::try_from(random.next_u64() % 37).unwrap()]);
    let names: Vec<String> = (1..=63)
        .map(|len| (0..len).map(|_| letter()).collect())
        .collect();
    let router = Client::new(&world.nodes[1].layout.socket, PATIENCE);
    for (number, names) in names.chunks(16).enumerate() {
        attach(&router, number, names.to_vec());
    }
    let (pod, node) = (
        bind(&world.pods[0].netns, 0),
        bind(&world.nodes[0].netns, 0),
    );
    let found = By::Router { addresses: 1 };
    eventually("the names are known", || {
        ask(&pod, resolver, &names[62]) == found
    });
    for name in &names {
        let (long, unknown) = (format!("{name}.Weft.INTERNAL"), format!("z{}", &name[1..]));
        for asked in [name, &name.to_uppercase(), &long, &format!("{name}.weft")] {
            assert_eq!(ask(&pod, resolver, asked), found, "{asked}");
        }
        let alike = format!("{}z", &name[..name.len() - 1]);
        for asked in [
            &unknown,
            &alike,
            &format!("{name}.example"),
            &format!("{name}.{name}"),
            &format!("{name}z")[1..].to_owned(),
        ] {
            assert_eq!(ask(&pod, resolver, asked), By::Resolver, "{asked}");
        }
        for missing in [format!("{unknown}.weft.internal"), format!("z.{long}")] {
            let by = ask(&pod, resolver, &missing);
            assert_eq!(by, By::Router { addresses: 0 }, "{missing}");
        }
        assert_eq!(ask(&node, resolver, name), By::Resolver, "{name}");
        assert_eq!(ask(&node, resolver, &long), found, "{name}");
    }
    router
        .detach(&AttachmentRef::new("named3", "eth0").into())
        .unwrap();
    eventually("the name is gone", || {
        ask(&pod, resolver, &names[62]) == By::Resolver
    });
    assert_eq!(ask(&pod, resolver, &names[0]), found);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn many_addresses_come_over_tcp() {
    let world = cluster(2, 1, &[]);
    let resolver = Stranger::join(&world, 53);
    let router = Client::new(&world.nodes[1].layout.socket, PATIENCE);
    let all = (0..40).map(|number| attach(&router, number, vec!["web".to_owned()]));
    let mut all: Vec<_> = all.collect();
    all.sort_unstable();
    for from in [&world.pods[0].netns, &world.nodes[0].netns] {
        eventually("all addresses are found", || {
            let found = look_up(from, resolver.address.into(), "web.weft.internal", false);
            found.is_ok_and(|found| found == all)
        });
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn no_lookup_fails_while_routers_are_reloaded_or_replaced() {
    let world = supervised(2, &[]);
    let resolver = Stranger::join(&world, 53);
    let router = Client::new(&world.nodes[1].layout.socket, PATIENCE);
    let db = attach(&router, 0, vec!["db".to_owned()]);
    let (client, resolver) = (&world.pods[0].netns, resolver.address.into());
    eventually("the name is known", || {
        look_up(client, resolver, "db", false).is_ok_and(|found| found == [db])
    });
    let ask = || look_up_within(PATIENCE, client, resolver, "db", false);
    let (running, ended) = std::sync::mpsc::channel::<()>();
    let _successor = std::thread::scope(|scope| {
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_millis(2)) == Err(RecvTimeoutError::Timeout) {
                assert_eq!(ask().unwrap(), [db]);
            }
        });
        let _running = running;
        reload(&world, 0);
        succeed(&world, 0, || Successor::start(&world, 0, &[]))
    });
}
