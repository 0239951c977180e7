//! One stand-in node.

use std::collections::{BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use argon2::{Algorithm, Argon2, Params, Version};
use ipam::{NodeBlock, Range};
use mesh::links::Reach;
use mesh::noise::{Fingerprint, Psk, Secrets};
use mesh::{EncodedEntry, Entry, Hello, Signer};
use wire::membership::Groups;
use wire::{PeerId, PeerName, Vni};

use super::addresses::BLOCK;
use super::link::Link;
use super::pods::Pods;
use super::seed;
use super::underlay::Port;
use crate::cluster::{APPS, PASSWORD, PODS_PER_PEER, peer_address, peer_name};

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(super) struct Peer {
    pub(super) id: PeerId,
    pub(super) name: PeerName,
    pub(super) address: Ipv4Addr,
    pub(super) secrets: Secrets,
    pub(super) signer: Signer,
    pub(super) is_up: bool,
    /// Its incarnation.
    pub(super) run: u64,
    /// How long datagrams for its router wait.
    pub(super) delay: Duration,
    /// These datagrams, and when each is read.
    pub(super) delayed: VecDeque<(Duration, Port, Vec<u8>)>,
    pub(super) neighbours: BTreeSet<usize>,
    /// Whether it has chosen the router as a neighbour.
    pub(super) dials: bool,
    pub(super) entry: Option<Arc<EncodedEntry>>,
    /// When it signed that entry.
    pub(super) published: Duration,
    /// The sequence number of its last broadcast.
    pub(super) sequence: u64,
    pub(super) pods: Pods,
    /// Intervals of announcements since its pods last changed.
    pub(super) quiet: u32,
    /// The address that answers health checks on the router's node.
    pub(super) router_endpoint: Option<Ipv4Addr>,
    pub(super) link: Option<Link>,
    block: Option<NodeBlock>,
}

impl Peer {
    pub(super) fn new(
        index: usize,
        range: Range,
        password: Psk,
        random: &mut fastrand::Rng,
    ) -> Self {
        let private = seed(random);
        let signer = Signer::new(private, seed(random));
        let public = signer.public_key();
        let mut pods = Pods::new(index, range);
        for _ in 0..PODS_PER_PEER {
            pods.start(random.usize(..APPS));
        }
        Self {
            id: Fingerprint::of(&public).id(),
            name: peer_name(index),
            address: peer_address(index),
            secrets: Secrets {
                private,
                public,
                passwords: vec![password],
            },
            signer,
            is_up: true,
            run: 1,
            delay: Duration::ZERO,
            delayed: VecDeque::new(),
            neighbours: BTreeSet::new(),
            dials: false,
            entry: None,
            published: Duration::ZERO,
            sequence: 0,
            pods,
            quiet: random.u32(..64),
            router_endpoint: None,
            link: None,
            block: (range.size() == BLOCK).then_some(NodeBlock { range, number: 1 }),
        }
    }

    pub(super) fn hello(&self, mtu: u16, seen: Option<SocketAddr>) -> Hello {
        Hello {
            id: self.id,
            name: self.name.clone(),
            public_key: self.secrets.public,
            run: self.run,
            control_port: mesh::DEFAULT_PORT,
            vxlan_port: Port::Vxlan.number(),
            vni: Vni::DEFAULT,
            mtu,
            version: VERSION.to_owned(),
            sleeve_port: Port::Sleeve.number(),
            seen,
            is_target: false,
        }
    }

    /// Signs the next entry, and returns its version.
    pub(super) fn renew_entry(&mut self, mtu: u16, neighbours: Vec<PeerId>) -> u64 {
        let version = self.entry.as_ref().map_or(1, |last| last.version + 1);
        let entry = Entry {
            id: self.id,
            version,
            run: self.run,
            left: !self.is_up,
            permanent: false,
            access: mesh::Access::default(),
            roaming: false,
            name: self.name.clone(),
            public_key: self.secrets.public,
            addresses: vec![(self.address, mesh::DEFAULT_PORT).into()],
            interfaces: Vec::new(),
            vxlan_port: Port::Vxlan.number(),
            sleeve_port: Port::Sleeve.number(),
            kernel_port: Port::Kernel.number(),
            sleeve_seen: None,
            mtu,
            software: VERSION.to_owned(),
            neighbours,
            reach: Reach::AllExcept(Vec::new()),
            groups: Groups::Only(Vec::new()),
            blocks: Some(NodeBlock::encode_all(self.block.as_slice())),
        };
        self.entry = Some(EncodedEntry::sign(entry, &mut self.signer));
        version
    }
}

/// Derives the key as `router::password` does. The parameters are a part of the protocol.
pub(super) fn stretched_password() -> anyhow::Result<Psk> {
    let failed = |error| anyhow!("cannot stretch the password: {error}");
    let (salt, mut key) = (b"weft cluster password, version 1", [0; 32]);
    let params = Params::new(64 << 10, 3, 1, Some(key.len())).map_err(failed)?;
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(PASSWORD.as_bytes(), salt, &mut key)
        .map_err(failed)?;
    Ok(Psk::new(key))
}
