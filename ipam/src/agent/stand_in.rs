//! Answers one real agent for thousands of nodes that share a ring, in `weft-bench crowd`. An agent
//! for each would need memory in proportion to the square of their number.

use std::collections::BTreeMap;

use wire::PeerName;

use super::exchange::parts;
use super::message::{Message, Request};
use crate::node_block::{places, size};
use crate::{Claim, Delta, Member, Range, RangeId, RangeSet, Ring, Segment, Universe};

/// The free addresses that each stand-in reports.
const FREE: u64 = 256;
const RUNNING: Member = Member {
    incarnation: 2,
    gone: 0,
};

/// The shared ring. Methods return encoded messages for the real agent.
#[derive(Debug)]
pub struct StandIns {
    ring: Ring,
    id: RangeId,
    real: PeerName,
    /// All stand-ins are asked to confirm the same delta, and one merge is enough.
    confirmed: Option<Delta>,
}

impl StandIns {
    /// The places that a node tries for its block: enough to find the last free one.
    pub fn places(name: &PeerName, universe: Universe) -> impl Iterator<Item = Range> {
        places(name, universe.range()).take(1 << 16)
    }

    /// Gives each node its range, and the pool up to the next range. A range of a block's size
    /// becomes block number 1. Returns `None` if the ranges form no ring.
    pub fn new(
        universe: Universe,
        id: RangeId,
        real: PeerName,
        nodes: &BTreeMap<Range, PeerName>,
    ) -> Option<Self> {
        let all = universe.range();
        let mut ring = Ring::owned(universe, nodes.values().next()?.clone());
        let first = ring.claim(all.first())?.clone();
        let mut delta = ring.delta_within(&[]);
        let ends = nodes.keys().skip(1).map(|next| next.first() - 1);
        for ((range, owner), end) in nodes.iter().zip(ends.chain([all.last()])) {
            let segment = |range, block| Segment {
                range,
                claim: Claim {
                    epoch: first.epoch,
                    version: first.version + 2,
                    block,
                    owner: owner.clone(),
                },
            };
            let own = segment(*range, u32::from(range.size() == size(all)));
            let pool = Range::new(range.last() + 1, end).map(|pool| segment(pool, 0));
            delta.segments.extend([own].into_iter().chain(pool));
            delta.roster.note(owner, RUNNING);
        }
        ring.merge(&delta).ok()?;
        Some(Self {
            ring,
            id,
            real,
            confirmed: None,
        })
    }

    /// Adds a node, and returns the broadcasts. `None` if no stand-in has the range in its pool.
    pub fn join(&mut self, name: &PeerName, range: Range) -> Option<[Vec<u8>; 2]> {
        let donor = self.ring.pool_owner(range)?.clone();
        let gift = match range.size() == size(self.ring.universe().range()) {
            _ if donor == self.real => return None,
            true => self.ring.give_block(range, &donor, name, 0).ok()?,
            false => self.ring.give(range, &donor, name).ok()?,
        };
        self.ring.note(name, RUNNING);
        let mut admission = self.ring.delta_within(&[]);
        admission.roster.note(name, RUNNING);
        Some([admission, gift].map(|delta| update(delta).encode(self.id)))
    }

    /// Starts a comparison of the rings.
    pub fn sync(&self) -> Vec<u8> {
        let sync = Message::Sync {
            digest: self.ring.digest(),
            incarnation: RUNNING.incarnation,
            free: FREE,
        };
        sync.encode(self.id)
    }

    /// Handles a message to the stand-in `me`, and returns the answers.
    pub fn receive(&mut self, me: &PeerName, payload: &[u8]) -> Vec<Vec<u8>> {
        let answers = self.answers(me, payload).unwrap_or_default();
        answers.iter().map(|it| it.encode(self.id)).collect()
    }

    fn answers(&mut self, me: &PeerName, payload: &[u8]) -> Option<Vec<Message>> {
        match Message::decode(payload).ok()?.1? {
            Message::Sync {
                digest,
                incarnation,
                ..
            } => {
                if incarnation > 0 {
                    self.ring.note(
                        &self.real,
                        Member {
                            incarnation,
                            ..RUNNING
                        },
                    );
                }
                let mut parts = parts(&self.ring.answer(&digest).ok()?);
                let last = Message::Answer {
                    delta: parts.pop()?,
                    digest: self.ring.digest(),
                    incarnation: self.ring.roster().get(&self.real).incarnation,
                    fresh: false,
                    admitted: true,
                    free: FREE,
                };
                Some(parts.into_iter().map(update).chain([last]).collect())
            }
            Message::Request(request) => {
                let denied = Message::Denied {
                    window: request.window,
                    free: 0,
                };
                Some(vec![self.donate(me, &request).map_or(denied, update)])
            }
            Message::Confirm {
                round,
                delta,
                roster,
            } => {
                if self.confirmed.as_ref() != Some(&delta) {
                    self.ring.merge(self.confirmed.insert(delta.clone())).ok()?;
                }
                let held = RangeSet::new();
                Some(vec![Message::Ack {
                    round,
                    delta,
                    held,
                    roster,
                }])
            }
            other => self.ring.merge(other.delta()?).ok().map(|_| Vec::new()),
        }
    }

    fn donate(&mut self, me: &PeerName, request: &Request) -> Option<Delta> {
        let window = request.window;
        if let Some(above) = request.block_above {
            return self.ring.give_block(window, me, &self.real, above).ok();
        }
        // Smaller runs hold the pods of stand-ins without a block.
        let pool = self.ring.pool_of(me);
        let run = pool.within(window).find(|run| run.size() >= FREE.into())?;
        let size = (run.size() / 2).min(request.size.into());
        let part = Range::new(run.last() + 1 - size, run.last())?;
        self.ring.give(part, me, &self.real).ok()
    }
}

const fn update(delta: Delta) -> Message {
    Message::Update { delta, free: FREE }
}
