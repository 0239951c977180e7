//! Validates all options and collects the errors.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use super::CniDirs;
use super::resolved::{PodsToNodes, Settings};
use super::table::{self, Form};
use super::values::{
    IpamInit, METRICS_EVERYWHERE, absolute_path, address_or_off, conn_limit, datapath, docker,
    duration, egress_marks, egress_network, ifname, ipam_init, listen, log_level, marks,
    metrics_address, mtu, node_address, parsed, pods_to_nodes, port, queues, rekey_interval,
    resolver, route_table, routed_network, secret, shortcut, socket, spin, subnet, switch,
    trusted_subnet, worker_nice,
};
use super::{DockerChoice, Endpoint, Given, Options, Problem, Source};
use control::{Network, Ranges};
use ipnet::IpNet;
use mesh::noise::Fingerprint;
use wire::ethernet::IPV6_MIN_MTU;
use wire::{NextHop, PeerName};

/// Most entries of a list. A node connects to no more addresses.
pub(super) const MAX_LIST: usize = 1024;

/// Validates all options. `problems` already contains the unknown keys of the file.
pub(super) fn validate(
    options: &Options,
    host_name: &str,
    problems: Vec<Problem>,
) -> Result<Settings, Vec<Problem>> {
    let mut v = Validator {
        options,
        problems,
        effective: BTreeMap::new(),
        network: Network::default(),
    };
    v.network = v.read("network", parsed);
    let control_port = v.read("control_port", port);
    let vxlan_port = v.read("vxlan_port", port);
    let kubernetes = v.read("kubernetes", switch);
    let undecided = if kubernetes { "cluster" } else { "" };
    let IpamInit { seeds, cluster } = v.read_or("ipam_init", undecided, ipam_init);
    let policies = v.optional("policies", absolute_path);
    let is_second = kubernetes && !v.network.is_default();
    let on_if = |is_on| if is_on { "on" } else { "off" };
    let judges = on_if(!is_second && (kubernetes || policies.is_some()));
    let ranges = v.ranges();
    let metrics = v.network.default_of("metrics_address");
    let usual = if kubernetes {
        METRICS_EVERYWHERE
    } else {
        "local"
    };
    let metrics = metrics.as_deref().unwrap_or(usual);
    let (metrics, is_metrics_local) = v.read_or("metrics_address", metrics, metrics_address);
    let mut settings = Settings {
        name: v.name(host_name),
        network: v.network.clone(),
        docker: v.read_or("docker", if kubernetes { "off" } else { "auto" }, docker),
        state_dir: v.read("state_dir", absolute_path),
        socket: v.read("socket", socket),
        bridge: v.read("bridge", ifname),
        tap: v.read("tap", ifname),
        peers: v.list("peer", |text| Endpoint::parse(text, control_port)),
        vteps: v.list("vtep", |text| Endpoint::parse(text, vxlan_port)),
        vxlan_port,
        sleeve_port: v.read_or("sleeve_port", &control_port.to_string(), port),
        vni: v.read("vni", parsed),
        control_port,
        listen: v.read("listen", listen),
        metrics_address: metrics,
        is_metrics_local,
        health_address: v.read("health_address", address_or_off),
        ranges,
        is_range_open: false,
        is_dual: options
            .text("range")
            .is_some_and(|text| text.eq_ignore_ascii_case("dual")),
        lacks_ipv6: false,
        default_subnet: v.default_subnet(ranges),
        // Without `seeds`, the cluster's record decides.
        cluster_starts: cluster || (kubernetes && seeds.is_empty()),
        seeds,
        password_file: v.optional("password_file", absolute_path),
        allow_anyone: v.read("allow_anyone", switch),
        password_secret: v.optional("password_secret", secret),
        password_transition: v.read("password_transition", switch),
        encryption: v.optional("encryption", switch),
        encrypts_public: false,
        allow_identity: v.fingerprints("allow_identity"),
        trusted_subnets: v.list("trusted_subnets", trusted_subnet),
        rekey_interval: v.read("rekey_interval", rekey_interval),
        ipam_hold_down: v.read("ipam_hold_down", duration),
        mtu: v.read("mtu", mtu),
        mac_age: v.read("mac_age", duration),
        datapath: v.read("datapath", datapath),
        shortcut: v.read("shortcut", shortcut),
        queues: v.read("queues", queues),
        offloads: v.read("offloads", switch),
        spin: v.read("spin", spin),
        worker_nice: v.read("worker_nice", worker_nice),
        public_failover: v.read("public_failover", switch),
        pin_workers: v.read("pin_workers", switch),
        raise_neighbour_limits: v.read("raise_neighbour_limits", switch),
        masquerade: v.read_or("masquerade", on_if(!is_second), switch),
        migrate_from: v.list("migrate_from", routed_network),
        masquerade_except: v.list("masquerade_except", routed_network),
        egress_addresses: v.list("egress_addresses", egress_network),
        pods_to_nodes: v.read("pods_to_nodes", pods_to_nodes),
        egress_marks: v.read("egress_marks", egress_marks),
        route_table: v.read("route_table", route_table),
        network_policy: v.read_or("network_policy", judges, switch),
        has_policies: policies.is_some(),
        policies,
        admin_policies: v.optional("admin_policies", switch),
        follow_policies: ["network_policy", "spoof_guard"]
            .into_iter()
            .filter(|key| judges == "off" && !kubernetes && options.get(key).is_empty())
            .collect(),
        has_host_files: false,
        policy_resolvers: v.list("policy_resolvers", resolver),
        policy_marks: v.read("policy_marks", marks),
        spoof_guard: v.read_or("spoof_guard", judges, switch),
        cni_dirs: v.cni_dirs(),
        kubernetes,
        node_address: v.optional("node_address", node_address),
        discovery: !v.read("no_discovery", switch),
        roaming: v.read("roaming", switch),
        conn_limit: v.read("conn_limit", conn_limit),
        metrics_all_peers: v.read("metrics_all_peers", switch),
        mute: v.list("mute", str::parse),
        log_level: v.read("log_level", log_level),
        refused: None,
        inherits_password: false,
        file: String::new(),
    };
    // Host names ignore case.
    for seed in &mut settings.seeds {
        if seed.as_str().eq_ignore_ascii_case(settings.name.as_str()) {
            seed.clone_from(&settings.name);
        }
    }
    // A default subnet is a part of the default range.
    if settings.is_pod_network() && settings.cluster_starts && settings.default_subnet.is_none() {
        let is_unset = options.get("range").is_empty();
        settings.is_range_open = is_unset || settings.is_dual;
        if is_unset {
            v.effective.insert("range", "".into());
        }
    }
    v.together(&settings);
    settings.file = v.file();
    if v.problems.is_empty() {
        Ok(settings)
    } else {
        Err(v.problems)
    }
}

/// The value without blanks and quotes around it. Files with variables, such as those for
/// `docker --env-file`, keep the quotes.
pub(super) fn plain(text: &str) -> &str {
    let text = text.trim();
    let quoted = |quote: char| text.strip_circumfix(quote, quote);
    quoted('"').or_else(|| quoted('\'')).map_or(text, str::trim)
}

struct Validator<'a> {
    options: &'a Options,
    problems: Vec<Problem>,
    /// The effective values by key, including defaults.
    effective: BTreeMap<&'static str, toml::Value>,
    /// The network, from which defaults follow.
    network: Network,
}

impl Validator<'_> {
    fn problem(&mut self, key: &str, given: Option<&Given>, message: impl Display) {
        self.problems.push(Problem {
            key: key.to_owned(),
            value: given.map(|given| given.text.clone()),
            source: given.map_or(Source::Default, |given| given.source),
            line: None,
            message: message.to_string(),
        });
    }

    /// Reports a conflict between settings.
    fn conflict(&mut self, key: &str, message: impl Display) {
        self.problem(key, self.options.get(key).first(), message);
    }

    /// Reads a value, or the default of the network or the table.
    fn read<T, E: Display>(
        &mut self,
        key: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> T {
        self.read_or(key, &self.default_of(key), parse)
    }

    fn default_of(&self, key: &str) -> String {
        let default = table::find(key).map_or("", |setting| setting.default);
        let own = self.network.default_of(key);
        own.unwrap_or_else(|| default.to_owned())
    }

    fn read_or<T, E: Display>(
        &mut self,
        key: &'static str,
        default: &str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> T {
        let given = self.optional(key, &parse);
        given.unwrap_or_else(|| self.default(key, default, parse))
    }

    fn default<T, E: Display>(
        &mut self,
        key: &'static str,
        default: &str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> T {
        self.effective.insert(key, scalar(default));
        match parse(default) {
            Ok(value) => value,
            Err(error) => unreachable!("the default of {key} is invalid: {error}"),
        }
    }

    /// Reads an optional value. An invalid one is reported and then treated as missing.
    fn optional<T, E: Display>(
        &mut self,
        key: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Option<T> {
        self.parse(key, self.options.get(key).first(), parse)
    }

    fn parse<T, E: Display>(
        &mut self,
        key: &'static str,
        given: Option<&Given>,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Option<T> {
        let given = given?;
        let text = plain(&given.text);
        match parse(text) {
            Ok(value) => {
                self.effective.insert(key, scalar(text));
                Some(value)
            }
            Err(error) => {
                self.problem(key, Some(given), error);
                None
            }
        }
    }

    fn list<T: Display + PartialEq, E: Display>(
        &mut self,
        key: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Vec<T> {
        let mut items = Vec::new();
        let all = self.options.get(key);
        if let Some(given) = all.get(MAX_LIST) {
            let message =
                format_args!("the list has {} entries: use at most {MAX_LIST}", all.len());
            self.problem(key, Some(given), message);
            return items;
        }
        for given in all {
            match parse(plain(&given.text)) {
                Ok(item) if items.contains(&item) => {
                    self.problem(key, Some(given), "listed twice");
                }
                Ok(item) => items.push(item),
                Err(error) => self.problem(key, Some(given), error),
            }
        }
        self.record(key, &items);
        items
    }

    fn fingerprints(&mut self, key: &'static str) -> BTreeSet<Fingerprint> {
        let mut all = BTreeSet::new();
        for given in self.options.get(key) {
            match plain(&given.text).parse() {
                Ok(fingerprint) => {
                    all.insert(fingerprint);
                }
                Err(error) => self.problem(key, Some(given), error),
            }
        }
        self.record(key, &all);
        all
    }

    fn record<'b, T: Display + 'b>(
        &mut self,
        key: &'static str,
        items: impl IntoIterator<Item = &'b T>,
    ) {
        let items = items.into_iter().map(|item| item.to_string().into());
        self.effective
            .insert(key, toml::Value::Array(items.collect()));
    }

    fn name(&mut self, host_name: &str) -> PeerName {
        let given = self.options.get("name").first();
        let text = given.map_or(host_name, |given| plain(&given.text));
        self.effective.insert("name", text.into());
        text.parse().unwrap_or_else(|error| {
            match given {
                Some(_) => self.problem("name", given, error),
                None => {
                    let given = Given {
                        text: text.to_owned(),
                        source: Source::Default,
                    };
                    let message =
                        format_args!("the host name is not a valid node name, set --name: {error}");
                    self.problem("name", Some(&given), message);
                }
            }
            "invalid".parse().expect("a valid node name")
        })
    }

    /// The ranges may be written like a list, but are valid only together.
    fn ranges(&mut self) -> Ranges {
        const KEY: &str = "range";
        let given = self.options.get(KEY);
        let texts: Vec<_> = given.iter().map(|given| plain(&given.text)).collect();
        let joined = given.first().map(|first| Given {
            text: texts.join(","),
            source: first.source,
        });
        let default = self.default_of(KEY);
        let parse = |text: &str| Ranges::parse(text, &default);
        let ranges = self.parse(KEY, joined.as_ref(), parse);
        ranges.unwrap_or_else(|| self.default(KEY, &default, parse))
    }

    fn default_subnet(&mut self, ranges: Ranges) -> Option<IpNet> {
        self.optional("ipam_default_subnet", |text| {
            let subnet = subnet(text)?;
            ranges.ring_subnet(subnet).ok_or_else(|| {
                let range = ranges.ring();
                format!(
                    "{subnet} is not part of the range: use a subnet of {range}, or set the range"
                )
            })
        })
    }

    fn cni_dirs(&mut self) -> Option<CniDirs> {
        let keys = ["cni_bin_dir", "cni_conf_dir"];
        let [bin, conf] = keys.map(|key| self.optional(key, absolute_path));
        let given = keys.map(|key| !self.options.get(key).is_empty());
        if given[0] != given[1] {
            let both = "the plugin and its configuration need each other: set both cni_bin_dir \
            and cni_conf_dir";
            self.conflict(if given[0] { keys[0] } else { keys[1] }, both);
        }
        Some(CniDirs {
            bin: bin?,
            conf: conf?,
        })
    }

    /// Checks for conflicts: names and ports that must differ.
    fn together(&mut self, settings: &Settings) {
        if settings.roaming && settings.kubernetes {
            let remedy = "it is for hosts without Kubernetes: drain a Node before it goes off";
            self.conflict("roaming", remedy);
        }
        if settings.bridge == settings.tap {
            let bridge = &settings.bridge;
            self.conflict(
                "tap",
                format_args!("the bridge is called {bridge:?} too: the two must differ"),
            );
        }
        if settings.vxlan_port == settings.sleeve_port {
            let port = settings.sleeve_port;
            self.conflict(
                "vxlan_port",
                format_args!(
                    "sleeve_port is {port} too (by default, it equals control_port): the two must \
                    differ"
                ),
            );
        }
        let metrics = settings.metrics_address.map(|address| address.port());
        let health = settings.health_address.map(|address| address.port());
        let control = Some(settings.control_port);
        for (key, port, other, taken) in [
            ("metrics_address", metrics, "control_port", control),
            ("health_address", health, "control_port", control),
            (
                "health_address",
                health,
                "the port of metrics_address",
                metrics,
            ),
        ] {
            if let Some(port) = port.filter(|_| port == taken) {
                let message = format_args!("{other} is {port} too: the two must differ");
                self.conflict(key, message);
            }
        }
        if settings.kubernetes && settings.policies.is_some() {
            let message =
                "the policies of a Kubernetes cluster come from its API server: remove it";
            self.conflict("policies", message);
        }
        if settings.kubernetes && settings.docker != DockerChoice::Off {
            let message = "this is only for hosts without Kubernetes: remove it";
            self.conflict("docker", message);
        }
        if !settings.migrate_from.is_empty() {
            if !settings.is_pod_network() || settings.cni_dirs.is_none() {
                let message = "this is only for the pod network of a Kubernetes cluster: set \
                    --kubernetes and --cni-conf-dir, or remove it";
                self.conflict("migrate_from", message);
            } else if settings.is_range_open {
                // Only in Kubernetes.
                let message = "weft needs a range beside the old network: set WEFT_RANGE as \
                    kubectl weft migrate plan prints it";
                self.conflict("migrate_from", message);
            }
        }
        let is_direct = settings.datapath == Some(NextHop::Direct);
        for (key, is_set) in [
            ("network_policy", settings.network_policy),
            ("masquerade", settings.masquerade),
            ("masquerade_except", !settings.masquerade_except.is_empty()),
            ("egress_addresses", !settings.egress_addresses.is_empty()),
            (
                "pods_to_nodes",
                settings.pods_to_nodes == PodsToNodes::Overlay,
            ),
            ("route_table", settings.route_table.is_some()),
            ("datapath", is_direct),
            ("cni_conf_dir", settings.cni_dirs.is_some()),
        ] {
            if settings.is_second_network() && is_set {
                let message = "this is not for an additional network in Kubernetes (--kubernetes \
                    with --network): remove it";
                self.conflict(key, message);
            }
        }
        if !settings.kubernetes {
            for (key, set, message) in [
                (
                    "ipam_init",
                    settings.cluster_starts,
                    "this needs a Kubernetes cluster: set --kubernetes too",
                ),
                (
                    "password_secret",
                    settings.password_secret.is_some(),
                    "this needs a Kubernetes cluster: set --kubernetes, or use --password-file",
                ),
                (
                    "node_address",
                    settings.node_address.is_some(),
                    "this is only for nodes of a Kubernetes cluster: set --kubernetes, or remove \
                    it",
                ),
            ] {
                if set {
                    self.conflict(key, message);
                }
            }
        }
        if settings.ranges.has_ipv6() && settings.mtu.is_some_and(|mtu| mtu < IPV6_MIN_MTU) {
            let message = format_args!("IPv6 needs at least {IPV6_MIN_MTU}: use that, or auto");
            self.conflict("mtu", message);
        }
    }

    /// The effective settings, in the order of the table. Blank values are not set.
    fn file(&self) -> String {
        let mut out = String::new();
        for setting in table::settings() {
            let unset = match setting.form {
                Form::List => toml::Value::Array(Vec::new()),
                Form::Value | Form::Flag => "".into(),
            };
            let value = self.effective.get(setting.key).unwrap_or(&unset);
            out += &format!("{} = {value}\n", setting.key);
        }
        out
    }
}

/// Converts a text to a number if possible.
fn scalar(text: &str) -> toml::Value {
    match text.parse::<i64>() {
        Ok(number) if number.to_string() == text => number.into(),
        _ => text.into(),
    }
}
