//! Waits for a router that is being replaced. Calls can be repeated with the next one.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use control::{ApiError, Client, ClientError};

/// Time limit for replacing a router. Kubelet needs this long to delete its pod and create another.
pub(crate) const RESTART: Duration = Duration::from_secs(10);
/// Interval between attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// Repeats a call while its error comes with `true`, which means that the router may be starting.
pub(crate) fn retry<T, E>(ask: impl Fn() -> Result<T, (E, bool)>) -> Result<T, E> {
    let end = Instant::now() + RESTART;
    loop {
        match ask() {
            Err((_, true)) if Instant::now() < end => sleep(PAUSE),
            result => return result.map_err(|(error, _)| error),
        }
    }
}

/// Whether a call failed because the router is about to restart, or is down and has left its lock
/// file.
pub(crate) fn is_restarting(router: &Client, error: &ClientError) -> bool {
    let mut lock = router.socket().as_os_str().to_owned();
    lock.push(".lock");
    match error {
        ClientError::Api(error) => *error == ApiError::restarting(),
        ClientError::Connect { .. } => Path::new(&lock).exists(),
        _ => false,
    }
}
