//! A model of one peer's keys across handovers. Workers keep keys that the router has replaced.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use wire::sleeve::{COUNTER_LEN, HEADER_LEN, Header, Lane, TAG_LEN};

use super::*;
use crate::handover::Kit;
use crate::handover::tests::{kit, pass_on};

const PEER: PeerId = PeerId([2; 8]);

#[derive(Debug, Clone, Copy)]
enum Step {
    /// A handshake ends. This many earlier sessions go on opening.
    Session(usize),
    /// The sessions report their keys again.
    Repeat,
    /// The current session stops sealing.
    Expire,
    EndInherited,
    /// A worker takes the current keys, and drops its oldest ones if it has more than this many.
    Load(usize),
    /// All keys that workers have seal a datagram, and open a new one and all earlier ones.
    Traffic,
    /// The process ends at once, and the next one takes over.
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..OPEN_KEYS).prop_map(Step::Session),
        1 => Just(Step::Repeat),
        1 => Just(Step::Expire),
        1 => Just(Step::EndInherited),
        4 => (0..4_usize).prop_map(Step::Load),
        6 => Just(Step::Traffic),
        2 => Just(Step::Crash),
    ]
}

/// Each key has its own epoch.
fn key(epoch: u16) -> Arc<DirectionKey> {
    Arc::new(DirectionKey {
        epoch,
        cipher: [CipherChoice::Aes256Gcm, CipherChoice::ChaCha20Poly1305]
            [usize::from(epoch / 2 % 2)],
        aggregates: epoch.is_multiple_of(3),
        lanes: !epoch.is_multiple_of(5),
        key: [epoch.to_be_bytes()[1]; 32],
    })
}

fn datagram(key: &SealKey) -> Vec<u8> {
    let header = Header::plain(PEER, PEER).bytes();
    let mut datagram = [&header[..], &[0; COUNTER_LEN + 10 + TAG_LEN]].concat();
    let lane =
        [Lane::CONTROL, Lane::EXPRESS, Lane::LAST][usize::try_from(key.sealed() % 3).unwrap()];
    key.seal(&mut datagram, &mut key.claim(lane, 1).unwrap());
    datagram
}

/// The keys that a worker has.
type Loaded = (Option<Arc<SealKey>>, Vec<Arc<OpenKey>>);

/// A router's process.
struct Process {
    kit: Kit,
    keys: PeerKeys,
    sessions: SessionKeys,
    workers: Vec<Loaded>,
}

impl Process {
    fn start(kit: Kit) -> Self {
        let mut keys = PeerKeys::default();
        for found in kit.vault.take_all() {
            assert_eq!((found.peer, &found.key), (PEER, &*key(found.key.epoch)));
            keys.inherit(found.usage, &found.key, found.record);
        }
        let (sessions, workers) = Default::default();
        Self {
            kit,
            keys,
            sessions,
            workers,
        }
    }

    fn report(&mut self) {
        let vault = &self.kit.vault;
        self.keys
            .replace(&self.sessions, |usage, key| vault.store(PEER, usage, key));
    }

    /// The epochs of the keys in use.
    fn epochs(&self) -> (Option<u16>, BTreeSet<u16>) {
        let opening = self.keys.opening.iter().map(|held| held.key.epoch());
        (
            self.keys.sealing.as_ref().map(|held| held.key.epoch()),
            opening.collect(),
        )
    }
}

proptest! {
    // Each process keeps its vault open.
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn i4_no_nonce_is_used_twice_and_no_datagram_opened_twice(
        steps in proptest::collection::vec(step(), 10..80),
    ) {
        let mut process = Process::start(kit(&[]));
        // The peer's keys, each with the datagrams that it has sealed.
        let mut peer: BTreeMap<u16, (SealKey, Vec<Vec<u8>>)> = BTreeMap::new();
        let mut nonces = BTreeSet::new();
        for (epoch, step) in (2..).step_by(2).zip(steps) {
            match step {
                Step::Session(earlier) => {
                    let (sessions, theirs) = (&mut process.sessions, key(epoch + 1));
                    let seals = SealKey::new(cipher(theirs.cipher), &theirs.key, theirs.epoch);
                    peer.insert(theirs.epoch, (seals.with_lanes(theirs.lanes), Vec::new()));
                    sessions.opening.truncate(earlier);
                    sessions.opening.insert(0, theirs);
                    sessions.sealing = Some(key(epoch));
                    process.report();
                    prop_assert_eq!(process.epochs().0, Some(epoch));
                }
                Step::Repeat => {
                    let before = process.epochs();
                    process.report();
                    prop_assert_eq!(process.epochs(), before);
                }
                Step::Expire => {
                    process.sessions.sealing = None;
                    process.report();
                }
                Step::EndInherited => process.keys.end_inherited(),
                Step::Load(most) => {
                    let keys = &process.keys;
                    let sealing = keys.sealing.as_ref().map(|held| Arc::clone(&held.key));
                    let opening = keys.opening.iter().map(|held| Arc::clone(&held.key));
                    process.workers.truncate(most);
                    process.workers.insert(0, (sealing, opening.collect()));
                }
                Step::Traffic => {
                    for key in process.workers.iter().flat_map(|(sealing, _)| sealing) {
                        let counter = datagram(key)[HEADER_LEN..][..COUNTER_LEN].to_vec();
                        prop_assert!(nonces.insert((key.epoch(), counter)));
                    }
                    for key in process.workers.iter().flat_map(|(_, opening)| opening) {
                        let (theirs, sent) = peer.get_mut(&key.epoch()).unwrap();
                        sent.push(datagram(theirs));
                        for (number, mut copy) in (1..).zip(sent.clone()) {
                            prop_assert_eq!(key.open(&mut copy).is_ok(), number == sent.len());
                        }
                    }
                }
                Step::Crash => {
                    let (before, next) = (process.epochs(), pass_on(&process.kit, &[]).unwrap().0);
                    process = Process::start(next);
                    prop_assert_eq!(process.epochs(), before, "exactly the keys in use go on");
                }
            }
        }
    }
}
