//! `weft report`: writes one archive for a bug report.
//!
//! Each part is built from named fields. None copies a file, the environment or a command line,
//! which may hold a password, token or key.

mod archive;
mod network;
mod parts;

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use hostnet::errors::ResultExt as _;

use super::print_error;
use super::router::RouterArgs;
use crate::shared::kubernetes::in_pod_or;

/// Time for all parts, which run at once. A client gives up earlier, and says why.
const TIME_LIMIT: Duration = Duration::from_secs(20);

/// Flags of `weft report`.
#[derive(Debug, clap::Args)]
#[command(after_help = in_pod_or(
    "From your machine: kubectl weft report, or without that plugin:\n  \
    kubectl -n kube-system exec POD -- weft report - > weft-report.tar.gz",
    "",
))]
pub(super) struct Args {
    /// The new archive, or - for standard output [default: weft-report-TIME.tar.gz]
    file: Option<PathBuf>,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    // `tar` takes a name with a colon for that of a remote file.
    let name = format!("weft-report-{}", time.replace(['-', ':'], ""));
    let default = PathBuf::from(format!("{name}.tar.gz"));
    let path = args.file.as_ref().unwrap_or(&default);
    let is_output = path.as_os_str() == "-";
    ensure!(
        !(is_output && io::stdout().is_terminal()),
        "standard output is a terminal: write weft report - > FILE{}",
        in_pod_or(", and use kubectl exec without -t", "")
    );

    let collected = archive::collect(parts::all(&args.router), TIME_LIMIT);
    let bytes = collected.pack(&name).context("cannot pack the report")?;
    if is_output {
        let mut out = io::stdout().lock();
        let written = out.write_all(&bytes).and_then(|()| out.flush());
        written.context("cannot write the report")?;
    } else {
        let remedy = "name another file, or write weft report - > FILE";
        create(path, &bytes).map_err(|error| {
            anyhow::anyhow!("cannot create {}: {error}: {remedy}", path.display())
        })?;
        println!("wrote {}", path.display());
    }
    for gap in &collected.missing {
        print_error(format_args!("the report lacks {gap}"));
    }
    Ok(())
}

fn create(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes).inspect_err(|_| {
        fs::remove_file(path).ignore("the error of the write says more");
    })
}
