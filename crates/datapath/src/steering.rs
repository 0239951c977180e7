//! Lets the kernel give each datagram to the right worker, so that small flows do not wait behind
//! streams.
//!
//! Sleeve has its lane in the datagram, which also works behind a NAT and on relays. VXLAN has no
//! field for that, so its source port tells the express worker from the others.

use hostnet::tc::op;
use hostnet::udp::{UdpOptions, UdpSocket};
use nix::libc::{
    BPF_A, BPF_ABS, BPF_ADD, BPF_ALU, BPF_B, BPF_DIV, BPF_H, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_JSET,
    BPF_LD, BPF_MISC, BPF_MOD, BPF_RET, BPF_TAX, BPF_X, SKF_NET_OFF, sock_filter,
};
use wire::sleeve::{Kind, Lane};

/// The source ports of the express worker are multiples of this power of two.
const EXPRESS_PORTS: u16 = 16;
/// With this many random ports, one in 10^14 searches finds no such multiple.
const ATTEMPTS: usize = 500;
const TO_EXPRESS: sock_filter = op(BPF_RET, 0, 0, 0);

/// Opens a socket that sends VXLAN for the express worker, or for another. If the host has no
/// fitting port left, any port does.
pub(super) fn bind_sender(options: &UdpOptions, is_express: bool) -> anyhow::Result<UdpSocket> {
    for _ in 0..ATTEMPTS {
        let socket = UdpSocket::bind(options)?;
        if socket.local_addr().port().is_multiple_of(EXPRESS_PORTS) == is_express {
            return Ok(socket);
        }
    }
    Ok(UdpSocket::bind(options)?)
}

/// A program for the VXLAN sockets of the express worker, which is the first, and `bulk` others.
pub(super) fn vxlan(bulk: u32) -> Vec<sock_filter> {
    let source_port = load_ip(BPF_H, 20, 40);
    let by_port = [
        op(BPF_JMP | BPF_JSET, (EXPRESS_PORTS - 1).into(), 1, 0),
        TO_EXPRESS,
        op(BPF_ALU | BPF_DIV, EXPRESS_PORTS.into(), 0, 0),
    ];
    [&source_port[..], &by_port, &to_bulk(bulk)].concat()
}

/// The same for their sleeve sockets.
pub(super) fn sleeve(bulk: u32) -> Vec<sock_filter> {
    let load = |at: usize| {
        op(
            BPF_LD | BPF_B | BPF_ABS,
            at.try_into().unwrap_or(u32::MAX),
            0,
            0,
        )
    };
    let is = |value: u8, yes, no| op(BPF_JMP | BPF_JEQ, value.into(), yes, no);
    let by_lane = [
        load(0),
        is(Kind::PLAIN.0, 0, 2),
        load(Lane::PLAIN_AT),
        op(BPF_JMP, 3, 0, 0),
        is(Kind::SEALED.0, 1, 0),
        is(Kind::AGGREGATE.0, 0, 2),
        load(Lane::AT),
        is(Lane::NONE.0, 0, 1),
        // No lane: the kernel's hash decides.
        op(BPF_RET, u32::MAX, 0, 0),
        op(BPF_JMP | BPF_JGE, Lane::BULK.0.into(), 1, 0),
        TO_EXPRESS,
    ];
    [&by_lane[..], &to_bulk(bulk)].concat()
}

/// Selects one of `bulk` workers by the loaded number. The last byte of the sender's address rotates
/// them, so that peers with few workers reach all.
fn to_bulk(bulk: u32) -> Vec<sock_filter> {
    let keep = [op(BPF_MISC | BPF_TAX, 0, 0, 0)];
    let select = [
        op(BPF_ALU | BPF_ADD | BPF_X, 0, 0, 0),
        op(BPF_ALU | BPF_MOD, bulk, 0, 0),
        op(BPF_ALU | BPF_ADD, 1, 0, 0),
        op(BPF_RET | BPF_A, 0, 0, 0),
    ];
    [&keep[..], &load_ip(BPF_B, 15, 23), &select].concat()
}

/// Loads a field by its offset from the start of an IPv4 or IPv6 header.
const fn load_ip(size: u32, v4: u32, v6: u32) -> [sock_filter; 5] {
    const IP: u32 = SKF_NET_OFF.cast_unsigned();
    [
        op(BPF_LD | BPF_B | BPF_ABS, IP, 0, 0),
        op(BPF_JMP | BPF_JGE, 0x60, 0, 2),
        op(BPF_LD | size | BPF_ABS, IP + v6, 0, 0),
        op(BPF_JMP, 1, 0, 0),
        op(BPF_LD | size | BPF_ABS, IP + v4, 0, 0),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{IpAddr, SocketAddr};
    use std::os::fd::AsFd as _;
    use std::time::Duration;

    use hostnet::poll::{PollFd, PollFlags, poll};
    use hostnet::udp::RecvBatch;

    use super::*;

    /// The sockets of five workers.
    fn workers(address: IpAddr, program: fn(u32) -> Vec<sock_filter>) -> Vec<UdpSocket> {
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
        let at = if kind == Kind::PLAIN {
            Lane::PLAIN_AT
        } else {
            Lane::AT
        };
        (datagram[0], datagram[at]) = (kind.0, lane.0);
        sender.send_to(&datagram, sockets[0].local_addr()).unwrap();
        receiver(sockets)
    }

    fn receiver(sockets: &[UdpSocket]) -> usize {
        let readable = |socket| PollFd::new(UdpSocket::as_fd(socket), PollFlags::POLLIN);
        let mut polled: Vec<_> = sockets.iter().map(readable).collect();
        poll(&mut polled, Some(Duration::from_secs(120))).unwrap();
        let has_it = |socket: &UdpSocket| socket.recv_batch(&mut RecvBatch::new(1)).is_ok();
        sockets.iter().position(has_it).unwrap()
    }

    #[test]
    fn each_lane_reaches_its_worker() {
        for address in ["127.0.0.1", "::1"].map(|text| text.parse().unwrap()) {
            let sockets = workers(address, sleeve);
            for kind in [Kind::PLAIN, Kind::SEALED, Kind::AGGREGATE] {
                let lanes = (1..=6).map(|lane| worker(&sockets, address, kind, Lane(lane)));
                assert_eq!(Vec::from_iter(lanes), [0, 0, 1, 2, 3, 4], "{address}");
            }
            for (kind, lane) in [
                (Kind::HANDSHAKE, Lane::EXPRESS),
                (Kind::PLAIN, Lane::NONE),
                (Kind::SEALED, Lane::NONE),
            ] {
                let hashed = (0..40).map(|_| worker(&sockets, address, kind, lane));
                assert!(BTreeSet::from_iter(hashed).len() > 1);
            }
        }
    }

    #[test]
    fn vxlan_reaches_the_express_worker_only_from_its_ports() {
        for address in ["127.0.0.1", "::1"].map(|text| text.parse().unwrap()) {
            let sockets = workers(address, vxlan);
            let reached = |is_express| {
                let workers = (0..100).map(|_| {
                    let options = UdpOptions::new(SocketAddr::new(address, 0));
                    let sender = bind_sender(&options, is_express).unwrap();
                    sender
                        .send_train(sockets[0].local_addr(), &[0; 22], 0)
                        .unwrap();
                    receiver(&sockets)
                });
                BTreeSet::from_iter(workers)
            };
            assert_eq!(reached(true), [0].into());
            assert_eq!(reached(false), [1, 2, 3, 4].into());
        }
    }

    #[test]
    fn peers_with_one_lane_reach_all_workers() {
        let address = |host| IpAddr::from([127, 0, 0, host]);
        let sockets = workers(address(1), sleeve);
        let peers = (1..=4).map(|host| worker(&sockets, address(host), Kind::SEALED, Lane::BULK));
        assert_eq!(Vec::from_iter(peers), [1, 2, 3, 4]);
    }
}
