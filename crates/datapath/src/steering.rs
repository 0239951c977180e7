//! Lets the kernel give each sealed datagram to the worker for its lane.
//!
//! The lane is in the datagram, so this also works behind a NAT and on relays.

use nix::libc::{
    BPF_A, BPF_ABS, BPF_ADD, BPF_ALU, BPF_B, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_LD, BPF_MISC, BPF_MOD,
    BPF_RET, BPF_TAX, BPF_X, SKF_NET_OFF, sock_filter,
};
use wire::sleeve::{Kind, Lane};

/// A program for the sleeve sockets of the express worker, which is the first, and `bulk` others.
/// The sender's address rotates the bulk lanes, so that peers with few workers reach all.
pub(super) fn program(bulk: u32) -> [sock_filter; 19] {
    const IP: u32 = SKF_NET_OFF.cast_unsigned();
    let load = |offset| op(BPF_LD | BPF_B | BPF_ABS, offset, 0, 0);
    let at_least = |value: u8, yes, no| op(BPF_JMP | BPF_JGE, value.into(), yes, no);
    let is = |value: u8, yes, no| op(BPF_JMP | BPF_JEQ, value.into(), yes, no);
    let keep = op(BPF_MISC | BPF_TAX, 0, 0, 0);
    let lane = load(Lane::AT.try_into().unwrap_or(u32::MAX));
    [
        load(0),
        is(Kind::SEALED.0, 1, 0),
        is(Kind::AGGREGATE.0, 0, 2),
        lane,
        is(Lane::NONE.0, 0, 1),
        // No lane: the kernel's hash decides.
        op(BPF_RET, u32::MAX, 0, 0),
        at_least(Lane::BULK.0, 1, 0),
        op(BPF_RET, 0, 0, 0),
        // The last byte of the source address, for IPv6 or IPv4.
        load(IP),
        at_least(0x60, 0, 2),
        load(IP + 23),
        op(BPF_JMP, 1, 0, 0),
        load(IP + 15),
        keep,
        lane,
        op(BPF_ALU | BPF_ADD | BPF_X, 0, 0, 0),
        op(BPF_ALU | BPF_MOD, bulk, 0, 0),
        op(BPF_ALU | BPF_ADD, 1, 0, 0),
        op(BPF_RET | BPF_A, 0, 0, 0),
    ]
}

/// An instruction. A comparison skips `jt` others if it is true, and `jf` otherwise.
#[expect(clippy::cast_possible_truncation, reason = "codes have one byte")]
const fn op(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    let code = code as u16;
    sock_filter { code, jt, jf, k }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{IpAddr, SocketAddr};
    use std::os::fd::AsFd as _;
    use std::time::Duration;

    use hostnet::poll::{PollFd, PollFlags, poll};
    use hostnet::udp::{RecvBatch, UdpOptions, UdpSocket};

    use super::*;

    /// The sockets of five workers.
    fn workers(address: IpAddr) -> Vec<UdpSocket> {
        let bind = |bind| {
            let (reuse_port, options) = (true, UdpOptions::new(bind));
            UdpSocket::bind(&UdpOptions {
                reuse_port,
                ..options
            })
            .unwrap()
        };
        let mut sockets = vec![bind(SocketAddr::new(address, 0))];
        let shared = sockets[0].local_addr();
        sockets.extend((0..4).map(|_| bind(shared)));
        sockets[0].steer(&mut program(4)).unwrap();
        sockets
    }

    /// The index of the socket that gets a datagram.
    fn worker(sockets: &[UdpSocket], from: IpAddr, kind: Kind, lane: Lane) -> usize {
        let sender = std::net::UdpSocket::bind((from, 0)).unwrap();
        let mut datagram = [0; 44];
        (datagram[0], datagram[Lane::AT]) = (kind.0, lane.0);
        sender.send_to(&datagram, sockets[0].local_addr()).unwrap();
        let readable = |socket| PollFd::new(UdpSocket::as_fd(socket), PollFlags::POLLIN);
        let mut polled: Vec<_> = sockets.iter().map(readable).collect();
        poll(&mut polled, Some(Duration::from_secs(120))).unwrap();
        let has_it = |socket: &UdpSocket| socket.recv_batch(&mut RecvBatch::new(1)).is_ok();
        sockets.iter().position(has_it).unwrap()
    }

    #[test]
    fn each_lane_reaches_its_worker() {
        for address in ["127.0.0.1", "::1"].map(|text| text.parse().unwrap()) {
            let sockets = workers(address);
            for kind in [Kind::SEALED, Kind::AGGREGATE] {
                let lanes = (1..=6).map(|lane| worker(&sockets, address, kind, Lane(lane)));
                assert_eq!(Vec::from_iter(lanes), [0, 0, 1, 2, 3, 4], "{address}");
            }
            for (kind, lane) in [(Kind::PLAIN, Lane::EXPRESS), (Kind::SEALED, Lane::NONE)] {
                let hashed = (0..40).map(|_| worker(&sockets, address, kind, lane));
                assert!(BTreeSet::from_iter(hashed).len() > 1);
            }
        }
    }

    #[test]
    fn peers_with_one_lane_reach_all_workers() {
        let address = |host| IpAddr::from([127, 0, 0, host]);
        let sockets = workers(address(1));
        let peers = (1..=4).map(|host| worker(&sockets, address(host), Kind::SEALED, Lane::BULK));
        assert_eq!(Vec::from_iter(peers), [1, 2, 3, 4]);
    }
}
