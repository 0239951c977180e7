//! The command line. Each verb has a file.
//!
//! Exit statuses: 0 success, 1 failure, 64 invalid command line or configuration (`EX_USAGE`,
//! `sysexits(3)`). `weft status --check` also has 2 and 3.

/// Replaces the standard macros in all commands. Those panic if standard output cannot be written.
macro_rules! println {
    ($($text:tt)*) => { $crate::cli::terminal::write_output(format_args!("{}\n", format_args!($($text)*))) };
}
macro_rules! print {
    ($($text:tt)*) => { $crate::cli::terminal::write_output(format_args!($($text)*)) };
}

mod admin;
mod capture;
mod cni;
mod completion;
mod connect;
mod doctor;
mod flows;
mod forget;
mod init;
mod join;
mod leave;
mod manual;
mod migrate;
mod plan_removal;
mod pods;
mod policy;
mod protect_docker;
mod ps;
mod remove;
mod report;
mod rmpeer;
mod router;
mod run;
mod setup;
mod started;
mod status;
mod terminal;
mod test;
#[cfg(test)]
mod tests;
mod token;
mod trace;
mod ui;
mod uninstall;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser, Subcommand};
use control::shortened;
use hostnet::errors::ResultExt as _;
use terminal::{print_error, shown};

/// Exit status for an invalid command line or configuration (`EX_USAGE`).
pub const EXIT_USAGE: u8 = 64;

const ORIENTATION: &str = "\
A node or host is a machine, and its router is weft's daemon. Any container counts as a pod.
To try weft, run weft lab. To start a network, run weft init. If something fails, run weft doctor.
The manual is the folder docs, in /usr/share/doc/weft or in the source.";

/// A network for containers: connects the pods of all nodes as if they were on one Ethernet switch.
#[derive(Debug, Parser)]
#[command(name = "weft", version, max_term_width = 100)]
#[command(after_help = ORIENTATION)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Start an encrypted network on this host, and print the command that adds other hosts
    Init(init::Args),
    /// Add this host to a network that weft init has started
    Join(join::Args),
    /// Print the secret token that weft join needs, or replace it
    Token(token::Args),
    /// Remove a host from the network, keep it out, and free its addresses. Run it on the admin
    Remove(remove::Args),
    /// Show or change the admin, the only host that may remove others
    Admin(admin::Args),
    /// Run this node's router, the daemon that connects its pods to the network
    #[command(
        before_help = run::INTRODUCTION,
        help_template = "{about}\n\n{before-help}{usage-heading} {usage}\n\n{all-args}"
    )]
    Run(Box<run::Args>),
    /// Show the health of this node, its peers and its addresses; with --all, the problems of all nodes
    Status(status::Args),
    /// Connect to other nodes, now and after every restart
    Connect(connect::Args),
    /// Stop dialling addresses that came from weft connect, weft join or --peer
    Forget(forget::Args),
    /// Take this node out of the network until weft connect, and give away its free addresses
    Leave(leave::Args),
    /// List the containers of this node and their addresses
    Ps(ps::Args),
    /// Show the traffic flows in the cluster: who talks to whom, and how much
    Flows(flows::Args),
    /// Follow real packets from a client to a server, and show where they are dropped
    Trace(trace::Args),
    /// Capture the packets of a pod for tcpdump and Wireshark
    Capture(capture::Args),
    /// Explain network policies: why a connection is denied, and what a policy would change
    Policy(policy::Args),
    /// Move a running Kubernetes cluster from another pod network to weft
    Migrate(migrate::Args),
    /// Print what a removal from a Kubernetes cluster has to record
    #[command(hide = true)]
    PlanRemoval(plan_removal::Args),
    /// Succeed if the router of this pod has passed its trial
    #[command(hide = true)]
    Started(router::RouterArgs),
    /// Free the addresses of a node that is gone. Unlike weft remove, this does not keep it out
    Rmpeer(rmpeer::Args),
    /// Check that pods and nodes reach each other, between all nodes of the cluster
    Test(test::Args),
    /// Show the cluster in a browser: problems, traffic and policies
    Ui(ui::Args),
    /// Diagnose this node and print how to fix each fault
    Doctor(doctor::Args),
    /// Write an archive for a bug report: versions, settings, status, rules, routes and logs
    Report(report::Args),
    /// Install the CNI plugin and its configuration
    InstallCni(cni::InstallArgs),
    /// Remove the CNI plugin and its configuration, and weft's interfaces, routes and rules
    UninstallCni(cni::UninstallArgs),
    /// Keep the unpublished ports of Docker's containers closed after a boot without a router
    ProtectDocker(protect_docker::Args),
    /// Take this host out of the network and remove weft from it
    Uninstall(uninstall::Args),
    /// Install the man pages, and completions for bash, fish and zsh
    InstallManual(manual::Args),
    /// Try weft on this machine: nodes, pods and traffic in network namespaces
    Lab(lab::Args),
    /// Print the completions for a shell
    Completion(completion::Args),
    /// Print the version of this executable
    Version,
}

/// Runs a command line.
pub fn main(line: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli = match Cli::try_parse_from(line) {
        Ok(cli) => cli,
        Err(error) => {
            let printed = match error.kind() {
                // Help is printed whole.
                ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                    error.print()
                }
                _ => match shortened(setup::token::hidden(&error.to_string())) {
                    text if text == error.to_string() => error.print(),
                    text => write!(io::stderr(), "{text}"),
                },
            };
            printed.ignore("there is nowhere left to report it");
            if error.kind() == ErrorKind::InvalidUtf8 {
                check_variables();
            }
            return if error.use_stderr() {
                ExitCode::from(EXIT_USAGE)
            } else {
                ExitCode::SUCCESS
            };
        }
    };
    // With the default action, `weft status | head` ends like `ls | head`. The router must outlive
    // its reader, and the others must not stop halfway.
    if !matches!(
        cli.verb,
        Verb::Run(_)
            | Verb::Lab(_)
            | Verb::Capture(_)
            | Verb::Init(_)
            | Verb::Join(_)
            | Verb::Remove(_)
            | Verb::InstallCni(_)
            | Verb::UninstallCni(_)
            | Verb::ProtectDocker(_)
            | Verb::Uninstall(_)
    ) && let Err(error) = hostnet::signal::end_on_broken_pipe()
    {
        print_error(format_args!("cannot restore SIGPIPE: {error}"));
    }
    let asks_router = matches!(
        cli.verb,
        Verb::Status(_)
            | Verb::Ps(_)
            | Verb::Flows(_)
            | Verb::Policy(_)
            | Verb::Capture(_)
            | Verb::Trace(_)
    );
    let status = run(cli.verb);
    if asks_router && status == ExitCode::FAILURE && is_beside_lab() {
        print_error("a lab is running. To ask its routers: weft lab exec node1 -- weft ...");
    }
    status
}

/// Whether this machine has a lab and no router, and this command is not in that lab.
fn is_beside_lab() -> bool {
    let lab = lab::state::LabState::load(lab::layout::Layout::DEFAULT_NAME);
    let is_named = std::env::var_os("WEFT_SOCKET").is_some()
        || std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"--socket"));
    let has_router = is_named || std::path::Path::new(control::DEFAULT_SOCKET).exists();
    !has_router && lab.is_some_and(|lab| lab.is_up())
}

fn run(verb: Verb) -> ExitCode {
    match verb {
        Verb::Init(args) => exit_status(init::run(&args)),
        Verb::Join(args) => exit_status(join::run(&args)),
        Verb::Token(args) => exit_status(token::run(&args)),
        Verb::Remove(args) => exit_status(remove::run(&args)),
        Verb::Admin(args) => exit_status(admin::run(&args)),
        Verb::Run(args) => run::run(*args),
        Verb::Status(args) => status::run(&args),
        Verb::Connect(args) => connect::run(&args),
        Verb::Forget(args) => forget::run(&args),
        Verb::Leave(args) => leave::run(&args),
        Verb::Ps(args) => ps::run(&args),
        Verb::Flows(args) => flows::run(&args),
        Verb::Trace(args) => trace::run(&args),
        Verb::Capture(args) => capture::run(&args),
        Verb::Policy(args) => policy::run(&args),
        Verb::Migrate(args) => exit_status(migrate::run(&args)),
        Verb::PlanRemoval(args) => exit_status(plan_removal::run(&args)),
        Verb::Rmpeer(args) => rmpeer::run(&args),
        Verb::Test(args) => test::run(&args),
        Verb::Ui(args) => ui::run(&args),
        Verb::Doctor(args) => doctor::run(&args),
        Verb::Report(args) => exit_status(report::run(&args)),
        Verb::InstallCni(args) => cni::install(&args),
        Verb::UninstallCni(args) => cni::uninstall(&args),
        Verb::Started(args) => exit_status(started::run(&args)),
        Verb::ProtectDocker(args) => exit_status(protect_docker::run(&args)),
        Verb::Uninstall(args) => exit_status(uninstall::run(&args)),
        Verb::InstallManual(args) => manual::run(&args, Cli::command()),
        Verb::Completion(args) => completion::run(&args, Cli::command()),
        Verb::Version => {
            print!("{}", Cli::command().render_version());
            ExitCode::SUCCESS
        }
        Verb::Lab(args) => lab::run(&args).unwrap_or_else(|error| {
            print_error(format_args!("{error:#}"));
            ExitCode::FAILURE
        }),
    }
}

fn exit_status(result: anyhow::Result<()>) -> ExitCode {
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    print_error(setup::token::hidden(&format!("{error:#}")));
    ExitCode::FAILURE
}

/// Reports `WEFT_` variables that are not UTF-8, which clap ignores. Their values may be secret.
fn check_variables() {
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("WEFT_") && value.to_str().is_none() {
            print_error(format_args!("{name} is not UTF-8: correct or unset it"));
        }
    }
}
