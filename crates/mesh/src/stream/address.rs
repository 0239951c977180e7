//! Addresses in Protocol Buffers messages.

use std::net::{IpAddr, SocketAddr};

/// An address and its port.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Address {
    /// 4 or 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) ip: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub(crate) port: u32,
}

impl Address {
    pub(crate) fn new(address: &SocketAddr) -> Self {
        Self {
            ip: match address.ip() {
                IpAddr::V4(ip) => ip.octets().to_vec(),
                IpAddr::V6(ip) => ip.octets().to_vec(),
            },
            port: address.port().into(),
        }
    }

    /// Returns None for an address that this release cannot dial.
    pub(crate) fn read(&self) -> Option<SocketAddr> {
        let port = u16::try_from(self.port).ok().filter(|port| *port != 0)?;
        let ip = if let Ok(ip) = <[u8; 4]>::try_from(&self.ip[..]) {
            IpAddr::from(ip)
        } else {
            IpAddr::from(<[u8; 16]>::try_from(&self.ip[..]).ok()?).to_canonical()
        };
        (!ip.is_unspecified() && !ip.is_multicast()).then_some(SocketAddr::new(ip, port))
    }
}
