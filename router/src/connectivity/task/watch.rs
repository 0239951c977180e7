//! Checks all the time what pods need, as `connectivity::Watch` decides, and raises conditions.

use std::io::ErrorKind;
use std::mem;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use control::first_few;
use futures::future::join_all;
use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use ipnet::IpNet;
use mesh::links::{LinkState, LinkView};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot, watch as latest};
use tokio::time::{sleep, sleep_until, timeout, timeout_at};
use wire::{PeerId, PeerName, Trouble};

use super::cause::{Dropped, Path, cause, clear_trace, ipsec_drops, trace, traced};
use super::offload::{Broken, Trials};
use super::{Command, CutOff, Found, Handles};
use crate::connectivity::checks::{CLOSED_PORT, ECHO_PORT, NODE_CHECK, Outcome};
use crate::connectivity::message::{CHANNEL, Message};
use crate::connectivity::packet::Station;
use crate::connectivity::patience::{TRIES, mesh_delay, pause, strain};
use crate::connectivity::watch::{
    AHEAD, Faults, Linked, Lost, NODES, Own, Seen, TURN, Turn, Watch,
};
use crate::reconcile::changed;
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::rules::{IpFamily, LOOPBACK_INDEX, probes};
use crate::settings::{PodsToNodes, Settings};

/// Time limit for other nodes to tell their endpoints, on a fast network and on any. Late answers
/// count in the next turn.
const ANSWER: Duration = Duration::from_millis(500);
const LONGEST_ANSWER: Duration = Duration::from_secs(5);
/// Connections from the node to its own endpoint, and the time limit of each.
const CONNECTIONS: u32 = 5;
const CONNECT: Duration = Duration::from_millis(500);
/// The conditions that follow from the checks.
const CONDITIONS: [Trouble; 4] = [
    Trouble::PodsCutOff,
    Trouble::OutsideCutOff,
    Trouble::NodeCutOff,
    Trouble::InputBlocked,
];

/// Most nodes that a condition names.
const NAMED: usize = 3;

/// The frames that the endpoint sends in a check that passes: ARP, two pings and TCP.
const ENDPOINT_FRAMES: u64 = 4;
/// The frames that the node adds: a datagram, and at times ARP. One too many hides a frame of a pod,
/// while one too few would keep the link in use for ever.
const NODE_FRAMES: u64 = 2;

/// Waits for the next turn. A change since the last one has `begun`, and pods' traffic, end a rest.
async fn await_turn(handles: &Handles, watch: &mut Watch, begun: tokio::time::Instant) {
    let (interval, mut used) = (watch.interval(), handles.node.link_use.used.subscribe());
    sleep(handles.loops.slowdown().scale(interval.min(TURN))).await;
    tokio::select! {
        biased;
        () = handles.changes.of_network_since(begun) => watch.note_change(),
        () = std::future::ready(()), if interval <= TURN => {}
        () = changed(&mut used) => {}
        () = sleep_until(handles.loops.next(interval)) => {}
    }
}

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
    let trials = Trials {
        bridge: &handles.settings.bridge,
        range,
        state: &handles.state,
        commands: &commands,
    };
    let mut broken = handles
        .broken
        .clone()
        .filter(|broken| broken.range == range);
    let v4 = range.addr().is_ipv4();
    let ticker = handles
        .loops
        .register_slow("the check of connectivity", SLOW_COMMIT);
    clear_trace(handles, range.into()).await;
    let mut begun = tokio::time::Instant::now();
    loop {
        if broken.is_some() {
            // Its trials need the turns.
            watch.note_change();
        }
        ticker.idle(await_turn(handles, &mut watch, begun)).await;
        begun = tokio::time::Instant::now();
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
                        .clear_for(trouble, subject(&handles.settings, range));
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
        let ipsec = is_tracing.then(ipsec_drops);
        let (links, in_use) = next_links(handles, &watch).await;
        // Over the overlay, another node's address is no host outside.
        let is_outside = handles.settings.masquerade
            && matches!(
                handles.settings.pods_to_nodes,
                PodsToNodes::Auto | PodsToNodes::Underlay
            );
        let linked = links
            .iter()
            .filter_map(|link| Linked::of(link, me, is_outside, in_use.contains(&link.id)));
        let linked: Vec<_> = linked.collect();
        let asked = watch.begin(v4, &linked, started.elapsed());
        let delay = mesh_delay(links.iter().filter(|link| asked.contains(&link.id)));
        for id in asked {
            handles
                .node
                .gossip(Some(id), CHANNEL, Message::Where.encode())
                .await
                .or_warn("cannot ask for a peer's test endpoint");
        }
        let end = Instant::now() + (ANSWER + delay).min(LONGEST_ANSWER);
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
        let mut idle = Vec::new();
        for (name, address) in &turn.endpoints {
            if let Some(peer) = linked.iter().find(|peer| peer.name == *name) {
                let of_node = u64::from(own.ready.has_host()) * NODE_FRAMES;
                let link_use = &handles.node.link_use;
                link_use.note_check(peer.id, ENDPOINT_FRAMES + of_node);
                idle.extend((!peer.is_in_use).then_some(*address));
            }
        }
        let seen = look(handles, turn, own, &commands).await;
        for address in idle {
            // Otherwise the kernel would confirm it 5 s after the next check, like a pod's packet.
            forget_neighbour(handles, address)
                .await
                .or_warn("cannot delete a neighbour entry");
        }
        let dropped = Dropped {
            packets: traced(handles, trace, suspect.ready.address).await,
            by_ipsec: ipsec.is_some_and(|before| before != ipsec_drops()),
        };
        let Some(seen) = seen else {
            continue;
        };
        ticker.tick();
        // First, so that the trials judge the card without the shortcut.
        for peer in linked.iter().filter(|peer| !peer.is_lossy) {
            if let Some(lost) = seen.lost_segments(&peer.name) {
                handles.shortcut.checked(peer.id, range, lost);
            }
        }
        let was_broken = broken.is_some();
        broken = trials.review(broken, &watch, &seen).await;
        tell(
            handles,
            range,
            Trouble::TunnelOffload,
            // Without a peer, no trial could end the condition.
            broken
                .as_ref()
                .filter(|_| !links.is_empty())
                .map(Broken::message),
        );
        if broken.is_some() && !was_broken {
            // The losses are explained, and the condition ends the kernel path.
            continue;
        }
        watch.record(me, &seen);
        let (peers, family): (Vec<_>, _) = (watch.cut_off().collect(), range.into());
        if !peers.is_empty() {
            handles
                .failed
                .send(CutOff { peers, family })
                .ignore("fails only when the router stops");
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

/// The links that the next turn may check, and those in use among them. Each node of a large cluster
/// begins at another place.
async fn next_links(handles: &Handles, watch: &Watch) -> (Vec<LinkView>, Vec<PeerId>) {
    let ((last, suspects), me) = (watch.position(), handles.id);
    let last_in_use = watch.last_in_use().unwrap_or(me);
    let is_roaming = handles.settings.roaming;
    let read = handles.node.read(move |node, now| {
        let links = node.probed_links()?;
        let (mut ids, mut working) = (suspects.clone(), 0);
        let next = links.after(last.unwrap_or(me)).take_while(|(_, state)| {
            working += usize::from(matches!(state, LinkState::Up | LinkState::Degraded));
            working <= AHEAD
        });
        ids.extend(next.map(|(id, _)| id));
        let in_use = links.after(last_in_use).filter(|(id, state)| {
            matches!(state, LinkState::Up | LinkState::Degraded) && links.is_in_use(*id, now)
        });
        let in_use: Vec<_> = in_use.map(|(id, _)| id).take(NODES).collect();
        ids.extend(&in_use);
        ids.sort_unstable();
        ids.dedup();
        // A roaming host checks its links itself, and only while pods use them: it may pay for each
        // byte.
        ids.retain(|id| match is_roaming {
            true => in_use.contains(id) || suspects.contains(id),
            false => !node.mesh().peer(*id, now).is_some_and(|peer| peer.roaming),
        });
        let views = ids.into_iter().filter_map(|id| links.view(id, now));
        Some((views.collect(), in_use))
    });
    read.await.flatten().unwrap_or_default()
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
    if !own.ready.has_host() {
        // The node's own packets would take its default route.
        return Some(Seen {
            outcomes: results.await.ok()?,
            answers_node: true,
            reached: endpoints.into_iter().map(|(name, _)| name).collect(),
            ..Seen::default()
        });
    }
    let endpoint = SocketAddr::new(own.ready.address, ECHO_PORT);
    let (outcomes, answers_node, refuses) = tokio::join!(
        results,
        answers(endpoint, Duration::ZERO),
        refuses(endpoint)
    );
    let seen = Seen {
        outcomes: outcomes.ok()?,
        answers_node: answers_node && refuses,
        ..Seen::default()
    };
    // The node's own packets come second, because the endpoint has measured their round trips.
    let passed = endpoints
        .into_iter()
        .filter(|(name, _)| seen.lost(name).is_none());
    let reached = passed.map(async |(name, address)| {
        let (endpoint, rtt) = (SocketAddr::new(address, ECHO_PORT), seen.rtt(&name));
        if answers(endpoint, rtt).await {
            return Some(name);
        }
        // The second attempt also outlasts the trial of a direct route, or three lost ARP requests.
        forget_neighbour(handles, address)
            .await
            .or_warn("cannot delete a neighbour entry");
        answers(endpoint, rtt).await.then_some(name)
    });
    let me = &handles.settings.name;
    let lost = |Outcome { result, .. }: &Outcome| {
        result.check == control::TestCheck::Host && result.to != *me && result.error.is_some()
    };
    let silent = outside.filter(|_| seen.outcomes.iter().any(lost));
    let outside = async {
        match silent {
            Some((host, rtt)) => answers(SocketAddr::new(host, CLOSED_PORT), rtt).await,
            None => true,
        }
    };
    let (reached, outside_answers_node) = tokio::join!(join_all(reached), outside);
    let left_now = match left {
        Some(_) => handles.rules.endpoint_left(family).await,
        None => None,
    };
    Some(Seen {
        reached: reached.into_iter().flatten().collect(),
        outside_answers_node,
        // Another program may have reset the counter meanwhile.
        left: left.zip(left_now).map(|(before, now)| now != before),
        ..seen
    })
}

/// Makes the kernel resolve another node's endpoint again. It has a new MAC address if that node has
/// lost its state, and unlike a pod it announces nothing.
async fn forget_neighbour(handles: &Handles, address: IpAddr) -> anyhow::Result<()> {
    let bridge = handles.settings.bridge.clone();
    let forget = move || {
        let mut netlink = Netlink::open()?;
        if let Some(bridge) = netlink.link(&bridge)? {
            netlink.del_neighbour(bridge.index, address)?;
        }
        Ok(())
    };
    tokio::task::spawn_blocking(forget).await?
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
        let mut netlink = Netlink::open().or_warn("cannot open a netlink socket")?;
        let bridge = netlink
            .link(&bridge)
            .or_warn("cannot look up an interface")??;
        let route = netlink.route_to(ip).or_warn("cannot look up a route")??;
        let mac = bridge.mac;
        // The probe does not leave a node that has its address.
        let leaves = ![bridge.index, LOOPBACK_INDEX].contains(&route.oif);
        leaves.then_some(Station { mac, ip })
    };
    tokio::task::spawn_blocking(look).await.ok().flatten()
}

/// Whether a host answers datagrams of this node: with data, or because the port is closed.
async fn answers(to: SocketAddr, rtt: Duration) -> bool {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let bound = UdpSocket::bind((any, 0)).await;
    let Some(socket) = bound.or_warn("cannot open a socket for a health check") else {
        return false;
    };
    let closed = |error: &std::io::Error| {
        to.port() == CLOSED_PORT && error.kind() == ErrorKind::ConnectionRefused
    };
    for sent in 1..=TRIES {
        let end = tokio::time::Instant::now() + pause(sent.into(), rtt);
        let asked = async {
            // Connected again, because the route may have changed.
            socket.connect(to).await?;
            socket.send(NODE_CHECK).await?;
            socket.recv(&mut [0; 16]).await
        };
        match timeout_at(end, asked).await {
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
    for _ in 0..CONNECTIONS {
        let refused = |error: std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
        let connected = timeout(CONNECT, TcpStream::connect(endpoint)).await;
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
    (dropped, links): (&Dropped, &[LinkView]),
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
    let mut nodes = None;
    let link = |name: &PeerName| links.iter().find(|link| link.name == *name);
    // A narrow link has its own condition.
    let is_narrow = |name: &PeerName| {
        link(name)
            .and_then(|link| link.quality.mtu)
            .is_some_and(|mtu| mtu < own.ready.mtu)
    };
    let mut cut_off = faults.nodes.clone();
    cut_off.retain(|(name, lost)| *lost != Lost::Large || !is_narrow(name));
    let worst = cut_off.iter().map(|(_, lost)| *lost).min();
    if let Some(worst) = worst.filter(|_| !inside) {
        let names = first_few(cut_off.iter().map(|(name, _)| name), NAMED);
        let pods = format!("pods on {} and on {names}", handles.settings.name);
        let (path, harm) = match worst {
            Lost::All => (
                Path::Pods,
                format!("{pods} do not reach each other, although the link works"),
            ),
            Lost::Tcp => (Path::Pods, format!("TCP between {pods} fails")),
            Lost::Large => (
                Path::Large,
                format!("large packets between {pods} get lost"),
            ),
        };
        let strain = cut_off.iter().find_map(|(name, _)| strain(link(name)?));
        let strain = strain.map(|text| text + "; ").unwrap_or_default();
        let cause = cause(handles, range, own, path, dropped).await;
        nodes = cause.map(|cause| format!("{harm}: {strain}{cause}"));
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
    for (trouble, message) in CONDITIONS.into_iter().zip([pods, outside, nodes, machine]) {
        tell(handles, range, trouble, message);
    }
}

/// Raises or clears a condition of a network.
fn tell(handles: &Handles, range: IpNet, trouble: Trouble, message: Option<String>) {
    let subject = subject(&handles.settings, range);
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

/// The subject of a network's conditions. Only that of the counterparts has one.
pub(super) fn subject(settings: &Settings, range: IpNet) -> &'static str {
    match range == settings.ranges.ring() {
        true => "",
        false => "IPv6",
    }
}
