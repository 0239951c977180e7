//! Sends the links' probes through the data path's sockets.

use std::io::ErrorKind;
use std::time::Duration;

use mesh::links::{Arrived, LinkInput, ProbeToSend, SendError};
use node::timing::DEFERRED_PROBE_TIMEOUT;
use wire::PeerId;

use datapath::{ProbeArrival, ProbeSendError, Prober};

/// Probes that wait for a session. Further ones are dropped.
const CAPACITY: usize = 512;

/// The sender of probes.
pub(super) struct Probes {
    prober: Option<Prober>,
    /// Probes that wait for a session with their peer, and since when.
    waiting: Vec<(Duration, ProbeToSend)>,
}

impl Probes {
    /// Without a prober, no probes are sent.
    pub(super) const fn new(prober: Option<Prober>) -> Self {
        let waiting = Vec::new();
        Self { prober, waiting }
    }

    /// Sends a probe. Returns an input for the links if it could not be sent.
    pub(super) fn send(&mut self, probe: ProbeToSend, now: Duration) -> Option<LinkInput> {
        let (id, nonce) = (probe.to, probe.nonce);
        let error = match try_send(self.prober.as_ref()?, &probe).err()? {
            ProbeSendError::TooBig { mtu } => SendError::TooBig(mtu),
            // A full buffer loses the probe, like the network may.
            ProbeSendError::Io(error) if error.kind() == ErrorKind::WouldBlock => return None,
            // The data path switches between clear text and encryption a moment earlier or later
            // than the mesh.
            ProbeSendError::Plain => return None,
            error => {
                self.waiting
                    .retain(|(since, _)| *since + DEFERRED_PROBE_TIMEOUT > now);
                if matches!(error, ProbeSendError::NoSession) && self.waiting.len() < CAPACITY {
                    self.waiting.push((now, probe));
                }
                SendError::Other(error.to_string())
            }
        };
        Some(LinkInput::SendFailed { id, nonce, error })
    }

    /// Sends the probes for a peer whose keys have changed. The next ones would come much later.
    pub(super) fn send_waiting(&mut self, id: PeerId, now: Duration) {
        let Some(prober) = &self.prober else {
            return;
        };
        self.waiting.retain(|(since, probe)| {
            // After any other failure, the probe counts as lost.
            *since + DEFERRED_PROBE_TIMEOUT > now
                && (probe.to != id
                    || matches!(try_send(prober, probe), Err(ProbeSendError::NoSession)))
        });
    }
}

fn try_send(prober: &Prober, probe: &ProbeToSend) -> Result<(), ProbeSendError> {
    prober.send(probe.encapsulation, probe.to, probe.ends(), &probe.frame)
}

/// The input for a probe that has arrived.
pub(super) fn arrived(probe: ProbeArrival) -> LinkInput {
    LinkInput::Probe(Arrived {
        encapsulation: probe.encapsulation,
        from: probe.source,
        local: probe.local,
        relayed: probe.relayed,
        frame: probe.frame,
    })
}
