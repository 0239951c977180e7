//! Keeps containers closed while no router has installed its rules.
//!
//! Since release 28, weft's network is unprotected in Docker, which starts its containers with or
//! without a router. So Docker's unit wants one of weft's for each bridge, and the router's unit
//! does too. That unit closes unpublished ports even without settings and state. If weft is
//! removed, it uses iptables, which Docker depends on.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use control::Network;
use hostnet::nft::{Expr, Family, HookPoint, Meta, Table, Tracked, padded};
use ipnet::IpNet;

use crate::rules::installed_tables::InstalledTables;
use crate::rules::{
    ANSWERED, DST_NAT, OtherGate, TableKind, UNPUBLISHED, accept, chain, docker_gate, drop_as,
    filter, flags, is, is_not, rule,
};

const UNITS: &str = "/etc/systemd/system";
const TEMPLATE: &str = "weft-protect@";
const DOCKER_UNITS: [&str; 2] = ["docker.service", "snap.docker.dockerd.service"];
/// With a bridge's name appended: the file that shows that the unit has used iptables.
const MARKER: &str = "/run/weft-protect.";

/// Whether systemd runs this host.
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Closes the ports now, unless a router's rules decide. With the range as `gated`, the containers
/// are closed altogether, also in their other networks. The next router replaces the tables.
///
/// # Errors
/// The kernel refuses.
pub fn close(bridge: &str, gated: Option<(IpNet, OtherGate)>) -> anyhow::Result<()> {
    let mut installed = InstalledTables::open()?;
    for kind in [TableKind::Main, TableKind::Containers] {
        let found = installed.nft.observe(Family::Inet, &kind.name(bridge))?;
        if found.is_some_and(|table| !table.is_copy()) {
            return Ok(());
        }
    }
    let gate = gated.map(|(range, others)| {
        let mut gate = docker_gate(bridge, range);
        others.add_to(&mut gate);
        gate
    });
    installed.restore(&Vec::from_iter(gate.into_iter().chain([table(bridge)])))?;
    Ok(())
}

fn table(bridge: &str) -> Table {
    let unpublished = [
        &[Expr::Meta(Meta::OutName), is(&padded(bridge))][..],
        &[Expr::Meta(Meta::InName), is_not(&padded(bridge))],
        &flags(Tracked::State, ANSWERED, is),
        &drop_as(UNPUBLISHED),
    ];
    // A rule of its own, because packets without a conntrack entry have no status.
    let published = flags(Tracked::Status, DST_NAT, is_not);
    let rules = vec![
        rule([&published[..], &[accept()]].concat()),
        rule(unpublished.concat()),
    ];
    Table {
        family: Family::Inet,
        name: TableKind::Containers.name(bridge),
        counters: vec![UNPUBLISHED.to_owned()],
        sets: Vec::new(),
        chains: vec![chain("forward", filter(HookPoint::Forward, 0), rules)],
    }
}

/// The same for iptables. In the table `filter`, Docker would insert its rules before it.
fn iptables_rule(bridge: &str) -> String {
    format!(
        "FORWARD -t mangle ! -i {bridge} -o {bridge} \
         -m conntrack ! --ctstate ESTABLISHED,RELATED,DNAT -j DROP"
    )
}

fn template() -> PathBuf {
    format!("{UNITS}/{TEMPLATE}.service").into()
}

/// The unit's name for a bridge, escaped as in systemd.unit(5).
fn instance(bridge: &str) -> String {
    let escaped = bridge
        .bytes()
        .map(|byte| match byte.is_ascii_alphanumeric() {
            true => char::from(byte).to_string(),
            false => format!("\\x{byte:02x}"),
        });
    format!("{TEMPLATE}{}.service", escaped.collect::<String>())
}

fn wants() -> [PathBuf; 2] {
    DOCKER_UNITS.map(|docker| format!("{UNITS}/{docker}.wants").into())
}

/// The networks whose services want a unit.
pub fn networks() -> Vec<Network> {
    let entries = fs::read_dir(UNITS).into_iter().flatten().flatten();
    let networks = entries.filter_map(|entry| {
        match entry.file_name().to_str()?.strip_suffix(".service.wants")? {
            "weft" => Some(Network::default()),
            unit => unit.strip_prefix("weft@")?.parse().ok(),
        }
    });
    networks.collect()
}

fn wanted_by(network: &Network) -> PathBuf {
    format!("{UNITS}/{}.service.wants", network.unit()).into()
}

/// Whether Docker starts the unit for this bridge.
pub fn is_installed(bridge: &str) -> bool {
    wants()
        .iter()
        .all(|dir| dir.join(instance(bridge)).exists())
}

/// Makes Docker and the service of this network start the unit from the next boot on. Writes only
/// what differs.
///
/// # Errors
/// The files cannot be written, as in the router's service.
pub fn install(bridge: &str, network: Option<&Network>) -> anyhow::Result<()> {
    let text = include_str!("weft-protect@.service")
        .replace("MARKER", MARKER)
        .replace("RULE", &iptables_rule("\"$$0\""));
    let template = template();
    if !fs::read_to_string(&template).is_ok_and(|found| found == text) {
        // The routers of several networks start at once.
        let draft = format!("{UNITS}/.{}", instance(bridge));
        let write = || {
            let mut file = File::create(&draft)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&draft, &template)
        };
        write().with_context(|| format!("write {}", template.display()))?;
    }
    for dir in wants().into_iter().chain(network.map(wanted_by)) {
        let link = dir.join(instance(bridge));
        if !link.exists() {
            fs::create_dir_all(&dir)
                .and_then(|()| symlink(&template, &link))
                .with_context(|| format!("create {}", link.display()))?;
        }
    }
    replace_iptables_rule(bridge)
}

/// The rule from a boot without weft would also drop what a router admits, such as direct routes.
fn replace_iptables_rule(bridge: &str) -> anyhow::Result<()> {
    let marker = format!("{MARKER}{bridge}");
    if !Path::new(&marker).exists() {
        return Ok(());
    }
    close(bridge, None)?;
    let mut iptables = Command::new("iptables");
    iptables
        .args(["-w", "-D"])
        .args(iptables_rule(bridge).split(' '));
    let output = iptables.output().context("run iptables")?;
    // 1: the rule is gone already.
    ensure!(
        matches!(output.status.code(), Some(0 | 1)),
        "{iptables:?}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    fs::remove_file(&marker).with_context(|| format!("remove {marker}"))
}

/// Whether the unit exists for any bridge.
pub fn is_used() -> bool {
    has_systemd() && template().exists()
}

/// Whether systemd has a unit of Docker.
///
/// # Errors
/// systemd does not answer.
pub fn has_docker() -> anyhow::Result<bool> {
    let mut systemctl = Command::new("systemctl");
    systemctl.args(["show", "--value", "--property=FragmentPath"]);
    let output = systemctl
        .args(DOCKER_UNITS)
        .output()
        .context("run systemctl")?;
    ensure!(output.status.success(), "{systemctl:?} has failed");
    Ok(!output.stdout.trim_ascii().is_empty())
}

/// Removes the unit of this bridge.
///
/// # Errors
/// The files cannot be removed.
pub fn remove(bridge: &str) -> anyhow::Result<()> {
    retain(|unit| unit != instance(bridge))
}

/// Removes the units of all other bridges.
///
/// # Errors
/// The files cannot be removed.
pub fn remove_except(bridges: &[String]) -> anyhow::Result<()> {
    retain(|unit| bridges.iter().any(|bridge| unit == instance(bridge)))
}

fn retain(is_kept: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    if !is_used() {
        return Ok(());
    }
    let remove = || {
        let mut is_needed = false;
        let of_routers: Vec<_> = networks().iter().map(wanted_by).collect();
        for dir in wants()
            .into_iter()
            .chain(of_routers)
            .filter(|dir| dir.exists())
        {
            for entry in fs::read_dir(&dir)? {
                let name = entry?.file_name();
                match name.to_str().filter(|name| name.starts_with(TEMPLATE)) {
                    Some(unit) if is_kept(unit) => is_needed = true,
                    Some(unit) => fs::remove_file(dir.join(unit))?,
                    None => {}
                }
            }
            if fs::read_dir(&dir)?.next().is_none() {
                fs::remove_dir(dir)?;
            }
        }
        match is_needed {
            true => Ok(()),
            false => fs::remove_file(template()),
        }
    };
    remove().with_context(|| format!("remove {TEMPLATE} from {UNITS}"))
}
