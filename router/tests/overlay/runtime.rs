//! A simulated container runtime: creates namespaces for pods and calls plugins (CNI specification
//! §2).

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Output;

use hostnet::netns::NetNs;
use lab::plugin;
use serde_json::{Value, json};

use crate::cluster::{WEFT, unique};

/// A namespace for a container.
pub(crate) struct PodNs {
    pub(crate) name: String,
    pub(crate) netns: NetNs,
}

/// A call of a plugin.
pub(crate) struct Call<'a> {
    pub(crate) verb: &'a str,
    pub(crate) container_id: &'a str,
    /// The configuration, with its version and name.
    pub(crate) config: Value,
}

/// The outcome of a call.
#[derive(Debug)]
pub(crate) struct Outcome {
    what: String,
    output: Output,
}

impl PodNs {
    pub(crate) fn new() -> Self {
        let name = unique("wp");
        Self {
            netns: NetNs::create(&name).unwrap(),
            name,
        }
    }

    /// Calls a plugin with version 1.0.0 in the node's namespace. The container ID is the name of
    /// the pod's namespace.
    pub(crate) fn call(
        &self,
        node: &NetNs,
        verb: &str,
        config: &Value,
        prev: Option<&Value>,
    ) -> Outcome {
        let mut config = config.clone();
        config["cniVersion"] = json!("1.0.0");
        config["name"] = json!("weft");
        if let Some(prev) = prev {
            config["prevResult"] = prev.clone();
        }
        let call = Call {
            verb,
            container_id: &self.name,
            config,
        };
        self.execute(node, &call)
    }

    /// Executes the plugin in the configuration.
    pub(crate) fn execute(&self, node: &NetNs, call: &Call<'_>) -> Outcome {
        self.execute_with(node, call, "")
    }

    /// Executes the plugin with these `CNI_ARGS`.
    pub(crate) fn execute_with(&self, node: &NetNs, call: &Call<'_>, args: &str) -> Outcome {
        let kind = call.config["type"].as_str().unwrap();
        let program = if kind == "weft-cni" {
            Path::new(WEFT).to_owned()
        } else {
            plugin::reference(kind).unwrap()
        };
        let plugins = own_plugins();
        let call = plugin::Call {
            program: &program,
            verb: call.verb,
            container_id: call.container_id,
            netns: &self.name,
            args,
            plugins: Some(&plugins),
            config: &call.config,
        };
        Outcome {
            what: format!("{kind} {} of {}", call.verb, call.container_id),
            output: node.run(|| call.output()).unwrap().unwrap(),
        }
    }
}

impl Drop for PodNs {
    fn drop(&mut self) {
        NetNs::remove(&self.name).unwrap();
    }
}

impl Outcome {
    /// The error code; `None` after success.
    pub(crate) fn code(&self) -> Option<u64> {
        if self.output.status.success() {
            return None;
        }
        let error: Value = serde_json::from_slice(&self.output.stdout)
            .unwrap_or_else(|_| panic!("{}", self.words()));
        error["code"]
            .as_u64()
            .or_else(|| panic!("no code: {}", self.words()))
    }

    pub(crate) fn words(&self) -> String {
        let words = [&self.output.stdout[..], &self.output.stderr].concat();
        format!("{}: {}", self.what, String::from_utf8_lossy(&words))
    }

    /// Checks that the call succeeded. The result is ignored.
    pub(crate) fn expect_ok(&self) {
        assert!(self.output.status.success(), "{}", self.words());
    }

    /// The result of a successful call.
    pub(crate) fn expect_json(&self) -> Value {
        self.expect_ok();
        serde_json::from_slice(&self.output.stdout).unwrap_or_else(|_| panic!("{}", self.words()))
    }

    /// Checks that the call failed with this code, and that the error contains `names`.
    pub(crate) fn expect_error(&self, code: u64, names: &str) {
        assert_eq!(self.code(), Some(code), "{}", self.words());
        assert!(self.words().contains(names), "{}", self.words());
    }
}

/// A directory with `weft-cni`, for plugins that call others.
fn own_plugins() -> PathBuf {
    // Beside the executable, because all tests of one build share it.
    let dir = Path::new(WEFT).with_file_name("test-plugins");
    std::fs::create_dir_all(&dir).unwrap();
    if let Err(error) = std::os::unix::fs::symlink("../weft", dir.join("weft-cni")) {
        assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
    }
    dir
}
