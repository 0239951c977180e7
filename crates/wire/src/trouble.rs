//! Troubles: what keeps a node from serving its pods, or soon may. This is the only list of them.
//!
//! `weft status`, the metrics and docs/conditions.md show them as conditions.

macro_rules! troubles {
    ($($variant:ident, $name:literal, $harm:literal, $meaning:literal;)*) => {
        /// A kind of trouble.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Trouble { $(#[doc = $meaning] $variant,)* }

        impl Trouble {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name in status and metrics. It is stable.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// What pods cannot do, in a few words. `None` if they are not affected.
            pub const fn harm(self) -> Option<&'static str> {
                let harm = match self { $(Self::$variant => $harm,)* };
                if harm.is_empty() { None } else { Some(harm) }
            }

            /// The meaning, and what to do besides what the condition's message says. Markdown.
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$variant => $meaning,)* }
            }
        }
    };
}

impl Trouble {
    /// The kind with this name. A router of another version may have others.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|one| one.name() == name)
    }

    /// Whether it concerns the address pool.
    pub fn is_of_pool(self) -> bool {
        self.name().starts_with("ipam_")
    }
}

// Each row: variant, name, harm to pods or "", meaning.
troubles! {
    KubernetesApi, "kubernetes_api", "",
        "requests to the API server have failed for 30 s, so new and deleted Nodes go unnoticed. In a new cluster, the router may be waiting for kube-proxy";
    PacketRules, "packet_rules", "pods cannot reach the outside",
        "the kernel refuses the nftables rules for masquerading and the spoof guard";
    KernelFeature, "kernel_feature", "",
        "the kernel lacks a feature, so a function of weft is off. See [the list of features](kernel.md)";
    HostDisplaced, "host_displaced", "",
        "weft hides or replaces something that this machine uses, such as a name server inside the range, a route or a port";
    ForwardingBlocked, "forwarding_blocked", "the host's firewall blocks pods",
        "a host firewall drops pods' packets";
    InputBlocked, "input_blocked", "",
        "a host firewall drops pods' packets to their own node, such as DNS queries";
    ForwardingOff, "forwarding_off", "this machine does not forward packets of pods",
        "IP forwarding is off, and the router cannot turn it on";
    BridgeLost, "bridge_lost", "pods are cut off from the bridge",
        "another program has changed or removed the bridge, and the router cannot restore it";
    PortLost, "port_lost", "a pod is cut off from the bridge",
        "another program has changed a pod's bridge port, and the router cannot restore it";
    RouteTaken, "route_taken", "this node and its pods do not reach each other",
        "another program, such as a VPN client, routes the range away from the bridge";
    RouteTable, "route_table", "other networks may not reach pods",
        "the kernel refuses a route in `--route-table`";
    AddressAnnotation, "address_annotation", "",
        "a pod's address contradicts its own or its Namespace's annotations. Recreate it";
    PodsCutOff, "pods_cut_off", "pods of this node are cut off",
        "health checks fail between this node and its pods, or among its pods";
    OutsideCutOff, "outside_cut_off", "pods cannot reach other machines",
        "health checks from this node's pods to machines outside the overlay fail";
    EgressStopped, "egress_stopped", "pods of a Namespace cannot reach the outside",
        "a Namespace's annotation `weft/egress` is invalid, or none of its gateways works. Run `weft status egress`";
    EgressRoutes, "egress_routes", "pods cannot reach their gateways or other nodes",
        "the kernel refuses the routes or routing rules of `weft/egress` or `--pods-to-nodes`";
    NodeCutOff, "node_cut_off", "pods of another node cannot be reached",
        "health checks to a peer fail, although its link is up";
    PathMtu, "path_mtu", "",
        "the network to a peer cannot carry full-size packets. Raise its MTU, or lower `WEFT_MTU` on all nodes";
    PodUnknown, "pod_unknown", "a pod is isolated",
        "a pod's record in the state directory is lost, so policies isolate the pod. Recreate it";
    BridgeNetfilter, "bridge_netfilter", "pods cannot use Services",
        "the kernel module `br_netfilter` is missing. Services between pods fail, and pods that a policy selects are cut off";
    ConntrackNearlyFull, "conntrack_nearly_full", "",
        "the conntrack table is 90 % full. Find the pod that fills it, or raise the limit, also in kube-proxy's `conntrack.maxPerCore`";
    ConntrackFull, "conntrack_full", "some new connections fail",
        "the conntrack table is full. See `conntrack_nearly_full`";
    ConntrackClashes, "conntrack_clashes", "",
        "conntrack has room, but keeps dropping new connections, as when source NAT gives two of them one port (`insert_failed` in `conntrack -S`)";
    BridgeNearlyFull, "bridge_nearly_full", "",
        "90 % of the bridge's ports are in use";
    BridgeFull, "bridge_full", "new pods cannot start",
        "the bridge has no free port";
    NeighboursNearlyFull, "neighbours_nearly_full", "",
        "the neighbour table is nearly full, or too small for the cluster, and the router has not enlarged it";
    NeighboursFull, "neighbours_full", "some packets are lost",
        "the neighbour table has refused entries, so packets were lost";
    IpamBlocks, "ipam_blocks", "",
        "90 % of the range's blocks are taken";
    PoliciesNotEnforced, "policies_not_enforced", "network policies are not enforced",
        "the kernel refuses the rules of network policies, or lacks a feature that they need. The last rules stay, and new pods cannot start";
    PoliciesUnreadable, "policies_unreadable", "network policies cannot be read",
        "RBAC hides policies, namespaces or pods. Apply `deploy/weft.yaml` again";
    PoliciesWaiting, "policies_waiting", "new containers wait for their policies",
        "containers are kept from the network, because the router has not read or cannot enforce their policies. The message says why";
    PoliciesWithoutLabels, "policies_without_labels", "new pods are isolated",
        "new pods are isolated until the API server delivers their labels";
    PoliciesUnguarded, "policies_unguarded", "",
        "pods can evade policies with forged addresses, or would be open if another program deleted the rules. The message has the remedy";
    PolicyRecordsFull, "policy_records_full", "",
        "pods with policies have so many connections that some would not survive a flush of conntrack";
    PolicyProblem, "policy_problem", "",
        "a policy does not apply as written. The message says which part";
    PolicyTooLarge, "policy_too_large", "a network policy is too large to be enforced",
        "a policy has too many address blocks or ports, so it allows nothing";
    PolicyLookups, "policy_lookups", "pods cannot reach the DNS names that policies allow",
        "policies by DNS name deny too much: the router cannot read DNS answers, knows no resolver, or has no room for a pod's answers";
    PolicyFiles, "policy_files", "some network policies cannot be read",
        "a file in `--policies` is invalid, unreadable or misnamed";
    PoliciesDiffer, "policies_differ", "",
        "this host does not enforce the admin's policies as they are, or ignores files of its own. The message has the remedy";
    PodsNotAnnounced, "pods_not_announced", "",
        "this node has too many pods or labels to announce, so its peers' policies do not know some pods";
    ForwardingUnclear, "forwarding_unclear", "",
        "a host firewall may drop pods' packets: the router cannot read its rules, or cannot add an exception";
    RangeInUse, "range_in_use", "pods cannot reach another network of this machine",
        "the range overlaps another network, a node's address or the Service range";
    ClusterCidr, "cluster_cidr", "",
        "kube-proxy's `clusterCIDR` is not weft's range, so Services hide clients' addresses from policies";
    Ipv6Missing, "ipv6_missing", "pods get no IPv6 addresses",
        "the range is dual-stack, but the kernel has no IPv6";
    Ipv6Range, "ipv6_range", "some pods do not reach each other over IPv6",
        "a peer or a local pod has another IPv6 range";
    Ipv6Mtu, "ipv6_mtu", "some pods lose large packets",
        "some pods have an MTU below IPv6's 1280. Recreate them";
    CniInstall, "cni_install", "the CNI plugin cannot be installed",
        "a CNI directory is full, read-only or hangs, or another network's configuration sorts first. If the plugin was removed, restart the router's pod";
    CniChain, "cni_chain", "new pods cannot start",
        "a plugin in `10-weft.conflist` is missing or incompatible. Install, symlink or update it, or remove its entry";
    PodsStranded, "pods_stranded", "pods have lost their former network",
        "running pods have addresses of a network that is gone. Recreate them";
    Migration, "migration", "",
        "a migration from another pod network is stuck, or pods use another network outside of a migration";
    HostPorts, "host_ports", "a pod's hostPort does not work",
        "a pod's port cannot be published";
    DockerNetwork, "docker_network", "Docker's containers cannot use the network",
        "Docker refuses weft's network. `--docker off` leaves Docker alone";
    DockerApi, "docker_api", "",
        "Docker does not answer, so new containers lack names and policies";
    DockerOutdated, "docker_outdated", "",
        "Docker's network has another MTU than weft, was not created by weft, or needs `weft protect-docker`";
    DockerFull, "docker_full", "",
        "Docker has no free address on this host";
    DockerAddress, "docker_address", "a container is cut off",
        "a container has lost its interface, or has an address that it may not use";
    Names, "names", "containers do not find each other by name",
        "the router cannot answer DNS queries: another program has its port, or the kernel refuses its rules";
    NameAmbiguous, "name_ambiguous", "",
        "a lookup has failed because several Compose projects have the name";
    NamesInexact, "names_inexact", "",
        "the router cannot serve DNS inside Docker's containers, so only unique names are reliable";
    ContainerTwice, "container_twice", "",
        "a Compose container runs on two hosts, often because of `depends_on`";
    MtuTooLarge, "mtu_too_large", "",
        "the pod MTU does not fit the underlay. With `WEFT_MTU` set, the node is not ready";
    MtuMismatch, "mtu_mismatch", "",
        "a peer has another pod MTU, which prevents the kernel path";
    PodMtu, "pod_mtu", "some pods lose large packets",
        "the MTU of new pods has changed, and older pods still have the former one. Recreate them";
    TunnelOffload, "tunnel_offload", "",
        "the network card does not complete checksums inside VXLAN, so the router carries the traffic. Run the `ethtool` command in the message";
    SettingsInvalid, "settings_invalid", "",
        "the settings are invalid. The router runs with its last valid ones, and is not ready";
    IpamDisk, "ipam_disk", "addresses cannot be saved to disk",
        "no address is allocated or released until the disk works again";
    StateFull, "state_full", "",
        "the state directory cannot be written, so new pods may not start";
    StateDamaged, "state_damaged", "",
        "the router has set a damaged state file aside";
    RouterCrashed, "router_crashed", "",
        "the router crashed in the last ten minutes. Please report it";
    NodeAddress, "node_address", "other nodes do not find this one",
        "this Node, or every other one, has no address in the network that `WEFT_NODE_ADDRESS` selects";
    NodeInterface, "node_interface", "",
        "the interface in `WEFT_NODE_ADDRESS` has no address, so another network is used";
    StateLost, "state_lost", "",
        "the state directory is gone. Make it writable before the router restarts";
    IpamForeign, "ipam_foreign", "pods have addresses outside this node's range",
        "pods have addresses from another `--range` or `--name`. Recreate them";
    Left, "left", "this node has left the network",
        "`weft leave` was run here. `weft connect ADDRESS` rejoins";
    IpamEstranged, "ipam_estranged", "",
        "another node now owns a pod's address. Recreate the pod when convenient";
    IpamDouble, "ipam_double", "two pods have the same address",
        "two pods share an address. Delete one";
    IpamUnconfirmed, "ipam_unconfirmed", "",
        "a removed node's addresses stay unused until the other nodes confirm the removal. Start those nodes, or remove them too";
    IpamRange, "ipam_range", "",
        "nodes differ in `--range`";
    IpamRefused, "ipam_refused", "",
        "a peer sent invalid IPAM state, or too many node names";
    OtherPassword, "other_password", "",
        "a node has another password, or none";
    NotAllowed, "not_allowed", "",
        "one node's `--allow-identity` or member list excludes the other, or the two disagree about the admin";
    NotMember, "not_member", "this host is not a member",
        "this host was removed or restored, or has joined with a replaced token. Join with a new one";
    OtherNetwork, "other_network", "",
        "nodes differ in `--vni`";
    OtherVersion, "other_version", "",
        "nodes differ in protocol version. Update the older one";
    NotEncrypted, "not_encrypted", "pods' frames are not encrypted",
        "`--encryption` is on, but the cluster has no password";
    PasswordMissing, "password_missing", "",
        "the password is unavailable, so the node uses its stored key or waits";
    PasswordComment, "password_comment", "",
        "a password looks like a placeholder or has a mistake of copying, so others may guess or lack it";
    PasswordSecret, "password_secret", "",
        "new nodes cannot read the Secret `weft-password`. Apply `deploy/weft.yaml` again";
    PasswordRefused, "password_refused", "other nodes refuse this node's password",
        "no peer accepts this node's password. Give it theirs, or run `weft join` with a new token. It keeps its addresses, so do not run `weft rmpeer`";
    NetworkOpen, "network_open", "",
        "this additional network has no password, although the host has one";
    PasswordTransition, "password_transition", "",
        "`--password-transition` is on, so anyone can join and frames are unencrypted";
    NameInUse, "name_in_use", "another node has this node's name",
        "this node's name is taken, so it gets no addresses. Change `--name`";
    DuplicateName, "duplicate_name", "two nodes have the same name",
        "two nodes share a name. Give one another `--name`";
    DuplicateIdentity, "duplicate_identity", "two nodes have the same identity",
        "one node is a copy of another, so at most one allocates addresses. On the copy, stop weft and delete its state directory";
}
