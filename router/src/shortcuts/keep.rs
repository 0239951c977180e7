//! The shortcut's tasks. They are apart, so that a slow one does not delay the end of a flow.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use hostnet::LinkEvents;
use hostnet::nft::{Family, Nft};
use shortcut::{Connections, Hooks, Requests};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::Shortcut;
use crate::reconcile::{Findings, RARELY, Reconciler, Tasks, changed};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shared::readable::Readable;

/// The start of the names of the tables of `weft capture`.
pub const CAPTURE_TABLE: &str = "weft_capture_";

/// Replaces the program of the last router, or removes it if the setting is off. Then runs the tasks
/// in `tasks`, and never returns unless one of them ends. `transactions` has the number of the last
/// transaction of nftables, by any program.
pub async fn keep(
    shortcut: Shortcut,
    settings: Arc<Settings>,
    transactions: watch::Receiver<u32>,
    mut tasks: Tasks,
) -> crate::reconcile::Ended {
    if let Err(error) = start(&shortcut, settings, transactions, &mut tasks).await {
        let error = format!("{error:#}");
        tracing::warn!(error, "the shortcut is unavailable");
        shortcut.report.lock().failure = Some(error);
    }
    tasks.ended().await
}

pub(crate) async fn start(
    shortcut: &Shortcut,
    settings: Arc<Settings>,
    transactions: watch::Receiver<u32>,
    tasks: &mut Tasks,
) -> anyhow::Result<()> {
    let Some(parts) = spawn_blocking(move || replace(&settings)).await?? else {
        return Ok(());
    };
    let changes = Changes {
        shortcut: shortcut.clone(),
        events: Readable::new(LinkEvents::with_paths()?)?,
        nft: Shared::new(Nft::open()?),
        transactions,
        transaction: None,
    };
    let admission = Admission {
        shortcut: shortcut.clone(),
        requests: Readable::new(parts.requests)?,
    };
    *shortcut.connections.lock() = Some(parts.connections);
    *shortcut.generation.lock() = Some(parts.generation);
    tasks.keep_now(changes).await;
    tasks.keep(admission);
    tasks.keep(Sweep(shortcut.clone()));
    tasks.keep(Attachment {
        events: Readable::new(LinkEvents::open()?)?,
        shortcut: shortcut.clone(),
        hooks: Shared::new(parts.hooks),
    });
    tracing::info!("shortcut loaded");
    Ok(())
}

/// Opening the maps of the last program would need `CAP_SYS_ADMIN`. Its connections ask again.
fn replace(settings: &Settings) -> anyhow::Result<Option<shortcut::Parts>> {
    let networks: Vec<_> = settings.ranges.networks().collect();
    let load = || shortcut::load(&settings.bridge, &settings.tap, &networks);
    let loaded = settings.shortcut.then(load).transpose();
    // The qdiscs stay, because deleting one drops packets.
    if let Err(error) = shortcut::remove(&settings.bridge, &networks, false) {
        let error = format!("{:#}", anyhow::Error::from(error));
        tracing::warn!(error, "cannot remove the last router's shortcut");
    }
    Ok(loaded?)
}

/// Invalidates the shortcut when the kernel reports a change, and pauses it for captures.
struct Changes {
    shortcut: Shortcut,
    events: Readable<LinkEvents>,
    nft: Shared<Nft>,
    transactions: watch::Receiver<u32>,
    /// The last one that was handled. `None` during a capture.
    transaction: Option<u32>,
}

impl Reconciler for Changes {
    const NAME: &str = "the shortcut's monitor";
    const PAUSE: Duration = Duration::from_millis(1);

    fn interval(&self) -> Duration {
        Duration::from_millis(250)
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = self.events.wait() => {}
            () = changed(&mut self.transactions) => {}
        }
    }

    async fn run(&mut self) -> Findings {
        if self.events.get_mut().take() {
            self.shortcut.invalidate();
        }
        let transaction = Some(*self.transactions.borrow_and_update());
        if transaction != self.transaction {
            let tables = self.nft.blocking(|nft| nft.tables(Family::Inet)).await??;
            let is_captured = tables.keys().any(|name| name.starts_with(CAPTURE_TABLE));
            if let Some(generation) = &mut *self.shortcut.generation.lock() {
                generation.pause(is_captured)?;
            }
            // The kernel deletes the tables of a killed capture without a transaction.
            self.transaction = transaction.filter(|_| !is_captured);
        }
        Ok(Vec::new())
    }
}

/// Answers the program's requests.
struct Admission {
    shortcut: Shortcut,
    requests: Readable<Requests>,
}

impl Reconciler for Admission {
    const NAME: &str = "the shortcut's admission";
    const PAUSE: Duration = Duration::from_millis(2);

    fn interval(&self) -> Duration {
        RARELY
    }

    async fn woken(&mut self) {
        self.requests.wait().await;
    }

    async fn run(&mut self) -> Findings {
        // The kernel signals a request only if all earlier ones are read.
        let requests = self.requests.get_mut().take();
        if !requests.is_empty() {
            let admit = move |all: &mut Option<Connections>| {
                all.as_mut().map_or(Ok(()), |all| all.admit(&requests))
            };
            let admitted = self.shortcut.connections.blocking(admit).await?;
            let admitted = admitted.context("cannot admit connections");
            let failure = admitted.as_ref().err().map(|error| format!("{error:#}"));
            self.shortcut.report.lock().failure = failure;
            admitted?;
        }
        Ok(Vec::new())
    }
}

/// Attaches the program to new interfaces at once, before they carry traffic.
struct Attachment {
    shortcut: Shortcut,
    events: Readable<LinkEvents>,
    hooks: Shared<Hooks>,
}

impl Reconciler for Attachment {
    const NAME: &str = "the shortcut's attachment";
    const PAUSE: Duration = Duration::from_millis(10);

    fn interval(&self) -> Duration {
        Duration::from_secs(1)
    }

    async fn woken(&mut self) {
        self.events.wait().await;
    }

    async fn run(&mut self) -> Findings {
        self.events.get_mut().take();
        let underlay = self.shortcut.underlay.lock().clone();
        let attached = self.hooks.blocking(|hooks| hooks.keep(underlay)).await??;
        self.shortcut.report.lock().attached = attached;
        Ok(Vec::new())
    }
}

/// Sweeps the connections.
struct Sweep(Shortcut);

impl Reconciler for Sweep {
    const NAME: &str = "the shortcut's upkeep";

    fn interval(&self) -> Duration {
        Duration::from_secs(1)
    }

    async fn run(&mut self) -> Findings {
        let sweep = |all: &mut Option<Connections>| all.as_mut().map(Connections::sweep);
        let totals = self.0.connections.blocking(sweep).await?.transpose()?;
        self.0.report.lock().totals = totals.unwrap_or_default();
        Ok(Vec::new())
    }
}
