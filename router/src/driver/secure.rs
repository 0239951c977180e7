//! The handshake of control connections. With a password, a connection reaches the mesh only after
//! its other side has proven to have the password. Without one, the other side must have sent
//! something.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hostnet::errors::ResultExt as _;
use mesh::Invitation;
use mesh::noise::{Channel, ChannelError, Fingerprint, Secrets, Side};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::Report;
use super::connection::{Encryption, Transport};
use crate::shared::clock::since_1970;
use crate::shared::random;

/// The keys of this node, and the peers that it accepts.
#[derive(Clone)]
pub struct ControlKeys {
    /// The key pair and the passwords.
    pub secrets: Secrets,
    /// The accepted nodes; `None` for all that have the password.
    pub allowed: Option<BTreeSet<Fingerprint>>,
    /// Whether nodes without a password are accepted, in the clear.
    pub plain_too: bool,
}

impl ControlKeys {
    /// Begins a handshake.
    pub(super) fn channel(&self, side: Side) -> io::Result<Channel> {
        let (allowed, seed) = (self.allowed.clone(), random::bytes()?);
        Ok(Channel::new(side, &self.secrets, allowed, seed))
    }

    /// Whether a connection may continue unencrypted after this error.
    fn accepts_plain(&self, error: &ChannelError) -> bool {
        self.plain_too && *error == ChannelError::PeerIsPlain
    }
}

impl fmt::Debug for ControlKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ControlKeys").finish_non_exhaustive()
    }
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum SecureError {
    /// One side does not accept the other.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// The connection broke.
    #[error("connection closed during the handshake: {0}")]
    Io(#[from] io::Error),
}

/// Time limit for the handshake of an incoming connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Incoming connections without a finished handshake. There is room for the same number from
/// addresses of known nodes. A new connection replaces the oldest.
pub(super) const MAX_HANDSHAKES: usize = 128;
/// Those of one unknown source.
pub(super) const MAX_HANDSHAKES_PER_SOURCE: usize = 32;
/// Delay for each open connection of the same source. In a flood, most connections are replaced
/// before they cost any computation.
const DELAY: Duration = Duration::from_millis(2);
/// More than the whole handshake, which a member sends in two parts.
const READ_LEN: usize = 2048;

/// Does the handshake of an incoming connection. Without keys, waits until the other side has sent
/// something. `before` is the number of connections that its source already had.
pub(super) async fn admit(
    mut stream: TcpStream,
    remote: SocketAddr,
    before: usize,
    keys: Option<Arc<ControlKeys>>,
    invitation: Option<Invitation>,
    reports: mpsc::Sender<Report>,
) {
    sleep(DELAY * u32::try_from(before).unwrap_or(u32::MAX)).await;
    let proof = async {
        match keys {
            Some(keys) => {
                let mut channel = keys.channel(Side::Accepted)?;
                let invitation = Zeroizing::new(invitation.map(|one| one.to_bytes()));
                let invitation = invitation.as_deref().unwrap_or_default();
                channel.accept_vouchers(invitation, since_1970().as_secs());
                secure(&mut stream, channel, &keys).await
            }
            None => {
                stream.peek(&mut [0]).await?;
                Ok(Encryption::Plain)
            }
        }
    };
    let report = match timeout(HANDSHAKE_TIMEOUT, proof).await {
        Ok(Ok(Encryption::Sealed(mut secured))) if let Some(key) = secured.redeemed.clone() => {
            tracing::info!(%remote, "token accepted");
            let answer = secured.sender.seal(key.0.bytes());
            let sent = stream.write_all(&answer).await;
            return sent.ignore("the other side repeats its request");
        }
        Ok(Ok(encryption)) => Report::Admitted(Transport { stream, encryption }, remote),
        Ok(Err(error)) => Report::Refused(remote, error),
        // The other side sent nothing, or not everything: there is nothing to report.
        Err(_) => return,
    };
    reports
        .send(report)
        .await
        .ignore("fails only when the router stops");
}

/// Does the handshake. The caller limits its time.
pub(super) async fn secure(
    stream: &mut TcpStream,
    mut channel: Channel,
    keys: &ControlKeys,
) -> Result<Encryption, SecureError> {
    let mut buffer = [0; READ_LEN];
    loop {
        stream.write_all(&channel.outgoing()).await?;
        let read = stream.read(&mut buffer).await?;
        if read == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        match channel.receive(&buffer[..read]) {
            Ok(None) => {}
            Ok(Some(secured)) => {
                stream.write_all(&channel.outgoing()).await?;
                return Ok(Encryption::Sealed(Box::new(secured)));
            }
            Err(error) if keys.accepts_plain(&error) => {
                return Ok(Encryption::Resumed(channel.into_plain()));
            }
            Err(error) if error.is_joining() => return Err(error.into()),
            Err(error) => {
                // Sends the reason to the other side.
                stream
                    .write_all(&channel.outgoing())
                    .await
                    .ignore("the peer may have gone");
                stream.shutdown().await.ignore("the peer may have gone");
                drain(stream).await;
                return Err(error.into());
            }
        }
    }
}

/// Reads a little of what the other side has sent. Closing a connection with unread bytes resets
/// it, and the reset can overtake the refusal.
async fn drain(stream: &mut TcpStream) {
    let mut buffer = [0; READ_LEN];
    for _ in 0..16 {
        match stream.read(&mut buffer).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
    }
}
