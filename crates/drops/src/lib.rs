//! Asks the kernel why it drops the packets of some connections, and which pods send them by
//! another interface than weft's. A BPF program at the tracepoints `kfree_skb` and `net_dev_queue` sees all network namespaces.
//!
//! It needs Linux 5.17 with BTF, and `CAP_BPF` and `CAP_PERFMON`, which together can read all kernel
//! memory. So the router never loads it (docs/trace.md).

#![cfg_attr(
    not(test),
    warn(clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

use std::collections::BTreeSet;
use std::error::Error as _;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;

use aya::maps::lpm_trie::Key;
use aya::maps::{HashMap, LpmTrie, Map, MapError};
use aya::programs::{FEntry, RawTracePoint};
use aya::{Btf, Ebpf, EbpfError, EbpfLoader};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use wire::Mac;

/// Built from bpf/drops.c by bpf/compile.
static OBJECT: &[u8] = aya::include_bytes_aligned!("../bpf/drops.o");
/// The size of the map `events`.
pub const MAX_EVENTS: usize = 4096;
/// The size of `struct event`.
const EVENT_LEN: usize = 128;

/// Why there are no drop reasons.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The process lacks a capability.
    #[error("loading BPF needs root, or CAP_BPF and CAP_PERFMON, outside of a user namespace")]
    NotPermitted,
    /// The kernel lacks something that the program needs.
    #[error("the kernel refuses the BPF program ({0}): it needs Linux 5.17 or later, with BTF")]
    Unsupported(String),
    /// A map cannot be read or written.
    #[error("access a BPF map")]
    Map(#[from] MapError),
    /// The process cannot tell its network namespace.
    #[error("read /proc/self/ns/net")]
    Namespace(#[from] io::Error),
}

/// Packets that were dropped or sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Their source. An echo request has its identifier as the port.
    pub source: SocketAddr,
    /// Their destination.
    pub destination: SocketAddr,
    /// The number of the transport protocol.
    pub protocol: u8,
    /// Why they were dropped, as in `enum skb_drop_reason` without the prefix. `None` if they were sent.
    pub reason: Option<String>,
    /// The name of the interface that had them. At a socket there is none.
    pub interface: Option<String>,
    /// Their network namespace.
    pub place: Place,
}

/// The network namespace of an [`Event`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    /// That of the process that watches.
    Host,
    /// That of the pod with this MAC address.
    Pod(Mac),
    /// Not known: the packets have left their interface, and are not in a socket's queue yet.
    Receiver,
}

/// The running program. It ends when this is dropped, or with the process.
#[derive(Debug)]
pub struct Watch {
    bpf: Ebpf,
    netns: u64,
}

impl Watch {
    /// Watches the packets between these clients and servers, with these ports. Port 0 is that of
    /// ICMP echoes. `pods` are the MAC addresses of the node's pods.
    ///
    /// # Errors
    /// The kernel refuses the program, or there are more than 512 addresses at an end, 8 ports or 1,024 pods.
    pub fn start(
        ends: [&BTreeSet<IpNet>; 2],
        ports: &BTreeSet<u16>,
        pods: &[Mac],
    ) -> Result<Self, Error> {
        let netns = std::fs::metadata("/proc/self/ns/net")?.ino();
        let types = Btf::from_sys_fs().map_err(|error| refused(&error.into()))?;
        let loaded = EbpfLoader::new().btf(&types).load(OBJECT);
        let mut bpf = loaded.map_err(|error| refused(&error))?;
        for (name, networks) in ["clients", "servers"].into_iter().zip(ends) {
            let mut wanted = LpmTrie::try_from(map(&mut bpf, name))?;
            for network in networks {
                let (address, prefix_len) = match network.trunc() {
                    IpNet::V4(net) => (net.addr().to_ipv6_mapped(), 96 + net.prefix_len()),
                    IpNet::V6(net) => (net.addr(), net.prefix_len()),
                };
                wanted.insert(&Key::new(prefix_len.into(), address.octets()), &0_u8, 0)?;
            }
        }
        let mut wanted = HashMap::try_from(map(&mut bpf, "ports"))?;
        for port in ports {
            wanted.insert(&port.to_be(), &0_u8, 0)?;
        }
        let mut wanted: HashMap<_, [u8; 6], u8> = HashMap::try_from(map(&mut bpf, "pods"))?;
        for pod in pods {
            wanted.insert(&pod.0, &0_u8, 0)?;
        }
        for tracepoint in ["kfree_skb", "net_dev_queue"] {
            attach(&mut bpf, tracepoint).map_err(|error| refused(&error))?;
        }
        if let Err(error) = attach_to_listeners(&mut bpf, &types) {
            tracing::debug!(%error, "a full accept queue has no drop reason");
        }
        Ok(Self { bpf, netns })
    }

    /// The events so far, each once. Those beyond [`MAX_EVENTS`] are lost.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn events(&mut self) -> Result<Vec<Event>, Error> {
        let all: HashMap<_, [u8; EVENT_LEN], u8> = map(&mut self.bpf, "events").try_into()?;
        let mut events = Vec::new();
        for bytes in all.keys() {
            events.extend(Event::read(&bytes?, self.netns));
        }
        Ok(events)
    }
}

impl Event {
    /// `None` in the namespaces of other programs.
    fn read(bytes: &[u8], own_netns: u64) -> Option<Self> {
        let (addresses, rest) = bytes.split_first_chunk::<32>()?;
        let (ports, rest) = rest.split_first_chunk::<4>()?;
        let (netns, rest) = rest.split_first_chunk::<4>()?;
        let (name, rest) = rest.split_first_chunk::<16>()?;
        let (pod, rest) = rest.split_first_chunk::<6>()?;
        let (&[_, protocol], reason) = rest.split_first_chunk()?;
        let end = |side: usize| {
            let address = Ipv6Addr::from(addresses.as_chunks::<16>().0[side]);
            let port = u16::from_be_bytes(ports.as_chunks::<2>().0[side]);
            SocketAddr::new(IpAddr::V6(address).to_canonical(), port)
        };
        let text = |bytes: &[u8]| {
            let text = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
            String::from_utf8_lossy(text).replace("SKB_DROP_REASON_", "")
        };
        let netns = u64::from(u32::from_ne_bytes(*netns));
        Some(Self {
            source: end(0),
            destination: end(1),
            protocol,
            reason: Some(text(reason)).filter(|reason| !reason.is_empty()),
            interface: Some(text(name)).filter(|name| !name.is_empty()),
            place: match Mac(*pod) {
                _ if netns == own_netns => Place::Host,
                _ if netns == 0 => Place::Receiver,
                Mac::ZERO => return None,
                pod => Place::Pod(pod),
            },
        })
    }
}

fn map<'a>(bpf: &'a mut Ebpf, name: &str) -> &'a mut Map {
    bpf.map_mut(name).expect("the object has the map")
}

fn attach(bpf: &mut Ebpf, name: &str) -> Result<(), EbpfError> {
    let program = bpf.program_mut(name).expect("the object has the program");
    let program: &mut RawTracePoint = program.try_into()?;
    program.load()?;
    program.attach(name)?;
    Ok(())
}

/// Fails in kernels without function tracing.
fn attach_to_listeners(bpf: &mut Ebpf, types: &Btf) -> Result<(), EbpfError> {
    const FUNCTION: &str = "tcp_conn_request";
    let program = bpf
        .program_mut(FUNCTION)
        .expect("the object has the program");
    let program: &mut FEntry = program.try_into()?;
    program.load(FUNCTION, types)?;
    program.attach()?;
    Ok(())
}

fn refused(error: &EbpfError) -> Error {
    // This has the verifier's log, which is too long for a report.
    tracing::debug!(%error, "BPF program refused");
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    let causes = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    match causes.last() {
        Some(cause) if cause.raw_os_error() == Some(nix::libc::EPERM) => Error::NotPermitted,
        Some(cause) => Error::Unsupported(cause.to_string()),
        None => Error::Unsupported(error.to_string()),
    }
}
