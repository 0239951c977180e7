//! `weft run`: runs the router in the foreground until a signal stops it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use hostnet::errors::ResultExt as _;
use zeroize::Zeroizing;

use super::{EXIT_USAGE, print_error};
use crate::daemon::{self, Failure, Stop};
use crate::password::host::{self, HostPassword};
use crate::password::{self, PasswordError, Passwords};
use crate::policies::{files, published};
use crate::settings::{self, Options, Settings};
use crate::supervisor::{CRASHED, LastError, Origin, RESTARTS, Role, supervise};

/// The start of `--help`.
pub(super) const INTRODUCTION: &str = "\
Example, on the second of two hosts:
  weft run --peer 192.0.2.1 --password-file /etc/weft/password

Most networks need only these settings:
  --peer HOST           another node; the rest of the cluster is learned from it
  --password-file FILE  the same password on all nodes; encrypts the pods' traffic
  --range CIDR          the pods' addresses, if 10.32.0.0/12 is in use
  --name NAME           this node's name, if its host name is not unique

weft init and weft join write the settings and start the router for you.";

/// Flags of `weft run`. Those of [`Options`] can also be set in the environment and the
/// configuration file.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Configuration file in TOML; its keys are the flags below with _ instead of -
    /// [default: /etc/weft/weft.toml, or NAME.toml there with --network, if it exists]
    #[arg(long, env = "WEFT_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,

    /// Check the settings, the service's variables and the policies; print the settings as a
    /// configuration file, and exit
    #[arg(long)]
    check: bool,

    /// Take over from a router that uses the same state directory, without losing packets
    #[arg(long, overrides_with = "replace")]
    replace: bool,

    /// Exit at the end of standard input, which comes when the parent process dies
    #[arg(long, hide = true)]
    exit_with_stdin: bool,

    #[command(flatten)]
    options: Options,
}

pub(super) fn run(mut args: Args) -> ExitCode {
    // Before anything else can read it, start a thread or print the environment.
    let mut password = match hostnet::environment::take(password::VARIABLE) {
        Ok(password) => password,
        Err(error) => {
            print_error(format_args!("cannot take {}: {error}", password::VARIABLE));
            return ExitCode::FAILURE;
        }
    };
    let origin = match Origin::of_reload() {
        Ok(origin) => origin,
        Err(error) => {
            print_error(format_args!("{error:#}"));
            return ExitCode::FAILURE;
        }
    };
    let host_name = nix::unistd::gethostname().unwrap_or_default();
    let host_name = host_name.to_string_lossy();
    let network = settings::network_of(&args.options);
    let has_host_files = |config: &Option<PathBuf>| {
        let config = config.as_ref().filter(|path| !path.is_empty());
        config.is_none_or(|path| *path == network.file())
    };
    // The service gets these from systemd. A supervisor checks for a reload, which reads none.
    let mut of_service = BTreeMap::new();
    if args.check && !args.replace && has_host_files(&args.config) {
        of_service = settings::unit_variables(&network);
        args.options = args.options.or(Options::of_variables(&of_service));
        args.config = args
            .config
            .or(of_service.get("WEFT_CONFIG").map(PathBuf::from));
        password = password.or(of_service.get(password::VARIABLE).map(OsString::from));
    }
    let has_host_files = has_host_files(&args.config);
    let environment = (!of_service.is_empty()).then(|| settings::environment_file(&network));
    let (before, failure) = origin.failed_reload().unzip();
    let config = before.or(args.config);
    let config = config.filter(|path| !path.is_empty());
    let load = match args.check {
        true => settings::load,
        false => settings::load_or_last,
    };
    let mut node = settings::kubernetes_node(&args.options, &host_name).map(str::to_owned);
    let loaded = load(args.options.clone(), config.as_deref(), &host_name).or_else(|error| {
        // The file has changed since the reload's check.
        let before = origin.settings_before();
        match before.map(|file| load(args.options, Some(&file), &host_name)) {
            Some(Ok(mut settings)) => {
                settings.refused = Some(error.to_string());
                Ok(settings)
            }
            Some(Err(_)) | None => Err(error),
        }
    });
    let mut settings = match loaded {
        Ok(settings) => settings,
        Err(error) => {
            if let Some(node) = node.filter(|_| !args.check) {
                daemon::report_failed_start(&node, &error.to_string());
            }
            print_error(error);
            if let Some(file) = environment {
                print_error(format_args!(
                    "the variables include those in {}",
                    file.display()
                ));
            }
            return ExitCode::from(EXIT_USAGE);
        }
    };
    settings.has_host_files = has_host_files;
    // The file may name the network.
    node.take_if(|_| settings.is_second_network());
    if let Some(error) = failure {
        let what = "a reload has failed, and the executable before it runs again";
        settings.refused = Some(format!("{what}: {error}"));
    }
    let mut password = password.map(|text| Zeroizing::new(text.to_string_lossy().into_owned()));
    if password.is_some() && settings.password_file.is_some() {
        print_error(PasswordError::Twice);
        return ExitCode::from(EXIT_USAGE);
    }
    if password.is_none()
        && host::is_undecided(&settings)
        && let Err(error) = host::inherit(&mut settings, HostPassword::read())
    {
        print_error(error);
        return ExitCode::from(EXIT_USAGE);
    }
    let refusal = host::check_open(&settings, password.is_some()).err();
    let variables = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let variables = BTreeSet::from_iter(variables.chain(of_service.into_keys()));
    let mut misspelt = settings::misspelt(variables.into_iter());
    misspelt.extend(settings::skipped_variable(&settings.network));
    if args.check {
        misspelt.iter().for_each(print_error);
        let checked = check(settings.clone(), password.clone(), environment);
        if refusal.is_none() {
            return checked;
        }
    }
    if let Some(refusal) = refusal {
        print_error(refusal);
        return ExitCode::from(EXIT_USAGE);
    }
    crate::log::start(&settings.log_level);
    if let Some(error) = &settings.refused {
        tracing::error!(error, "continuing with the settings of the last start");
    }
    for warning in misspelt {
        tracing::warn!("{warning}");
    }
    hostnet::sharing::raise_descriptor_limit().or_warn("cannot raise the limit of open files");
    let stop = Stop {
        with_stdin: args.exit_with_stdin,
    };
    let supervise = || {
        let origin = match args.replace {
            true => origin.or_replace(&settings)?,
            false => origin,
        };
        let text = password.as_deref().map(String::as_str);
        if let Some(last) = origin.before_failed_update(&settings, text)? {
            tracing::error!(
                error = last.refused,
                "continuing with the settings of the last start"
            );
            (settings, password) = (last, None);
        }
        // The Node keeps its network.
        node.take_if(|_| origin.has_fallback());
        supervise(origin, password.clone(), &settings)
    };
    // Whoever holds standard input open supervises the router.
    let (last, supervised) = match (!stop.with_stdin).then(supervise).transpose() {
        Ok(None) => (None, None),
        Ok(Some(Role::Router(last, supervised))) => (Some(last), Some(supervised)),
        Ok(Some(Role::Supervisor(status))) => return status,
        Err(error) => {
            print_error(format_args!("{error:#}"));
            return ExitCode::FAILURE;
        }
    };
    if let Some(Err(error)) = last.as_ref().map(LastError::keep_panics) {
        tracing::warn!(%error, "cannot keep the text of panics");
    }
    let (error, status) = match daemon::run(settings, password, stop, supervised) {
        Ok(()) => return ExitCode::SUCCESS,
        Err(Failure::Start(error)) => {
            if let Some(node) = node {
                daemon::report_failed_start(&node, &format!("{error:#}"));
            }
            (error, ExitCode::FAILURE)
        }
        Err(Failure::Restart) if last.is_none() => return ExitCode::FAILURE,
        Err(Failure::Restart) => return ExitCode::from(RESTARTS),
        Err(Failure::Crash(error)) if last.is_none() => (error, ExitCode::FAILURE),
        Err(Failure::Crash(error)) => (error, ExitCode::from(CRASHED)),
    };
    if let Some(last) = last {
        last.write(&format!("{error:#}"));
    }
    print_error(format_args!("{error:#}"));
    status
}

/// Reads the same files as a start would, and prints the settings.
fn check(
    mut settings: Settings,
    variable: Option<Zeroizing<String>>,
    environment: Option<PathBuf>,
) -> ExitCode {
    published::adopt(&mut settings);
    let (settings, has_variable) = (&settings, variable.is_some());
    if let Some(file) = &settings.password_file
        && let Err(error) = Passwords::read_for(file, &settings.state_dir)
    {
        match file.exists() {
            true => print_error(error),
            false => print_error(format_args!(
                "{error}: create the file, or remove --password-file"
            )),
        }
        return ExitCode::from(EXIT_USAGE);
    }
    if let Some(Err(error)) = variable.map(|text| Passwords::parse(&text, password::VARIABLE)) {
        print_error(error);
        return ExitCode::from(EXIT_USAGE);
    }
    // A router starts in spite of these.
    let default = settings.default_policies().filter(|path| path.exists());
    for directory in settings.policies.iter().chain(&default) {
        let problems = files::problems(directory).into_iter();
        problems.for_each(|problem| print_error(format_args!("warning: {problem}")));
    }
    let of_cluster = settings.password_secret.is_some() && settings.vteps.is_empty();
    let has_password = has_variable || settings.password_file.is_some() || of_cluster;
    if let Err(error) = settings.check_password(has_password) {
        print_error(error);
        return ExitCode::from(EXIT_USAGE);
    }
    let mut text = settings.to_toml().to_owned();
    if settings.is_range_open {
        let range = settings::last_ranges(settings).unwrap_or(settings.ranges);
        let comment = "# Not set: the cluster decides. This is the last range, or the default.";
        text = text.replace(
            "\nrange = \"\"",
            &format!("\n{comment}\nrange = \"{range}\""),
        );
    }
    if let Some(file) = settings
        .password_file
        .as_ref()
        .filter(|_| settings.inherits_password)
    {
        text.insert_str(0, &format!("# Uses the host's password_file, {file:?}.\n"));
    }
    if let Some(file) = environment {
        text.insert_str(0, &format!("# Includes the variables in {file:?}.\n"));
    }
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            print_error(format_args!("cannot write the settings: {error}"));
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}
