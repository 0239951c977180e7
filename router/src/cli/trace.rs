//! `weft trace`: shows where the real packets of some connections end.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};
use std::net::IpAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use control::{Health, StepState, TraceReport, TraceRequest};
use hostnet::errors::ResultExt as _;
use lab::format::FormatArgs;
use lab::interrupt::Interrupt;

use super::router::RouterArgs;
use super::terminal::{PLAIN, has_colour, paint, write_page};
use super::{EXIT_USAGE, exit_status, print_error, shown};
use crate::shared::kubernetes::is_in_pod;
use crate::trace::reasons::Server;

/// Longer texts push their count to the right.
const MAX_TEXT_WIDTH: usize = 70;
/// Exit statuses if connections fail, and if no packet has come or a hop is unknown.
const EXIT_FAILING: u8 = 2;
const EXIT_UNKNOWN: u8 = 3;

/// Flags of `weft trace`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 if all connections work, 2 if some fail or lose packets, 3 if that is not known, 1 or 64 after an error."
)]
pub(super) struct Args {
    /// The client: a pod as namespace/name, a workload, label, namespace, node, address, CIDR, "outside" or "any"
    #[arg(required = true)]
    from: Option<String>,

    /// The server, also a Service, with its port: shop/db:5432, [fd00::1]:53/udp, 10.32.0.7:icmp
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are help text")]
    #[arg(value_name = "TO:PORT", required = true)]
    to: Option<String>,

    /// The port, if the server is written without it
    port: Option<String>,

    /// How long to watch, up to 60s
    #[arg(long = "for", value_name = "TIME", default_value = "5s", value_parser = secs)]
    secs: u64,

    /// Run as a helper that adds the kernel's drop reasons to all traces on this node. Needs root
    #[arg(long, conflicts_with_all = ["from", "to"])]
    serve: bool,

    #[command(flatten)]
    output: FormatArgs,

    #[command(flatten)]
    router: RouterArgs,
}

fn secs(text: &str) -> Result<u64, String> {
    let time = text.parse().map(Duration::from_secs);
    let secs = time
        .or_else(|_| humantime::parse_duration(text))
        .map(|time| time.as_secs());
    let valid = secs
        .ok()
        .filter(|secs| (1..=TraceRequest::MAX_SECS).contains(secs));
    valid.ok_or_else(|| format!("write a time from 1s to {}s", TraceRequest::MAX_SECS))
}

pub(super) fn run(args: &Args) -> ExitCode {
    if args.serve {
        return exit_status(serve(args));
    }
    let request = match args.request() {
        Ok(request) => request,
        Err(error) => {
            print_error(error);
            return ExitCode::from(EXIT_USAGE);
        }
    };
    match trace(args, &request) {
        Ok(report) if !report.causes().is_empty() => ExitCode::from(EXIT_FAILING),
        Ok(report) => {
            let mut states = report.steps.iter().map(|step| step.state);
            match report.connections == 0
                || !report.unwatched.is_empty()
                || states.any(|state| state == StepState::Unknown)
            {
                true => ExitCode::from(EXIT_UNKNOWN),
                false => ExitCode::SUCCESS,
            }
        }
        Err(error) => exit_status(Err(error)),
    }
}

fn serve(args: &Args) -> anyhow::Result<()> {
    let interrupt = Interrupt::install().context("cannot handle signals")?;
    let socket = args.router.socket();
    // During an update, the new pod replaces the server of the old one.
    ensure!(
        is_in_pod() || !Server::is_running(&socket),
        "another process already serves drop reasons"
    );
    let start = || match Server::start(&socket).context("cannot serve drop reasons") {
        // An exit would make the router's pod count as not ready.
        Err(error) if is_in_pod() => {
            print_error(format_args!("{error:#}"));
            Ok(None)
        }
        started => started
            .inspect(|_| println!("serving drop reasons"))
            .map(Some),
    };
    let mut server = start()?;
    while interrupt.check().is_ok() {
        std::thread::sleep(Duration::from_secs(1));
        if server.as_ref().is_some_and(Server::is_lost) {
            server = start()?;
        }
    }
    Ok(())
}

fn trace(args: &Args, request: &TraceRequest) -> anyhow::Result<TraceReport> {
    let socket = args.router.socket();
    let may_serve = socket.exists() && !is_in_pod() && !Server::is_running(&socket);
    let server = may_serve.then(|| Server::start(&socket));
    if io::stderr().is_terminal() {
        writeln!(io::stderr(), "watching for {} s", request.secs).ignore("it is only a hint");
    }
    let mut report = args.router.client().trace(request)?;
    if let Some(Err(error)) = server.filter(|_| report.failed > 0 || report.connections == 0) {
        report
            .notes
            .push(format!("no drop reasons from this node: {error:#}"));
    }
    match args.output.is_json() {
        true => println!("{}", serde_json::to_string_pretty(&report)?),
        false => write_page(&Page(&report, request, has_colour()).to_string()),
    }
    Ok(report)
}

impl Args {
    fn request(&self) -> Result<TraceRequest, String> {
        let text = self.to.as_deref().unwrap_or_default();
        let has_port = text.parse::<IpAddr>().is_err() && text.parse::<ipnet::IpNet>().is_err();
        let (to, port) = match (text.rsplit_once(':').filter(|_| has_port), &self.port) {
            (Some((to, port)), None) if !to.starts_with('[') || to.ends_with(']') => (to, port),
            (Some((_, inner)), Some(port)) if inner.parse::<u16>().is_ok() => {
                return Err(format!(
                    "the server has two ports, {inner} and {}: write one",
                    shown(port)
                ));
            }
            (_, Some(port)) => (text, &**port),
            (_, None) => {
                let text = shown(text);
                return Err(format!(
                    "the server {text} has no port: write it as in shop/db:5432, [fd00::1]:53/udp or \
                     10.32.0.7:icmp"
                ));
            }
        };
        let name = |text: &str| text.trim().trim_matches(['[', ']']).to_owned();
        Ok(TraceRequest {
            from: name(self.from.as_deref().unwrap_or_default()),
            to: name(to),
            port: port.trim().to_owned(),
            secs: self.secs,
        })
    }
}

/// Formats a report as text, with or without colours.
struct Page<'a>(&'a TraceReport, &'a TraceRequest, bool);

impl fmt::Display for Page<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(report, TraceRequest { from, to, port, .. }, has_colour) = self;
        let rows = report
            .steps
            .iter()
            .map(|step| (shown(&step.node), shown(&step.text), step));
        let rows = Vec::from_iter(rows);
        let nodes = rows.iter().map(|(node, ..)| node.len()).max().unwrap_or(0);
        let texts = rows.iter().map(|(_, text, _)| text.len());
        let texts = texts
            .filter(|len| *len <= MAX_TEXT_WIDTH)
            .max()
            .unwrap_or(0);
        for (index, (node, text, step)) in rows.iter().enumerate() {
            let unit = match (index, step.connections) {
                (0, 1) => " connection",
                (0, _) => " connections",
                _ => "",
            };
            let [on, off] = match step.state {
                StepState::Failed if *has_colour => [paint(Health::Bad), PLAIN],
                StepState::Unknown if *has_colour => [paint(Health::Attention), PLAIN],
                _ => [""; 2],
            };
            writeln!(
                f,
                "{node:nodes$}  {on}{text:texts$}{off}  {:3}{unit}",
                step.connections
            )?;
        }
        let (secs, nodes) = (report.secs, control::first_few(&report.nodes, 3));
        match (report.connections, report.failed) {
            _ if report.nodes.is_empty() => writeln!(f, "no node has watched")?,
            (0, _) => writeln!(
                f,
                "no packet from {from} to {to}, port {port}, came in {secs} s on {nodes}. Let the \
                 client send meanwhile, watch longer with --for 60s, or write \"any\" for pods that start later"
            )?,
            (_, 0) => {}
            (all, failed) => writeln!(f, "\n{failed} of {all} failed")?,
        }
        for control::MissingNode { name, reason } in &report.unwatched {
            writeln!(
                f,
                "note: {} has not watched: {}",
                shown(name),
                shown(reason)
            )?;
        }
        report
            .notes
            .iter()
            .try_for_each(|note| writeln!(f, "note: {}", shown(note)))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::super::{Cli, Verb};

    #[test]
    fn server_and_port_are_read_as_people_write_them() {
        for (words, expected) in [
            ("shop/db:5432", Some("shop/db 5432")),
            ("shop/db 53/udp", Some("shop/db 53/udp")),
            ("10.0.0.1:icmp", Some("10.0.0.1 icmp")),
            ("[fd00::1]:53/udp", Some("fd00::1 53/udp")),
            ("[fd00::1] 80", Some("fd00::1 80")),
            ("fd00::/64 80", Some("fd00::/64 80")),
            ("fd00::1:80", None),
            ("[fd00::1]", None),
            ("db", None),
        ] {
            let line = format!("weft trace web {words}");
            let Verb::Trace(args) = Cli::parse_from(line.split(' ')).verb else {
                panic!("{line}");
            };
            let request = args.request().ok();
            let read = request.map(|request| format!("{} {}", request.to, request.port));
            assert_eq!(read.as_deref(), expected, "{words}");
        }
    }
}
