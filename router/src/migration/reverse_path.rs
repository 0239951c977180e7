//! Loosens strict reverse path filters while two pod networks share a node. A packet arrives by its
//! destination's network, but the route back to its source leads through the other one.

use hostnet::Netlink;
use hostnet::sysctl::{self, Family, SysctlError};

/// Each setting with its loose substitute. The kernel treats any value above 1 as loose, so the
/// substitute records the setting across restarts.
const SUBSTITUTES: [(&str, &str); 2] = [("0", "10"), ("1", "11")];

fn setting(interface: &str) -> String {
    sysctl::interface(Family::V4, interface, "rp_filter")
}

/// Loosens an interface's filter if it is strict. The larger of its setting and `all` counts.
pub(super) fn loosen_filter(interface: &str) -> Result<(), SysctlError> {
    let (all, own) = (
        sysctl::read(&setting("all"))?,
        sysctl::read(&setting(interface))?,
    );
    match SUBSTITUTES
        .into_iter()
        .find(|(original, _)| *original == own)
    {
        Some((_, loose)) if all.max(own) == "1" => {
            sysctl::write(&setting(interface), loose).map(drop)
        }
        _ => Ok(()),
    }
}

/// Undoes [`loosen_filter`] on all interfaces.
pub(crate) fn restore_filters() -> anyhow::Result<()> {
    for link in Netlink::open()?.links()? {
        // A pod's interface may have gone meanwhile.
        let Ok(own) = sysctl::read(&setting(&link.name)) else {
            continue;
        };
        if let Some((original, _)) = SUBSTITUTES.into_iter().find(|(_, loose)| *loose == own) {
            sysctl::write(&setting(&link.name), original)?;
        }
    }
    Ok(())
}
