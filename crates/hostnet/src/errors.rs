//! Errors that a caller neither handles nor returns: each is logged, or has a reason why not.
//!
//! Clippy refuses `let _ = result` and `result.ok();` in shipped code.

use std::collections::BTreeMap;
use std::error::Error;
use std::iter::successors;
use std::panic::Location;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// One line of code logs at most once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Has at most one entry for each call of [`ResultExt::or_warn`] in the source.
static CALL_SITES: Mutex<BTreeMap<&Location<'_>, RateLimit>> = Mutex::new(BTreeMap::new());

/// See the module.
pub trait ResultExt<T, E> {
    /// Like [`Result::ok`], but logs an error with its causes, at most once a minute for each caller.
    #[track_caller]
    fn or_warn(self, event: &'static str) -> Option<T>
    where
        E: Into<Box<dyn Error>>;

    /// Discards the result. `reason` tells the reader why an error needs no action.
    fn ignore(self, reason: &'static str);
}

impl<T, E> ResultExt<T, E> for Result<T, E> {
    fn or_warn(self, event: &'static str) -> Option<T>
    where
        E: Into<Box<dyn Error>>,
    {
        let site = Location::caller();
        self.map_err(|error| warn(site, event, &*error.into())).ok()
    }

    fn ignore(self, _reason: &'static str) {}
}

#[cold]
fn warn(site: &'static Location<'_>, event: &str, error: &(dyn Error + 'static)) {
    let mut sites = CALL_SITES.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(suppressed) = sites.entry(site).or_default().admit(Instant::now()) else {
        return;
    };
    drop(sites);
    let causes = successors(Some(error), |&error| error.source());
    let error = Vec::from_iter(causes.map(ToString::to_string)).join(": ");
    let suppressed = (suppressed > 0).then_some(suppressed);
    tracing::warn!(error, suppressed, "{event}");
}

#[derive(Default)]
struct RateLimit {
    logged: Option<Instant>,
    suppressed: u64,
}

impl RateLimit {
    /// If an event is logged now: the number of those suppressed since the last one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.logged.is_some_and(|at| now < at + LOG_INTERVAL) {
            self.suppressed += 1;
            return None;
        }
        self.logged = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_error_is_logged_each_minute_with_its_count() {
        let (mut limit, start) = (RateLimit::default(), Instant::now());
        let logged = (0..150).filter_map(|secs| limit.admit(start + Duration::from_secs(secs)));
        assert_eq!(Vec::from_iter(logged), [0, 59, 59]);
    }
}
