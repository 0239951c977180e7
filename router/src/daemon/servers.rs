//! The HTTP servers: the API on a unix socket, metrics and health on TCP.

use std::sync::Arc;

use hostnet::errors::ResultExt as _;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;

use crate::api::{Api, routes};
use crate::http::bounded::Bounded;
use crate::http::creds::PeerUid;
use crate::http::{json, tcp};
use crate::reconcile::Tasks;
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
    reporter: &Arc<Reporter>,
    metrics: Option<TcpListener>,
    health: Option<TcpListener>,
) {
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
