use std::path::{Path, PathBuf};

use axum::extract::connect_info::MockConnectInfo;
use axum::routing::{get, post};
use control::AttachRequest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::super::bounded::Bounded;
use super::super::socket;
use super::*;
use crate::reconcile::tests::step_clock;

/// An API with one request, and one that is never answered.
fn router(own_uid: u32, limit: Duration) -> Router {
    let routes = Router::new()
        .route(
            "/v1/attach",
            post(async |Body(_): Body<AttachRequest>| "{}"),
        )
        .route("/v1/slow", post(std::future::pending::<()>))
        .route("/v1/status", get(async || "{}"));
    guard(routes, own_uid, limit)
}

const GET_STATUS: &[u8] = b"GET /v1/status HTTP/1.1\r\nhost: w\r\nconnection: close\r\n\r\n";
/// Lifetime of connections in these tests. Longer than the time limit of a request.
const LIFETIME: Duration = Duration::from_secs(3);

/// A server on a socket in a temporary directory.
struct Server {
    _dir: tempfile::TempDir,
    path: PathBuf,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn listen(
    connections: usize,
) -> (
    tempfile::TempDir,
    PathBuf,
    Bounded<tokio::net::UnixListener>,
) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("weft.sock");
    let listener = socket::bind(&path).unwrap();
    (dir, path, Bounded::new(listener, connections, LIFETIME))
}

fn serve(connections: usize) -> Server {
    serve_within(connections, DEADLINE)
}

fn serve_within(connections: usize, limit: Duration) -> Server {
    let (dir, path, listener) = listen(connections);
    let own_uid = nix::unistd::geteuid().as_raw();
    let app = router(own_uid, limit).into_make_service_with_connect_info::<PeerUid>();
    let task = tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    Server {
        _dir: dir,
        path,
        task,
    }
}

/// Sends raw bytes and reads the whole answer.
async fn raw(path: &Path, request: &[u8]) -> String {
    let mut stream = UnixStream::connect(path).await.unwrap();
    // The server may answer and close before it has read everything.
    let _ = stream.write_all(request).await;
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8(answer).unwrap()
}

async fn post_raw(path: &Path, target: &str, body: &str) -> String {
    let length = body.len();
    let head = format!(
        "POST {target} HTTP/1.1\r\nhost: weft\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n"
    );
    raw(path, (head + body).as_bytes()).await
}

#[tokio::test(start_paused = true)]
async fn errors_are_json_with_a_remedy() {
    step_clock();
    let server = serve(8);
    for (target, body, status, says) in [
        ("/v1/attach", "{", 400, "send the JSON object"),
        ("/v1/attach", "", 400, "send the JSON object"),
        ("/v1/attach", "[1]", 400, "send the JSON object"),
        ("/v1/attach", r#"{"container_id":"a"}"#, 400, "ifname"),
        ("/v2/attach", "{}", 404, "/v2/attach"),
        ("/v1/status", "{}", 405, "GET"),
    ] {
        let answer = post_raw(&server.path, target, body).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")),
            "{target} {body}: {answer}"
        );
        let (_, json) = answer.split_once("\r\n\r\n").unwrap();
        let error: ApiError = serde_json::from_str(json).unwrap();
        assert!(error.to_string().contains(says), "{target} {body}: {error}");
        assert!(!error.remedy.is_empty(), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn browsers_are_refused() {
    step_clock();
    let server = serve(4);
    for header in ["Origin: http://evil.example", "sec-fetch-site: cross-site"] {
        let request = format!("GET /v1/status HTTP/1.1\r\nhost: w\r\n{header}\r\n\r\n");
        let request = request.replace("host: w", "host: w\r\nconnection: close");
        let answer = raw(&server.path, request.as_bytes()).await;
        assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
        assert!(answer.contains("weft ui"), "{answer}");
    }
    let answer = raw(&server.path, GET_STATUS).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[tokio::test(start_paused = true)]
async fn i6_oversized_request_is_refused_unread() {
    step_clock();
    let server = serve(8);
    let body = "x".repeat(MAX_REQUEST + 1);
    let answer = post_raw(&server.path, "/v1/attach", &body).await;
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
    assert!(answer.contains("larger than 1048576 bytes"), "{answer}");
    let lie = "POST /v1/attach HTTP/1.1\r\nhost: w\r\ncontent-length: 4294967296\r\n\r\n{}";
    let answer = raw(&server.path, lie.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
}

#[tokio::test(start_paused = true)]
async fn i6_invalid_http_closes_only_its_own_connection() {
    step_clock();
    let server = serve(8);
    for bytes in [&b"\0\x01\x02\r\n\r\n"[..], b"GET", b"", &[0xff; 70_000]] {
        let mut stream = UnixStream::connect(&server.path).await.unwrap();
        let _ = stream.write_all(bytes).await;
        drop(stream);
    }
    let answer = raw(&server.path, GET_STATUS).await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
}

#[tokio::test(start_paused = true)]
async fn other_users_get_403() {
    step_clock();
    let (_dir, path, listener) = listen(8);
    let app = router(1000, DEADLINE).layer(MockConnectInfo(PeerUid(Some(1001))));
    let task = tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    let answer = post_raw(
        &path,
        "/v1/attach",
        r#"{"container_id":"pod","ifname":"eth0"}"#,
    )
    .await;
    task.abort();
    assert!(answer.starts_with("HTTP/1.1 403 "), "{answer}");
    let (_, json) = answer.split_once("\r\n\r\n").unwrap();
    let error: ApiError = serde_json::from_str(json).unwrap();
    assert!(
        error.message.contains("user 1001") && error.remedy.contains("user 1000"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn slow_request_is_answered_at_its_deadline() {
    step_clock();
    let server = serve_within(8, Duration::from_millis(100));
    let answer = post_raw(&server.path, "/v1/slow", "{}").await;
    assert!(answer.starts_with("HTTP/1.1 504 "), "{answer}");
    assert!(answer.contains("\"code\":\"deadline\""), "{answer}");
}

#[tokio::test(start_paused = true)]
async fn i6_idle_connections_are_closed() {
    step_clock();
    let server = serve(2);
    let mut idle = Vec::new();
    for _ in 0..3 {
        idle.push(UnixStream::connect(&server.path).await.unwrap());
    }
    let answer = raw(&server.path, GET_STATUS).await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
}
