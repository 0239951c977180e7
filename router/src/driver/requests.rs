//! Requests to the node that wait for their answers.

use std::collections::{BTreeSet, HashMap};

use control::ApiError;
use hostnet::errors::ResultExt as _;
use ipam::{AllocateError, HandedOver, RemoveError};
use ipnet::IpNet;
use mesh::Target;
use node::addresses::{AddressView, Removed};
use node::{Answer, RequestError, Ticket};
use tokio::sync::oneshot;

/// Sends the answer to a request.
pub(super) type Reply = oneshot::Sender<Result<Answer, RequestError>>;

/// The content of one kind of answer.
pub(super) trait Content: Sized {
    /// # Errors
    /// The answer is of another kind.
    fn of(answer: Answer) -> Result<Self, Answer>;
}

/// The targets after a join request.
pub(super) struct Dialled {
    /// Those that the mesh dials.
    pub(super) all: BTreeSet<Target>,
    /// Those in the request that it did not dial.
    pub(super) unknown: BTreeSet<Target>,
}

macro_rules! contents {
    ($($pattern:pat => $value:expr, $type:ty;)*) => {$(
        impl Content for $type {
            fn of(answer: Answer) -> Result<Self, Answer> {
                match answer {
                    $pattern => Ok($value),
                    other => Err(other),
                }
            }
        }
    )*};
}

contents! {
    Answer::Address(address) => address, IpNet;
    Answer::Released(addresses) => addresses, Vec<IpNet>;
    Answer::Found(address) => address, Option<IpNet>;
    Answer::Removed(removed) => removed, Removed;
    Answer::Refused(refused) => refused, Vec<(wire::PeerName, RemoveError)>;
    Answer::HandedOver(handed) => handed, HandedOver;
    Answer::Targets { all, unknown } => Dialled { all, unknown }, Dialled;
    Answer::View(view) => view, Box<AddressView>;
    Answer::Done => (), ();
}

/// The callers that wait, by ticket.
#[derive(Debug, Default)]
pub(super) struct Callers {
    waiting: HashMap<Ticket, Reply>,
    last: u64,
}

impl Callers {
    pub(super) fn add(&mut self, reply: Reply) -> Ticket {
        self.last += 1;
        let ticket = Ticket(self.last);
        self.waiting.insert(ticket, reply);
        ticket
    }

    /// Passes an answer to its caller, unless that has given up. Then it repeats the request, or
    /// releases what it may have got.
    pub(super) fn answer(&mut self, ticket: Ticket, answer: Result<Answer, RequestError>) {
        if let Some(reply) = self.waiting.remove(&ticket) {
            reply.send(answer).ignore("the caller may have gone");
        }
    }

    /// Removes the callers that have given up.
    pub(super) fn abandoned(&mut self) -> Vec<Ticket> {
        let abandoned = self.waiting.extract_if(|_, reply| reply.is_closed());
        abandoned.map(|(ticket, _)| ticket).collect()
    }
}

/// The form of an error on the API socket.
pub(super) fn api_error(error: RequestError) -> ApiError {
    let (message, remedy) = (error.to_string(), error.remedy());
    match error {
        RequestError::Allocate(error) => match error {
            AllocateError::Undecided { .. }
            | AllocateError::OtherRange { .. }
            | AllocateError::NotAdmitted { .. }
            | AllocateError::AwaitsRecord
            | AllocateError::Unconfirmed { .. } => ApiError::not_ready(message, remedy),
            AllocateError::NothingOwned { .. }
            | AllocateError::SubnetOfPeers { .. }
            | AllocateError::BlockFull { .. }
            | AllocateError::HeldByAbsent { .. }
            | AllocateError::HeldByRemoved { .. }
            | AllocateError::Full { .. } => ApiError::no_space(message, remedy),
            AllocateError::SubnetOutside { .. }
            | AllocateError::SubnetHostBits { .. }
            | AllocateError::SubnetTooSmall { .. }
            | AllocateError::AddressOutside { .. }
            | AllocateError::AddressReserved { .. } => ApiError::bad_request(message, remedy),
            AllocateError::AddressOfPeer { .. }
            | AllocateError::AddressInBlock { .. }
            | AllocateError::AddressInUse { .. }
            | AllocateError::AddressWithheld { .. }
            | AllocateError::HoldsAnother { .. } => ApiError::conflict(message, remedy),
        },
        RequestError::OtherRange { .. }
        | RequestError::OtherNode { .. }
        | RequestError::NotSeed { .. }
        | RequestError::NameInUse(_) => ApiError::not_ready(message, remedy),
        RequestError::Remove(RemoveError::Unknown { .. }) => ApiError::not_found(message, remedy),
        RequestError::Remove(_) => ApiError::conflict(message, remedy),
        RequestError::TooManyTargets { .. } => ApiError::bad_request(message, remedy),
        RequestError::Range(_)
        | RequestError::Targets(_)
        | RequestError::Disk(_)
        | RequestError::Damaged(_) => ApiError::internal(message, remedy),
    }
}
