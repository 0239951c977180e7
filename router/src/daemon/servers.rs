//! The HTTP servers: the API on a unix socket, metrics and health on TCP.

use std::net::SocketAddr;
use std::sync::Arc;

use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};

use crate::api::{Api, routes};
use crate::driver;
use crate::host::preflight::metrics_address;
use crate::http::bounded::Bounded;
use crate::http::creds::PeerUid;
use crate::http::{json, tcp};
use crate::reconcile::{Findings, Reconciler, Source, Tasks};
use crate::settings::Settings;
use crate::status::{Reporter, metrics};

/// Serves the API until `closed` says so. Then it answers the requests that have arrived.
pub(super) async fn serve_api(
    api: Arc<Api>,
    listener: UnixListener,
    mut closed: watch::Receiver<bool>,
) -> &'static str {
    let own_uid = nix::unistd::geteuid().as_raw();
    let app = routes::router(api, own_uid, json::DEADLINE)
        .into_make_service_with_connect_info::<PeerUid>();
    let listener = Bounded::new(listener, json::MAX_CONNECTIONS, json::CONNECTION_LIFETIME);
    let closed = async move {
        closed
            .wait_for(|value| *value)
            .await
            .ignore("fails only when the router stops");
    };
    let served = axum::serve(listener, app).with_graceful_shutdown(closed);
    let name = "the API socket";
    if let Err(error) = served.await {
        tracing::error!(%error, server = name, "server failed");
    }
    name
}

/// Serves metrics and health on `metrics`, and health alone on `health`.
pub(super) fn serve_metrics(
    tasks: &mut Tasks,
    settings: &Settings,
    reporter: &Arc<Reporter>,
    metrics: Option<TcpListener>,
    health: Option<TcpListener>,
) {
    if let Some(address) = metrics_address(settings).filter(|_| settings.is_metrics_local) {
        tasks.keep(BridgeMetrics {
            address,
            bridge: settings.bridge.clone(),
            reporter: Arc::clone(reporter),
            index: None,
            server: JoinSet::new(),
        });
    }
    for (listener, app) in [
        (metrics, metrics::router(Arc::clone(reporter))),
        (health, metrics::health_router(Arc::clone(reporter))),
    ] {
        let Some(listener) = listener else { continue };
        let dropped = Arc::clone(&reporter.http_dropped);
        tasks.spawn(async move {
            tcp::serve(listener, app, dropped).await;
            "an HTTP server"
        });
    }
}

/// Serves the metrics on the bridge. A socket stays bound to a bridge that was deleted.
struct BridgeMetrics {
    address: SocketAddr,
    bridge: String,
    reporter: Arc<Reporter>,
    /// The bridge on which `server` listens.
    index: Option<u32>,
    server: JoinSet<()>,
}

impl Reconciler for BridgeMetrics {
    const NAME: &str = "the metrics on the bridge";
    const SOURCE: Source = Source::Network;

    async fn run(&mut self) -> Findings {
        let bridge = self.bridge.clone();
        let link = spawn_blocking(move || anyhow::Ok(Netlink::open()?.link(&bridge)?));
        let index = link.await??.map(|link| link.index);
        if index.is_some() && index != self.index {
            self.server.shutdown().await;
            let listener = driver::listen(self.address, Some(&self.bridge))?;
            let app = metrics::router(Arc::clone(&self.reporter));
            let dropped = Arc::clone(&self.reporter.http_dropped);
            self.server.spawn(tcp::serve(listener, app, dropped));
            self.index = index;
        }
        Ok(Vec::new())
    }
}
