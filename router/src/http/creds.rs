//! Checks which user is at the other end of the API socket.
//!
//! The socket's mode already keeps other users out. The peer's credentials (`SO_PEERCRED`,
//! `unix(7)`) are checked too, because modes get changed and directories get mounted.

use axum::extract::ConnectInfo;
use axum::extract::Request;
use axum::extract::connect_info::Connected;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::serve::IncomingStream;
use control::ApiError;
use hostnet::errors::ResultExt as _;
use tokio::net::UnixListener;

use super::bounded::Bounded;
use super::json::ErrorResponse;

/// The peer's user ID, if the kernel provides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerUid(pub Option<u32>);

impl Connected<IncomingStream<'_, Bounded<UnixListener>>> for PeerUid {
    fn connect_info(stream: IncomingStream<'_, Bounded<UnixListener>>) -> Self {
        Self(
            stream
                .io()
                .get_ref()
                .peer_cred()
                .or_warn("cannot identify the API's client")
                .map(|credentials| credentials.uid()),
        )
    }
}

/// Whether a user may use the API: root, or the user that runs the router.
pub fn allowed(peer: PeerUid, own_uid: u32) -> bool {
    peer.0.is_some_and(|uid| uid == 0 || uid == own_uid)
}

/// Refuses all other users.
pub(super) async fn check(
    own_uid: u32,
    ConnectInfo(peer): ConnectInfo<PeerUid>,
    request: Request,
    next: Next,
) -> Response {
    if allowed(peer, own_uid) {
        return next.run(request).await;
    }
    let who = peer
        .0
        .map_or_else(|| "an unknown user".to_owned(), |uid| format!("user {uid}"));
    tracing::warn!(peer = who, "API request refused");
    let error = ApiError::bad_request(
        format!("{who} may not use the router's API"),
        format!("run the command as root or as user {own_uid}, which runs the router"),
    );
    ErrorResponse {
        status: StatusCode::FORBIDDEN,
        error,
    }
    .into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_and_the_routers_user_are_allowed() {
        assert!(allowed(PeerUid(Some(0)), 1000));
        assert!(allowed(PeerUid(Some(1000)), 1000));
        assert!(!allowed(PeerUid(Some(1001)), 1000));
        assert!(!allowed(PeerUid(None), 0));
    }
}
