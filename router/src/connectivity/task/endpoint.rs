//! The node's endpoint: two TAPs on the bridge that behave like pods.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use control::{ApiError, AttachRequest, AttachmentRef, IpamStatus, TestCheck, TestResult};
use hostnet::errors::ResultExt as _;
use hostnet::nft::{Nft, NftError};
use ipnet::IpNet;
use node::kernel_path::TestEndpoint;
use node::kernel_path::offer::Ping;
use tokio::sync::{mpsc, oneshot, watch as latest};
use tokio::time::{sleep, timeout};
use wire::{Mac, NextHop, Owner, PeerName, ethernet};

use super::{Command, Handles};
use crate::connectivity::Endpoint;
use crate::connectivity::checks::Outcome;
use crate::connectivity::message::Target;
use crate::connectivity::packet::{Packet, Station, Transport};
use crate::connectivity::patience::{strain, works};
use crate::connectivity::tap::{EndpointTap, first_port, holder, twin};
use crate::connectivity::tester::{GATHERING, Input};
use crate::connectivity::watch::Own;
use crate::driver::{refusal, reports};
use crate::reconcile::liveness::Ticker;
use crate::rules::PodInterface;
use crate::rules::firewall::Effect;
use crate::rules::keeper::firewalls;
use crate::rules::packet_rules::SLOW_COMMIT;

/// Time limit for attaching the endpoint. Shorter than [`GATHERING`], so that the node that asked
/// gets the reason.
const ATTACH: Duration = Duration::from_millis(2500);
const _: () = assert!(ATTACH.as_millis() < GATHERING.as_millis());
/// Pause after a failed attempt to attach the endpoint.
const RETRY: Duration = Duration::from_secs(2);

/// Why the endpoint is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The router stops.
    Stopped,
    /// The ports have to be created again, with the same address.
    Renewed,
    /// A pod may need its address, another node owns it now, or it is outside of the blocks.
    Yielded,
}

/// The endpoint's ports.
#[derive(Debug)]
struct Ports {
    own: Own,
    main: (Mac, EndpointTap),
    twin: (Mac, EndpointTap),
}

/// The endpoint's stack of one family.
#[derive(Debug)]
struct Stack {
    main: Endpoint,
    twin: Endpoint,
    /// Receives the results of the permanent checks, or of a trial.
    watching: Option<oneshot::Sender<Vec<Outcome>>>,
    /// The results of a test, until those of all families are there.
    results: Option<Vec<TestResult>>,
}

impl Stack {
    fn new(ready: TestEndpoint, macs: [Mac; 2], name: &PeerName) -> Self {
        let ip = ready.address;
        let [main, twin] =
            macs.map(|mac| Endpoint::new(Station { mac, ip }, ready.mtu, name.clone()));
        Self {
            main,
            twin,
            watching: None,
            results: None,
        }
    }

    /// Sends the endpoint's frames, pings and results.
    fn flush(&mut self, [tap, twin_tap]: [&mut EndpointTap; 2], pings: &mpsc::Sender<Ping>) {
        for (port, tap) in [(&mut self.main, tap), (&mut self.twin, twin_tap)] {
            while let Some(frame) = port.poll_frame() {
                tap.send(&frame);
            }
            while let Some(frame) = port.poll_offloaded() {
                tap.send_offloaded(frame);
            }
            while let Some(ping) = port.poll_ping() {
                pings
                    .try_send(ping)
                    .ignore("if there are too many, the next ones count");
            }
        }
        if let Some(results) = self.main.take_watched().or(self.twin.take_watched())
            && let Some(reply) = self.watching.take()
        {
            reply
                .send(results)
                .ignore("fails only when the router stops");
        }
        self.results = self.main.take_results().or(self.results.take());
    }

    fn start(&mut self, targets: &[Target], rtts: &BTreeMap<PeerName, Duration>, now: Duration) {
        self.results = None;
        self.main.start(targets, rtts, now);
    }

    fn poll_timeout(&self) -> Option<Duration> {
        let ports = [&self.main, &self.twin].into_iter();
        ports.filter_map(Endpoint::poll_timeout).min()
    }

    fn handle_timeout(&mut self, now: Duration) {
        self.main.handle_timeout(now);
        self.twin.handle_timeout(now);
    }
}

fn stack_for(stacks: &mut [Stack], address: IpAddr) -> Option<&mut Stack> {
    stacks.iter_mut().find(|stack| stack.main.serves(address))
}

/// Keeps the endpoint attached. `attached` has its address for others.
pub(super) async fn keep_endpoint(
    handles: &Handles,
    mut commands: mpsc::Receiver<Command>,
    events: mpsc::Sender<Input>,
    (attached, pings): (latest::Sender<Option<Own>>, mpsc::Sender<Ping>),
) {
    let ticker = handles
        .loops
        .register_slow("the test endpoint", SLOW_COMMIT);
    // The test that needs the endpoint.
    let mut run = None;
    loop {
        match attach(handles, run.is_some()).await {
            Ok(ports) => {
                attached.send_replace(Some(ports.own));
                if let Some(run) = run {
                    let result = Ok(ports.own.ready);
                    events
                        .send(Input::Attached { run, result })
                        .await
                        .ignore("fails only when the router stops");
                }
                let outputs = (&events, &pings);
                let end = serve(handles, &ticker, ports, &mut run, &mut commands, outputs).await;
                attached.send_replace(None);
                match end {
                    End::Stopped => return,
                    End::Renewed => continue,
                    End::Yielded => detach(handles).await,
                }
            }
            Err(error) => {
                let error = format!("{error:#}");
                tracing::debug!(error, "no test endpoint");
                if let Some(run) = run.take() {
                    let result = Err(error);
                    events
                        .send(Input::Attached { run, result })
                        .await
                        .ignore("fails only when the router stops");
                }
            }
        }
        let retry = Instant::now() + RETRY;
        while run.is_none() {
            let left = retry.saturating_duration_since(Instant::now());
            match timeout(left, ticker.idle(commands.recv())).await {
                Ok(Some(Command::Attach(needed))) => run = Some(needed),
                // It is for an endpoint that does not exist any more.
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(_) => break,
            }
        }
    }
}

/// The attachment of this node's endpoint.
fn attachment(handles: &Handles) -> AttachmentRef {
    first_port(handles.id, &handles.settings.bridge)
}

/// Attaches the endpoint. Without a test, it only takes an address that no pod needs soon.
async fn attach(handles: &Handles, for_test: bool) -> anyhow::Result<Ports> {
    let (attachment, twin) = (attachment(handles), twin(handles.id));
    if !for_test {
        let ipam = reports::allocations(&handles.node).await?;
        if is_lost(handles, &ipam) {
            detach(handles).await;
        }
        let held = ipam.allocations.iter();
        let holds = held
            .into_iter()
            .any(|held| held.container_id == attachment.container_id);
        if !holds && ipam.free < 2 {
            bail!("the node needs its last addresses for pods");
        }
    }
    let request = AttachRequest {
        mac: Some(attachment.mac()),
        container_id: attachment.container_id.clone(),
        ifname: attachment.ifname.clone(),
        ..AttachRequest::default()
    };
    let attached = async {
        match handles.endpoints.attach(request).await {
            Err(error) => Err(refusal::with_cause(&handles.node, &handles.conditions, error).await),
            attached => attached,
        }
    };
    let attached = timeout(ATTACH, attached).await.unwrap_or_else(|_| {
        let message = format!("no address for the test endpoint after {ATTACH:?}");
        Err(ApiError::deadline(
            message,
            "run weft status ipam for the reason",
        ))
    })?;
    let of_family = |v4: bool| {
        let mut addresses = attached.addresses.iter().map(IpNet::addr);
        let mut gateways = attached.gateways.iter().copied();
        let is_it = |address: &IpAddr| address.is_ipv4() == v4;
        let address = addresses.find(is_it)?;
        Some([address, gateways.find(is_it).unwrap_or(address)])
    };
    let mut families = [true, false].into_iter().filter_map(of_family);
    let [address, host] = families.next().context("the endpoint has no address")?;
    let ready = TestEndpoint {
        address,
        host,
        mtu: attached.mtu,
        direct: handles.settings.datapath == Some(NextHop::Direct),
        counterparts: families.next().map(Into::into),
    };
    let guarded = PodInterface::new(&twin, twin.mac(), &attached.addresses);
    handles.rules.add(twin.clone(), guarded).await;
    let open = |attachment: &AttachmentRef| {
        let tap = EndpointTap::open(attachment, &attached.bridge, ready.mtu)?;
        Ok::<_, anyhow::Error>((attachment.mac(), tap))
    };
    Ok(Ports {
        own: Own {
            ready,
            twin: twin.mac(),
        },
        main: open(&attachment)?,
        twin: open(&twin)?,
    })
}

/// Releases the endpoint's address.
async fn detach(handles: &Handles) {
    handles.rules.remove(twin(handles.id)).await;
    if let Err(error) = handles.endpoints.detach(attachment(handles).into()).await {
        tracing::warn!(%error, "cannot release the address of the test endpoint");
    }
}

/// Whether another node owns the endpoint's address now.
fn is_lost(handles: &Handles, ipam: &IpamStatus) -> bool {
    let holder = holder(handles.id);
    let mut lost = ipam.owned_elsewhere.iter();
    lost.any(|held| held.holder.contains(&holder))
}

/// Moves frames between the TAPs and the endpoint until it is removed.
async fn serve(
    handles: &Handles,
    ticker: &Ticker,
    ports: Ports,
    run: &mut Option<u64>,
    commands: &mut mpsc::Receiver<Command>,
    (events, pings): (&mpsc::Sender<Input>, &mpsc::Sender<Ping>),
) -> End {
    let started = Instant::now();
    let Ports {
        own,
        main: (mac, mut tap),
        twin: (twin, mut twin_tap),
    } = ports;
    let name = &handles.settings.name;
    let families = own.ready.families();
    let mut stacks: Vec<_> = families
        .map(|ready| Stack::new(ready, [mac, twin], name))
        .collect();
    // Teaches the bridge where the second port is.
    let ip = own.ready.address;
    let greeting = Packet {
        from: Station { mac: twin, ip },
        to: Station { mac, ip },
        transport: Transport::Echo {
            reply: true,
            identifier: 0,
            sequence: 0,
        },
        data: &[],
    };
    twin_tap.send(&greeting.frame());
    loop {
        for stack in &mut stacks {
            stack.flush([&mut tap, &mut twin_tap], pings);
        }
        if stacks.iter().all(|stack| stack.results.is_some()) {
            let all = stacks.iter_mut().filter_map(|stack| stack.results.take());
            let mut results: Vec<_> = all.flatten().collect();
            if let Some(run) = *run {
                explain(handles, &mut results).await;
                if events.send(Input::Checked { run, results }).await.is_err() {
                    return End::Stopped;
                }
            }
        }
        let due = stacks.iter().filter_map(Stack::poll_timeout).min();
        let due = due.map(|due| due.saturating_sub(started.elapsed()));
        tokio::select! {
            command = ticker.idle(commands.recv()) => match command {
                Some(Command::Attach(needed)) => {
                    *run = Some(needed);
                    let (run, result) = (needed, Ok(own.ready));
                    if events.send(Input::Attached { run, result }).await.is_err() {
                        return End::Stopped;
                    }
                }
                Some(Command::Check(targets, rtts)) => {
                    stacks.iter_mut().for_each(|stack| stack.start(&targets, &rtts, started.elapsed()));
                }
                Some(Command::Detach) => {
                    *run = None;
                    stacks.iter_mut().for_each(|stack| stack.start(&[], &BTreeMap::new(), started.elapsed()));
                }
                Some(Command::Watch(from, turn, reply)) => {
                    if run.is_none() && let Some(end) = reason_to_end(handles, own.ready).await {
                        return end;
                    }
                    if let Some(stack) = stack_for(&mut stacks, from) {
                        stack.watching = Some(reply);
                        if let Some(beyond) = turn.beyond {
                            stack.main.leave(beyond);
                        }
                        stack.main.watch(turn.probes, started.elapsed());
                    }
                }
                Some(Command::Trial(family, probes, reply)) => {
                    if let Some(stack) = stack_for(&mut stacks, family) {
                        stack.watching = Some(reply);
                        stack.twin.watch(probes, started.elapsed());
                    }
                }
                Some(Command::Probe { to, via, kind, offer }) => {
                    if let Some(stack) = stack_for(&mut stacks, to) {
                        note_frame(handles, to);
                        stack.main.probe(Station { mac: via, ip: to }, kind, offer);
                    }
                }
                Some(Command::Renew) if run.is_none() => return End::Renewed,
                Some(Command::Renew) => {}
                None => return End::Stopped,
            },
            frame = tap.receive() => match frame {
                Some(frame) => {
                    handles.forwarder.with(|datapath| datapath.observe_delivered(frame));
                    for stack in &mut stacks {
                        if let Some(source) = stack.main.receive(frame, started.elapsed()) {
                            note_frame(handles, source);
                        }
                    }
                }
                None => return End::Renewed,
            },
            frame = twin_tap.receive() => match frame {
                // The first port answers requests for their address.
                Some(frame) if ethernet::dst(frame) == Some(twin) => {
                    stacks.iter_mut().for_each(|stack| _ = stack.twin.receive(frame, started.elapsed()));
                }
                Some(_) => {}
                None => return End::Renewed,
            },
            () = sleep(due.unwrap_or_default()), if due.is_some() => {
                stacks.iter_mut().for_each(|stack| stack.handle_timeout(started.elapsed()));
            }
        }
    }
}

/// Why the endpoint has to give up its address or its gateway, if it has to.
async fn reason_to_end(handles: &Handles, own: TestEndpoint) -> Option<End> {
    let ipam = reports::ipam(&handles.node).await;
    if ipam.is_ok_and(|ipam| ipam.free == 0 || is_lost(handles, &ipam))
        || handles.node.is_misplaced(own.address).await
    {
        return Some(End::Yielded);
    }
    let gateways = handles.endpoints.gateways();
    let mut others = gateways.iter().map(IpNet::addr);
    (!gateways.is_empty() && others.all(|gateway| gateway != own.host)).then_some(End::Renewed)
}

/// Keeps a probe, or the answer to a peer's check, from making a link busy.
fn note_frame(handles: &Handles, to: IpAddr) {
    let Some(to) = handles.settings.ranges.ring_address(to) else {
        return;
    };
    let owners = handles.node.owners();
    let owners = owners.borrow();
    let range = owners
        .iter()
        .find(|range| (range.first..=range.last).contains(&to));
    if let Some(Owner::Peer(id)) = range.map(|range| range.owner) {
        handles.node.link_use.note_check(id, 1);
    }
}

/// Adds the causes that this node knows to failed checks.
async fn explain(handles: &Handles, results: &mut [TestResult]) {
    if results.iter().all(|result| result.error.is_none()) {
        return;
    }
    // The networks in which no other endpoint answers.
    let is_cut_off = |range: &IpNet| {
        let own = results.iter();
        let own = own.filter(|result| result.ipv6 == range.addr().is_ipv6());
        let mut pods = own.filter(|result| result.check == TestCheck::Pod);
        pods.all(|result| result.error.is_some())
    };
    let networks = handles.settings.ranges.networks();
    let cut_off: Vec<_> = networks.filter(is_cut_off).collect();
    let drops = if !cut_off.is_empty() {
        // Without nftables there are no drops to read.
        let settings = &handles.settings;
        let (bridge, tap) = (settings.bridge.clone(), settings.tap.clone());
        let look = move || {
            let (_, blocked) = firewalls(&mut Nft::open()?, &bridge, &tap, cut_off)?;
            Ok::<_, NftError>(blocked)
        };
        let look = move || look().or_warn("cannot read the firewall's rules");
        let found = tokio::task::spawn_blocking(look).await;
        let mut found = found.ok().flatten().unwrap_or_default();
        found.retain(|firewall| firewall.effect == Effect::Drops);
        found
    } else {
        Vec::new()
    };
    let Some(view) = handles.node.view().await else {
        return;
    };
    let unreached = view
        .peers
        .iter()
        .filter(|peer| peer.state != mesh::PeerState::Up);
    let mut down: HashMap<_, _> = unreached.map(|peer| (&peer.name, &peer.reason)).collect();
    for link in &view.links {
        match works(link) {
            true => down.remove(&link.name),
            false => down.insert(&link.name, &link.reason),
        };
    }
    for result in results {
        let Some(error) = &mut result.error else {
            continue;
        };
        if let Some(reason) = down.get(&result.to) {
            let reason = reason.as_deref().unwrap_or("not connected yet");
            *error = format!("the link is down: {reason}");
        } else if result.check != TestCheck::Host && !drops.is_empty() {
            let chains: Vec<_> = drops.iter().map(|drop| &drop.by[..]).collect();
            let chains = chains.join(", ");
            *error = format!(
                "{error}; {} drops forwarded packets in chain {chains}",
                result.from
            );
        } else if let Some(link) = view.links.iter().find(|link| link.name == result.to)
            && let Some(strain) = strain(link)
        {
            *error = format!("{error}; {strain}");
        }
    }
}
