//! The running data path.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;
use std::{io, thread};

use hostnet::memory::Heaps;
use node::STORE_DELAY_PAUSES;
use node::timing::{INHERITED_AGREEMENT_TIMEOUT, inherited_link_timeout};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use wire::Link;
use wire::kernel_probe::KernelProbe;

use super::Keys;
use crate::handover::{Kit, MOST_QUEUES, NoteFile, Notes, Owner, Supervisor};
use crate::host::preflight::listen_address;
use crate::reconcile::{Findings, RARELY, Reconciler};
use crate::settings::Settings;
use crate::shared::Shared;
use datapath::{
    Datapath, DatapathConfig, GROUP_MESSAGE_QUEUE, Opened, PROBE_QUEUE, ProbeArrival, Prober,
    SEAL_QUEUE, SealEvent,
};

/// Limit on data path workers unless `--queues` is set. Beyond it, the underlay is the bottleneck.
const MAX_AUTO_QUEUES: usize = 8;

/// The data path; `None` until it starts and once it has stopped. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Forwarder(Shared<Option<Datapath>>);

/// What the data path passes to the rest of the router.
#[derive(Debug)]
pub struct Received {
    /// Probes of other nodes.
    pub probes: mpsc::Receiver<ProbeArrival>,
    /// Frames about the VXLAN devices of other nodes, with their source addresses.
    pub kernel_probes: mpsc::Receiver<(IpAddr, KernelProbe)>,
    /// Handshakes, and requests for keys.
    pub seal_events: mpsc::Receiver<SealEvent>,
    /// IGMP and MLD messages of pods.
    pub group_messages: mpsc::Receiver<Vec<u8>>,
}

/// A data path that runs.
#[derive(Debug)]
pub struct Running {
    /// Whose it is.
    pub owner: Owner,
    /// What it passes on.
    pub received: Received,
    /// Sends probes.
    pub prober: Prober,
    /// Its keys, if there is a password.
    pub keys: Option<Keys>,
    /// What outlives it.
    pub kit: Option<Kit>,
}

impl Forwarder {
    /// Starts the data path without links. The supervisor gets its kit.
    ///
    /// # Errors
    /// The TAP cannot be created, or a port is in use.
    pub fn start(
        &self,
        settings: &Settings,
        owner: Owner,
        supervisor: Option<&Supervisor>,
    ) -> anyhow::Result<Running> {
        let fits = settings.queues.is_none_or(|queues| queues <= MOST_QUEUES);
        if !fits {
            tracing::warn!(
                queues = settings.queues,
                "no handover to the next router: set --queues to {MOST_QUEUES} or less"
            );
        }
        let kit = supervisor.filter(|_| fits).and_then(|_| {
            let warn = |error: &_| tracing::warn!(%error, "no memory for a handover");
            Kit::create().inspect_err(warn).ok()
        });
        let running = self.run(settings, (owner, kit), None, |_| ())?;
        if let Some((supervisor, kit)) = supervisor.zip(running.kit.as_ref()) {
            self.note(&kit.notes, &running.owner, false)?;
            self.with(|datapath| supervisor.hold(&kit.descriptors(&datapath.descriptors())));
        }
        Ok(running)
    }

    /// Starts the data path of the last router, with its links and keys.
    ///
    /// # Errors
    /// The kit does not fit, and why.
    pub fn resume(
        &self,
        settings: &Settings,
        terms: &[String],
        kit: Vec<OwnedFd>,
    ) -> anyhow::Result<Running> {
        let (kit, notes, descriptors) = Kit::open(kit, terms)?;
        // The cluster may have got one meanwhile.
        let lacks_password = settings.encryption == Some(true) && !notes.owner.has_password;
        anyhow::ensure!(!lacks_password, "it had no password");
        // An agreement is inherited only once, also if this router never starts.
        let links = notes.links.iter().filter_map(Link::without_agreement);
        let next = Notes {
            links: links.collect(),
            ..notes.clone()
        };
        if next != notes {
            kit.notes.write(&next)?;
        }
        let opened = Opened {
            descriptors,
            tap_flags: notes.tap_flags,
        };
        let timeout = inherited_link_timeout(notes.links.len());
        // It runs by itself, because the start may hang.
        let (own, timer) = (self.clone(), thread::Builder::new());
        timer.spawn(move || {
            thread::sleep(INHERITED_AGREEMENT_TIMEOUT);
            own.with(|datapath| datapath.change_inherited(Link::without_agreement));
            thread::sleep(timeout - INHERITED_AGREEMENT_TIMEOUT);
            own.with(|datapath| datapath.change_inherited(|_| None));
        })?;
        let inherit = |datapath: &Datapath| datapath.inherit(notes.links, &notes.macs);
        self.run(settings, (notes.owner, Some(kit)), Some(opened), inherit)
    }

    fn run(
        &self,
        settings: &Settings,
        (owner, kit): (Owner, Option<Kit>),
        opened: Option<Opened>,
        prepare: impl FnOnce(&Datapath),
    ) -> anyhow::Result<Running> {
        let mut slot = self.0.lock();
        let (mut datapath, received) = open(settings, &owner, opened)?;
        let vault = kit.as_ref().map(|kit| kit.vault.clone());
        let keys = datapath.seals().map(|handle| Keys::new(handle, vault));
        prepare(&datapath);
        datapath.run()?;
        Ok(Running {
            owner,
            received,
            prober: slot.insert(datapath).prober(),
            keys,
            kit,
        })
    }

    /// Writes the links for the next router, and at the end the MAC addresses too.
    fn note(&self, file: &NoteFile, owner: &Owner, is_end: bool) -> io::Result<()> {
        let notes = self.with(|datapath| {
            let macs = is_end.then(|| datapath.macs()).into_iter().flatten();
            Notes {
                owner: owner.clone(),
                tap_flags: datapath.tap_flags(),
                links: datapath.links_in_use(),
                macs: macs
                    .filter_map(|(one, link)| Some((one.mac, link?)))
                    .collect(),
            }
        });
        notes.map_or(Ok(()), |notes| file.write(&notes))
    }

    /// Calls the data path. Returns `None` if it does not run.
    pub fn with<R>(&self, call: impl FnOnce(&Datapath) -> R) -> Option<R> {
        self.0.lock().as_ref().map(call)
    }

    /// Stops the data path, and waits for the workers.
    pub fn stop(&self) {
        let datapath = self.0.lock().take();
        drop(datapath);
    }
}

fn open(
    settings: &Settings,
    owner: &Owner,
    opened: Option<Opened>,
) -> anyhow::Result<(Datapath, Received)> {
    let has_password = owner.has_password;
    let listen = listen_address(settings);
    let config = DatapathConfig {
        tap: settings.tap.clone(),
        queues: settings.queues.unwrap_or_else(auto_queues),
        listen: SocketAddr::new(listen, settings.vxlan_port),
        sleeve: SocketAddr::new(listen, settings.sleeve_port),
        me: owner.id,
        public: owner.public,
        vni: settings.vni,
        mac_age: settings.mac_age,
        sealed: has_password && !settings.password_transition,
        seals_on_demand: has_password && settings.password_transition,
        offloads: settings.offloads,
        spin: settings.spin,
        worker_nice: settings.worker_nice,
        pin_workers: settings.pin_workers,
    };
    let (probes_sender, probes) = mpsc::channel(PROBE_QUEUE);
    let (kernel_sender, kernel_probes) = mpsc::channel(PROBE_QUEUE);
    let (seal_sender, seal_events) = mpsc::channel(SEAL_QUEUE);
    let (group_sender, group_messages) = mpsc::channel(GROUP_MESSAGE_QUEUE);
    let datapath = Datapath::open(
        &config,
        opened,
        &probes_sender,
        &kernel_sender,
        &seal_sender,
        &group_sender,
    )?;
    let received = Received {
        probes,
        kernel_probes,
        seal_events,
        group_messages,
    };
    Ok((datapath, received))
}

fn auto_queues() -> usize {
    thread::available_parallelism().map_or(1, |cpus| cpus.get().min(MAX_AUTO_QUEUES))
}

/// Keeps the links in the kit up to date.
#[derive(Debug, Clone)]
pub(crate) struct LinkNotes {
    forwarder: Forwarder,
    owner: Owner,
    /// Locked while it is written.
    file: Shared<NoteFile>,
}

impl LinkNotes {
    /// `None` if the data path has no kit.
    pub(crate) fn new(forwarder: &Forwarder, running: &Running) -> Option<Self> {
        Some(Self {
            forwarder: forwarder.clone(),
            owner: running.owner.clone(),
            file: Shared::new(running.kit.as_ref()?.notes.clone()),
        })
    }

    /// Writes them now. `is_end` adds the MAC addresses.
    pub(crate) async fn write(&self, is_end: bool) -> anyhow::Result<()> {
        let own = self.clone();
        let write = move |file: &mut NoteFile| own.forwarder.note(file, &own.owner, is_end);
        Ok(self.file.blocking(write).await??)
    }
}

impl Reconciler for LinkNotes {
    const NAME: &str = "the links for the next router";

    fn interval(&self) -> Duration {
        RARELY
    }

    async fn woken(&mut self) {
        match self.forwarder.with(Datapath::links_changed) {
            Some(changed) => {
                changed.notified().await;
                // A new peer changes the links several times.
                let links = self
                    .forwarder
                    .with(Datapath::link_count)
                    .unwrap_or_default();
                tokio::time::sleep(node::pace(links) * STORE_DELAY_PAUSES).await;
            }
            None => std::future::pending().await,
        }
    }

    async fn run(&mut self) -> Findings {
        self.write(false).await.map(|()| Vec::new())
    }
}

/// Forgets silent MAC addresses, and returns freed memory to the kernel.
#[derive(Debug)]
pub(super) struct Expiry {
    pub(super) forwarder: Forwarder,
    pub(super) mac_age: Duration,
    pub(super) heaps: Heaps,
}

impl Reconciler for Expiry {
    const NAME: &str = "the expiry of MAC addresses";

    async fn run(&mut self) -> Findings {
        self.forwarder
            .with(|datapath| datapath.expire_macs(self.mac_age));
        if self.heaps.are_due() {
            self.heaps = spawn_blocking(Heaps::release_unused).await?;
        }
        Ok(Vec::new())
    }
}
