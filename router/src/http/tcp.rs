//! Serves HTTP on TCP, where anybody who reaches the port can open connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use axum::Router;
use hostnet::errors::ResultExt as _;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use mesh::ConnectionSlots;
use tokio::net::TcpListener;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

/// Concurrent connections. A scraper and two probes need three. A new one replaces the oldest.
const CONNECTIONS: usize = 64;
/// Concurrent connections of one source.
const CONNECTIONS_OF_ONE: usize = 16;
/// Time limit for the head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Lifetime of a connection, which carries one request.
const LIFETIME: Duration = Duration::from_secs(10);
/// Pause after a failure of the whole process, such as too many open files.
const PAUSE: Duration = Duration::from_millis(200);

/// Serves until the task is aborted. `dropped` counts connections that were replaced by new ones.
pub async fn serve(listener: TcpListener, app: Router, dropped: Arc<AtomicU64>) {
    let mut slots = ConnectionSlots::<AbortHandle>::new(CONNECTIONS, CONNECTIONS_OF_ONE);
    loop {
        let (stream, remote) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept an HTTP connection");
                sleep(PAUSE).await;
                continue;
            }
        };
        let service = TowerToHyperService::new(app.clone());
        let task = tokio::spawn(async move {
            let mut http = Builder::new(TokioExecutor::new()).http1_only();
            http.http1()
                .timer(TokioTimer::new())
                .header_read_timeout(HEAD_TIMEOUT);
            let served = http.serve_connection(TokioIo::new(stream), service);
            timeout(LIFETIME, served)
                .await
                .ignore("errors of a client concern only its own connection");
        });
        slots.retain(|task| !task.is_finished());
        if let Some(oldest) = slots.insert(remote.ip(), false, task.abort_handle()) {
            oldest.abort();
            dropped.fetch_add(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::time::Instant;

    use super::*;
    use crate::reconcile::tests::step_clock;

    async fn server() -> (std::net::SocketAddr, Arc<AtomicU64>) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let dropped = Arc::default();
        let app = Router::new().route("/", get(|| async { "well" }));
        tokio::spawn(serve(listener, app, Arc::clone(&dropped)));
        (address, dropped)
    }

    /// Even if the client has the same address as those that flood the port.
    #[tokio::test(start_paused = true)]
    async fn i6_idle_connections_do_not_delay_others() {
        step_clock();
        let (address, dropped) = server().await;
        let mut idle = Vec::new();
        for _ in 0..300 {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let start = Instant::now();
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = b"GET / HTTP/1.1\r\nhost: weft\r\nconnection: close\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.ends_with("well"), "{answer}");
        assert!(start.elapsed() < Duration::from_secs(1));
        assert!(dropped.load(Relaxed) >= 300 - 16);
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_request_times_out() {
        step_clock();
        let (address, _) = server().await;
        let start = Instant::now();
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
        assert!(start.elapsed() < HEAD_TIMEOUT * 2, "{:?}", start.elapsed());
    }
}
