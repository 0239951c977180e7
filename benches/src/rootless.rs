//! Lets an ordinary user run a benchmark, as root of a user namespace with a private `/run`.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, ensure};

const TUN: &str = "/dev/net/tun";
/// Holds the PID of the process that has new namespaces, so that no other one replaces its `/run`.
const INSIDE: &str = "WEFT_BENCH_UNSHARED";

/// Executes this program again in new namespaces, unless it runs as root.
pub(crate) fn enter() -> anyhow::Result<()> {
    if user()? == 0 {
        if is_inside() {
            lab::replace_run().context("cannot mount a private /run")?;
        }
        return Ok(());
    }
    let this = env::current_exe().context("cannot tell where weft-bench is")?;
    let tun = fs::File::options().read(true).write(true).open(TUN);
    tun.with_context(|| format!("cannot open {TUN}, so run {} with sudo", this.display()))?;
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount"]);
        command
    };
    ensure!(
        unshare()
            .arg("true")
            .status()
            .is_ok_and(|end| end.success()),
        "`unshare` cannot create a user namespace: run {} with sudo",
        this.display()
    );
    let error = unshare()
        .arg(this)
        .args(env::args_os().skip(1))
        .env(INSIDE, std::process::id().to_string())
        .exec();
    Err(error).context("cannot execute unshare")
}

/// Whether this process runs in the namespaces of [`enter`].
pub(crate) fn is_inside() -> bool {
    env::var(INSIDE).is_ok_and(|pid| pid == std::process::id().to_string())
}

/// The effective user ID.
pub(crate) fn user() -> anyhow::Result<u32> {
    Ok(fs::metadata("/proc/self").context("read /proc/self")?.uid())
}
