//! `weft policy`: explains network policies.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;
use control::{
    Client, ClientError, DeniedConnection, DeniedConnections, ErrorCode, PolicyAnswer,
    PolicyChange, PolicyQuestion, PolicyTrial, PolicyTrialResult, SurveyRequest,
};
use lab::format::FormatArgs;
use policy::MAX_TEXT;
use serde::Serialize;
use serde_json::Value;
use wire::Trouble;

use super::print_error;
use super::router::RouterArgs;
use crate::conditions::unix_now;
use crate::flows::without_port;
use crate::state::named_file;

/// Flags of `weft policy`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Say whether a connection is allowed, and which policy decides
    Why(WhyArgs),
    /// List the last connections that policies have denied on this node, or on all
    Denied(DeniedArgs),
    /// Show what policies would change, without applying them
    Try(TryArgs),
    /// Translate Calico's policies to those of Kubernetes, and print them
    Import(ImportArgs),
}

#[derive(Debug, clap::Args)]
struct WhyArgs {
    /// The client: a pod or workload as namespace/name, a label as KEY=VALUE, a Service, a node, or
    /// an address
    from: String,
    /// The server, in the same form, or a DNS name
    to: String,
    /// The server's port: 80, udp/53, icmp, or its name. It may also follow the server: db:80
    port: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct DeniedArgs {
    /// Ask all nodes
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct TryArgs {
    /// Policies as YAML, or - for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct ImportArgs {
    /// Calico's policies and network sets as YAML, or - for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

#[derive(Debug, clap::Args)]
struct OutputArgs {
    #[command(flatten)]
    format: FormatArgs,
    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> ExitCode {
    match &args.verb {
        Verb::Why(args) => why(args),
        Verb::Import(args) => import(&args.file),
        Verb::Denied(args) => {
            let client = args.output.router.client();
            let denied = if args.all {
                denied_anywhere(&client)
            } else {
                client.denied()
            };
            args.output
                .print(denied, |denied| show_denied(denied, args.all), |_| true)
        }
        Verb::Try(args) => {
            let Some(manifests) = read(&args.file) else {
                return ExitCode::FAILURE;
            };
            if policy::documents(&manifests).is_ok_and(|documents| documents.is_empty()) {
                print_error(format_args!("{} has no policies", shown(&args.file)));
                return ExitCode::FAILURE;
            }
            let client = args.output.router.client();
            let result = client.try_policies(&PolicyTrial { manifests });
            let result = result.map_err(|error| match error {
                ClientError::Api(error) if error.code == ErrorCode::BadRequest => {
                    format!("{}: {error}", shown(&args.file))
                }
                error => error.to_string(),
            });
            let show = |result: &PolicyTrialResult| show_trial(result, &args.file);
            args.output
                .print(result, show, |result| result.problems.is_empty())
        }
    }
}

/// The latest denials of all nodes.
fn denied_anywhere(client: &Client) -> Result<DeniedConnections, ClientError> {
    let survey = client.survey(&SurveyRequest::default())?;
    for node in &survey.missing {
        print_error(format_args!(
            "no report from {}: {}",
            node.name, node.reason
        ));
    }
    for report in survey
        .reports
        .iter()
        .filter(|one| one.is_cut || one.age_secs.is_some())
    {
        let node = super::shown(&report.node);
        print_error(format_args!(
            "{node} may have more: run weft policy denied there"
        ));
    }
    let denied = survey.reports.into_iter().flat_map(|report| report.denied);
    let mut connections = latest_first(denied.collect());
    for denied in &mut connections {
        denied.last = unix_now().saturating_sub(denied.last);
    }
    Ok(DeniedConnections { connections })
}

/// Sorts by age. An audited connection passes, so the nodes at both of its ends may report it.
fn latest_first(mut all: Vec<DeniedConnection>) -> Vec<DeniedConnection> {
    all.sort_by_key(|one| one.last);
    let mut audited = BTreeSet::new();
    all.retain(|one| !one.audited || audited.insert(one.connection.clone()));
    all
}

/// Prints what can be translated, unless that allows more. Fails if something cannot.
fn import(file: &Path) -> ExitCode {
    let Some(text) = read(file) else {
        return ExitCode::FAILURE;
    };
    let documents = match policy::documents(&text) {
        Ok(documents) if !documents.iter().any(Value::is_object) => {
            print_error(format_args!("{} has no Calico policies", shown(file)));
            return ExitCode::FAILURE;
        }
        Ok(documents) => documents,
        Err(error) => {
            print_error(format_args!("{} is not valid YAML: {error}", shown(file)));
            return ExitCode::FAILURE;
        }
    };
    let translation = policy::calico::translate(documents);
    for note in &translation.notes {
        print_error(control::shortened(note.to_string()));
    }
    match translation.notes.iter().any(|note| note.allows_more) {
        true => print_error(
            "printed nothing, because the result would allow more than Calico: change or remove \
             these rules, and import again",
        ),
        false => print!("{}", translation.manifests),
    }
    match translation.notes.is_empty() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

fn why(args: &WhyArgs) -> ExitCode {
    // As `weft flows` prints it.
    let joined = args
        .to
        .rsplit_once(':')
        .filter(|_| without_port(&args.to).is_some());
    let apart = args.port.as_deref().map(|port| (&args.to[..], port));
    let Some((to, port)) = apart.or(joined) else {
        print_error("the server's port is missing: weft policy why FROM TO PORT");
        return ExitCode::from(2);
    };
    let question = PolicyQuestion {
        from: args.from.clone(),
        to: to.trim_matches(['[', ']']).to_owned(),
        port: port.to_owned(),
    };
    let client = args.output.router.client();
    let answer = client.why(&question);
    // The other family is only there if its verdict differs.
    let is_allowed = |answer: &PolicyAnswer| answer.allowed && answer.other_family.is_none();
    // Without a policy on the server's side, the source address does not matter.
    let needs_source = |answer: &PolicyAnswer| answer.allowed && answer.ingress.is_some();
    let status = answer
        .as_ref()
        .is_ok_and(needs_source)
        .then(|| client.status());
    let code = args.output.print(answer, show_answer, is_allowed);
    let conditions = status.into_iter().flatten().flat_map(|all| all.conditions);
    for one in conditions.filter(|one| one.name == Trouble::ClusterCidr.name()) {
        print_error(format_args!(
            "a connection through a Service may still fail: {}",
            one.message
        ));
    }
    code
}

impl OutputArgs {
    /// Prints an answer. `is_good` decides the exit status.
    fn print<T: Serialize>(
        &self,
        answer: Result<T, impl Display>,
        show: impl Fn(&T) -> String,
        is_good: impl Fn(&T) -> bool,
    ) -> ExitCode {
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                print_error(error);
                return ExitCode::FAILURE;
            }
        };
        match self.format.is_json() {
            // Strings and numbers can always be written as JSON.
            true => println!(
                "{}",
                serde_json::to_string_pretty(&answer).unwrap_or_default()
            ),
            false => print!("{}", show(&answer)),
        }
        match is_good(&answer) {
            true => ExitCode::SUCCESS,
            false => ExitCode::FAILURE,
        }
    }
}

/// Reads a file, or standard input. Reports a failure.
fn read(file: &Path) -> Option<String> {
    let read = match file == Path::new("-") {
        true => read_input(),
        false => named_file::bytes(file, MAX_TEXT).map(|bytes| policy::text(&bytes)),
    };
    match read {
        Ok(text) => Some(text),
        Err(error) => {
            print_error(format_args!("cannot read {}: {error}", shown(file)));
            None
        }
    }
}

/// Reads standard input. It has no time limit, because somebody may be typing.
fn read_input() -> io::Result<String> {
    let mut bytes = Vec::new();
    match io::stdin()
        .take(MAX_TEXT as u64 + 1)
        .read_to_end(&mut bytes)?
    {
        ..=MAX_TEXT => Ok(policy::text(&bytes)),
        _ => Err(io::Error::other(format!(
            "it has more than {MAX_TEXT} bytes: pass fewer policies"
        ))),
    }
}

/// A file in messages.
fn shown(file: &Path) -> Cow<'_, str> {
    match file.to_string_lossy() {
        name if name == "-" => "standard input".into(),
        name => name,
    }
}

fn end(end: &control::PolicyEnd) -> String {
    super::shown(&end.to_string())
}

fn show_answer(answer: &PolicyAnswer) -> String {
    let connection = &answer.connection;
    let verdict = if answer.allowed { "allowed" } else { "denied" };
    let mut text = format!(
        "{verdict}: {} to {}, {}\n",
        end(&connection.client),
        end(&connection.server),
        connection.port
    );
    for (side, decision) in [("leaving", &answer.egress), ("entering", &answer.ingress)] {
        if let Some(decision) = decision {
            let verdict = if decision.allowed {
                "allowed"
            } else {
                "denied"
            };
            text += &format!("  {side}: {verdict}, {}\n", decision.reason);
        }
    }
    if !answer.remedies.is_empty() {
        text += "To allow it, add this rule:\n";
        for remedy in &answer.remedies {
            text += &format!("  {remedy}\n");
        }
    }
    if let Some(other) = &answer.other_family {
        text += &show_answer(other);
    }
    if let Some(why) = &answer.not_enforced {
        text += &format!("Policies are not enforced here now: {why}\n");
    }
    text
}

fn show_denied(denied: &DeniedConnections, of_all: bool) -> String {
    match (&denied.connections[..], of_all) {
        ([], true) => {
            return "no node has denied a connection since its router started\n".to_owned();
        }
        ([], false) => {
            return "this node has denied no connection since its router started. To ask all nodes: \
                weft policy denied --all\n"
                .to_owned();
        }
        _ => {}
    }
    let now = unix_now();
    let lines = denied.connections.iter().map(|denied| {
        let connection = &denied.connection;
        let age = now.saturating_sub(denied.last);
        let verdict = if denied.audited {
            "would be denied"
        } else {
            "denied"
        };
        let now = match denied.is_allowed_now {
            true if connection.server.domain.is_some() => ". It is allowed now",
            true => ". The policies have changed since, or the pods",
            false => "",
        };
        let [client, server] = [&connection.client, &connection.server].map(end);
        let packets = if denied.count == 1 {
            "packet"
        } else {
            "packets"
        };
        format!(
            "{age} s ago, {} {packets}: {client} to {server}, {}\n  {verdict}: {}{now}\n",
            denied.count, connection.port, denied.reason
        )
    });
    lines.collect()
}

/// Changes that differ in nothing but the clients or the servers.
struct Gathered<'a> {
    change: &'a PolicyChange,
    clients: Vec<&'a str>,
    servers: Vec<&'a str>,
}

fn gathered(changes: &[PolicyChange]) -> Vec<Gathered<'_>> {
    let is_like = |one: &PolicyChange, other: &PolicyChange| {
        (one.allowed, &one.ports, &one.reason) == (other.allowed, &other.ports, &other.reason)
    };
    let mut of_servers: Vec<Gathered<'_>> = Vec::new();
    for change in changes {
        let mut known = of_servers.iter_mut();
        match known.find(|known| known.servers == [&change.to] && is_like(known.change, change)) {
            Some(known) => known.clients.push(&change.from),
            None => of_servers.push(Gathered {
                change,
                clients: vec![&change.from],
                servers: vec![&change.to],
            }),
        }
    }
    let mut all: Vec<Gathered<'_>> = Vec::new();
    for one in of_servers {
        let mut known = all.iter_mut();
        match known.find(|known| known.clients == one.clients && is_like(known.change, one.change))
        {
            Some(known) => known.servers.extend(one.servers),
            None => all.push(one),
        }
    }
    all
}

fn show_trial(result: &PolicyTrialResult, file: &Path) -> String {
    let mut text = String::new();
    for problem in &result.problems {
        text += &format!("problem in {}: {problem}\n", shown(file));
    }
    if result.changes.is_empty() {
        text += "no verdict between pods, nodes and the outside would change\n";
    }
    for one in gathered(&result.changes) {
        let Gathered {
            change,
            clients,
            servers,
        } = one;
        let verdict = if change.allowed { "allowed" } else { "denied" };
        text += &format!(
            "{verdict}: {}\n  from {}\n  to {}\n  {}\n",
            change.ports.join(", "),
            clients.join(", "),
            servers.join(", "),
            change.reason
        );
    }
    if result.truncated {
        text += "there may be more changes: try fewer policies at once\n";
    }
    if !result.cut.is_empty() {
        text += "open connections of this node's pods that would end:\n";
        for connection in &result.cut {
            text += &format!(
                "  {} to {}, {}\n",
                connection.client, connection.server, connection.port
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_audited_connection_is_listed_once() {
        let denied = |port: &str, age: u64, audited: bool| {
            let [client, server] = ["10.32.0.1", "10.32.1.1"];
            serde_json::from_value(serde_json::json!({
                "connection": {
                    "client": { "address": client }, "server": { "address": server }, "port": port
                },
                "last": age, "count": 1, "reason": "", "audited": audited,
            }))
            .unwrap()
        };
        let all = vec![
            denied("TCP 1", 4, true),
            denied("TCP 1", 3, false),
            denied("TCP 2", 2, true),
            denied("TCP 1", 1, true),
        ];
        let ages = latest_first(all).into_iter().map(|one| one.last);
        assert_eq!(Vec::from_iter(ages), [1, 2, 3]);
    }
}
