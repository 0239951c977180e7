//! The length of the TAP's queue, in which frames wait for a worker or for the next router.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use hostnet::NetlinkError;

use super::Host;

/// Packets queued in the TAP for a worker, as in an ordinary network card. The kernel's default of
/// 500 only holds the acknowledgements for two GSO frames.
const TAP_QUEUE: u32 = 1000;
/// The same during a handover: 0.1 s of small packets from a few busy pods. Linux 7.3 refuses more.
const HANDOVER_QUEUE: u32 = 32_767;
/// Time for the next router's workers to empty that queue beside new frames.
pub(super) const DRAIN_TIME: Duration = Duration::from_secs(5);
/// How long a handover counts the TAP's frames.
const SAMPLE_TIME: Duration = Duration::from_millis(100);
/// With this many frames in a sample, [`TAP_QUEUE`] lasts at most a second.
const BUSY_FRAMES: u64 = TAP_QUEUE as u64 / 10;

impl Host {
    /// Lets more frames wait in a busy TAP, until the next router has started. The kernel drops frames
    /// during the change (`dev_qdisc_change_tx_queue_len`), so a quiet TAP stays as it is.
    ///
    /// # Errors
    /// The kernel refuses every longer queue.
    pub fn lengthen_queue(&mut self) -> anyhow::Result<()> {
        let mut read = || self.netlink.link(&self.tap)?.context("the TAP is gone");
        let before = read()?.stats.tx_packets;
        std::thread::sleep(SAMPLE_TIME);
        let tap = read()?;
        if tap.stats.tx_packets >= before + BUSY_FRAMES {
            set_longest(|length| self.netlink.set_txqlen(tap.index, length))?;
        }
        Ok(())
    }

    /// Returns the length for a starting router. That of a handover stays for [`DRAIN_TIME`], because
    /// the kernel discards the frames that exceed a new length, uncounted (`tun_queue_resize`).
    pub(super) fn adopt_queue(&mut self) -> Result<u32, NetlinkError> {
        let length = self
            .netlink
            .link(&self.tap)?
            .map_or(0, |tap| tap.tx_queue_len);
        self.queue_drained = (length > TAP_QUEUE).then(|| Instant::now() + DRAIN_TIME);
        Ok(length.max(TAP_QUEUE))
    }

    /// Ends the length of a handover once its time is over. A long queue delays frames under load.
    pub(super) fn shorten_queue(&mut self, now: Instant) -> Result<(), NetlinkError> {
        if self.queue_drained.take_if(|at| *at <= now).is_some()
            && let Some(wanted) = &mut self.spec.tap
        {
            wanted.tx_queue_len = TAP_QUEUE;
            // A plan would report this as the repair of another program's change.
            if let Some(tap) = self.netlink.link(&self.tap)? {
                self.netlink.set_txqlen(tap.index, TAP_QUEUE)?;
            }
        }
        Ok(())
    }
}

/// Halves the length until the kernel accepts it. It may have a lower limit, or lack the memory.
fn set_longest(mut set: impl FnMut(u32) -> Result<(), NetlinkError>) -> Result<(), NetlinkError> {
    let mut length = HANDOVER_QUEUE;
    loop {
        match set(length) {
            Err(error @ NetlinkError::Refused { .. }) if length / 2 > TAP_QUEUE => {
                length /= 2;
                tracing::warn!(%error, length, "trying a shorter queue for the handover");
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    #[test]
    fn queue_gets_half_of_any_limit_or_the_refusal_is_returned() {
        for limit in (0..2 * HANDOVER_QUEUE).step_by(97) {
            let mut length = TAP_QUEUE;
            let result = set_longest(|wanted| {
                if wanted > limit {
                    return Err(NetlinkError::Refused {
                        operation: "set the queue length".to_owned(),
                        errno: Errno::ERANGE,
                        detail: None,
                    });
                }
                length = wanted;
                Ok(())
            });
            assert!(length >= TAP_QUEUE.max(limit / 2), "{length} of {limit}");
            assert_eq!(result.is_ok(), length > TAP_QUEUE, "{length} of {limit}");
        }
    }
}
