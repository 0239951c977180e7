//! Counts attempts and their outcomes for each client workload, server and port. A problem is a
//! failing share that lasts.
//!
//! Each pod of the server's workload has its own [`Window`], because each fails for a moment in a
//! rollout. Failures last if they do at one pod, or at pods that answer before and after them, or if
//! no pod answers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use control::{Attempts, EndKind, Failure, FlowsBy, Span, SurveyRequest, share_fairly};
use hostnet::nft::{Phase, TrackedConnection};

use super::names::{End, Names};
use super::replies::Replies;
use super::window::{LASTING, SHARE, Secs, WINDOW, Window, secs};
use super::{Key, SEARCH};
use crate::connectivity::checks::ECHO_PORT;

/// Most windows. Those with failures may be [`MOST`] more. Outside addresses fill only half, because
/// one client can ask any number of them. The attempts of further working flows are omitted.
const MOST_WINDOWS: usize = 8192;
/// Most failing flows of one client, and most servers with evidence in one flow.
const MOST_OF_CLIENT: usize = 64;
/// Most servers with evidence in all flows, and most episodes that have ended.
/// The counter `failures_omitted` counts what exceeds these limits.
const MOST: usize = 1024;
/// Most clients that are named for a window.
const MOST_CLIENTS: usize = 16;
/// A server without attempts is forgotten after this time.
const IDLE: Secs = 5 * WINDOW;
/// How long a new pod may take until it listens.
const STARTING: Secs = 2 * WINDOW;
/// The labels of [`Failures::outcomes`].
const OUTCOMES: [&str; 7] = [
    "answered",
    "denied",
    "no_answer",
    "no_pod",
    "refused",
    "rejected",
    "stalled",
];

/// Attempts with the same outcome.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    pub(super) key: Key,
    /// Where the client has sent.
    pub(super) asked: IpAddr,
    pub(super) at: Secs,
    pub(super) count: u32,
    /// Whether these are open connections, which each reading counts anew.
    pub(super) is_open: bool,
    /// `None` if they have worked.
    pub(super) failure: Option<Failure>,
    /// When a stall began. Otherwise the same as `at`.
    pub(super) began: Secs,
    /// The sender and the meaning of an ICMP error.
    pub(super) icmp: Option<(IpAddr, &'static str)>,
    pub(super) repeated_bytes: Option<u64>,
}

/// What is counted together.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Flow {
    /// The workloads. All clients outside the cluster are one.
    ends: [String; 2],
    port: u16,
    protocol: u8,
    is_ipv6: bool,
    is_open: bool,
    role: Role,
}

/// What this node has to do with a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Role {
    Counts,
    /// The client's node counts it.
    Witness,
    /// It may be a probe, which kubelet or a router reports itself.
    Probe,
}

/// The attempts of a flow at one address.
#[derive(Debug)]
struct Server {
    end: End,
    window: Window,
    /// The first and the last attempt that has worked.
    worked: Option<[Secs; 2]>,
    used: Secs,
    /// The length of the window. It grows to hold two attempts if they are rare and all fail.
    window_secs: Secs,
    /// The latest failure of each client. Empty while nothing fails.
    signs: BTreeMap<IpAddr, Sign>,
    began: Secs,
    /// Those of the whole flow, at the last judgement.
    attempts: Attempts,
}

/// The evidence of a failure.
#[derive(Debug, Clone)]
pub(super) struct Sign {
    pub(super) client: End,
    pub(super) failure: Failure,
    pub(super) asked: End,
    pub(super) icmp: Option<(End, &'static str)>,
    pub(super) repeated_bytes: Option<u64>,
    /// The last failure, and the last that has shown this kind.
    at: Secs,
    shown: Secs,
}

/// The connections from one address to another, for as long as some have failed.
#[derive(Debug, Clone)]
pub(super) struct Episode {
    pub(super) key: Key,
    pub(super) server: End,
    pub(super) sign: Sign,
    pub(super) role: Role,
    /// At the server's workload, and the share at this pod.
    pub(super) attempts: Attempts,
    pub(super) percent: u8,
    began: Secs,
    last: Secs,
    has_ended: bool,
}

impl Episode {
    pub(super) fn span(&self, now: Duration) -> Span {
        let age = |time: Secs| u64::try_from(secs(now).saturating_sub(time)).unwrap_or(0);
        Span {
            began_secs: age(self.began),
            last_secs: age(self.last),
            ended_secs: self.has_ended.then(|| age(self.last)),
        }
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Failures {
    flows: HashMap<Flow, BTreeMap<IpAddr, Server>>,
    /// The number of windows, and of those with evidence.
    windows: usize,
    with_signs: usize,
    /// The number of flows that fail, by the client's workload.
    failing: HashMap<String, usize>,
    replies: Replies,
    present: Vec<Arc<Episode>>,
    /// The latest first.
    past: Vec<Arc<Episode>>,
    /// The attempts since the start.
    pub(super) outcomes: BTreeMap<&'static str, u64>,
    /// Attempts and episodes that found no room.
    pub(super) omitted: u64,
}

impl Default for Failures {
    fn default() -> Self {
        Self {
            flows: HashMap::new(),
            windows: 0,
            with_signs: 0,
            failing: HashMap::new(),
            replies: Replies::default(),
            present: Vec::new(),
            past: Vec::new(),
            outcomes: OUTCOMES.map(|outcome| (outcome, 0)).into(),
            omitted: 0,
        }
    }
}

impl Failures {
    pub(super) fn add_outcome(&mut self, outcome: &'static str, count: u32) {
        *self.outcomes.entry(outcome).or_default() += u64::from(count);
    }

    /// Notes a connection's replies. Returns whether they have stopped with the end of its pod.
    pub(super) fn observe_replies(
        &mut self,
        names: &Names,
        one: &TrackedConnection,
        now: Secs,
    ) -> bool {
        let has_ended = names.ended(one.server).is_some();
        let is_open = one.is_answered && one.phase == Phase::Open;
        if !is_open || !has_ended && !self.replies.has_replied(one.server) {
            return false;
        }
        let is_silent = self.replies.observe(one, now);
        self.omitted += u64::from(has_ended && is_silent.is_none());
        has_ended && is_silent == Some(true)
    }

    /// Whether the pod with this address has ended, and nothing replies in its place.
    pub(super) fn is_gone(&self, names: &Names, address: IpAddr) -> bool {
        names.ended(address).is_some() && !self.replies.has_replied(address)
    }

    pub(super) fn count(&mut self, names: &Names, mut attempt: Attempt) {
        let Attempt { key, asked, at, .. } = attempt;
        let [client, server] = [key.client, key.server].map(|address| names.end(address));
        let mut flow = Flow::of(names, [&client, &server], &attempt);
        let known = self.flows.get(&flow).and_then(|all| all.get(&key.server));
        let is_new = known.is_none();
        let had_no_pod = match names.ended(key.server) {
            Some(end) => secs(end) < at,
            None => server.node().is_none() && names.is_vacant(key.server),
        };
        if attempt.failure.is_none() && !attempt.is_open && had_no_pod {
            self.replies.note(key.server, at);
        }
        attempt.failure = match attempt.failure {
            Some(Failure::Refused) => attempt.failure,
            Some(_) if self.replies.has_replied(key.server) => attempt.failure,
            Some(_) if names.ended(key.server).is_some() => Some(Failure::Gone),
            Some(_) if !attempt.is_open && names.is_vacant(key.server) => Some(Failure::Gone),
            failure => failure,
        };
        let begins = attempt.failure.is_some() && known.is_none_or(|one| one.signs.is_empty());
        if flow.role != Role::Witness && !attempt.is_open {
            self.add_outcome(outcome(attempt.failure), attempt.count);
        }
        // A failure without room for its evidence still belongs to the share of a flow that fails.
        let others = self.flows.get(&flow).filter(|_| begins).map_or(0, failing);
        let is_admitted = begins && self.admit(&flow.ends[0], others);
        let is_left_out = begins && !is_admitted && others == 0;
        let is_wanted = !attempt.is_open || self.flows.contains_key(&flow);
        let is_full = self.windows >= server.node().map_or(MOST_WINDOWS / 2, |_| MOST_WINDOWS);
        if is_left_out || is_new && !is_admitted && (is_full || !is_wanted) {
            self.omitted += u64::from(begins || is_wanted) * u64::from(attempt.count);
            return;
        }
        self.windows += usize::from(is_new);
        let servers = self.flows.entry(flow.clone()).or_default();
        let server = servers
            .entry(key.server)
            .or_insert_with(|| Server::new(server, at));
        let Some(failure) = attempt.failure else {
            server.add_answers(at, attempt.count);
            // The client has also found the MAC address.
            (flow.port, flow.protocol) = (0, SEARCH);
            let searches = self.flows.get_mut(&flow);
            if let Some(search) = searches.and_then(|all| all.get_mut(&key.server)) {
                search.add_answers(at, 1);
            }
            return;
        };
        let sign = Sign {
            client,
            failure,
            asked: names.end(asked),
            icmp: attempt.icmp.map(|(by, error)| (names.end(by), error)),
            at,
            shown: at,
            repeated_bytes: attempt.repeated_bytes,
        };
        server.add_failures(&flow, at, attempt.count);
        if is_admitted || !begins {
            server.note(sign, attempt.began);
        }
    }

    /// Whether there is room for the evidence of another server, beside `others` of the same flow.
    fn admit(&mut self, client: &str, others: usize) -> bool {
        let of_client = self.failing.get(client).filter(|_| others == 0);
        let has_room = self.with_signs < MOST && *of_client.unwrap_or(&others) < MOST_OF_CLIENT;
        if has_room {
            self.with_signs += 1;
            *self.failing.entry(client.to_owned()).or_default() += usize::from(others == 0);
        }
        has_room
    }

    /// Whether the client has opened a connection to another pod of the server's workload since then.
    pub(super) fn has_moved_on(&self, names: &Names, attempt: &Attempt) -> bool {
        let Key { client, server, .. } = attempt.key;
        let ends = [client, server].map(|address| names.end(address));
        let servers = self.flows.get(&Flow::of(names, ends.each_ref(), attempt));
        let mut others = servers
            .into_iter()
            .flatten()
            .filter(|(at, _)| **at != server);
        others.any(|(_, other)| other.worked.is_some_and(|[_, last]| last >= attempt.at))
    }

    /// The flows that fail, and that this node counts.
    pub(super) fn failing_keys(&self) -> HashSet<Key> {
        let own = self.present.iter().filter(|one| one.role != Role::Witness);
        own.map(|one| one.key).collect()
    }

    /// The addresses at which clients miss a pod.
    pub(super) fn missed(&self) -> BTreeSet<IpAddr> {
        let gone = self.present.iter();
        let gone = gone.filter(|one| one.sign.failure == Failure::Gone);
        gone.map(|one| one.key.server).collect()
    }

    /// Ends what has failed at addresses that another pod has now.
    pub(super) fn forget_replaced(&mut self, names: &Names, now: Secs) {
        for (flow, servers) in &mut self.flows {
            let replaced = servers.extract_if(.., |_, server| names.has_replaced(&server.end));
            for (_, server) in replaced {
                self.past.splice(..0, server.episodes(flow, now, true));
            }
        }
    }

    /// Decides which failures go on, and which last.
    pub(super) fn judge(&mut self, names: &Names, now: Secs) {
        let (mut present, mut ended) = (Vec::new(), Vec::new());
        let fall_back = self.falling_back();
        (self.windows, self.with_signs, self.failing) = Default::default();
        self.flows.retain(|flow, servers| {
            let over = judge(flow, servers, now);
            for (address, server) in servers.iter_mut() {
                let oldest = now - server.window_secs;
                let is_there =
                    |sign: &Sign| sign.at >= oldest && names.is_still_there(&sign.client);
                if fall_back.contains(flow) {
                    server.end_episode();
                } else if over.contains(address) || !server.signs.values().any(is_there) {
                    ended.extend(server.episodes(flow, now, true));
                    server.end_episode();
                } else {
                    server.signs.retain(|_, sign| is_there(sign));
                    present.extend(server.episodes(flow, now, false));
                }
            }
            servers.retain(|_, server| server.used >= now - IDLE);
            self.windows += servers.len();
            if let count @ 1.. = failing(servers) {
                self.with_signs += count;
                *self.failing.entry(flow.ends[0].clone()).or_default() += 1;
            }
            !servers.is_empty()
        });
        self.present = present;
        self.past.splice(..0, ended);
        self.forget(now);
        self.replies.expire(names, now);
    }

    /// The flows whose clients are refused over IPv6, and then use IPv4 (RFC 8305).
    fn falling_back(&self) -> Vec<Flow> {
        let falls_back = |(flow, servers): (&Flow, &BTreeMap<IpAddr, Server>)| {
            let signs = || servers.values().flat_map(|server| server.signs.values());
            let last = signs().map(|sign| sign.at).max()?;
            let over_ipv4 = self.flows.get(&Flow {
                is_ipv6: false,
                ..flow.clone()
            })?;
            let worked = over_ipv4.values().filter_map(|server| server.worked);
            let is_refused = signs().all(|sign| sign.failure == Failure::Refused);
            (is_refused && worked.map(|[_, last]| last).max()? >= last - LASTING)
                .then(|| flow.clone())
        };
        let over_ipv6 = self.flows.iter().filter(|(flow, _)| flow.is_ipv6);
        over_ipv6.filter_map(falls_back).collect()
    }

    fn forget(&mut self, now: Secs) {
        let oldest = now - secs(Duration::from_secs(SurveyRequest::HISTORY));
        self.past.retain(|episode| episode.last >= oldest);
        let before = self.past.len();
        if before > MOST {
            // Problems stay, because a client may have many failures that last a moment.
            self.past
                .sort_by_key(|one| Reverse((one.attempts.lasts, one.last)));
            share_fairly(&mut self.past, MOST, |one| {
                (one.attempts.lasts, one.key.client)
            });
        }
        self.omitted += (before - self.past.len()) as u64;
    }

    /// The flows that fail, and then those that have failed.
    pub(super) fn episodes(&self) -> Vec<Arc<Episode>> {
        self.present.iter().chain(&self.past).cloned().collect()
    }
}

/// The number of servers with evidence of failures.
fn failing(servers: &BTreeMap<IpAddr, Server>) -> usize {
    servers.values().filter(|one| !one.signs.is_empty()).count()
}

/// Slides the windows, updates [`Server::attempts`], and returns the servers whose failures are over.
fn judge(flow: &Flow, servers: &mut BTreeMap<IpAddr, Server>, now: Secs) -> Vec<IpAddr> {
    // A problem keeps the minute before its last failure, which alone would look like an outage.
    let lasting = servers.values().filter(|one| one.attempts.lasts);
    let last = lasting.filter_map(|one| Some(one.window.span()?[1])).max();
    let end = last.filter(|last| *last >= now - WINDOW).unwrap_or(now);
    for server in servers.values_mut() {
        // Each reading counts open connections anew, so earlier ones would only delay the share.
        let length = if flow.is_open {
            LASTING
        } else {
            server.window_secs
        };
        server.window.forget_before(end - length);
    }
    if failing(servers) == 0 {
        return Vec::new();
    }
    let fewest = if flow.is_noisy() { 3 } else { 2 };
    let firsts = servers.values().filter_map(|server| server.worked);
    let working_since = firsts.map(|[first, _]| first).min();
    let all: Window = servers
        .values()
        .flat_map(|one| one.window.seconds())
        .collect();
    let between_answers: Window = servers.values().flat_map(Server::between_answers).collect();
    let is_shared = between_answers.lasts(now, 3) || all.is_outage() && all.lasts(now, 3);
    let (attempts, has_recovered) = (all.attempts(now), all.has_recovered(now));
    let mut over = Vec::new();
    for (address, server) in servers.iter_mut().filter(|(_, one)| !one.signs.is_empty()) {
        let (window, lasted) = (&server.window, server.attempts.lasts);
        let Some([_, last]) = window
            .span()
            .filter(|[_, last]| *last >= now - server.window_secs)
        else {
            // The problem goes on at other pods, so it is no history yet.
            server.attempts.lasts &= !is_shared;
            over.push(*address);
            continue;
        };
        let percent = window.attempts(now).percent();
        let is_long = last - server.began >= LASTING;
        let (lasts, is_over) = match flow.is_open {
            true => (is_long && percent >= SHARE, last < now),
            false => (
                is_shared
                    || is_long
                        && window.lasts(now, fewest)
                        && !server.is_starting(working_since, now),
                has_recovered || !is_shared && window.has_recovered(now),
            ),
        };
        // A problem ends at a smaller share than it begins, so that it does not come and go.
        let has_faded = lasted && !is_shared && percent < SHARE / 2;
        if !has_faded {
            let lasts = (lasted || lasts) && flow.role == Role::Counts;
            server.attempts = Attempts { lasts, ..attempts };
        }
        over.extend((is_over || has_faded).then_some(*address));
    }
    over
}

const fn outcome(failure: Option<Failure>) -> &'static str {
    match failure {
        None => "answered",
        Some(Failure::Refused) => "refused",
        Some(Failure::Rejected) => "rejected",
        Some(Failure::Gone) => "no_pod",
        Some(_) => "no_answer",
    }
}

impl Flow {
    fn of(names: &Names, ends: [&End; 2], attempt: &Attempt) -> Self {
        let Attempt { key, asked, .. } = *attempt;
        let [mut client, server] = ends.map(|end| end.shown(FlowsBy::Workload));
        if client.kind == EndKind::Outside {
            client.name.clear();
        }
        let is_probe = client.kind == EndKind::Node && client.node == server.node;
        // A pod may have got the address of a test endpoint that other nodes still check.
        let is_check = key.port == ECHO_PORT && names.is_vacant(key.client);
        Self {
            role: match names.reports(key, asked) {
                _ if is_check => Role::Probe,
                true if is_probe && asked == key.server && names.has_kubelet() => Role::Probe,
                true => Role::Counts,
                false => Role::Witness,
            },
            ends: [client.name, server.name],
            port: key.port,
            protocol: key.protocol,
            is_ipv6: key.server.is_ipv6(),
            is_open: attempt.is_open,
        }
    }

    /// TCP looks for the MAC address each time that it repeats a FIN, and strangers try any port.
    const fn is_noisy(&self) -> bool {
        self.protocol == SEARCH || self.ends[0].is_empty()
    }
}

impl Server {
    fn new(end: End, at: Secs) -> Self {
        Self {
            end,
            window: Window::default(),
            worked: None,
            used: at,
            window_secs: WINDOW,
            signs: BTreeMap::new(),
            began: at,
            attempts: Attempts::default(),
        }
    }

    fn add_answers(&mut self, at: Secs, count: u32) {
        self.window.add(at, [count, 0]);
        let [first, last] = self.worked.unwrap_or([at; 2]);
        (self.worked, self.used) = (Some([first.min(at), last.max(at)]), self.used.max(at));
        self.window_secs = WINDOW;
    }

    fn add_failures(&mut self, flow: &Flow, at: Secs, count: u32) {
        self.window.add(at, [0, count]);
        let is_repeated = self.worked.is_none_or(|[_, last]| last < self.used);
        if is_repeated && !flow.is_noisy() {
            self.window_secs = (at - self.used + WINDOW / 2).clamp(self.window_secs, IDLE);
        }
        self.used = self.used.max(at);
    }

    fn note(&mut self, mut sign: Sign, began: Secs) {
        self.began = match self.signs.is_empty() {
            true => began,
            false => began.min(self.began),
        };
        if let Some(mut old) = self.signs.remove(&sign.client.address) {
            if old.at > sign.at {
                std::mem::swap(&mut old, &mut sign);
            }
            // Not each attempt leaves all evidence: ICMP errors and the log are limited.
            if sign.failure == Failure::Unanswered && sign.at - old.shown < LASTING {
                (sign.failure, sign.icmp, sign.shown) = (old.failure, old.icmp, old.shown);
            }
            if sign.asked.address == self.end.address && sign.at - old.at < LASTING {
                sign.asked = old.asked;
            }
        }
        self.signs.insert(sign.client.address, sign);
        let oldest = self.signs.iter().min_by_key(|(_, sign)| sign.at);
        if let Some((&oldest, _)) = oldest.filter(|_| self.signs.len() > MOST_CLIENTS) {
            self.signs.remove(&oldest);
        }
    }

    /// Whether this pod has joined a flow that works, and does not listen yet. Clients such as
    /// Prometheus ask it before a Service does.
    fn is_starting(&self, working_since: Option<Secs>, now: Secs) -> bool {
        let is_early = |sign: &Sign| {
            sign.failure == Failure::Refused && sign.asked.address == self.end.address
        };
        self.worked.is_none()
            && working_since.is_some_and(|since| since + LASTING <= self.began)
            && now - self.began < STARTING
            && self.signs.values().all(is_early)
    }

    /// The window without the failures at the pod's start and end.
    fn between_answers(&self) -> impl Iterator<Item = (Secs, [u32; 2])> {
        self.window.seconds().map(|(at, [worked, failed])| {
            let is_between = |[first, last]: [Secs; 2]| first < at && at < last;
            let counts = self.worked.is_some_and(is_between);
            (at, [worked, if counts { failed } else { 0 }])
        })
    }

    fn episodes(&self, flow: &Flow, now: Secs, has_ended: bool) -> Vec<Arc<Episode>> {
        let last = self.signs.values().map(|sign| sign.at).max().unwrap_or(now);
        let percent = match self.window.span() {
            Some(_) => self.window.attempts(now).percent(),
            None => self.attempts.percent(),
        };
        let episode = |sign: &Sign| Episode {
            key: Key {
                client: sign.client.address,
                server: self.end.address,
                port: flow.port,
                protocol: flow.protocol,
            },
            server: self.end.clone(),
            sign: sign.clone(),
            role: flow.role,
            attempts: self.attempts,
            percent,
            began: self.began,
            last,
            has_ended,
        };
        self.signs.values().map(episode).map(Arc::new).collect()
    }

    /// The failures of a problem must not count for the next one. Single ones add up.
    fn end_episode(&mut self) {
        let span = self.window.span().filter(|_| self.attempts.lasts);
        if let Some([_, last]) = span {
            self.window.forget_before(last + 1);
        }
        (self.signs, self.attempts) = Default::default();
    }
}
