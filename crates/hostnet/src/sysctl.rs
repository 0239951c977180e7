//! Kernel settings in `/proc/sys/net`, for the calling thread's namespace.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::OnceLock;

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;

/// The directories of [`stay_in_namespace`].
static OPEN: OnceLock<Vec<(&str, File)>> = OnceLock::new();

/// The reason why a setting could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{action} sysctl {name}")]
pub struct SysctlError {
    /// "read" or "write".
    pub action: &'static str,
    /// The setting, as a path relative to `/proc/sys`.
    pub name: String,
    /// The system error.
    pub source: io::Error,
}

/// The address family of an interface's setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// Settings in `net/ipv4`.
    V4,
    /// Settings in `net/ipv6`.
    V6,
}

/// The name of an interface's setting, for example `interface(Family::V6, "eth0", "accept_dad")`.
/// The interface can also be `all` or `default`.
pub fn interface(family: Family, interface: &str, setting: &str) -> String {
    let family = match family {
        Family::V4 => "ipv4",
        Family::V6 => "ipv6",
    };
    format!("net/{family}/conf/{interface}/{setting}")
}

/// Makes all threads read the settings of the calling thread's namespace from now on, and faster:
/// the kernel finds a directory of `/proc/sys/net` by searching those of all namespaces.
pub fn stay_in_namespace() {
    let open = |dir| Some((dir, File::open(path(dir)).ok()?));
    let dirs = ["net/ipv4/", "net/ipv6/", "net/netfilter/"].into_iter();
    OPEN.get_or_init(|| dirs.filter_map(open).collect());
}

/// Reads a setting. `name` is a path relative to `/proc/sys`, such as `net/ipv4/ip_forward`. It
/// uses slashes, because interface names can have dots.
pub fn read(name: &str) -> Result<String, SysctlError> {
    let value = open(name).and_then(io::read_to_string);
    let value = value.map_err(|source| failed("read", name, source))?;
    Ok(value.trim_end().to_owned())
}

/// Writes a setting if it has another value. So this succeeds on a read-only `/proc/sys`, as in
/// many containers, if the value is already correct. Returns whether it changed.
///
/// A container can have the host's `/proc/sys/net` in `/host/proc/sys/net`, which is used then.
pub fn write(name: &str, value: &str) -> Result<bool, SysctlError> {
    if read(name)? == value {
        return Ok(false);
    }
    let of_host = Path::new("/host/proc/sys").join(name);
    let written = match fs::write(path(name), value) {
        Err(_) if of_host.exists() => fs::write(of_host, value),
        written => written,
    };
    written.map_err(|source| failed("write", name, source))?;
    Ok(true)
}

/// The name of an interface's reverse path filter.
pub fn rp_filter(name: &str) -> String {
    interface(Family::V4, name, "rp_filter")
}

/// Whether that filter is strict. The larger of its setting and that of `all` counts.
pub fn has_strict_rp_filter(interface: &str) -> Result<bool, SysctlError> {
    Ok(read(&rp_filter("all"))?.max(read(&rp_filter(interface))?) == "1")
}

/// Whether the namespace supports IPv6.
pub fn has_ipv6() -> bool {
    open("net/ipv6/.").is_ok()
}

fn open(name: &str) -> io::Result<File> {
    let mut dirs = OPEN.get().into_iter().flatten();
    match dirs.find_map(|(prefix, dir)| Some((dir, name.strip_prefix(prefix)?))) {
        Some((dir, rest)) => Ok(openat(dir, rest, OFlag::O_CLOEXEC, Mode::empty())?.into()),
        None => File::open(path(name)),
    }
}

fn path(name: &str) -> impl AsRef<Path> {
    Path::new("/proc/sys").join(name)
}

fn failed(action: &'static str, name: &str, source: io::Error) -> SysctlError {
    SysctlError {
        action,
        name: name.to_owned(),
        source,
    }
}
