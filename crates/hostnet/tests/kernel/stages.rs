//! Changes that exceed the send buffer, as in a user namespace.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};
use std::ops::Range;
use std::process::Command;
use std::thread;

use hostnet::buffers;
use hostnet::nft::{
    Base, Chain, ChainKind, Element, Elements, Expr, Family, Field, Hook, HookPoint, Meta, Nft,
    Operator, Register, Rule, Set, Step, Table, Verdict, plan,
};
use nix::sys::socket::{getsockopt, setsockopt, sockopt};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::nft::{planned, shown};
use crate::world::World;

/// Room for 850 to 2,500 elements.
const SMALL: usize = 20_000;
/// The usual `net.core.wmem_max`.
const USUAL: usize = 212_992;

/// A socket like that of a machine with this `net.core.wmem_max`.
fn limited(world: &World, wmem_max: usize) -> Nft {
    let nft = Nft::open_in(&world.ns).unwrap();
    buffers::set_send(&nft, wmem_max).unwrap();
    nft
}

/// Returns the number of transactions.
fn apply(nft: &mut Nft, steps: &[Step]) -> u32 {
    let before = nft.generation().unwrap();
    nft.apply(steps).unwrap();
    nft.generation().unwrap() - before
}

fn assert_installed(nft: &mut Nft, table: &Table) {
    assert_eq!(planned(nft, table), []);
}

fn change(nft: &mut Nft, old: Option<&Table>, new: &Table) -> u32 {
    apply(nft, &plan(old.map(Table::as_observed).as_ref(), new))
}

fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from(0x7f01_0000 + number)
}

fn key(number: u32) -> Vec<u8> {
    address(number).octets().to_vec()
}

fn set(name: &str, numbers: Range<u32>) -> Set {
    Set {
        name: name.to_owned(),
        key: vec![Field::Ipv4],
        value: Vec::new(),
        ranges: false,
        counts: false,
        timeout: None,
        elements: numbers.map(|number| key(number).into()).collect(),
    }
}

/// Maps each number to a larger one. Ranges are adjacent.
fn map(name: &str, numbers: Range<u32>, offset: u32, ranges: bool) -> Set {
    let element = |number| Element {
        key: key(number),
        end: ranges.then(|| key(number + 1)),
        value: key(number + offset),
    };
    Set {
        value: vec![Field::Ipv4],
        ranges,
        elements: numbers.map(element).collect(),
        ..set(name, 0..0)
    }
}

/// Accepts a packet if its destination leads through these sets.
fn accept(sets: &[Set]) -> Rule {
    let (key, to) = (Register::FIRST, Register::FIRST);
    let mut exprs = vec![
        Expr::Meta(Meta::NfProto),
        Expr::Compare(Operator::Is, vec![2]),
        Expr::Payload {
            base: Base::Network,
            offset: 16,
            len: 4,
            to,
        },
    ];
    exprs.extend(
        sets.iter()
            .map(|set| match (set.name.clone(), set.value.is_empty()) {
                (set, true) => Expr::Lookup {
                    set,
                    key,
                    absent: false,
                },
                (map, false) => Expr::Find { map, key, to },
            }),
    );
    exprs.extend([
        Expr::Count("accepted".to_owned()),
        Expr::Verdict(Verdict::Accept),
        Expr::Comment("allowed"),
    ]);
    Rule(exprs)
}

/// Drops the outgoing packets that no rule accepts.
fn table(name: &str, priority: i32, rules: Vec<Rule>, sets: Vec<Set>) -> Table {
    let chain = |name: &str, hook, rules| Chain {
        name: name.to_owned(),
        hook,
        rules,
    };
    let (kind, at) = (ChainKind::Filter, HookPoint::Output);
    let verdicts = [Verdict::Jump("judge".to_owned()), Verdict::Drop];
    let verdicts = verdicts.map(|verdict| Rule(vec![Expr::Verdict(verdict)]));
    Table {
        family: Family::Inet,
        name: name.to_owned(),
        counters: vec!["accepted".to_owned()],
        sets,
        chains: vec![
            chain("judge", None, rules),
            chain("out", Some(Hook { kind, at, priority }), verdicts.into()),
        ],
    }
}

fn allowing(numbers: Range<u32>) -> Table {
    let sets = vec![set("allowed", numbers)];
    table("t", 0, vec![accept(&sets)], sets)
}

/// Stages read such rules from the kernel and write them back.
fn like_a_name_rule() -> Rule {
    let (base, to) = (Base::Transport, Register::FIRST);
    Rule(vec![
        Expr::Payload {
            base,
            offset: 20,
            len: 7,
            to,
        },
        Expr::Mask(vec![0xdf; 7]),
        Expr::Hash(7),
        Expr::Compare(Operator::IsNot, vec![0; 4]),
        Expr::Constant {
            value: vec![7; 2],
            to,
        },
        Expr::SetZone,
    ])
}

/// Most tables have the same hooks, rules and types of sets. One set has the name of a stand-in.
fn any_table(name: &'static str) -> impl Strategy<Value = Table> {
    let rarely = || prop::bool::weighted(0.15);
    let len = prop_oneof![0..3u32, 499..502u32, 0..900u32];
    let sets = vec((0..900u32, len, 0..2u32, rarely()), 2..=4);
    (sets, rarely(), rarely()).prop_map(move |(sets, has_moved, has_unused)| {
        let sets = sets.into_iter().zip(["a", "b", "c", "a_next0"]).enumerate();
        let sets = Vec::from_iter(
            sets.map(|(index, ((first, len, offset, is_retyped), name))| {
                let numbers = first..first + len;
                match (index + usize::from(is_retyped)) % 3 {
                    2 => Set {
                        counts: true,
                        ..set(name, numbers)
                    },
                    kind => map(name, numbers, offset, kind == 0),
                }
            }),
        );
        let rules = sets.chunks(1).skip(has_unused.into()).map(accept);
        let rules = rules.chain([like_a_name_rule()]).collect();
        table(name, has_moved.into(), rules, sets)
    })
}

/// The sorted lines of the ruleset without elements, with each rule's expressions.
fn listed(world: &World) -> Vec<String> {
    let mut nft = Command::new("nft");
    nft.args(["--terse", "--debug=netlink", "list", "ruleset"]);
    let output = world.run(|| nft.output().expect("nft is installed"));
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    // The other lines have handles.
    let lines = text
        .lines()
        .filter(|line| line.starts_with(['\t', ' ']) && !line.contains("element"));
    let mut lines: Vec<_> = lines.map(str::to_owned).collect();
    lines.sort();
    lines
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(12) })]

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn stages_end_like_a_single_transaction(
        versions in vec([any_table("one"), any_table("two")], 4),
        wmem_max in 14_000..2 * SMALL,
    ) {
        let (whole, staged) = (World::new(), World::new());
        let (mut large, mut small) = (limited(&whole, 2 * USUAL), limited(&staged, wmem_max));
        let mut last = [None, None];
        for tables in &versions {
            let of_table = |index: usize| plan(last[index].as_ref(), &tables[index]);
            let steps = [0, 1].map(of_table);
            for of_table in &steps {
                prop_assert!(apply(&mut large, of_table) <= 1);
            }
            apply(&mut small, &steps.concat());
            for table in tables {
                assert_installed(&mut large, table);
                assert_installed(&mut small, table);
            }
            prop_assert_eq!(listed(&staged), listed(&whole));
            last = tables.each_ref().map(|table| Some(table.as_observed()));
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn megabytes_load_with_the_usual_buffer() {
    let world = World::new();
    let mut nft = limited(&world, USUAL);
    let table = allowing(0..140_000);
    assert!(change(&mut nft, None, &table) > 10);
    assert_installed(&mut nft, &table);
}

/// Both versions allow the same addresses. Any mix of their elements gives other verdicts.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn packets_never_see_a_part_of_a_change() {
    const HALF: u32 = 2000;
    let versions = [0, HALF].map(|offset| {
        let sets = vec![
            map("classes", 0..2 * HALF, offset, false),
            set("allowed", offset..offset + HALF),
        ];
        table("t", 0, vec![accept(&sets)], sets)
    });
    let world = World::new();
    world.netlink().set_up(1).unwrap();
    let mut nft = limited(&world, SMALL);
    change(&mut nft, None, &versions[0]);
    let socket = world.run(|| UdpSocket::bind("0.0.0.0:9").unwrap());
    let mut accepted = 0;
    thread::scope(|scope| {
        let changes = scope.spawn(|| {
            for turn in 0..10 {
                let (old, new) = (&versions[turn % 2], &versions[1 - turn % 2]);
                assert!(change(&mut nft, Some(old), new) > 4);
            }
        });
        while accepted == 0 || !changes.is_finished() {
            for number in (0..2 * HALF).step_by(199) {
                // The sender learns of a drop in the output hook.
                let sent = socket.send_to(&[], (address(number), 9));
                let expected = (number >= HALF).then_some(ErrorKind::PermissionDenied);
                assert_eq!(sent.err().map(|error| error.kind()), expected, "{number}");
                accepted += u64::from(number < HALF);
            }
        }
    });
    assert_eq!(
        nft.counters(Family::Inet, "t").unwrap()["accepted"].packets,
        accepted
    );
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn stages_that_fail_change_nothing() {
    let world = World::new();
    let mut nft = limited(&world, SMALL);
    let mut invalid = allowing(0..5000);
    invalid.counters.clear();
    let invalid = vec![Step::Replace(invalid)];
    assert!(nft.apply(&invalid).unwrap_err().is_missing());
    assert_eq!(shown(&world), "");

    let table = allowing(0..5000);
    change(&mut nft, None, &table);
    let delete = |name: &str, numbers| {
        Step::DelElements(Elements {
            table: table.reference(),
            set: name.to_owned(),
            elements: set(name, numbers).elements,
        })
    };
    for steps in [
        invalid,
        vec![delete("allowed", 0..5001)],
        vec![delete("missing", 0..5000)],
        vec![delete("allowed", 0..5000), delete("missing", 0..1)],
    ] {
        let error = nft.apply(&steps).unwrap_err();
        assert!(error.is_missing(), "{error}");
        assert_installed(&mut nft, &table);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn rules_that_do_not_fit_name_the_needed_limit() {
    let world = World::new();
    let sets = vec![set("allowed", 0..5000)];
    let steps = [Step::Replace(table("t", 0, vec![accept(&sets); 300], sets))];
    let error = limited(&world, SMALL)
        .apply(&steps)
        .unwrap_err()
        .to_string();
    assert_eq!(shown(&world), "");
    let (_, rest) = error.split_once("net.core.wmem_max=").expect(&error);
    let needed: usize = rest.split_once('`').unwrap().0.parse().unwrap();
    limited(&world, needed - 1).apply(&steps).unwrap_err();
    limited(&world, needed).apply(&steps).unwrap();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn errors_that_overflow_the_receive_buffer_keep_their_cause() {
    let world = World::new();
    let mut nft = limited(&world, USUAL);
    buffers::set_receive(&nft, SMALL).unwrap();
    let table = allowing(0..1);
    let error = nft
        .apply(&vec![Step::DelChain(table.chain("missing")); 2000])
        .unwrap_err();
    assert!(error.is_missing(), "{error}");
    assert_eq!(change(&mut nft, None, &table), 1);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn the_send_buffer_is_enlarged_with_any_privileges() {
    let nft = Nft::open_in(&World::new().ns).unwrap();
    let initial = getsockopt(&nft, sockopt::SndBuf).unwrap();
    setsockopt(&nft, sockopt::SndBuf, &(64 << 20)).unwrap();
    assert!(initial >= getsockopt(&nft, sockopt::SndBuf).unwrap());
}
