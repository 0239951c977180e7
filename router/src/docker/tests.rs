use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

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
        assert!(matches!(wanted.step(Some(&used)), Step::Postpone(text) if text.contains("1450")));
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
    assert_eq!(details.chosen("weft", &[net("10.40.0.128/25")]), fixed);
    assert_eq!(
        details.chosen("weft", &[net("10.41.0.128/25")]),
        json!({ "Aliases": ["db"] })
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        rng_seed: RngSeed::Fixed(32),
        ..ProptestConfig::default()
    })]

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
