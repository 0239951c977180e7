//! JSON over HTTP/1.1 on a unix socket, as `control` describes it.
//!
//! Every answer is JSON, including errors. Requests are limited in size and time, and no input can
//! make a handler panic or hang (I6).

use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::rejection::JsonRejection;
use axum::extract::{ConnectInfo, DefaultBodyLimit, FromRequest, Request};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use control::ApiError;
use serde::de::DeserializeOwned;

use super::creds::{self, PeerUid};

/// Largest request in bytes. A garbage collection that keeps 5,000 attachments fits.
pub const MAX_REQUEST: usize = 1 << 20;
/// Concurrent connections, with one request each. More than the pods that start together on a node.
pub const MAX_CONNECTIONS: usize = 256;
/// Time limit for a request, from its head to its answer.
pub const DEADLINE: Duration = Duration::from_secs(10);
/// Time limit for a connection, idle time included.
pub const CONNECTION_LIFETIME: Duration = Duration::from_secs(30);

/// Adds to routes what holds for all: callers run as root or as `own_uid`, requests are limited in
/// size, and each takes at most `limit`. Browsers are refused.
pub fn guard<S: Clone + Send + Sync + 'static>(
    routes: Router<S>,
    own_uid: u32,
    limit: Duration,
) -> Router<S> {
    routes
        .fallback(unknown_path)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(DefaultBodyLimit::max(MAX_REQUEST))
        .layer(middleware::from_fn(move |request: Request, next: Next| {
            deadline(limit, request, next)
        }))
        .layer(middleware::from_fn(refuse_browsers))
        .layer(middleware::from_fn(
            move |peer: ConnectInfo<PeerUid>, request: Request, next: Next| {
                creds::check(own_uid, peer, request, next)
            },
        ))
}

/// Websites can send requests to a TCP port that somebody forwards to the socket (`ssh -L`).
/// Browsers add one of these headers to them, which no script can remove.
async fn refuse_browsers(request: Request, next: Next) -> Response {
    let headers = request.headers();
    if !headers.contains_key(header::ORIGIN) && !headers.contains_key("sec-fetch-site") {
        return next.run(request).await;
    }
    let error = ApiError::bad_request(
        "browsers may not use the router's API",
        "open the page of `weft ui`",
    );
    ErrorResponse {
        status: StatusCode::FORBIDDEN,
        error,
    }
    .into_response()
}

async fn unknown_path(request: Request) -> ErrorResponse {
    ApiError::not_found(
        format!("unknown path {}", request.uri().path()),
        "paths begin with /v1/; the caller may be a newer version of weft",
    )
    .into()
}

async fn method_not_allowed(request: Request) -> ErrorResponse {
    let error = ApiError::bad_request(
        format!(
            "method {} is not allowed for {}",
            request.method(),
            request.uri().path()
        ),
        "use GET for status and attachment, POST for the others",
    );
    ErrorResponse {
        status: StatusCode::METHOD_NOT_ALLOWED,
        error,
    }
}

async fn deadline(limit: Duration, request: Request, next: Next) -> Response {
    let what = request.uri().path().to_owned();
    // A test waits for other nodes, and has its own limit.
    let limit = match what == control::path::TEST {
        true => limit + control::TestRequest::TIME_LIMIT,
        false => limit,
    };
    match tokio::time::timeout(limit, next.run(request)).await {
        Ok(response) => response,
        Err(_) => {
            tracing::warn!(path = what, deadline = ?limit, "request timed out");
            let message = format!("{what} timed out after {limit:?}");
            ErrorResponse::from(ApiError::deadline(
                message,
                "try again; the router's log may show the reason",
            ))
            .into_response()
        }
    }
}

/// An error with its HTTP status.
#[derive(Debug)]
pub struct ErrorResponse {
    /// The status.
    pub status: StatusCode,
    /// The error.
    pub error: ApiError,
}

impl From<ApiError> for ErrorResponse {
    fn from(error: ApiError) -> Self {
        let status = StatusCode::from_u16(error.code.http_status());
        Self {
            status: status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            error,
        }
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        // Strings can always be written as JSON.
        let body = serde_json::to_vec(&self.error).unwrap_or_default();
        (
            self.status,
            [(header::CONTENT_TYPE, "application/json")],
            body,
        )
            .into_response()
    }
}

/// A JSON body, whatever its `Content-Type`. `curl` sends that of a form.
#[derive(Debug)]
pub struct Body<T, const MAX: usize = MAX_REQUEST>(pub T);

impl<T: DeserializeOwned, S: Send + Sync, const MAX: usize> FromRequest<S> for Body<T, MAX> {
    type Rejection = ErrorResponse;

    async fn from_request(request: Request, state: &S) -> Result<Self, ErrorResponse> {
        // A body that is too large by its own `Content-Length` is not read at all.
        let announced = request.headers().get(header::CONTENT_LENGTH);
        let announced = announced.and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        if announced.is_some_and(|length| length > MAX) {
            return Err(too_large(MAX));
        }
        let bytes = Bytes::from_request(request, state)
            .await
            .map_err(|rejection| {
                let status = rejection.status();
                if status == StatusCode::PAYLOAD_TOO_LARGE {
                    return too_large(MAX);
                }
                let error = ApiError::bad_request(rejection.body_text(), "send a complete body");
                ErrorResponse { status, error }
            })?;
        match axum::Json::<T>::from_bytes(&bytes) {
            Ok(axum::Json(value)) => Ok(Self(value)),
            Err(rejection) => Err(not_json(&rejection).into()),
        }
    }
}

fn too_large(most: usize) -> ErrorResponse {
    let message = format!("the request is larger than {most} bytes");
    let error = ApiError::bad_request(message, "split it into smaller requests");
    ErrorResponse {
        status: StatusCode::PAYLOAD_TOO_LARGE,
        error,
    }
}

fn not_json(rejection: &JsonRejection) -> ApiError {
    ApiError::bad_request(
        rejection.body_text(),
        "send the JSON object that this path expects",
    )
}

#[cfg(test)]
mod tests;
