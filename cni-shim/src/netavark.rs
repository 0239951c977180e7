//! The plugin for Podman's netavark (`plugin-API.md` of netavark, version 1.0.0).
//!
//! `setup` and `teardown` are `ADD` and `DEL`, with the container's names and published ports. The
//! name of Podman's network selects the router.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitCode;

use control::{
    AttachmentRef, COMPOSE_PROJECT, COMPOSE_SERVICE, Client, Network, PodRef, PublishedPorts,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::config::{Config, Document};
use crate::env::{Args, Parameters};
use crate::{ATTACH_DEADLINE, RELEASE_DEADLINE, add, del, read_input, replaced, write_json};

/// The name of the executable, and of the driver in Podman.
pub const DRIVER: &str = "weft-netavark";
/// The CNI network of Podman's containers. The garbage collection of other runtimes leaves it alone.
const CNI_NETWORK: &str = "weft:podman";
/// The option of `--network NAME:KEY=VALUE` that is no label.
const NAMESPACE: &str = "namespace";

/// The input of `setup` and `teardown`.
#[derive(Debug, Deserialize)]
struct Container {
    container_id: String,
    container_name: String,
    port_mappings: Option<Vec<PortMapping>>,
    network: Named,
    network_options: Options,
}

#[derive(Debug, Deserialize)]
struct Named {
    name: String,
}

#[derive(Debug, Deserialize)]
struct PortMapping {
    container_port: u16,
    host_ip: String,
    host_port: u16,
    /// One or several, with commas.
    protocol: String,
    range: u16,
}

#[derive(Debug, Deserialize)]
struct Options {
    interface_name: String,
    aliases: Option<Vec<String>>,
    static_ips: Option<Vec<IpAddr>>,
    static_mac: Option<String>,
    options: Option<BTreeMap<String, String>>,
}

/// Runs the plugin with the arguments and the standard streams of the process.
pub fn process_main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let (output, status) = match run(&arguments, &mut io::stdin().lock()) {
        Ok(output) => (output, ExitCode::SUCCESS),
        Err(error) => (
            Some(json!({ "error": control::shortened(error) })),
            ExitCode::FAILURE,
        ),
    };
    match write_json(&mut io::stdout().lock(), &output) {
        Ok(()) => status,
        // netavark calls `teardown`.
        Err(_) => ExitCode::FAILURE,
    }
}

fn run(arguments: &[OsString], stdin: &mut dyn Read) -> Result<Option<Value>, String> {
    let verb = arguments.first().and_then(|verb| verb.to_str());
    match (verb, arguments.get(1).map(PathBuf::from)) {
        (Some("info"), _) => Ok(Some(
            json!({ "version": env!("CARGO_PKG_VERSION"), "api_version": "1.0.0" }),
        )),
        (Some("create"), _) => create(read(stdin)?).map(Some),
        (Some("setup"), Some(netns)) => setup(&read(stdin)?, netns).map(Some),
        (Some("teardown"), netns) => teardown(&read(stdin)?, netns).map(|()| None),
        _ => Err(format!(
            "Podman runs {DRIVER} with info, create, setup NETNS or teardown NETNS. To use it: \
            podman run --network weft"
        )),
    }
}

fn read<T: DeserializeOwned>(stdin: &mut dyn Read) -> Result<T, String> {
    let input = read_input(stdin).map_err(|error| error.to_string())?;
    serde_json::from_slice(&input).map_err(|error| format!("invalid standard input: {error}"))
}

/// Completes the configuration of a network in Podman.
///
/// # Errors
/// It has an invalid name, or addresses of its own.
pub fn create(mut config: Value) -> Result<Value, String> {
    let network = network(config["name"].as_str().unwrap_or_default())?;
    if config["subnets"]
        .as_array()
        .is_some_and(|subnets| !subnets.is_empty())
    {
        return Err("leave out --subnet: the addresses are those of `weft run --range`".to_owned());
    }
    let bridge = network.default_of("bridge");
    config["network_interface"] = json!(bridge.unwrap_or_else(|| network.to_string()));
    config["ipam_options"] = json!({ "driver": "none" });
    config["dns_enabled"] = json!(false);
    Ok(config)
}

fn network(name: &str) -> Result<Network, String> {
    name.parse()
        .map_err(|error| format!("invalid name of a network {name:?}: {error}"))
}

fn setup(container: &Container, netns: PathBuf) -> Result<Value, String> {
    let network = network(&container.network.name)?;
    let (parameters, config) = (container.parameters(netns)?, container.config()?);
    let socket = network.socket();
    // When a host starts, Podman may be faster than the router.
    replaced::retry(|| UnixStream::connect(&socket).map_err(|error| (error, true))).map_err(
        |error| {
            let (socket, unit) = (socket.display(), network.unit());
            format!("no router answers on {socket}: {error}: run `systemctl start {unit}`")
        },
    )?;
    let [router, release] =
        [ATTACH_DEADLINE, RELEASE_DEADLINE].map(|limit| Client::new(&socket, limit));
    let added = add::add(&parameters, &config, None, false, &router, release);
    let result = added.map_err(|error| error.to_string())?.result;
    let ips = result["ips"].as_array().into_iter().flatten();
    let subnets = ips.map(|ip| json!({ "ipnet": ip["address"], "gateway": ip["gateway"] }));
    let interface = json!({
        "mac_address": result["interfaces"][1]["mac"],
        "subnets": subnets.collect::<Vec<_>>(),
    });
    Ok(json!({
        // It comes before the host's search domains, which may have the names of containers too.
        "dns_search_domains": [control::PODMAN_DOMAIN],
        "dns_server_ips": [],
        "interfaces": { &parameters.attachment.ifname: interface },
    }))
}

fn teardown(container: &Container, netns: Option<PathBuf>) -> Result<(), String> {
    let router = Client::new(network(&container.network.name)?.socket(), RELEASE_DEADLINE);
    let parameters = Parameters {
        attachment: container.attachment(),
        netns,
        args: Args::default(),
    };
    let deleted = del::del(&parameters, &router);
    deleted.map(drop).map_err(|error| error.to_string())
}

impl Container {
    fn attachment(&self) -> AttachmentRef {
        AttachmentRef::new(&self.container_id, &self.network_options.interface_name)
    }

    fn parameters(&self, netns: PathBuf) -> Result<Parameters, String> {
        let options = &self.network_options;
        let addresses = crate::env::one_per_family(options.static_ips.clone().unwrap_or_default())?;
        let mac = options.static_mac.as_deref().map(crate::env::parse_mac);
        let namespace = options.options.as_ref().and_then(|all| all.get(NAMESPACE));
        let aliases = options.aliases.iter().flatten();
        let mappings = self.port_mappings.iter().flatten();
        let ports: Result<Vec<_>, _> = mappings.map(PortMapping::published).collect();
        let args = Args {
            pod: Some(PodRef {
                namespace: namespace.map_or("default", String::as_str).to_owned(),
                name: self.container_name.clone(),
                uid: None,
            }),
            addresses,
            mac: mac.transpose()?,
            names: [&self.container_name]
                .into_iter()
                .chain(aliases)
                .cloned()
                .collect(),
            ports: ports?.concat(),
        };
        Ok(Parameters {
            attachment: self.attachment(),
            netns: Some(netns),
            args,
        })
    }

    /// The project and the service. Compose calls a container `PROJECT-SERVICE-1`, or the same with
    /// underscores, and makes the service an alias.
    fn compose(&self) -> Option<(&str, &str)> {
        let separators = ['-', '_'];
        let (stem, number) = self.container_name.rsplit_once(separators)?;
        number.parse::<u32>().ok()?;
        let aliases = self.network_options.aliases.iter().flatten();
        let found = aliases.filter_map(|service| {
            let project = stem.strip_suffix(service)?.strip_suffix(separators)?;
            let project = project.trim_end_matches(separators);
            let is_label = |text: &str| text.len() <= 63 && !text.ends_with(['-', '_', '.']);
            (is_label(project) && is_label(service)).then_some((project, &**service))
        });
        found.max_by_key(|(_, service)| service.len())
    }

    /// Podman does not pass a container's labels, so options of its network stand for them.
    fn config(&self) -> Result<Config, String> {
        let text = json!({ "cniVersion": "1.0.0", "name": "weft", "type": "weft-cni" }).to_string();
        let config = Document::parse(text.as_bytes()).and_then(Config::read);
        let mut labels = self.network_options.options.clone().unwrap_or_default();
        labels.remove(NAMESPACE);
        if let Some((project, service)) = self.compose() {
            for (key, value) in [(COMPOSE_PROJECT, project), (COMPOSE_SERVICE, service)] {
                labels
                    .entry(key.to_owned())
                    .or_insert_with(|| value.to_owned());
            }
        }
        Ok(Config {
            name: CNI_NETWORK.to_owned(),
            labels,
            ..config.map_err(|error| error.to_string())?
        })
    }
}

impl PortMapping {
    fn published(&self) -> Result<Vec<PublishedPorts>, String> {
        let one = |name| {
            Ok(PublishedPorts {
                count: self.range.max(1),
                ..crate::published_port(name, &self.host_ip, self.host_port, self.container_port)?
            })
        };
        self.protocol.split(',').map(one).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(arguments: &str, input: &Value) -> Result<Option<Value>, String> {
        let arguments: Vec<_> = arguments.split(' ').map(OsString::from).collect();
        run(&arguments, &mut input.to_string().as_bytes())
    }

    #[test]
    fn a_container_has_names_labels_and_ports() {
        let input = json!({
            "container_id": "4aed", "container_name": "db", "network": { "name": "weft" },
            "port_mappings": [{
                "container_port": 53, "host_ip": "127.0.0.1", "host_port": 5353,
                "protocol": "tcp,udp", "range": 2,
            }],
            "network_options": {
                "aliases": ["sql"], "interface_name": "eth0", "static_ips": null,
                "options": { "app": "db", "namespace": "shop" },
            },
        });
        let container: Container = serde_json::from_value(input).unwrap();
        let args = container.parameters("/n".into()).unwrap().args;
        assert_eq!(args.pod.unwrap().to_string(), "shop/db");
        assert_eq!(args.names, ["db", "sql"]);
        let ports = args
            .ports
            .iter()
            .map(|one| (one.protocol, one.host, one.count));
        assert_eq!(ports.collect::<Vec<_>>(), [(6, 5353, 2), (17, 5353, 2)]);
        let labels = container.config().unwrap().labels;
        assert_eq!(labels, [("app".to_owned(), "db".to_owned())].into());
    }

    #[test]
    fn compose_containers_are_known_by_their_names() {
        for (name, aliases, found) in [
            ("shop-db-1", ["db", "4aed"], Some(("shop", "db"))),
            (
                "my_shop_old_db_12",
                ["db", "old_db"],
                Some(("my_shop", "old_db")),
            ),
            ("production-redis-1", ["cache", "4aed"], None),
            ("shop-db", ["db", "shop"], None),
            ("db-1", ["db", "4aed"], None),
        ] {
            let input = json!({
                "container_id": "4aed", "container_name": name, "network": { "name": "weft" },
                "network_options": { "aliases": aliases, "interface_name": "eth0" },
            });
            let container: Container = serde_json::from_value(input).unwrap();
            assert_eq!(container.compose(), found, "{name}");
        }
    }

    #[test]
    fn a_network_gets_its_addresses_from_weft() {
        let created = call("create", &json!({ "name": "shop", "id": "1" }))
            .unwrap()
            .unwrap();
        assert_eq!(created["network_interface"], "weft-shop");
        assert_eq!(
            (&created["id"], &created["ipam_options"]["driver"]),
            (&json!("1"), &json!("none"))
        );
        for (input, remedy) in [
            (
                json!({ "name": "shop", "subnets": [{}] }),
                "leave out --subnet",
            ),
            (json!({ "name": "my_shop" }), "hyphens"),
            (json!([]), "hyphens"),
        ] {
            let error = call("create", &input).unwrap_err();
            assert!(error.contains(remedy), "{error}");
        }
        assert!(
            call("setup", &json!({}))
                .unwrap_err()
                .contains("podman run")
        );
    }
}
