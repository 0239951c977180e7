//! The capabilities of the calling thread (capabilities(7)).

use std::fs;

/// linux/capability.h.
const CAP_NET_ADMIN: u32 = 12;

/// Whether the thread has `CAP_NET_ADMIN`, which this crate needs to change anything.
pub fn has_net_admin() -> bool {
    // Without /proc, no capabilities are assumed.
    let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    effective(&status).is_some_and(|set| set >> CAP_NET_ADMIN & 1 == 1)
}

fn effective(status: &str) -> Option<u64> {
    let set = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))?;
    u64::from_str_radix(set.trim(), 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effective_capabilities_are_parsed() {
        assert_eq!(
            effective("Name:\tweft\nCapPrm:\t0\nCapEff:\t0000000000001000\n"),
            Some(1 << 12)
        );
        assert_eq!(effective("Name:\tweft\n"), None);
        assert_eq!(effective("CapEff:\tmany\n"), None);
    }
}
