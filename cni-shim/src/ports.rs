//! Ports of the node that lead to a pod.

use control::PublishedPorts;

use crate::env::parse_address;

/// The reference plugin that publishes ports.
pub const PORTMAP: &str = "portmap";
/// The capability with which a runtime passes a pod's ports.
pub const PORT_MAPPINGS: &str = "portMappings";

/// One port, as runtimes and Kubernetes describe it. Empty texts mean TCP, and all addresses.
///
/// # Errors
/// The protocol, the address or a port is invalid.
pub fn published_port(
    protocol: &str,
    address: &str,
    host: u16,
    container: u16,
) -> Result<PublishedPorts, String> {
    if host == 0 || container == 0 {
        return Err(format!("invalid ports {host}:{container}: use 1 to 65535"));
    }
    Ok(PublishedPorts {
        protocol: match &*protocol.to_ascii_lowercase() {
            "tcp" | "" => 6,
            "udp" => 17,
            "sctp" => 132,
            _ => {
                return Err(format!(
                    "invalid protocol {protocol:?}: use tcp, udp or sctp"
                ));
            }
        },
        address: match address {
            "" => None,
            text => Some(parse_address(text)?.to_canonical()),
        },
        host,
        container,
        count: 1,
    })
}
