//! The pool with a disk that is slow, full, or loses the confirmation of a write.

use std::assert_matches;

use super::*;

const S: fn(u64) -> Duration = Duration::from_secs;

/// A pool and its disk.
struct Machine {
    addresses: Addresses,
    disk: Stored,
    now: Duration,
    answers: BTreeMap<Ticket, Result<Answer, RequestError>>,
    /// The batch that is being written.
    writing: Option<Batch>,
    loads: usize,
    unreadable: bool,
}

fn config() -> AddressConfig {
    AddressConfig {
        start: RangeStart::IfNone { named: true },
        ..AddressConfig::new("a".parse().unwrap(), "10.32.0.0/12".parse().unwrap())
    }
}

fn key(number: u64) -> AllocationKey {
    AllocationKey::new(format!("c{number}"), "eth0").unwrap()
}

fn full() -> RequestError {
    RequestError::Disk("no disk space left".into())
}

impl Machine {
    /// A node with an empty disk that has written its first batch.
    fn new() -> Self {
        let universe = Universe::new(config().range).unwrap();
        let mut machine = Self::on(Stored {
            node: config().me,
            ring: Ring::undecided(universe),
            agent: Vec::new(),
            allocations: Vec::new(),
            released: Vec::new(),
        });
        machine.settle();
        machine
    }

    fn on(disk: Stored) -> Self {
        Self::with(config(), disk)
    }

    fn with(config: AddressConfig, disk: Stored) -> Self {
        let now = S(0);
        let addresses = Addresses::new(config, Clock::new(1_800_000_000_000, now), now).unwrap();
        let mut machine = Self {
            addresses,
            disk,
            now,
            answers: BTreeMap::new(),
            writing: None,
            loads: 0,
            unreadable: false,
        };
        machine.poll();
        machine
    }

    fn poll(&mut self) {
        self.addresses.advance(self.now, Vec::new);
        while let Some(output) = self.addresses.poll_output() {
            match output {
                Output::Answer(ticket, answer) => {
                    assert!(self.answers.insert(ticket, answer).is_none());
                }
                Output::Load => {
                    self.loads += 1;
                    let read = match self.unreadable {
                        true => Err(full()),
                        false => Ok(self.disk.clone()),
                    };
                    self.addresses.loaded(read, self.now);
                }
                Output::Store(batch) => assert!(self.writing.replace(batch).is_none()),
                Output::Started(_)
                | Output::Gossip { .. }
                | Output::Blocks(_)
                | Output::Owners(_) => {}
            }
        }
    }

    fn write(&mut self) {
        self.disk.apply(self.writing.take().expect("a batch"));
    }

    /// Reports the result of a write.
    fn confirm(&mut self, result: Result<(), RequestError>) {
        self.addresses.stored(result, self.now);
        self.poll();
    }

    /// Writes until there is nothing more to write.
    fn settle(&mut self) {
        while self.writing.is_some() {
            self.write();
            self.confirm(Ok(()));
        }
    }

    fn ask(&mut self, ticket: u64, request: Request) {
        self.addresses.request(Ticket(ticket), request);
        self.poll();
    }

    /// Asks for an address for a new container with the number of the ticket.
    fn allocate(&mut self, number: u64) {
        let request = Request::Allocate {
            key: key(number),
            subnet: None,
            address: None,
            until: self.now + S(1),
        };
        self.ask(number, request);
    }

    fn address(&self, number: u64) -> IpNet {
        match self.answers.get(&Ticket(number)) {
            Some(Ok(Answer::Address(address))) => *address,
            other => panic!("{other:?}"),
        }
    }

    /// Checks that a lookup with this ticket found an address.
    fn assert_found(&self, ticket: u64, address: IpNet) {
        let answer = self.answers[&Ticket(ticket)].as_ref().unwrap();
        assert_eq!(answer, &Answer::Found(Some(address)));
    }
}

#[test]
fn i2_answers_wait_for_the_disk_and_share_a_sync() {
    let mut machine = Machine::new();
    machine.allocate(1);
    assert!(machine.answers.is_empty(), "it is not on disk yet");
    for number in 2..=100 {
        machine.allocate(number);
    }
    machine.write();
    machine.confirm(Ok(()));
    assert_eq!(machine.answers.len(), 1);
    let batch = machine.writing.as_ref().expect("the others");
    let used = |write: &&Write| matches!(write, Write::Used(_));
    assert_eq!(batch.writes.iter().filter(used).count(), 99);
    machine.settle();
    let given: BTreeSet<_> = (1..=100).map(|n| machine.address(n)).collect();
    assert_eq!(given.len(), 100);
}

/// A lookup after an allocation finds it, but not before it is on disk. After a restart, it waits
/// for the new incarnation.
#[test]
fn lookups_follow_earlier_writes() {
    let mut machine = Machine::new();
    machine.allocate(1);
    machine.ask(2, Request::Lookup(key(1)));
    assert!(machine.answers.is_empty());
    machine.settle();
    let address = machine.address(1);
    machine.assert_found(2, address);
    let mut machine = Machine::on(machine.disk);
    machine.ask(2, Request::Lookup(key(1)));
    assert!(machine.answers.is_empty());
    machine.settle();
    machine.assert_found(2, address);
}

/// The disk has the batch although it reported an error. So the state is read again, or the next
/// pod would get the same address.
#[test]
fn i1_failed_write_that_happened_gives_no_address_twice() {
    for happened in [true, false] {
        let mut machine = Machine::new();
        machine.allocate(1);
        match happened {
            true => machine.write(),
            false => drop(machine.writing.take()),
        }
        machine.confirm(Err(full()));
        assert!(machine.answers[&Ticket(1)].is_err());
        assert!(machine.addresses.view().refusal.is_some());

        machine.allocate(2);
        machine.settle();
        let held = machine.disk.allocations.iter();
        let mut held: Vec<_> = held.map(|held| held.address.addr()).collect();
        held.dedup();
        assert_eq!(held.len(), if happened { 2 } else { 1 });
        assert!(machine.addresses.view().refusal.is_none());
    }
}

/// While the disk fails, existing addresses are known, and it is tried once a second.
#[test]
fn failing_disk_is_not_tried_without_pause() {
    let mut machine = Machine::new();
    machine.allocate(1);
    machine.settle();
    machine
        .addresses
        .gossip("b".parse().unwrap(), PeerId([2; 8]), Vec::new());
    machine.allocate(2);
    let loads = machine.loads;
    for _ in 0..1000 {
        if machine.writing.take().is_some() {
            machine.confirm(Err(full()));
        }
        machine.now += Duration::from_millis(10);
        machine.poll();
    }
    assert!(
        (9..=11).contains(&(machine.loads - loads)),
        "{}",
        machine.loads
    );
    machine.writing = None;
    machine.confirm(Err(full()));
    machine.ask(3, Request::Lookup(key(1)));
    machine.assert_found(3, machine.address(1));
}

/// Nobody would release an address for a caller that has given up.
#[test]
fn abandoned_requests_are_skipped() {
    let mut machine = Machine::new();
    machine.allocate(1);
    machine.allocate(2);
    machine.allocate(3);
    machine.addresses.cancel(Ticket(2));
    machine.settle();
    assert_eq!(machine.answers.len(), 2);
    assert_eq!(machine.disk.allocations.len(), 2);
}

/// A node that leaves sends its addresses, and then nothing more.
#[test]
fn last_message_of_a_leaving_node_counts() {
    let mut machine = Machine::new();
    let name: PeerName = "b".parse().unwrap();
    let addresses = &mut machine.addresses;
    addresses.reachable(name.clone(), PeerId([2; 8]));
    addresses.gossip(name.clone(), PeerId([2; 8]), vec![0xff]);
    addresses.unreachable(name);
    machine.poll();
    machine.settle();
    assert_eq!(machine.addresses.agent().refused(), 1);
    assert!(machine.addresses.peers.is_empty());
}

/// I6: messages that arrive while the disk hangs are limited.
#[test]
fn i6_hanging_disk_bounds_the_inbox() {
    let mut machine = Machine::new();
    machine.allocate(1);
    for _ in 0..1000 {
        let from = "b".parse().unwrap();
        machine.addresses.gossip(from, PeerId([2; 8]), vec![0; 10]);
    }
    assert_eq!(machine.addresses.counters().dropped, 1000 - 256);
    machine.settle();
    assert_eq!(machine.addresses.agent().refused(), 256);
}

/// The state on disk is of another range, whose addresses containers use. The agent does nothing
/// then, so it must not keep the node busy.
#[test]
fn node_with_another_range_is_idle() {
    let mut machine = Machine::new();
    machine.allocate(1);
    machine.settle();
    let other = AddressConfig {
        range: "10.64.0.0/16".parse().unwrap(),
        ..config()
    };
    let mut machine = Machine::with(other, machine.disk);
    machine.settle();
    machine.now += S(60);
    machine.poll();
    assert_eq!(machine.addresses.poll_timeout(), None);
    machine.allocate(2);
    let refused = machine.answers[&Ticket(2)].as_ref().unwrap_err();
    assert_matches!(refused, RequestError::OtherRange { used: 1, .. });
}

/// A machine got another name or range, and its containers end one after the other, in any order,
/// while the router and its disk restart or not. New ones get addresses of the new range at once.
#[test]
fn containers_of_another_name_or_range_end_and_new_ones_start() {
    for seed in 0..100 {
        let mut random = SplitMix64::new(seed);
        let mut machine = Machine::new();
        let mut left: Vec<u64> = (1..=1 + random.below(5)).collect();
        for number in &left {
            machine.allocate(*number);
        }
        machine.settle();
        let mut new = config();
        if random.below(2) == 0 {
            new.me = "z".parse().unwrap();
        }
        if random.below(2) == 0 || new.me == config().me {
            new.range = "10.64.0.0/16".parse().unwrap();
        }
        // The kernel still had the containers when the router started.
        new.live = machine
            .disk
            .allocations
            .iter()
            .map(|held| (held.key.clone(), held.address))
            .collect();
        let mut machine = Machine::with(new.clone(), machine.disk);
        while !left.is_empty() {
            machine.allocate(100 + left.len() as u64);
            machine.settle();
            machine.answers.retain(|_, answer| {
                assert!(answer.is_err(), "seed {seed}: {answer:?}");
                false
            });
            let at = usize::try_from(random.below(left.len() as u64)).unwrap();
            let ended = left.swap_remove(at);
            new.live.retain(|(held, _)| *held != key(ended));
            machine.ask(200 + ended, Request::Release(key(ended)));
            if random.below(3) == 0 {
                machine.write();
                machine = Machine::with(new.clone(), machine.disk);
            }
            machine.settle();
            machine.answers.clear();
        }
        machine.allocate(300);
        machine.settle();
        let address = machine.address(300);
        assert!(
            new.range.contains(&address.addr()),
            "seed {seed}: {address}"
        );
        assert_eq!(machine.disk.allocations.len(), 1, "seed {seed}");
    }
}

/// A failed read is repeated, and meanwhile requests get the reason.
#[test]
fn unreadable_disk_is_read_again() {
    let mut machine = Machine::new();
    machine.allocate(1);
    machine.settle();
    machine.allocate(2);
    machine.writing = None;
    machine.unreadable = true;
    machine.confirm(Err(full()));
    machine.allocate(3);
    assert!(machine.answers[&Ticket(3)].is_err());
    machine.ask(4, Request::Lookup(key(1)));
    machine.assert_found(4, machine.address(1));
    machine.unreadable = false;
    machine.now += S(1);
    machine.poll();
    machine.settle();
    assert_eq!(machine.addresses.view().refusal, None);
}

/// A sync may take long, so nothing is written without a change.
#[test]
fn idle_node_writes_nothing() {
    let mut machine = Machine::new();
    machine.allocate(1);
    machine.settle();
    let mut machine = Machine::on(machine.disk);
    assert!(machine.writing.is_some(), "its new incarnation");
    machine.settle();
    for _ in 0..1000 {
        machine.now += Duration::from_millis(100);
        machine.poll();
        assert_eq!(machine.writing, None, "{:?}", machine.now);
    }
    machine.allocate(1);
    assert_eq!(machine.writing, None, "it has this address already");
    machine.allocate(2);
    machine.write();
    machine.confirm(Ok(()));
    assert_eq!(machine.writing, None);
}

#[test]
fn node_that_is_no_seed_names_the_setting() {
    let config = AddressConfig {
        start: RangeStart::Never,
        seeds: vec!["a.example.com".parse().unwrap(), "b".parse().unwrap()],
        ..config()
    };
    let disk = Stored {
        node: config.me.clone(),
        ring: Ring::undecided(Universe::new(config.range).unwrap()),
        agent: Vec::new(),
        allocations: Vec::new(),
        released: Vec::new(),
    };
    let mut machine = Machine::with(config, disk);
    machine.settle();
    machine.allocate(1);
    machine.now += S(60);
    machine.poll();
    machine.settle();
    let refusal = machine.addresses.view().refusal.unwrap();
    assert!(
        refusal.contains("--ipam-init seed=a.example.com,b does not name this node, a:"),
        "{refusal}"
    );
    let answer = machine.answers[&Ticket(1)].as_ref();
    assert_eq!(answer.unwrap_err().with_remedy(), refusal);
}
