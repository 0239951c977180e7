use hostnet::link::Ipv4Setting;
use hostnet::{Route, RouteTo, Rule, sysctl};

use crate::world::{ip, net, pair};

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn addresses_are_added_listed_and_deleted() {
    let (a, _b, made) = pair(&[], &[]);
    let mut netlink = a.netlink();
    netlink.set_no_link_local(made.host).unwrap();
    // The link-local address may already exist.
    for address in netlink.addresses(made.host).unwrap() {
        netlink.del_address(made.host, address).unwrap();
    }
    let wanted = [net("10.32.0.7/12"), net("10.40.0.1/32"), net("fd00::7/64")];
    for address in wanted {
        netlink.add_address(made.host, address).unwrap();
        netlink.add_address(made.host, address).unwrap();
    }
    let mut has = netlink.addresses(made.host).unwrap();
    has.sort();
    assert_eq!(has, wanted);
    // The same IPv6 address with another prefix length is a conflict.
    let error = netlink
        .add_address(made.host, net("fd00::7/80"))
        .unwrap_err();
    assert!(error.is_exists(), "{error}");
    let broadcast = a.run(|| std::fs::read_to_string("/proc/thread-self/net/fib_trie").unwrap());
    assert!(
        broadcast.contains("10.47.255.255"),
        "no broadcast address:\n{broadcast}"
    );
    for address in wanted {
        netlink.del_address(made.host, address).unwrap();
        netlink.del_address(made.host, address).unwrap();
    }
    assert!(netlink.addresses(made.host).unwrap().is_empty());
    assert!(netlink.addresses(4711).unwrap().is_empty());
    let error = netlink.add_address(4711, wanted[0]).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("add address 10.32.0.7/12 to interface 4711: "),
        "{error}"
    );
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn routes_are_added_once_and_never_replace_another() {
    let (a, _b, made) = pair(&["10.32.0.7/12", "fd00::7/64"], &[]);
    let mut netlink = a.netlink();
    let lan = Route {
        gateway: Some(ip("10.32.0.1")),
        ..Route::to(net("192.0.2.0/24"))
    };
    let on_link = Route {
        oif: Some(made.host),
        src: Some(ip("10.32.0.7")),
        ..Route::to(net("198.51.100.0/24"))
    };
    let far = Route {
        gateway: Some(ip("172.16.0.1")),
        oif: Some(made.host),
        onlink: true,
        ..Route::to(net("203.0.113.0/24"))
    };
    let v4 = Route::default_via(ip("10.32.0.1"), made.host);
    let v6 = Route::default_via(ip("fd00::1"), made.host);
    for route in [lan, on_link, far, v4, v6] {
        netlink.add_route(&route).unwrap();
        netlink.add_route(&route).unwrap();
    }
    let routes = netlink.routes(Some(made.host)).unwrap();
    for wanted in [on_link, far, v4, v6] {
        assert!(
            routes.iter().any(|route| route.carries_out(&wanted)),
            "{wanted:?} is not in {routes:?}"
        );
    }
    assert!(
        routes
            .iter()
            .any(|r| r.dst == net("10.32.0.0/12") && r.gateway.is_none())
    );
    assert!(netlink.routes(Some(4711)).unwrap().is_empty());
    assert!(netlink.routes(None).unwrap().len() >= routes.len());

    let other = Route::default_via(ip("10.32.0.2"), made.host);
    let error = netlink.add_route(&other).unwrap_err();
    assert_eq!(error.to_string(), "add route to 0.0.0.0/0: File exists");

    let to = |netlink: &mut hostnet::Netlink, address| netlink.route_to(ip(address)).unwrap();
    let choice = RouteTo {
        oif: made.host,
        gateway: None,
        src: Some(ip("10.32.0.7")),
        mtu: None,
    };
    assert_eq!(to(&mut netlink, "10.32.0.9"), Some(choice));
    let via = RouteTo {
        gateway: Some(ip("10.32.0.1")),
        ..choice
    };
    assert_eq!(to(&mut netlink, "1.1.1.1"), Some(via));
    let via = RouteTo {
        gateway: Some(ip("fd00::1")),
        src: Some(ip("fd00::7")),
        ..choice
    };
    assert_eq!(to(&mut netlink, "2001:db8::1"), Some(via));

    for route in [v4, v6, lan] {
        netlink.del_route(&route).unwrap();
        netlink.del_route(&route).unwrap();
    }
    assert_eq!(to(&mut netlink, "1.1.1.1"), None);
    assert_eq!(to(&mut netlink, "2001:db8::1"), None);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_route_is_replaced_and_names_its_owner() {
    let (a, _b, made) = pair(&["10.32.0.7/12"], &[]);
    let mut netlink = a.netlink();
    let via = |gateway| Route {
        gateway: Some(ip(gateway)),
        oif: Some(made.host),
        protocol: 67,
        ..Route::to(net("192.0.2.0/24"))
    };
    for gateway in ["10.32.0.1", "10.32.0.2", "10.32.0.2"] {
        netlink.replace_route(&via(gateway)).unwrap();
        let ours = netlink.routes_of(67).unwrap();
        let gateways: Vec<_> = ours.iter().map(|route| route.gateway).collect();
        assert_eq!(gateways, [Some(ip(gateway))]);
    }
    // A route of another owner is not deleted.
    let of_operator = Route {
        protocol: Route::to(net("192.0.2.0/24")).protocol,
        ..via("10.32.0.2")
    };
    netlink.del_route(&of_operator).unwrap();
    assert_eq!(netlink.routes_of(67).unwrap().len(), 1);
    netlink.del_route(&via("10.32.0.2")).unwrap();
    assert!(netlink.routes_of(67).unwrap().is_empty());
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn ipv4_settings_need_no_sysctl() {
    let (a, _b, made) = pair(&[], &[]);
    let setting = Ipv4Setting::ProxyArp;
    a.netlink().set_ipv4(made.host, setting, 1).unwrap();
    let name = sysctl::interface(sysctl::Family::V4, "a0", "proxy_arp");
    assert_eq!(a.run(move || sysctl::read(&name).unwrap()), "1");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn routes_keep_all_attributes_in_any_table() {
    let (a, _b, made) = pair(&["10.32.0.7/12", "fd00::7/64"], &[]);
    let mut netlink = a.netlink();
    let wanted = [
        ("192.0.2.0/24", "10.32.0.1", 100, 7),
        ("192.0.2.0/24", "10.32.0.2", 100, 8),
        ("2001:db8::/32", "fd00::1", 70_000, 7),
        ("0.0.0.0/0", "10.32.0.1", Route::MAIN, 300),
    ]
    .map(|(dst, gateway, table, priority)| Route {
        gateway: Some(ip(gateway)),
        oif: Some(made.host),
        table,
        priority: Some(priority),
        mtu: Some(1300),
        advmss: Some(1200),
        ..Route::to(net(dst))
    });
    for route in wanted {
        netlink.add_route(&route).unwrap();
        netlink.add_route(&route).unwrap();
    }
    let routes = netlink.routes_of_all_tables().unwrap();
    for wanted in wanted {
        let found = routes.iter().filter(|route| route.carries_out(&wanted));
        assert_eq!(found.count(), 1, "{wanted:?} in {routes:?}");
    }
    assert!(
        netlink
            .routes(None)
            .unwrap()
            .iter()
            .all(|route| route.table == Route::MAIN)
    );
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn rules_select_a_table_by_address() {
    let (a, _b, _) = pair(&[], &[]);
    let mut netlink = a.netlink();
    let before = netlink.rules().unwrap();
    let rules = [
        ("10.32.0.7/32", "0.0.0.0/0", 100, 500),
        ("0.0.0.0/0", "10.32.0.0/12", 254, 501),
        ("fd00::7/128", "::/0", 70_000, 500),
    ]
    .map(|(from, to, table, priority)| Rule {
        from: net(from),
        to: net(to),
        table,
        priority,
    });
    for rule in &rules {
        netlink.add_rule(rule).unwrap();
        netlink.add_rule(rule).unwrap();
    }
    let found = netlink.rules().unwrap();
    assert_eq!(found.len(), before.len() + rules.len(), "{found:?}");
    assert!(rules.iter().all(|rule| found.contains(rule)), "{found:?}");
    for rule in &rules {
        netlink.del_rule(rule).unwrap();
        netlink.del_rule(rule).unwrap();
    }
    assert_eq!(netlink.rules().unwrap(), before);
}
