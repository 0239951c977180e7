//! The table in which the kernel tracks connections, of the calling thread's namespace.

use std::fs;

use crate::sysctl;

/// Has a line of hexadecimal numbers for each processor, below a line with their names.
const STATISTICS: &str = "/proc/thread-self/net/stat/nf_conntrack";

/// How full the table is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Conntrack {
    /// Number of entries.
    pub used: u64,
    /// Most entries. All namespaces of the machine have the same limit.
    pub limit: u64,
    /// Packets that were dropped because their connection got no entry: the table was full, or two
    /// packets began the same connection at once. 0 if the kernel does not count them.
    pub dropped: u64,
    /// Entries of unanswered connections that were removed because the table was full.
    pub evicted: u64,
}

impl Conntrack {
    /// Reads the state of the table. `None` if the kernel tracks no connections here, or any number.
    pub fn read() -> Option<Self> {
        let number = |name: &str| {
            let value = sysctl::read(&format!("net/netfilter/nf_conntrack_{name}"));
            value.ok()?.parse().ok()
        };
        let statistics = fs::read_to_string(STATISTICS).unwrap_or_default();
        Some(Self {
            used: number("count")?,
            limit: number("max").filter(|limit| *limit > 0)?,
            dropped: sum(&statistics, "drop"),
            evicted: sum(&statistics, "early_drop"),
        })
    }
}

/// The sum of a column over all processors.
fn sum(statistics: &str, column: &str) -> u64 {
    let mut lines = statistics.lines().map(str::split_whitespace);
    let place = lines
        .next()
        .and_then(|mut names| names.position(|name| name == column));
    let Some(place) = place else {
        return 0;
    };
    let values = lines.filter_map(|mut line| u64::from_str_radix(line.nth(place)?, 16).ok());
    values.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_found_by_name() {
        let text = "entries  found new drop early_drop icmp_error  expect_new\n\
                    00000064  00000000 00000000 0000000f 00000001 00000000  00000000\n\
                    00000064  00000000 00000000 00000010 ffffffff 00000000  00000000\n";
        assert_eq!(sum(text, "drop"), 31);
        assert_eq!(sum(text, "early_drop"), 0x1_0000_0000);
        for (text, column) in [
            ("", "drop"),
            (text, "search_restart"),
            ("drop\nx\n\n", "drop"),
        ] {
            assert_eq!(sum(text, column), 0, "{text}");
        }
    }
}
