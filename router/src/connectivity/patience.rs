//! How often checks repeat a packet, and how long they wait. The waits follow the round trip.

use std::time::Duration;

use mesh::links::{LinkState, LinkView};

/// How often an unanswered packet is sent. With 30 % loss in each direction, all of them are lost
/// in one of 50,000 checks.
pub const TRIES: u16 = 16;
/// Longer round trips do not lengthen the waits.
const LONGEST: Duration = Duration::from_secs(4);
/// Loss of probes in percent from which a link counts as lossy.
const LOSSY: u8 = 10;
/// Time for TCP to repeat a segment five times.
const RETRANSMISSIONS: Duration = Duration::from_secs(7);

/// The wait for an answer after a packet was sent this many times. All waits together take 2.5 s
/// and 2.5 round trips.
pub fn pause(sent: usize, rtt: Duration) -> Duration {
    let rtt = rtt.min(LONGEST);
    match sent {
        // A link without loss gets no second packet, however slow it is.
        1 => Duration::from_millis(250) + rtt,
        _ if sent < TRIES.into() => Duration::from_millis(125),
        _ => Duration::from_millis(500) + rtt * 3 / 2,
    }
}

/// Whether a link carries frames.
pub const fn works(link: &LinkView) -> bool {
    matches!(link.state, LinkState::Up | LinkState::Degraded)
}

/// How long an answer takes on a link. Zero if that is unknown.
pub fn round_trip(link: &LinkView) -> Duration {
    link.quality
        .delay
        .filter(|_| works(link))
        .unwrap_or_default()
}

/// Whether a link works, but loses packets at random.
pub fn is_lossy(link: &LinkView) -> bool {
    works(link) && (link.quality.loss >= Some(LOSSY) || link.quality.steady_loss.is_some())
}

/// How much longer than on a perfect network these peers may take to answer over the mesh.
pub fn mesh_delay<'a>(links: impl IntoIterator<Item = &'a LinkView>) -> Duration {
    let delays = links.into_iter().map(|link| match is_lossy(link) {
        true => round_trip(link) * 6 + RETRANSMISSIONS,
        // The mesh may take a detour, and a loss may be too rare to be measured yet.
        false => round_trip(link) * 4,
    });
    delays.max().unwrap_or_default()
}

/// The long queue or the loss that was measured on a link, for messages.
pub fn strain(link: &LinkView) -> Option<String> {
    let (name, quality) = (&link.name, link.quality);
    let queued = quality.queued.map(|queued| queued.as_millis());
    match (queued, quality.loss) {
        (Some(ms @ 200..), _) => Some(format!(
            "the line to {name} is full, with a queue of {ms} ms"
        )),
        (_, Some(loss @ LOSSY..)) => {
            Some(format!("the link to {name} loses {loss} % of its probes"))
        }
        _ => None,
    }
}
