use proptest::prelude::*;
use serde_json::json;

use super::*;

fn read(value: &Value) -> Result<Config, CniError> {
    Document::parse(value.to_string().as_bytes()).and_then(Config::read)
}

fn with(key: &str, value: Value) -> Result<Config, CniError> {
    let mut config = json!({"cniVersion": "1.1.0", "name": "pods", "type": "weft-cni"});
    config[key] = value;
    read(&config)
}

#[test]
fn defaults() {
    let config = with("type", json!("weft-cni")).unwrap();
    assert_eq!(config.version, SpecVersion::V1_1_0);
    assert_eq!(config.name, "pods");
    assert!(config.hairpin);
    assert_eq!(
        (config.mtu, config.routes, config.socket),
        (None, None, None)
    );
    assert_eq!(with("mtu", json!(0)).unwrap().mtu, None);
    assert_eq!(with("prevResult", Value::Null).unwrap().prev_result, None);
}

#[test]
fn every_key_is_read() {
    let config = read(&json!({
        "cniVersion": "0.4.0", "name": "pods", "type": "weft-cni",
        "socket": "/run/w/weft.sock", "bridge": "weft", "mtu": 1376, "hairpinMode": false,
        "subnet": "10.33.0.0/16", "ipam": {}, "isGateway": false, "gateway": "10.33.0.1",
        "routes": [{"dst": "10.96.1.1/12"}, {"dst": "0.0.0.0/0", "gw": "10.32.0.254"}],
        "dns": {"nameservers": ["10.96.0.10"], "search": ["a.local"]},
        "capabilities": {"ips": true}, "unknown": {"x": [1]},
        "runtimeConfig": {"ips": ["10.33.0.5/16"], "mac": "02:00:00:00:00:07", "portMappings": []},
        "cni.dev/valid-attachments": [{"containerID": "c", "ifname": "eth0"}],
    }))
    .unwrap();
    assert_eq!(config.socket, Some("/run/w/weft.sock".into()));
    assert_eq!(
        (config.bridge.as_deref(), config.mtu, config.hairpin),
        (Some("weft"), Some(1376), false)
    );
    assert_eq!(config.subnet, Some("10.33.0.0/16".parse().unwrap()));
    assert_eq!(config.gateway, Some("10.33.0.1".parse().unwrap()));
    assert_eq!(config.role, Role::Network);
    let routes = config.routes.unwrap();
    assert_eq!(routes[0], Route::via("10.96.0.0/12".parse().unwrap(), None));
    assert_eq!(routes[1].gw, Some("10.32.0.254".parse().unwrap()));
    assert_eq!(config.dns.search, ["a.local"]);
    assert_eq!(config.addresses, [IpAddr::from([10, 33, 0, 5])]);
    assert_eq!(config.mac, Some(Mac([2, 0, 0, 0, 0, 7])));
    assert_eq!(
        config.valid_attachments,
        Some(vec![AttachmentRef::new("c", "eth0")])
    );
}

#[test]
fn invalid_values_have_a_code_and_name_the_key() {
    for (key, value, code) in [
        ("name", json!(""), Code::InvalidConfig),
        ("name", json!("../pods"), Code::InvalidConfig),
        ("name", Value::Null, Code::InvalidConfig),
        ("name", json!(7), Code::InvalidConfig),
        ("socket", json!("run/weft.sock"), Code::InvalidConfig),
        ("mtu", json!(67), Code::InvalidConfig),
        ("mtu", json!(65536), Code::InvalidConfig),
        ("mtu", json!("1.5k"), Code::InvalidConfig),
        ("hairpinMode", json!("yes"), Code::InvalidConfig),
        ("subnet", json!("10.32.0.0/33"), Code::InvalidConfig),
        ("routes", json!([{"dst": "default"}]), Code::InvalidConfig),
        (
            "routes",
            json!([{"dst": "0.0.0.0/0", "gw": "fe80::1"}]),
            Code::InvalidConfig,
        ),
        ("dns", json!(["10.96.0.10"]), Code::InvalidConfig),
        ("prevResult", json!([]), Code::InvalidConfig),
        (
            "runtimeConfig",
            json!({"mac": "01:00:00:00:00:07"}),
            Code::InvalidConfig,
        ),
        (
            "runtimeConfig",
            json!({"ips": ["10.32.0.5", "10.32.0.6"]}),
            Code::UnsupportedField,
        ),
        (
            "args",
            json!({"cni": {"ips": ["ten"]}}),
            Code::InvalidConfig,
        ),
        (
            "cni.dev/valid-attachments",
            json!([{"ifname": "eth0"}]),
            Code::InvalidConfig,
        ),
        ("ipam", json!({"type": "../sh"}), Code::InvalidConfig),
        ("ipam", json!({"type": 7}), Code::InvalidConfig),
        ("ipam", json!([]), Code::InvalidConfig),
        ("gateway", json!("10.32.0.1/12"), Code::InvalidConfig),
        ("type", json!({}), Code::InvalidConfig),
        ("ipMasq", json!(true), Code::UnsupportedField),
        ("ipMasq", json!("true"), Code::UnsupportedField),
        ("isGateway", json!(true), Code::UnsupportedField),
        ("cniVersion", json!("0.2.0"), Code::IncompatibleVersion),
        ("cniVersion", json!("1.2.0"), Code::IncompatibleVersion),
        ("cniVersion", json!(1.1), Code::Decode),
    ] {
        let error = with(key, value.clone()).expect_err(key);
        assert_eq!(error.code, code, "{key}={value}: {error}");
        assert!(error.to_string().contains(key), "{key}={value}: {error}");
    }
    assert_eq!(
        read(&json!({"name": "x"})).unwrap_err().code,
        Code::IncompatibleVersion
    );
}

#[test]
fn unsupported_fields_are_named_with_their_value() {
    let error = with("ipMasq", json!(true)).unwrap_err();
    assert!(error.msg.contains("ipMasq=true"), "{error}");
}

#[test]
fn role_depends_on_both_types() {
    let role = |kind: &str, ipam: Value| {
        read(&json!({"cniVersion": "1.1.0", "name": "pods", "type": kind, "ipam": ipam}))
            .unwrap()
            .role
    };
    assert_eq!(role("weft-cni", json!({})), Role::Network);
    assert_eq!(role("weft-cni", json!({"type": ""})), Role::Network);
    assert_eq!(role("weft-cni", json!({"type": "weft-cni"})), Role::Network);
    assert_eq!(role("bridge", json!({"type": "weft-cni"})), Role::Ipam);
    assert_eq!(
        role("weft-cni", json!({"type": "host-local"})),
        Role::Delegating("host-local".into())
    );
}

#[test]
fn ipam_keys_work_like_top_level_keys() {
    let ipam = json!({
        "subnet": "10.33.0.0/16", "gateway": "10.33.0.1", "routes": [{"dst": "10.96.0.0/12"}],
    });
    let config = with("ipam", ipam.clone()).unwrap();
    assert_eq!(config.subnet, Some("10.33.0.0/16".parse().unwrap()));
    assert_eq!(config.gateway, Some("10.33.0.1".parse().unwrap()));
    assert_eq!(config.routes.unwrap().len(), 1);
    let both = json!({
        "cniVersion": "1.1.0", "name": "pods", "subnet": "10.34.0.0/16", "ipam": ipam,
    });
    let error = read(&both).unwrap_err();
    assert!(error.msg.contains("ipam.subnet"), "{error}");
}

#[test]
fn networks_may_have_leading_zeros() {
    let read = |net| with("ipam", json!({"subnet": net, "routes": [{"dst": net}]})).unwrap();
    assert_eq!(read("010.033.000.000/16"), read("10.33.0.0/16"));
}

#[test]
fn ipam_plugin_ignores_the_top_level() {
    let config = read(&json!({
        "cniVersion": "1.0.0", "name": "pods", "type": "bridge", "bridge": "cni0",
        "isGateway": true, "ipMasq": true, "mtu": 9000, "routes": "theirs", "dns": 7,
        "ipam": {"type": "weft-cni", "subnet": "10.33.0.0/16"},
    }))
    .unwrap();
    assert_eq!(
        (config.bridge, config.mtu, config.routes),
        (None, None, None)
    );
    assert_eq!(config.subnet, Some("10.33.0.0/16".parse().unwrap()));
}

#[test]
fn subnet_and_gateway_are_refused_with_another_ipam_plugin() {
    for key in ["subnet", "gateway"] {
        let mut config = json!({
            "cniVersion": "1.1.0", "name": "pods", "ipam": {"type": "host-local"},
        });
        config[key] = json!("10.33.0.0");
        let error = read(&config).unwrap_err();
        assert_eq!(error.code, Code::UnsupportedField, "{error}");
    }
}

proptest! {
    #[test]
    fn parses_any_bytes_without_panicking(bytes: Vec<u8>) {
        let _ = Document::parse(&bytes).and_then(Config::read);
    }

    #[test]
    fn accepts_or_refuses_any_value(
        key in prop::sample::select(vec![
            "cniVersion", "name", "socket", "bridge", "mtu", "hairpinMode", "subnet", "routes",
            "dns", "runtimeConfig", "args", "prevResult", "ipam", "type", "gateway", "cni.dev/valid-attachments",
        ]),
        value in json_value(),
    ) {
        let _ = with(key, value);
    }
}

fn json_value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        ".{0,12}".prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 16, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::btree_map("dst|gw|cni|ips|mac|ifname|type|subnet", inner, 0..4)
                .prop_map(|map| map.into_iter().collect()),
        ]
    })
}

#[test]
fn numbers_and_booleans_may_have_quotes() {
    assert_eq!(with("mtu", json!("1300")).unwrap().mtu, Some(1300));
    for (text, expected) in [("True", true), ("false", false)] {
        let config = with("hairpinMode", json!(text)).unwrap();
        assert_eq!(config.hairpin, expected);
    }
    let routes = json!([{"dst": "192.0.2.0/24", "priority": "7"}]);
    let routes = with("routes", routes).unwrap().routes.unwrap();
    assert_eq!(routes[0].more.priority, Some(7));
}

/// The reference implementation reads keys in any case.
#[test]
fn keys_in_any_case() {
    let usual = json!({
        "cniVersion": "1.1.0", "name": "pods", "mtu": 1400, "hairpinMode": false,
        "routes": [{"dst": "192.0.2.0/24", "gw": "10.32.0.9"}],
        "runtimeConfig": {"mac": "02:00:00:00:00:07", "ips": ["10.32.0.7"]},
        "ipam": {"subnet": "10.32.1.0/24"}, "type": "weft-cni",
        "dns": {"nameservers": ["10.96.0.10"], "search": ["a.local"]},
        "args": {"cni": {"labels": [{"key": "app", "value": "web"}]}},
    });
    fn changed(value: &Value, change: fn(&str) -> String) -> Value {
        match value {
            Value::Object(keys) => {
                let keys = keys.iter();
                keys.map(|(key, value)| (change(key), changed(value, change)))
                    .collect()
            }
            Value::Array(list) => list.iter().map(|one| changed(one, change)).collect(),
            value => value.clone(),
        }
    }
    let config = read(&usual).unwrap();
    assert_eq!(config.mtu, Some(1400));
    for change in [str::to_uppercase, str::to_lowercase] {
        assert_eq!(read(&changed(&usual, change)).unwrap(), config);
    }
    let both = with("MTU", json!(1300)).unwrap();
    assert_eq!(both.mtu, Some(1300));
}

#[test]
fn port_mappings_are_read_as_each_runtime_writes_them() {
    let ports = |list| {
        with("runtimeConfig", json!({ "portMappings": list }))
            .unwrap()
            .ports()
    };
    let found = ports(json!([
        {"HostPort": 80, "ContainerPort": 8080, "Protocol": "tcp", "HostIP": ""},
        {"hostPort": 53, "containerPort": 53, "protocol": "UDP", "hostIP": "fd00::1"},
        {"hostPort": 9, "containerPort": 9, "protocol": "sctp", "hostIP": null},
        {"hostPort": 0, "containerPort": 443},
    ]));
    let found = found
        .unwrap()
        .into_iter()
        .map(|one| (one.protocol, one.address, one.host, one.container));
    let own = Some("fd00::1".parse().unwrap());
    assert_eq!(
        Vec::from_iter(found),
        [(6, None, 80, 8080), (17, own, 53, 53), (132, None, 9, 9)]
    );
    assert_eq!(ports(Value::Null).unwrap(), []);
    for (key, value) in [
        ("hostPort", json!(65_536)),
        ("containerPort", json!(0)),
        ("protocol", json!("quic")),
        ("hostIP", json!("localhost")),
    ] {
        let mut one = json!({"hostPort": 81, "containerPort": 81});
        one[key] = value.clone();
        let error = ports(json!([one])).unwrap_err().to_string();
        assert!(
            error.contains("portMappings") && error.contains(&value.to_string()),
            "{error}"
        );
    }
}
