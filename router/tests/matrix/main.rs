//! One test for all paths, settings, hosts and events (docs/testing.md). In every case the same
//! packets arrive, with the same addresses, as on the userspace path of a clean host.

mod case;
mod cluster;
#[path = "../common/datagrams.rs"]
mod datagrams;
#[path = "../common/dns.rs"]
mod dns;
mod flow;
mod probe;
mod sample;
mod traffic;
mod values;

use std::env;
use std::process::ExitCode;
use std::thread::available_parallelism;

use anyhow::Context as _;
use libtest_mimic::{Arguments, Failed, Trial};

use case::Case;
use values::{Carrier, HANDOVERS, HOSTS, OLD_PEER, PATHS, SETTINGS, UPDATE, UPDATED};

/// Cases that run at once for each CPU. A case waits most of the time.
const PER_CPU: usize = 3;
const MOST_AT_ONCE: usize = 12;

fn main() -> anyhow::Result<ExitCode> {
    let mut arguments = Arguments::from_args();
    let threads = (available_parallelism()?.get() * PER_CPU).min(MOST_AT_ONCE);
    arguments.test_threads.get_or_insert(threads);

    let mut trials: Vec<_> = cases(&arguments)?.into_iter().map(trial).collect();
    trials.extend([
        Trial::test("sample_covers_every_pair", || {
            sample::covers_every_pair(&Case::SIZES);
            Ok(())
        }),
        Trial::test("lost_traffic_is_noticed", || {
            case::lost_traffic_is_noticed().map_err(failed)
        }),
    ]);
    Ok(libtest_mimic::run(&arguments, trials).exit_code())
}

/// The case that the filter names in full, or else the updates, the handovers and the seed's sample.
fn cases(arguments: &Arguments) -> anyhow::Result<Vec<Case>> {
    let all = sample::all(&Case::SIZES);
    let is_named = |case: &Case| arguments.filter == Some(case.to_string());
    if let Some(case) = all.iter().map(|row| Case::of(row)).find(is_named) {
        return Ok(vec![case]);
    }
    let rows = match env::var("WEFT_MATRIX_SEED").as_deref().unwrap_or("1") {
        "all" => all,
        seed => {
            let invalid = || format!("invalid WEFT_MATRIX_SEED {seed}: must be a number or all");
            sample::pairwise(&Case::SIZES, seed.parse().with_context(invalid)?)
        }
    };
    let updates = UPDATED.iter().map(|path| Case {
        path,
        settings: &SETTINGS[SETTINGS.len() - 1],
        host: &HOSTS[0],
        event: &UPDATE,
    });
    let sample = rows.iter().map(|row| Case::of(row));
    let pairs = HANDOVERS
        .iter()
        .flat_map(|event| PATHS.iter().map(move |path| (event, path)));
    let is_encrypted = |path: &&values::Path| path.carrier == Carrier::Encrypted;
    let encrypted = PATHS.iter().filter(is_encrypted);
    let pairs = pairs.chain(encrypted.map(|path| (&OLD_PEER, path)));
    let handovers = pairs
        .zip(HOSTS.iter().cycle())
        .map(|((event, path), host)| Case {
            path,
            // A password or a second address can cost frames on other paths (docs/links.md).
            settings: match path.carrier {
                Carrier::Router => &SETTINGS[0],
                Carrier::Encrypted => &SETTINGS[3],
                Carrier::Relay | Carrier::Vxlan | Carrier::Routes => &SETTINGS[1],
            },
            host,
            event,
        });
    Ok(updates.chain(handovers).chain(sample).collect())
}

fn trial(case: Case) -> Trial {
    Trial::test(case.to_string(), move || case.run().map_err(failed))
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn failed(error: anyhow::Error) -> Failed {
    format!("{error:#}").into()
}
