//! The queue of a task that asks other nodes on behalf of callers: `weft test`, surveys and traces.

use control::{
    ApiError, Survey, SurveyRequest, TestReport, TestRequest, TraceReport, TraceRequest,
};
use tokio::sync::{mpsc, oneshot};
use wire::{PeerId, PeerName};

/// The mesh channel of surveys.
pub const SURVEYS: u8 = 4;
/// The mesh channel of traces.
pub const TRACES: u8 = 5;
/// The mesh channel of [acknowledgements](crate::inventory::Acks).
pub const ACKS: u8 = 6;
/// Length of the queue. Further messages are dropped.
const QUEUE: usize = 4096;

/// Only the first places of the queue take messages of more than [`SMALL`] bytes.
const FOR_LARGE: usize = 128;
const SMALL: usize = 64 << 10;

/// Tells the caller the answer.
pub type Reply<A> = oneshot::Sender<Result<A, ApiError>>;

/// An event for the task.
#[derive(Debug)]
pub enum Event<Q, A> {
    /// A question.
    Ask(Q, Reply<A>),
    /// A message from another node.
    Gossip {
        /// ID of the sender.
        from: PeerId,
        /// Name of the sender.
        name: PeerName,
        /// The mesh channel.
        channel: u8,
        /// The message.
        payload: Vec<u8>,
    },
}

/// The queue of `connectivity`.
pub type TestQueue = Questions<TestRequest, TestReport>;
/// An event in it.
pub type TestEvent = Event<TestRequest, TestReport>;
/// The queue of `survey`.
pub type SurveyQueue = Questions<SurveyRequest, Survey>;
/// An event in it.
pub type SurveyEvent = Event<SurveyRequest, Survey>;
/// The queue of `trace`. The answer is `None` while the trace runs.
pub type TraceQueue = Questions<TraceRequest, Option<TraceReport>>;
/// An event in it.
pub type TraceEvent = Event<TraceRequest, Option<TraceReport>>;

/// The sending side of the queue.
#[derive(Debug)]
pub struct Questions<Q, A>(mpsc::Sender<Event<Q, A>>);

impl<Q, A> Clone for Questions<Q, A> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<Q, A> Questions<Q, A> {
    /// Creates the queue.
    pub fn new() -> (Self, mpsc::Receiver<Event<Q, A>>) {
        let (sender, receiver) = mpsc::channel(QUEUE);
        (Self(sender), receiver)
    }

    /// Asks a question and returns the answer.
    ///
    /// # Errors
    /// It cannot be answered, or the router stops.
    pub async fn ask(&self, question: Q) -> Result<A, ApiError> {
        let (reply, answer) = oneshot::channel();
        let stopping = |_| ApiError::not_ready("the router is shutting down", "");
        let asked = self.0.send(Event::Ask(question, reply)).await;
        asked.map_err(|_| stopping(()))?;
        answer.await.map_err(|_| stopping(()))?
    }

    /// Queues a message from another node. Returns false if it is dropped, because the task is
    /// busy.
    pub fn gossip(&self, from: PeerId, name: PeerName, channel: u8, payload: Vec<u8>) -> bool {
        if payload.len() > SMALL && QUEUE - self.0.capacity() >= FOR_LARGE {
            return false;
        }
        let event = Event::Gossip {
            from,
            name,
            channel,
            payload,
        };
        self.0.try_send(event).is_ok()
    }
}
