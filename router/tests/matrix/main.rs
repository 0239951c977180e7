//! One test for all paths, settings, hosts, underlays and events (README.md). In every case
//! the same packets arrive, with the same addresses, as on the userspace path of a clean host.

#[path = "../../src/kubernetes/tests/apiserver.rs"]
mod apiserver;
mod case;
mod cluster;
#[path = "../common/datagrams.rs"]
mod datagrams;
#[path = "../common/dns.rs"]
mod dns;
mod dns_policy;
mod egress;
mod flow;
mod history;
mod line;
mod probe;
mod removal;
mod sample;
mod sizes;
#[path = "../common/successor.rs"]
mod successor;
mod traffic;
mod underlay;
mod values;
#[path = "../common/zone.rs"]
mod zone;

use std::collections::BTreeSet;
use std::panic::{UnwindSafe, catch_unwind};
use std::path::Path;
use std::process::ExitCode;
use std::thread::available_parallelism;
use std::{env, fs};

use anyhow::{Context as _, ensure};
use libtest_mimic::{Arguments, Trial};

use case::Case;
use underlay::{Shape, UNDERLAYS};
use values::{
    Carrier, HANDOVERS, HOSTS, LONE_RELOAD, OLD_PEER, PATHS, SETTINGS, SURGE, UPDATE, UPDATED,
};

/// Cases that run at once for each CPU. A case waits most of the time.
const PER_CPU: usize = 3;
const MOST_AT_ONCE: usize = 12;

/// Each value once, and the slowest cases first. The routers hand over on the path `encrypted`, where
/// they carry all frames.
const SHORT_FORM: &[&str] = &[
    "direct::host::rp_filter::distant::none",
    "kernel::manifest::only_ports::slow::pause",
    "shortcut_encrypted::dual_manifest::ufw::lossy::flush",
    "shortcut::manifest::clean::vpn::outage",
    "userspace::dual::firewalld::nat::restart",
    "encrypted::manifest::clean::nat::lone_reload",
    "kernel::host::masquerade::gateway::kill",
    "kernel::dual_manifest::docker::flat::encryption",
    "shortcut_direct::dual_manifest::docker::flat::conntrack",
    "relayed::dual::clean::flat::starve",
    "encrypted::dual_manifest::firewalld::flat::reload",
    "encrypted::dual_manifest::ufw::flat::crash",
];

fn main() -> anyhow::Result<ExitCode> {
    let mut arguments = Arguments::from_args();
    let threads = (available_parallelism()?.get() * PER_CPU).min(MOST_AT_ONCE);
    arguments.test_threads.get_or_insert(threads);

    let mut trials = Vec::new();
    for case in cases(&arguments)? {
        trials.push(trial(case.to_string(), move || case.run()));
    }
    for case in removal::cases(seed() == "short") {
        trials.push(trial(format!("removal::{case}"), move || {
            removal::run(case)
        }));
    }
    for case in dns_policy::cases(seed() == "short") {
        trials.push(trial(format!("dns_policy::{case}"), move || {
            dns_policy::run(case)
        }));
    }
    for case in egress::cases(seed() == "short") {
        trials.push(trial(format!("egress::{case}"), move || egress::run(case)));
    }
    let kinds: [(_, fn(_) -> _); 2] =
        [("history", history::run), ("leaks", history::run_for_leaks)];
    for (kind, run) in kinds {
        for number in histories(kind, &mut arguments) {
            trials.push(trial(format!("{kind}::{number}"), move || run(number)));
        }
    }
    trials.extend([
        Trial::test("sample_covers_every_pair", || {
            sample::covers_every_pair(&Case::SIZES);
            Ok(())
        }),
        Trial::test("short_form_covers_every_value", || {
            short_form_covers_every_value();
            Ok(())
        }),
        Trial::test("line_delays_and_loses", || {
            line::delays_and_loses();
            Ok(())
        }),
        Trial::test("ipv6_device_needs_a_source", || {
            Ok(history::ipv6_device_needs_a_source()?)
        }),
        trial("lost_traffic_is_noticed", case::lost_traffic_is_noticed),
        trial("sabotage_is_noticed", history::sabotage_is_noticed),
    ]);
    ensure!(
        trials.iter().any(|trial| !arguments.is_filtered_out(trial)),
        "no case matches {:?}: --list shows the cases, and WEFT_MATRIX_SEED=all adds the others",
        arguments.filter.unwrap_or_default()
    );
    Ok(libtest_mimic::run(&arguments, trials).exit_code())
}

/// The case that the filter names in full, or else those that the seed selects.
fn cases(arguments: &Arguments) -> anyhow::Result<Vec<Case>> {
    if let Some(case) = arguments.filter.as_deref().and_then(Case::named) {
        return Ok(vec![case]);
    }
    let rows = match seed().as_str() {
        "all" => sample::all(&Case::SIZES),
        "short" => return Ok(short_form()),
        seed => {
            let invalid =
                || format!("invalid WEFT_MATRIX_SEED {seed}: must be a number, short or all");
            sample::pairwise(&Case::SIZES, seed.parse().with_context(invalid)?)
        }
    };
    let sample = rows.iter().map(|row| Case::of(row));
    Ok(updates_and_handovers().chain(sample).collect())
}

/// The histories that the filter names, as in `leaks::7` or `leaks::0..300`, or else those of a numeric
/// seed.
fn histories(kind: &str, arguments: &mut Arguments) -> Vec<u64> {
    let prefix = format!("{kind}::");
    let filter = arguments.filter.as_deref().unwrap_or_default();
    let numbers = filter.strip_prefix(&prefix).unwrap_or_default().split("..");
    match Vec::from_iter(numbers.map(str::parse::<u64>))[..] {
        [Ok(number)] => vec![number],
        [Ok(first), Ok(end)] => {
            arguments.filter = Some(prefix);
            (first..end).collect()
        }
        _ => seed()
            .parse()
            .into_iter()
            .flat_map(history::numbers)
            .collect(),
    }
}

fn seed() -> String {
    env::var("WEFT_MATRIX_SEED").unwrap_or_else(|_| "1".to_owned())
}

fn short_form() -> Vec<Case> {
    let named = |name: &&str| Case::named(name).expect("the values exist");
    SHORT_FORM.iter().map(named).collect()
}

fn short_form_covers_every_value() {
    let cases = short_form();
    assert!(cases.len() <= 16, "{} cases", cases.len());
    let names = |of: fn(&Case) -> &'static str| cases.iter().map(of).collect::<BTreeSet<_>>();
    let paths = PATHS.iter().map(|path| path.name);
    assert_eq!(names(|case| case.path.name), paths.collect());
    let settings = SETTINGS.iter().map(|settings| settings.name);
    assert_eq!(names(|case| case.settings.name), settings.collect());
    let hosts = HOSTS.iter().map(|host| host.name);
    assert_eq!(names(|case| case.host.name), hosts.collect());
    let underlays = UNDERLAYS.iter().map(|underlay| underlay.name);
    assert_eq!(names(|case| case.underlay.name), underlays.collect());
    let events = values::all_events().map(|event| event.name);
    // A surge's trial takes 12 s, and the build of the last release takes minutes.
    let long = [SURGE.name, UPDATE.name, OLD_PEER.name, "last_release"];
    let events = events.filter(|name| !long.contains(name));
    assert_eq!(names(|case| case.event.name), events.collect());
    for case in cases {
        assert_eq!(
            case.carrier(case.begins_encrypted()),
            case.path.carrier,
            "{case} falls back"
        );
    }
}

fn updates_and_handovers() -> impl Iterator<Item = Case> {
    let updates = UPDATED.iter().map(|path| Case {
        path,
        settings: &SETTINGS[SETTINGS.len() - 1],
        host: &HOSTS[0],
        underlay: &UNDERLAYS[0],
        event: &UPDATE,
    });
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
            underlay: &UNDERLAYS[0],
            event,
        });
    let reloads = UNDERLAYS[1..].iter().map(|underlay| Case {
        path: &PATHS[2],
        settings: &SETTINGS[1],
        host: &HOSTS[0],
        underlay,
        event: match underlay.shape {
            Shape::Nat => &LONE_RELOAD,
            _ => &HANDOVERS[0],
        },
    });
    let surges = UNDERLAYS.iter().map(|underlay| Case {
        path: &PATHS[2],
        settings: &SETTINGS[1],
        host: &HOSTS[0],
        underlay,
        event: &SURGE,
    });
    updates.chain(handovers).chain(reloads).chain(surges)
}

/// A trial that saves its failure at once. The runner prints failures only if all trials end.
fn trial(
    name: impl Into<String>,
    run: impl FnOnce() -> anyhow::Result<()> + Send + UnwindSafe + 'static,
) -> Trial {
    let name = name.into();
    let file = format!("{}.log", name.replace("::", "-"));
    Trial::test(name, move || {
        let mut output = match catch_unwind(run) {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => format!("{error:#}\n"),
            Err(panic) => {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
                format!("panicked: {}\n", text.unwrap_or_default())
            }
        };
        if let Some(dir) = env::var_os("WEFT_MATRIX_FAILURES") {
            let path = Path::new(&dir).join(file);
            if let Err(error) = fs::create_dir_all(&dir).and_then(|()| fs::write(&path, &output)) {
                output += &format!("cannot write {}: {error}\n", path.display());
            }
        }
        Err(output.into())
    })
}
