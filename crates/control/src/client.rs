//! A blocking client: one connection, one request and one answer within a time limit.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use socket2::{Domain, SockAddr, Socket, Type};

use crate::http::{self, HttpError, Method};
use crate::{
    ApiError, AttachRequest, Attachment, AttachmentRef, ClusterView, Collected, ConnectRequest,
    DeniedConnections, DetachRequest, Detached, ForgetRequest, GcRequest, Left, PolicyAnswer,
    PolicyQuestion, PolicyTrial, PolicyTrialResult, RemoveRequest, Removed, Status, Survey,
    SurveyRequest, Targets, TestReport, TestRequest, path,
};

/// How long a [patient](Client::patient) client waits for the next router, and how often it looks.
const HANDOVER: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(20);

/// A client for the router's API socket.
///
/// Keeps no connection between calls. The time limit of a call includes connecting, sending and
/// receiving.
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
    deadline: Duration,
    patience: Duration,
    absence: Option<Absence>,
}

/// Why a socket does not exist, with the remedy.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
struct Absence(String);

/// Why a call failed. All variants except [`ClientError::Api`] name the socket.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The router returned an error.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// No router listens there, or it stopped before it read the request.
    #[error("cannot reach the router at {}: {}", socket.display(), with_remedy(reason))]
    Connect {
        /// The API socket.
        socket: PathBuf,
        /// The kernel's error.
        reason: io::Error,
    },
    /// The router read the request, and closed the connection without a complete answer.
    #[error(
        "the router at {} closed the connection before it answered: it was probably stopped or \
        killed, see its log",
        socket.display()
    )]
    Closed {
        /// The API socket.
        socket: PathBuf,
    },
    /// The router did not answer in time.
    #[error(
        "the router at {} did not answer within {deadline:?}: it is overloaded or hangs, see its \
        log",
        socket.display()
    )]
    Deadline {
        /// The API socket.
        socket: PathBuf,
        /// The time limit.
        deadline: Duration,
    },
    /// The answer is not valid for this API.
    #[error(
        "invalid answer at {}: {reason}: check that this is the router's socket, and that the \
        router has the same version",
        socket.display()
    )]
    Protocol {
        /// The API socket.
        socket: PathBuf,
        /// What is wrong with the answer.
        reason: String,
    },
}

fn with_remedy(reason: &io::Error) -> String {
    if reason.get_ref().is_some_and(|inner| inner.is::<Absence>()) {
        return reason.to_string();
    }
    let remedy = match reason.kind() {
        io::ErrorKind::PermissionDenied => "only root can use its socket: try sudo",
        _ => {
            "is `weft run` running? if it uses another socket, set --socket; in a CNI \
            configuration, check the keys network and socket"
        }
    };
    format!("{reason}: {remedy}")
}

impl Client {
    /// A client for the router at `socket`. Each call takes at most `deadline`.
    pub fn new(socket: impl Into<PathBuf>, deadline: Duration) -> Self {
        Self {
            socket: socket.into(),
            deadline,
            patience: Duration::ZERO,
            absence: None,
        }
    }

    /// Makes calls wait for the next router if the last one has left its socket, as at a reload.
    #[must_use]
    pub fn patient(self) -> Self {
        let patience = HANDOVER;
        Self { patience, ..self }
    }

    /// Makes errors give this cause and remedy if the socket does not exist.
    #[must_use]
    pub fn if_absent(self, explanation: String) -> Self {
        let absence = Some(Absence(explanation));
        Self { absence, ..self }
    }

    /// The path of the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Requests the addresses of an interface.
    pub fn attach(&self, request: &AttachRequest) -> Result<Attachment, ClientError> {
        self.call(Method::Post(&self.encode(request)?), path::ATTACH)
    }

    /// The addresses of an attachment; [`ErrorCode::NotFound`](crate::ErrorCode) if it is unknown.
    pub fn attachment(&self, attachment: &AttachmentRef) -> Result<Attachment, ClientError> {
        let target = format!(
            "{}?container_id={}&ifname={}",
            path::ATTACHMENT,
            http::percent_encoded(&attachment.container_id),
            http::percent_encoded(&attachment.ifname),
        );
        self.call(Method::Get, &target)
    }

    /// Releases the addresses of an interface.
    pub fn detach(&self, request: &DetachRequest) -> Result<Detached, ClientError> {
        self.call(Method::Post(&self.encode(request)?), path::DETACH)
    }

    /// Releases the addresses of all attachments that are not listed.
    pub fn gc(&self, request: &GcRequest) -> Result<Collected, ClientError> {
        self.call(Method::Post(&self.encode(request)?), path::GC)
    }

    /// The node's status.
    pub fn status(&self) -> Result<Status, ClientError> {
        self.call(Method::Get, path::STATUS)
    }

    /// The router's settings and the end of its log.
    pub fn report(&self) -> Result<crate::RouterReport, ClientError> {
        self.call(Method::Get, path::REPORT)
    }

    /// The admin, and which members enforce its list.
    pub fn members(&self) -> Result<crate::Members, ClientError> {
        self.call(Method::Get, path::MEMBERS)
    }

    /// Changes who is a member, or the admin.
    pub fn change_members(
        &self,
        request: &crate::MembersRequest,
    ) -> Result<crate::Members, ClientError> {
        self.call(Method::Post(&self.encode(request)?), path::CHANGE_MEMBERS)
    }

    /// Removes a node that is gone for good.
    pub fn remove(&self, request: &RemoveRequest) -> Result<Removed, ClientError> {
        self.call(Method::Post(&self.encode(request)?), path::REMOVE)
    }

    /// Adds targets.
    pub fn connect_peers(&self, request: &ConnectRequest) -> Result<Targets, ClientError> {
        self.call(Method::Post(&self.encode(request)?), path::CONNECT)
    }

    /// Removes targets.
    pub fn forget_peers(&self, request: &ForgetRequest) -> Result<Targets, ClientError> {
        self.call(Method::Post(&self.encode(request)?), path::FORGET)
    }

    /// Takes the node out of the network.
    pub fn leave(&self) -> Result<Left, ClientError> {
        self.call(Method::Post(&[]), path::LEAVE)
    }

    /// Asks whether policies allow a connection.
    pub fn why(&self, question: &PolicyQuestion) -> Result<PolicyAnswer, ClientError> {
        self.call(Method::Post(&self.encode(question)?), path::WHY)
    }

    /// The connections that policies have denied.
    pub fn denied(&self) -> Result<DeniedConnections, ClientError> {
        self.call(Method::Get, path::DENIED)
    }

    /// Asks what manifests would change.
    pub fn try_policies(&self, trial: &PolicyTrial) -> Result<PolicyTrialResult, ClientError> {
        self.call(Method::Post(&self.encode(trial)?), path::TRY)
    }

    /// Asks all nodes what they see.
    pub fn survey(&self, request: &SurveyRequest) -> Result<Survey, ClientError> {
        self.call(Method::Post(&self.encode(request)?), path::SURVEY)
    }

    /// The nodes, pods and policies of the cluster.
    pub fn cluster(&self) -> Result<ClusterView, ClientError> {
        self.call(Method::Get, path::CLUSTER)
    }

    /// The pods of the cluster that a name stands for.
    pub fn named(&self, name: &str) -> Result<crate::Named, ClientError> {
        let name = crate::percent_encoded(name);
        self.call(Method::Get, &format!("{}?name={name}", path::PODS))
    }

    /// The names of all containers.
    pub fn names(&self) -> Result<Vec<crate::NameStatus>, ClientError> {
        self.call(Method::Get, path::NAMES)
    }

    /// The egress gateways.
    pub fn egress(&self) -> Result<crate::EgressStatus, ClientError> {
        self.call(Method::Get, path::EGRESS)
    }

    /// Asks what a DNS name means to a client.
    pub fn look_up(&self, request: &crate::LookupRequest) -> Result<crate::Lookup, ClientError> {
        self.call(Method::Post(&self.encode(request)?), path::LOOKUP)
    }

    /// Tests the network between nodes.
    pub fn test(&self, request: &TestRequest) -> Result<TestReport, ClientError> {
        self.call(Method::Post(&self.encode(request)?), path::TEST)
    }

    /// Follows the packets of some connections. The deadline applies to each of its requests.
    pub fn trace(&self, request: &crate::TraceRequest) -> Result<crate::TraceReport, ClientError> {
        let body = self.encode(request)?;
        loop {
            if let Some(report) = self.call(Method::Post(&body), path::TRACE)? {
                return Ok(report);
            }
        }
    }

    fn call<T: DeserializeOwned>(
        &self,
        method: Method<'_>,
        target: &str,
    ) -> Result<T, ClientError> {
        self.patiently(|| self.call_once(method, target))
    }

    /// A connection without a request.
    pub fn connection(&self) -> Result<UnixStream, ClientError> {
        self.patiently(|| Ok(self.connect()?.stream))
    }

    fn patiently<T>(&self, attempt: impl Fn() -> Result<T, ClientError>) -> Result<T, ClientError> {
        let end = Instant::now() + self.patience;
        let mut was_missing = false;
        loop {
            let result = attempt();
            let Err(ClientError::Connect { reason, .. }) = &result else {
                return result;
            };
            let is_left = match reason.kind() {
                // The next router removes the socket just before it creates its own.
                io::ErrorKind::NotFound => !std::mem::replace(&mut was_missing, true),
                kind => kind == io::ErrorKind::ConnectionRefused || is_unread(reason),
            };
            if !is_left || Instant::now() >= end {
                return result;
            }
            std::thread::sleep(LOOK);
        }
    }

    fn call_once<T: DeserializeOwned>(
        &self,
        method: Method<'_>,
        target: &str,
    ) -> Result<T, ClientError> {
        let mut stream = self.connect()?;
        let answer = http::exchange(&mut stream, method, target).map_err(|error| match error {
            HttpError::Io(source) if is_timeout(&source) => self.too_late(),
            HttpError::Io(source) if is_unread(&source) => self.unreachable(source),
            HttpError::Io(source) if source.kind() == io::ErrorKind::UnexpectedEof => {
                let socket = self.socket.clone();
                ClientError::Closed { socket }
            }
            error => self.protocol(error.to_string()),
        })?;
        if (200..300).contains(&answer.status) {
            return serde_json::from_slice(&answer.body)
                .map_err(|error| self.protocol(format!("invalid answer to {target}: {error}")));
        }
        match serde_json::from_slice::<ApiError>(&answer.body) {
            Ok(error) => Err(error.into()),
            Err(_) => Err(self.protocol(format!("{target} returned status {}", answer.status))),
        }
    }

    fn connect(&self) -> Result<DeadlineStream, ClientError> {
        let until = Instant::now() + self.deadline;
        let failed = |reason: io::Error| match is_timeout(&reason) {
            true => self.too_late(),
            false => self.unreachable(reason),
        };
        let address = SockAddr::unix(&self.socket).map_err(failed)?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None).map_err(failed)?;
        // Connecting blocks while the backlog is full, but no longer than the send timeout.
        socket
            .set_write_timeout(Some(self.deadline.max(SHORTEST_WAIT)))
            .map_err(failed)?;
        socket.connect(&address).map_err(failed)?;
        Ok(DeadlineStream {
            stream: socket.into(),
            until,
        })
    }

    fn encode(&self, request: &impl Serialize) -> Result<Vec<u8>, ClientError> {
        serde_json::to_vec(request).map_err(|error| self.protocol(error.to_string()))
    }

    fn unreachable(&self, reason: io::Error) -> ClientError {
        let reason = match (reason.kind(), &self.absence) {
            (kind @ io::ErrorKind::NotFound, Some(absence)) => {
                io::Error::new(kind, absence.clone())
            }
            _ => reason,
        };
        ClientError::Connect {
            socket: self.socket.clone(),
            reason,
        }
    }

    fn protocol(&self, reason: String) -> ClientError {
        ClientError::Protocol {
            socket: self.socket.clone(),
            reason,
        }
    }

    fn too_late(&self) -> ClientError {
        ClientError::Deadline {
            socket: self.socket.clone(),
            deadline: self.deadline,
        }
    }
}

/// The kernel treats a timeout of zero as none.
const SHORTEST_WAIT: Duration = Duration::from_millis(1);

fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock
    )
}

/// Whether the peer closed a unix socket before it read all data. The kernel reports that as a
/// different error (`unix_release_sock`, net/unix/af_unix.c).
fn is_unread(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
    )
}

/// A stream with one deadline for all reads and writes.
struct DeadlineStream {
    stream: UnixStream,
    until: Instant,
}

impl DeadlineStream {
    fn left(&self) -> io::Result<Duration> {
        let left = self.until.saturating_duration_since(Instant::now());
        if left < SHORTEST_WAIT {
            Err(io::ErrorKind::TimedOut.into())
        } else {
            Ok(left)
        }
    }
}

impl io::Read for DeadlineStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(Some(self.left()?))?;
        self.stream.read(buffer)
    }
}

impl io::Write for DeadlineStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(Some(self.left()?))?;
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

#[cfg(test)]
mod tests;
