//! Calls CNI plugins like a container runtime: with `CNI_*` variables in the environment, and the
//! configuration on standard input (CNI specification §2).

use std::fmt;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use hostnet::netns::NetNs;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::json;

use crate::node::MTU;

/// The version that current containerd releases use, and that Debian's plugins support.
const CNI_VERSION: &str = "1.0.0";
/// Directory of the reference plugins in Debian.
const DEBIAN: &str = "/usr/lib/cni";
/// Their package.
const DEBIAN_PACKAGE: &str = "containernetworking-plugins";

/// The operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Add,
    Del,
}

/// A plugin and its configuration.
#[derive(Debug)]
pub(crate) struct Plugin {
    /// Its name in the report.
    pub(crate) title: &'static str,
    program: PathBuf,
    /// The name under which it is called, on which some executables depend.
    name: &'static str,
    /// Where it finds other plugins (`CNI_PATH`).
    path: PathBuf,
    config: String,
}

impl Plugin {
    /// weft's plugin, for the router at `socket`.
    pub(crate) fn weft(program: &Path, socket: &Path) -> Self {
        Self::labelling(program, socket, &[])
    }

    /// weft's plugin, for pods with these labels.
    pub(crate) fn labelling(program: &Path, socket: &Path, labels: &[(&str, &str)]) -> Self {
        let labels = labels
            .iter()
            .map(|(key, value)| json!({ "key": key, "value": value }));
        let config = json!({
            "cniVersion": CNI_VERSION, "name": "weft", "type": "weft-cni", "socket": socket,
            "args": { "cni": { "labels": labels.collect::<Vec<_>>() } },
        });
        Self {
            title: "weft-cni",
            program: program.to_owned(),
            name: "weft-cni",
            path: program.parent().unwrap_or(Path::new("/")).to_owned(),
            config: config.to_string(),
        }
    }

    /// Debian's `bridge` with `host-local`, configured like `weft-cni`: a gateway on the bridge, a
    /// default route, hairpin mode, and the same MTU. Its state is in `directory`. Returns the
    /// reason if it is not available.
    pub(crate) fn debian(directory: &Path) -> Result<Self, String> {
        let path = PathBuf::from(DEBIAN);
        for name in ["bridge", "host-local"] {
            if !path.join(name).is_file() {
                return Err(format!(
                    "{DEBIAN}/{name} is missing: install it with `apt-get install {DEBIAN_PACKAGE}`"
                ));
            }
        }
        let config = json!({
            "cniVersion": CNI_VERSION, "name": "debian", "type": "bridge",
            "bridge": "cni0", "isGateway": true, "isDefaultGateway": true, "hairpinMode": true,
            "mtu": MTU,
            "ipam": {
                "type": "host-local",
                "dataDir": directory.join("host-local"),
                "ranges": [[{ "subnet": "10.64.0.0/12" }]],
            },
        })
        .to_string();
        Ok(Self {
            title: "bridge + host-local",
            program: path.join("bridge"),
            name: "bridge",
            path,
            config,
        })
    }

    /// Attaches or detaches a pod's namespace and returns the duration. Must be called in the
    /// node's namespace, like from a runtime.
    pub(crate) fn call(&self, verb: Verb, pod: &str) -> anyhow::Result<Duration> {
        let mut command = Command::new(&self.program);
        command
            .arg0(self.name)
            .env_clear()
            .env("CNI_COMMAND", verb.to_string())
            .env("CNI_CONTAINERID", pod)
            .env("CNI_NETNS", NetNs::path(pod))
            .env("CNI_IFNAME", "eth0")
            .env("CNI_PATH", &self.path)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0);
        let begin = Instant::now();
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot execute {}", self.program.display()))?;
        if let Some(mut stdin) = child.stdin.take() {
            // A plugin that ends without reading its input reports the reason on its output.
            let _ = stdin.write_all(self.config.as_bytes());
        }
        let output = child.wait_with_output()?;
        let took = begin.elapsed();

        if !output.status.success() {
            let words = [output.stdout, output.stderr].concat();
            bail!(
                "{} {verb} of {pod} failed with {}: {}",
                self.title,
                output.status,
                String::from_utf8_lossy(&words).trim()
            );
        }
        if verb == Verb::Add {
            check_result(&output.stdout)
                .with_context(|| format!("{} {verb} of {pod}", self.title))?;
        }
        Ok(took)
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Add => "ADD",
            Self::Del => "DEL",
        })
    }
}

/// Otherwise, a fast failure could win every comparison.
fn check_result(stdout: &[u8]) -> anyhow::Result<()> {
    #[derive(Deserialize)]
    struct Added {
        ips: Vec<Ip>,
    }
    #[derive(Deserialize)]
    struct Ip {
        #[serde(rename = "address")]
        _address: IpNet,
    }
    let added: Added = serde_json::from_slice(stdout).context("its result cannot be read")?;
    if added.ips.is_empty() {
        bail!("its result has no address");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_needs_an_address() {
        check_result(br#"{"cniVersion":"1.0.0","ips":[{"address":"10.32.0.7/12"}]}"#).unwrap();
        for bad in [
            &b""[..],
            b"{}",
            br#"{"ips":[]}"#,
            br#"{"ips":[{"address":"x"}]}"#,
        ] {
            assert!(check_result(bad).is_err());
        }
    }
}
