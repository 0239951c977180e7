//! The kernel's settings for a pod's interface.

use hostnet::errors::ResultExt as _;
use hostnet::sysctl::{self, Family, SysctlError};
use hostnet::{Link, NetNs, Netlink};

use crate::error::{CniError, Code};

/// Settings of IPv6 that become 0. Without router solicitations and duplicate address detection, a
/// pod floods less, and its addresses work at once. Its link-local address follows from its MAC
/// address, so the spoof guard knows it.
const OFF: [&str; 3] = ["accept_ra", "accept_dad", "addr_gen_mode"];

/// Prepares an interface that is still down. Enables IPv6 on it if it `needs_ipv6`, whatever the
/// runtime or the node have chosen for others.
pub(crate) fn prepare(ns: &NetNs, ifname: &str, needs_ipv6: bool) -> Result<(), CniError> {
    let write = |setting| sysctl::write(&sysctl::interface(Family::V6, ifname, setting), "0");
    let enabled = ns.run(|| {
        for setting in OFF {
            write(setting).ignore("the pod also works with a read-only /proc/sys");
        }
        match needs_ipv6 {
            true => write("disable_ipv6").map(drop),
            false => Ok(()),
        }
    });
    let reason = match enabled {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => format!("{error}: {}", error.source),
        Err(error) => error.to_string(),
    };
    let msg = format!("cannot enable IPv6 on {ifname} in the pod");
    let details = format!("{reason}; give the runtime a writable /proc/sys, or use IPv4 alone");
    Err(CniError::new(Code::Kernel, msg, details))
}

/// Keeps an interface without addresses from sending anything, for lack of a link-local address. It
/// may have the MAC address of a guest that still runs on another node, and would get its frames.
pub(crate) fn silence(ns: &NetNs, ifname: &str) {
    let setting = sysctl::interface(Family::V6, ifname, "addr_gen_mode");
    ns.run(|| sysctl::write(&setting, "1"))
        .ignore("the kernel may lack IPv6");
}

/// Announces the pod's addresses on the overlay, because other hosts may still have the previous
/// owner in their neighbour tables.
///
/// The kernel sends the gratuitous ARP (RFC 5227 §3) and the unsolicited neighbour advertisement
/// (RFC 4861 §7.2.6) if `arp_notify` and `ndisc_notify` are set and the interface's MAC address is
/// written, even with the same value. A raw socket would also work, but closing it waits for an RCU
/// grace period, which would double the time of an `ADD`. The settings stay, so the kernel also
/// announces a MAC address that a chained plugin changes.
pub(crate) fn announce(
    ns: &NetNs,
    pod: &mut Netlink,
    link: &Link,
    has_ipv6: bool,
) -> Result<(), String> {
    let enable = |family, name| sysctl::write(&sysctl::interface(family, &link.name, name), "1");
    let allow = || {
        // Each announcement goes to all nodes. A link-local address needs none, because it follows
        // from the MAC address.
        if has_ipv6 {
            enable(Family::V6, "ndisc_notify")
                .ignore("a read-only /proc/sys also fails the next step");
        }
        enable(Family::V4, "arp_notify")
    };
    ns.run(allow)
        .map_err(|error| error.to_string())?
        .map_err(|error: SysctlError| error.to_string())?;
    pod.set_mac(link.index, link.mac)
        .map_err(|error| error.to_string())
}
