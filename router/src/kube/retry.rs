//! Obeys the `Retry-After` of an overloaded API server.
//!
//! kube's own layer forgets the pause when a request reaches its time limit, and the caller would
//! ask again too early.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::header::RETRY_AFTER;
use hyper::{Request, Response, StatusCode};
use kube::client::Body;
use tokio::time::{Instant, sleep_until};
use tower::BoxError;

use super::REQUEST;
use crate::shared::Shared;

/// Longest pause, in seconds. The API server asks for at most about half of it.
const MAX_PAUSE_SECS: u64 = 60;

/// The end of the pause for each path. One resource may be refused while the others work.
#[derive(Debug, Clone, Default)]
pub(super) struct Pauses(Shared<BTreeMap<String, Instant>>);

impl Pauses {
    /// Sends a request, and again after each pause. Fails if a pause leaves too little of
    /// [`REQUEST`] for the answer.
    pub(super) async fn send<B, E: Into<BoxError>, F: Future<Output = Result<Response<B>, E>>>(
        self,
        request: Request<Body>,
        send: impl Fn(Request<Body>) -> F,
    ) -> Result<Response<B>, BoxError> {
        let latest = Instant::now() + REQUEST / 2;
        let (head, body) = request.into_parts();
        let (path, body) = (head.uri.path(), body.collect_bytes().await?);
        loop {
            let end = self.0.lock().get(path).copied();
            match end {
                Some(end) if end > latest => {
                    return Err("the API server is overloaded, and asks to try again later".into());
                }
                Some(end) => sleep_until(end).await,
                None => {}
            }
            let sent = send(Request::from_parts(head.clone(), body.clone().into()));
            let answer = sent.await.map_err(Into::into)?;
            let Some(pause) = pause(&answer) else {
                return Ok(answer);
            };
            let (now, mut all) = (Instant::now(), self.0.lock());
            all.retain(|_, end| *end > now);
            all.insert(path.to_owned(), now + pause);
        }
    }
}

/// Like client-go, this reads only seconds.
fn pause<B>(answer: &Response<B>) -> Option<Duration> {
    let status = answer.status();
    let seconds: u64 = answer
        .headers()
        .get(RETRY_AFTER)?
        .to_str()
        .ok()?
        .parse()
        .ok()?;
    (status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error())
        .then(|| Duration::from_secs(seconds.clamp(1, MAX_PAUSE_SECS)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn no_request_comes_before_the_pause_ends() {
        for (status, seconds) in [429, 503, 504]
            .into_iter()
            .cycle()
            .zip((0..40).chain([u64::MAX]))
        {
            let (pauses, times) = (Pauses::default(), &Shared::new(Vec::new()));
            let server = |request: Request<Body>| async move {
                let mut answer = Response::builder();
                if request.uri() == "/busy" {
                    times.lock().push(Instant::now());
                    if times.lock().len() < 3 {
                        answer = answer.status(status).header(RETRY_AFTER, seconds);
                    }
                }
                answer.body(request.into_body().collect_bytes().await.unwrap())
            };
            let post = |path| {
                let request = Request::post(path).body(b"data".to_vec().into());
                pauses.clone().send(request.unwrap(), server)
            };
            let answer = loop {
                if let Ok(answer) = post("/busy").await {
                    break answer;
                }
                assert!(seconds > 2, "the caller does not notice short pauses");
                post("/other").await.unwrap();
                tokio::time::sleep(Duration::from_secs(1)).await;
            };
            assert_eq!(
                (answer.status(), &answer.body()[..]),
                (StatusCode::OK, &b"data"[..])
            );
            let times = times.lock();
            let gaps = [1, 2].map(|n| (times[n] - times[n - 1]).as_secs());
            assert_eq!(gaps, [seconds.clamp(1, MAX_PAUSE_SECS); 2]);
        }
    }
}
