//! Checks all the time what pods need, as `connectivity::Watch` decides, and raises conditions.

use std::io::ErrorKind;
use std::mem;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use control::first_few;
use futures::future::join_all;
use hostnet::Netlink;
use hostnet::nft::DroppedPacket;
use ipnet::IpNet;
use mesh::links::LinkView;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot, watch as latest};
use tokio::time::{sleep, sleep_until, timeout, timeout_at};
use wire::{PeerName, Trouble};

use super::cause::{Path, cause, clear_trace, trace, traced};
use super::{Command, CutOff, Found, Handles};
use crate::connectivity::endpoint::{CLOSED_PORT, ECHO_PORT, ROUND, ROUNDS};
use crate::connectivity::message::{CHANNEL, Message};
use crate::connectivity::packet::Station;
use crate::connectivity::watch::{Faults, Linked, Own, Seen, Turn, Watch};
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::rules::{IpFamily, probes};

/// Time limit for other nodes to tell their endpoints. Late answers count in the next turn.
const ANSWER: Duration = Duration::from_millis(500);
/// The conditions that follow from the checks.
const CONDITIONS: [Trouble; 5] = [
    Trouble::PodsCutOff,
    Trouble::OutsideCutOff,
    Trouble::NodeCutOff,
    Trouble::InputBlocked,
    Trouble::PathMtu,
];
/// Most nodes that a condition names.
const NAMED: usize = 3;

/// Makes the permanent checks in one of the overlay's networks.
pub(super) async fn keep_watch(
    handles: &Handles,
    range: IpNet,
    own: latest::Receiver<Option<Own>>,
    commands: mpsc::Sender<Command>,
    mut found: mpsc::Receiver<Found>,
) {
    let (started, me) = (Instant::now(), &handles.settings.name);
    let mut watch = Watch::default();
    let v4 = range.addr().is_ipv4();
    let ticker = handles
        .loops
        .register_slow("the check of connectivity", SLOW_COMMIT);
    clear_trace(handles, range.into()).await;
    loop {
        ticker.idle(sleep(watch.interval())).await;
        let current = own.borrow().and_then(|own| {
            let ready = own.ready.for_family(range.addr())?;
            Some(Own { ready, ..own })
        });
        let Some(own) = current else {
            // Nothing is known without an endpoint.
            if watch.pause() {
                for trouble in CONDITIONS {
                    handles
                        .conditions
                        .clear_for(trouble, subject(handles, range));
                }
            }
            continue;
        };
        let mut suspect = own;
        suspect.ready.address = watch.unreached().unwrap_or(own.ready.address);
        let is_tracing = watch.is_losing();
        let trace = match is_tracing {
            true => trace(handles, suspect).await,
            false => None,
        };
        let view = handles.node.view().await;
        let links = view.map(|view| view.links).unwrap_or_default();
        let linked = links
            .iter()
            .filter_map(|link| Linked::of(link, handles.settings.masquerade));
        let linked: Vec<_> = linked.collect();
        for id in watch.begin(v4, &linked, started.elapsed()) {
            // Never too large.
            let _ = handles
                .node
                .gossip(Some(id), CHANNEL, Message::Where.encode())
                .await;
        }
        let end = Instant::now() + ANSWER;
        while watch.is_waiting()
            && let Ok(Some((id, ready, told))) = timeout_at(end.into(), found.recv()).await
        {
            // The endpoint sends to no other addresses, whatever a node says.
            let mut families = ready.families();
            if let Some(ready) = families.find(|ready| range.contains(&ready.address)) {
                watch.found(id, ready, told - started);
            }
        }
        let turn = watch.checks(own, me, beyond(handles, v4).await);
        let seen = look(handles, turn, own, &commands).await;
        let dropped = traced(handles, trace).await;
        let Some(seen) = seen else {
            continue;
        };
        watch.record(me, &seen);
        let (peers, family): (Vec<_>, _) = (watch.cut_off().collect(), range.into());
        if !peers.is_empty() {
            // Fails only when the router stops.
            let _ = handles.failed.send(CutOff { peers, family });
        }
        // Without a trace nothing new is known.
        if is_tracing || !watch.faults().to_node {
            report(
                handles,
                range,
                [own, suspect],
                &watch.faults(),
                (&dropped, &links),
            )
            .await;
        }
        if watch.renews() && commands.send(Command::Renew).await.is_err() {
            return;
        }
    }
}

/// Makes the checks of a turn. `None` if the endpoint is gone.
async fn look(
    handles: &Handles,
    mut turn: Turn,
    own: Own,
    commands: &mpsc::Sender<Command>,
) -> Option<Seen> {
    let (reply, results) = oneshot::channel();
    let (outside, family) = (turn.outside, IpFamily::of(own.ready.address));
    let endpoints = mem::take(&mut turn.endpoints);
    let left = match turn.beyond {
        Some(_) => handles.rules.endpoint_left(family).await,
        None => None,
    };
    if left.is_none() {
        // Without the rule, the packet would really leave.
        turn.beyond = None;
    }
    let watch = Command::Watch(own.ready.address, turn, reply);
    commands.send(watch).await.ok()?;
    let endpoint = SocketAddr::new(own.ready.address, ECHO_PORT);
    let reached = endpoints.into_iter().map(|(name, address)| async move {
        let endpoint = SocketAddr::new(address, ECHO_PORT);
        answers(endpoint).await.then_some(name)
    });
    let (results, answers_node, refuses, reached) = tokio::join!(
        results,
        answers(endpoint),
        refuses(endpoint),
        join_all(reached)
    );
    let results = results.ok()?;
    let me = &handles.settings.name;
    let lost = |result: &control::TestResult| {
        result.check == control::TestCheck::Host && result.to != *me && result.error.is_some()
    };
    let outside_answers_node = match outside {
        Some(host) if results.iter().any(lost) => answers(SocketAddr::new(host, CLOSED_PORT)).await,
        _ => true,
    };
    let left_now = match left {
        Some(_) => handles.rules.endpoint_left(family).await,
        None => None,
    };
    Some(Seen {
        results,
        reached: reached.into_iter().flatten().collect(),
        answers_node: answers_node && refuses,
        outside_answers_node,
        // Another program may have reset the counter meanwhile.
        left: left.zip(left_now).map(|(before, now)| now != before),
    })
}

/// A host in another network to which this node has a route. Packets of pods take it by way of the
/// bridge.
async fn beyond(handles: &Handles, v4: bool) -> Option<Station> {
    let settings = &handles.settings;
    let (bridge, ip) = (settings.bridge.clone(), probes::beyond(v4));
    if !settings.masquerade {
        return None;
    }
    let look = move || {
        let mut netlink = Netlink::open().ok()?;
        let bridge = netlink.link(&bridge).ok()??;
        let route = netlink.route_to(ip).ok()??;
        let mac = bridge.mac;
        (route.oif != bridge.index).then_some(Station { mac, ip })
    };
    tokio::task::spawn_blocking(look).await.ok().flatten()
}

/// Whether a host answers datagrams of this node: with data, or because the port is closed.
async fn answers(to: SocketAddr) -> bool {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let Ok(socket) = UdpSocket::bind((any, 0)).await else {
        return false;
    };
    let closed = |error: &std::io::Error| {
        to.port() == CLOSED_PORT && error.kind() == ErrorKind::ConnectionRefused
    };
    for _ in 0..ROUNDS {
        let end = tokio::time::Instant::now() + ROUND;
        let asked = async {
            // Connected again, because the route may have changed.
            socket.connect(to).await?;
            socket.send(b"weft").await?;
            socket.recv(&mut [0; 16]).await
        };
        match timeout(ROUND, asked).await {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) if closed(&error) => return true,
            Ok(Err(_)) | Err(_) => {}
        }
        sleep_until(end).await;
    }
    false
}

/// Whether the endpoint refuses a TCP connection of this node.
async fn refuses(endpoint: SocketAddr) -> bool {
    for _ in 0..ROUNDS {
        let refused = |error: std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
        let connected = timeout(ROUND, TcpStream::connect(endpoint)).await;
        if connected.is_ok_and(|result| result.is_err_and(refused)) {
            return true;
        }
    }
    false
}

/// Raises and clears the conditions.
///
/// `suspect` has the address of the endpoint whose packets `dropped` are.
async fn report(
    handles: &Handles,
    range: IpNet,
    [own, suspect]: [Own; 2],
    faults: &Faults,
    (dropped, links): (&[DroppedPacket], &[LinkView]),
) {
    let mut pods = None;
    if faults.node {
        let cause = cause(handles, range, own, Path::FromNode, dropped).await;
        pods = cause.map(|cause| format!("this node does not reach its pods: {cause}"));
    } else if faults.pods {
        let cause = cause(handles, range, own, Path::Pods, dropped).await;
        pods = cause.map(|cause| format!("pods of this node do not reach each other: {cause}"));
    }
    // What stops packets inside the node stops all others, too.
    let inside = faults.node || faults.pods;
    let mut outside = None;
    if (faults.outside || faults.leaving) && !inside {
        let harm = match faults.outside {
            true => "pods of this node do not reach other machines, and the node itself does",
            false => "connections of pods to other networks do not leave this node",
        };
        let cause = cause(handles, range, own, Path::Outside, dropped).await;
        outside = cause.map(|cause| format!("{harm}: {cause}"));
    }
    let (mut nodes, mut narrow) = (None, None);
    if !faults.nodes.is_empty() && !inside {
        let me = &handles.settings.name;
        let names = first_few(faults.nodes.iter().map(|(name, _)| name), NAMED);
        if faults.nodes.iter().any(|(_, small_pass)| !small_pass) {
            let cause = cause(handles, range, own, Path::Pods, dropped).await;
            let harm = format!("pods on {me} and on {names} do not reach each other");
            nodes = cause.map(|cause| format!("{harm}, although the link works: {cause}"));
        } else if let Some(mtu) = found_mtu(&faults.nodes, links, own.ready.mtu) {
            narrow = Some(format!(
                "the network to {names} carries only {mtu} bytes of the pods' MTU of {}: raise its \
                 MTU, or set WEFT_MTU={mtu} on all nodes",
                own.ready.mtu
            ));
        } else {
            let cause = cause(handles, range, own, Path::Large, dropped).await;
            let harm = format!("large packets between pods on {me} and on {names} get lost");
            nodes = cause.map(|cause| format!("{harm}: {cause}"));
        }
    } else if !faults.unreached.is_empty() && !inside {
        let cause = cause(handles, range, suspect, Path::FromNode, dropped).await;
        let names = first_few(&faults.unreached, NAMED);
        nodes = cause.map(|cause| format!("this node does not reach pods of {names}: {cause}"));
    }
    let mut machine = None;
    if faults.to_node && !inside {
        let cause = cause(handles, range, own, Path::ToNode, dropped).await;
        machine = cause.map(|cause| {
            format!("pods do not reach their own node. If they need its services, such as DNS for containers: {cause}")
        });
    }
    let subject = subject(handles, range);
    for (trouble, message) in CONDITIONS
        .into_iter()
        .zip([pods, outside, nodes, machine, narrow])
    {
        let message = match subject {
            "" => message,
            // What stops both families is said once.
            _ if handles.conditions.has(trouble, "") => None,
            _ => message.map(|message| format!("over IPv6, {message}")),
        };
        match message {
            Some(message) => handles.conditions.raise_for(trouble, subject, message),
            None => handles.conditions.clear_for(trouble, subject),
        }
    }
}

/// The subject of a network's conditions. Only that of the counterparts has one.
fn subject(handles: &Handles, range: IpNet) -> &'static str {
    match range == handles.settings.ranges.ring() {
        true => "",
        false => "IPv6",
    }
}

/// The smallest MTU of the links to these nodes, if all have found one below the pods'. Then routers
/// tell pods by ICMP.
fn found_mtu(nodes: &[(PeerName, bool)], links: &[LinkView], of_pods: u16) -> Option<u16> {
    let found = nodes.iter().map(|(name, _)| {
        let link = links.iter().find(|link| link.name == *name)?;
        link.quality.mtu.filter(|mtu| *mtu < of_pods)
    });
    // `None` is the smallest.
    found.min()?
}
