//! The CNI plugins to compare, and the duration of their calls.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use ipnet::IpNet;
use lab::plugin::{CNI_VERSION, Call, configuration, reference};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::node::MTU;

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
    config: Value,
}

impl Plugin {
    /// weft's plugin, for the router at `socket`.
    pub(crate) fn weft(program: &Path, socket: &Path) -> Self {
        Self::labelling(program, socket, &[])
    }

    /// weft's plugin, for pods with these labels.
    pub(crate) fn labelling(program: &Path, socket: &Path, labels: &[(&str, &str)]) -> Self {
        Self {
            title: "weft-cni",
            program: program.to_owned(),
            config: configuration(socket, labels.iter().copied()),
        }
    }

    /// Debian's `bridge` with `host-local`, configured like `weft-cni`: a gateway on the bridge, a
    /// default route, hairpin mode, and the same MTU. Its state is in `directory`. Returns the
    /// reason if it is not available.
    pub(crate) fn debian(directory: &Path) -> anyhow::Result<Self> {
        reference("host-local")?;
        let config = json!({
            "cniVersion": CNI_VERSION, "name": "debian", "type": "bridge",
            "bridge": "cni0", "isGateway": true, "isDefaultGateway": true, "hairpinMode": true,
            "mtu": MTU,
            "ipam": {
                "type": "host-local",
                "dataDir": directory.join("host-local"),
                "ranges": [[{ "subnet": "10.64.0.0/12" }]],
            },
        });
        Ok(Self {
            title: "bridge + host-local",
            program: reference("bridge")?,
            config,
        })
    }

    /// Attaches or detaches a pod's namespace and returns the duration. Must be called in the
    /// node's namespace, like from a runtime.
    pub(crate) fn call(&self, verb: Verb, pod: &str) -> anyhow::Result<Duration> {
        let call = Call {
            program: &self.program,
            verb: &verb.to_string(),
            container_id: pod,
            netns: pod,
            args: "",
            plugins: None,
            config: &self.config,
        };
        let begin = Instant::now();
        let output = call.run()?;
        let took = begin.elapsed();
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
