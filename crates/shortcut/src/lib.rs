//! The shortcut: a tc-BPF program that records what the kernel does to a packet of a connection, and
//! repeats that for the next ones (docs/internals/shortcut.md).
//!
//! [`load`] returns the parts, which different tasks drive:
//! - [`Hooks`] attach the program to interfaces.
//! - [`Connections`] admit the connections that the program [requests](Requests), and keep their
//!   conntrack entries right.
//! - [`Peers`] are the nodes for which it also adds and strips the tunnel's headers.
//! - [`Search`] finds the rules of other programs that it must not bypass.
//! - [`Generation`] lets it run, and makes it forget what it has recorded.
//!
//! The program stops some seconds after they are dropped, and stays attached until [`remove`]. All
//! calls block, and act on the network namespace of the thread that has called [`load`].

#![cfg_attr(
    not(test),
    warn(clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

mod connections;
mod generation;
mod hooks;
mod layout;
mod obstacles;
mod tunnel;

use std::collections::BTreeMap;
use std::error::Error as _;
use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use aya::maps::{Map, MapError};
use aya::programs::SchedClassifier;
use aya::{Ebpf, EbpfError, EbpfLoader};
use hostnet::NetlinkError;
use hostnet::errors::ResultExt as _;
use hostnet::nft::NftError;
use hostnet::sysctl::SysctlError;
use ipnet::IpNet;
use nix::sys::resource::{RLIM_INFINITY, Resource, setrlimit};
use nix::time::{ClockId, clock_gettime};

use hooks::{Place, Program};

pub use connections::{Bypassed, Connections, Requests, Routed, Totals};
pub use generation::{Generation, Permit};
pub use hooks::{Attached, FILTER_PRIORITY, Hooks, Layout, Underlay, remove, remove_filters};
pub use obstacles::{Obstacles, Search};
pub use tunnel::Peers;

/// Built from bpf/shortcut.c by bpf/compile.
static OBJECT: &[u8] = aya::include_bytes_aligned!("../bpf/shortcut.o");

/// The longest pause between calls of [`Hooks::look`], [`Search::run`] and [`Generation::permit`].
pub const TICK: Duration = Duration::from_secs(1);
/// The same while no connection is admitted and there is no tunnel. The program carries nothing then.
pub const IDLE_TICK: Duration = Duration::from_secs(5);
/// How often they read what the kernel does not report. Shorter, so that no tick skips it.
const POLL_INTERVAL: Duration = TICK.saturating_sub(Duration::from_millis(100));

/// When the shortcut runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// While it changes the meaning of no other program's rule.
    Auto,
    /// Whatever their rules are.
    On,
}

/// Why the shortcut does not work.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel does not let this process use BPF.
    #[error(
        "BPF is not permitted: the router needs CAP_BPF outside of a user namespace, and on Linux \
         5.10 also CAP_SYS_RESOURCE or no limit for locked memory"
    )]
    NotPermitted,
    /// The kernel lacks something that the program needs.
    #[error("the kernel refuses the BPF program ({0}): it needs Linux 5.10 or later, with BPF")]
    Unsupported(String),
    /// The program keeps its variables per CPU, so it must not be preempted.
    #[error("it does not support real-time kernels (PREEMPT_RT)")]
    RealTime,
    /// A map cannot be read or written.
    #[error("access a BPF map")]
    Map(#[from] MapError),
    /// A system call has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A setting of the kernel cannot be read.
    #[error(transparent)]
    Sysctl(#[from] SysctlError),
    /// A request about interfaces has failed.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    /// A request to conntrack or nftables has failed.
    #[error(transparent)]
    Conntrack(#[from] NftError),
}

/// The loaded program.
#[derive(Debug)]
#[expect(missing_docs, reason = "the types have it")]
pub struct Parts {
    pub hooks: Hooks,
    pub connections: Connections,
    pub requests: Requests,
    pub generation: Generation,
    pub peers: Peers,
    pub search: Search,
}

/// A map of a type that lacks `Debug`.
struct Opaque<T>(T);

impl<T> fmt::Debug for Opaque<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Map")
    }
}

/// Loads the program for the pods in these networks, on this bridge with this TAP, whose VXLAN
/// devices have this UDP port. Attaches nothing.
pub fn load(
    [bridge, tap]: [&str; 2],
    port: u16,
    networks: &[IpNet],
    mode: Mode,
) -> Result<Parts, Error> {
    if Path::new("/sys/kernel/realtime").exists() {
        return Err(Error::RealTime);
    }
    // Before Linux 5.11, maps count as locked memory.
    setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY)
        .ignore("the limit may suffice, and otherwise loading fails");
    let mut bpf = EbpfLoader::new()
        .map_max_entries("flows", connections::MOST_FLOWS)
        .load(OBJECT)
        .map_err(refused)?;
    let mut programs = BTreeMap::new();
    for (place, name) in [
        (Place::Port, "port"),
        (Place::Device, "device"),
        (Place::Underlay, "underlay"),
    ] {
        let mut load = |way| program(&mut bpf, &format!("{way}_{name}")).map_err(refused);
        programs.insert(place, [load("from")?, load("to")?]);
    }
    Ok(Parts {
        hooks: Hooks::open(bridge, tap, programs)?,
        connections: Connections::open(bridge, mode, &mut bpf)?,
        requests: Requests(Opaque(map(&mut bpf, "requests")?)),
        generation: Generation::new(map(&mut bpf, "control")?, networks, mode)?,
        peers: Peers::open(&mut bpf)?,
        search: Search::open(mode, port)?,
    })
}

fn program(bpf: &mut Ebpf, name: &str) -> Result<Program, EbpfError> {
    let program = bpf.program_mut(name).expect("the object has the program");
    let program: &mut SchedClassifier = program.try_into()?;
    program.load()?;
    let fd = program.fd()?.try_clone();
    Ok(Program {
        fd: fd.map_err(aya::programs::ProgramError::from)?,
        id: program.info()?.id(),
    })
}

/// The program's clock.
fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_MONOTONIC).map_or(Duration::ZERO, Duration::from)
}

/// Fails if its keys or values have another size than in `layout`.
fn map<T: TryFrom<Map, Error = MapError>>(bpf: &mut Ebpf, name: &str) -> Result<T, MapError> {
    T::try_from(bpf.take_map(name).expect("the object has the map"))
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn refused(error: EbpfError) -> Error {
    // This has the verifier's log, which is too long for the status.
    tracing::debug!(%error, "BPF program refused");
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    let causes = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    match causes.last() {
        Some(cause) if cause.raw_os_error() == Some(nix::libc::EPERM) => Error::NotPermitted,
        Some(cause) => Error::Unsupported(cause.to_string()),
        None => Error::Unsupported(error.to_string()),
    }
}
