//! A peer's link to the router: the real [`Links`] and [`Sessions`], with their I/O.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use fastpath::{Cipher, OpenKey, SealKey, Sealer};
use ipnet::Ipv4Net;
use mesh::Hello;
use mesh::links::{
    LinkChange, LinkConfig, LinkInput, LinkOutput, Links, PeerFacts, PeerUpdate, Reach,
};
use mesh::noise::{
    CipherChoice, DirectionKey, Route, SessionConfig, SessionInput, SessionKeys, SessionOutput,
    SessionTiming, Sessions,
};
use wire::sleeve::{self, Header, Kind};
use wire::{Encapsulation, PeerId};

use super::peer::Peer;
use super::underlay::{Port, Underlay};
use super::{Counts, seed};
use crate::Options;
use crate::cluster::ROUTER;

/// The router's sleeve port. Any other endpoint is a peer that relays.
pub(super) const DIRECT: SocketAddr = SocketAddr::new(IpAddr::V4(ROUTER), sleeve::DEFAULT_PORT);
/// How long a frame waits for a session.
const HOLD: Duration = Duration::from_secs(1);

pub(super) struct Link {
    pub(super) links: Links,
    pub(super) router: PeerId,
    /// The latest incarnation of the router that the peer has heard of.
    pub(super) run: Option<u64>,
    /// When the peer last probed the kernel path.
    pub(super) offered: Duration,
    pub(super) uses_kernel: bool,
    /// When `links` learns of the router. With only one peer, it would not delay its first probe.
    greets_at: Duration,
    greeting: Option<PeerUpdate>,
    id: PeerId,
    address: Ipv4Addr,
    sessions: Sessions,
    sealer: Sealer,
    /// The key that `sealer` seals with.
    sealing: Option<Arc<DirectionKey>>,
    opening: Vec<OpenKey>,
    /// Frames to encrypt, with their deadline and endpoint.
    waiting: Vec<(Duration, SocketAddr, Vec<u8>)>,
}

impl Link {
    pub(super) fn new(
        peer: &Peer,
        router: &Hello,
        options: &Options,
        random: &mut fastrand::Rng,
        now: Duration,
    ) -> Self {
        let mut config = LinkConfig {
            addresses: vec![peer.address.into()],
            mtu: router.mtu,
            sealed: true,
            trusted: Vec::from_iter((!options.encryption).then(|| Ipv4Net::default().into())),
            ..LinkConfig::new(peer.id, peer.run, random.u64(..))
        };
        config.timing.idle = config.timing.idle_interval(options.nodes);
        let links = Links::new(config);
        let config = SessionConfig {
            id: peer.id,
            secrets: peer.secrets.clone(),
            start: peer.run,
            ciphers: vec![CipherChoice::Aes256Gcm],
            features: false,
            allowed: None,
            seed: seed(random),
            timing: SessionTiming::default(),
            peers: options.nodes,
        };
        let mut sessions = Sessions::new(config, now);
        let (id, public) = (router.id, router.public_key);
        sessions.handle(SessionInput::Peer { id, public }, now);
        Self {
            links,
            router: id,
            offered: Duration::ZERO,
            uses_kernel: false,
            greets_at: now,
            greeting: None,
            run: None,
            id: peer.id,
            address: peer.address,
            sessions,
            sealer: Sealer::new(),
            sealing: None,
            opening: Vec::new(),
            waiting: Vec::new(),
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        let both = [self.links.poll_timeout(), self.sessions.poll_timeout()];
        let greeting = self.greeting.as_ref().map(|_| self.greets_at);
        both.into_iter().flatten().chain(greeting).min()
    }

    /// Notes a new incarnation. The peer probes it at this time, or when it is probed itself.
    pub(super) fn plan_greeting(&mut self, router: &Hello, at: Duration) {
        let (id, facts) = (router.id, facts(router).into());
        self.greeting = Some(PeerUpdate::Known { id, facts });
        (self.run, self.greets_at) = (Some(router.run), at);
    }

    pub(super) fn greet(&mut self, now: Duration) {
        if let Some(update) = self.greeting.take() {
            self.links.update_peer(update, now);
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Duration) {
        if now >= self.greets_at {
            self.greet(now);
        }
        self.links.handle(LinkInput::Timeout, now);
        self.sessions.handle(SessionInput::Timeout, now);
    }

    pub(super) fn handshake(&mut self, origin: SocketAddr, message: &[u8], now: Duration) {
        let received = SessionInput::Received {
            from: self.router,
            origin,
            message,
        };
        self.sessions.handle(received, now);
    }

    /// Decrypts a datagram, and returns its frame.
    pub(super) fn open<'a>(
        &mut self,
        epoch: u16,
        datagram: &'a mut [u8],
        now: Duration,
    ) -> Option<&'a [u8]> {
        let id = self.router;
        let Some(key) = self.opening.iter().find(|key| key.epoch() == epoch) else {
            self.sessions.handle(SessionInput::Lost(id), now);
            return None;
        };
        let opened = key.open(datagram).ok()?;
        if opened.first {
            self.sessions.handle(SessionInput::Used { id, epoch }, now);
        }
        let active = SessionInput::Active {
            id,
            sealed: 0,
            opened: true,
        };
        self.sessions.handle(active, now);
        Some(opened.frame)
    }

    /// Queues a frame for [`Self::flush`].
    pub(super) fn seal(&mut self, endpoint: SocketAddr, frame: Vec<u8>, now: Duration) {
        self.waiting.push((now + HOLD, endpoint, frame));
        if self.sessions.view(self.router, now).is_none() {
            self.sessions.handle(SessionInput::Want(self.router), now);
        }
    }

    /// Sends everything that is ready.
    pub(super) fn flush(&mut self, underlay: &Underlay, counts: &mut Counts, now: Duration) {
        while let Some(output) = self.links.poll_output() {
            match output {
                LinkOutput::Probe(probe) if probe.encapsulation == Encapsulation::Vxlan => {
                    underlay.send_vxlan(self.address, Port::Vxlan, &probe.frame);
                }
                LinkOutput::Probe(probe) => self.seal(probe.endpoint, probe.frame, now),
                LinkOutput::Link(LinkChange::Down { .. }) => counts.links_lost += 1,
                _ => {}
            }
        }
        while let Some(output) = self.sessions.poll_output() {
            match output {
                SessionOutput::Send { route, message, .. } => {
                    counts.handshakes_sent += 1;
                    let header = Header {
                        kind: Kind::HANDSHAKE,
                        ..Header::plain(self.id, self.router)
                    };
                    let endpoint = match route {
                        Route::Back(origin) => origin,
                        Route::Link => DIRECT,
                    };
                    self.send(underlay, endpoint, [&header.bytes()[..], &message].concat());
                }
                SessionOutput::Keys { keys, .. } => self.install(&keys),
                SessionOutput::Confirm(_) => self.seal(DIRECT, Vec::new(), now),
            }
        }
        self.waiting.retain(|(deadline, ..)| now < *deadline);
        for (deadline, endpoint, frame) in std::mem::take(&mut self.waiting) {
            match self.sealer.datagram(self.id, self.router, &frame) {
                Some(datagram) => self.send(underlay, endpoint, datagram),
                None => self.waiting.push((deadline, endpoint, frame)),
            }
        }
    }

    fn send(&self, underlay: &Underlay, endpoint: SocketAddr, mut datagram: Vec<u8>) {
        let source = match endpoint.ip() {
            IpAddr::V4(relay) if relay != ROUTER => {
                sleeve::set_hop_limit(&mut datagram, sleeve::HOP_LIMIT - 1);
                relay
            }
            _ => self.address,
        };
        underlay.send(source, Port::Sleeve, &datagram);
    }

    fn install(&mut self, keys: &SessionKeys) {
        // A key that stays keeps its counter. A restarted router may give its epoch to another key.
        if self.sealing != keys.sealing {
            self.sealing.clone_from(&keys.sealing);
            let seal =
                |key: &DirectionKey| Arc::new(SealKey::new(cipher(key), &key.key, key.epoch));
            self.sealer
                .set(keys.sealing.as_deref().map(seal), Default::default());
        }
        let open = |key: &Arc<DirectionKey>| OpenKey::new(cipher(key), &key.key, key.epoch);
        self.opening = keys.opening.iter().map(open).collect();
    }
}

fn facts(router: &Hello) -> PeerFacts {
    PeerFacts {
        name: router.name.clone(),
        public_key: router.public_key,
        run: router.run,
        addresses: vec![ROUTER.into()],
        interfaces: Vec::new(),
        vxlan_port: router.vxlan_port,
        sleeve_port: router.sleeve_port,
        sleeve_seen: None,
        mtu: router.mtu,
        reach: Reach::AllExcept(Vec::new()),
        is_behind: false,
        is_metered: false,
    }
}

const fn cipher(key: &DirectionKey) -> Cipher {
    match key.cipher {
        CipherChoice::Aes256Gcm => Cipher::Aes256Gcm,
        CipherChoice::ChaCha20Poly1305 => Cipher::ChaCha20Poly1305,
    }
}
