//! Attaches pods like a container runtime: executes `weft-cni` with `CNI_*` variables, and with the
//! network configuration on standard input (CNI specification §2).

use std::io::Write;
use std::net::IpAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::{env, fmt};

use anyhow::{Context, bail};
use hostnet::errors::ResultExt as _;
use hostnet::netns::NetNs;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use wire::Mac;

use super::layout::{IFNAME, NodeLayout, PodLayout};
use super::policies::Identity;

/// Under this name, the executable `weft` is the plugin.
const NAME: &str = "weft-cni";
/// Version of the specification that the lab uses. It is that of current containerd releases.
pub const CNI_VERSION: &str = "1.0.0";
/// Directories of the reference plugins: in Debian, in Fedora, and upstream.
const REFERENCE_DIRS: [&str; 3] = ["/usr/lib/cni", "/usr/libexec/cni", "/opt/cni/bin"];

/// Finds a reference plugin, such as `portmap`.
pub fn reference(name: &str) -> anyhow::Result<PathBuf> {
    let mut paths = REFERENCE_DIRS.iter().map(|dir| Path::new(dir).join(name));
    paths.find(|path| path.is_file()).with_context(|| {
        let dirs = REFERENCE_DIRS.join(", ");
        format!("the CNI plugin {name} is not in {dirs}: install containernetworking-plugins")
    })
}

/// A call of any plugin.
#[derive(Debug)]
pub struct Call<'a> {
    /// The executable. It runs under the name of the configuration's `type`.
    pub program: &'a Path,
    /// `CNI_COMMAND`.
    pub verb: &'a str,
    /// `CNI_CONTAINERID`.
    pub container_id: &'a str,
    /// The name of the pod's network namespace.
    pub netns: &'a str,
    /// `CNI_ARGS`.
    pub args: &'a str,
    /// A directory of plugins that it may call, besides the reference plugins.
    pub plugins: Option<&'a Path>,
    /// The network configuration.
    pub config: &'a Value,
}

impl Call<'_> {
    /// Executes the plugin in this thread's network namespace, with any exit status.
    pub fn output(&self) -> anyhow::Result<Output> {
        let dirs = REFERENCE_DIRS.map(Path::new);
        let dirs = env::join_paths(self.plugins.into_iter().chain(dirs))?;
        let mut child = Command::new(self.program)
            .arg0(self.name())
            .env_clear()
            // `portmap` executes `iptables`.
            .envs(env::var_os("PATH").map(|path| ("PATH", path)))
            .env("CNI_COMMAND", self.verb)
            .env("CNI_CONTAINERID", self.container_id)
            .env("CNI_NETNS", NetNs::path(self.netns))
            .env("CNI_IFNAME", IFNAME)
            .env("CNI_PATH", dirs)
            .env("CNI_ARGS", self.args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot execute {}", self.program.display()))?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin
                .write_all(self.config.to_string().as_bytes())
                .ignore("a plugin that ends early prints the reason");
        }
        Ok(child.wait_with_output()?)
    }

    /// Like [`Self::output`], but the plugin has to succeed.
    pub fn run(&self) -> anyhow::Result<Output> {
        let output = self.output()?;
        if !output.status.success() {
            let call = format!("{} {} of {}", self.name(), self.verb, self.netns);
            bail!("{call} failed with {}: {}", output.status, failure(&output));
        }
        Ok(output)
    }

    fn name(&self) -> &str {
        self.config["type"].as_str().unwrap_or(NAME)
    }
}

/// The executable of the plugin.
#[derive(Debug, Clone)]
pub struct Plugin {
    program: PathBuf,
}

/// The pod's interface according to the result of ADD.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attached {
    /// Address with the prefix length of the overlay's range.
    pub address: IpNet,
    /// The address of the other family, if there are both.
    pub second_address: Option<IpNet>,
    /// Next hop of the default route.
    pub gateway: Option<IpAddr>,
    /// MAC address of the interface in the pod.
    pub mac: Mac,
}

impl Plugin {
    /// The plugin at `path`, or `weft` itself under the name `weft-cni`.
    pub fn new(path: Option<&Path>, weft: &Path) -> Self {
        Self {
            program: path.unwrap_or(weft).to_owned(),
        }
    }

    /// Attaches a pod's namespace to its node.
    pub fn add(
        &self,
        node: &NodeLayout,
        node_netns: &NetNs,
        pod: &PodLayout,
        identity: &Identity,
    ) -> anyhow::Result<Attached> {
        let output = self.execute("ADD", node, node_netns, pod, identity)?;
        Attached::parse(&output.stdout).with_context(|| {
            format!(
                "{self} ADD of {} printed a result that cannot be used",
                pod.name
            )
        })
    }

    /// Detaches a pod.
    pub fn del(
        &self,
        node: &NodeLayout,
        node_netns: &NetNs,
        pod: &PodLayout,
        identity: &Identity,
    ) -> anyhow::Result<()> {
        self.execute("DEL", node, node_netns, pod, identity)
            .map(drop)
    }

    fn execute(
        &self,
        verb: &str,
        node: &NodeLayout,
        node_netns: &NetNs,
        pod: &PodLayout,
        identity: &Identity,
    ) -> anyhow::Result<Output> {
        let (namespace, name) = (&identity.namespace, &identity.name);
        let call = Call {
            program: &self.program,
            verb,
            container_id: &pod.container_id,
            netns: &pod.netns,
            args: &format!("IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}"),
            plugins: None,
            config: &configuration(&node.socket, &identity.labels),
        };
        // The runtime runs on the node, so the plugin does too.
        node_netns.run(|| call.run())?
    }
}

impl fmt::Display for Plugin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(NAME)
    }
}

/// The plugin's configuration, as a runtime derives it from the network's list.
pub fn configuration<T: Serialize>(
    socket: &Path,
    labels: impl IntoIterator<Item = (T, T)>,
) -> Value {
    let labels: Vec<_> = labels
        .into_iter()
        .map(|(key, value)| json!({ "key": key, "value": value }))
        .collect();
    json!({
        "cniVersion": CNI_VERSION, "name": "weft", "type": NAME, "socket": socket,
        "capabilities": { "bandwidth": true },
        "args": { "cni": { "labels": labels } },
    })
}

/// The error message of the plugin, or whatever else it printed.
fn failure(output: &Output) -> String {
    #[derive(Deserialize)]
    struct CniError {
        msg: String,
        #[serde(default)]
        details: String,
    }
    match serde_json::from_slice::<CniError>(&output.stdout) {
        Ok(error) if error.details.is_empty() => error.msg,
        Ok(error) => format!("{}: {}", error.msg, error.details),
        Err(_) => {
            let words = [&output.stdout[..], &output.stderr[..]].concat();
            String::from_utf8_lossy(&words).trim().to_owned()
        }
    }
}

impl Attached {
    fn parse(stdout: &[u8]) -> anyhow::Result<Self> {
        #[derive(Deserialize)]
        struct AddResult {
            interfaces: Vec<Interface>,
            ips: Vec<Ip>,
        }
        #[derive(Deserialize)]
        struct Interface {
            name: String,
            mac: Option<Mac>,
            sandbox: Option<String>,
        }
        #[derive(Deserialize)]
        struct Ip {
            address: IpNet,
            gateway: Option<IpAddr>,
        }
        let result: AddResult = serde_json::from_slice(stdout)?;
        let mac = result
            .interfaces
            .iter()
            .find(|interface| interface.name == IFNAME && interface.sandbox.is_some())
            .and_then(|interface| interface.mac)
            .context("no interface of the pod with a MAC address")?;
        let ip = result.ips.first().context("no address")?;
        Ok(Self {
            address: ip.address,
            second_address: result.ips.get(1).map(|ip| ip.address),
            gateway: ip.gateway,
            mac,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_is_parsed() {
        let result = br#"{"cniVersion":"1.0.0",
            "interfaces":[{"name":"weft","mac":"02:00:00:00:00:01"},{"name":"vw1","mac":"02:00:00:00:00:02"},
                          {"name":"eth0","mac":"02:00:00:00:00:03","sandbox":"/run/netns/p"}],
            "ips":[{"address":"10.32.0.2/12","gateway":"10.32.0.1","interface":2}],
            "routes":[{"dst":"0.0.0.0/0","gw":"10.32.0.1"}],"dns":{}}"#;
        let attached = Attached::parse(result).unwrap();
        assert_eq!(attached.address, "10.32.0.2/12".parse().unwrap());
        assert_eq!(attached.gateway, Some("10.32.0.1".parse().unwrap()));
        assert_eq!(attached.mac, "02:00:00:00:00:03".parse().unwrap());
        for bad in [&b""[..], b"{}", br#"{"interfaces":[],"ips":[]}"#] {
            assert!(Attached::parse(bad).is_err());
        }
    }

    #[test]
    fn error_of_the_plugin_is_shown() {
        use std::os::unix::process::ExitStatusExt;
        let output = |stdout: &str| Output {
            status: std::process::ExitStatus::from_raw(256),
            stdout: stdout.into(),
            stderr: b"panic\n".to_vec(),
        };
        let typed =
            output(r#"{"cniVersion":"1.0.0","code":11,"msg":"try again","details":"no ring"}"#);
        assert_eq!(failure(&typed), "try again: no ring");
        assert_eq!(failure(&output("")), "panic");
    }
}
