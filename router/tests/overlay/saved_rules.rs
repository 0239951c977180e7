//! The operator saves the host's firewall with `nft list ruleset`, and loads it later.

use hostnet::netns::NetNs;
use hostnet::nft::{Family, Nft};
use lab::world::World;
use nix::sys::signal::Signal;

use crate::cluster::{cluster, eventually, sh, v4};
use crate::forbidden::Forbidden;
use crate::network_policy::{Policies, answers, await_rules, connect, echo, establish};

const ONLY_SECOND: &str = "{podSelector: {matchLabels: {name: node1-pod1}}, \
    ingress: [{from: [{podSelector: {matchLabels: {name: node1-pod2}}}]}]}";

fn save(world: &World) -> String {
    sh(&world.nodes[0].netns, "nft list ruleset")
}

fn load(world: &World, saved: &str) {
    let file = format!("flush ruleset\n{saved}");
    sh(
        &world.nodes[0].netns,
        &format!("nft -f - <<'END'\n{file}\nEND"),
    );
}

/// The tables that `nft` has made.
fn copies(world: &World) -> Vec<String> {
    let mut nft = Nft::open_in(&world.nodes[0].netns).unwrap();
    let mut copies = Vec::new();
    for family in [Family::Inet, Family::Bridge] {
        for name in nft.tables(family).unwrap().into_keys() {
            let table = nft.observe(family, &name).unwrap();
            copies.extend(table.is_some_and(|table| table.is_copy()).then_some(name));
        }
    }
    copies
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn copy_opens_nothing_that_policies_close_and_is_replaced() {
    let policies = Policies::new();
    let mut world = cluster(1, 3, &[policies.args(), ["--range", "dual"]].concat());
    let [server, allowed, forbidden] =
        [0, 1, 2].map(|pod| NetNs::open(&NetNs::path(&world.pods[pod].layout.netns)).unwrap());
    let [isolated, open] = [0, 1].map(|pod| world.pods[pod].addresses().collect::<Vec<_>>());
    echo(&server);
    echo(&allowed);
    policies.apply("server", ONLY_SECOND);
    await_rules(&world.nodes[0].netns);
    let leaks = Forbidden::sources(&server, world.pods[2].addresses());
    let is_closed = || isolated.iter().all(|to| connect(&forbidden, *to).is_none());
    let is_judged = || isolated.iter().all(|to| connect(&allowed, *to).is_some()) && is_closed();
    eventually("the policy applies", is_judged);
    let mut connection = establish(&allowed, isolated[0]);
    let saved = save(&world);

    load(&world, &saved);
    eventually("the router replaces the copy", || copies(&world).is_empty());
    eventually("the policy applies again", is_judged);

    world.end_router(0, Signal::SIGKILL).unwrap();
    load(&world, &saved);
    assert!(is_closed());
    eventually("the open connection goes on", || answers(&mut connection));
    // A policy may have selected these pods since.
    let is_open = |to: &_| connect(&forbidden, *to).is_some();
    assert!(!open.iter().any(is_open));

    world.start_router_again(0, &[]).unwrap();
    eventually("the next router replaces it", || copies(&world).is_empty());
    eventually("the policy applies as before", is_judged);
    eventually("pods without policies talk", || open.iter().all(is_open));
    leaks.assert_none();
}

/// The file is from a time with policies, containers, a trace and another network.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn copies_that_no_setting_needs_are_deleted() {
    let policies = Policies::new();
    let mut world = cluster(1, 2, &policies.args());
    let mut saved = save(&world);
    let stale = ["policy", "containers", "names", "trace6"].map(|kind| format!("weft_{kind}"));
    let of_shop = ["weft_weft-shop", "weft_weft-shop_policy"].map(str::to_owned);
    // The operator's own table, and that of a network whose router may still start.
    let kept = ["weft_mine", "weft_weft-live"].map(str::to_owned);
    for name in stale.iter().chain(&of_shop).chain(&kept) {
        saved += &format!(
            "table inet {name} {{ chain old {{ type filter hook forward priority 0; counter; }}; }}\n"
        );
    }
    let node = &world.nodes[0].netns;
    sh(node, "ip link add weft-live type bridge");
    world.end_router(0, Signal::SIGKILL).unwrap();
    load(&world, &saved);
    world.start_router_again(0, &[]).unwrap();
    eventually("the router deletes them", || copies(&world) == kept);
    load(&world, &saved);
    eventually("a running router does, too", || copies(&world) == kept);
    assert!(!save(&world).contains("weft_policy"));
    echo(&world.pods[0].netns);
    eventually("pods talk", || {
        connect(&world.pods[1].netns, v4(&world.pods[0])).is_some()
    });
}
