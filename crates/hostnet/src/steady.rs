//! Finds a rule of another program that must see each packet of a flow.
//!
//! A rule is *steady* if it treats all packets of a flow alike, as a match of addresses does. A rate
//! limit, a log or a match of the payload *varies*, and so does everything unknown. The search
//! follows a packet through all chains that it may reach. A rule that varies counts only if the
//! packet may then be accepted, so a log of dropped packets does not.

pub(crate) mod extensions;
pub(crate) mod packet;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

pub use packet::{Interface, Traffic};
pub(crate) use packet::{Packet, Test};

/// Deeper jumps count as unknown. nftables allows 16.
const MAX_DEPTH: usize = 64;

/// Where a packet goes after a rule. `C` identifies a chain of the table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict<C> {
    Next,
    Accept,
    Drop,
    Return,
    Jump(C),
    Goto(C),
}

/// What a rule may do to a packet. Its parts are added in their order, until one breaks.
#[derive(Debug)]
pub(crate) struct Effect<C> {
    verdicts: Vec<Verdict<C>>,
    /// A match that varies. It is harmless if a later one always fails.
    varying_match: Option<String>,
    /// The part that varies.
    varies: Option<String>,
}

impl<C> Effect<C> {
    /// `read` adds the parts.
    pub(crate) fn of(read: impl FnOnce(&mut Self) -> ControlFlow<()>) -> Self {
        let mut effect = Self {
            verdicts: Vec::new(),
            varying_match: None,
            varies: None,
        };
        if read(&mut effect).is_continue() {
            effect.act();
            effect.verdicts.push(Verdict::Next);
        }
        effect
    }

    /// A match without side effects.
    pub(crate) fn test(&mut self, test: Test, name: &str) -> ControlFlow<()> {
        if test != Test::Yes {
            self.verdicts.push(Verdict::Next);
        }
        match test {
            Test::No => return ControlFlow::Break(()),
            Test::Varies => self.varying_match = Some(name.to_owned()),
            Test::Yes | Test::Maybe => {}
        }
        ControlFlow::Continue(())
    }

    /// A steady change, such as a mark.
    pub(crate) fn act(&mut self) {
        self.varies = self.varies.take().or(self.varying_match.take());
    }

    /// A part that has state or reports packets.
    pub(crate) fn vary(&mut self, name: &str) {
        self.varies.get_or_insert_with(|| name.to_owned());
        self.verdicts.push(Verdict::Next);
    }

    /// A part that may do anything.
    pub(crate) fn unknown(&mut self, name: &str) {
        self.vary(name);
        self.verdicts.push(Verdict::Accept);
    }

    /// The packet gets one of these verdicts.
    pub(crate) fn end(&mut self, any: impl IntoIterator<Item = Verdict<C>>) -> ControlFlow<()> {
        self.act();
        self.verdicts.extend(any);
        ControlFlow::Break(())
    }
}

/// The chains of a table.
pub(crate) trait Chains {
    type Chain: Ord + Clone;
    type Error;

    /// `None` after the chain's last rule.
    fn effect(
        &mut self,
        rule: (&Self::Chain, usize),
        packet: &Packet,
    ) -> Result<Option<Effect<Self::Chain>>, Self::Error>;

    /// Names a rule for people.
    fn name(&self, rule: (&Self::Chain, usize)) -> String;
}

/// Whether a packet may get to a point. Of several ways there, the greatest counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    #[default]
    Never,
    Steadily,
    /// After this rule, which varies.
    After(String),
}

impl Reach {
    /// Adds the way that takes both of these in turn.
    fn add(&mut self, first: &Self, second: &Self) {
        let way = match (first, second) {
            (Self::Never, _) | (_, Self::Never) => return,
            (Self::After(_), _) => first,
            (Self::Steadily, _) => second,
        };
        if !matches!(self, Self::After(_)) {
            self.clone_from(way);
        }
    }
}

#[derive(Debug, Clone, Default)]
struct Ends {
    accepted: Reach,
    returned: Reach,
}

/// A rule that varies, after which this base chain may accept the packet.
pub(crate) fn varying<T: Chains>(
    chains: &mut T,
    (base, accepts_rest): (&T::Chain, bool),
    packet: &Packet,
) -> Result<Option<String>, T::Error> {
    let mut ends = walk(chains, base, packet, &mut BTreeMap::new(), 0)?;
    if accepts_rest {
        ends.accepted.add(&ends.returned, &Reach::Steadily);
    }
    Ok(match ends.accepted {
        Reach::After(rule) => Some(rule),
        Reach::Never | Reach::Steadily => None,
    })
}

fn walk<T: Chains>(
    chains: &mut T,
    chain: &T::Chain,
    packet: &Packet,
    walked: &mut BTreeMap<T::Chain, Ends>,
    depth: usize,
) -> Result<Ends, T::Error> {
    if let Some(ends) = walked.get(chain) {
        return Ok(ends.clone());
    }
    // Chains that change while they are read can form a loop.
    let too_deep = Ends {
        accepted: Reach::After(format!("{} (too many jumps)", chains.name((chain, 0)))),
        returned: Reach::Never,
    };
    if depth > MAX_DEPTH {
        return Ok(too_deep);
    }
    walked.insert(chain.clone(), too_deep);
    let (mut ends, mut next, mut place) = (Ends::default(), Reach::Steadily, 0);
    while next != Reach::Never
        && let Some(effect) = chains.effect((chain, place), packet)?
    {
        let here = match (std::mem::take(&mut next), effect.varies) {
            (Reach::Steadily, Some(part)) => {
                Reach::After(format!("{} ({part})", chains.name((chain, place))))
            }
            (before, _) => before,
        };
        for verdict in effect.verdicts {
            match &verdict {
                Verdict::Next => next.add(&here, &Reach::Steadily),
                Verdict::Accept => ends.accepted.add(&here, &Reach::Steadily),
                Verdict::Drop => {}
                Verdict::Return => ends.returned.add(&here, &Reach::Steadily),
                Verdict::Jump(to) | Verdict::Goto(to) => {
                    let there = walk(chains, to, packet, walked, depth + 1)?;
                    ends.accepted.add(&here, &there.accepted);
                    match verdict {
                        Verdict::Jump(_) => next.add(&here, &there.returned),
                        _ => ends.returned.add(&here, &there.returned),
                    }
                }
            }
        }
        place += 1;
    }
    ends.returned.add(&next, &Reach::Steadily);
    walked.insert(chain.clone(), ends.clone());
    Ok(ends)
}
