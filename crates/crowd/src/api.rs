//! A stand-in for the API server of Kubernetes that counts requests and bytes.

pub(crate) mod objects;
mod routes;
mod store;
#[cfg(test)]
mod tests;

use std::future::IntoFuture;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hostnet::NetNs;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

pub(crate) use self::store::Store;
use crate::Options;
use crate::cluster::{GATEWAY, peer_name};

/// Interval at which a kubelet updates its unchanged Node.
const HEARTBEAT: Duration = Duration::from_secs(300);

/// Serves until it is dropped.
pub(crate) struct ApiServer {
    store: Shared,
    address: SocketAddr,
    _runtime: Runtime,
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Store>>);

impl ApiServer {
    pub(crate) fn start(netns: &NetNs, options: &Options) -> anyhow::Result<Self> {
        let store = Shared::default();
        objects::populate(&mut store.lock(), options);
        let listener = netns.run(|| TcpListener::bind((GATEWAY, 0)))??;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let listener = runtime.block_on(async { tokio::net::TcpListener::from_std(listener) })?;
        let routes = axum::Router::new().fallback(routes::serve);
        runtime.spawn(axum::serve(listener, routes.with_state(store.clone())).into_future());
        runtime.spawn(heartbeats(store.clone(), options.nodes));
        Ok(Self {
            store,
            address,
            _runtime: runtime,
        })
    }

    pub(crate) fn store(&self) -> MutexGuard<'_, Store> {
        self.store.lock()
    }

    pub(crate) fn kubeconfig(&self) -> Value {
        let cluster = json!({ "server": format!("http://{}", self.address) });
        let context = json!({ "cluster": "crowd", "namespace": "kube-system" });
        json!({
            "current-context": "crowd",
            "clusters": [{ "name": "crowd", "cluster": cluster }],
            "contexts": [{ "name": "crowd", "context": context }],
        })
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Store> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn heartbeats(store: Shared, nodes: usize) {
    let mut ticks = tokio::time::interval(HEARTBEAT.div_f64(nodes as f64));
    for name in (0..nodes).cycle().map(peer_name) {
        ticks.tick().await;
        // The Node may be deleted.
        let _ = store.lock().patch("nodes", name.as_str(), json!({}));
    }
}
