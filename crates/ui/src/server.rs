//! The routes, and who may use them.

use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::http::header::{
    AUTHORIZATION, CACHE_CONTROL, CONNECTION, CONTENT_SECURITY_POLICY, CONTENT_TYPE,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use control::ApiError;
use ring::digest::{SHA256, digest};

use super::{Answers, Page};

/// How a browser may call the loopback address. An attacker's name that resolves to it is refused.
const HOSTS: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];

struct Served {
    answers: Answers,
    page: Page,
    token: String,
}

/// Serves the page to everybody, and the views to those who have the token.
pub fn app(answers: Answers, token: String) -> Router {
    let page = Page::new();
    let policy = HeaderValue::from_str(&page.policy);
    let policy = policy.unwrap_or(HeaderValue::from_static("default-src 'none'"));
    let served = Served {
        answers,
        page,
        token,
    };
    Router::new()
        .route("/", get(document))
        .route("/v1/view/{view}", get(view))
        .fallback(async || {
            refused(
                StatusCode::NOT_FOUND,
                "only the page and its views are here",
            )
        })
        .with_state(Arc::new(served))
        .layer(middleware::from_fn(move |request: Request, next: Next| {
            guard(policy.clone(), request, next)
        }))
}

async fn document(State(served): State<Arc<Served>>) -> Html<String> {
    Html(served.page.document.clone())
}

async fn view(
    State(served): State<Arc<Served>>,
    Path(view): Path<String>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    if !has_token(&headers, &served.token) {
        let why = "the token is missing or not valid any more: open the address that `weft ui` \
                   has printed last";
        return refused(StatusCode::UNAUTHORIZED, why);
    }
    match served.answers.view(&view, &uri).await {
        Ok(view) => ([(CONTENT_TYPE, "application/json")], view.to_string()).into_response(),
        Err(error) => {
            let status = StatusCode::from_u16(error.code.http_status());
            (
                status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
                Json(error),
            )
                .into_response()
        }
    }
}

/// Compares hashes, so that the time says nothing about the token.
fn has_token(headers: &HeaderMap, token: &str) -> bool {
    let given = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let given = given.and_then(|value| value.strip_prefix(b"Bearer "));
    let hash = |bytes: &[u8]| digest(&SHA256, bytes);
    given.is_some_and(|given| hash(given).as_ref() == hash(token.as_bytes()).as_ref())
}

/// Holds for each request, whatever its path.
async fn guard(policy: HeaderValue, request: Request, next: Next) -> Response {
    let mut response = if !is_for_this_machine(&request) {
        let why = "call this server 127.0.0.1 or localhost";
        refused(StatusCode::MISDIRECTED_REQUEST, why)
    } else if request.method() != Method::GET {
        refused(StatusCode::METHOD_NOT_ALLOWED, "this server only reads")
    } else {
        next.run(request).await
    };
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, policy),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
        // `weft ui` ends connections after some seconds, even during a request.
        (CONNECTION, HeaderValue::from_static("close")),
    ] {
        response.headers_mut().insert(name, value);
    }
    response
}

fn is_for_this_machine(request: &Request) -> bool {
    let is_own = |authority: &Authority| HOSTS.contains(&authority.host());
    let mut hosts = request.headers().get_all("host").iter();
    let host = hosts
        .next()
        .and_then(|host| host.to_str().ok()?.parse().ok());
    host.is_some_and(|host| is_own(&host))
        && hosts.next().is_none()
        && request.uri().authority().is_none_or(is_own)
}

fn refused(status: StatusCode, why: &str) -> Response {
    (status, Json(ApiError::bad_request(why, ""))).into_response()
}

#[cfg(test)]
mod tests;
