use std::assert_matches;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::containers::fixed_address;
use super::state::DockerState;
use super::*;

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn wanted() -> Wanted {
    Wanted {
        name: "weft".to_owned(),
        bridge: "weft".to_owned(),
        gateway: net("10.40.0.1/12"),
        addresses: net("10.40.0.128/25"),
        gaps: Vec::new(),
        mtu: 1450,
        masquerade: true,
        api: (1, 45),
    }
}

/// Docker shows a network as it was requested.
fn made(wanted: &Wanted, containers: Value) -> Network {
    let mut network = wanted.request();
    network["Containers"] = containers;
    serde_json::from_value(network).unwrap()
}

#[test]
fn only_another_mtu_waits_for_running_containers() {
    let (empty, used) = (
        made(&wanted(), Value::Null),
        made(&wanted(), json!({ "c": {} })),
    );
    assert!(used.is_of("weft") && !used.is_of("weft-shop") && !Network::default().is_of("weft"));
    assert_eq!(wanted().step(None), Step::Create);
    assert_eq!(wanted().step(Some(&used)), Step::Keep);
    let changes: [fn(&mut Wanted); 4] = [
        |wanted| wanted.gateway = net("10.40.0.2/12"),
        |wanted| wanted.gateway = net("10.40.0.1/16"),
        |wanted| wanted.addresses = net("10.41.0.128/25"),
        |wanted| wanted.api = API_OF_28,
    ];
    for change in changes {
        let mut wanted = Wanted {
            mtu: 1400,
            ..wanted()
        };
        assert_eq!(wanted.step(Some(&empty)), Step::Remove);
        assert_matches!(wanted.step(Some(&used)), Step::Postpone(text) if text.contains("1450"));
        change(&mut wanted);
        assert_eq!(wanted.step(Some(&used)), Step::Remove);
        assert_eq!(wanted.step(Some(&made(&wanted, Value::Null))), Step::Keep);
    }
}

#[test]
fn a_container_is_a_pod_of_its_project() {
    let listed = json!({
        "Id": "2cfe", "Names": ["/web/db", "/My_Shop-db-1"], "State": "running", "NetworkSettings": null,
        "Labels": {
            "com.docker.compose.project": "my_shop", "app": "db", "weft/port.dns": "udp/53",
            "traefik.auth": "admin:$apr1$secret",
        },
    });
    let listed: Listed = serde_json::from_value(listed).unwrap();
    let endpoint = json!({ "MacAddress": "02:42:0a:28:00:80", "IPv4Address": "10.40.0.128/12" });
    let details = json!({
        "Config": { "Hostname": "2cfe" },
        "NetworkSettings": { "Networks": { "weft": {
            "Aliases": ["db"], "DNSNames": null, "NetworkID": "old", "IPAddress": "10.40.0.200",
            "IPAMConfig": { "IPv4Address": "10.40.0.200" },
        } } },
    });
    let details: Details = serde_json::from_value(details).unwrap();
    let endpoint = serde_json::from_value(endpoint).unwrap();
    let container = listed
        .container(&endpoint, &details.aliases("weft"))
        .unwrap();
    assert_eq!(container.pod.to_string(), "my-shop/My_Shop-db-1");
    assert_eq!(container.names, ["my_shop-db-1", "db", "2cfe"]);
    let labels: Vec<_> = container.labels.keys().collect();
    assert_eq!(
        labels,
        ["app", "com.docker.compose.project", "weft/port.dns"]
    );
    let fixed = json!({ "Aliases": ["db"], "IPAMConfig": { "IPv4Address": "10.40.0.200" } });
    for (range, kept) in [
        ("10.32.0.0/12", fixed),
        ("10.64.0.0/12", json!({ "Aliases": ["db"] })),
    ] {
        let mut state = DockerState::default();
        state.record("2cfe", &details, "weft", net(range));
        state.release(net("10.41.0.128/25"));
        assert_eq!(state.returning["2cfe"], kept);
        state.release(net("10.40.0.128/25"));
        assert_eq!(state.returning["2cfe"], json!({ "Aliases": ["db"] }));
    }
}

/// What has an address before a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Free,
    Dynamic,
    Fixed,
    StoppedFixed,
}

fn details(endpoint: &Value) -> Details {
    serde_json::from_value(json!({ "NetworkSettings": { "Networks": { "weft": endpoint } } }))
        .unwrap()
}

#[test]
fn a_container_that_docker_has_connected_by_itself_gets_its_settings_back() {
    let (mut state, range) = (DockerState::default(), net("10.32.0.0/12"));
    let before = json!({ "Aliases": ["db"], "IPAddress": "10.40.0.130" });
    let after = json!({ "Aliases": null, "GwPriority": 0, "IPAddress": "10.40.0.128" });
    state.record("c", &details(&before), "weft", range);
    assert!(state.has_lost_settings("c", &details(&after).chosen("weft")));
    state.record("c", &details(&after), "weft", range);
    assert_eq!(state.returning["c"], json!({ "Aliases": ["db"] }));
    assert_eq!(state.held["c"], IpAddr::from([10, 40, 0, 128]));
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        rng_seed: RngSeed::Fixed(32),
        ..ProptestConfig::default()
    })]

    /// Docker gives a container its `--ip`, or else the lowest free address. A stranger may start
    /// before the containers return.
    #[test]
    fn running_containers_return_to_their_addresses(
        places in vec(select(&[Place::Free, Place::Dynamic, Place::Dynamic, Place::Fixed, Place::StoppedFixed][..]), 0..12),
        has_stranger: bool,
    ) {
        let (mut state, mut wanted) = (DockerState::default(), wanted());
        let range = wanted.gateway.trunc();
        // IDs have no order.
        let ids = (0..).map(|number| (number * 7 % 13).to_string());
        let before: BTreeMap<_, _> = ids.zip(hosts(wanted.addresses, range).zip(places.clone())).collect();
        for (id, (address, place)) in &before {
            let fixed = json!({ "IPv4Address": address });
            let endpoint = match place {
                Place::Free => continue,
                Place::Dynamic => json!({ "IPAddress": address }),
                Place::Fixed => json!({ "IPAddress": address, "IPAMConfig": fixed }),
                Place::StoppedFixed => json!({ "IPAddress": "", "IPAMConfig": fixed }),
            };
            state.record(id, &details(&endpoint), "weft", range);
        }
        wanted.gaps = state.gaps(wanted.addresses, range);
        let mut now = BTreeMap::<String, IpAddr>::new();
        let lowest = |now: &BTreeMap<_, _>| {
            let mut all = hosts(wanted.addresses, range);
            all.find(|one| !wanted.gaps.contains(one) && !now.values().any(|used| used == one)).unwrap()
        };
        let taken = has_stranger.then(|| lowest(&now));
        now.extend(taken.map(|address| ("stranger".to_owned(), address)));
        let network = |now: &BTreeMap<String, IpAddr>| {
            let all = now.iter().map(|(id, own)| (id.clone(), json!({ "IPv4Address": format!("{own}/12") })));
            made(&wanted, all.collect())
        };
        let mut waiting: BTreeSet<_> = state.returning.keys().cloned().collect();
        while let Some((id, chosen)) = state.next_join(&waiting, &network(&now)) {
            waiting.remove(&id);
            let ((former, place), fixed) = (before[&id], fixed_address(&chosen));
            let address = fixed.unwrap_or_else(|| lowest(&now));
            prop_assert!(!wanted.gaps.contains(&address));
            prop_assert!(address == former || taken == Some(former));
            let may_be_fixed = place != Place::Dynamic || places.contains(&Place::StoppedFixed);
            prop_assert!(fixed.is_none() || may_be_fixed);
            now.extend((place != Place::StoppedFixed).then_some((id, address)));
        }
        prop_assert!(waiting.is_empty());
    }

    #[test]
    fn i1_docker_gets_no_address_of_a_pod_or_of_another_node(
        blocks in vec(0..16_u8, 0..4), pods in vec(any::<u8>(), 0..6), now in 0..32_u8,
    ) {
        let (range, at) = (net("10.0.0.0/24"), |last: u8| IpAddr::from([10, 0, 0, last]));
        let blocks: Vec<_> = blocks.into_iter().map(|n| IpNet::new_assert(at(16 * n), 28)).collect();
        let pods: Vec<_> = pods.into_iter().map(at).collect();
        let chosen = half(&blocks, &pods, Some(IpNet::new_assert(at(8 * now), 29)));
        // Containers keep their addresses.
        prop_assert_eq!(half(&blocks, &pods, chosen), chosen);
        prop_assert!(chosen.is_some() || blocks.is_empty() || !pods.is_empty());
        for address in chosen.into_iter().flat_map(|half| hosts(half, range)) {
            prop_assert!(blocks.iter().any(|block| block.contains(&address)));
            prop_assert!(!pods.contains(&address) && address != range.broadcast());
        }
    }
}

#[tokio::test]
async fn a_newer_docker_is_asked_for_the_tested_api() {
    let dir = tempfile::tempdir().unwrap();
    for (offered, used) in [("1.41", (1, 41)), ("1.100", (1, 51)), ("2.0", (1, 51))] {
        let socket = dir.path().join(offered);
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let ping = axum::routing::get(async move || [("api-version", offered)]);
        tokio::spawn(
            axum::serve(listener, axum::Router::new().route("/_ping", ping)).into_future(),
        );
        assert_eq!(api::Docker::connect(&socket).await.unwrap().api, used);
    }
}
