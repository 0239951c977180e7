//! Draws the cluster and the events of a history from its number.

use std::fmt;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng as _};

use super::events::{Event, KINDS, Kind};
use super::seam_events::{OF_API, OF_GATEWAY, SEAMS};
use crate::case::Case;
use crate::underlay::{Shape, UNDERLAYS};
use crate::values::{Carrier, HANDOVERS, HOSTS, PATHS, Path, SETTINGS, Settings};

const HISTORIES_PER_SEED: u64 = 6;
/// Durations of events in milliseconds. The longest outlasts a link.
const SPANS: [u64; 7] = [500, 2000, 2000, 5000, 5000, 8000, 12_000];
const MAX_START_GAP: Duration = Duration::from_secs(4);

pub(super) struct Plan {
    pub(super) case: Case,
    pub(super) events: Vec<Event>,
    /// Whether the routers are those of Kubernetes.
    pub(super) has_api: bool,
    /// Whether the third node is an egress gateway.
    pub(super) has_gateway: bool,
}

/// The histories that a seed selects.
pub(crate) fn numbers(seed: u64) -> impl Iterator<Item = u64> {
    let first = seed.wrapping_mul(HISTORIES_PER_SEED);
    (0..HISTORIES_PER_SEED).map(move |index| first.wrapping_add(index))
}

impl Plan {
    pub(super) fn draw(number: u64) -> Self {
        let random = &mut ChaCha8Rng::seed_from_u64(number);
        let settings = pick(random, SETTINGS);
        Self::with(random, settings, KINDS.iter().collect())
    }

    /// A history that looks for leaks. It also draws from [`SEAMS`], and may have an API server
    /// or a gateway.
    pub(super) fn draw_seams(number: u64) -> Self {
        let random = &mut ChaCha8Rng::seed_from_u64(number);
        let settings = pick(random, SETTINGS.iter().filter(|one| one.guarded));
        let [has_api, has_gateway] = [(); 2].map(|()| pick(random, [false, true]));
        let of_api = OF_API.iter().filter(|_| has_api);
        let of_gateway = OF_GATEWAY.iter().filter(|_| has_gateway);
        let kinds = KINDS.iter().chain(SEAMS).chain(of_api).chain(of_gateway);
        Self {
            has_api,
            has_gateway,
            ..Self::with(random, settings, kinds.collect())
        }
    }

    fn with(
        random: &mut ChaCha8Rng,
        settings: &'static Settings,
        mut kinds: Vec<&'static Kind>,
    ) -> Self {
        let is_possible = |path: &&Path| settings.password || path.carrier != Carrier::Encrypted;
        let paths = PATHS.iter().filter(is_possible);
        let underlays = UNDERLAYS
            .iter()
            .filter(|one| ["flat", "gateway", "nat"].contains(&one.name));
        let case = Case {
            path: pick(random, paths.clone()),
            settings,
            host: &HOSTS[0],
            underlay: pick(random, underlays),
            // It gives each router a supervisor.
            event: &HANDOVERS[0],
        };
        let has_nat = case.underlay.shape == Shape::Nat;
        kinds.retain(|kind| has_nat || !kind.name.starts_with("nat_"));
        let kinds = kinds.into_iter();
        let kinds = kinds.flat_map(|kind| std::iter::repeat_n(kind, kind.weight));
        // No setting turns a relay on or off.
        let paths = paths.filter(|path| path.network == case.path.network);
        let (mut events, mut start) = (Vec::new(), Duration::ZERO);
        for index in 0..pick(random, 5..=10) {
            let kind = pick(random, kinds.clone());
            let span = Duration::from_millis(if kind.lasts { pick(random, SPANS) } else { 0 });
            events.push(Event {
                index,
                kind,
                start,
                span,
                node: *pick(random, kind.nodes),
                path: pick(random, paths.clone()),
                variant: pick(random, [false, true]),
            });
            // The next event starts before this one ends.
            start += span.min(MAX_START_GAP) * pick(random, 0..10) / 10;
        }
        Self {
            case,
            events,
            has_api: false,
            has_gateway: false,
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            case,
            has_api,
            has_gateway,
            ..
        } = self;
        write!(f, "{case} api={has_api} gateway={has_gateway}")
    }
}

fn pick<T>(random: &mut ChaCha8Rng, values: impl IntoIterator<Item = T>) -> T {
    let mut values: Vec<_> = values.into_iter().collect();
    values.swap_remove(random.next_u32() as usize % values.len())
}
