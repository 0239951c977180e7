//! Encodes rings for gossip and for the disk with Protocol Buffers. Releases can add fields, so
//! different versions work together during an upgrade.

use foldhash::{HashMap, HashMapExt};
use ipnet::IpNet;
use prost::Message;
use wire::PeerName;

use crate::node_block::NodeBlock;
use crate::range::{Range, Universe};
use crate::ring::{Claim, Delta, Digest, MAX_TOKENS, Ring, Segment};
use crate::roster::{MAX_MEMBERS, Member, Roster};

/// The bytes are not a valid delta or digest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not valid Protocol Buffers.
    #[error("ring message is malformed: {0}")]
    Malformed(String),
    /// A field has an invalid value.
    #[error("ring message has an invalid {field}: {value}")]
    BadField {
        /// The name of the field.
        field: &'static str,
        /// The value, or what is wrong with it.
        value: String,
    },
}

#[derive(Clone, PartialEq, Message)]
struct DeltaMessage {
    #[prost(string, tag = "1")]
    universe: String,
    /// Owner names. Segments refer to them by index, which is shorter.
    #[prost(string, repeated, tag = "2")]
    owners: Vec<String>,
    #[prost(message, repeated, tag = "3")]
    segments: Vec<SegmentMessage>,
    // 4 is reserved.
    #[prost(message, repeated, tag = "5")]
    members: Vec<MemberMessage>,
}

#[derive(Clone, PartialEq, Message)]
struct MemberMessage {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint32, tag = "2")]
    incarnation: u32,
    #[prost(uint32, tag = "3")]
    gone: u32,
    /// The last day on which the name was in use.
    #[prost(uint32, tag = "4")]
    day: u32,
}

#[derive(Clone, PartialEq, Message)]
struct SegmentMessage {
    /// Distance from the end of the previous segment, or from the start of the universe. Encoding
    /// distances keeps the numbers small and the segments sorted.
    #[prost(bytes = "vec", tag = "1")]
    gap: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    more: Vec<u8>,
    #[prost(uint32, tag = "3")]
    owner: u32,
    #[prost(uint32, tag = "4")]
    epoch: u32,
    #[prost(uint64, tag = "5")]
    version: u64,
    #[prost(uint32, tag = "6")]
    block: u32,
}

#[derive(Clone, PartialEq, Message)]
struct DigestMessage {
    #[prost(string, tag = "1")]
    universe: String,
    #[prost(fixed64, repeated, tag = "3")]
    parts: Vec<u64>,
    #[prost(fixed64, repeated, tag = "4")]
    roster: Vec<u64>,
}

/// The blocks of one node, as in its mesh entry.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct BlocksMessage {
    #[prost(message, repeated, tag = "1")]
    blocks: Vec<BlockMessage>,
}

#[derive(Clone, PartialEq, Message)]
struct BlockMessage {
    /// First address.
    #[prost(bytes = "vec", tag = "1")]
    first: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    more: Vec<u8>,
    #[prost(uint32, tag = "3")]
    number: u32,
}

impl BlocksMessage {
    /// Replaces the blocks, and reuses their memory.
    pub(crate) fn set(&mut self, blocks: &[NodeBlock]) {
        self.blocks.resize_with(blocks.len(), BlockMessage::default);
        for (message, block) in self.blocks.iter_mut().zip(blocks) {
            set_short(&mut message.first, block.range.first());
            set_short(&mut message.more, block.range.last() - block.range.first());
            message.number = block.number;
        }
    }
}

impl NodeBlock {
    /// Encodes the blocks of one node for its mesh entry.
    pub fn encode_all(blocks: &[Self]) -> Vec<u8> {
        let mut message = BlocksMessage::default();
        message.set(blocks);
        message.encode_to_vec()
    }

    /// Decodes the output of [`NodeBlock::encode_all`].
    ///
    /// # Errors
    /// If the bytes are not valid blocks.
    pub fn decode_all(bytes: &[u8]) -> Result<Vec<Self>, DecodeError> {
        let message = BlocksMessage::decode(bytes).map_err(malformed)?;
        let read = |block: &BlockMessage| {
            let first = read_short("block", &block.first)?;
            let last = first.checked_add(read_short("block", &block.more)?);
            let range = last.and_then(|last| Range::new(first, last));
            Ok(Self {
                range: range.ok_or_else(|| bad("block", "exceeds the address space".to_owned()))?,
                number: block.number,
            })
        };
        message.blocks.iter().map(read).collect()
    }
}

impl Delta {
    /// Encodes the delta.
    pub fn encode(&self) -> Vec<u8> {
        let segments = self
            .segments
            .iter()
            .map(|segment| (segment.range, &segment.claim));
        encode_delta(self.universe, segments, &self.roster)
    }

    /// Decodes the output of [`Delta::encode`], also of other releases.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let message = DeltaMessage::decode(bytes).map_err(malformed)?;
        let universe = read_universe(&message.universe)?;
        let owners = read_peers(&message.owners)?;
        if message.segments.len() > MAX_TOKENS {
            let count = message.segments.len();
            return Err(bad("segments", format!("{count}, more than {MAX_TOKENS}")));
        }
        let mut segments = Vec::with_capacity(message.segments.len());
        let mut next = Some(universe.range().first());
        for segment in &message.segments {
            let range = read_range(next, segment, universe)?;
            let owner = usize::try_from(segment.owner)
                .ok()
                .and_then(|place| owners.get(place));
            let Some(owner) = owner.cloned() else {
                return Err(bad(
                    "owner",
                    format!("{} of {}", segment.owner, owners.len()),
                ));
            };
            let claim = Claim {
                epoch: segment.epoch,
                version: segment.version,
                block: segment.block,
                owner,
            };
            segments.push(Segment { range, claim });
            next = range.last().checked_add(1);
        }
        if message.members.len() > MAX_MEMBERS {
            let count = message.members.len();
            return Err(bad("members", format!("{count}, more than {MAX_MEMBERS}")));
        }
        let mut roster = Roster::new();
        for MemberMessage {
            name,
            incarnation,
            gone,
            day,
        } in &message.members
        {
            let name = name
                .parse()
                .map_err(|e: wire::peer::ParsePeerNameError| bad("member", e.to_string()))?;
            let (incarnation, gone) = (*incarnation, *gone);
            roster.note_dated(&name, Member { incarnation, gone }, *day);
        }
        Ok(Self {
            universe,
            segments,
            roster,
        })
    }
}

impl Digest {
    /// Encodes the digest.
    pub fn encode(&self) -> Vec<u8> {
        DigestMessage {
            universe: self.universe.to_string(),
            parts: self.parts.clone(),
            roster: self.roster.clone(),
        }
        .encode_to_vec()
    }

    /// Decodes the output of [`Digest::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let message = DigestMessage::decode(bytes).map_err(malformed)?;
        Ok(Self {
            universe: read_universe(&message.universe)?,
            parts: message.parts,
            roster: message.roster,
        })
    }
}

impl Ring {
    /// Encodes the whole ring for the disk.
    pub fn encode(&self) -> Vec<u8> {
        let segments = self
            .ranges()
            .filter_map(|(range, claim)| Some((range, claim?)));
        encode_delta(self.universe(), segments, self.roster())
    }

    /// Decodes the output of [`Ring::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let delta = Delta::decode(bytes)?;
        let mut ring = Self::undecided(delta.universe());
        ring.merge(&delta)
            .map_err(|e| DecodeError::Malformed(e.to_string()))?;
        Ok(ring)
    }
}

/// Encodes a [`DeltaMessage`] item by item, with one reused message for each list.
fn encode_delta<'a>(
    universe: Universe,
    segments: impl Iterator<Item = (Range, &'a Claim)>,
    roster: &Roster,
) -> Vec<u8> {
    let mut bytes = DeltaMessage {
        universe: universe.to_string(),
        ..DeltaMessage::default()
    }
    .encode_to_vec();
    let mut one = DeltaMessage {
        owners: vec![String::new()],
        ..DeltaMessage::default()
    };
    let mut owners = HashMap::with_capacity(roster.len());
    let segments = Vec::from_iter(segments.map(|(range, claim)| {
        let next = u32::try_from(owners.len()).expect("fewer owners than tokens");
        let owner = *owners.entry(&claim.owner).or_insert_with(|| {
            claim.owner.as_str().clone_into(&mut one.owners[0]);
            append(&one, &mut bytes);
            next
        });
        (range, claim, owner)
    }));

    let mut one = DeltaMessage {
        segments: vec![SegmentMessage::default()],
        ..DeltaMessage::default()
    };
    let mut next = universe.range().first();
    for (range, claim, owner) in segments {
        let message = &mut one.segments[0];
        set_short(&mut message.gap, range.first() - next);
        set_short(&mut message.more, range.last() - range.first());
        (message.owner, message.epoch) = (owner, claim.epoch);
        (message.version, message.block) = (claim.version, claim.block);
        append(&one, &mut bytes);
        // The last segment may end at the highest possible address. Then no segment follows.
        next = range.last().saturating_add(1);
    }

    let mut one = DeltaMessage {
        members: vec![MemberMessage::default()],
        ..DeltaMessage::default()
    };
    for (name, member, day) in roster.dated() {
        let message = &mut one.members[0];
        name.as_str().clone_into(&mut message.name);
        (message.incarnation, message.gone, message.day) = (member.incarnation, member.gone, day);
        append(&one, &mut bytes);
    }
    bytes
}

/// Concatenated messages decode as one, with the items of all their lists.
pub(crate) fn append(message: &impl Message, bytes: &mut Vec<u8>) {
    message.encode(bytes).expect("a vector grows");
}

/// Sets the big-endian bytes of a number without leading zeros.
fn set_short(bytes: &mut Vec<u8>, number: u128) {
    let zeros = number.leading_zeros() / 8;
    number.to_be_bytes()[zeros as usize..].clone_into(bytes);
}

fn read_short(field: &'static str, bytes: &[u8]) -> Result<u128, DecodeError> {
    let mut number = [0; 16];
    let Some(start) = number.len().checked_sub(bytes.len()) else {
        return Err(bad(field, format!("{} bytes, at most 16", bytes.len())));
    };
    number[start..].copy_from_slice(bytes);
    Ok(u128::from_be_bytes(number))
}

fn read_range(
    next: Option<u128>,
    segment: &SegmentMessage,
    universe: Universe,
) -> Result<Range, DecodeError> {
    let gap = read_short("gap", &segment.gap)?;
    let more = read_short("size", &segment.more)?;
    next.and_then(|next| next.checked_add(gap))
        .and_then(|first| Range::new(first, first.checked_add(more)?))
        .filter(|range| universe.range().covers(range))
        .ok_or_else(|| bad("segment", format!("ends outside {universe}")))
}

fn read_universe(text: &str) -> Result<Universe, DecodeError> {
    let wrong = |why: String| bad("range", format!("{text:?}: {why}"));
    let net: IpNet = text
        .parse()
        .map_err(|e: ipnet::AddrParseError| wrong(e.to_string()))?;
    Universe::new(net).map_err(|e| wrong(e.to_string()))
}

fn read_peers(names: &[String]) -> Result<Vec<PeerName>, DecodeError> {
    names
        .iter()
        .map(|name| {
            name.parse()
                .map_err(|e: wire::peer::ParsePeerNameError| bad("peer", e.to_string()))
        })
        .collect()
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "signature required by map_err"
)]
fn malformed(error: prost::DecodeError) -> DecodeError {
    DecodeError::Malformed(error.to_string())
}

fn bad(field: &'static str, value: String) -> DecodeError {
    DecodeError::BadField { field, value }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;
    use crate::ring::tests::{any_delta, any_ring, divided, universe};

    proptest! {
        #[test]
        fn deltas_round_trip(delta in any_delta()) {
            prop_assert_eq!(Delta::decode(&delta.encode()).unwrap(), delta);
        }

        #[test]
        fn rings_and_digests_round_trip(ring in any_ring()) {
            let digest = ring.digest();
            prop_assert_eq!(Digest::decode(&digest.encode()).unwrap(), digest);
            prop_assert_eq!(Ring::decode(&ring.encode()).unwrap(), ring);
        }

        /// Decoding arbitrary bytes either fails or gives a delta that can be merged.
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(delta) = Delta::decode(&bytes) {
                let mut ring = Ring::undecided(delta.universe());
                ring.merge(&delta).unwrap();
            }
            let _ = Digest::decode(&bytes);
        }

        /// The same for slightly damaged bytes.
        #[test]
        fn decoding_damaged_deltas_does_not_panic(
            delta in any_delta(),
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        ) {
            let mut bytes = delta.encode();
            for (place, value) in damage {
                let place = place.index(bytes.len());
                bytes[place] = value;
            }
            if let Ok(delta) = Delta::decode(&bytes) {
                let mut ring = Ring::undecided(delta.universe());
                ring.merge(&delta).unwrap();
                prop_assert_eq!(Delta::decode(&delta.encode()).unwrap(), delta);
            }
        }
    }

    #[test]
    fn decode_errors_name_the_field() {
        let message =
            |universe: &str, owners: &[&str], segments: Vec<SegmentMessage>| DeltaMessage {
                universe: universe.to_owned(),
                owners: owners.iter().map(|&name| name.to_owned()).collect(),
                segments,
                members: vec![],
            };
        let segment = |gap: &[u8], more: &[u8], owner| SegmentMessage {
            gap: gap.to_vec(),
            more: more.to_vec(),
            owner,
            epoch: 0,
            version: 1,
            block: 0,
        };
        for (message, says) in [
            (message("10.0.0.0/33", &[], vec![]), "invalid range"),
            (message("10.0.0.1/8", &[], vec![]), "invalid range"),
            (message("10.0.0.0/28", &["-"], vec![]), "invalid peer"),
            (
                message("10.0.0.0/28", &["a"], vec![segment(&[], &[], 1)]),
                "invalid owner",
            ),
            (
                message("10.0.0.0/28", &["a"], vec![segment(&[16], &[], 0)]),
                "invalid segment",
            ),
            (
                message("10.0.0.0/28", &["a"], vec![segment(&[1], &[15], 0)]),
                "invalid segment",
            ),
            (
                message("10.0.0.0/28", &["a"], vec![segment(&[255; 16], &[], 0)]),
                "invalid segment",
            ),
            (
                message("10.0.0.0/28", &["a"], vec![segment(&[1; 17], &[], 0)]),
                "invalid gap",
            ),
        ] {
            let error = Delta::decode(&message.encode_to_vec())
                .unwrap_err()
                .to_string();
            assert!(error.contains(says), "{error}");
        }
        assert_matches!(Delta::decode(&[0xff]), Err(DecodeError::Malformed(_)));
    }

    /// Routers ignore more than 256 bytes of blocks in a mesh entry.
    #[test]
    fn eight_blocks_fit_into_a_mesh_entry() {
        let block = NodeBlock {
            range: Range::new(u128::MAX - 255, u128::MAX).unwrap(),
            number: u32::MAX - 2,
        };
        let blocks = [block; crate::node_block::MAX_BLOCKS];
        let bytes = NodeBlock::encode_all(&blocks);
        assert!(bytes.len() <= 232, "{}", bytes.len());
        assert_eq!(NodeBlock::decode_all(&bytes).unwrap(), blocks);
    }

    /// The size of a ring depends on the number of nodes, not of addresses.
    #[test]
    fn a_ring_of_a_thousand_blocks_is_small() {
        let names: Vec<String> = (0..1000).map(|i| format!("node-{i:04}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let bytes = divided(universe("10.32.0.0/12"), &names).encode().len();
        // Per node: 11 bytes for the name in each of two lists, 12 for a segment, 6 for a member.
        assert!(bytes < 42_000, "{bytes} bytes");
    }
}
