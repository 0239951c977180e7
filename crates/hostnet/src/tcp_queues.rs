//! What waits for the programs of a network namespace, in their TCP sockets (proc_net(5)).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::OwnedFd;

use crate::Resource;

/// Sockets that are read of each family. The kernel lists the listening ones first.
const MOST: usize = 2000;
/// `TCP_ESTABLISHED` and `TCP_LISTEN`.
const ESTABLISHED: &str = "01";
const LISTEN: &str = "0A";

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TcpQueues {
    /// Ports with connections that wait for `accept`, if a listen queue has ever overflowed.
    pub full: BTreeSet<u16>,
    /// Bytes that nobody has read, by the local and the remote port.
    pub unread: BTreeMap<(u16, u16), u32>,
}

impl TcpQueues {
    /// The files that [`Self::read`] needs.
    pub const FILES: [Resource; 3] = [Resource::TcpTable, Resource::Tcp6Table, Resource::Netstat];

    /// Reads those of the namespace in which the files were opened.
    ///
    /// # Errors
    /// `/proc` does not show them.
    pub fn read(files: [OwnedFd; 3]) -> io::Result<Self> {
        let [four, six, netstat] = files.map(File::from);
        let lines = [four, six].into_iter().flat_map(|file| {
            let lines = BufReader::new(file).lines();
            lines.map_while(Result::ok).take(MOST)
        });
        Ok(Self::parse(lines, &io::read_to_string(netstat)?))
    }

    fn parse(sockets: impl Iterator<Item = String>, netstat: &str) -> Self {
        let mut lines = netstat.lines().filter(|line| line.starts_with("TcpExt:"));
        let [names, values] = [(); 2].map(|()| lines.next().unwrap_or_default().split(' '));
        let has_overflowed = names
            .zip(values)
            .any(|(name, value)| name == "ListenOverflows" && value != "0");
        let mut queues = Self::default();
        for line in sockets {
            let fields: Vec<_> = line.split_whitespace().take(5).collect();
            let [_, local, remote, state, lengths] = fields[..] else {
                continue;
            };
            let second = |pair: &str| u32::from_str_radix(pair.split_once(':')?.1, 16).ok();
            let port = |address| u16::try_from(second(address)?).ok();
            let waiting = second(lengths).unwrap_or(0);
            match (state, port(local).zip(port(remote)).filter(|_| waiting > 0)) {
                (LISTEN, Some((port, _))) if has_overflowed => drop(queues.full.insert(port)),
                (ESTABLISHED, Some(ports)) => drop(queues.unread.insert(ports, waiting)),
                _ => {}
            }
        }
        queues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sockets_with_something_waiting_are_listed() {
        let sockets = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when
            0: 00000000:1538 00000000:0000 0A 00000000:00000002 00:00000000
            1: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000
            2: 0200200A:1538 0300200A:9C40 01 00000000:000000C8 00:00000000
            3: 0200200A:1538 0300200A:9C41 01 000000C8:00000000 00:00000000
            4:";
        for (overflows, full) in [(0, &[][..]), (7, &[5432])] {
            let netstat = format!("TcpExt: ListenDrops ListenOverflows\nTcpExt: 9 {overflows}\n");
            let queues = TcpQueues::parse(sockets.lines().map(str::to_owned), &netstat);
            assert!(queues.full.iter().eq(full));
            assert_eq!(queues.unread, [((5432, 40_000), 200)].into());
        }
    }
}
