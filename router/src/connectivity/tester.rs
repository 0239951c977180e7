//! The steps of a test between nodes, both for the node that leads the test and for every node that
//! takes part.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use control::{ApiError, TestReport, TestRequest, TestResult, TestedNode};
use node::kernel_path::TestEndpoint;
use wire::{PeerId, PeerName};

use super::endpoint::MAX_ADDRESSES;
use super::message::{Message, Target};

/// Time limit for attaching the endpoints, on a fast network and on any.
pub const GATHERING: Duration = Duration::from_secs(3);
const LONGEST_GATHERING: Duration = Duration::from_secs(10);
/// A node ends its part in a test after it has waited this long for the leader.
pub const LEASE: Duration = Duration::from_secs(12);
/// Longest text from another node that is shown.
const MAX_TEXT: usize = 300;

/// A node that may take part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// Its ID.
    pub id: PeerId,
    /// Its name.
    pub name: PeerName,
    /// Its software version, if known.
    pub version: Option<String>,
    /// Why it is unreachable, if it is.
    pub unreachable: Option<String>,
}

/// An event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A message from another node.
    Message {
        /// ID of the sender.
        from: PeerId,
        /// Name of the sender.
        name: PeerName,
        /// The message.
        message: Message,
    },
    /// The result of [`Output::Attach`].
    Attached {
        /// The test.
        run: u64,
        /// The endpoint, or why it could not be attached.
        result: Result<TestEndpoint, String>,
    },
    /// The result of [`Output::Check`].
    Checked {
        /// The test.
        run: u64,
        /// One for each check.
        results: Vec<TestResult>,
    },
    /// The caller does not wait for the report any more.
    Abandoned,
    /// A timeout is due.
    Timeout,
}

/// An action for the caller. The order matters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a message.
    Send {
        /// The receiver.
        to: PeerId,
        /// The message.
        message: Message,
    },
    /// Find or attach the endpoint.
    Attach {
        /// The test.
        run: u64,
    },
    /// Let the endpoint check these nodes.
    Check {
        /// The nodes.
        targets: Vec<Target>,
    },
    /// The test does not need the endpoint any more.
    Detach,
    /// Answer the caller with the report.
    Answer(Result<TestReport, ApiError>),
}

/// The state of one node.
#[derive(Debug)]
pub struct Tester {
    me: PeerId,
    name: PeerName,
    lead: Option<Lead>,
    part: Option<Part>,
    outputs: VecDeque<Output>,
    /// Messages to this node itself.
    own: VecDeque<Message>,
}

/// A test that this node leads.
#[derive(Debug)]
struct Lead {
    run: u64,
    /// Whether the checks have started.
    checking: bool,
    began: Duration,
    until: Duration,
    nodes: BTreeMap<PeerId, Participant>,
}

#[derive(Debug)]
struct Participant {
    candidate: Candidate,
    ready: Option<TestEndpoint>,
    results: Option<Vec<TestResult>>,
    problem: Option<String>,
}

/// A test that this node takes part in.
#[derive(Debug)]
struct Part {
    run: u64,
    leader: PeerId,
    leader_name: PeerName,
    checking: bool,
    until: Duration,
}

impl Tester {
    /// The state of the node `me`.
    pub const fn new(me: PeerId, name: PeerName) -> Self {
        Self {
            me,
            name,
            lead: None,
            part: None,
            outputs: VecDeque::new(),
            own: VecDeque::new(),
        }
    }

    /// Starts a test among these nodes. [`Output::Answer`] ends it. The network may `delay`
    /// their answers.
    ///
    /// # Errors
    /// This node is already running a test, or there are too many nodes.
    pub fn begin(
        &mut self,
        run: u64,
        candidates: Vec<Candidate>,
        delay: Duration,
        now: Duration,
    ) -> Result<(), ApiError> {
        if self.lead.is_some() {
            return Err(busy(&self.name));
        }
        let most = TestRequest::MAX_NODES;
        if candidates.len() > most {
            return Err(ApiError::bad_request(
                format!(
                    "{} nodes are too many: a test can include at most {most}",
                    candidates.len()
                ),
                "select some of them: weft test NODE..",
            ));
        }
        let nodes = candidates.into_iter().map(|candidate| {
            let participant = Participant {
                problem: candidate.unreachable.clone(),
                candidate,
                ready: None,
                results: None,
            };
            (participant.candidate.id, participant)
        });
        let lead = Lead {
            run,
            checking: false,
            began: now,
            until: now + (GATHERING + delay).min(LONGEST_GATHERING),
            nodes: nodes.collect(),
        };
        let asked: Vec<_> = lead.asked().collect();
        self.lead = Some(lead);
        for id in asked {
            self.send(id, Message::Begin { run });
        }
        self.settle(now);
        Ok(())
    }

    /// Handles an event.
    pub fn handle(&mut self, input: Input, now: Duration) {
        match input {
            Input::Message {
                from,
                name,
                message,
            } => self.handle_message(from, name, message, now),
            Input::Attached { run, result } => {
                if let Some(part) = self.part.as_ref().filter(|part| part.run == run) {
                    let leader = part.leader;
                    let message = match result {
                        Ok(ready) => Message::Ready { run, ready },
                        Err(reason) => {
                            self.part = None;
                            let busy = false;
                            Message::Refused { run, reason, busy }
                        }
                    };
                    self.send(leader, message);
                }
            }
            Input::Checked { run, results } => {
                if let Some(part) = self.part.as_mut().filter(|part| part.run == run) {
                    part.until = now + LEASE;
                    let leader = part.leader;
                    self.send(leader, Message::Results { run, results });
                }
            }
            Input::Abandoned => self.end_lead(),
            Input::Timeout => {}
        }
        self.settle(now);
    }

    /// The next action.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Input::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let lead = self.lead.as_ref().map(|lead| lead.until);
        let part = self.part.as_ref().map(|part| part.until);
        lead.into_iter().chain(part).min()
    }

    fn send(&mut self, to: PeerId, message: Message) {
        if to == self.me {
            self.own.push_back(message);
        } else {
            self.outputs.push_back(Output::Send { to, message });
        }
    }

    /// Handles messages to itself, and then all due steps.
    fn settle(&mut self, now: Duration) {
        loop {
            while let Some(message) = self.own.pop_front() {
                self.handle_message(self.me, self.name.clone(), message, now);
            }
            if self.part.as_ref().is_some_and(|part| now >= part.until) {
                self.part = None;
                self.outputs.push_back(Output::Detach);
            }
            self.advance(now);
            if self.own.is_empty() {
                return;
            }
        }
    }

    fn handle_message(&mut self, from: PeerId, name: PeerName, message: Message, now: Duration) {
        match message {
            Message::Begin { run } => self.take_part(run, from, name, now),
            Message::Start { run, mut targets } => {
                if let Some(part) = &mut self.part
                    && (part.run, part.leader) == (run, from)
                    && !part.checking
                {
                    (part.checking, part.until) = (true, now + TestRequest::TIME_LIMIT);
                    targets.truncate(TestRequest::MAX_NODES);
                    self.outputs.push_back(Output::Check { targets });
                }
            }
            Message::End { run } => {
                let ended = |part: &mut Part| (part.run, part.leader) == (run, from);
                if self.part.take_if(ended).is_some() {
                    self.outputs.push_back(Output::Detach);
                }
            }
            Message::Refused {
                run, busy: true, ..
            } if self.lead.as_ref().is_some_and(|lead| lead.run == run) => {
                self.end_lead();
                self.outputs.push_back(Output::Answer(Err(busy(&name))));
            }
            Message::Ready { run, .. }
            | Message::Refused { run, .. }
            | Message::Results { run, .. } => {
                let lead = self.lead.as_mut().filter(|lead| lead.run == run);
                if let Some(node) = lead.and_then(|lead| lead.nodes.get_mut(&from)) {
                    node.take(message);
                }
            }
            // For the permanent checks.
            Message::Where | Message::Here { .. } => {}
        }
    }

    /// A node takes part in one test at a time. Of two tests that start together, the one led by
    /// the lower ID continues.
    fn take_part(&mut self, run: u64, from: PeerId, name: PeerName, now: Duration) {
        if let Some(part) = &self.part {
            let again = part.leader == from;
            if !again && (part.checking || part.leader < from) {
                let reason = format!("a test started by {} is running", part.leader_name);
                let busy = true;
                self.send(from, Message::Refused { run, reason, busy });
                return;
            }
            if !again {
                let message = Message::Refused {
                    run: part.run,
                    reason: format!("a test started by {name} takes precedence"),
                    busy: true,
                };
                self.send(part.leader, message);
            }
            self.outputs.push_back(Output::Detach);
        }
        self.part = Some(Part {
            run,
            leader: from,
            leader_name: name,
            checking: false,
            until: now + LEASE,
        });
        self.outputs.push_back(Output::Attach { run });
    }

    /// Continues this node's own test when all nodes have answered or timed out.
    fn advance(&mut self, now: Duration) {
        let Some(lead) = &mut self.lead else {
            return;
        };
        let late = now >= lead.until;
        if !lead.checking && (late || !lead.nodes.values().any(Participant::is_attaching)) {
            for node in lead.nodes.values_mut().filter(|node| node.is_attaching()) {
                node.problem = Some(no_answer(lead.until - lead.began));
            }
            lead.checking = true;
            lead.until = lead.began + TestRequest::TIME_LIMIT;
            let (run, targets) = (lead.run, lead.targets());
            let ready: Vec<_> = lead.ready().collect();
            for id in ready {
                let targets = targets.clone();
                self.send(id, Message::Start { run, targets });
            }
        } else if lead.checking && (late || !lead.nodes.values().any(Participant::is_checking)) {
            let report = lead.report();
            self.end_lead();
            self.outputs.push_back(Output::Answer(Ok(report)));
        }
    }

    /// Tells all nodes that the test is over.
    fn end_lead(&mut self) {
        if let Some(lead) = self.lead.take() {
            for id in lead.asked() {
                self.send(id, Message::End { run: lead.run });
            }
        }
    }
}

impl Lead {
    /// Nodes that were asked to take part.
    fn asked(&self) -> impl Iterator<Item = PeerId> {
        let nodes = self.nodes.iter();
        let asked = nodes.filter(|(_, node)| node.candidate.unreachable.is_none());
        asked.map(|(id, _)| *id)
    }

    fn ready(&self) -> impl Iterator<Item = PeerId> {
        let ready = self.nodes.iter().filter(|(_, node)| node.ready.is_some());
        ready.map(|(id, _)| *id)
    }

    fn targets(&self) -> Vec<Target> {
        let targets = self.nodes.values().filter_map(|node| {
            let name = node.candidate.name.clone();
            node.ready.map(|ready| Target {
                name,
                ready,
                addresses: Vec::new(),
            })
        });
        targets.collect()
    }

    fn report(&mut self) -> TestReport {
        let mut nodes = Vec::new();
        let mut results = Vec::new();
        let mut tested: Vec<_> = self.nodes.values_mut().collect();
        tested.sort_by(|a, b| a.candidate.name.cmp(&b.candidate.name));
        for node in tested {
            if node.is_checking() {
                node.problem = Some("sent no results in time".to_owned());
            }
            nodes.push(TestedNode {
                name: node.candidate.name.clone(),
                version: node.candidate.version.clone(),
                address: node.ready.map(|ready| ready.address),
                problem: node.problem.take(),
            });
            results.extend(node.results.take().into_iter().flatten());
        }
        let whole = nodes.iter().all(|node| node.problem.is_none());
        TestReport {
            passed: whole && results.iter().all(|result| result.error.is_none()),
            nodes,
            results,
        }
    }
}

impl Participant {
    const fn is_attaching(&self) -> bool {
        self.ready.is_none() && self.problem.is_none()
    }

    const fn is_checking(&self) -> bool {
        self.ready.is_some() && self.results.is_none()
    }

    fn take(&mut self, message: Message) {
        match message {
            Message::Ready { ready, .. } if self.is_attaching() => self.ready = Some(ready),
            Message::Refused { reason, .. } if self.is_attaching() => {
                self.problem = Some(sanitized(&reason));
            }
            Message::Results { mut results, .. } if self.is_checking() => {
                // Five for each node and family.
                results.truncate(10 * TestRequest::MAX_NODES);
                for result in &mut results {
                    result.from = self.candidate.name.clone();
                    result.error = result.error.as_deref().map(sanitized);
                    result.missed.truncate(MAX_ADDRESSES);
                }
                self.results = Some(results);
            }
            _ => {}
        }
    }
}

/// Why a reachable node does not answer.
fn no_answer(waited: Duration) -> String {
    let secs = waited.as_secs();
    match secs > GATHERING.as_secs() {
        true => format!("did not answer within {secs}s, on a slow or lossy network"),
        false => format!("did not answer within {secs}s: its router may hang"),
    }
}

fn busy(peer: &PeerName) -> ApiError {
    ApiError::conflict(
        format!("{peer} is taking part in another test"),
        format!(
            "try again: a test ends within {:?}",
            TestRequest::TIME_LIMIT
        ),
    )
}

/// Makes a text from another node safe to print on a terminal.
fn sanitized(text: &str) -> String {
    let text = text.chars().filter(|c| !c.is_control());
    text.take(MAX_TEXT).collect()
}

#[cfg(test)]
mod tests;
