//! Carries out `weft connect`, `weft forget` and `weft leave`, one after the other.
//!
//! A change is on disk before it takes effect. So after a crash, a node that leaves stays out of
//! the network, instead of coming back without its addresses.

use std::collections::{BTreeSet, VecDeque};

use mesh::Target;

use crate::addresses::{Answer, Ticket};
use crate::error::RequestError;
use crate::targets::{MOST, TargetChanges, Targets};

/// A change of where the node looks for others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinRequest {
    /// Adds targets, or replaces all existing ones. A node that has left the network rejoins it.
    Connect {
        /// The targets.
        targets: BTreeSet<Target>,
        /// Whether to remove all others.
        replace: bool,
    },
    /// Removes targets. Their connections stay.
    Forget(BTreeSet<Target>),
    /// Gives away the node's free addresses and takes it out of the network.
    Leave,
}

/// An action for the node.
#[derive(Debug)]
pub(crate) enum Action {
    Store(TargetChanges),
    Connect(Target),
    Forget(Target),
    /// Give away the free addresses. [`Joining::handed_over`] takes the result.
    HandOver,
    Leave,
    Answer(Ticket, Result<Answer, RequestError>),
}

/// The targets, and the changes on their way.
#[derive(Debug)]
pub(crate) struct Joining {
    targets: Targets,
    waiting: VecDeque<(Ticket, JoinRequest)>,
    current: Option<(Ticket, Step)>,
    actions: VecDeque<Action>,
}

#[derive(Debug)]
enum Step {
    /// The request takes effect when its targets are on disk.
    Storing(JoinRequest, Targets),
    /// The node has written that it leaves. Before, it had these targets.
    HandingOver(Targets),
    /// It could not leave, and writes its targets again.
    Restoring(Targets, RequestError),
}

impl Joining {
    pub(crate) fn new(targets: Targets) -> Self {
        Self {
            targets,
            waiting: VecDeque::new(),
            current: None,
            actions: VecDeque::new(),
        }
    }

    pub(crate) const fn targets(&self) -> &Targets {
        &self.targets
    }

    pub(crate) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub(crate) fn request(&mut self, ticket: Ticket, request: JoinRequest) {
        self.waiting.push_back((ticket, request));
        self.begin_next();
    }

    /// The caller has given up. What is on its way goes on.
    pub(crate) fn cancel(&mut self, ticket: Ticket) {
        self.waiting.retain(|(waiting, _)| *waiting != ticket);
    }

    fn begin_next(&mut self) {
        while self.current.is_none() {
            let Some((ticket, request)) = self.waiting.pop_front() else {
                return;
            };
            let next = match &request {
                JoinRequest::Connect { targets, replace } => {
                    self.targets.connected(targets, *replace)
                }
                JoinRequest::Forget(targets) => self.targets.forgotten(targets),
                JoinRequest::Leave => self.targets.left(),
            };
            let count = next.all().len();
            if count > MOST {
                let refused = Err(RequestError::TooManyTargets { count });
                self.actions.push_back(Action::Answer(ticket, refused));
                continue;
            }
            self.store(ticket, Step::Storing(request, next.clone()), &next);
        }
    }

    fn store(&mut self, ticket: Ticket, step: Step, targets: &Targets) {
        self.actions
            .push_back(Action::Store(targets.changes().clone()));
        self.current = Some((ticket, step));
    }

    /// Handles the result of [`Action::Store`]. `dialled` are the targets of the mesh.
    pub(crate) fn stored(&mut self, result: Result<(), RequestError>, dialled: &BTreeSet<Target>) {
        let Some((ticket, step)) = self.current.take() else {
            return;
        };
        match (step, result) {
            (Step::Storing(_, _), Err(error)) => self.answer(ticket, Err(error)),
            (Step::Storing(request, next), Ok(())) => {
                let before = std::mem::replace(&mut self.targets, next);
                match request {
                    JoinRequest::Connect { targets, replace } => {
                        let came_back = before.has_left();
                        let all = self.connect(&targets, came_back, replace, dialled);
                        self.answer(ticket, Ok(all));
                    }
                    JoinRequest::Forget(targets) => {
                        let all = self.forget(&targets, dialled);
                        self.answer(ticket, Ok(all));
                    }
                    JoinRequest::Leave => {
                        self.actions.push_back(Action::HandOver);
                        self.current = Some((ticket, Step::HandingOver(before)));
                    }
                }
            }
            (Step::Restoring(before, error), restored) => {
                if restored.is_ok() {
                    self.targets = before;
                }
                self.answer(ticket, Err(error));
            }
            (step @ Step::HandingOver(_), _) => self.current = Some((ticket, step)),
        }
        self.begin_next();
    }

    /// Handles the result of [`Action::HandOver`].
    pub(crate) fn handed_over(&mut self, result: Result<Answer, RequestError>) {
        let Some((ticket, Step::HandingOver(before))) = self.current.take() else {
            return;
        };
        match result {
            Ok(answer) => {
                self.actions.push_back(Action::Leave);
                self.answer(ticket, Ok(answer));
                self.begin_next();
            }
            Err(error) => {
                let targets = before.clone();
                self.store(ticket, Step::Restoring(before, error), &targets);
            }
        }
    }

    fn answer(&mut self, ticket: Ticket, answer: Result<Answer, RequestError>) {
        self.actions.push_back(Action::Answer(ticket, answer));
    }

    fn connect(
        &mut self,
        wanted: &BTreeSet<Target>,
        came_back: bool,
        replace: bool,
        dialled: &BTreeSet<Target>,
    ) -> Answer {
        let mut all = self.targets.all();
        // Tries a known target at once.
        let tried = all.iter().filter(|t| came_back || wanted.contains(*t));
        self.actions.extend(tried.cloned().map(Action::Connect));
        if replace {
            let others = dialled.difference(&all).cloned();
            self.actions.extend(others.map(Action::Forget));
        } else {
            all.extend(dialled.iter().cloned());
        }
        let unknown = BTreeSet::new();
        Answer::Targets { all, unknown }
    }

    fn forget(&mut self, targets: &BTreeSet<Target>, dialled: &BTreeSet<Target>) -> Answer {
        self.actions
            .extend(targets.iter().cloned().map(Action::Forget));
        Answer::Targets {
            all: dialled.difference(targets).cloned().collect(),
            unknown: targets.difference(dialled).cloned().collect(),
        }
    }
}
