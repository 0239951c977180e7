//! What only one router on this machine can have: the state directory, the API socket and the TCP
//! ports for metrics and health. So a second router fails before it changes anything.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use hostnet::errors::ResultExt as _;
use tokio::net::{TcpListener, UnixListener};
use tokio::time::sleep;

use crate::driver;
use crate::host::preflight::metrics_address;
use crate::http::socket::{self, SocketError};
use crate::settings::Settings;
use crate::state::identity::Identity;
use crate::state::lock::Lock;
use crate::state::{Defaults, StateDir, copied, durable};

/// Interval between attempts to create the API socket.
const BIND_INTERVAL: Duration = Duration::from_secs(1);

/// Resources that are held while the router runs.
pub(super) struct Resources {
    /// State directory and API socket, in locking order.
    _locks: [Lock; 2],
    pub(super) identity: Identity,
    pub(super) listeners: Listeners,
}

/// The sockets of the HTTP servers.
pub(super) struct Listeners {
    /// `None` while its disk is full.
    pub(super) api: Option<UnixListener>,
    pub(super) metrics: Option<TcpListener>,
    pub(super) health: Option<TcpListener>,
}

impl Resources {
    /// Takes the locks and opens the sockets.
    pub(super) fn acquire(
        settings: &Settings,
        state: &StateDir,
        defaults: Defaults,
    ) -> anyhow::Result<Self> {
        let state_lock = Lock::of_state(&settings.state_dir)?;
        if let Some(dir) = settings.socket.parent() {
            socket::make_dir(dir)
                .with_context(|| format!("create the API socket's directory {}", dir.display()))?;
        }
        let mut lock_file = settings.socket.clone().into_os_string();
        lock_file.push(".lock");
        let socket_lock = Lock::take(
            Path::new(&lock_file),
            "the API socket",
            &settings.socket,
            "--socket",
        )?;
        copied::settle(state, &settings.name, copied::machine()).with_context(|| {
            format!(
                "write to the state directory {}",
                settings.state_dir.display()
            )
        })?;
        // Before the identity, with which the network is not new any more.
        crate::password::host::record(settings, state);
        defaults.store(state);
        let identity = Identity::load_or_create(state)?;
        let loopback = settings.is_metrics_local.then_some("lo");
        let listeners = Listeners {
            metrics: listen(metrics_address(settings), loopback, "--metrics-address")?,
            health: listen(settings.health_address, None, "--health-address")?,
            api: bind(&settings.socket)?,
        };
        Ok(Self {
            _locks: [state_lock, socket_lock],
            identity,
            listeners,
        })
    }
}

/// Listens on the API socket. `None` if its disk is full: frames are forwarded without it.
fn bind(path: &Path) -> Result<Option<UnixListener>, SocketError> {
    match socket::bind(path) {
        Err(SocketError::Io { path, error }) if durable::is_of_disk(&error) => {
            tracing::error!(path = %path.display(), %error, "no API socket yet, so no pod can start");
            Ok(None)
        }
        bound => bound.map(Some),
    }
}

/// The API socket, as soon as there is space for it.
pub(super) async fn api_socket(path: PathBuf, bound: Option<UnixListener>) -> UnixListener {
    let mut bound = bound;
    loop {
        match bound {
            Some(listener) => return listener,
            None => sleep(BIND_INTERVAL).await,
        }
        bound = socket::bind(&path).or_warn("cannot create the API socket");
    }
}

fn listen(
    address: Option<SocketAddr>,
    device: Option<&str>,
    flag: &str,
) -> anyhow::Result<Option<TcpListener>> {
    let listen = |address| {
        driver::listen(address, device)
            .with_context(|| format!("listen on {address}: choose another with {flag}"))
    };
    address.map(listen).transpose()
}

/// Removes the API socket when the router stops.
pub(super) fn remove_socket(path: &Path) {
    if let Err(error) = std::fs::remove_file(path)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove the API socket");
    }
}

/// Whether a DNS socket has the TCP port that a new `--health-address` wants on all addresses.
pub(super) fn blocks_listener(settings: &Settings, socket: &socket2::Socket) -> bool {
    let port = || Some(socket.local_addr().ok()?.as_socket()?.port());
    let wanted = settings
        .health_address
        .filter(|one| one.ip().is_unspecified());
    wanted.is_some_and(|wanted| port() == Some(wanted.port()))
        && socket.is_listener().unwrap_or(false)
}
