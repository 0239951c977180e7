//! Generated settings, and all tables that a router makes of them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use control::{AttachmentRef, PublishedPorts, Ranges};
use hostnet::kernel::Feature;
use hostnet::nft::Table;
use ipnet::IpNet;
use mesh::SplitMix64;
use policy::Cluster;
use router::dns::rules::{HostAskers, NameRules, SandboxRules, name_hashes};
use router::policies::rules::{Enforced, Generation, PolicyRules, Watch};
use router::rules::IpFamily;
use router::rules::capture::CapturedPackets;
use router::rules::egress::{self, EgressRules, Exit, Steered};
use router::rules::{
    ContainerRules, DockerShare, Edge, ForPods, OuterInterfaces, PeerRoutes, PodInterface,
    RuleSettings, SwitchedPeers,
};
use wire::{Mac, PeerId};

use crate::cases::Case;

const BRIDGES: [&str; 4] = ["weft", "weft-shop", "br0.1", "br+{1}"];
const RANGES: [&str; 5] = [
    "10.32.0.0/12",
    "10.56.0.0/16",
    "fd00:77::/64",
    "dual",
    "172.30.0.0/21,fd00:1:2:3::/64",
];
const ROUTED: [&str; 5] = [
    "192.0.2.0/24",
    "10.0.0.0/8",
    "0.0.0.0/0",
    "203.0.113.7/32",
    "2001:db8::/33",
];
const MARKS: [u32; 6] = [0xffff_0000, 0, 0xff00_0000, 0xff, 0x0003_fc00, u32::MAX];
const POLICIES: [&str; 4] = [
    "{podSelector: {}, policyTypes: [Ingress, Egress]}",
    "{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [203.0.113.0/24]}}]}]}",
    "{podSelector: {}, egress: [{to: [{ipBlock: {cidr: '2001:db8::/48'}}], ports: [{protocol: UDP}]}]}",
    "{podSelector: {}, ingress: [{ports: [{port: 70, endPort: 80}, {port: 81}, {port: 65535, protocol: SCTP}]}]}",
];

/// One choice of all settings.
pub(crate) struct Sample {
    random: SplitMix64,
    bridge: &'static str,
}

impl Sample {
    pub(crate) fn new(seed: u64) -> Self {
        let mut sample = Self {
            random: SplitMix64::new(seed),
            bridge: "",
        };
        sample.bridge = sample.pick(&BRIDGES);
        sample
    }

    /// Other settings for the same bridge.
    pub(crate) fn changed(mut self) -> Self {
        self.random = SplitMix64::new(self.random.next_u64());
        self
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.random.below(bound as u64)).unwrap()
    }

    fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.below(values.len())].clone()
    }

    fn flag(&mut self) -> bool {
        self.pick(&[false, true])
    }

    pub(crate) fn some<T, C: FromIterator<T>>(&mut self, values: impl IntoIterator<Item = T>) -> C {
        values.into_iter().filter(|_| self.flag()).collect()
    }

    pub(crate) fn tables(mut self, cases: &[Case]) -> Vec<Table> {
        let ranges: Ranges = self.pick(&RANGES).parse().unwrap();
        let port = self.pick(&[6783, 18383]);
        let settings = RuleSettings {
            bridge: self.bridge.to_owned(),
            bridge_mac: Mac([2, 0, 0, 0, 0, 1]),
            tap: "weft-tap".to_owned(),
            ranges,
            seals: self.flag(),
            trusts_subnets: self.flag(),
            control_port: port,
            vxlan_port: port + 1,
            vni: wire::Vni::DEFAULT,
            sleeve_port: port,
            masquerade: self.flag(),
            spoof_guard: self.flag(),
            edge: match self.pick(&[0, 1, 2]) {
                0 => Edge::Closed,
                1 => Edge::default(),
                _ => Edge::Routed(self.some(ROUTED.map(|network| network.parse().unwrap()))),
            },
            fixed: ipam::fixed_subnet(ranges.ring()),
        };
        let pods: Vec<_> = (0..self.pick(&[0, 1, 5]))
            .map(|number| self.pod(ranges, number))
            .collect();
        let own = DockerShare::Addresses(block(ranges.ring(), 0));
        let containers = ContainerRules {
            docker: match ranges.ring() {
                IpNet::V4(_) => self.pick(&[DockerShare::NoNetwork, DockerShare::Lost, own]),
                IpNet::V6(_) => DockerShare::NoNetwork,
            },
            is_used: self.flag(),
            is_gated: self.flag() && ranges.ring().addr().is_ipv4(),
        };
        let (outer, routes) = (self.outer(ranges), self.routes(ranges));
        let basic = settings.tables(pods.iter(), &outer, &routes, containers, self.flag());
        let names = self.names(ranges, port + 2);
        let refusals = router::rules::refusals::tables(self.bridge, 6801, true);
        [&basic[..], &[names], &refusals, &self.policies(cases, pods)].concat()
    }

    fn pod(&mut self, ranges: Ranges, number: usize) -> PodInterface {
        let attachment = AttachmentRef::new(format!("c{number}"), "eth0");
        let address = |range| block(range, 0).hosts().nth(number + 2).unwrap().into();
        let addresses: Vec<IpNet> = ranges.networks().map(address).collect();
        let mut pod = PodInterface::new(&attachment, attachment.mac(), &addresses);
        if self.flag() {
            pod.veth = format!("veth{number:07x}");
        }
        let addresses = ["0.0.0.0", "127.0.0.1", "192.0.2.1", "2001:db8::1"];
        let addresses = addresses.map(|address| address.parse().ok());
        for _ in 0..self.pick(&[0, 3]) {
            let address = self.pick(&addresses);
            pod.ports.push(PublishedPorts {
                protocol: self.pick(&[6, 17, 132]),
                address: address.filter(|_| self.flag()),
                host: self.pick(&[80, 8080, 65535]),
                container: 80,
                count: self.pick(&[1, 3]),
            });
        }
        pod
    }

    fn outer(&mut self, ranges: Ranges) -> OuterInterfaces {
        let names = ["eth0", "eth0.100", "docker0", "fifteen-letters"].map(str::to_owned);
        let for_pods = ForPods {
            interfaces: self.some(names.clone()),
            bridges: self.some(names),
        };
        let networks = ranges.networks();
        OuterInterfaces {
            for_pods: self.some(networks.map(|range| (range, for_pods.clone()))),
            lacks_bridge_netfilter: self.pick(&[false, true]),
            tunnels: self
                .pick(&[false, true])
                .then(|| self.some(["wg0".to_owned()])),
            no_networks: self.some(["weft0".to_owned()]),
        }
    }

    fn routes(&mut self, ranges: Ranges) -> PeerRoutes {
        let of_peers = |range| (1..5).map(move |number| block(range, number));
        let networks: BTreeSet<_> = self.some(ranges.networks().flat_map(of_peers));
        let vteps = ["192.0.2.2", "2001:db8::2"].map(|vtep| vtep.parse().unwrap());
        PeerRoutes {
            nodes: self.some(["192.0.2.1", "2001:db8::1"].map(|node| node.parse().unwrap())),
            old_ranges: self.some(["10.0.0.0/9", "fd99::/56"].map(|old| old.parse().unwrap())),
            egress: self.egress(ranges),
            selected: self.some(networks.clone()),
            networks,
            own: ranges.networks().map(|range| block(range, 0)).collect(),
            neighbours: self.some([("eth0".to_owned(), Mac([2, 0, 0, 0, 0, 9]))]),
            switched: SwitchedPeers {
                admitted: self.some(vteps),
                used: self.some(vteps.map(|vtep| (vtep, PeerId([1, 2, 3, 4, 5, 6, 7, 0xf8])))),
            },
        }
    }

    fn egress(&mut self, ranges: Ranges) -> EgressRules {
        let addresses = ["192.0.2.9", "2001:db8::9"].map(|one| one.parse().unwrap());
        let mut steered = Vec::new();
        for (mark, range) in (egress::FIRST_EXIT..).zip(ranges.networks()) {
            let family = IpFamily::from(range);
            let own = addresses[family as usize];
            for exit in [Exit::Closed, Exit::Gateway(mark + 2), Exit::Here(mark, own)] {
                steered.push(Steered {
                    family,
                    pods: Arc::new(self.some([block(range, 0).addr()])),
                    destinations: self.some(ROUTED.map(|network| network.parse().unwrap())),
                    exit,
                });
            }
        }
        EgressRules {
            marks: self.pick(&[0xff00_0000, 0x00ff_0000]),
            is_strict: self.flag(),
            nodes: Arc::new(self.some(addresses)),
            over_overlay: Arc::new(self.some(addresses)),
            steered: self.some(steered),
        }
    }

    fn names(&mut self, ranges: Ranges, port: u16) -> Table {
        // A control group that exists, and one that does not.
        let root = std::fs::metadata("/sys/fs/cgroup").map_or(1, |root| root.ino());
        let groups = [root, 0x1_0000_1234].map(HostAskers::ControlGroup);
        let servers = ranges.networks().map(|range| range.addr());
        let servers = servers.chain([[127, 0, 0, 2].into()]);
        let rules = NameRules {
            bridge: self.bridge.to_owned(),
            ranges,
            domain: self.pick(&["weft.internal", "shop.weft.internal"]).into(),
            port,
            askers: self.pick(&[HostAskers::Nobody, HostAskers::All, groups[0], groups[1]]),
            servers: self.some(servers.flat_map(|one| [(one, false), (one, true)])),
            members: self.some(["172.17.0.2", "fd00:17::2"].map(|one| one.parse().unwrap())),
        };
        let names: Vec<_> = self.some(["db", "shop-api-1", "a-name-of-more-than-sixteen-letters"]);
        let hashes = names.into_iter().flat_map(name_hashes);
        if self.below(4) > 0 {
            return rules.table(hashes);
        }
        let NameRules { bridge, domain, .. } = rules;
        SandboxRules {
            bridge,
            domain,
            udp: port,
            tcp: port + 1,
            takes_all: false,
        }
        .table(hashes)
    }

    /// The policies of a public case and some more, for these pods and those of the case.
    fn policies(&mut self, cases: &[Case], pods: Vec<PodInterface>) -> [Table; 2] {
        let mut cluster: Cluster = cases[self.below(cases.len())].cluster.clone();
        for (pod, own) in cluster.pods.iter_mut().zip(&pods) {
            let pod = Arc::make_mut(pod);
            (pod.node, pod.addresses) = ("here".into(), own.addresses.clone());
        }
        let namespace = cluster.pods[0].namespace.clone();
        let specs: Vec<_> = self.some(POLICIES.into_iter().enumerate());
        for (number, spec) in specs {
            let yaml = format!(
                "{{metadata: {{name: p{number}, namespace: '{namespace}'}}, spec: {spec}}}"
            );
            let policy = serde_json::from_value(policy::documents(&yaml).unwrap().remove(0));
            cluster.network_policies.push(policy.unwrap());
        }
        let rules = PolicyRules {
            bridge: self.bridge.to_owned(),
            marks: self.pick(&MARKS),
            log_group: 6784,
            crossing: self.some(["10.32.0.0/12", "fd32::/48"].map(|range| range.parse().unwrap())),
        };
        let enforced = Enforced {
            verdicts: cluster.compile("here"),
            audited: self.some(pods.iter().flat_map(|pod| pod.addresses.clone())),
            watch: self.flag().then(|| Watch {
                group: 6841,
                resolvers: self.some(["10.96.0.10", "fd01::a"].map(|one| one.parse().unwrap())),
                pods: self.some(pods.iter().flat_map(|pod| pod.addresses.clone())),
                has_node: self.flag(),
                held: (!Feature::Queue.is_missing().unwrap()).then(Default::default),
            }),
            docker_group: self.flag().then_some(4711),
            pods,
            ..Enforced::default()
        };
        rules.tables(&enforced, Generation(self.pick(&[1, 2, 255])))
    }

    pub(crate) fn captured(mut self) -> CapturedPackets {
        let [v4, v6] = ["10.32.0.2", "fd00::2"].map(|own| own.parse::<IpAddr>().unwrap());
        let addresses = self.pick(&[vec![v4], vec![v6], vec![v4, v6]]);
        CapturedPackets {
            interfaces: self.some(["vw0123456789a".to_owned()]),
            port: self.flag().then_some(53),
            host: self.flag().then(|| self.pick(&addresses)),
            addresses: addresses.into_iter().collect(),
        }
    }
}

/// The block of 256 addresses with this number.
fn block(range: IpNet, number: usize) -> IpNet {
    let blocks = range.subnets(range.max_prefix_len() - 8);
    blocks.unwrap().nth(number).unwrap()
}
