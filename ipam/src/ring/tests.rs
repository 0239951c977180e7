//! Property tests of rings, compared with a plain list that has one claim per address.

use std::assert_matches;

use proptest::prelude::*;

use super::*;

pub(crate) fn universe(net: &str) -> Universe {
    Universe::new(net.parse().unwrap()).unwrap()
}

pub(crate) fn name(text: &str) -> PeerName {
    text.parse().unwrap()
}

/// A ring whose pool is divided among these nodes. The shares differ by at most a factor of two.
pub(crate) fn divided(universe: Universe, names: &[&str]) -> Ring {
    fn divide(range: Range, names: &[&str], segments: &mut Vec<Segment>) {
        if let [owner] = names {
            let claim = Claim {
                epoch: 0,
                version: 1,
                block: 0,
                owner: name(owner),
            };
            return segments.push(Segment { range, claim });
        }
        let (lower, upper) = range.halves().unwrap();
        let (some, others) = names.split_at(names.len() / 2);
        divide(lower, some, segments);
        divide(upper, others, segments);
    }
    let mut segments = Vec::new();
    divide(universe.range(), names, &mut segments);
    let alive = Member {
        incarnation: 2,
        gone: 0,
    };
    let roster = names.iter().map(|text| (name(text), alive)).collect();
    let mut ring = Ring::undecided(universe);
    let delta = Delta {
        universe,
        segments,
        roster,
    };
    ring.merge(&delta).unwrap();
    ring
}

const NET: &str = "10.0.0.0/28";
const SIZE: u128 = 16;

fn any_peer() -> impl Strategy<Value = PeerName> {
    prop::sample::select(vec![name("a"), name("b"), name("c")])
}

fn any_claim() -> impl Strategy<Value = Claim> {
    (0u32..3, 1u64..4, 0u32..4, any_peer()).prop_map(|(epoch, version, block, owner)| Claim {
        epoch,
        version,
        block,
        owner,
    })
}

/// Arbitrary claims on arbitrary ranges, including combinations that the protocol never creates.
pub(crate) fn any_delta() -> impl Strategy<Value = Delta> {
    let claims = prop::collection::vec(prop::option::of(any_claim()), SIZE as usize);
    let member = (0u32..3, 0u32..3).prop_map(|(incarnation, gone)| Member { incarnation, gone });
    let roster = prop::collection::vec((any_peer(), member), 0..4);
    (claims, roster).prop_map(|(claims, roster)| {
        let universe = universe(NET);
        let first = universe.range().first();
        let segments = (first..)
            .zip(claims)
            .filter_map(|(at, claim)| {
                Some(Segment {
                    range: Range::single(at),
                    claim: claim?,
                })
            })
            .collect();
        Delta {
            universe,
            segments,
            roster: roster.into_iter().collect(),
        }
    })
}

pub(crate) fn any_ring() -> impl Strategy<Value = Ring> {
    any_delta().prop_map(|delta| {
        let mut ring = Ring::undecided(delta.universe);
        ring.merge(&delta).unwrap();
        ring
    })
}

fn merged(ring: &Ring, other: &Ring) -> Ring {
    let mut ring = ring.clone();
    ring.merge(&other.delta()).unwrap();
    ring
}

fn addresses(ring: &Ring) -> impl Iterator<Item = u128> + use<> {
    let range = ring.universe().range();
    range.first()..=range.last()
}

fn claims(ring: &Ring) -> Vec<Option<Claim>> {
    addresses(ring).map(|at| ring.claim(at).cloned()).collect()
}

/// Checks R1 and R2 of docs/internals/ipam.md: the ring covers the universe exactly once, without redundant
/// tokens.
fn assert_well_formed(ring: &Ring) {
    let ranges: Vec<_> = ring.ranges().collect();
    assert_eq!(ranges[0].0.first(), ring.universe().range().first());
    assert_eq!(
        ranges[ranges.len() - 1].0.last(),
        ring.universe().range().last()
    );
    for pair in ranges.windows(2) {
        assert_eq!(pair[0].0.last() + 1, pair[1].0.first(), "{ring:?}");
        assert_ne!(pair[0].1, pair[1].1, "redundant token: {ring:?}");
    }
    let sizes: u128 = ring.owners().values().sum();
    let undecided: u128 = ring
        .ranges()
        .filter(|(_, claim)| claim.is_none())
        .map(|(range, _)| range.size())
        .sum();
    assert_eq!(sizes + undecided, ring.universe().range().size());
}

proptest! {
    #[test]
    fn merge_is_commutative(a in any_ring(), b in any_ring()) {
        prop_assert_eq!(merged(&a, &b), merged(&b, &a));
    }

    #[test]
    fn merge_is_associative(a in any_ring(), b in any_ring(), c in any_ring()) {
        prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
    }

    #[test]
    fn merge_is_idempotent(a in any_ring(), b in any_ring()) {
        let once = merged(&a, &b);
        prop_assert_eq!(&merged(&once, &b), &once);
        prop_assert_eq!(&merged(&once, &once), &once);
    }

    /// Each address gets the greater claim, the ring stays well-formed, and every change is
    /// reported.
    #[test]
    fn merge_takes_the_greater_claim(a in any_ring(), delta in any_delta()) {
        let mut model = claims(&a);
        let first = a.universe().range().first();
        for segment in &delta.segments {
            for at in segment.range.first()..=segment.range.last() {
                let mine = &mut model[usize::try_from(at - first).unwrap()];
                *mine = mine.take().max(Some(segment.claim.clone()));
            }
        }
        let before = claims(&a);
        let mut ring = a;
        let reassigned = ring.merge(&delta).unwrap();
        assert_well_formed(&ring);
        let after = claims(&ring);
        prop_assert_eq!(&after, &model);
        for (i, at) in addresses(&ring).enumerate() {
            let told: Vec<_> = reassigned.iter().filter(|r| r.range.contains(at)).collect();
            if before[i] == after[i] {
                prop_assert!(told.is_empty());
            } else {
                prop_assert_eq!(told.len(), 1);
                prop_assert_eq!((&told[0].before, Some(&told[0].after)), (&before[i], after[i].as_ref()));
            }
        }
    }

    /// Compares with a replacement address by address.
    #[test]
    fn replaced_ranges_have_the_new_claims(
        ring in any_ring(),
        parts in prop::collection::vec((0u128..4, 0u128..6, prop::option::of(any_claim())), 0..4),
    ) {
        let start = ring.universe().range().first();
        let mut next = 0;
        let parts = parts.into_iter().filter_map(|(gap, more, claim)| {
            let first = start + next + gap;
            next += gap + more + 1;
            let part = Range::new(first, first + more)?;
            ring.universe().range().covers(&part).then_some((part, claim))
        });
        let parts: Vec<_> = parts.collect();
        let laid = ring.replaced(&parts);
        assert_well_formed(&laid);
        for address in addresses(&ring) {
            let part = parts.iter().find(|(part, _)| part.contains(address));
            let wanted = part.map_or(ring.claim(address), |(_, claim)| claim.as_ref());
            prop_assert_eq!(laid.claim(address), wanted);
            let within: Vec<_> = laid.claims_within(Range::single(address)).collect();
            prop_assert_eq!(within, [wanted]);
        }
    }

    /// One digest and one answer each way make two rings equal.
    #[test]
    fn a_digest_exchange_makes_rings_equal(a in any_ring(), b in any_ring()) {
        prop_assert_eq!(a.digest() == b.digest(), a == b);
        let to_a = b.answer(&a.digest()).unwrap();
        let to_b = a.answer(&b.digest()).unwrap();
        prop_assert_eq!(to_a.is_empty() && to_b.is_empty(), a == b);
        let both = merged(&a, &b);
        let (mut a, mut b) = (a, b);
        a.merge(&to_a).unwrap();
        b.merge(&to_b).unwrap();
        prop_assert_eq!(&a, &both);
        prop_assert_eq!(&b, &both);
    }

    #[test]
    fn queries_agree(ring in any_ring()) {
        assert_well_formed(&ring);
        for peer in ["a", "b", "c", "stranger"].map(name) {
            let owned = ring.owned_by(&peer);
            for at in addresses(&ring) {
                prop_assert_eq!(owned.contains(at), ring.owner_of(at) == Some(&peer));
            }
            prop_assert_eq!(ring.owners().get(&peer).copied().unwrap_or(0), owned.size());
        }
        prop_assert_eq!(ring.is_undecided(), ring.owners().is_empty());
    }

    /// Nodes edit their own ranges and exchange deltas in any order, with losses and repetitions.
    /// No two nodes ever believe that they own the same address, and all rings end equal.
    #[test]
    fn owners_editing_never_own_the_same_address(
        steps in prop::collection::vec((0usize..3, 0usize..3, 0u128..SIZE, 0u128..6, 0u8..4), 0..60)
    ) {
        let names = ["a", "b", "c"].map(name);
        let universe = universe(NET);
        let mut nodes = vec![divided(universe, &["a", "b", "c"]); 3];
        for (who, to, first, span, what) in steps {
            let range = Range::new(
                universe.range().first() + first,
                universe.range().first() + (first + span).min(SIZE - 1),
            ).unwrap();
            match what {
                0 => {
                    let before = nodes[who].clone();
                    match nodes[who].give(range, &names[who], &names[to]) {
                        Ok(delta) => prop_assert_eq!(merged_delta(&before, &delta), nodes[who].clone()),
                        Err(_) => prop_assert_eq!(&before, &nodes[who]),
                    }
                }
                1 => {
                    let owned = nodes[who].owned_by(&names[who]);
                    nodes[who].coalesce(&names[who]).unwrap();
                    prop_assert_eq!(nodes[who].owned_by(&names[who]), owned);
                }
                _ => {
                    let delta = nodes[who].delta();
                    nodes[to].merge(&delta).unwrap();
                }
            }
            for at in universe.range().first()..=universe.range().last() {
                let owners = (0..3).filter(|&i| nodes[i].owner_of(at) == Some(&names[i])).count();
                prop_assert!(owners <= 1, "{owners} owners\n{nodes:?}");
            }
        }
        let all = nodes.iter().skip(1).fold(nodes[0].clone(), |all, node| merged(&all, node));
        assert_well_formed(&all);
        for at in universe.range().first()..=universe.range().last() {
            prop_assert!(all.owner_of(at).is_some(), "an address was lost: {all:?}");
        }
    }
}

fn merged_delta(ring: &Ring, delta: &Delta) -> Ring {
    let mut ring = ring.clone();
    ring.merge(delta).unwrap();
    ring
}

#[test]
fn another_universe_is_not_merged() {
    let mut ring = Ring::undecided(universe("10.32.0.0/12"));
    let other = Ring::undecided(universe("10.0.0.0/8"));
    assert_matches!(
        ring.merge(&other.delta()),
        Err(MergeError::OtherUniverse { .. })
    );
    assert_matches!(
        ring.answer(&other.digest()),
        Err(MergeError::OtherUniverse { .. })
    );
}

#[test]
fn a_ring_with_too_many_tokens_is_not_merged() {
    let universe = universe("fd00::/64");
    let first = universe.range().first();
    let segments: Vec<Segment> = (0..MAX_TOKENS as u128)
        .map(|i| Segment {
            range: Range::single(first + 2 * i),
            claim: Claim {
                epoch: 0,
                version: 1,
                block: 0,
                owner: name("a"),
            },
        })
        .collect();
    let mut ring = Ring::undecided(universe);
    let few = Delta {
        universe,
        segments: segments[..100].to_vec(),
        roster: Roster::new(),
    };
    ring.merge(&few).unwrap();
    let before = ring.clone();
    let many = Delta {
        universe,
        segments,
        roster: Roster::new(),
    };
    assert_matches!(ring.merge(&many), Err(MergeError::TooFragmented { .. }));
    assert_eq!(ring, before);
}

/// Claims of a removed node lose against the take-over, however often it has changed them since.
#[test]
fn a_take_over_overrides_later_claims_of_the_removed_node() {
    let universe = universe(NET);
    let mut successor = divided(universe, &["a", "b"]);
    let mut dead = successor.clone();
    successor.take_over(&name("a"), &name("b")).unwrap();
    let whole = dead.owned_by(&name("a")).iter().next().unwrap();
    for half in [whole.halves().unwrap().0, whole] {
        dead.give(half, &name("a"), &name("a")).unwrap();
    }
    dead.coalesce(&name("a")).unwrap();
    let lost = dead.merge(&successor.delta()).unwrap();
    assert!(dead.owned_by(&name("a")).is_empty());
    assert_eq!(
        lost.iter().map(|r| r.range.size()).sum::<u128>(),
        whole.size()
    );
    assert_eq!(merged(&successor, &dead), successor);
}

#[test]
fn giving_and_taking_back_leaves_one_token() {
    let universe = universe(NET);
    let mut ring = divided(universe, &["a", "b"]);
    let part = Range::new(universe.range().first() + 2, universe.range().first() + 4).unwrap();
    ring.give(part, &name("a"), &name("b")).unwrap();
    assert_eq!(ring.tokens(), 4);
    ring.give(part, &name("b"), &name("a")).unwrap();
    ring.coalesce(&name("a")).unwrap();
    assert_eq!(ring.tokens(), 2);
    let error = ring
        .give(universe.range(), &name("a"), &name("b"))
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "range 10.0.0.0-10.0.0.15 is not entirely owned by a: only the owner can give space away"
    );
}

#[test]
fn versions_at_the_limit_are_an_error() {
    let universe = universe(NET);
    let range = universe.range();
    let owner = name("a");
    let segment = |epoch, version| Segment {
        range,
        claim: Claim {
            epoch,
            version,
            block: 0,
            owner: owner.clone(),
        },
    };
    let mut ring = Ring::undecided(universe);
    let segments = vec![segment(u32::MAX, u64::MAX)];
    ring.merge(&Delta {
        universe,
        segments,
        roster: Roster::new(),
    })
    .unwrap();
    assert_matches!(
        ring.give(range, &owner, &name("b")),
        Err(EditError::Exhausted { .. })
    );
    assert_matches!(
        ring.take_over(&owner, &name("b")),
        Err(EditError::Exhausted { .. })
    );
}

/// A node block belongs to its owner until it is freed. It is neither taken over nor coalesced.
#[test]
fn a_node_block_stays_until_it_is_freed() {
    let universe = universe(NET);
    let mut ring = divided(universe, &["a", "b"]);
    let half = ring.owned_by(&name("a")).iter().next().unwrap();
    let block = half.halves().unwrap().1;
    ring.give_block(block, &name("a"), &name("b"), 4).unwrap();
    assert_eq!(ring.claim(block.first()).unwrap().block, 5);
    assert!(ring.give(block, &name("b"), &name("a")).is_err());
    let tokens = ring.tokens();
    ring.coalesce(&name("b")).unwrap();
    assert_eq!(ring.tokens(), tokens);
    ring.take_over(&name("b"), &name("a")).unwrap();
    assert_eq!(
        ring.owned_by(&name("b")).iter().collect::<Vec<_>>(),
        [block]
    );
    ring.free_blocks(&name("b"), &name("a")).unwrap();
    let freed = ring.claim(block.first()).unwrap();
    assert_eq!((&freed.owner, freed.block), (&name("a"), 6));
    assert!(freed.is_unconfirmed());
    // The next block there has a greater number than the freed one.
    ring.confirm(universe.range(), &name("a")).unwrap();
    ring.give_block(block, &name("a"), &name("b"), 0).unwrap();
    assert_eq!(ring.claim(block.first()).unwrap().block, 7);
}
