use std::process::Command;

use hostnet::ConfigurationEvents;
use proptest::prelude::*;
use proptest::sample::select;

use crate::world::{World, pair, wait_for};

/// Requests that also renew what they have created, if they are repeated with another lifetime.
const RENEWALS: [&str; 9] = [
    "address replace 192.0.2.7/24 dev a0 valid_lft LIFETIME preferred_lft 900",
    "address replace 192.0.2.7/25 dev a0 valid_lft LIFETIME preferred_lft 900",
    "address replace 192.0.2.7/24 dev lo valid_lft LIFETIME preferred_lft 900",
    "address replace fd00::7/128 dev a0 nodad noprefixroute valid_lft LIFETIME preferred_lft 900",
    "address replace fd00::7/128 dev a0 nodad noprefixroute valid_lft LIFETIME preferred_lft 0",
    "route replace fd01::/64 dev a0 expires LIFETIME",
    "route replace fd01::/64 dev a0 mtu 1300 expires LIFETIME",
    "route replace fd01::/64 dev a0 metric 5 expires LIFETIME",
    "route replace fd01::/64 dev a0 table 7 expires LIFETIME",
];
const OTHERS: [&str; 6] = [
    "address flush dev a0",
    "route flush fd01::/64",
    "route replace 198.51.100.0/24 dev a0",
    "route replace 198.51.100.0/24 dev lo",
    "link set lo down",
    "link set lo up",
];

/// A command may be refused, as a route over an interface that is down.
fn ip(world: &World, arguments: &str, lifetime: usize) -> String {
    let arguments = arguments.replace("LIFETIME", &(1000 + lifetime).to_string());
    let output = world.run(|| Command::new("ip").args(arguments.split(' ')).output());
    String::from_utf8(output.unwrap().stdout).unwrap()
}

/// Without the lifetimes.
fn configuration(world: &World) -> Vec<String> {
    let all = ip(world, "-o address", 0) + &ip(world, "route show table all", 0);
    let words = all.split_whitespace().filter(|word| !word.ends_with("sec"));
    words.map(str::to_owned).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(4) })]

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn each_change_of_the_configuration_is_reported(
        commands in prop::collection::vec(select([&RENEWALS[..], &OTHERS].concat()), 60),
    ) {
        let (a, _b, _) = pair(&[], &[]);
        // The link-local address changes by itself, and its report would hide a missing one.
        ip(&a, "address flush dev a0", 0);
        let mut events = a.run(ConfigurationEvents::open).unwrap();
        for (step, command) in commands.iter().enumerate() {
            events.take();
            let before = configuration(&a);
            ip(&a, command, step);
            if configuration(&a) != before {
                // A kernel worker announces a new IPv6 address, some time after the request.
                let what = format!("the report of step {step}: {command}");
                wait_for(&what, || events.take().then_some(()));
            }
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn renewed_lifetimes_are_no_change() {
    let (a, _b, _) = pair(&[], &[]);
    let mut events = a.run(ConfigurationEvents::open).unwrap();
    let mut lifetimes = 0..;
    let mut renew = || {
        for index in [0, 1, 3, 5, 7, 8] {
            ip(&a, RENEWALS[index], lifetimes.next().unwrap());
        }
        events.take()
    };
    assert!(renew());
    // The link-local address is still being checked for duplicates.
    wait_for("renewals that change nothing", || (!renew()).then_some(()));
    let shown = ip(&a, "-6 route show table all", 0) + &ip(&a, "address show dev a0", 0);
    assert_eq!(shown.matches("expires").count(), 3, "{shown}");
    assert_eq!(shown.matches("dynamic").count(), 3, "{shown}");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_route_whose_deletion_was_lost_is_new_again() {
    const ADD: &str = "route add 198.51.100.0/24 dev lo";
    let world = World::new();
    ip(&world, "link set lo up", 0);
    let mut events = world.run(ConfigurationEvents::open).unwrap();
    ip(&world, ADD, 0);
    let overflow = "yes 'address replace 192.0.2.7/32 dev lo' | head -20000 | ip -batch -";
    let flooded = world.run(|| Command::new("sh").args(["-c", overflow]).status());
    assert!(flooded.unwrap().success());
    ip(&world, &ADD.replace("add", "delete"), 0);
    assert!(events.take());
    ip(&world, ADD, 0);
    assert!(events.take());
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_full_cache_is_counted() {
    let world = World::new();
    let mut events = world.run(ConfigurationEvents::open).unwrap();
    let mut add = |metric: usize| {
        let route = format!("route add blackhole 198.51.100.0/24 metric {metric}");
        ip(&world, &route, 0);
        assert!(events.take());
        events.overflows
    };
    assert!((0..200).all(|metric| add(metric) == 0));
    assert!((200..300).any(|metric| add(metric) == 1));
}
