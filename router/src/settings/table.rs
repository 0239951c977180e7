//! All settings. The flags and variables of `weft run`, its `--help`, the keys of the configuration
//! file and docs/settings.md are derived from this table.

/// Number of values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// One value.
    Value,
    /// Several values: a repeated flag, a text with commas, or a list in the file.
    List,
    /// `on` or `off`. The flag without a value means `on`.
    Flag,
}

/// A setting.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setting {
    /// Key in the file. The flag has `-` instead of `_`. The variable has the prefix `WEFT_` and is
    /// in upper case.
    pub(super) key: &'static str,
    /// Format of a value.
    pub(super) value: &'static str,
    /// Number of values.
    pub(super) form: Form,
    /// Default value. Text in brackets is an explanation, not a value.
    pub(super) default: &'static str,
    /// Description for `--help` and docs/settings.md.
    pub(super) help: &'static str,
    /// Page in `docs/` with the details.
    #[cfg_attr(
        not(test),
        expect(dead_code, reason = "only docs/settings.md shows it")
    )]
    pub(super) more: &'static str,
}

impl Setting {
    /// The flag, without its dashes.
    pub(super) fn flag(&self) -> String {
        self.key.replace('_', "-")
    }

    /// The environment variable.
    pub(super) fn variable(&self) -> String {
        format!("WEFT_{}", self.key.to_ascii_uppercase())
    }

    /// The default as shown to users, if there is one.
    pub(super) fn shown_default(&self) -> Option<&'static str> {
        let explained = self.default.strip_prefix('(');
        let shown = explained.map_or(self.default, |text| text.trim_end_matches(')'));
        (!shown.is_empty()).then_some(shown)
    }
}

/// All settings, by topic.
pub(super) const SECTIONS: &[(&str, &[Setting])] = &[
    ("Nodes", NODES),
    ("Addresses", ADDRESSES),
    ("Security", SECURITY),
    ("Packets", PACKETS),
    ("Speed", SPEED),
    ("This machine", MACHINE),
];

/// All settings.
pub(super) fn settings() -> impl Iterator<Item = &'static Setting> {
    SECTIONS.iter().flat_map(|(_, settings)| settings.iter())
}

/// The setting with this key, which may be written as a flag or a variable.
pub(super) fn find(key: &str) -> Option<&'static Setting> {
    let key = key.trim_start_matches('-').to_lowercase().replace('-', "_");
    let key = key.strip_prefix("weft_").unwrap_or(&key);
    settings().find(|setting| setting.key == key)
}

const fn one(
    key: &'static str,
    value: &'static str,
    default: &'static str,
    help: &'static str,
) -> Setting {
    Setting {
        key,
        value,
        form: Form::Value,
        default,
        help,
        more: "",
    }
}

const fn list(key: &'static str, value: &'static str, help: &'static str) -> Setting {
    Setting {
        form: Form::List,
        ..one(key, value, "", help)
    }
}

const fn switch(key: &'static str, default: &'static str, help: &'static str) -> Setting {
    one(key, "on|off", default, help)
}

const fn flag(key: &'static str, help: &'static str) -> Setting {
    Setting {
        form: Form::Flag,
        ..switch(key, "off", help)
    }
}

const fn see(more: &'static str, setting: Setting) -> Setting {
    Setting { more, ..setting }
}

const NODES: &[Setting] = &[
    one(
        "name",
        "NAME",
        "(the host name)",
        "this node's name, unique in the cluster",
    ),
    list(
        "peer",
        "HOST[:PORT]",
        "another node to connect to; one is enough, because the rest are discovered",
    ),
    flag("no_discovery", "connect only to the nodes in --peer"),
    flag(
        "roaming",
        "this host is often off, like a laptop: other nodes do not wait for it, and its absence \
         is no fault",
    ),
    list(
        "vtep",
        "HOST[:PORT]",
        "a VXLAN tunnel endpoint without a router, such as a Linux VXLAN device",
    ),
    one(
        "conn_limit",
        "NUMBER",
        "200",
        "limit on incoming control connections",
    ),
    flag(
        "kubernetes",
        "take the peers from Kubernetes, and free deleted Nodes' addresses; --name must be the \
         Node's",
    ),
    one(
        "node_address",
        "CIDR|INTERFACE",
        "(the InternalIP)",
        "which address of each Kubernetes Node to use: the one in this subnet, or in the network \
         of this interface",
    ),
];

const ADDRESSES: &[Setting] = &[
    Setting {
        default: "10.32.0.0/12",
        more: "dual-stack.md",
        ..list(
            "range",
            "CIDR",
            "the pods' addresses, the same on all nodes; for dual-stack, give an IPv4 and an IPv6 \
             range, or the word dual to add fd32::/48 to the default; in Kubernetes, the default \
             is the cluster's pod CIDR",
        )
    },
    one(
        "ipam_default_subnet",
        "CIDR",
        "(the range)",
        "the part of the range from which pods get addresses, unless the CNI configuration names \
         a subnet",
    ),
    one(
        "ipam_hold_down",
        "DURATION",
        "60s",
        "how long a released address is not reused",
    ),
    see(
        "ipam.md",
        one(
            "ipam_init",
            "seed=NAME,..|cluster",
            "(the first node; with --kubernetes, cluster)",
            "which node starts to allocate addresses in a new cluster: one of those after seed=, \
             or with cluster, one that Kubernetes elects",
        ),
    ),
];

const SECURITY: &[Setting] = &[
    see(
        "security.md#the-password",
        one(
            "password_file",
            "FILE",
            "(none)",
            "file with the password that a node needs to join; a second line holds another \
             accepted password during a rotation; instead of a file, you can set WEFT_PASSWORD",
        ),
    ),
    see(
        "security.md#the-password",
        flag(
            "allow_anyone",
            "let a new host start without a password, so that any machine can join; no effect \
             beside a password",
        ),
    ),
    see(
        "install.md#password",
        one(
            "password_secret",
            "NAME",
            "(none)",
            "Kubernetes Secret that holds the password; if it is empty, the first node generates one",
        ),
    ),
    see(
        "install.md#the-first-password-of-a-running-cluster",
        switch(
            "password_transition",
            "off",
            "also accept nodes without a password, while a running cluster gets its first one",
        ),
    ),
    see(
        "security.md#encryption-of-pods-frames",
        switch(
            "encryption",
            "(on with a password, off with that of --password-secret)",
            "whether pods' frames are encrypted between nodes; off is faster",
        ),
    ),
    list(
        "allow_identity",
        "FINGERPRINT",
        "accept only these nodes; weft status -v shows a node's fingerprint",
    ),
    see(
        "security.md#trusted-subnets",
        list(
            "trusted_subnets",
            "CIDR",
            "skip encryption towards nodes in these networks, if each of the two nodes trusts the \
             other's address",
        ),
    ),
    see(
        "links.md#private-and-public-addresses",
        switch(
            "public_failover",
            "off",
            "let unencrypted links move from a VPN or private address to a public one",
        ),
    ),
    one(
        "rekey_interval",
        "DURATION",
        "2m",
        "how long a session's keys are used, 1s to 2m",
    ),
    see(
        "network-policy.md",
        switch(
            "network_policy",
            "(on with --kubernetes, or with policies)",
            "enforce network policies on this node's pods",
        ),
    ),
    see(
        "network-policy.md#without-kubernetes",
        one(
            "policies",
            "DIR",
            "(/etc/weft/policies, if it exists)",
            "directory with network policies as YAML files, without Kubernetes; those of the admin \
             apply on all hosts",
        ),
    ),
    see(
        "network-policy.md#without-kubernetes",
        switch(
            "admin_policies",
            "(on, unless an update from 0.4.0 would change what applies)",
            "enforce the admin's policies besides this host's own; on the admin, off also keeps \
             its files to itself",
        ),
    ),
    see(
        "dns-policies.md#resolvers",
        list(
            "policy_resolvers",
            "ADDRESS",
            "DNS servers that policies by DNS name trust, instead of the cluster's and the node's",
        ),
    ),
    see(
        "network-policy.md#how-it-works",
        one(
            "policy_marks",
            "MASK",
            "0xffff0000",
            "bits of the conntrack mark (ct mark) that cache policy verdicts; 0 evaluates every packet",
        ),
    ),
    switch(
        "spoof_guard",
        "(on with --kubernetes, or with policies)",
        "drop pods' frames with a forged source MAC or IP address",
    ),
];

const PACKETS: &[Setting] = &[
    one(
        "mtu",
        "BYTES|auto",
        "auto",
        "the pods' MTU; auto takes the smallest MTU of the routes to other nodes, and subtracts \
         the encapsulation",
    ),
    one(
        "vxlan_port",
        "PORT",
        "6784",
        "UDP port of VXLAN, the same on all nodes; the kernel path uses this port plus 2; Linux \
         and flannel use 8472",
    ),
    one(
        "vni",
        "NUMBER",
        "1",
        "VXLAN network identifier, the same on all nodes",
    ),
    one(
        "sleeve_port",
        "PORT",
        "(as --control-port)",
        "UDP port of probes, and of encrypted and relayed frames",
    ),
    switch(
        "masquerade",
        "on",
        "source NAT to the node's address for packets that leave the range; enables forwarding for pods",
    ),
    see(
        "routing.md",
        list(
            "masquerade_except",
            "CIDR",
            "networks that have a route to the range, such as your LAN: they see pods' own \
             addresses, and can connect to pods",
        ),
    ),
    see(
        "egress-gateways.md",
        list(
            "egress_addresses",
            "CIDR",
            "source addresses that a Namespace may choose in its annotation weft/egress; a node \
             that has one becomes its gateway",
        ),
    ),
    see(
        "egress-gateways.md#from-pods-to-nodes",
        one(
            "pods_to_nodes",
            "auto|overlay|underlay",
            "auto",
            "how pods reach other nodes' own addresses; auto takes the overlay with \
             encryption, and to nodes behind NAT",
        ),
    ),
    one(
        "egress_marks",
        "MASK",
        "0xff000000",
        "bits of the packet mark (meta mark) that route pods' packets to gateways and nodes",
    ),
    see(
        "migrate.md",
        list(
            "migrate_from",
            "CIDR",
            "ranges of the pod network that weft replaces in a running cluster",
        ),
    ),
    see(
        "routing.md#bgp",
        one(
            "route_table",
            "NUMBER|off",
            "off",
            "routing table that lists this node's pod addresses, for BIRD or FRR to announce",
        ),
    ),
    one(
        "mac_age",
        "DURATION",
        "10m",
        "ageing time of learned MAC addresses",
    ),
];

const SPEED: &[Setting] = &[
    see(
        "links.md#the-kernel-path",
        one(
            "datapath",
            "auto|vxlan|direct|userspace",
            "auto",
            "how unencrypted packets cross nodes: by the kernel's VXLAN (auto, vxlan), by routes \
             without encapsulation (direct), or through the router (userspace)",
        ),
    ),
    see(
        "shortcut.md",
        one(
            "shortcut",
            "auto|on|off",
            "auto",
            "forward established connections in BPF, bypassing the bridge and netfilter; auto \
             does so unless another program's rule must see each packet",
        ),
    ),
    one(
        "queues",
        "NUMBER|auto",
        "auto",
        "threads that forward packets, each with a TAP queue; auto is one per CPU, up to 8; with \
         two or more, an extra thread serves light flows",
    ),
    switch(
        "offloads",
        "on",
        "use the kernel's segmentation offloads (GSO, GRO)",
    ),
    see(
        "performance.md#spinning",
        one(
            "spin",
            "off|auto|DURATION",
            "auto",
            "how long a forwarding thread busy-polls before it sleeps",
        ),
    ),
    see(
        "performance.md#the-workers-share",
        one(
            "worker_nice",
            "NUMBER|off",
            "-10",
            "nice value of the forwarding threads; off keeps the router's",
        ),
    ),
    switch("pin_workers", "off", "pin each forwarding thread to a CPU"),
];

const MACHINE: &[Setting] = &[
    see(
        "docker.md#several-networks",
        one(
            "network",
            "NAME",
            "weft",
            "the network's name; another name makes an additional network, with its own default \
             range, ports, interfaces and directories; with --kubernetes, that has no \
             masquerading, policies or spoof guard",
        ),
    ),
    see(
        "docker.md",
        one(
            "docker",
            "auto|off|SOCKET",
            "(auto; with --kubernetes, off)",
            "create the network in Docker: whenever Docker runs (auto), never (off), or in the \
             Docker at this socket",
        ),
    ),
    one(
        "control_port",
        "PORT",
        "6783",
        "TCP port where other nodes connect",
    ),
    one(
        "listen",
        "ADDRESS",
        "all",
        "address where other nodes connect",
    ),
    one(
        "metrics_address",
        "ADDRESS:PORT|local|off",
        "(local; with --kubernetes, [::]:6782)",
        "address of /metrics (Prometheus), /healthz and /readyz; [::] includes IPv4; local is \
         port 6782 on loopback and the bridge",
    ),
    flag(
        "metrics_all_peers",
        "export the metrics of each link, even with more than 100 peers",
    ),
    see(
        "observe.md#muting",
        list(
            "mute",
            "NAME[:PORT]",
            "do not count failed connections from or to these workloads or addresses against \
             health",
        ),
    ),
    one(
        "health_address",
        "ADDRESS:PORT|off",
        "127.0.0.1:6785",
        "address of /healthz and /readyz for local probes",
    ),
    see(
        "sizing.md",
        switch(
            "raise_neighbour_limits",
            "on",
            "enlarge the machine's neighbour tables as the cluster grows",
        ),
    ),
    one("bridge", "NAME", "weft", "bridge that the pods join"),
    one(
        "tap",
        "NAME",
        "weft-tap",
        "TAP device, the router's port on the bridge",
    ),
    one(
        "socket",
        "PATH",
        "/run/weft/weft.sock",
        "API socket for weft status and weft-cni",
    ),
    one(
        "state_dir",
        "DIR",
        "/var/lib/weft",
        "directory for identity, addresses and keys",
    ),
    one(
        "cni_bin_dir",
        "DIR",
        "(none)",
        "directory in which the router installs the CNI plugin, such as /opt/cni/bin",
    ),
    one(
        "cni_conf_dir",
        "DIR",
        "(none)",
        "directory in which the router installs the CNI configuration, such as /etc/cni/net.d",
    ),
    one(
        "log_level",
        "LEVEL",
        "info",
        "error, warn, info, debug, trace, or directives such as mesh=debug,info",
    ),
];
