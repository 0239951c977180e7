//! An HTTP client that notices within seconds that the API server is gone.
//!
//! kube's own client has no keep-alive. A watch is silent while no node changes, so a dead
//! connection would go unnoticed until the watch times out.

use std::time::Duration;

use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use kube::client::{Body, ConfigExt as _};
use kube::{Client, Config};
use tokio::time::timeout;
use tower::{BoxError, ServiceBuilder};

use super::REQUEST;
use super::retry::Pauses;

/// Time limit for connecting. A lost SYN is repeated after 1 and 3 s.
const CONNECT: Duration = Duration::from_secs(5);
/// Idle time before the first keep-alive probe, and interval of the next ones.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// A connection is closed if the server's kernel has not answered for this long.
const DEAD: Duration = Duration::from_secs(15);

pub(super) fn client(config: &Config) -> kube::Result<Client> {
    let mut tcp = HttpConnector::new();
    // The layer above adds TLS.
    tcp.enforce_http(false);
    tcp.set_connect_timeout(Some(CONNECT));
    tcp.set_keepalive(Some(KEEP_ALIVE));
    tcp.set_keepalive_interval(Some(KEEP_ALIVE));
    // Applies to keep-alive too (tcp(7)).
    tcp.set_tcp_user_timeout(Some(DEAD));
    let connector = config.rustls_https_connector_with_connector(tcp)?;
    // Requests are rare, and an idle connection might be dead by the next one.
    let http: legacy::Client<_, Body> = legacy::Client::builder(TokioExecutor::new())
        .pool_max_idle_per_host(0)
        .build(connector);
    let pauses = Pauses::default();
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_future(begin)
        .service_fn(move |request| {
            let http = http.clone();
            pauses
                .clone()
                .send(request, move |request| http.request(request))
        });
    Ok(Client::new(service, config.default_namespace.clone()))
}

/// Limits the time until an answer begins. That of a watch may go on for long.
async fn begin<T, E: Into<BoxError>>(
    answer: impl Future<Output = Result<T, E>>,
) -> Result<T, BoxError> {
    match timeout(REQUEST, answer).await {
        Ok(answer) => answer.map_err(Into::into),
        Err(_) => Err(format!("no answer within {REQUEST:?}").into()),
    }
}
