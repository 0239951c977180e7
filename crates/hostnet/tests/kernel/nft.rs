use std::assert_matches;
use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::process::Command;

use hostnet::iptables;
use hostnet::nft::{
    Base, Chain, ChainKind, Counted, Elements, Expr, Family, Field, Hook, HookPoint, Meta, Nft,
    Operator, Passage, Register, Rule, Sees, Set, Step, Table, Verdict, plan,
};
use hostnet::{Conntrack, Offloads, Tap, TapOptions};

use crate::world::{PATIENCE, World, pair};

/// A table that drops and counts packets from a set of addresses.
fn block(addresses: &[[u8; 4]]) -> Table {
    Table {
        family: Family::Inet,
        name: "block".to_owned(),
        counters: vec!["blocked".to_owned()],
        sets: vec![Set {
            name: "sources".to_owned(),
            key: vec![Field::Ipv4],
            value: Vec::new(),
            ranges: false,
            counts: true,
            timeout: None,
            elements: addresses.iter().map(|a| a.to_vec().into()).collect(),
        }],
        chains: vec![Chain {
            name: "in".to_owned(),
            hook: Some(Hook {
                kind: ChainKind::Filter,
                at: HookPoint::PreRouting,
                priority: -250,
            }),
            rules: vec![Rule(vec![
                Expr::Meta(Meta::NfProto),
                Expr::Compare(Operator::Is, vec![2]),
                Expr::Payload {
                    base: Base::Network,
                    offset: 12,
                    len: 4,
                    to: Register::FIRST,
                },
                Expr::Lookup {
                    set: "sources".to_owned(),
                    key: Register::FIRST,
                    absent: false,
                },
                Expr::Count("blocked".to_owned()),
                Expr::Verdict(Verdict::Drop),
            ])],
        }],
    }
}

fn nft(world: &World) -> Nft {
    Nft::open_in(&world.ns).unwrap()
}

pub(crate) fn planned(nft: &mut Nft, table: &Table) -> Vec<Step> {
    let observed = nft.observe(table.family, &table.name).unwrap();
    plan(observed.as_ref(), table)
}

/// The ruleset as displayed by the `nft` program.
pub(crate) fn shown(world: &World) -> String {
    let list = || {
        Command::new("nft")
            .args(["list", "ruleset"])
            .output()
            .unwrap()
    };
    let output = world.run(list);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_table_is_created_once_and_deleted() {
    let world = World::new();
    let mut nft = nft(&world);
    assert_eq!(nft.observe(Family::Inet, "block").unwrap(), None);
    for table in [block(&[[192, 0, 2, 1], [192, 0, 2, 2]]), block(&[])] {
        let steps = planned(&mut nft, &table);
        nft.apply(&steps).unwrap();
        assert_eq!(planned(&mut nft, &table), [], "unexpected steps");
        assert_eq!(
            nft.observe(Family::Inet, "block").unwrap(),
            Some(table.as_observed())
        );
    }
    let text = shown(&world);
    assert!(
        text.contains("ip saddr @sources counter name \"blocked\" drop"),
        "{text}"
    );
    let delete = Step::Delete(Family::Inet, "block".to_owned());
    nft.apply(std::slice::from_ref(&delete)).unwrap();
    nft.apply(&[delete]).unwrap();
    assert_eq!(nft.observe(Family::Inet, "block").unwrap(), None);
    assert_eq!(nft.counters(Family::Inet, "block").unwrap().len(), 0);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn rules_drop_and_count_packets() {
    let (a, b, _pair) = pair(&["192.0.2.1/24", "192.0.2.3/24"], &["192.0.2.2/24"]);
    let bind =
        |world: &World, address: &'static str| world.run(move || UdpSocket::bind(address).unwrap());
    let (good, bad) = (bind(&a, "192.0.2.1:0"), bind(&a, "192.0.2.3:0"));
    let receiver = bind(&b, "192.0.2.2:7");
    receiver.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut nft = nft(&b);
    nft.apply(&[Step::Replace(block(&[[192, 0, 2, 3]]))])
        .unwrap();
    bad.send_to(b"bad", "192.0.2.2:7").unwrap();
    good.send_to(b"good", "192.0.2.2:7").unwrap();
    let mut buffer = [0; 16];
    let (len, _) = receiver.recv_from(&mut buffer).unwrap();
    assert_eq!(&buffer[..len], b"good");
    let counted = nft.counters(Family::Inet, "block").unwrap();
    let once = Counted {
        packets: 1,
        bytes: 20 + 8 + 3,
    };
    assert_eq!(counted["blocked"], once);
    let by_element = nft
        .counted_by_address(Family::Inet, "block", "sources")
        .unwrap();
    assert!(by_element.contains(&([192, 0, 2, 3].into(), once)));
}

/// Counters are kept if only elements change.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn elements_are_changed_individually() {
    let world = World::new();
    let mut nft = nft(&world);
    let many: Vec<[u8; 4]> = (0..1200u16)
        .map(|n| [10, 0, (n >> 8) as u8, (n & 255) as u8])
        .collect();
    nft.apply(&[Step::Replace(block(&many[..1000]))]).unwrap();
    let steps = planned(&mut nft, &block(&many[100..]));
    assert_matches!(
        &steps[..],
        [Step::DelElements(_), Step::AddElements(_)],
        "{steps:?}"
    );
    nft.apply(&steps).unwrap();
    assert_eq!(planned(&mut nft, &block(&many[100..])), []);
}

/// The kernel resizes a set's hash table in the background, after the transaction.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_set_is_read_whole_just_after_it_has_grown_or_shrunk() {
    let world = World::new();
    let mut nft = nft(&world);
    let of_size = |size| block(&Vec::from_iter((0..size).map(u32::to_be_bytes)));
    // A table doubles when 75 % full, and shrinks below 30 % of the doubled size.
    let limits = [1024, 2048, 4096].map(|slots| [slots * 3 / 4 + 1, slots * 6 / 10 - 1]);
    for sizes in limits {
        let tables = sizes.map(of_size);
        let mut last = None;
        for table in tables.iter().cycle().take(20) {
            nft.apply(&plan(last.as_ref(), table)).unwrap();
            let read = nft.contents(Family::Inet, "block", "sources", false);
            assert_eq!(read.unwrap().len(), table.sets[0].elements.len());
            last = Some(table.as_observed());
        }
    }
}

/// A transaction is atomic.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_transaction_that_fails_changes_nothing() {
    let world = World::new();
    let mut nft = nft(&world);
    nft.apply(&[Step::Replace(block(&[[10, 0, 0, 1]]))])
        .unwrap();
    let elements = |last: u8| Elements {
        table: block(&[]).reference(),
        set: "sources".to_owned(),
        elements: BTreeSet::from([vec![10, 0, 0, last].into()]),
    };
    let error = nft
        .apply(&[
            Step::AddElements(elements(2)),
            Step::DelElements(elements(9)),
        ])
        .unwrap_err();
    assert!(error.is_missing(), "{error}");
    assert_eq!(planned(&mut nft, &block(&[[10, 0, 0, 1]])), []);
    // The socket still works.
    nft.apply(&[Step::AddElements(elements(2))]).unwrap();
    assert_eq!(
        planned(&mut nft, &block(&[[10, 0, 0, 1], [10, 0, 0, 2]])),
        []
    );
}

/// Changes to the table by others are detected. Their own tables are ignored.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn a_modified_table_is_detected_and_repaired() {
    let harms = [
        "delete table inet block",
        "flush table inet block",
        "flush ruleset",
        "add rule inet block in drop",
        "add element inet block sources { 10.9.9.9 }",
        "flush set inet block sources",
        "add chain inet block more",
    ];
    for harm in harms {
        let world = World::new();
        let mut nft = nft(&world);
        let table = block(&[[10, 0, 0, 1]]);
        nft.apply(&[Step::Replace(table.clone())]).unwrap();
        let run = |command: &str| {
            let command = command.to_owned();
            let output = world.run(move || Command::new("nft").arg(command).output().unwrap());
            assert!(output.status.success(), "{output:?}");
        };
        run("add table inet other");
        assert_eq!(planned(&mut nft, &table), []);
        run(harm);
        let steps = planned(&mut nft, &table);
        assert!(!steps.is_empty(), "{harm} was not detected");
        nft.apply(&steps).unwrap();
        assert_eq!(planned(&mut nft, &table), [], "{harm} was not repaired");
        if harm != "flush ruleset" {
            assert!(shown(&world).contains("table inet other"));
        }
    }
}

/// Covers Docker's policy, the final rule of other distributions, and chains that are open.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn closed_chains_get_an_exception() {
    let world = World::new();
    let mut nft = nft(&world);
    let ranges = ["10.32.0.0/12", "fd00:1::/64"].map(|range| range.parse().unwrap());
    assert_eq!(nft.closed_chains("weft", ranges[0]).unwrap(), []);
    world.run(|| {
        shell("iptables -P FORWARD DROP");
        shell("ip6tables -A FORWARD -j REJECT");
    });
    for (range, program, last) in [
        (ranges[0], "iptables", ""),
        (
            ranges[1],
            "ip6tables",
            "-A FORWARD -j REJECT --reject-with icmp6-port-unreachable\n",
        ),
    ] {
        let shown = || world.run(|| shell(&format!("{program} -S FORWARD")));
        let before = shown();
        // The other family's chain sees no packets of the range.
        let mut closed = || nft.closed_chains("weft", range).unwrap();
        let [chain] = &closed()[..] else {
            panic!("{:?}", closed());
        };
        assert!(chain.is_iptables());
        nft.apply(&chain.accept("weft")).unwrap();
        let pass = "-A FORWARD -i weft -j ACCEPT\n-A FORWARD -o weft -j ACCEPT\n";
        assert!(shown().ends_with(&format!("{pass}{last}")), "{}", shown());
        let closed = nft.closed_chains("weft", range).unwrap();
        assert_eq!(closed[0].accept("weft"), []);
        // This also works if the chain no longer drops packets.
        world.run(|| shell(&format!("{program} -P FORWARD ACCEPT")));
        let steps = nft.remove_accept_rules("weft").unwrap();
        nft.apply(&steps).unwrap();
        assert_eq!(
            shown(),
            before.replace("-P FORWARD DROP", "-P FORWARD ACCEPT")
        );
    }
}

/// ufw and many scripts use such a chain to log dropped packets. Rules after the jump are never
/// reached.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn an_exception_comes_before_the_jump_to_a_chain_that_drops() {
    let world = World::new();
    let mut nft = nft(&world);
    let range = "10.32.0.0/12".parse().unwrap();
    world.run(|| {
        for rule in [
            "-N USER",
            "-A USER -j RETURN",
            "-A USER -j DROP",
            "-N LAST",
            "-A LAST -j REJECT",
            "-A FORWARD -j USER",
            "-A FORWARD -j LAST",
        ] {
            shell(&format!("iptables {rule}"));
        }
    });
    let closed = nft.closed_chains("weft", range).unwrap();
    let steps: Vec<_> = closed
        .iter()
        .flat_map(|chain| chain.accept("weft"))
        .collect();
    nft.apply(&steps).unwrap();
    let expected = "-P FORWARD ACCEPT\n-A FORWARD -j USER\n-A FORWARD -i weft -j ACCEPT\n\
                    -A FORWARD -o weft -j ACCEPT\n-A FORWARD -j LAST\n";
    assert_eq!(world.run(|| shell("iptables -S FORWARD")), expected);

    world.run(|| {
        shell(
            "nft 'flush ruleset; table inet mine { chain last { reject; }; chain forward {
                 type filter hook forward priority 0; jump last; }; }'",
        );
    });
    let closed = nft.closed_chains("weft", range).unwrap();
    let found: Vec<_> = closed.iter().map(|chain| chain.pods).collect();
    assert_eq!(found, [Passage::Closed]);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn rules_of_a_closed_chain_that_accept_pods_are_detected() {
    let world = World::new();
    let mut nft = nft(&world);
    let answers = "ct state established,related accept";
    for (rules, pods) in [
        ("iifname { \"lo\", \"weft\" } accept", Passage::Open),
        ("iifname \"we*\" accept", Passage::Open),
        (
            "ip saddr { 10.0.0.0/8, 192.168.0.0/16 } accept",
            Passage::Open,
        ),
        ("ip saddr 10.0.0.0/8 accept", Passage::Open),
        ("ip saddr 10.0.0.0/9 accept", Passage::Open),
        ("ip daddr 10.32.0.0/12 accept", Passage::Open),
        ("ip saddr != 192.168.0.0/16 accept", Passage::Unclear),
        ("meta mark 7 accept", Passage::Unclear),
        ("iifname \"eth0\" accept", Passage::Closed),
        ("ip saddr 10.32.0.0/16 accept", Passage::Closed),
        (
            "ip saddr { 10.0.0.0/16, 192.168.0.0/16 } accept",
            Passage::Closed,
        ),
        ("ip saddr { 10.32.0.0, 10.0.0.1 } accept", Passage::Closed),
        ("tcp dport 22 accept", Passage::Closed),
        ("ip6 saddr fd00::/8 accept", Passage::Closed),
    ] {
        world.run(|| {
            shell(&format!(
                "nft 'flush ruleset; table inet mine {{ chain forward {{
                     type filter hook forward priority 0; policy drop; {rules}; {answers}; }}; }}'"
            ));
        });
        let closed = nft.closed_chains("weft", "10.32.0.0/12".parse().unwrap());
        let found: Vec<_> = closed.unwrap().iter().map(|chain| chain.pods).collect();
        assert_eq!(found, [pods], "{rules}");
    }
    for open in [
        "policy accept; iifname \"eth0\" drop",
        "policy drop; accept",
    ] {
        world.run(|| {
            shell(&format!(
                "nft 'flush ruleset; table ip6 other {{ chain forward {{
                     type filter hook forward priority 0; policy drop; }}; }}
                 table inet mine {{ chain forward {{ type filter hook forward priority 0; {open}; }}; }}'"
            ));
        });
        let closed = nft.closed_chains("weft", "10.32.0.0/12".parse().unwrap());
        assert_eq!(closed.unwrap(), [], "{open}");
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn only_chains_that_drop_all_pod_packets_are_found() {
    let world = World::new();
    let mut nft = nft(&world);
    let _tap = world.run(|| {
        let options = TapOptions {
            name: "weft-tap",
            queues: 1,
            vnet_hdr: true,
            offloads: Offloads::NONE,
        };
        Tap::open(&options).unwrap()
    });
    let mut look = |hook: &str, rules: &str| {
        world.run(|| {
            let (family, hook) = hook.split_once(' ').unwrap();
            let chain = format!("type filter hook {hook} priority 0; {rules};");
            shell(&format!(
                "nft 'flush ruleset; table {family} mine {{ chain user {{ }}; chain base {{ {chain} }}; }}'"
            ));
        });
        let range = "10.32.0.0/12".parse().unwrap();
        let found = nft
            .dropping_chains("weft", "weft-tap", "vw", range)
            .unwrap();
        found.into_iter().map(|chain| chain.sees).next()
    };
    for (hook, sees) in [
        ("bridge prerouting", Sees::IntoBridge),
        ("bridge forward", Sees::IntoBridge),
        ("bridge input", Sees::IntoBridge),
        ("bridge postrouting", Sees::OutOfBridge),
        ("netdev ingress device weft-tap", Sees::FromRouter),
        ("inet input", Sees::ToMachine),
        ("ip input", Sees::ToMachine),
    ] {
        assert_eq!(look(hook, "policy drop"), Some(sees), "{hook}");
        assert_eq!(look(hook, "counter drop"), Some(sees), "{hook}");
        assert_eq!(look(hook, "policy accept"), None, "{hook}");
        assert_eq!(look(hook, "ip protocol tcp drop"), None, "{hook}");
        assert_eq!(look(hook, "iifname \"weft*\" accept; drop"), None, "{hook}");
        assert_eq!(look(hook, "ip protocol tcp accept; drop"), None, "{hook}");
    }
    assert_eq!(look("netdev ingress device lo", "policy drop"), None);
    assert_eq!(look("inet output", "policy drop"), None);
    for (rules, drops) in [
        ("iif lo accept; ct state established,related accept", true),
        ("ct state { established, related } accept", true),
        (
            "ct state vmap { established : accept, invalid : drop }",
            true,
        ),
        ("iifname { \"lo\", \"eth0\" } accept; jump user", true),
        ("iifname \"eth0\" tcp dport 22 accept", true),
        ("tcp dport 22 accept", false),
        ("ct state new,established accept", false),
        ("ct state != established accept", false),
        ("ip saddr 10.0.0.0/8 accept", false),
        ("iifname { \"lo\", \"weft\" } accept", false),
    ] {
        let found = look("inet input", &format!("policy drop; {rules}"));
        assert_eq!(found.is_some(), drops, "{rules}");
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn legacy_iptables_rules_are_evaluated_like_the_kernel() {
    let world = World::new();
    let range = "10.32.0.0/12".parse().unwrap();
    let look = |rules: &str| {
        world.run(|| {
            shell("iptables-legacy -P FORWARD ACCEPT; iptables-legacy -F; iptables-legacy -X");
            for rule in rules.split("; ") {
                shell(&format!("iptables-legacy {rule}"));
            }
            iptables::forward("weft", range).unwrap()
        })
    };
    let both = "-A FORWARD -i weft -j ACCEPT; -A FORWARD -o weft -j ACCEPT";
    let reject = "-A FORWARD -j REJECT";
    let answers = "-A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT";
    for (rules, passage) in [
        ("-P FORWARD ACCEPT".to_owned(), Passage::Open),
        ("-P FORWARD DROP".to_owned(), Passage::Closed),
        (reject.to_owned(), Passage::Closed),
        (format!("{both}; {reject}"), Passage::Open),
        (format!("{reject}; {both}"), Passage::Closed),
        (
            format!("-A FORWARD -i weft -j ACCEPT; {reject}"),
            Passage::Closed,
        ),
        (
            format!("-A FORWARD -i weft -j ACCEPT; {answers}; {reject}"),
            Passage::Open,
        ),
        (
            format!("-A FORWARD -i weft -p tcp -j ACCEPT; {answers}; {reject}"),
            Passage::Closed,
        ),
        (
            format!("-A FORWARD -s 10.0.0.0/8 -j ACCEPT; {answers}; {reject}"),
            Passage::Open,
        ),
        (
            format!("-A FORWARD -i weft -s 10.32.0.0/16 -j ACCEPT; {answers}; {reject}"),
            Passage::Closed,
        ),
        (
            format!("-N USER; -A FORWARD -j USER; -A USER -i we+ -j ACCEPT; {answers}; {reject}"),
            Passage::Open,
        ),
        (
            format!("-A FORWARD -m mark --mark 1 -j ACCEPT; {reject}"),
            Passage::Unclear,
        ),
    ] {
        assert_eq!(look(&rules), passage, "{rules}");
    }
}

fn shell(command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Each namespace has entries of its own.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn tracked_connections_are_counted() {
    let world = World::new();
    let up = "ip link set lo up && nft 'add table t; add chain t c { type filter hook output \
              priority 0; }; add rule t c ct state new accept'";
    let run = || Command::new("sh").args(["-c", up]).status().unwrap();
    assert!(world.run(run).success());
    let before = world.run(Conntrack::read).unwrap();
    assert_eq!((before.used, before.dropped, before.evicted), (0, 0, 0));
    let send = || {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        for port in 1..=7 {
            // Nobody listens, which the kernel reports at the next call.
            let _ = socket.send_to(b"x", ("127.0.0.1", port));
        }
        Conntrack::read().unwrap()
    };
    let after = world.run(send);
    assert_eq!((after.used, after.limit), (7, before.limit));
}
