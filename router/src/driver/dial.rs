//! Connects to a target.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hostnet::errors::ResultExt as _;
use mesh::noise::Side;
use mesh::{ConnId, DialError, Input, Target};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::Report;
use super::connection::{Encryption, Transport};
use super::secure::{ControlKeys, SecureError, secure};

/// Time limit for resolving and connecting to a target, with all its addresses.
const DIAL_DEADLINE: Duration = Duration::from_secs(10);
/// Time limit for one address, so that a silent one leaves time for the others.
const CONNECT_DEADLINE: Duration = Duration::from_secs(4);
/// The same for the last one. It outlasts a long queue.
const LAST_DEADLINE: Duration = Duration::from_secs(8);
/// Addresses of a name that one dial tries. The next dial begins with another one.
const MAX_ADDRESSES: usize = 4;

/// A target to connect to.
#[derive(Debug)]
pub(super) struct Dial {
    pub(super) conn: ConnId,
    pub(super) target: Target,
    /// This node's own addresses.
    pub(super) avoid: Vec<SocketAddr>,
    /// Index of the first address to try. Differs in each dial.
    pub(super) first: usize,
}

impl Dial {
    /// Connects, does the handshake if there are keys, and reports the result.
    pub(super) async fn carry_out(
        self,
        keys: Option<Arc<ControlKeys>>,
        reports: mpsc::Sender<Report>,
    ) {
        let Self {
            conn,
            target,
            avoid,
            first,
        } = self;
        let reached = async {
            let (stream, remote) = reach(&target, &avoid, first).await?;
            let transport = secure_dialled(stream, remote, keys.as_deref(), &reports).await?;
            Ok((transport, remote))
        };
        let report = match timeout(DIAL_DEADLINE, reached).await {
            Ok(Ok((transport, remote))) => Report::Dialled(conn, transport, remote),
            Ok(Err(error)) => Report::Input(Input::DialFailed { conn, error }),
            Err(_) => {
                let error = DialError::Failed(format!("{target}: no answer in time"));
                Report::Input(Input::DialFailed { conn, error })
            }
        };
        reports
            .send(report)
            .await
            .ignore("fails only when the router stops");
    }
}

/// Does the handshake on a connection that this node dialled, if it has keys.
async fn secure_dialled(
    mut stream: TcpStream,
    remote: SocketAddr,
    keys: Option<&ControlKeys>,
    reports: &mpsc::Sender<Report>,
) -> Result<Transport, DialError> {
    let Some(keys) = keys else {
        let encryption = Encryption::Plain;
        return Ok(Transport { stream, encryption });
    };
    let secured = async { secure(&mut stream, keys.channel(Side::Dialled)?, keys).await };
    match secured.await {
        Ok(encryption) => Ok(Transport { stream, encryption }),
        Err(SecureError::Channel(error)) if error.is_joining() => {
            let turned = reports.send(Report::Joining(stream, remote)).await;
            turned.ignore("fails only when the router stops");
            Err(DialError::Joining(format!(
                "{remote}: weft join runs there"
            )))
        }
        Err(error) => {
            let text = format!("{remote}: {error}");
            let failure = match &error {
                SecureError::Channel(error) if error.is_other_password() => {
                    DialError::OtherPassword(text)
                }
                _ => DialError::Refused(text),
            };
            reports
                .send(Report::Refused(remote, error))
                .await
                .ignore("fails only when the router stops");
            Err(failure)
        }
    }
}

/// Connects to the first address of a target that answers, starting with a different one in each
/// dial.
async fn reach(
    target: &Target,
    avoid: &[SocketAddr],
    first: usize,
) -> Result<(TcpStream, SocketAddr), DialError> {
    let failed = |text: String| DialError::Failed(format!("{target}: {text}"));
    let found = tokio::net::lookup_host((target.host(), target.port())).await;
    let found = found.map_err(|error| failed(format!("cannot be resolved: {error}")))?;
    let addresses: Vec<_> = found.collect();
    if addresses.is_empty() {
        return Err(failed("has no address".to_owned()));
    }
    let wanted = addresses.iter().filter(|address| !avoid.contains(address));
    let mut wanted: Vec<_> = wanted.copied().collect();
    if let Some(first) = first.checked_rem(wanted.len()) {
        wanted.rotate_left(first);
    }
    wanted.truncate(MAX_ADDRESSES);
    // For a host name, the error includes the address that was tried.
    let failed_at = |address: SocketAddr, text: String| match target.host().parse::<IpAddr>() {
        Ok(_) => failed(text),
        Err(_) => failed(format!("{address}: {text}")),
    };
    let mut last = DialError::OnlyMyself;
    for address in &wanted {
        let limit = match wanted.last() == Some(address) {
            true => LAST_DEADLINE,
            false => CONNECT_DEADLINE,
        };
        match timeout(limit, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok((stream, *address)),
            Ok(Err(error)) => last = failed_at(*address, error.to_string()),
            Err(_) => last = failed_at(*address, format!("no answer within {limit:?}")),
        }
    }
    Err(last)
}
