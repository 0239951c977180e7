//! Loosens strict reverse path filters while two pod networks share a node. A packet arrives by its
//! destination's network, but the route back to its source leads through the other one.

use hostnet::Netlink;
use hostnet::sysctl::{self, SysctlError, rp_filter};

/// Each setting with its loose substitute. The kernel treats any value above 1 as loose, so the
/// substitute records the setting across restarts.
const SUBSTITUTES: [(&str, &str); 2] = [("0", "10"), ("1", "11")];

/// Loosens an interface's filter if it is strict.
pub(super) fn loosen_filter(interface: &str) -> Result<(), SysctlError> {
    let own = sysctl::read(&rp_filter(interface))?;
    if let Some((_, loose)) = SUBSTITUTES
        .into_iter()
        .find(|(original, _)| *original == own)
        && sysctl::has_strict_rp_filter(interface)?
    {
        sysctl::write(&rp_filter(interface), loose)?;
    }
    Ok(())
}

/// Undoes [`loosen_filter`] on all interfaces.
pub(crate) fn restore_filters() -> anyhow::Result<()> {
    for link in Netlink::open()?.links()? {
        // A pod's interface may have gone meanwhile.
        let Ok(own) = sysctl::read(&rp_filter(&link.name)) else {
            continue;
        };
        if let Some((original, _)) = SUBSTITUTES.into_iter().find(|(_, loose)| *loose == own) {
            sysctl::write(&rp_filter(&link.name), original)?;
        }
    }
    Ok(())
}
