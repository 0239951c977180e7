//! The kernel features that weft uses. This is the only list of them, and docs/kernel.md shows it.
//!
//! A probe tries its feature and changes nothing. So it also finds built-in features, makes the
//! kernel load modules, and works in a container, which does not see the host's modules.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::{fmt, io, thread};

use netlink_packet_route::link::InfoKind;
use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, unshare};

use crate::nft::{Nft, NftError};
use crate::tc::{Filter, Hook};
use crate::{Netlink, NetlinkError, sysctl, tcx};

macro_rules! features {
    ($($variant:ident, $names:literal, $purpose:literal;)*) => {
        /// A part of the kernel that may be missing.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature { $(#[doc = $names] $variant,)* }

        impl Feature {
            /// All features.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Its modules, and the configuration options of parts that are no modules.
            pub const fn names(self) -> &'static str {
                match self { $(Self::$variant => $names,)* }
            }

            /// What is off without it.
            pub const fn purpose(self) -> &'static str {
                match self { $(Self::$variant => $purpose,)* }
            }
        }
    };
}

features! {
    Tun, "tun", "everything";
    Bridge, "bridge", "everything";
    Veth, "veth", "everything";
    Nftables, "nf_tables", "all nftables rules";
    InetTables, "CONFIG_NF_TABLES_INET", "all nftables rules";
    Conntrack, "nft_ct", "all nftables rules";
    NatChains, "nft_chain_nat", "masquerading, published ports, container DNS";
    Masquerade, "nft_masq", "masquerading";
    Nat, "nft_nat", "published ports, container DNS";
    BridgeTables, "CONFIG_NF_TABLES_BRIDGE",
        "spoof guard, policies, direct routes, flooding while stopped, multicast capture";
    BridgeNetfilter, "br_netfilter", "Services, policies";
    Marks, "CONFIG_NF_CONNTRACK_MARK", "policies, container DNS";
    Vxlan, "vxlan", "kernel path";
    Fib, "nft_fib_inet", "sharing the range with other plugins";
    ConntrackNetlink, "nf_conntrack_netlink", "flows, shortcut, cached policy verdicts";
    Log, "nft_log nfnetlink_log", "capture, reports of failed connections, policies by DNS name";
    Limit, "nft_limit", "reports of failed connections, policies by DNS name";
    Queue, "nft_queue nfnetlink_queue", "holding the first packet to an allowed DNS name";
    Reject, "nft_reject_inet", "resetting lost connections";
    Counters, "nft_counter nft_objref", "rule counters, container DNS";
    Hash, "nft_hash", "container DNS";
    Redirect, "nft_redir", "container DNS";
    Zones, "CONFIG_NF_CONNTRACK_ZONES", "container DNS";
    Socket, "nft_socket", "recognising Docker's DNS queries and its proxy";
    PolicyRouting, "CONFIG_IP_MULTIPLE_TABLES", "routing tables and rules";
    Ipv6, "CONFIG_IPV6", "IPv6";
    Bpf, "CONFIG_BPF_SYSCALL cls_bpf sch_ingress", "shortcut";
}

/// A set of features.
pub type Features = BTreeSet<Feature>;

/// Why a probe has no result.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// A request to nftables or conntrack failed.
    #[error(transparent)]
    Nft(#[from] NftError),
    /// A request about interfaces or routes failed.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    /// A system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Feature {
    /// Whether pods cannot reach other networks without it.
    pub const fn is_essential(self) -> bool {
        matches!(
            self,
            Self::Tun
                | Self::Bridge
                | Self::Veth
                | Self::Nftables
                | Self::InetTables
                | Self::Conntrack
                | Self::NatChains
                | Self::Masquerade
        )
    }

    /// Says that it is missing, and what that costs.
    pub fn loss(self) -> String {
        let names = self.names().replace(' ', " or ");
        format!(
            "the kernel lacks {names}, which turns off {}",
            self.purpose()
        )
    }

    /// How to get it.
    pub fn remedy(self) -> String {
        match self {
            Self::Ipv6 => "boot a kernel with IPv6, and without ipv6.disable=1".to_owned(),
            Self::Socket => format!("use Linux 5.13 or later, and {}", remedy(self.names())),
            // The router opens its logs and queues only once.
            Self::Log | Self::Queue => format!("{}; then restart weft", remedy(self.names())),
            _ => remedy(self.names()),
        }
    }

    /// Probes the kernel.
    ///
    /// # Errors
    /// The process lacks `CAP_NET_ADMIN`, or `CAP_SYS_ADMIN` for [`Self::Bpf`].
    pub fn is_missing(self) -> Result<bool, ProbeError> {
        Ok(missing([self].into())?.contains(&self))
    }
}

/// Probes these features. A missing one stands for the parts of nftables that depend on it.
///
/// # Errors
/// As [`Feature::is_missing`].
pub fn missing(wanted: Features) -> Result<Features, ProbeError> {
    let (mut missing, mut of_nftables) = (Features::new(), Features::new());
    for feature in wanted {
        let is_missing = match feature {
            Feature::Tun => lacks_tun()?,
            Feature::Bridge => Netlink::open()?.lacks_kind(InfoKind::Bridge)?,
            Feature::Veth => Netlink::open()?.lacks_kind(InfoKind::Veth)?,
            Feature::Vxlan => Netlink::open()?.lacks_kind(InfoKind::Vxlan)?,
            Feature::BridgeNetfilter => lacks_sysctl("net/bridge/bridge-nf-call-iptables"),
            Feature::ConntrackNetlink => lacks_conntrack_netlink()?,
            Feature::PolicyRouting => {
                let rules = Netlink::open()?.all_rules()?;
                !rules.iter().any(|any| any.rule.to.addr().is_ipv4())
            }
            Feature::Ipv6 => !sysctl::has_ipv6(),
            Feature::Bpf => {
                lacks_sysctl("kernel/unprivileged_bpf_disabled")
                    || (tcx::is_missing() && lacks_filters()?)
            }
            _ => {
                of_nftables.insert(feature);
                continue;
            }
        };
        missing.extend(is_missing.then_some(feature));
    }
    if !of_nftables.is_empty() {
        missing.extend(match Nft::open() {
            Err(NftError::Missing(Missing(all))) => all,
            nft => nft?.missing(&of_nftables)?,
        });
    }
    Ok(missing)
}

fn lacks_sysctl(name: &str) -> bool {
    sysctl::read(name).is_err_and(|error| error.source.kind() == io::ErrorKind::NotFound)
}

fn lacks_tun() -> io::Result<bool> {
    match File::open("/dev/net/tun") {
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(true),
        opened => opened.map(|_| false),
    }
}

/// nfnetlink answers `EINVAL` for a subsystem that it does not have.
fn lacks_conntrack_netlink() -> Result<bool, NftError> {
    const UDP: u8 = 17;
    let end = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    match Nft::open().and_then(|mut nft| nft.asked(UDP, end, end)) {
        Err(
            NftError::Missing(_)
            | NftError::Refused {
                errno: Errno::EINVAL,
                ..
            },
        ) => Ok(true),
        found => found.map(|_| false),
    }
}

/// A filter needs an interface, so this takes `lo` of a temporary namespace.
fn lacks_filters() -> Result<bool, ProbeError> {
    const LO: u32 = 1;
    let probe = || {
        unshare(CloneFlags::CLONE_NEWNET).map_err(io::Error::from)?;
        let (mut netlink, no_program) = (Netlink::open()?, File::open("/dev/null")?);
        let filter = Filter {
            priority: 1,
            handle: 1,
        };
        let added = netlink.add_clsact(LO).and_then(|()| {
            netlink.set_filter((LO, Hook::Egress), filter, ("probe", no_program.as_fd()))
        });
        match added.as_ref().err().and_then(NetlinkError::errno) {
            Some(Errno::ENOENT | Errno::EOPNOTSUPP) => Ok(true),
            Some(Errno::EINVAL) => Ok(false),
            _ => Ok(added.map(|()| false)?),
        }
    };
    let probed = thread::Builder::new().spawn(probe)?.join();
    probed.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn remedy(names: &str) -> String {
    let (options, modules): (Vec<_>, Vec<_>) = names
        .split(' ')
        .partition(|name| name.starts_with("CONFIG_"));
    let boot = format!("boot a kernel with {}", options.join(", "));
    let load = format!(
        "run `modprobe -a {}` on the node; if that fails, install the modules of the running kernel",
        modules.join(" ")
    );
    match (options.is_empty(), modules.is_empty()) {
        (true, _) => load,
        (_, true) => boot,
        _ => format!("{boot}, and {load}"),
    }
}

/// The features for whose lack a request has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Missing(pub Features);

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Vec::from_iter(self.0.iter().map(|one| one.names())).join(" ");
        let (listed, remedy) = (names.replace(' ', ", "), remedy(&names));
        write!(f, "missing kernel module or option {listed}: {remedy}")
    }
}
