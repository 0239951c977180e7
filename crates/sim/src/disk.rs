//! The machines' disks, with the state of the address pools. They survive a crash and may fail.

use std::time::Duration;

use ipam::{Ring, Universe};
use node::addresses::{Batch, Stored};
use node::{Answer, Input, JoinRequest, Request, RequestError, TargetChanges, Ticket};

use crate::Cluster;
use crate::cluster::Event;

/// Longest time for one access.
const ACCESS: Duration = Duration::from_millis(5);

/// The disk of one machine.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    /// The content; `None` if it is empty.
    stored: Option<Stored>,
    /// The batch that is being written.
    writing: Option<Batch>,
    /// Whether the next access reports an error.
    fails: bool,
    /// Whether the running router has read the content.
    is_read: bool,
    /// Whether no access ends.
    hangs: bool,
    /// The operator's changes of the targets.
    pub(crate) targets: TargetChanges,
}

impl Disk {
    /// Writes a batch whose result nobody learns: it is there afterwards, or not.
    fn write_perhaps(&mut self, written: bool) {
        if let (Some(batch), Some(stored), true) = (self.writing.take(), &mut self.stored, written)
        {
            stored.apply(batch);
        }
    }
}

impl Cluster {
    /// Sends a request to a node's address pool. Its answer appears in
    /// [`Machine::answers`](crate::Machine::answers), unless the router crashes.
    pub fn request(&mut self, number: usize, request: Request) -> Ticket {
        let ticket = Ticket(self.fresh());
        self.node_input(number, Input::Request(ticket, request));
        ticket
    }

    /// Deletes the content of a machine's disk. Its router must not be running.
    pub fn lose_disk(&mut self, number: usize) {
        self.node(number).disk = Disk::default();
    }

    /// Lets the next access to a machine's disk report an error. The disk may have a batch anyway.
    pub fn fail_disk(&mut self, number: usize) {
        let now = self.now();
        self.trace
            .note(now, || format!("the disk of {number} fails"));
        self.node(number).disk.fails = true;
    }

    /// Stops a machine's disk: no access ends until it has another one.
    pub fn hang_disk(&mut self, number: usize) {
        let now = self.now();
        self.trace
            .note(now, || format!("the disk of {number} hangs"));
        self.node(number).disk.hangs = true;
    }

    /// Begins to read, or to write a batch.
    pub(crate) fn access_disk(&mut self, number: usize, batch: Option<Batch>) {
        let at = self.now() + self.rng.up_to(ACCESS);
        let run = self.nodes()[number].hello.run;
        self.node(number).disk.writing = batch;
        self.schedule(at, Event::Disk { node: number, run });
    }

    /// Writes the targets at once, and confirms it later.
    pub(crate) fn write_targets(&mut self, number: usize, changes: TargetChanges) {
        let at = self.now() + self.rng.up_to(ACCESS);
        let run = self.nodes()[number].hello.run;
        self.node(number).disk.targets = changes;
        self.schedule(at, Event::TargetsWritten { node: number, run });
    }

    pub(crate) fn targets_written(&mut self, number: usize, run: u64) {
        if self.nodes()[number].hello.run == run {
            self.node_input(number, Input::TargetsStored(Ok(())));
        }
    }

    /// Sends a request to join or leave the network, like [`Cluster::request`].
    pub fn join(&mut self, number: usize, request: JoinRequest) -> Ticket {
        let ticket = Ticket(self.fresh());
        self.node_input(number, Input::Join(ticket, request));
        ticket
    }

    /// The access is done.
    pub(crate) fn disk_ready(&mut self, number: usize, run: u64) {
        let written = self.rng.below(2) == 0;
        let (universe, machine) = (self.universe(), self.node(number));
        if machine.hello.run != run || machine.router.is_none() || machine.disk.hangs {
            return;
        }
        let (name, disk) = (machine.hello.name.clone(), &mut machine.disk);
        let error = RequestError::Disk("input/output error".into());
        // A router whose first read fails does not start.
        let fails = disk.is_read && std::mem::take(&mut disk.fails);
        disk.is_read = true;
        let input = if disk.writing.is_none() && fails {
            Input::Loaded(Err(error))
        } else if disk.writing.is_none() {
            let stored = disk.stored.get_or_insert_with(|| Stored {
                node: name,
                ring: Ring::undecided(universe.expect("only nodes with a range read")),
                agent: Vec::new(),
                allocations: Vec::new(),
                released: Vec::new(),
            });
            Input::Loaded(Ok(stored.clone()))
        } else if fails {
            disk.write_perhaps(written);
            Input::Stored(Err(error))
        } else {
            disk.write_perhaps(true);
            Input::Stored(Ok(()))
        };
        self.node_input(number, input);
    }

    /// A crash may come before or after a write.
    pub(crate) fn interrupt_disk(&mut self, number: usize) {
        let written = self.rng.below(2) == 0;
        let disk = &mut self.node(number).disk;
        disk.write_perhaps(written);
        disk.is_read = false;
    }

    /// The range of addresses, if the nodes have pools.
    pub fn universe(&self) -> Option<Universe> {
        Some(Universe::new(self.range?).expect("a valid range"))
    }

    /// Takes the answer to a request.
    pub fn take_answer(
        &mut self,
        number: usize,
        ticket: Ticket,
    ) -> Option<Result<Answer, RequestError>> {
        self.node(number).answers.remove(&ticket)
    }
}
