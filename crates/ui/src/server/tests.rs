use axum::body::Body;
use control::Client;
use tower::ServiceExt as _;

use super::*;

/// The status of a request, and whether it reached the API socket. There is none, so that gives 503.
async fn status(method: &str, target: &str, headers: &[(&str, &str)]) -> u16 {
    let deadline = std::time::Duration::from_secs(8);
    let client = Client::new("/nonexistent/weft.sock", deadline);
    let app = app(
        Answers::new(client, deadline, Vec::new()),
        "secret".to_owned(),
    );
    let mut request = Request::builder().method(method).uri(target);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = app
        .oneshot(request.body(Body::empty()).unwrap())
        .await
        .unwrap();
    let policy = &response.headers()[CONTENT_SECURITY_POLICY];
    assert!(
        policy
            .to_str()
            .unwrap()
            .starts_with("default-src 'none'; script-src 'sha256-")
    );
    assert!(
        !response
            .headers()
            .contains_key("access-control-allow-origin")
    );
    assert!(!response.headers().contains_key("set-cookie"));
    response.status().as_u16()
}

const TOKEN: (&str, &str) = ("authorization", "Bearer secret");

#[tokio::test]
async fn only_names_of_this_machine_are_served() {
    for host in ["127.0.0.1", "127.0.0.1:6781", "localhost:1", "[::1]:6781"] {
        assert_eq!(status("GET", "/", &[("host", host)]).await, 200, "{host}");
    }
    for host in [
        "evil.example",
        "127.0.0.1.evil.example",
        "localhost.",
        "",
        "127.0.0.2",
        "a@127.0.0.1@b",
    ] {
        assert_eq!(status("GET", "/", &[("host", host)]).await, 421, "{host}");
    }
    assert_eq!(status("GET", "/", &[]).await, 421);
    let own = ("host", "localhost");
    assert_eq!(
        status("GET", "/", &[own, ("host", "evil.example")]).await,
        421
    );
    assert_eq!(status("GET", "http://evil.example/", &[own]).await, 421);
}

#[tokio::test]
async fn views_need_the_token() {
    let own = ("host", "localhost");
    let view = "/v1/view/overview";
    assert_eq!(status("GET", view, &[own, TOKEN]).await, 503);
    assert_eq!(status("GET", view, &[own]).await, 401);
    for token in [
        "",
        "secret",
        "Bearer ",
        "Bearer secre",
        "Bearer secrets",
        "Basic secret",
    ] {
        assert_eq!(
            status("GET", view, &[own, ("authorization", token)]).await,
            401,
            "{token}"
        );
    }
}

#[tokio::test]
async fn everything_else_is_refused() {
    let headers = [("host", "localhost"), TOKEN];
    for method in ["POST", "PUT", "DELETE", "OPTIONS", "HEAD", "PATCH"] {
        assert_eq!(
            status(method, "/v1/view/overview", &headers).await,
            405,
            "{method}"
        );
    }
    for path in [
        "/v1/status",
        "/v1/leave",
        "/v1/view/",
        "/v1/view/a/b",
        "/v1/view/../status",
        "/metrics",
    ] {
        assert_eq!(status("GET", path, &headers).await, 404, "{path}");
    }
}
