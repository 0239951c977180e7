//! Checks the container runtime's CNI configuration and plugins.

use cni_shim::{CONFLIST, LOOPBACK};

use super::{Finding, HELPERS, Level, Observations, finding};
use crate::shared::kubernetes::in_pod_or;

pub(super) fn examine(seen: &Observations) -> Vec<Finding> {
    let Some(conflists) = &seen.conflists else {
        return vec![finding(
            Level::Remark,
            "there is no directory for CNI configurations",
            "nothing to do, unless a container runtime should use weft",
        )];
    };
    let mut found = Vec::new();
    match conflists.first().map(String::as_str) {
        Some(CONFLIST) => found.push(finding(
            Level::Good,
            "the container runtime uses weft's network configuration",
            "",
        )),
        Some(other) if matches!(&seen.router, Some(Ok(status)) if status.migration.is_some()) => {
            found.push(finding(
                Level::Remark,
                format!("this node is not switched yet, so the container runtime uses {other}"),
                // Only in Kubernetes.
                "kubectl weft migrate node NAME",
            ));
        }
        Some(other) if conflists.iter().any(|name| name == CONFLIST) => found.push(finding(
            Level::Bad,
            format!("the container runtime uses {other}, which sorts before {CONFLIST}"),
            in_pod_or(
                "if pods use that network: kubectl weft migrate plan. Otherwise remove its file",
                "remove its file, unless containers use that network",
            ),
        )),
        other => found.push(finding(
            Level::Remark,
            format!(
                "weft's configuration for CNI, which Docker and additional networks do not need, \
                is not installed{}",
                other.map_or_else(String::new, |other| format!(
                    ", and the runtime uses {other}"
                ))
            ),
            "set --cni-conf-dir so that the router installs it once pods can be attached, or run \
            weft install-cni",
        )),
    }
    if !conflists.iter().any(|name| name == CONFLIST) {
        return found;
    }
    if !seen.plugin {
        found.push(finding(
            Level::Bad,
            "the plugin weft-cni is not in the runtime's plugin directory",
            "run weft install-cni",
        ));
    }
    if let Some(reason) = &seen.invalid {
        let what = format!("{CONFLIST} is invalid, so no pod starts: {reason}");
        let remedy = "correct the file, or replace it with weft install-cni";
        found.push(finding(Level::Bad, what, remedy));
    }
    found.extend(seen.missing.iter().map(|name| missing(name, seen)));
    if let Some(offered) = &seen.offered {
        found.extend(chain(offered, seen));
    }
    found
}

fn missing(name: &str, seen: &Observations) -> Finding {
    let is_chained = seen.chained.iter().any(|(chained, _)| chained == name);
    let helper = HELPERS.into_iter().find(|(helper, ..)| *helper == name);
    let (level, harm, remedy) = match helper.filter(|_| !is_chained) {
        Some((LOOPBACK, harm, remedy)) if seen.containerd => (Level::Bad, harm, remedy),
        Some((_, harm, remedy)) => (Level::Remark, harm, remedy),
        None => (
            Level::Bad,
            "no pod starts, because the configuration lists it",
            "install the plugin, or remove its entry from weft's configuration",
        ),
    };
    let what = format!("the plugin {name} is not in the runtime's plugin directory: {harm}");
    finding(level, what, remedy)
}

/// Checks that all chained plugins support the CNI version that the runtime will use.
fn chain(offered: &str, seen: &Observations) -> Vec<Finding> {
    let mut found = Vec::new();
    let chained = seen.chained.iter();
    for (name, versions) in chained.filter(|(name, _)| !seen.missing.contains(name)) {
        match versions {
            Some(versions) if versions.iter().any(|version| version == offered) => {}
            Some(versions) => found.push(finding(
                Level::Bad,
                format!(
                    "{CONFLIST} offers CNI {offered}, and {name} supports only {}: the node stays NotReady",
                    versions.join(", ")
                ),
                "run weft install-cni to update the file for the installed plugins",
            )),
            None if offered > "1.0.0" => found.push(finding(
                Level::Remark,
                format!("{CONFLIST} offers CNI {offered}, and {name} does not report its versions"),
                "check that the plugin runs: call it with CNI_COMMAND=VERSION",
            )),
            None => {}
        }
    }
    if found.is_empty() {
        let what = format!("{CONFLIST} offers CNI {offered}, and its plugins support it");
        found.push(finding(Level::Good, what, ""));
    }
    found
}
