//! Checks the machine before anything is changed. Reports all problems together, each with a
//! remedy.

use std::fmt::Display;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use crate::settings::Settings;
use crate::state::durable;

/// The kernel's device for TUN and TAP.
const TUN: &str = "/dev/net/tun";

/// All reasons why the router cannot run here.
#[derive(Debug, thiserror::Error)]
#[error("cannot run on this machine:\n  {}", .problems.join("\n  "))]
pub struct PreflightError {
    problems: Vec<String>,
}

/// Checks the machine, and creates the state directory. With `has_udp`, this router has its UDP
/// ports from the last one.
///
/// # Errors
/// Something that the router needs is missing or in use.
pub fn check(settings: &Settings, has_udp: bool) -> Result<(), PreflightError> {
    let mut problems = Vec::new();
    if !hostnet::caps::has_net_admin() {
        problems.push(
            "the capability CAP_NET_ADMIN is missing: run as root, or add it with \
             `AmbientCapabilities=CAP_NET_ADMIN` (systemd), `--cap-add NET_ADMIN` (docker) or \
             securityContext.capabilities (Kubernetes)"
                .to_owned(),
        );
    }
    if let Some(problem) = tun_problem(OpenOptions::new().read(true).write(true).open(TUN)) {
        problems.push(problem);
    }
    if let Err(error) = durable::unless_hanging(&settings.state_dir, writable)
        && !durable::can_start(&settings.state_dir, &error)
    {
        problems.push(format!(
            "the state directory {} cannot be written: {error}: mount it writable, or set \
             another one with --state-dir",
            settings.state_dir.display()
        ));
    }
    if settings.ranges.ring().addr().is_ipv6() && !hostnet::sysctl::has_ipv6() {
        problems.push(format!(
            "the kernel has no IPv6, and --range is {}: remove ipv6.disable=1 from its command \
             line, and reboot",
            settings.ranges
        ));
    }
    problems.extend(port_problems(settings, has_udp));
    if problems.is_empty() {
        Ok(())
    } else {
        Err(PreflightError { problems })
    }
}

/// The address to listen on: the one in the settings, or all addresses of the families that the
/// kernel supports.
pub fn listen_address(settings: &Settings) -> IpAddr {
    settings.listen.unwrap_or_else(any_address)
}

/// The address for metrics and health. `[::]` includes IPv4 if the kernel supports both.
pub fn metrics_address(settings: &Settings) -> Option<SocketAddr> {
    let mut address = settings.metrics_address?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        address.set_ip(any_address());
    }
    Some(address)
}

fn any_address() -> IpAddr {
    let any = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
    match UdpSocket::bind(SocketAddr::new(any, 0)) {
        Ok(_) => any,
        Err(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    }
}

fn tun_problem<T>(opened: io::Result<T>) -> Option<String> {
    let error = opened.err()?;
    let remedy = match error.kind() {
        io::ErrorKind::NotFound => {
            "load the kernel module with `modprobe tun`; in a container, mount the device from \
            the host"
        }
        io::ErrorKind::PermissionDenied => {
            "run as root, or give the container access to the device"
        }
        _ => "load the kernel module with `modprobe tun`",
    };
    Some(format!("{TUN} cannot be opened: {error}: {remedy}"))
}

fn writable(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    let probe = dir.join(".writable");
    fs::write(&probe, "")?;
    fs::remove_file(&probe)
}

/// Finds ports that other programs use. The check does not reserve them. If another program takes
/// one before the router does, the start fails later.
fn port_problems(settings: &Settings, has_udp: bool) -> Vec<String> {
    let ip = listen_address(settings);
    let tcp = |address| TcpListener::bind(address).err();
    let udp = |address| UdpSocket::bind(address).err().filter(|_| !has_udp);
    let control = SocketAddr::new(ip, settings.control_port);
    let vxlan = SocketAddr::new(ip, settings.vxlan_port);
    let sleeve = SocketAddr::new(ip, settings.sleeve_port);
    let mut problems = Vec::new();
    let mut note = |error: Option<io::Error>, what: &dyn Display, remedy: &str| {
        if let Some(error) = error {
            problems.push(format!(
                "{what} cannot be used: {error}: {}",
                remedy_of(&error, remedy)
            ));
        }
    };
    note(
        tcp(control),
        &format_args!("TCP {control}, for other routers,"),
        "stop the program that uses it (`ss -ltnp`), or set another with --control-port",
    );
    note(
        udp(vxlan),
        &format_args!("UDP {vxlan}, for frames,"),
        "stop the program that uses it (`ss -lunp`; `ip -d link show type vxlan` lists kernel \
        VXLAN devices), or set another with --vxlan-port on all nodes",
    );
    note(
        udp(sleeve),
        &format_args!("UDP {sleeve}, for relayed frames and probes,"),
        "stop the program that uses it (`ss -lunp`), or set another with --sleeve-port",
    );
    if let Some(address) = metrics_address(settings) {
        note(
            tcp(address),
            &format_args!("TCP {address}, for metrics and health,"),
            "stop the program that uses it (`ss -ltnp`), or set another with --metrics-address",
        );
    }
    if let Some(address) = settings.health_address {
        note(
            tcp(address),
            &format_args!("TCP {address}, for health,"),
            "stop the program that uses it (`ss -ltnp`), or set another with --health-address",
        );
    }
    problems
}

fn remedy_of(error: &io::Error, in_use: &str) -> String {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            "this machine does not have the address: run `ip address` to list its addresses"
                .to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            "ports below 1024 need CAP_NET_BIND_SERVICE: choose a higher one".to_owned()
        }
        _ => in_use.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(line: &[&str]) -> Settings {
        use crate::settings::{Options, load};
        use clap::{Args as _, FromArgMatches as _};
        let command = Options::augment_args(clap::Command::new("weft").no_binary_name(true));
        let matches = command.try_get_matches_from(line).unwrap();
        let options = Options::from_arg_matches(&matches).unwrap();
        load(options, Some(Path::new("/dev/null")), "host-1").unwrap()
    }

    #[test]
    fn each_port_in_use_is_named_with_its_flag() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let metrics = TcpListener::bind("127.0.0.1:0").unwrap();
        let health = TcpListener::bind("127.0.0.1:0").unwrap();
        let [frames, others] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let [control, metrics, health, vxlan, sleeve] = [
            tcp.local_addr(),
            metrics.local_addr(),
            health.local_addr(),
            frames.local_addr(),
            others.local_addr(),
        ]
        .map(Result::unwrap);
        let settings = settings(&[
            "--listen=127.0.0.1",
            &format!("--control-port={}", control.port()),
            &format!("--vxlan-port={}", vxlan.port()),
            &format!("--sleeve-port={}", sleeve.port()),
            &format!("--metrics-address={metrics}"),
            &format!("--health-address={health}"),
        ]);
        let problems = port_problems(&settings, false);
        assert_eq!(problems.len(), 5, "{problems:?}");
        for (problem, address, flag) in [
            (&problems[0], control, "--control-port"),
            (&problems[1], vxlan, "--vxlan-port"),
            (&problems[2], sleeve, "--sleeve-port"),
            (&problems[3], metrics, "--metrics-address"),
            (&problems[4], health, "--health-address"),
        ] {
            assert!(problem.contains(&address.to_string()), "{problem}");
            assert!(problem.contains(flag), "{problem}");
        }
    }

    #[test]
    fn address_of_another_machine_is_named() {
        let problems = port_problems(
            &settings(&[
                "--listen=192.0.2.1",
                "--metrics-address=off",
                "--health-address=off",
            ]),
            false,
        );
        assert_eq!(problems.len(), 3);
        assert!(
            problems[0].contains("does not have the address"),
            "{problems:?}"
        );
    }

    #[test]
    fn missing_device_and_unwritable_state_directory() {
        let missing = tun_problem(fs::File::open("/nonexistent")).unwrap();
        assert!(missing.contains("modprobe tun"), "{missing}");
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(writable(&file.join("state")).is_err());
        assert!(writable(&dir.path().join("made/state")).is_ok());
    }
}
