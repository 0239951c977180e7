//! Encoding for nodes that speak the protocol without a [`Mesh`](super::Mesh), such as the peers of
//! `weft-bench crowd`.

use wire::PeerId;

use super::roster::{BUCKETS, bucket};
use super::signature::SIGNATURE_LEN;
use super::{Message, Signer, Stamp, entry, frame, transport};

/// Frames a message for a control connection. The signer signs gossip.
pub fn encode(mut message: Message, signer: Option<&mut Signer>) -> Vec<u8> {
    match (&mut message, signer) {
        (Message::Parcel(it), Some(signer)) => {
            let context = transport::context(it.from, Some(it.to), 0, it.channel);
            signer.sign(&context, &mut it.payload);
        }
        (Message::Broadcast(it), Some(signer)) => {
            let context = transport::context(it.origin, None, it.sequence, it.channel);
            signer.sign(&context, &mut it.payload);
        }
        _ => {}
    }
    let mut bytes = Vec::new();
    frame::emit(&message, &mut bytes);
    bytes
}

/// Removes the signature from gossip without verifying it.
pub fn unverified(payload: &[u8]) -> &[u8] {
    &payload[..payload.len().saturating_sub(SIGNATURE_LEN)]
}

/// Computes the checksums of [`Message::Buckets`].
pub fn bucket_sums(stamps: impl Iterator<Item = Stamp>) -> [u64; BUCKETS] {
    let mut sums = [0u64; BUCKETS];
    for stamp in stamps {
        let sum = &mut sums[bucket(stamp.id)];
        *sum = sum.wrapping_add(entry::fingerprint(stamp));
    }
    sums
}

/// Whether a bit set of buckets contains this node.
pub fn is_in_buckets(id: PeerId, buckets: u64) -> bool {
    buckets & (1 << bucket(id)) != 0
}
