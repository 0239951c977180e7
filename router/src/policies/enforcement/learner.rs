//! The thread that reads DNS answers, brings their addresses to the kernel, and then releases the
//! packets that wait for them. It starts with the first pod that needs it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::Context as _;
use hostnet::errors::ResultExt as _;
use hostnet::kernel::{self, Feature, Missing};
use hostnet::nft::{LoggedPacket, PacketLog, PacketQueue};
use hostnet::poll::{PollFd, PollFlags, poll};
use socket2::Socket;
use tokio::sync::watch;

use super::Enforcement;
use super::recent::Recent;
use crate::conditions::unix_now;
use crate::handover::{HeldSockets, Labelled};
use crate::host::is_reachable;
use crate::policies::compiled::Compiled;
use crate::policies::lookups::answer::Answer;
use crate::policies::lookups::packets::Packets;
use crate::policies::rules::{ANSWER_LEN, FOR_NODE, Watch};
use crate::shared::Shared;

/// The numbers of log groups and queues. Each router of a machine takes one.
const GROUPS: std::ops::RangeInclusive<u16> = 6841..=6872;
/// The prefix of the sockets' labels in a handover.
const LABEL: &str = "lookups ";
/// Answers gather for this long, unless a packet waits. Each transaction is work for others too.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// Longest wait for the thread to begin the turn that reads an answer.
const MAX_ANSWER_WAIT: Duration = Duration::from_secs(2);
/// Answers that are read at once, and the most batches before the next transaction.
const BATCH: usize = 64;
const MAX_BATCHES: usize = 256;

/// What the thread and the rules share.
#[derive(Debug, Default)]
pub(super) struct Learner {
    pub(super) resolvers: BTreeSet<IpAddr>,
    /// See [`Watch::has_node`].
    pub(super) has_node: bool,
    /// See [`Compiled::watched`].
    pub(super) watched: BTreeSet<IpAddr>,
    /// Whether a pod has a rule by DNS name.
    pub(super) is_needed: bool,
    pub(super) recent: Recent,
    /// `None` in a router that only restores the last rules.
    pub(super) held: Option<HeldSockets>,
    /// The error says why the thread does not run.
    pub(super) started: Option<Result<Started, String>>,
    /// The revision of the lookups.
    pub(super) revision: watch::Sender<u64>,
    pub(super) streams_evicted: u64,
    /// How often the log was full, and when it last was.
    pub(super) overflows: u64,
    pub(super) overflowed: u64,
    /// The socket that has the unread answers, and the number of the thread's turns.
    pub(super) log: Option<Arc<OwnedFd>>,
    pub(super) turns: u64,
    /// `None` once the answers belong to the next router. The thread holds it during a turn.
    pub(super) packets: Shared<Option<Packets>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Started {
    group: u16,
    pub(super) has_queue: bool,
}

struct Sockets {
    group: u16,
    log: PacketLog,
    queue: Option<PacketQueue>,
}

impl Enforcement {
    /// What the rules have to copy. Starts the thread, so that it misses no answer.
    pub(super) fn watch(&self, compiled: Option<&Compiled>) -> Option<Watch> {
        let mut learner = self.learner.lock();
        learner.watched = compiled.map(|one| one.watched.clone()).unwrap_or_default();
        learner.is_needed = compiled.is_some_and(|one| !one.naming.is_empty());
        let compiled = compiled.filter(|one| !one.watched.is_empty())?;
        if learner.started.is_none() {
            let started = self.start_learner(learner.held.as_ref()?);
            learner.started = Some(started.map_err(|error| format!("{error:#}")));
        }
        let Started { group, has_queue } = learner.started.clone()?.ok()?;
        Some(Watch {
            group,
            resolvers: learner.resolvers.clone(),
            pods: compiled.watched.clone(),
            has_node: learner.has_node,
            held: has_queue.then(|| compiled.naming.clone()),
        })
    }

    fn start_learner(&self, held: &HeldSockets) -> anyhow::Result<Started> {
        let sockets = Sockets::open(held)?;
        held.replace(LABEL, sockets.labelled()?);
        let (own, started) = (
            self.clone(),
            Started {
                group: sockets.group,
                has_queue: sockets.queue.is_some(),
            },
        );
        thread::Builder::new()
            .name("lookups".to_owned())
            .spawn(move || {
                if let Err(error) = own.learn(sockets) {
                    let mut learner = own.learner.lock();
                    (learner.started, learner.log) = (Some(Err(error.to_string())), None);
                }
            })?;
        Ok(started)
    }

    fn learn(&self, mut sockets: Sockets) -> io::Result<()> {
        let shared = self.learner.lock().packets.clone();
        self.learner.lock().log = Some(Arc::new(sockets.log.as_fd().try_clone_to_owned()?));
        loop {
            sockets.wait(true, None)?;
            let mut turn = shared.lock();
            let Some(packets) = &mut *turn else {
                return Ok(());
            };
            // The log has each answer before its client does, and so before these packets.
            let waiting = sockets.queue.as_mut().and_then(PacketQueue::latest);
            for _ in 0..MAX_BATCHES {
                let logged = sockets.log.waiting(BATCH);
                self.read_answers(packets, &logged);
                if logged.len() < BATCH {
                    break;
                }
            }
            self.enforce_lookups();
            if let Some((queue, id)) = sockets.queue.as_ref().zip(waiting) {
                queue
                    .release(id)
                    .or_warn("cannot release the packets that wait for DNS answers");
            }
            let mut learner = self.learner.lock();
            learner.turns += 1;
            learner.streams_evicted = packets.evicted;
            if std::mem::replace(&mut learner.overflows, sockets.log.overflows) < learner.overflows
            {
                learner.overflowed = unix_now();
            }
            drop((learner, turn));
            sockets.wait(false, Some(BATCH_INTERVAL))?;
        }
    }

    /// Waits until the answers that have arrived so far are read, up to [`MAX_ANSWER_WAIT`].
    /// A commit in progress can prolong the wait.
    pub(super) fn await_answers(&self) {
        let learner = self.learner.lock();
        let (log, shared, turns) = (learner.log.clone(), learner.packets.clone(), learner.turns);
        drop(learner);
        let Some(log) = log else {
            return;
        };
        let began = Instant::now();
        while began.elapsed() < MAX_ANSWER_WAIT {
            let turn = shared.lock();
            let unread = &mut [PollFd::new(log.as_fd(), PollFlags::POLLIN)];
            let has_unread =
                poll(unread, Some(Duration::ZERO)).is_ok() && unread[0].any() == Some(true);
            // The first turn may have begun before this call.
            if turn.is_none() || !has_unread || self.learner.lock().turns >= turns + 2 {
                return;
            }
            drop(turn);
            thread::sleep(BATCH_INTERVAL);
        }
    }

    fn read_answers(&self, packets: &mut Packets, logged: &[LoggedPacket]) {
        let (inventory, now) = (self.inventory.snapshot(), unix_now());
        let mut new = Vec::new();
        for packet in logged {
            let Some((client, messages)) = packets.read(&packet.bytes) else {
                continue;
            };
            for mut answer in messages.iter().filter_map(|message| Answer::parse(message)) {
                // Whoever controls an allowed name must not open the way to a new pod, or to a cloud's
                // metadata service.
                answer.addresses.retain(|one| {
                    is_reachable(*one)
                        && !inventory.ranges().contains(*one)
                        && !inventory.is_old(one)
                });
                let asker = (packet.prefix != FOR_NODE).then_some(client);
                new.extend(self.lookups.lock().learn(asker, &answer, now));
            }
        }
        if !new.is_empty() {
            let recent = self.learner.lock().recent.clone();
            recent
                .append(&new, now)
                .or_warn("a crash may end the connections to new addresses");
        }
    }

    /// Brings the changes of the lookups to the kernel.
    pub(super) fn enforce_lookups(&self) {
        let Some(mut keeper) = self.keeper.as_ref().map(Shared::lock) else {
            return;
        };
        let mut compiled = self.compiled.lock();
        let update = compiled
            .as_mut()
            .map(|compiled| compiled.update_hosts(&self.lookups));
        if let Some(update) = update.filter(|update| *update != policy::Update::default())
            && keeper
                .update(update, None)
                .or_warn("cannot enforce DNS answers")
                .is_none()
        {
            // The next run starts over, and raises the condition if that fails too.
            *compiled = None;
            self.inventory.notify();
        }
        let revision = self.lookups.lock().revision;
        let replace = |last: &mut u64| std::mem::replace(last, revision) != revision;
        self.learner.lock().revision.send_if_modified(replace);
    }
}

impl Sockets {
    /// Continues with the last router's, which have kept what came meanwhile.
    fn open(held: &HeldSockets) -> anyhow::Result<Self> {
        let mut missing = kernel::missing([Feature::Log, Feature::Limit, Feature::Queue].into())?;
        let has_queue = !missing.remove(&Feature::Queue);
        anyhow::ensure!(missing.is_empty(), Missing(missing));
        let inherit = |kind, group| -> Option<OwnedFd> {
            let socket = held.get(&label(kind, group))?.try_clone();
            socket.or_warn("cannot take over a socket").map(Into::into)
        };
        let open = |group| -> anyhow::Result<Self> {
            let log = inherit("log", group).map(PacketLog::inherit);
            let queue = inherit("queue", group).map(|socket| PacketQueue::inherit(socket, group));
            let queue = || queue.map_or_else(|| PacketQueue::bind(group), Ok);
            Ok(Self {
                group,
                log: log.map_or_else(|| PacketLog::bind(group, ANSWER_LEN), Ok)?,
                queue: has_queue.then(queue).transpose()?,
            })
        };
        let inherited = GROUPS.filter(|group| held.get(&label("log", *group)).is_some());
        let mut opened = inherited.chain(GROUPS).map(open);
        let first = opened.next().context("there are no groups")?;
        first.or_else(|error| opened.find_map(Result::ok).ok_or(error))
    }

    fn labelled(&self) -> io::Result<Labelled> {
        let queue = self.queue.iter().map(|queue| ("queue", queue.as_fd()));
        let labelled = queue
            .chain([("log", self.log.as_fd())])
            .map(|(kind, socket)| {
                Ok((
                    label(kind, self.group),
                    Arc::new(Socket::from(socket.try_clone_to_owned()?)),
                ))
            });
        labelled.collect()
    }

    fn wait(&self, for_answers: bool, limit: Option<Duration>) -> io::Result<()> {
        let log = for_answers.then(|| self.log.as_fd());
        let all = self.queue.iter().map(AsFd::as_fd).chain(log);
        poll(
            &mut Vec::from_iter(all.map(|socket| PollFd::new(socket, PollFlags::POLLIN))),
            limit,
        )
        .map(drop)
    }
}

fn label(kind: &str, group: u16) -> String {
    format!("{LABEL}{kind} {group}")
}
