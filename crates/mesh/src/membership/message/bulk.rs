//! Encoding of frequent and large messages: fixed-size fields in big-endian order, as described in
//! `docs/internals/wire-format.md`.

use wire::PeerId;

use super::{Broadcast, Doubt, EntryUpdate, MAX_IDS, Message, MessageError, Parcel, kind};
use crate::membership::entry::MAX_ENTRY;
use crate::membership::roster::BUCKETS;

impl Message {
    pub(super) fn encode_bulk(&self, out: &mut Vec<u8>) {
        match self {
            Self::Entries(updates) => {
                out.push(kind::ENTRIES);
                for EntryUpdate { idle, bytes } in updates {
                    out.extend_from_slice(&idle.to_be_bytes());
                    let len = u16::try_from(bytes.len()).expect("an entry has at most 8 KiB");
                    out.extend_from_slice(&len.to_be_bytes());
                    out.extend_from_slice(bytes);
                }
            }
            Self::Digest(total) => {
                out.push(kind::DIGEST);
                out.extend_from_slice(&total.to_be_bytes());
            }
            Self::Buckets(sums) => {
                out.push(kind::BUCKETS);
                out.extend(sums.iter().flat_map(|sum| sum.to_be_bytes()));
            }
            Self::Versions { buckets, known } => {
                out.push(kind::VERSIONS);
                out.extend_from_slice(&buckets.to_be_bytes());
                put_pairs(out, known);
            }
            Self::Ask(ids) => {
                out.push(kind::ASK);
                out.extend(ids.iter().flat_map(|id| id.0));
            }
            Self::Need(need) => out.extend([kind::NEED, u8::from(*need)]),
            Self::Parcel(parcel) => {
                out.push(kind::PARCEL);
                out.extend_from_slice(&parcel.from.0);
                out.extend_from_slice(&parcel.to.0);
                out.extend([parcel.hops, parcel.channel]);
                out.extend_from_slice(&parcel.payload);
            }
            Self::Broadcast(broadcast) => {
                out.push(kind::BROADCAST);
                out.extend_from_slice(&broadcast.origin.0);
                out.extend_from_slice(&broadcast.sequence.to_be_bytes());
                out.extend([broadcast.hops, broadcast.channel]);
                out.extend_from_slice(&broadcast.payload);
            }
            Self::Offer(ids) => {
                out.push(kind::OFFER);
                put_pairs(out, ids);
            }
            Self::Fetch(ids) => {
                out.push(kind::FETCH);
                put_pairs(out, ids);
            }
            Self::Doubt(doubt) => {
                out.push(kind::DOUBT);
                out.extend_from_slice(&doubt.to.0);
                out.push(doubt.hops);
                out.extend_from_slice(&doubt.about.0);
            }
            Self::Hello(_)
            | Self::Credentials(_)
            | Self::Refuse(_)
            | Self::Ready
            | Self::Welcome
            | Self::Ping(_)
            | Self::Pong(_)
            | Self::Policies(_)
            | Self::Unknown(_) => unreachable!("has a body of another form"),
        }
    }

    /// Ignores bytes after the fields of this version.
    pub(super) fn decode_bulk(kind: u8, body: &[u8]) -> Result<Self, MessageError> {
        let mut body = Body(body);
        Ok(match kind {
            kind::ENTRIES => {
                let mut updates = Vec::new();
                while !body.0.is_empty() {
                    let idle = u32::from_be_bytes(body.take()?);
                    let len = usize::from(u16::from_be_bytes(body.take()?));
                    let bytes = body.0.split_at_checked(len).ok_or(MessageError::Short)?;
                    body.0 = bytes.1;
                    // Drop an oversized entry.
                    if len <= MAX_ENTRY {
                        let bytes = bytes.0.to_vec();
                        updates.push(EntryUpdate { idle, bytes });
                    }
                }
                Self::Entries(updates)
            }
            kind::DIGEST => Self::Digest(body.number()?),
            kind::BUCKETS => {
                let mut sums = Box::new([0; BUCKETS]);
                for sum in &mut *sums {
                    *sum = body.number()?;
                }
                Self::Buckets(sums)
            }
            kind::VERSIONS => Self::Versions {
                buckets: body.number()?,
                known: body.pairs(),
            },
            kind::ASK => {
                let ids = body.0.as_chunks::<8>().0.iter().take(MAX_IDS);
                Self::Ask(ids.copied().map(PeerId).collect())
            }
            kind::NEED => Self::Need(body.byte()? != 0),
            kind::PARCEL => Self::Parcel(Parcel {
                from: PeerId(body.take()?),
                to: PeerId(body.take()?),
                hops: body.byte()?,
                channel: body.byte()?,
                payload: body.0.to_vec(),
            }),
            kind::BROADCAST => Self::Broadcast(Broadcast {
                origin: PeerId(body.take()?),
                sequence: body.number()?,
                hops: body.byte()?,
                channel: body.byte()?,
                payload: body.0.to_vec(),
            }),
            kind::OFFER => Self::Offer(body.pairs()),
            kind::FETCH => Self::Fetch(body.pairs()),
            kind::DOUBT => Self::Doubt(Doubt {
                to: PeerId(body.take()?),
                hops: body.byte()?,
                about: PeerId(body.take()?),
            }),
            other => Self::Unknown(other),
        })
    }
}

fn put_pairs(out: &mut Vec<u8>, pairs: &[(PeerId, u64)]) {
    for (id, number) in pairs {
        out.extend_from_slice(&id.0);
        out.extend_from_slice(&number.to_be_bytes());
    }
}

/// The remaining bytes of a body.
struct Body<'a>(&'a [u8]);

impl Body<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], MessageError> {
        let (first, rest) = self.0.split_first_chunk().ok_or(MessageError::Short)?;
        self.0 = rest;
        Ok(*first)
    }

    fn number(&mut self) -> Result<u64, MessageError> {
        Ok(u64::from_be_bytes(self.take()?))
    }

    /// All remaining identities, each with its number.
    fn pairs(&mut self) -> Vec<(PeerId, u64)> {
        let next = || Some((PeerId(self.take().ok()?), self.number().ok()?));
        std::iter::from_fn(next).take(MAX_IDS).collect()
    }

    fn byte(&mut self) -> Result<u8, MessageError> {
        let [byte] = self.take()?;
        Ok(byte)
    }
}
