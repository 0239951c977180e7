//! The shortcut's tasks. They are apart, so that a slow one does not delay the end of a flow.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use hostnet::LinkEvents;
use hostnet::nft::{Family, Nft};
use shortcut::{Connections, Hooks, Mode, Permit, Requests, Search};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::Shortcut;
use crate::reconcile::changes::REST_INTERVAL;
use crate::reconcile::{Findings, RARELY, Reconciler, Tasks, changed};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shared::readable::Readable;

/// The start of the names of the tables of `weft capture`.
pub const CAPTURE_TABLE: &str = "weft_capture_";
/// The same for `weft trace`.
pub const TRACE_TABLE: &str = "weft_trace_";

/// Whether the table watches packets. The shortcut pauses while there is one.
fn is_watching(table: &str) -> bool {
    table.starts_with(CAPTURE_TABLE) || table.starts_with(TRACE_TABLE)
}

/// Tells from the bridge's name whether a table of nftables is one of weft's.
pub type IsOwn = fn(&str, &str) -> bool;

/// Replaces the program of the last router, or removes it if the setting is off. Then runs the tasks
/// in `tasks`, and never returns unless one of them ends. `transactions` has the number of the last
/// transaction of nftables, by any program.
pub async fn keep(
    shortcut: Shortcut,
    (settings, is_own): (Arc<Settings>, IsOwn),
    transactions: watch::Receiver<u32>,
    mut tasks: Tasks,
) -> crate::reconcile::Ended {
    let is_demanded = settings.shortcut == Some(Mode::On);
    if let Err(error) = start(&shortcut, (settings, is_own), transactions, &mut tasks).await {
        let error = format!("{error:#}");
        match is_demanded {
            true => tracing::warn!(error, "the shortcut is unavailable"),
            false => tracing::info!(reason = error, "the shortcut is unavailable"),
        }
        shortcut.report.lock().failure = Some(error);
    }
    tasks.ended().await
}

pub(crate) async fn start(
    shortcut: &Shortcut,
    (settings, is_own): (Arc<Settings>, IsOwn),
    transactions: watch::Receiver<u32>,
    tasks: &mut Tasks,
) -> anyhow::Result<()> {
    let (bridge, port) = (settings.bridge.clone(), settings.kernel_vxlan_port());
    let of_loader = Arc::clone(&settings);
    let parts = match spawn_blocking(move || load(&of_loader)).await? {
        Ok(Some(parts)) => parts,
        unused => {
            spawn_blocking(move || remove_last(&settings)).await?;
            return Ok(unused.map(drop)?);
        }
    };
    let changes = Changes {
        shortcut: shortcut.clone(),
        events: Readable::new(LinkEvents::with_paths()?)?,
        nft: Shared::new(Nft::open()?),
        transactions: transactions.clone(),
        transaction: None,
    };
    let admission = Admission {
        shortcut: shortcut.clone(),
        requests: Readable::new(parts.requests)?,
    };
    *shortcut.connections.lock() = Some(parts.connections);
    *shortcut.peers.lock() = Some(parts.peers);
    *shortcut.generation.lock() = Some(parts.generation);
    tasks.keep_now(changes).await;
    spawn_blocking(move || remove_last(&settings)).await?;
    tasks.keep(admission);
    tasks.keep(Sweep(shortcut.clone(), shortcut.is_busy.subscribe()));
    tasks.keep(Upkeep {
        events: Readable::new(LinkEvents::open()?.with_qdiscs()?)?,
        transactions,
        is_busy: shortcut.is_busy.subscribe(),
        tick: shortcut::TICK,
        keeper: Shared::new(Keeper {
            shortcut: shortcut.clone(),
            hooks: parts.hooks,
            search: parts.search,
            bridge,
            port,
            is_own,
        }),
    });
    tracing::info!("shortcut loaded");
    Ok(())
}

fn load(settings: &Settings) -> Result<Option<shortcut::Parts>, shortcut::Error> {
    let networks: Vec<_> = settings.ranges.networks().collect();
    let (names, port) = (
        [&*settings.bridge, &settings.tap],
        settings.kernel_vxlan_port(),
    );
    let load = |mode| shortcut::load(names, port, &networks, mode);
    settings.shortcut.map(load).transpose()
}

/// Opening the maps of the last program would need `CAP_SYS_ADMIN`. Its connections ask again.
fn remove_last(settings: &Settings) {
    let networks: Vec<_> = settings.ranges.networks().collect();
    // The qdiscs stay, because deleting one drops packets.
    if let Err(error) = shortcut::remove(&settings.bridge, &networks, false) {
        let error = format!("{:#}", anyhow::Error::from(error));
        tracing::warn!(error, "cannot remove the last router's shortcut");
    }
}

/// Invalidates the shortcut when the kernel reports a change, and pauses it for captures and traces.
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
        match self.transaction == Some(*self.transactions.borrow()) {
            true => RARELY,
            false => Duration::from_millis(250),
        }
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
            let is_captured = tables.keys().any(|name| is_watching(name));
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
            let shortcut = self.shortcut.clone();
            let admit = move |all: &mut Option<Connections>| {
                let admitted = all.as_mut().map_or(Ok(()), |all| all.admit(&requests));
                all.iter().for_each(|all| shortcut.note_busy(all));
                admitted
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

/// Lets the program run while nothing is in its way, and attaches it to new interfaces.
struct Upkeep {
    events: Readable<LinkEvents>,
    transactions: watch::Receiver<u32>,
    is_busy: watch::Receiver<bool>,
    tick: Duration,
    keeper: Shared<Keeper>,
}

struct Keeper {
    shortcut: Shortcut,
    hooks: Hooks,
    search: Search,
    bridge: String,
    /// Of the VXLAN devices.
    port: u16,
    is_own: IsOwn,
}

impl Reconciler for Upkeep {
    const NAME: &str = "the shortcut's attachment";
    const PAUSE: Duration = Duration::from_millis(10);
    // It may read a great many rules.
    const WAITS: Duration = Duration::from_secs(60);

    fn interval(&self) -> Duration {
        self.tick
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = changed(&mut self.is_busy) => {}
            () = self.events.wait() => {}
            () = changed(&mut self.transactions) => {}
        }
    }

    async fn run(&mut self) -> Findings {
        self.events.get_mut().take();
        self.tick = shortcut::TICK;
        self.tick = self.keeper.blocking(Keeper::run).await??;
        Ok(Vec::new())
    }
}

impl Keeper {
    /// Returns the interval until the next run.
    fn run(&mut self) -> Result<Duration, shortcut::Error> {
        let Shortcut { report, wanted, .. } = &self.shortcut;
        let underlay = wanted.lock().underlay.clone();
        let has_tunnels = !underlay.tunnels.is_empty();
        let is_idle = !has_tunnels && !*self.shortcut.is_busy.borrow();
        let tick = if is_idle {
            shortcut::IDLE_TICK
        } else {
            shortcut::TICK
        };
        let layout = self.hooks.look(underlay)?;
        let is_own = |table: &str| is_watching(table) || (self.is_own)(&self.bridge, table);
        let obstacles = self.search.run(layout, &is_own);
        let has_routes = layout.has_routes();
        if std::mem::replace(&mut report.lock().obstacles, obstacles.clone()) != obstacles {
            let (reason, tunnel_reason) = (&obstacles.all, &obstacles.tunnel);
            tracing::info!(reason, tunnel_reason, "shortcut's obstacles changed");
            self.hooks.look_again();
        }
        let peers = wanted.lock().peers.take();
        if let Some((all, peers)) = self.shortcut.peers.lock().as_mut().zip(peers)
            && all.set(peers)?
        {
            self.shortcut.invalidate();
        }
        if let Some(generation) = &mut *self.shortcut.generation.lock() {
            let is_free = has_tunnels && report.lock().tunnel_obstacle().is_none();
            let tunnel = is_free.then_some(self.port);
            generation.permit(
                obstacles
                    .all
                    .is_none()
                    .then_some(Permit { tunnel, has_routes }),
                tick,
            )?;
        }
        let attached = self.hooks.keep(&obstacles)?;
        // No notification shows that a new pod has begun to send.
        let has_new_pods = attached.waiting > 0;
        report.lock().attached = attached;
        Ok(if has_new_pods { shortcut::TICK } else { tick })
    }
}

/// Sweeps the connections.
struct Sweep(Shortcut, watch::Receiver<bool>);

impl Reconciler for Sweep {
    const NAME: &str = "the shortcut's upkeep";

    fn interval(&self) -> Duration {
        match *self.1.borrow() {
            true => Duration::from_secs(1),
            false => REST_INTERVAL,
        }
    }

    async fn woken(&mut self) {
        changed(&mut self.1).await;
    }

    async fn run(&mut self) -> Findings {
        let shortcut = self.0.clone();
        let sweep = move |all: &mut Option<Connections>| {
            let all = all.as_mut()?;
            Some(all.sweep().inspect(|_| shortcut.note_busy(all)))
        };
        let totals = self.0.connections.blocking(sweep).await?.transpose()?;
        self.0.report.lock().totals = totals.unwrap_or_default();
        Ok(Vec::new())
    }
}
