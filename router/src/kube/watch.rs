//! Repeats a watch that fails, and tells when it works again.
//!
//! kube resumes a watch without an event, and the server is silent while nothing changes. So the
//! only sign of recovery may be that an attempt does not fail.

use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use kube::runtime::utils::ResetTimerBackoff;
use kube::runtime::watcher::{self, Event, ExponentialBackoff};
use tokio::time::{sleep, timeout};

use super::REQUEST;
use super::api::{ApiFailure, watch_failure};

/// An attempt that has not failed within this time has an answer of the server.
const ATTEMPT: Duration = REQUEST.saturating_add(Duration::from_secs(1));
/// After this time without an error, pauses are short again. Longer than a pause and the next
/// attempt.
const RECOVERED: Duration = Duration::from_secs(30);

/// What happens to a watch.
#[derive(Debug)]
pub(crate) enum Watched<K> {
    /// A step of a list, or a change.
    Event(Event<K>),
    /// An attempt has failed, and is repeated.
    Failed(ApiFailure),
    /// The watch works again. Comes before the event that shows it, if there is one.
    Recovered,
}

/// Follows the stream of a watcher, with pauses after errors. `objects` names them in messages.
pub(crate) fn watched<K, S: Stream<Item = watcher::Result<Event<K>>>>(
    objects: String,
    events: S,
    limits: [Duration; 2],
) -> impl Stream<Item = Watched<K>> {
    let start = (Box::pin(events), pauses(limits), objects, None, false);
    let steps = stream::unfold(start, async |state| {
        let (mut events, mut pauses, objects, pause, was_failing) = state;
        if let Some(pause) = pause {
            sleep(pause).await;
        }
        let event = match was_failing {
            true => timeout(ATTEMPT, events.next()).await.ok(),
            false => Some(events.next().await),
        };
        let pause = match event {
            Some(Some(Err(_))) => pauses.next(),
            _ => None,
        };
        let (item, is_failing) = match event {
            None => (None, false),
            Some(event) => match event? {
                // The start of an attempt, which may still fail.
                Ok(Event::Init) => (Some(Watched::Event(Event::Init)), was_failing),
                Ok(event) => (Some(Watched::Event(event)), false),
                // The server has forgotten the version, as after its restart. A new list follows.
                Err(watcher::Error::WatchError(status)) if status.code == 410 => (None, false),
                Err(error) => (Some(Watched::Failed(watch_failure(&objects, &error))), true),
            },
        };
        let recovered = (was_failing && !is_failing).then_some(Watched::Recovered);
        let items = stream::iter(recovered.into_iter().chain(item));
        Some((items, (events, pauses, objects, pause, is_failing)))
    });
    steps.flatten()
}

/// Pauses from `first` to `longest`. Up to the same time is added at random, so that the nodes of a
/// large cluster do not all connect at once.
fn pauses([first, longest]: [Duration; 2]) -> ResetTimerBackoff<ExponentialBackoff> {
    let pauses = backon::ExponentialBuilder::default()
        .with_min_delay(first)
        .with_max_delay(longest)
        .with_factor(2.0)
        .with_jitter()
        .without_max_times();
    ResetTimerBackoff::new(pauses.into(), RECOVERED)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::BTreeSet;

    use kube::core::Status;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;
    use tokio::time::Instant;

    use super::*;

    const PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(5)];

    fn status(code: u16) -> Box<Status> {
        Status::failure("injected", "Test").with_code(code).boxed()
    }

    fn refused(code: u16) -> watcher::Result<Event<()>> {
        Err(watcher::Error::WatchStartFailed(kube::Error::Api(status(
            code,
        ))))
    }

    /// What a watcher with these events reports within an hour, and when. Each error takes `delay`.
    fn reports(
        events: Vec<watcher::Result<Event<()>>>,
        delay: Duration,
    ) -> Vec<(Watched<()>, Duration)> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let events = stream::iter(events).then(async |event| {
                if event.is_err() {
                    sleep(delay).await;
                }
                event
            });
            let start = Instant::now();
            watched("nodes".to_owned(), events.chain(stream::pending()), PAUSES)
                .map(|item| (item, start.elapsed()))
                .take_until(sleep(Duration::from_secs(3600)))
                .collect()
                .await
        })
    }

    proptest! {
        /// Whatever follows the failures, they end once, and not before the last one.
        #[test]
        fn failures_end_when_the_watch_works(
            failures in vec((select(&[401, 403, 429, 500, 504][..]), any::<bool>()), 1..8),
            delay in 0..=REQUEST.as_secs(),
            end in 0..4,
        ) {
            let mut events = Vec::new();
            for &(code, is_list) in &failures {
                events.extend(is_list.then_some(Ok(Event::Init)));
                events.push(refused(code));
            }
            events.extend(match end {
                0 => vec![],
                1 => vec![Ok(Event::Apply(()))],
                2 => vec![Ok(Event::Init), Ok(Event::InitDone)],
                _ => vec![Err(watcher::Error::WatchError(status(410)))],
            });
            let mut reports = reports(events, Duration::from_secs(delay));
            reports.retain(|(item, _)| !matches!(item, Watched::Event(_)));
            let (last, recovered) = reports.pop().unwrap();
            prop_assert!(matches!(last, Watched::Recovered), "{:?}", last);
            prop_assert!(reports.iter().all(|(item, _)| matches!(item, Watched::Failed(_))));
            prop_assert_eq!(reports.len(), failures.len());
            let (_, failed) = reports.pop().unwrap();
            prop_assert!(recovered <= failed + Duration::from_secs(22));
        }
    }

    #[test]
    fn too_old_version_is_no_failure() {
        let gone = Err(watcher::Error::WatchError(status(410)));
        let reports = reports(vec![gone, Ok(Event::Init)], Duration::ZERO);
        // With a pause, or all nodes would list at once.
        assert_matches!(reports[..], [(Watched::Event(Event::Init), at)] if at >= PAUSES[0], "{reports:?}");
    }

    #[test]
    fn pauses_are_limited_and_random() {
        let nodes: Vec<Vec<_>> = (0..20).map(|_| pauses(PAUSES).take(20).collect()).collect();
        let all: BTreeSet<_> = nodes.iter().flatten().collect();
        assert!(all.iter().all(|pause| **pause <= Duration::from_secs(10)));
        let last: BTreeSet<_> = nodes.iter().filter_map(|pauses| pauses.last()).collect();
        assert!(last.len() > 10, "{last:?}");
    }

    #[test]
    fn pauses_grow_despite_init_events() {
        let attempts = (0..10).flat_map(|_| [Ok(Event::Init), refused(500)]);
        let reports = reports(attempts.collect(), Duration::ZERO);
        assert!(reports[18].1 >= reports[17].1 + PAUSES[1], "{reports:?}");
    }
}
