use fastpath::Port;
use mesh::links::Quality;

use super::*;

/// One peer is up, one is down, and there is a VTEP.
pub(crate) fn status() -> Status {
    let id = PeerId([0xab; 8]);
    let node = NodeStatus {
        name: "node-1".parse().unwrap(),
        id: PeerId([1; 8]),
        fingerprint: "01".repeat(32),
        started_unix: 1_000_000,
        late_ms: None,
        underlay: vec!["192.0.2.1:6784".parse().unwrap()],
        control: Some("[::]:6783".parse().unwrap()),
        left: false,
        discovery: true,
        roaming: false,
        started_pod: None,
        connections: 1,
        conn_limit: 200,
        pods: 1,
        policies: Some(3),
        policy_files: None,
        socket: "/run/weft/weft.sock".to_owned(),
        state_dir: "/var/lib/weft".to_owned(),
    };
    let overlay = OverlayStatus {
        bridge: "weft".to_owned(),
        bridge_mac: wire::Mac([2, 0, 0, 0, 0, 1]),
        bridge_addresses: vec!["10.32.0.1/12".parse().unwrap()],
        tap: "weft-tap".to_owned(),
        queues: 2,
        mtu: 1450,
        underlay_mtu: 1500,
        vni: 1,
        vxlan_port: 6784,
        sleeve_port: 6783,
        offloads: vec!["tso".to_owned(), "udp-gso".to_owned()],
        password_required: false,
        encrypted: false,
        encrypts_public: false,
        trusted_subnets: Vec::new(),
        shortcut: None,
    };
    let view = |n: u8, name: &str, state, reason: Option<&str>| PeerView {
        name: name.parse().unwrap(),
        id: PeerId([n; 8]),
        endpoint: Some(([192, 0, 2, n], 6784).into()),
        control: Some(([192, 0, 2, n], 6783).into()),
        connected: state == mesh::PeerState::Up,
        hops: (state == mesh::PeerState::Up).then_some(1),
        via: None,
        state,
        reason: reason.map(str::to_owned),
        since: Duration::from_secs(75),
        mtu: Some(1450),
        kernel_port: 0,
        roaming: false,
        rtt: (state == mesh::PeerState::Up).then_some(Duration::from_micros(312)),
        version: Some("0.1.0".to_owned()),
    };
    let peers = [
        view(0xab, "node-2", mesh::PeerState::Up, None),
        view(
            0xac,
            "node-3",
            mesh::PeerState::Down,
            Some("no answer for 60 s"),
        ),
    ];
    let vtep = ("192.0.2.7:8472".to_owned(), "192.0.2.7:8472".parse().ok());
    let link_table = LinkTable::new(1500, 6784, [], [vtep], Duration::ZERO);
    let endpoint = ([192, 0, 2, 0xab], 6784).into();
    let peer_link = Link::vxlan(Some(id), endpoint, 1450);
    let totals = LinkTotals {
        tx_frames: 10,
        tx_bytes: 1000,
        rx_frames: 8,
        rx_bytes: 900,
        ..LinkTotals::default()
    };
    let mut links = vec![(peer_link, totals)];
    links.extend(
        link_table
            .links()
            .into_iter()
            .map(|link| (link, LinkTotals::default())),
    );
    let seen = |n: u8, port, age| MacEntry {
        mac: wire::Mac([2, 0, 0, 0, 0, n]),
        port,
        age,
    };
    let macs = [
        (seen(7, Port::Local, 3), None),
        (seen(9, Port::Link(0), 1), Some(LinkKey::Peer(id))),
    ];
    let ipam = IpamStatus {
        range: "10.32.0.0/12".parse().unwrap(),
        ready: true,
        reason: None,
        condition: None,
        block: None,
        docker: None,
        blocks: Vec::new(),
        owned: vec![control::OwnedRange {
            range: "10.32.0.0-10.39.255.255".to_owned(),
            size: 524_288,
        }],
        used: 2,
        free: 524_286,
        allocations: vec![],
        peers: Vec::new(),
        seeds: Vec::new(),
        unconfirmed: 0,
        waiting: Vec::new(),
        blocked: Vec::new(),
        owned_elsewhere: Vec::new(),
        pending: 0,
        gossip_messages: 0,
        gossip_bytes: 0,
        conditions: Vec::new(),
        ipv6_network: None,
    };
    let counters = [
        ("asked_all", 1),
        ("asked_owner", 5),
        ("drop_no_peer", 3),
        ("drop_too_big", 0),
        ("flooded", 7),
        ("multicast_selected", 3),
        ("tap_rx_frames", 21),
    ];
    let quality = |mtu| Quality {
        rtt: Some(Duration::from_micros(312)),
        delay: None,
        steady_loss: None,
        queued: None,
        loss: Some(0),
        mtu: Some(mtu),
    };
    let path = |n: u8, encapsulation, port: u16, good: Option<u16>| PathView {
        encapsulation,
        relay: None,
        chosen: good.is_some() && port == 6784,
        plain: None,
        endpoint: Some(([192, 0, 2, n], port).into()),
        state: good.map_or(LinkState::Down, |_| LinkState::Up),
        reason: good.is_none().then(|| format!("no reply on UDP {port}")),
        unanswered: good.is_none(),
        since: Duration::from_secs(75),
        quality: good.map_or_else(Quality::default, quality),
    };
    let link = |n: u8, name: &str, up: bool, reason: Option<&str>| LinkView {
        id: PeerId([n; 8]),
        name: name.parse().unwrap(),
        hops: up.then_some(1),
        state: if up { LinkState::Up } else { LinkState::Down },
        reason: reason.map(str::to_owned),
        since: Duration::from_secs(75),
        quality: if up {
            quality(1450)
        } else {
            Quality::default()
        },
        paths: vec![
            path(n, Encapsulation::Vxlan, 6784, up.then_some(1450)),
            path(n, Encapsulation::Sleeve, 6783, up.then_some(1438)),
        ],
    };
    let link_views = [
        link(0xab, "node-2", true, None),
        link(0xac, "node-3", false, Some("no reply on UDP 6784 and 6783")),
    ];
    let targets = [TargetView {
        target: "192.0.2.171:6783".parse().unwrap(),
        state: TargetState::Peer(id),
        peer: Some(id),
        reason: None,
        retry_in: None,
    }];
    let named = targets.iter().map(|view| view.target.clone());
    let named = Targets::new(named.collect(), node::TargetChanges::default());
    let status = assemble(Reports {
        migration: None,
        node,
        overlay,
        peers: &peers,
        targets: &targets,
        named: &named,
        link_views: &link_views,
        link_table: &link_table,
        links: &links,
        gone_links: &BTreeMap::new(),
        denials: Vec::new(),
        connections: control::ConnectionCounts {
            outcomes: [("refused".to_owned(), 3)].into(),
            problems: vec![
                serde_json::from_value(serde_json::json!({
                    "health": "attention", "kind": "failing", "server": "shop/db:5432",
                    "failed_percent": 30, "text": "", "detail": "",
                }))
                .unwrap(),
            ],
        },
        inventory: &crate::inventory::tests::two_nodes(),
        kernel_paths: &kernel_path::Report::default(),
        ranges: "10.32.0.0/12".parse().unwrap(),
        sessions: Vec::new(),
        macs: &macs,
        not_ready: Vec::new(),
        ipam,
        tracked: Some(TrackedConnections {
            used: 1200,
            limit: 262_144,
        }),
        pods: Vec::new(),
        counters: counters
            .map(|(name, value)| (name.to_owned(), value))
            .into(),
        conditions: vec![Condition {
            name: "duplicate_name".to_owned(),
            subject: "node-1".to_owned(),
            message: "192.0.2.9 is called node-1 too: rename one of them".to_owned(),
            reason: String::new(),
            since: 1_000_030,
        }],
        now: Duration::from_secs(90),
    });
    Status {
        version: "0.1.0".to_owned(),
        ..status
    }
}
