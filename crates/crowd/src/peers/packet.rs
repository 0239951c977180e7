//! The IP packets of the peers' pods.

use std::net::Ipv4Addr;

use etherparse::{
    Icmpv4Type, IpHeaders, NetSlice, PacketBuilder, PacketBuilderStep, SlicedPacket, TransportSlice,
};
use wire::{Mac, ethernet};

/// The IPv4 and ICMP headers.
const PING_HEADERS: u16 = 28;
const ECHO_PORT: u16 = 7;
const CLIENT_PORTS: std::ops::RangeFrom<u16> = 49_152..;
const FITS: &str = "the packet is smaller than 64 KB";

/// A peer's pod, and a station on the router's node.
pub(super) struct Flow {
    pub(super) local: Ipv4Addr,
    pub(super) remote: Ipv4Addr,
    pub(super) remote_mac: Mac,
}

pub(super) enum Received {
    /// The frame that answers a ping, a UDP echo request or a TCP SYN.
    Request(Vec<u8>),
    EchoReply,
}

pub(super) const fn mac(address: Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    Mac([0x02, 0x42, a, b, c, d])
}

/// Returns the destination of a packet, and its meaning.
pub(super) fn receive(frame: &[u8]) -> Option<(Ipv4Addr, Received)> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let NetSlice::Ipv4(ip) = packet.net? else {
        return None;
    };
    let flow = Flow {
        local: ip.header().destination_addr(),
        remote: ip.header().source_addr(),
        remote_mac: ethernet::src(frame)?,
    };
    let mut answer = Vec::new();
    match packet.transport? {
        TransportSlice::Icmpv4(icmp) => match icmp.icmp_type() {
            Icmpv4Type::EchoRequest(echo) => {
                let reply = flow.headers().icmpv4_echo_reply(echo.id, echo.seq);
                reply.write_to_vec(&mut answer, icmp.payload()).ok()?;
            }
            Icmpv4Type::EchoReply(_) => return Some((flow.local, Received::EchoReply)),
            _ => return None,
        },
        TransportSlice::Udp(udp) if udp.destination_port() == ECHO_PORT => {
            let reply = flow.headers().udp(ECHO_PORT, udp.source_port());
            reply.write_to_vec(&mut answer, udp.payload()).ok()?;
        }
        TransportSlice::Tcp(tcp) if tcp.syn() => {
            let reply = flow
                .headers()
                .tcp(tcp.destination_port(), tcp.source_port(), 0, 0);
            let reset = reply.rst().ack(tcp.sequence_number().wrapping_add(1));
            reset.write_to_vec(&mut answer, &[]).ok()?;
        }
        _ => return None,
    }
    Some((flow.local, Received::Request(answer)))
}

impl Flow {
    /// A ping in an IP packet of this length.
    pub(super) fn ping(&self, len: u16) -> Vec<u8> {
        let (mut frame, data) = (Vec::new(), vec![0; (len - PING_HEADERS).into()]);
        let request = self.headers().icmpv4_echo_request(1, len);
        request.write_to_vec(&mut frame, &data).expect(FITS);
        frame
    }

    pub(super) fn syn(&self) -> Vec<u8> {
        let mut frame = Vec::new();
        let tcp = self
            .headers()
            .tcp(fastrand::u16(CLIENT_PORTS), ECHO_PORT, 0, u16::MAX);
        tcp.syn().write_to_vec(&mut frame, &[]).expect(FITS);
        frame
    }

    pub(super) fn udp_echo(&self) -> Vec<u8> {
        let mut frame = Vec::new();
        let udp = self.headers().udp(fastrand::u16(CLIENT_PORTS), ECHO_PORT);
        udp.write_to_vec(&mut frame, b"weft").expect(FITS);
        frame
    }

    fn headers(&self) -> PacketBuilderStep<IpHeaders> {
        let ethernet = PacketBuilder::ethernet2(mac(self.local).0, self.remote_mac.0);
        ethernet.ipv4(self.local.octets(), self.remote.octets(), 64)
    }
}
