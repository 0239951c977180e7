//! The daemon and command line `weft`.

use std::ffi::OsStr;
use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    hostnet::nss::disable_plugins();
    let called = std::env::args_os().next().unwrap_or_default();
    // Under other names, the executable is a plugin. So a node needs only one file.
    match Path::new(&called).file_name().and_then(OsStr::to_str) {
        Some(router::install::PLUGIN | cni_shim::LOOPBACK) => cni_shim::process_main(),
        Some(cni_shim::netavark::DRIVER) => cni_shim::netavark::process_main(),
        _ => router::cli::main(std::env::args_os()),
    }
}
