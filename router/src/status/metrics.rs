//! Metrics and health on TCP.
//!
//! The metrics are derived from a [`Status`] at each scrape, so they always agree with `weft
//! status` (I8).

mod exposition;
mod families;

use std::future::Future;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use control::Status;

use crate::conditions::unix_now;
use crate::reconcile::liveness::Health;
use exposition::Format;

/// What the metrics server needs from the node.
pub trait Observed: Send + Sync + 'static {
    /// The node's status.
    fn status(&self) -> impl Future<Output = Result<Status, control::ApiError>> + Send;

    /// Whether the metrics name every peer of a large cluster.
    fn names_all_peers(&self) -> bool;

    /// Whether the router's loops run.
    fn health(&self) -> impl Future<Output = Health> + Send;

    /// Whether pods can be attached and their frames are forwarded.
    fn readiness(&self) -> impl Future<Output = Health> + Send;
}

/// Routes for metrics and health.
pub fn router<O: Observed>(node: Arc<O>) -> Router {
    let metrics = Router::new()
        .route("/metrics", get(metrics::<O>))
        .layer(axum::middleware::map_response(close))
        .with_state(Arc::clone(&node));
    metrics.merge(health_router(node))
}

/// Routes for health only.
pub fn health_router<O: Observed>(node: Arc<O>) -> Router {
    Router::new()
        .route("/healthz", get(healthz::<O>))
        .route("/readyz", get(readyz::<O>))
        .layer(axum::middleware::map_response(close))
        .with_state(node)
}

/// Allows one request per connection, so that idle clients do not use up the few connections.
async fn close(mut response: Response) -> Response {
    response
        .headers_mut()
        .insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn metrics<O: Observed>(State(node): State<Arc<O>>, headers: HeaderMap) -> Response {
    let status = match node.status().await {
        Ok(status) => status,
        Err(error) => {
            return (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response();
        }
    };
    let format = Format::requested(&headers);
    let text = families::render(&status, unix_now(), format, node.names_all_peers());
    ([(header::CONTENT_TYPE, format.content_type())], text).into_response()
}

async fn healthz<O: Observed>(State(node): State<Arc<O>>) -> Response {
    probe(&node.health().await)
}

async fn readyz<O: Observed>(State(node): State<Arc<O>>) -> Response {
    probe(&node.readiness().await)
}

fn probe(health: &Health) -> Response {
    let status = if health.is_healthy() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, health.text()).into_response()
}
