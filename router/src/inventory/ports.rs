//! Ports in labels and on the command line.

use policy::{Labels, NamedPort, Protocol};

/// A port as people write it: its protocol, if they name one, and its number or name.
///
/// # Errors
/// The protocol is unknown.
pub fn protocol_and_port(text: &str) -> Result<(Option<Protocol>, &str), String> {
    let parts: Vec<&str> = text.split(['/', ' ']).collect();
    let (protocol, port) = match parts[..] {
        [port] => (None, port),
        // `53/udp` is as common as `udp/53`.
        [first, second] if first.parse::<u16>().is_ok() => (Some(second), first),
        [protocol, port] => (Some(protocol), port),
        _ => (None, ""),
    };
    let protocol = protocol.map(|name| name.to_ascii_uppercase().parse::<Protocol>());
    let protocol = protocol.transpose().map_err(|error| error.to_string())?;
    Ok((protocol, port))
}

/// The ports that a pod without Kubernetes names, with labels such as `weft/port.http: 80`.
pub(super) fn named_ports(labels: &Labels) -> Vec<NamedPort> {
    let ports = labels.iter().filter_map(|(key, value)| {
        let name = key.strip_prefix(control::PORT_LABEL)?;
        let (protocol, port) = protocol_and_port(value).ok()?;
        Some(NamedPort {
            name: name.to_owned(),
            protocol: protocol.unwrap_or(Protocol::Tcp),
            port: port.parse().ok()?,
        })
    });
    ports.collect()
}
