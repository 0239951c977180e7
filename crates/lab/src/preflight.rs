//! Checks that this machine and this user can run a lab, before anything is created.

use std::fs::{self, File};
use std::io;

use nix::libc;

use super::layout::Layout;
use super::rootless;

/// Capabilities that a lab needs (`linux/capability.h`), and their purpose.
const NEEDED: [(u32, &str, &str); 3] = [
    (12, "CAP_NET_ADMIN", "create interfaces"),
    (13, "CAP_NET_RAW", "ping and capture frames"),
    (21, "CAP_SYS_ADMIN", "create network namespaces"),
];

const TUN: &str = "/dev/net/tun";
/// Limit on entries in the IPv4 neighbour tables of all namespaces together (arp(7)).
const NEIGHBOUR_LIMIT: &str = "/proc/sys/net/ipv4/neigh/default/gc_thresh3";
const DEFAULT_NEIGHBOUR_LIMIT: u32 = 1024;
const NEIGHBOUR_STATISTICS: &str = "/proc/net/stat/arp_cache";
/// Additional entries for other programs on the machine.
const NEIGHBOUR_MARGIN: u32 = 64;

/// Why a lab cannot run here.
#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    /// The process lacks a capability.
    #[error(
        "weft lab needs {name} to {purpose}, which this container's root lacks: start the container \
        with --privileged"
    )]
    Capability {
        /// The capability.
        name: &'static str,
        /// What the lab needs it for.
        purpose: &'static str,
    },
    /// There are no TAP devices.
    #[error(
        "weft lab needs {TUN}, which cannot be opened ({error}): load the module with \
         `modprobe tun`, or give the container `--device {TUN}`"
    )]
    Tun {
        /// The kernel's error.
        error: io::Error,
    },
    /// Only root may use TAP devices.
    #[error(
        "{TUN} is closed to ordinary users: run `{}`, or open it with `sudo chmod 666 {TUN}`",
        rootless::with_sudo()
    )]
    TunClosed,
    /// There are more pods than the kernel's neighbour table can hold.
    #[error(
        "{nodes} nodes with {pods} pods each need {needed} entries in the kernel's neighbour \
        table, which has room for {room} in all namespaces together: reduce the number of pods, \
        or run `sysctl -w net.ipv4.neigh.default.gc_thresh3={raised}`"
    )]
    Neighbours {
        /// Requested number of nodes.
        nodes: u16,
        /// Pods on each.
        pods: u16,
        /// Entries needed.
        needed: u32,
        /// Free entries.
        room: u32,
        /// A sufficient limit.
        raised: u32,
    },
}

/// Fails with a remedy if a lab cannot run here.
pub fn check() -> Result<(), PreflightError> {
    // Only unreadable without /proc, where nothing else works either.
    let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    check_capabilities(effective_capabilities(&status))?;
    match File::options().read(true).write(true).open(TUN) {
        Ok(_) => Ok(()),
        // A container without the device gets EPERM.
        Err(error) if error.raw_os_error() == Some(libc::EACCES) => Err(PreflightError::TunClosed),
        Err(error) => Err(PreflightError::Tun { error }),
    }
}

/// Fails if the kernel's neighbour table is too small for all pods. Above the limit, the kernel
/// drops packets, and the lab would seem broken.
pub fn check_size(layout: &Layout) -> Result<(), PreflightError> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    // Only visible in the initial namespace, but it applies to all.
    let limit = read(NEIGHBOUR_LIMIT)
        .trim()
        .parse()
        .unwrap_or(DEFAULT_NEIGHBOUR_LIMIT);
    let used = neighbours_in_use(&read(NEIGHBOUR_STATISTICS));
    check_neighbours(layout, limit.saturating_sub(used))
}

fn check_neighbours(layout: &Layout, room: u32) -> Result<(), PreflightError> {
    let all_to_all = |count: u32| count * count.saturating_sub(1);
    let (nodes, pods) = (u32::from(layout.nodes), u32::from(layout.pods));
    let needed = all_to_all(nodes * pods) + all_to_all(nodes);
    if needed + NEIGHBOUR_MARGIN <= room {
        return Ok(());
    }
    Err(PreflightError::Neighbours {
        nodes: layout.nodes,
        pods: layout.pods,
        needed,
        room,
        raised: (2 * needed).next_power_of_two(),
    })
}

/// The first number of the second line, in hexadecimal (`neigh_stat_seq_show`,
/// net/core/neighbour.c).
fn neighbours_in_use(statistics: &str) -> u32 {
    let number = statistics
        .lines()
        .nth(1)
        .and_then(|line| line.split_whitespace().next());
    number
        .and_then(|hex| u32::from_str_radix(hex, 16).ok())
        .unwrap_or(0)
}

fn check_capabilities(effective: u64) -> Result<(), PreflightError> {
    match NEEDED
        .into_iter()
        .find(|(bit, ..)| effective >> bit & 1 == 0)
    {
        Some((_, name, purpose)) => Err(PreflightError::Capability { name, purpose }),
        None => Ok(()),
    }
}

/// The `CapEff` line of a `/proc/PID/status`; no capabilities if it is missing.
fn effective_capabilities(status: &str) -> u64 {
    status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lab_larger_than_the_neighbour_table_is_refused() {
        let layout = |nodes, pods| Layout {
            name: String::new(),
            nodes,
            pods,
            underlay_mtu: 1500,
            underlay: crate::layout::Families::Ipv4,
        };
        check_neighbours(&layout(3, 2), 1024).unwrap();
        check_neighbours(&layout(7, 4), 1024).unwrap();
        let text = check_neighbours(&layout(8, 4), 1024)
            .unwrap_err()
            .to_string();
        assert!(
            text.contains("1048 entries") && text.contains("gc_thresh3=4096"),
            "{text}"
        );
        let statistics = "entries  allocs\n0000001f 00000925\n0000001f 00000838\n";
        assert_eq!(neighbours_in_use(statistics), 31);
        assert_eq!(neighbours_in_use(""), 0);
    }

    #[test]
    fn missing_capability_is_named() {
        let status = "Name:\tweft\nCapPrm:\t0000000000000000\nCapEff:\t0000000000203000\n";
        check_capabilities(effective_capabilities(status)).unwrap();
        let error =
            check_capabilities(effective_capabilities("CapEff:\t0000000000003000")).unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("CAP_SYS_ADMIN") && text.contains("--privileged"),
            "{text}"
        );
        assert!(check_capabilities(effective_capabilities("garbage")).is_err());
    }
}
