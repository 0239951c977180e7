//! Parsers for the values of settings. Errors say what to write instead.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use control::padded_network;
use ipnet::IpNet;
use tracing_subscriber::EnvFilter;
use wire::{NextHop, PeerName, vxlan};

use super::resolved::{NodeAddressChoice, PodsToNodes};
use super::validate::MAX_LIST;

/// Smallest MTU, which every IPv4 host must be able to receive (RFC 791 §3.1).
const MIN_MTU: u16 = 576;
/// Largest MTU: a frame with the VXLAN overhead of 50 must fit an IP packet of 65535 bytes.
const MAX_MTU: u16 = u16::MAX - vxlan::OVERHEAD_IPV4;
/// Kernel limit for names of devices: `IFNAMSIZ` minus the terminating zero.
const MAX_IFNAME: usize = 15;
/// Longest lifetime of a session's keys, as in WireGuard.
const REKEY: Duration = Duration::from_secs(120);
/// More than the queues of any network card.
const MAX_QUEUES: usize = 256;
/// The duration of a round trip within a rack.
const SPIN: Duration = Duration::from_micros(50);
/// Longer spinning would use up a whole core.
const MAX_SPIN: Duration = Duration::from_millis(10);
/// Each connection costs two tasks and a queue. No tested network had as many nodes.
const MAX_CONN_LIMIT: usize = 10_000;
/// Longest path of a unix socket: `sun_path` minus the terminating zero (`unix(7)`).
const MAX_SOCKET_PATH: usize = 107;

pub(super) fn parsed<T>(text: &str) -> Result<T, T::Err>
where
    T: std::str::FromStr,
{
    text.parse()
}

pub(super) fn port(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(0) | Err(_) => Err("not a port: use a number from 1 to 65535".to_owned()),
        Ok(port) => Ok(port),
    }
}

pub(super) fn absolute_path(text: &str) -> Result<PathBuf, String> {
    // The router would create such a directory, and start there without its state.
    let is_mistake =
        pasted::deceptive(text).is_some() || pasted::has_placeholder(text) || text.contains(" #");
    if is_mistake && !Path::new(text).exists() {
        Err("no such path: write it without comments, placeholders or pasted characters".to_owned())
    } else if text.starts_with('/') {
        Ok(text.into())
    } else {
        Err(
            "a relative path depends on where the router is started: use an absolute one"
                .to_owned(),
        )
    }
}

pub(super) fn socket(text: &str) -> Result<PathBuf, String> {
    if text.len() > MAX_SOCKET_PATH {
        return Err(format!(
            "{} bytes are too long for a socket's path: use at most {MAX_SOCKET_PATH}",
            text.len()
        ));
    }
    if text.ends_with('/') {
        return Err("a directory: add the name of the socket".to_owned());
    }
    absolute_path(text)
}

/// The kernel's rule (`dev_valid_name`), and no `%`, which the kernel would treat as a pattern.
pub(super) fn ifname(text: &str) -> Result<String, String> {
    let good = (1..=MAX_IFNAME).contains(&text.len())
        && text != "."
        && text != ".."
        && text
            .bytes()
            .all(|b| b.is_ascii_graphic() && !b"/:%\"'\\".contains(&b));
    if good {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "not a device name: use 1 to {MAX_IFNAME} letters, digits, '-', '_' or '.'"
        ))
    }
}

pub(super) fn listen(text: &str) -> Result<Option<IpAddr>, String> {
    if text.eq_ignore_ascii_case("all") {
        return Ok(None);
    }
    let address: IpAddr = text.parse().map_err(|_| {
        "not an IP address: use one of this machine's, or all; the port is control_port".to_owned()
    })?;
    if address.is_multicast() {
        return Err("a multicast address: use one of this machine's addresses".to_owned());
    }
    Ok((!address.is_unspecified()).then_some(address))
}

pub(super) fn address_or_off(text: &str) -> Result<Option<SocketAddr>, String> {
    if text.eq_ignore_ascii_case("off") {
        return Ok(None);
    }
    match text.parse::<SocketAddr>() {
        Ok(address) if address.port() != 0 => Ok(Some(address)),
        _ => Err("write ADDRESS:PORT as in 127.0.0.1:6782 or [::]:6782, or off".to_owned()),
    }
}

/// The address, and whether only loopback and the bridge have it.
pub(super) fn metrics_address(text: &str) -> Result<(Option<SocketAddr>, bool), String> {
    let is_local = text.eq_ignore_ascii_case("local");
    let address = address_or_off(if is_local { METRICS_EVERYWHERE } else { text });
    let address = address.map_err(|error| error.replace(", or off", ", local, or off"))?;
    Ok((address, is_local))
}

pub(super) const METRICS_EVERYWHERE: &str = "[::]:6782";

/// The nodes that may start the range, or the cluster's choice.
#[derive(Default)]
pub(super) struct IpamInit {
    pub(super) seeds: Vec<PeerName>,
    pub(super) cluster: bool,
}

pub(super) fn node_address(text: &str) -> Result<NodeAddressChoice, String> {
    if text.contains('/') {
        let net = padded_network(text).ok_or("not a CIDR: write a network as in 192.0.2.0/24")?;
        return Ok(NodeAddressChoice::Within(net.trunc()));
    }
    match ifname(text) {
        Ok(name) => Ok(NodeAddressChoice::Interface(name)),
        Err(_) => Err("write a network as in 192.0.2.0/24, or an interface's name".to_owned()),
    }
}

pub(super) fn subnet(text: &str) -> Result<IpNet, String> {
    let subnet =
        padded_network(text).ok_or("not a subnet in CIDR form: write it as 10.32.64.0/20")?;
    if subnet.trunc() != subnet {
        let network = subnet.trunc();
        return Err(format!("has host bits set: write {network}"));
    }
    let longest = subnet.max_prefix_len() - 2;
    if subnet.prefix_len() > longest {
        return Err(format!(
            "has no room for pods: use a prefix of /{longest} or shorter"
        ));
    }
    Ok(subnet)
}

/// The name of a Kubernetes object (RFC 1123), which becomes part of a URL.
pub(super) fn secret(text: &str) -> Result<String, String> {
    let valid =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte);
    match text.len() <= 253 && text.bytes().all(valid) {
        true => Ok(text.to_owned()),
        false => {
            Err("not the name of a Secret: it has lower-case letters, digits, - and .".to_owned())
        }
    }
}

fn network(text: &str) -> Result<IpNet, String> {
    let subnet = padded_network(text)
        .ok_or("not a network in CIDR form: write it as 10.0.0.0/8, one node as 192.0.2.7/32")?;
    match subnet.trunc() {
        network if network == subnet => Ok(subnet),
        network => Err(format!("has host bits set: write {network}")),
    }
}

/// An empty prefix would include every network, probably by mistake.
pub(super) fn trusted_subnet(text: &str) -> Result<IpNet, String> {
    match network(text)? {
        all if all.prefix_len() == 0 => {
            Err("trusts every network: set --encryption off instead".to_owned())
        }
        subnet => Ok(subnet),
    }
}

/// A network, or one address.
pub(super) fn routed_network(text: &str) -> Result<IpNet, String> {
    if text.contains(char::is_whitespace) {
        return Err("separate networks by commas".to_owned());
    }
    let address = text.parse::<IpAddr>();
    address.map(IpNet::from).or_else(|_| network(text))
}

pub(super) fn egress_network(text: &str) -> Result<IpNet, String> {
    match padded_network(text) {
        Some(own) if own != own.trunc() => Err(format!(
            "has host bits set: write {}, or {} to allow all of these",
            own.addr(),
            own.trunc()
        )),
        _ => routed_network(text),
    }
}

pub(super) fn resolver(text: &str) -> Result<IpAddr, String> {
    let address = text.parse().ok().or_else(|| {
        let with_port = text.parse::<SocketAddr>().ok();
        with_port.filter(|one| one.port() == 53).map(|one| one.ip())
    });
    let address = address.filter(|one| !one.is_unspecified() && !one.is_multicast());
    address.ok_or_else(|| {
        "must be the address of a DNS server on port 53, such as 10.96.0.10".to_owned()
    })
}

pub(super) fn route_table(text: &str) -> Result<Option<u32>, String> {
    match text.parse() {
        _ if text.eq_ignore_ascii_case("off") => Ok(None),
        Ok(0 | 253..=255) => Err("a table of the kernel: use an unused one, such as 67".to_owned()),
        Ok(table) => Ok(Some(table)),
        Err(_) => Err("use the number of an unused table, such as 67, or off".to_owned()),
    }
}

pub(super) fn ipam_init(text: &str) -> Result<IpamInit, String> {
    if text.is_empty() {
        return Ok(IpamInit::default());
    }
    if text.eq_ignore_ascii_case("cluster") {
        return Ok(IpamInit {
            cluster: true,
            ..IpamInit::default()
        });
    }
    // It has no effect, but stored settings may have it.
    if let Some(count) = text.strip_prefix("consensus=") {
        return match count.trim().parse::<u32>() {
            Ok(1..) => Ok(IpamInit::default()),
            _ => Err("write the number of nodes, as in consensus=3".to_owned()),
        };
    }
    let Some(list) = text.strip_prefix("seed=") else {
        return Err(
            "write seed= and the names of the nodes that may start the range, as in seed=a,b; or \
             cluster, with --kubernetes"
                .to_owned(),
        );
    };
    let mut seeds: Vec<PeerName> = Vec::new();
    for name in list.split(',') {
        let name: PeerName = name.trim().parse().map_err(|error| format!("{error}"))?;
        if seeds.contains(&name) {
            return Err(format!("{name} is listed twice"));
        }
        if seeds.len() == MAX_LIST {
            return Err(format!("name at most {MAX_LIST} nodes"));
        }
        seeds.push(name);
    }
    Ok(IpamInit {
        seeds,
        ..IpamInit::default()
    })
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let range = Duration::from_secs(1)..=Duration::from_secs(7 * 24 * 3600);
    match humantime::parse_duration(text) {
        Ok(duration) if range.contains(&duration) => Ok(duration),
        _ => Err("write a duration from 1s to 7days, as in 90s or 10m".to_owned()),
    }
}

pub(super) fn rekey_interval(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(interval) if (Duration::from_secs(1)..=REKEY).contains(&interval) => Ok(interval),
        _ => Err("write a duration from 1s to 2m, as in 30s".to_owned()),
    }
}

/// Contiguous bits of a mark, as a hexadecimal or decimal number.
pub(super) fn marks(text: &str) -> Result<u32, String> {
    let marks = match text.strip_prefix("0x") {
        Some(digits) => u32::from_str_radix(digits, 16),
        None => text.parse(),
    };
    match marks {
        // Adjacent bits, shifted down, are one less than a power of two.
        Ok(0) => Ok(0),
        Ok(marks)
            if (marks >> marks.trailing_zeros())
                .wrapping_add(1)
                .count_ones()
                <= 1
                && marks.count_ones() >= 8 =>
        {
            Ok(marks)
        }
        _ => Err("must be 0, or at least 8 adjacent bits such as 0xffff0000".to_owned()),
    }
}

/// Bits of the packet mark. weft's DNS, published ports and kube-proxy use some of the lower 16.
pub(super) fn egress_marks(text: &str) -> Result<u32, String> {
    match marks(text) {
        Ok(marks) if marks != 0 && marks.trailing_zeros() >= 16 => Ok(marks),
        _ => Err("must be at least 8 adjacent bits of the upper 16, such as 0xff000000".to_owned()),
    }
}

pub(super) fn pods_to_nodes(text: &str) -> Result<PodsToNodes, String> {
    match &text.to_lowercase()[..] {
        "auto" => Ok(PodsToNodes::Auto),
        "overlay" => Ok(PodsToNodes::Overlay),
        "underlay" => Ok(PodsToNodes::Underlay),
        _ => Err("use auto, overlay or underlay".to_owned()),
    }
}

pub(super) fn mtu(text: &str) -> Result<Option<u16>, String> {
    if text.eq_ignore_ascii_case("auto") {
        return Ok(None);
    }
    match text.parse() {
        Ok(mtu) if (MIN_MTU..=MAX_MTU).contains(&mtu) => Ok(Some(mtu)),
        _ => Err(format!("use a number from {MIN_MTU} to {MAX_MTU}, or auto")),
    }
}

pub(super) fn queues(text: &str) -> Result<Option<usize>, String> {
    if text.eq_ignore_ascii_case("auto") {
        return Ok(None);
    }
    match text.parse() {
        Ok(queues) if (1..=MAX_QUEUES).contains(&queues) => Ok(Some(queues)),
        _ => Err(format!("use a number from 1 to {MAX_QUEUES}, or auto")),
    }
}

pub(super) fn conn_limit(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(limit) if (1..=MAX_CONN_LIMIT).contains(&limit) => Ok(limit),
        _ => Err(format!("use a number from 1 to {MAX_CONN_LIMIT}")),
    }
}

pub(super) fn switch(text: &str) -> Result<bool, String> {
    match &text.to_lowercase()[..] {
        "on" | "true" | "yes" | "1" => Ok(true),
        "off" | "false" | "no" | "0" => Ok(false),
        _ => Err("use on or off (or true or false)".to_owned()),
    }
}

pub(super) fn docker(text: &str) -> Result<super::DockerChoice, String> {
    use super::DockerChoice::{Auto, Off, Socket};
    match switch(text) {
        Ok(false) => Ok(Off),
        Ok(true) => Ok(Auto),
        Err(_) if text.eq_ignore_ascii_case("auto") => Ok(Auto),
        Err(_) => match text.strip_prefix("unix://").unwrap_or(text) {
            path if path.starts_with('/') => socket(path).map(Socket),
            _ => Err("use auto, off, or the path of Docker's socket on this machine".to_owned()),
        },
    }
}

pub(super) fn datapath(text: &str) -> Result<Option<NextHop>, String> {
    match &text.to_lowercase()[..] {
        "auto" | "vxlan" => Ok(Some(NextHop::Vxlan)),
        "direct" => Ok(Some(NextHop::Direct)),
        "userspace" => Ok(None),
        _ => Err("use auto, vxlan, direct or userspace".to_owned()),
    }
}

pub(super) fn shortcut(text: &str) -> Result<Option<shortcut::Mode>, String> {
    match switch(text) {
        Ok(is_on) => Ok(is_on.then_some(shortcut::Mode::On)),
        Err(_) if text.eq_ignore_ascii_case("auto") => Ok(Some(shortcut::Mode::Auto)),
        Err(_) => Err("use auto, on or off".to_owned()),
    }
}

pub(super) fn spin(text: &str) -> Result<Duration, String> {
    match &text.to_lowercase()[..] {
        "off" => return Ok(Duration::ZERO),
        "auto" => return Ok(SPIN),
        _ => {}
    }
    match humantime::parse_duration(text) {
        Ok(window) if window <= MAX_SPIN => Ok(window),
        _ => Err("use off, auto, or a duration such as 20us, at most 10ms".to_owned()),
    }
}

pub(super) fn worker_nice(text: &str) -> Result<Option<i8>, String> {
    if text.eq_ignore_ascii_case("off") {
        return Ok(None);
    }
    match text.parse() {
        Ok(nice) if (-20..=19).contains(&nice) => Ok(Some(nice)),
        _ => Err("use off or a number from -20 to 19".to_owned()),
    }
}

pub(super) fn log_level(text: &str) -> Result<String, String> {
    // A single word that is not a level would be treated as a module's name, and silence all
    // others.
    let levels = ["off", "error", "warn", "info", "debug", "trace"];
    let lone_word = !text.contains(['=', ',', '[']);
    let lower = text.to_lowercase();
    let text = if lone_word { &lower } else { text };
    if (lone_word && !levels.contains(&text)) || EnvFilter::try_new(text).is_err() {
        return Err(format!(
            "use one of {}, or directives as in mesh=debug,info",
            levels.join(", ")
        ));
    }
    Ok(text.to_owned())
}
