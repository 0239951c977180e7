//! Gives one answer of the router to all pages that ask within some seconds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use control::{ApiError, Client, ClientError, ErrorCode};
use tokio::sync::Mutex;

/// An answer that is kept for a while. Who asks while the router is being asked waits for it.
#[derive(Debug)]
pub(super) struct Cached<T>(Mutex<Option<Kept<T>>>);

/// An answer, and when to ask for the next one.
#[derive(Debug)]
pub(super) struct Kept<T> {
    answer: Result<Arc<T>, ApiError>,
    pub(super) until: Instant,
}

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Send + Sync + 'static> Cached<T> {
    /// The kept answer, or a new one. `period` says how long to keep it; an error is kept for the
    /// shortest period.
    pub(super) async fn get(
        &self,
        client: &Client,
        period: fn(&T) -> Duration,
        ask: impl FnOnce(&Client) -> Result<T, ClientError> + Send + 'static,
    ) -> Result<(Arc<T>, Instant), ApiError> {
        let mut slot = self.0.lock().await;
        let kept = match slot.take().filter(|kept| Instant::now() < kept.until) {
            Some(kept) => kept,
            None => {
                let answer = in_background(client, ask).await.map(Arc::new);
                let period = answer.as_deref().map_or(SHORTEST, period);
                Kept {
                    answer,
                    until: Instant::now() + period,
                }
            }
        };
        let Kept { answer, until } = slot.insert(kept);
        answer.clone().map(|answer| (answer, *until))
    }
}

/// The period of a small cluster.
pub(super) const SHORTEST: Duration = Duration::from_secs(2);

/// Asks the router on a new connection, on a thread that may block.
pub(super) async fn in_background<T: Send + 'static>(
    client: &Client,
    ask: impl FnOnce(&Client) -> Result<T, ClientError> + Send + 'static,
) -> Result<T, ApiError> {
    let client = client.clone();
    let answer = tokio::task::spawn_blocking(move || ask(&client)).await;
    let answer =
        answer.map_err(|error| ApiError::new(ErrorCode::Internal, error.to_string(), ""))?;
    answer.map_err(|error| match error {
        ClientError::Api(error) => error,
        ClientError::Connect { .. } | ClientError::Closed { .. } => {
            ApiError::new(ErrorCode::NotReady, error.to_string(), "")
        }
        ClientError::Deadline { .. } => ApiError::new(ErrorCode::Deadline, error.to_string(), ""),
        ClientError::Protocol { .. } => ApiError::new(ErrorCode::Internal, error.to_string(), ""),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[tokio::test]
    async fn pages_share_an_answer_until_it_is_old() {
        static ASKED: AtomicUsize = AtomicUsize::new(0);
        let shared = Cached::default();
        let client = Client::new("/nonexistent", SHORTEST);
        let ask = |_: &Client| Ok(ASKED.fetch_add(1, Relaxed));
        let long = |_: &usize| Duration::from_secs(60);
        let at_once = |_: &usize| Duration::ZERO;
        let both = tokio::join!(
            shared.get(&client, long, ask),
            shared.get(&client, long, ask)
        );
        assert_eq!((*both.0.unwrap().0, *both.1.unwrap().0), (0, 0));

        let other = Cached::default();
        assert_eq!(*other.get(&client, at_once, ask).await.unwrap().0, 1);
        assert_eq!(*other.get(&client, at_once, ask).await.unwrap().0, 2);
    }
}
