use std::assert_matches;
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::thread::{self, JoinHandle};

use tempfile::TempDir;

use super::*;
use crate::ErrorCode;

/// Ends a wait for something that never happens. No working machine is this slow.
const PATIENCE: Duration = Duration::from_secs(120);

/// Answers one connection with `answer` and returns the request.
fn serve_once(answer: impl Into<Vec<u8>>) -> (TempDir, Client, JoinHandle<String>) {
    let answer = answer.into();
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("weft.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let server = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut asked = vec![0; 4096];
        let length = stream.read(&mut asked).unwrap();
        stream.write_all(&answer).unwrap();
        asked.truncate(length);
        String::from_utf8(asked).unwrap()
    });
    (dir, Client::new(socket, PATIENCE), server)
}

#[test]
fn attach_sends_the_request_and_reads_the_attachment() {
    let first = r#"{"addresses":["10.32.0.7/12"],"gateways":["10.32.0.1"],"#;
    let second = r#""range":["10.32.0.0/12"],"mtu":1450,"bridge":"weft"}"#;
    let (_dir, client, server) = serve_once(format!(
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n\
         {:x}\r\n{first}\r\n{:x}\r\n{second}\r\n0\r\n\r\n",
        first.len(),
        second.len(),
    ));
    let request = AttachRequest {
        container_id: "c1".into(),
        ifname: "eth0".into(),
        netns: Some("/run/netns/c1".into()),
        ..AttachRequest::default()
    };
    let attachment = client.attach(&request).unwrap();
    assert_eq!(attachment.mtu, 1450);
    assert_eq!(
        attachment.gateways,
        ["10.32.0.1".parse::<std::net::IpAddr>().unwrap()]
    );
    let asked = server.join().unwrap();
    assert!(asked.starts_with("POST /v1/attach HTTP/1.1\r\n"), "{asked}");
    assert!(
        asked.ends_with(r#"{"container_id":"c1","ifname":"eth0","netns":"/run/netns/c1"}"#),
        "{asked}"
    );
}

#[test]
fn patient_client_reaches_the_next_router() {
    let (dir, next, server) = serve_once("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n[]");
    let socket = dir.path().join("left.sock");
    let last = UnixListener::bind(&socket).unwrap();
    let client = Client::new(&socket, PATIENCE);
    let mut patient = client.clone().patient();
    assert_eq!(std::mem::replace(&mut patient.patience, PATIENCE), HANDOVER);
    let asking = thread::spawn(move || patient.names());
    drop((last.accept().unwrap(), last));
    assert_matches!(client.names(), Err(ClientError::Connect { .. }));
    thread::sleep(5 * LOOK);
    std::fs::rename(next.socket(), socket).unwrap();
    assert!(asking.join().unwrap().unwrap().is_empty());
    server.join().unwrap();
}

#[test]
fn error_keeps_code_and_remedy() {
    let body = r#"{"code":"not_found","message":"no attachment c1/eth0","remedy":"ADD it"}"#;
    let (_dir, client, server) = serve_once(format!(
        "HTTP/1.1 404 Not Found\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    ));
    let error = client
        .attachment(&AttachmentRef::new("c1", "eth0"))
        .unwrap_err();
    let ClientError::Api(refusal) = &error else {
        panic!("{error:?}")
    };
    assert_eq!(refusal.code, ErrorCode::NotFound);
    assert_eq!(error.to_string(), "no attachment c1/eth0: ADD it");
    let asked = server.join().unwrap();
    assert!(
        asked.starts_with("GET /v1/attachment?container_id=c1&ifname=eth0 HTTP/1.1\r\n"),
        "{asked}"
    );
}

#[test]
fn missing_router_has_a_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("weft.sock");
    let error = Client::new(&socket, PATIENCE).status().unwrap_err();
    assert_matches!(error, ClientError::Connect { .. });
    let text = error.to_string();
    assert!(text.contains(socket.to_str().unwrap()), "{text}");
    assert!(
        text.contains("is `weft run` running?") && text.contains("--socket"),
        "{text}"
    );

    let refused = ClientError::Connect {
        socket,
        reason: io::ErrorKind::PermissionDenied.into(),
    };
    let text = refused.to_string();
    assert!(
        text.contains("only root") && !text.contains("weft run"),
        "{text}"
    );

    let long = Client::new("/".repeat(200), PATIENCE).status().unwrap_err();
    assert_matches!(long, ClientError::Connect { .. }, "{long}");
}

/// For example when a router is being replaced. The call can then be repeated.
#[test]
fn unread_call_is_a_connect_error() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("weft.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let client = Client::new(&socket, PATIENCE);
    let asking = thread::spawn(move || client.status().unwrap_err());
    drop(listener.accept().unwrap());
    let error = asking.join().unwrap();
    assert_matches!(error, ClientError::Connect { .. }, "{error}");
}

#[test]
fn hanging_router_times_out() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("weft.sock");
    let listener = Socket::from(UnixListener::bind(&socket).unwrap());
    // The default backlog exceeds the usual limit of open files.
    listener.listen(4).unwrap();
    let client = Client::new(&socket, Duration::from_millis(100));
    let error = client.status().unwrap_err();
    assert_matches!(error, ClientError::Deadline { .. }, "{error}");

    // With a full backlog, connecting blocks too.
    let mut waiting = Vec::new();
    let full = loop {
        match client.connect() {
            Ok(stream) => waiting.push(stream),
            Err(error) => break error,
        }
        assert!(waiting.len() < 100, "the backlog does not fill");
    };
    assert_matches!(full, ClientError::Deadline { .. }, "{full}");
}

#[test]
fn deadline_includes_slow_answers() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("weft.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let server = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        // Each byte arrives before a timeout for a single read would expire.
        while stream.write_all(b"H").is_ok() {
            thread::sleep(Duration::from_millis(20));
        }
    });
    let error = Client::new(&socket, Duration::from_millis(200))
        .status()
        .unwrap_err();
    assert_matches!(error, ClientError::Deadline { .. }, "{error}");
    server.join().unwrap();
}

#[test]
fn router_that_dies_before_its_answer_ends_is_not_another_version() {
    let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 20\r\n\r\n{}";
    for length in 0..=answer.len() {
        let (_dir, client, server) = serve_once(&answer[..length]);
        let error = client.status().unwrap_err();
        assert_matches!(error, ClientError::Closed { .. }, "{length}: {error}");
        server.join().unwrap();
    }
}

#[test]
fn another_server_is_a_protocol_error() {
    for answer in [
        &b"SSH-2.0-OpenSSH_9.2\r\n\r\n"[..],
        b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n[]",
        b"HTTP/1.1 502 Bad Gateway\r\ncontent-length: 4\r\n\r\nnope",
    ] {
        let (_dir, client, server) = serve_once(answer);
        let error = client.status().unwrap_err();
        assert_matches!(error, ClientError::Protocol { .. }, "{error}");
        assert!(error.to_string().contains("same version"), "{error}");
        server.join().unwrap();
    }
}
