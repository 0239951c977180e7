//! Decodes frames layer by layer, for `weft lab` and for error reports.
//!
//! Supports Ethernet, VLAN tags, ARP, IPv4, IPv6 with extension headers, ICMP, ICMPv6, UDP, TCP and
//! VXLAN and sleeve with the inner frame. Any input results in layers. Invalid data ends them with a layer
//! named `malformed`, which contains the reason.

mod ip;

use std::fmt::Display;

use etherparse::{Ethernet2HeaderSlice, SingleVlanHeaderSlice};

use wire::ethernet::{
    self, ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, ETHERTYPE_QINQ, ETHERTYPE_VLAN,
};
use wire::{Mac, arp, checksum, sleeve, vxlan};

/// A header, or the data after the last one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layer {
    /// `Ethernet`, `VLAN`, `ARP`, `IPv4`, `IPv6`, `IPv6 extension`, `ICMP`, `ICMPv6`, `UDP`, `TCP`,
    /// `VXLAN`, `sleeve`, `data`, `padding` or `malformed`.
    pub name: &'static str,
    /// Offset of its first byte in the frame.
    pub offset: usize,
    /// Its length, without inner layers.
    pub len: usize,
    /// Its fields in the order of the header, with the names of the standards.
    pub fields: Vec<(&'static str, String)>,
}

impl Layer {
    /// The value of a field.
    pub fn field(&self, name: &str) -> Option<&str> {
        self.fields
            .iter()
            .find(|(field, _)| *field == name)
            .map(|(_, text)| text.as_str())
    }
}

/// Limit on layers; the rest is shown as data. An encapsulated packet has far fewer, but a frame
/// may consist only of tags.
const MAX_LAYERS: usize = 32;

/// Number of data bytes shown.
const SHOWN_DATA: usize = 16;

/// Decodes an Ethernet frame into layers, outermost first. Also decodes VXLAN in UDP datagrams to
/// `vxlan_ports`.
///
/// The layers are adjacent and cover the whole frame.
pub fn decode(frame: &[u8], vxlan_ports: &[u16]) -> Vec<Layer> {
    let mut reader = Reader {
        frame,
        vxlan_ports,
        at: 0,
        end: frame.len(),
        packet: None,
        layers: Vec::with_capacity(8),
    };
    let mut next = Next::Ethernet;
    while reader.layers.len() < MAX_LAYERS {
        next = match next {
            Next::Ethernet => reader.ethernet(),
            Next::Ethertype(ethertype) => reader.ethertype(ethertype),
            Next::Protocol(protocol) => reader.protocol(protocol),
            Next::Vxlan => reader.vxlan(),
            Next::Sleeve => reader.sleeve(),
            Next::Data | Next::Malformed(_) => break,
        };
    }
    reader.rest(next);
    reader.layers
}

/// Type of the data at the cursor.
enum Next {
    Ethernet,
    Ethertype(u16),
    /// An IP protocol number.
    Protocol(u8),
    Vxlan,
    Sleeve,
    Data,
    /// Invalid, for this reason.
    Malformed(String),
}

struct Reader<'a> {
    frame: &'a [u8],
    vxlan_ports: &'a [u16],
    /// The cursor. `layers` contains everything before it.
    at: usize,
    /// End of the packet according to the innermost length field. Padding follows.
    end: usize,
    /// The innermost IP packet.
    packet: Option<ip::Packet>,
    layers: Vec<Layer>,
}

impl<'a> Reader<'a> {
    /// The rest of the innermost packet.
    fn left(&self) -> &'a [u8] {
        self.frame.get(self.at..self.end).unwrap_or_default()
    }

    /// Adds a layer of `len` bytes and advances the cursor.
    fn layer(&mut self, name: &'static str, len: usize, fields: Vec<(&'static str, String)>) {
        self.layers.push(Layer {
            name,
            offset: self.at,
            len,
            fields,
        });
        self.at += len;
    }

    /// Limits the innermost packet to `len` bytes, if it is longer.
    fn narrow(&mut self, len: usize) {
        self.end = self.end.min(self.at.saturating_add(len));
    }

    fn ethernet(&mut self) -> Next {
        let header = match Ethernet2HeaderSlice::from_slice(self.left()) {
            Ok(header) => header,
            Err(error) => return malformed(error),
        };
        let ethertype = header.ether_type().0;
        self.layer(
            "Ethernet",
            ethernet::HEADER_LEN,
            vec![
                ("destination", Mac(header.destination()).to_string()),
                ("source", Mac(header.source()).to_string()),
                type_or_length(ethertype),
            ],
        );
        Next::Ethertype(ethertype)
    }

    fn ethertype(&mut self, ethertype: u16) -> Next {
        match ethertype {
            ETHERTYPE_IPV4 => self.ipv4(),
            ETHERTYPE_IPV6 => self.ipv6(),
            ETHERTYPE_ARP => self.arp(),
            ETHERTYPE_VLAN | ETHERTYPE_QINQ => self.vlan(),
            _ => Next::Data,
        }
    }

    fn vlan(&mut self) -> Next {
        let tag = match SingleVlanHeaderSlice::from_slice(self.left()) {
            Ok(tag) => tag,
            Err(error) => return malformed(error),
        };
        let ethertype = tag.ether_type().0;
        self.layer(
            "VLAN",
            ethernet::VLAN_TAG_LEN,
            vec![
                ("id", tag.vlan_identifier().value().to_string()),
                ("priority", tag.priority_code_point().value().to_string()),
                ("drop eligible", yes_no(tag.drop_eligible_indicator())),
                type_or_length(ethertype),
            ],
        );
        Next::Ethertype(ethertype)
    }

    fn arp(&mut self) -> Next {
        let packet = match arp::parse_packet(self.left()) {
            Ok(packet) => packet,
            Err(error) => return malformed(error),
        };
        let operation = match packet.operation {
            arp::Operation::Request if packet.is_announcement() => "request (announcement)".into(),
            arp::Operation::Request => "request".into(),
            arp::Operation::Reply => "reply".into(),
            arp::Operation::Other(code) => code.to_string(),
        };
        self.narrow(arp::PACKET_LEN);
        self.layer(
            "ARP",
            arp::PACKET_LEN,
            vec![
                ("operation", operation),
                ("sender MAC", packet.sender_mac.to_string()),
                ("sender IP", packet.sender_ip.to_string()),
                ("target MAC", packet.target_mac.to_string()),
                ("target IP", packet.target_ip.to_string()),
            ],
        );
        Next::Data
    }

    fn vxlan(&mut self) -> Next {
        let left = self.left();
        let vni = match vxlan::parse(left) {
            Ok((vni, _)) => vni,
            Err(error) => return malformed(error),
        };
        let flags = format!("{:#04x} (VNI valid)", left[0]);
        self.layer(
            "VXLAN",
            vxlan::HEADER_LEN,
            vec![("flags", flags), ("VNI", vni.to_string())],
        );
        self.packet = None;
        Next::Ethernet
    }

    fn sleeve(&mut self) -> Next {
        let header = match sleeve::parse(self.left()) {
            Ok((header, _)) => header,
            Err(error) => return malformed(error),
        };
        let (kind, next) = match header.kind {
            sleeve::Kind::PLAIN => ("frame".to_owned(), Next::Ethernet),
            sleeve::Kind::SEALED => ("encrypted frame".to_owned(), Next::Data),
            sleeve::Kind::AGGREGATE => ("encrypted frames".to_owned(), Next::Data),
            other => (other.0.to_string(), Next::Data),
        };
        self.layer(
            "sleeve",
            sleeve::HEADER_LEN,
            vec![
                ("kind", kind),
                ("source", header.source.to_string()),
                ("destination", header.destination.to_string()),
            ],
        );
        self.packet = None;
        next
    }

    /// Adds the rest as data, padding or a malformed layer.
    fn rest(&mut self, next: Next) {
        let left = self.left();
        if let Next::Malformed(reason) = next {
            self.layer("malformed", left.len(), vec![("reason", reason)]);
        } else if !left.is_empty() {
            let shown: Vec<_> = left
                .iter()
                .take(SHOWN_DATA)
                .map(|b| format!("{b:02x}"))
                .collect();
            let more = if left.len() > SHOWN_DATA { " ..." } else { "" };
            self.layer(
                "data",
                left.len(),
                vec![
                    ("length", left.len().to_string()),
                    ("bytes", shown.join(" ") + more),
                ],
            );
        }
        let padding = self.frame.len() - self.at;
        if padding > 0 {
            self.layer("padding", padding, vec![("length", padding.to_string())]);
        }
    }
}

fn malformed(reason: impl Display) -> Next {
    Next::Malformed(reason.to_string())
}

/// The field after the addresses: an EtherType, or the length in IEEE 802.3 frames.
fn type_or_length(value: u16) -> (&'static str, String) {
    let name = match value {
        0..0x0600 => return ("length", value.to_string()),
        ETHERTYPE_IPV4 => " (IPv4)",
        ETHERTYPE_ARP => " (ARP)",
        ETHERTYPE_IPV6 => " (IPv6)",
        ETHERTYPE_VLAN | ETHERTYPE_QINQ => " (VLAN tag)",
        _ => "",
    };
    ("type", format!("{value:#06x}{name}"))
}

fn yes_no(flag: bool) -> String {
    if flag { "yes" } else { "no" }.to_owned()
}

/// Formats a checksum with its validity. `pseudo` is the sum of the data before `covered`; `None`
/// if the packet is incomplete.
fn checksum_text(field: u16, pseudo: Option<u64>, covered: &[u8]) -> String {
    let verdict = match pseudo {
        None => "not checked, the packet is incomplete",
        Some(pseudo) if checksum::fold(checksum::sum(pseudo, covered)) == 0xffff => "correct",
        // With checksum offload, the field only has the sum of the pseudo-header.
        Some(pseudo) if pseudo != 0 && checksum::fold(pseudo) == field => "left to the device",
        Some(_) => "wrong",
    };
    format!("{field:#06x} ({verdict})")
}

#[cfg(test)]
mod tests;
