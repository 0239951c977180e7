//! Keeps the [`Lookups`]: ends them in time, saves them, and reports what hinders them.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use hostnet::errors::ResultExt as _;
use hostnet::kernel::Feature;
use hostnet::nft::{Nft, NftError, Phase, TrackedConnection};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use wire::Trouble;

use super::learner::Learner;
use super::recent::Recent;
use super::saved::PAUSE_PER_BYTE;
use super::{Enforcement, Progress};
use crate::conditions::unix_now;
use crate::handover::HeldSockets;
use crate::policies::lookups::packets::{Packets, Position};
use crate::policies::lookups::{CAPACITY, Lookups, SavedLookup};
use crate::policies::resolvers;
use crate::reconcile::{Finding, Findings, RARELY, Reconciler, changed, found};
use crate::rules::installed_tables::PROBE_INTERVAL;
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shared::clock::thread_time;
use crate::state::{StateDir, StateFile};

const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a sweep is at least this many times as long as the sweep.
const PAUSE_FACTOR: u32 = 100;
/// How long a refused or lost answer is a condition, in seconds.
const REFUSAL_SHOWN: u64 = 120;

/// The file.
#[derive(Default, Serialize, Deserialize)]
struct Saved {
    /// In seconds since 1970.
    written: u64,
    /// They count until the API server answers.
    resolvers: BTreeSet<IpAddr>,
    lookups: Vec<SavedLookup>,
    /// Only after an orderly end.
    streams: Vec<Position>,
}

/// What the last run has saved.
pub(super) fn load(settings: &Settings) -> (Lookups, Learner) {
    let mut saved: Saved = StateFile::Lookups.load(&settings.state_dir);
    let recent = Recent::beside(&settings.socket);
    saved.lookups.extend(recent.since(saved.written));
    let learner = Learner {
        resolvers: resolvers::at_start(settings, saved.resolvers),
        has_node: !settings.kubernetes,
        packets: Shared::new(Some(Packets::resume(saved.streams))),
        recent,
        ..Learner::default()
    };
    (Lookups::restore(saved.lookups, unix_now()), learner)
}

impl Enforcement {
    /// Lets this router read DNS answers, with the last one's sockets.
    #[must_use]
    pub fn with_sockets(self, held: HeldSockets) -> Self {
        self.learner.lock().held = Some(held);
        self
    }

    /// The addresses that DNS has given to this node's pods.
    pub fn lookups(&self) -> Shared<Lookups> {
        self.lookups.clone()
    }

    /// The resolvers whose answers count.
    pub fn resolvers(&self) -> BTreeSet<IpAddr> {
        self.learner.lock().resolvers.clone()
    }

    pub(in crate::policies) fn set_resolvers(&self, resolvers: &BTreeSet<IpAddr>) {
        if std::mem::replace(&mut self.learner.lock().resolvers, resolvers.clone()) != *resolvers {
            self.lookups.lock().revision += 1;
            self.inventory.notify();
        }
    }

    /// What has found no room.
    pub fn lookup_counters(&self) -> [(&'static str, u64); 4] {
        let learner = self.learner.lock();
        let (streams, overflows) = (learner.streams_evicted, learner.overflows);
        drop(learner);
        let lookups = self.lookups.lock();
        [
            ("policy_addresses_refused", lookups.refused),
            ("policy_addresses_evicted", lookups.evicted),
            ("policy_streams_evicted", streams),
            ("policy_log_overflows", overflows),
        ]
    }

    /// Saves the changes: without an address, the next router would end its connections. Never returns.
    pub async fn keep_lookups_saved(&self, state: &StateDir) {
        let mut revision = self.learner.lock().revision.subscribe();
        loop {
            changed(&mut revision).await;
            let (own, dir) = (self.clone(), state.clone());
            let size = spawn_blocking(move || own.store_lookups(&dir, Vec::new())).await;
            let size = size.or_warn("cannot save DNS answers").unwrap_or(0);
            sleep(PAUSE_PER_BYTE.mul_f64(size as f64).max(SWEEP_INTERVAL)).await;
        }
    }

    /// Leaves further answers to the next router, and saves those so far.
    pub(super) fn end_lookups(&self, state: &StateDir) {
        let packets = self.learner.lock().packets.clone();
        let streams = packets.lock().take().unwrap_or_default().positions();
        if self.lookups.lock().revision > 0 || !streams.is_empty() {
            self.store_lookups(state, streams);
        }
    }

    /// Returns the file's size.
    fn store_lookups(&self, state: &StateDir, streams: Vec<Position>) -> usize {
        let (written, resolvers) = (unix_now(), self.resolvers());
        let lookups = self.lookups.lock().save();
        let content = serde_json::to_vec(&Saved {
            written,
            resolvers,
            lookups,
            streams,
        })
        .unwrap_or_default();
        let size = content.len();
        state.store(StateFile::Lookups, content);
        size
    }

    fn sweep(&self) -> Result<(), NftError> {
        if self.lookups.lock().needs_sweep(unix_now()) {
            let (watched, mut in_use) = (self.learner.lock().watched.clone(), HashSet::new());
            Nft::open()?.connections(|one: &TrackedConnection| {
                if one.phase != Phase::Closed && watched.contains(&one.client) {
                    in_use.insert(one.server);
                }
            })?;
            self.lookups.lock().sweep(&in_use, unix_now());
        }
        self.enforce_lookups();
        Ok(())
    }

    /// Why pods do not reach the names that policies allow.
    fn hindrance(&self) -> Option<String> {
        let refused = self.lookups.lock().last_refused.clone();
        let learner = self.learner.lock();
        if let Some(Err(error)) = &learner.started {
            return Some(format!("cannot read DNS answers: {error}"));
        }
        if learner.resolvers.is_empty() {
            return Some(
                "no resolver is trusted: set --policy-resolvers to the one that pods ask"
                    .to_owned(),
            );
        }
        if unix_now() < learner.overflowed + REFUSAL_SHOWN {
            return Some(
                "DNS answers came faster than the router read them, so their addresses are \
                denied until the next lookup: give the router more CPU"
                    .to_owned(),
            );
        }
        let ((asker, domain), _) = refused.filter(|(_, at)| unix_now() < at + REFUSAL_SHOWN)?;
        let asker = asker.map_or_else(|| "this node".to_owned(), |pod| format!("the pod {pod}"));
        Some(format!(
            "{asker} looks up more addresses of {} than its share of {CAPACITY}, so further ones \
             are denied: allow their networks instead",
            domain?
        ))
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct LookupUpkeep {
    enforcement: Enforcement,
    changes: watch::Receiver<u64>,
    /// When the next sweep may begin, and the next start of a learner that has failed.
    next_sweep: Instant,
    next_start: Instant,
}

impl LookupUpkeep {
    pub(crate) fn new(enforcement: &Enforcement) -> Self {
        Self {
            enforcement: enforcement.clone(),
            changes: enforcement.changes(),
            next_sweep: Instant::now(),
            next_start: Instant::now(),
        }
    }
}

impl Reconciler for LookupUpkeep {
    const NAME: &str = "the upkeep of DNS answers";
    const PAUSE: Duration = Duration::from_secs(1);
    const WAITS: Duration = SLOW_COMMIT;

    fn interval(&self) -> Duration {
        let has_entries = self.enforcement.lookups.lock().size() > 0;
        match has_entries || !self.enforcement.learner.lock().watched.is_empty() {
            true => SWEEP_INTERVAL,
            false => RARELY,
        }
    }

    async fn woken(&mut self) {
        changed(&mut self.changes).await;
    }

    async fn run(&mut self) -> Findings {
        let (enforcement, now) = (self.enforcement.clone(), Instant::now());
        // Until then, nobody knows whose connections count.
        if enforcement.progress() > Progress::Reading && now >= self.next_sweep {
            let own = enforcement.clone();
            let swept = spawn_blocking(move || {
                let began = thread_time();
                own.sweep()
                    .or_warn("DNS answers do not expire, because connections cannot be listed");
                thread_time().saturating_sub(began)
            });
            self.next_sweep = now + swept.await? * PAUSE_FACTOR;
        }
        let hindrance = enforcement.hindrance();
        let mut learner = enforcement.learner.lock();
        let mut findings = found([(
            Trouble::PolicyLookups,
            hindrance.filter(|_| learner.is_needed),
        )]);
        match learner.started {
            Some(Ok(started)) if learner.is_needed && !started.has_queue => findings.push(Finding {
                kind: Trouble::KernelFeature,
                subject: Feature::Queue.names().to_owned(),
                message: format!(
                    "{}. A connection right after its lookup may take one retransmission, which is \
                     1 s for TCP. To fix that, {}",
                    Feature::Queue.loss(),
                    Feature::Queue.remedy()
                ),
            }),
            Some(Err(_)) if now >= self.next_start => {
                (learner.started, self.next_start) = (None, now + PROBE_INTERVAL);
                enforcement.inventory.notify();
            }
            _ => {}
        }
        Ok(findings)
    }
}
