//! The files of a report, and their sources.
//!
//! `nftables.txt` has all firewall rules except those of iptables-legacy.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, anyhow, ensure};
use control::{Client, Network};
use hostnet::nft::Nft;

use super::archive::{Files, Part};
use super::network;
use crate::cli::router::RouterArgs;
use crate::cli::{doctor, status};
use crate::log::is_own_event;
use crate::settings::{self, Options};

/// Lines that are read from the journal.
const JOURNAL_LINES: usize = 5000;

pub(super) fn all(router: &RouterArgs) -> Vec<Part> {
    let asking = |what, read: fn(&Client) -> anyhow::Result<Files>| {
        let client = router.client();
        Part::new(what, move || read(&client))
    };
    let (examined, network) = (router.clone(), router.implied_network());
    let unit = network.unit();
    let mut parts = vec![
        Part::file("versions.txt", || Ok(versions())),
        asking("the router's settings and log", settings_and_log),
        asking("the node's status", status::files_of_node),
        asking("the cluster's status", status::files_of_cluster),
        Part::file("configured.toml", move || configured(&network)),
        Part::file("doctor.txt", move || {
            let findings = doctor::Args::of(examined)?.findings()?.into_iter();
            Ok(findings.map(|finding| format!("{finding}\n")).collect())
        }),
        Part::file("nftables.txt", || Ok(Nft::open()?.listing()?)),
        Part::file("interfaces.txt", network::interfaces),
        Part::file("routes.txt", network::routes),
        Part::file("neighbours.txt", network::neighbours),
    ];
    // sd_booted(3)
    if Path::new("/run/systemd/system").exists() {
        parts.push(Part::file("journal.log", move || journal(&unit)));
    }
    parts
}

fn versions() -> String {
    let kernel = fs::read_to_string("/proc/version").unwrap_or_else(|error| error.to_string());
    // The image has no such file. The kernel's version names the distribution that built it.
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let mut lines = release.lines();
    let system = lines.find_map(|line| line.strip_prefix("PRETTY_NAME="));
    format!(
        "weft    {} for {}\nkernel  {}\nsystem  {}\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH,
        kernel.trim(),
        system.map_or("unknown: no /etc/os-release", |name| name.trim_matches('"')),
    )
}

fn settings_and_log(client: &Client) -> anyhow::Result<Files> {
    let report = client.report()?;
    let mut log = match report.log.dropped {
        0 => String::new(),
        dropped => format!("({dropped} earlier events)\n"),
    };
    log.extend(report.log.events.into_iter().map(|event| event + "\n"));
    Ok(vec![
        ("settings.toml", report.settings),
        ("router.log", log),
    ])
}

/// The settings of a start without flags: from this environment, that of the unit, and the file.
fn configured(network: &Network) -> anyhow::Result<String> {
    let mut variables = settings::unit_variables(network);
    let own = std::env::vars_os();
    let own = own.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    variables.extend(own);
    let file = variables.get("WEFT_CONFIG").filter(|file| !file.is_empty());
    let flags = Options::of_network(network).or(Options::of_variables(&variables));
    let host_name = nix::unistd::gethostname().unwrap_or_default();
    let loaded = settings::load(flags, file.map(Path::new), &host_name.to_string_lossy());
    Ok(loaded?.to_toml().to_owned())
}

/// The log of earlier routers too, with the errors that have ended them.
fn journal(unit: &str) -> anyhow::Result<String> {
    // Not `--unit`, which adds systemd's messages. Those quote invalid lines of environment files.
    let output = Command::new("journalctl")
        .arg(format!("_SYSTEMD_UNIT={unit}.service"))
        .args(["--output=cat", &format!("--lines={JOURNAL_LINES}")])
        .stdin(Stdio::null())
        .output()
        .context("cannot run journalctl")?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "journalctl: {}", error.trim());
    let text = String::from_utf8_lossy(&output.stdout);
    let lines = text.lines();
    let own = lines.filter(|line| is_own_event(line) || line.starts_with("weft: "));
    let own: String = own.map(|line| format!("{line}\n")).collect();
    match own.is_empty() {
        true => Err(anyhow!(
            "the journal shows this user nothing of {unit}.service"
        )),
        false => Ok(own),
    }
}
