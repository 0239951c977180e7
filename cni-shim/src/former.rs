//! Ends pods with the plugins that have attached them, after a node has switched networks.
//!
//! containerd sends `DEL` to the plugins of its current configuration. The former ones would keep
//! the pod's address and its `hostPort` rules. So the router appends an entry with the key
//! [`DELETE_FOR`], which repeats what libcni would do with its cached configuration.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hostnet::errors::ResultExt as _;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::delegate::Delegate;
use crate::env::{Env, Parameters, Verb, is_plain_name};
use crate::error::{CniError, Code};
use crate::{Done, done};

/// The key with the name of the former network. An entry with it attaches nothing.
pub const DELETE_FOR: &str = "deleteFor";

/// Where containerd and CRI-O have libcni's cache.
const CACHE_DIR: &str = "/var/lib/cni";

/// How long the runtime gets errors, and so repeats `DEL`. A plugin whose daemon is gone fails for
/// good, and its pods have to end all the same.
const RETRY_PERIOD: Duration = Duration::from_secs(30);

/// The configuration of such an entry.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Former {
    delete_for: String,
    cache_dir: Option<PathBuf>,
    prev_result: Option<Value>,
}

/// A file of the cache (`cachedInfo` in libcni/api.go).
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cached {
    /// A [`List`] in Base64.
    config: String,
    #[serde(default)]
    capability_args: Map<String, Value>,
    result: Option<Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct List {
    name: String,
    cni_version: String,
    plugins: Vec<Map<String, Value>>,
}

impl Former {
    /// `None` for any other entry.
    pub(crate) fn parse(input: &[u8]) -> Option<Self> {
        serde_json::from_slice(input).ok()
    }

    pub(crate) fn run(self, verb: Verb, env: &Env<'_>) -> Result<Done, CniError> {
        let network = &self.delete_for;
        if !is_plain_name(network) {
            let message = format!("invalid {DELETE_FOR}={network:?}");
            return Err(CniError::new(
                Code::InvalidConfig,
                message,
                "use the name of a network",
            ));
        }
        if verb != Verb::Del {
            return Ok(Done {
                output: self.prev_result.filter(|_| verb == Verb::Add),
                ..done("nothing to do".to_owned())
            });
        }
        let attachment = Parameters::read(env, verb)?.attachment;
        let (container, ifname) = (attachment.container_id, attachment.ifname);
        let dir = self.cache_dir.unwrap_or_else(|| CACHE_DIR.into());
        let file = dir.join(format!("results/{network}-{container}-{ifname}"));
        let marker = dir.join(format!("weft-failed-{container}"));
        let summary = match delete(&file, env) {
            Ok(()) => format!("container {container} deleted from {network}"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                format!("container {container} is not in {network}")
            }
            Err(error) if failing_for(&marker).is_some_and(|time| time < RETRY_PERIOD) => {
                let message = format!("cannot delete the pod from {network}");
                return Err(CniError::new(
                    Code::TryAgainLater,
                    message,
                    error.to_string(),
                ));
            }
            Err(error) => {
                fs::remove_file(&file).ignore("the next DEL gives up too");
                format!("gave up deleting container {container} from {network}: {error}")
            }
        };
        fs::remove_file(marker).ignore("it exists only after a failure");
        Ok(done(summary))
    }
}

/// The time since the first call with this file.
fn failing_for(marker: &Path) -> Option<Duration> {
    let file = fs::File::options()
        .create(true)
        .append(true)
        .open(marker)
        .ok()?;
    file.metadata().ok()?.modified().ok()?.elapsed().ok()
}

/// Calls all plugins of a cached attachment, the last one first.
fn delete(file: &Path, env: &Env<'_>) -> io::Result<()> {
    let cached: Cached = serde_json::from_slice(&fs::read(file)?)?;
    let list = BASE64_STANDARD.decode(&cached.config);
    let list: List = serde_json::from_slice(&list.map_err(io::Error::other)?)?;
    let plugins = list.plugins.iter().rev();
    let errors: Vec<_> = plugins
        .filter(|plugin| !plugin.contains_key(DELETE_FOR))
        .filter_map(|plugin| {
            let input = cached.request(&list, plugin);
            let name = input["type"].as_str().unwrap_or_default();
            let plugin = Delegate::find(name, env, input.to_string().as_bytes());
            let error = plugin.and_then(|plugin| plugin.call(Verb::Del)).err()?;
            Some(error.to_string())
        })
        .collect();
    match errors.is_empty() {
        true => fs::remove_file(file),
        false => Err(io::Error::other(errors.join("; "))),
    }
}

impl Cached {
    /// A plugin's input (CNI 1.1.0 §3, "Deriving request configuration").
    fn request(&self, list: &List, plugin: &Map<String, Value>) -> Value {
        let mut input = Value::from(plugin.clone());
        let mut arguments = self.capability_args.clone();
        arguments.retain(|name, _| input["capabilities"][name] == true);
        input["runtimeConfig"] = arguments.into();
        input["name"] = list.name.clone().into();
        // The result has the version that the runtime has chosen among `cniVersions`.
        let chosen = self
            .result
            .as_ref()
            .and_then(|result| result["cniVersion"].as_str());
        let version = chosen.unwrap_or(&list.cni_version);
        input["cniVersion"] = version.into();
        if let Some(result) = self.result.clone().filter(|_| version >= "0.4.0") {
            input["prevResult"] = result;
        }
        input
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use serde_json::json;

    use super::*;

    fn call(verb: &str, container: &str, dir: &Path) -> (u8, String, String) {
        let input = json!({
            "cniVersion": "0.3.0", DELETE_FOR: "old", "cacheDir": dir, "prevResult": {"ips": []},
        });
        let env = |name: &str| match name {
            "CNI_COMMAND" => Some(verb.into()),
            "CNI_CONTAINERID" => Some(container.into()),
            "CNI_IFNAME" => Some("eth0".into()),
            "CNI_PATH" => Some(dir.into()),
            _ => None,
        };
        let (mut output, mut log) = (Vec::new(), Vec::new());
        let status = crate::main_entry(
            &[],
            &env,
            &mut input.to_string().as_bytes(),
            &mut output,
            &mut log,
        );
        (
            status,
            String::from_utf8(output).unwrap(),
            String::from_utf8(log).unwrap(),
        )
    }

    #[test]
    fn only_del_of_a_cached_pod_calls_its_plugins_even_if_one_fails() {
        for (version, last) in [("0.3.1", "good"), ("1.0.0", "good"), ("1.0.0", "missing")] {
            let dir = tempfile::tempdir().unwrap();
            let (dir, file) = (dir.path(), dir.path().join("results/old-c1-eth0"));
            let script =
                r#"mkdir results; printf '#!/bin/sh\ncat >>"$0.log"' >good; chmod +x good"#;
            assert!(
                Command::new("sh")
                    .args(["-c", script])
                    .current_dir(dir)
                    .status()
                    .unwrap()
                    .success()
            );
            let list = json!({"name": "old", "cniVersion": version, "plugins": [
                {"type": "good", "capabilities": {"portMappings": true}},
                {"type": last},
                {"type": "good", DELETE_FOR: "weft"},
            ]});
            let cached = json!({
                "config": BASE64_STANDARD.encode(list.to_string()), "result": {"cniVersion": version},
                "capabilityArgs": {"portMappings": [80], "dns": {}},
            });
            fs::write(&file, cached.to_string()).unwrap();
            assert_eq!(call("ADD", "c1", dir).1, "{\"ips\":[]}\n");
            assert_eq!(call("DEL", "c2", dir).0, 0);
            assert!(!dir.join("good.log").exists());

            let ((status, _, log), fails) = (call("DEL", "c1", dir), last == "missing");
            assert_eq!(
                (status, log.contains("missing"), file.exists()),
                (u8::from(fails), fails, fails),
                "{log}"
            );
            let inputs = fs::read(dir.join("good.log")).unwrap();
            let inputs: Vec<Value> = serde_json::Deserializer::from_slice(&inputs)
                .into_iter()
                .map(Result::unwrap)
                .collect();
            assert_eq!(inputs.len(), 2 - usize::from(fails));
            if fails {
                let marker = fs::File::open(dir.join("weft-failed-c1")).unwrap();
                marker.set_modified(std::time::UNIX_EPOCH).unwrap();
                assert_eq!((call("DEL", "c1", dir).0, file.exists()), (0, false));
            }
            let first = inputs.last().unwrap();
            assert_eq!(first["runtimeConfig"], json!({"portMappings": [80]}));
            assert_eq!(
                (&first["name"], first["prevResult"].is_null()),
                (&json!("old"), version == "0.3.1")
            );
        }
    }
}
