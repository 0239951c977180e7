use super::*;

const S: fn(u64) -> Duration = Duration::from_secs;

fn id(number: u8) -> PeerId {
    PeerId([number; 8])
}

fn name(number: u8) -> PeerName {
    format!("node{number}").parse().unwrap()
}

fn records(texts: &[&str]) -> BTreeSet<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

/// Two nodes, and what each knows of the other.
struct Pair {
    nodes: [Announcements; 2],
    known: [BTreeSet<Vec<u8>>; 2],
    now: Duration,
    /// The number of records that were sent.
    sent: usize,
}

impl Pair {
    fn new() -> Self {
        let mut pair = Self {
            nodes: [1, 2].map(|seed| Announcements::new(seed, S(0))),
            known: Default::default(),
            now: S(0),
            sent: 0,
        };
        pair.meet();
        pair
    }

    fn meet(&mut self) {
        self.nodes[0].reachable(id(1), name(1), self.now);
        self.nodes[1].reachable(id(0), name(0), self.now);
    }

    /// Restarts a node, which has saved what it knows.
    fn restart(&mut self, at: u8, seed: u64) {
        let mut node = Announcements::new(seed, self.now);
        let saved = self.known[usize::from(at)].iter().rev();
        let saved = saved.map(|record| record[..].into()).collect();
        node.recall(id(1 - at), name(1 - at), saved, self.now);
        node.reachable(id(1 - at), name(1 - at), self.now);
        node.moved();
        self.nodes[usize::from(at)] = node;
    }

    /// Runs until a time. `is_lost` decides about each message.
    fn run(&mut self, until: Duration, mut is_lost: impl FnMut() -> bool) {
        loop {
            let mut quiet = true;
            for from in [0u8, 1] {
                let at = usize::from(from);
                while let Some(output) = self.nodes[at].poll_output() {
                    quiet = false;
                    match output {
                        Output::Gossip { payload, .. } => {
                            assert!(payload.len() <= MAX_GOSSIP);
                            let message = Message::decode(&payload[..]).unwrap();
                            self.sent += message.new.len();
                            if !is_lost() {
                                self.nodes[1 - at].gossip(id(from), name(from), &payload, self.now);
                            }
                        }
                        Output::Announced { records, .. } => {
                            self.known[at] = records.iter().map(|record| record.to_vec()).collect();
                        }
                        Output::Away(_) | Output::Reinstalled(_) | Output::Inquire(_) => {}
                    }
                }
            }
            if quiet {
                let next = self
                    .nodes
                    .iter()
                    .filter_map(Announcements::poll_timeout)
                    .min();
                match next.filter(|next| *next <= until) {
                    Some(next) => self.now = next,
                    None => break,
                }
                self.nodes
                    .iter_mut()
                    .for_each(|node| node.timeout(self.now));
            }
        }
        self.now = until;
    }
}

#[test]
fn changes_reach_the_peer_at_once() {
    let mut pair = Pair::new();
    for node in &mut pair.nodes {
        node.set_own(BTreeSet::new());
    }
    pair.run(S(2), || false);
    assert!(
        pair.nodes
            .iter()
            .all(|node| node.unknown().next().is_none())
    );
    for texts in [&["a", "b"][..], &["b", "c"], &["b"], &[]] {
        pair.nodes[0].set_own(records(texts));
        let now = pair.now;
        pair.run(now, || false);
        assert_eq!(pair.known[1], records(texts));
    }
}

#[test]
fn peer_that_knows_nothing_asks() {
    let mut pair = Pair::new();
    pair.nodes[0].set_own(records(&["a"]));
    while pair.nodes[0].poll_output().is_some() {}
    assert_eq!(pair.nodes[1].unknown().count(), 1);
    pair.run(S(2), || false);
    assert_eq!(pair.known[1], records(&["a"]));
    // A restarted node numbers its records anew.
    pair.nodes[0] = Announcements::new(9, pair.now);
    pair.nodes[0].set_own(records(&["b"]));
    pair.run(S(4), || false);
    assert_eq!(pair.known[1], records(&["b"]));
    pair.nodes[1].end(id(0));
    pair.run(S(4), || false);
    assert_eq!(pair.known[1], records(&[]));
}

/// The peer stays reachable meanwhile. One that is no neighbour sees no new connection, and a node
/// whose network has failed has the same addresses.
#[test]
fn changes_that_a_dead_connection_has_lost_arrive_with_the_next_one() {
    for seed in 0..50 {
        let mut random = SplitMix64::new(seed);
        let mut pair = Pair::new();
        let mut all = records(&["pod", "address"]);
        pair.nodes[0].set_own(all.clone());
        pair.nodes[1].set_own(BTreeSet::new());
        pair.run(S(2 + random.below(60)), || false);
        let (has_moved, changes) = (random.below(2) == 0, 1 + random.below(3));
        let moved_at = random.below(2);
        for change in 0..=changes {
            if has_moved && change == moved_at {
                pair.nodes[0].moved();
            }
            if change < changes {
                all.pop_first();
                all.insert(format!("x{change}").into_bytes());
                pair.nodes[0].set_own(all.clone());
            }
        }
        let now = pair.now + S(1);
        pair.run(now, || true);
        pair.nodes[0].connected(id(if has_moved { 2 } else { 1 }), now);
        if !has_moved {
            pair.nodes[1].connected(id(0), now);
        }
        pair.run(now, || false);
        assert_eq!(pair.known[1], all, "seed {seed}");
    }
}

#[test]
fn changes_arrive_soon_in_any_order() {
    for seed in 0..50 {
        let (mut pair, mut random) = (Pair::new(), SplitMix64::new(seed));
        let mut messages = Vec::new();
        for text in ["a", "b", "c", "d"] {
            pair.nodes[0].set_own(records(&[text]));
            if let Some(Output::Gossip { payload, .. }) = pair.nodes[0].poll_output() {
                messages.push((random.next_u64(), payload));
            }
        }
        messages.sort();
        for (_, payload) in messages {
            pair.nodes[1].gossip(id(0), name(0), &payload, S(0));
        }
        pair.run(S(5), || false);
        assert_eq!(pair.known[1], records(&["d"]), "seed {seed}");
    }
}

#[test]
fn lost_messages_are_repaired() {
    for seed in 0..50 {
        let mut random = SplitMix64::new(seed);
        let mut pair = Pair::new();
        let mut all = BTreeSet::new();
        for number in 0..40 {
            all.insert(format!("{number}").into_bytes());
            if number % 3 == 0 {
                all.pop_first();
            }
            pair.nodes[0].set_own(all.clone());
            let until = pair.now + S(1);
            pair.run(until, || random.below(2) == 0);
        }
        let until = pair.now + S(120);
        pair.run(until, || false);
        assert_eq!(pair.known[1], all, "seed {seed}");
    }
}

#[test]
fn many_records_need_several_messages() {
    let mut pair = Pair::new();
    let large = |number: usize| format!("{number:0>4000}").into_bytes();
    let all: BTreeSet<_> = (0..200).map(large).collect();
    pair.nodes[0].set_own(all.clone());
    pair.run(S(1), || false);
    assert_eq!(pair.known[1], all);
}

/// What a peer announces is limited (I6).
#[test]
fn i6_records_of_a_peer_are_limited() {
    let mut node = Announcements::new(1, S(0));
    node.reachable(id(1), name(1), S(0));
    let new = (1..10_000).map(|number| Numbered {
        number,
        record: vec![0; 1000],
    });
    let message = Message {
        run: 7,
        since: 0,
        upto: 10_000,
        last: 10_000,
        new: new.collect(),
        ..Message::default()
    };
    node.gossip(id(1), name(1), &message.encode_to_vec(), S(0));
    let Some(Output::Announced { records, .. }) = node.poll_output() else {
        panic!("nothing was announced")
    };
    assert_eq!(records.len(), MAX_RECORDS);
    node.gossip(id(1), name(1), b"no message", S(0));
    assert_eq!(node.poll_output(), None);
}

/// The peer has the old records or the new ones, whichever messages are lost.
#[test]
fn restarted_node_is_never_known_in_part() {
    let large = |first: usize| (first..first + 200).map(|n| format!("{n:0>4000}").into_bytes());
    let [old, new] = [0, 100].map(|first| large(first).collect::<BTreeSet<_>>());
    for seed in 0..10 {
        let mut random = SplitMix64::new(seed);
        let mut pair = Pair::new();
        pair.nodes[0].set_own(old.clone());
        pair.run(S(1), || false);
        pair.nodes[1].stopped(id(0), pair.now);
        pair.nodes[0] = Announcements::new(9, pair.now);
        pair.meet();
        pair.run(S(100), || false);
        assert!(pair.known[1] == old, "seed {seed}");
        pair.nodes[0].set_own(new.clone());
        for second in 100..130 {
            pair.run(S(second), || random.below(2) == 0);
            assert!([&old, &new].contains(&&pair.known[1]), "seed {seed}");
        }
        pair.run(S(300), || false);
        assert!(pair.known[1] == new, "seed {seed}");
    }
}

#[test]
fn i6_peers_that_are_away_are_limited_in_number_and_time() {
    let ended = |node: &mut Announcements| {
        let outputs = std::iter::from_fn(|| node.poll_output());
        let ended = outputs.filter_map(|output| match output {
            Output::Announced { id, records, .. } if records.is_empty() => Some(id),
            _ => None,
        });
        ended.collect::<Vec<_>>()
    };
    let numbered = |number: u64| PeerId(number.to_le_bytes());
    let mut node = Announcements::new(1, S(0));
    for number in 0..MAX_PEERS as u64 + 2 {
        node.recall(numbered(number), name(1), Vec::new(), S(number));
        if number == 0 {
            node.reachable(numbered(0), name(1), S(0));
        }
    }
    assert_eq!(ended(&mut node), [1, 2].map(numbered));
    assert_eq!((node.evicted(), node.peers.len()), (2, MAX_PEERS));
    node.timeout(retention() + S(4));
    assert_eq!(ended(&mut node), [3, 4].map(numbered));
}

#[test]
fn repetitions_become_rare_but_later_while_connections_change_in_a_small_cluster() {
    let rare = vec![1, 2, 4, 8, 16, 32, 64, 128, 192];
    for (peers, connects, expected) in [
        (10, false, rare.clone()),
        (10, true, (1..8).chain(rare[3..].iter().copied()).collect()),
        (200, true, rare),
    ] {
        let (mut node, mut now) = (Announcements::new(1, S(0)), S(0));
        (0..peers).for_each(|peer| node.recall(id(peer), name(peer), Vec::new(), now));
        for text in ["a", "b"] {
            node.set_own(records(&[text]));
            let repeats = |_: &u32| {
                node.outputs.clear();
                if connects {
                    node.connected(id(0), now);
                }
                now = node.poll_timeout().unwrap();
                node.timeout(now);
                matches!(node.poll_output(), Some(Output::Gossip { to: None, .. }))
            };
            assert_eq!(Vec::from_iter((1..=200).filter(repeats)), expected);
        }
    }
}

/// Each run numbers the records in another order.
#[test]
fn restarts_send_only_records_that_the_other_side_lacks() {
    for seed in 0..50 {
        let (mut pair, mut random) = (Pair::new(), SplitMix64::new(seed));
        let mut record = || format!("{:x<300}", random.next_u64()).into_bytes();
        let mut own = [(); 2].map(|()| BTreeSet::from([(); 5].map(|()| record())));
        let settle = |pair: &mut Pair, own: &[BTreeSet<Vec<u8>>; 2]| {
            for (node, own) in pair.nodes.iter_mut().zip(own) {
                node.set_own(own.clone());
                node.connected(id(9), pair.now);
            }
            pair.run(pair.now + S(4), || false);
            assert!(pair.known.iter().eq(own.iter().rev()), "seed {seed}");
            assert!(pair.nodes.iter().all(|node| node.unknown().count() == 0));
            std::mem::take(&mut pair.sent)
        };
        settle(&mut pair, &own);
        for round in 0..8u8 {
            let at = usize::from(round % 2);
            let is_damaged = round % 3 == 2;
            if is_damaged {
                pair.known[at].pop_last();
            }
            pair.restart(round % 2, 100 + u64::from(round));
            let sent = settle(&mut pair, &own);
            assert_eq!(sent, if is_damaged { 5 } else { 0 }, "seed {seed}");
            for own in &mut own {
                own.pop_first();
                own.insert(record());
            }
            assert_eq!(settle(&mut pair, &own), 2, "seed {seed}");
        }
    }
}

#[test]
fn versions_depend_on_content_and_not_on_numbers() {
    let of = |texts: &[&str]| {
        version(
            &(1..)
                .zip(texts.iter().map(|it| it.as_bytes().into()))
                .collect(),
        )
    };
    assert_eq!(of(&["b", "a"]), (of(&["a", "b"]).0, vec![2, 1]));
    assert_ne!(of(&["ab", "c"]).0, of(&["a", "bc"]).0);
}

#[test]
fn the_index_of_names_follows_renamed_and_ended_peers() {
    let (mut node, mut random) = (Announcements::new(1, S(0)), SplitMix64::new(1));
    for _ in 0..500 {
        let [step, peer, called, ..] = random.next_u64().to_le_bytes().map(|byte| byte % 4);
        match step {
            0 => node.recall(id(peer), name(called), Vec::new(), S(0)),
            1 => node.reachable(id(peer), name(called), S(0)),
            2 => node.stopped(id(peer), S(0)),
            _ => node.end(id(peer)),
        }
        let named = node.peers.iter().map(|(id, peer)| (peer.name.clone(), *id));
        assert_eq!(node.named, named.collect());
    }
}

#[test]
fn withdrawn_records_return_if_their_owner_answers() {
    let mut pair = Pair::new();
    pair.nodes[1].set_own(records(&["pod"]));
    pair.run(S(2), || false);
    pair.nodes[0].withdraw(&name(1), &[id(1)], S(2));
    pair.run(S(3), || true);
    assert_eq!(pair.known[0], records(&["pod"]));
    pair.nodes[0].withdraw(&name(1), &[id(2)], S(3));
    pair.run(S(4), || true);
    assert_eq!(pair.known[0], records(&[]));
    pair.run(S(8), || false);
    assert_eq!(pair.known[0], records(&["pod"]));
}

#[test]
fn recalled_records_are_withdrawn_once_a_namesake_is_known() {
    let mut node = Announcements::new(1, S(0));
    node.recall(id(1), name(1), vec![Record::from(&b"pod"[..])], S(0));
    assert!(!node.introduce(id(1), &name(1), S(0)));
    assert!(node.introduce(id(2), &name(1), S(0)));
    let withdrawn = Output::Announced {
        id: id(1),
        name: name(1),
        records: Vec::new(),
    };
    assert_eq!(node.poll_output(), Some(withdrawn));
    assert_eq!(node.poll_output(), Some(Output::Reinstalled(id(2))));
}

#[test]
fn a_late_node_asks_less_often() {
    let questions = |slowdown| {
        let (mut pair, mut count) = (Pair::new(), 0);
        for node in &mut pair.nodes {
            node.set_slowdown(slowdown);
        }
        // Nodes that do not know their records yet only ask.
        pair.run(S(20), || {
            count += 1;
            true
        });
        count
    };
    let late = questions(Slowdown::for_delay(S(1)));
    assert!(late > 0 && 2 * late <= questions(Slowdown::NONE), "{late}");
}

impl Announcements {
    /// The reachable peers whose current records are not known yet.
    fn unknown(&self) -> impl Iterator<Item = &PeerName> {
        let peers = self.peers.values();
        let unknown = peers.filter(|peer| peer.presence == Presence::Reachable && !peer.is_current);
        unknown.map(|peer| &peer.name)
    }
}
