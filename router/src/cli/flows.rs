//! `weft flows`: shows who talks to whom in the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use control::{
    Client, ClusterView, Flow, FlowEnd, FlowQuery, FlowVerdict, Flows, FlowsBy, MissingNode,
    Survey, SurveyRequest,
};
use lab::format::{Format, FormatArgs};
use lab::table::{Align, Table};
use serde::Serialize;
use wire::PeerName;

use super::router::RouterArgs;
use super::status::{follow, history, period};
use super::{print_error, shown};

/// Nodes need two looks at their connections for a rate.
const NEXT_LOOK: Duration = Duration::from_secs(1);
/// Number of looks after which the flows are shown without rates.
const LOOKS: usize = 5;
/// Interval between refreshes. Nodes do not look more often.
const REFRESH: Duration = Duration::from_secs(2);

/// A client that only repeats its first packets sends fewer bytes a second.
const FEW_BYTES: u64 = 1000;

/// Flags of `weft flows`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Only flows from or to these pods, workloads, labels (KEY=VALUE), Services, namespaces, nodes
    /// or addresses, or parts of their names
    #[arg(value_name = "NAME")]
    about: Vec<String>,

    /// Only flows from this pod, workload, label, Service, namespace, node or address
    #[arg(long, value_name = "NAME")]
    from: Option<String>,

    /// Only flows to this pod, workload, label, Service, namespace, node or address
    #[arg(long, value_name = "NAME")]
    to: Option<String>,

    /// Only flows to this port
    #[arg(long)]
    port: Option<u16>,

    /// Only flows from or to this node and its pods. Given twice, only those between the two nodes
    #[arg(long = "node", value_name = "NODE")]
    nodes: Vec<PeerName>,

    /// Only flows that fail: denied, refused, stalled or without an answer
    #[arg(long)]
    failed: bool,

    /// Only flows that fail, or have failed within this time, up to 1h
    #[arg(long, value_name = "TIME", value_parser = history)]
    since: Option<u64>,

    /// Show each pod by itself, not its workload
    #[arg(long)]
    pods: bool,

    /// Show each namespace as a whole, not its workloads
    #[arg(long, conflicts_with = "pods")]
    namespaces: bool,

    /// Maximum number of flows to show
    #[arg(long, short = 'n', default_value_t = FlowQuery::MOST, value_parser = limit)]
    limit: usize,

    #[command(flatten)]
    output: FormatArgs,

    /// Refresh until Ctrl-C
    #[arg(long)]
    watch: bool,

    #[command(flatten)]
    lifetime: super::terminal::Lifetime,

    /// Print a line for each flow that is new or has a new verdict, until Ctrl-C
    #[arg(long, conflicts_with = "watch")]
    follow: bool,

    #[command(flatten)]
    router: RouterArgs,
}

/// Users of kubectl expect a namespace after `-n`.
fn limit(text: &str) -> Result<usize, String> {
    let advice = |_| {
        format!(
            "this is a number of flows. For a namespace, write: weft flows {}",
            shown(text)
        )
    };
    text.parse().map_err(advice)
}

pub(super) fn run(args: &Args) -> ExitCode {
    args.lifetime.watch();
    if args.watch {
        let page = || ask(args).unwrap_or_else(|error| format!("weft: {error}\n"));
        follow::refresh(REFRESH, page);
    }
    match if args.follow {
        follow_flows(args)
    } else {
        ask(args)
    } {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(error);
            ExitCode::FAILURE
        }
    }
}

/// Prints what changes. Only fails at the start, because routers restart.
fn follow_flows(args: &Args) -> Result<String, String> {
    // The verdicts of each flow, and when they were last seen.
    let mut known = BTreeMap::<[String; 2], (BTreeSet<String>, Instant)>::new();
    let (mut survey, mut request, client) = (survey(args)?, args.request(), args.router.client());
    request
        .flows
        .iter_mut()
        .for_each(|query| query.since_secs = None);
    loop {
        let (mut seen, now) = (BTreeMap::new(), Instant::now());
        for flow in &survey.flows.rows {
            let verdict = match &flow.verdict {
                FlowVerdict::Forwarded => "",
                FlowVerdict::Unanswered { failure, .. } => failure.as_str(),
                FlowVerdict::Denied { reason, .. } => reason,
            };
            let key = [flow.from.name.clone(), server(flow)];
            if !known
                .get(&key)
                .is_some_and(|(all, _)| all.contains(verdict))
            {
                println!("{}", line(flow, args.output.format()));
            }
            let (all, _) = seen.entry(key).or_insert((BTreeSet::new(), now));
            all.insert(verdict.to_owned());
        }
        // A node may miss a survey.
        known.retain(|_, (_, at)| now < *at + 5 * REFRESH);
        known.extend(seen);
        sleep(REFRESH);
        match client.survey(&request) {
            Ok(next) => survey = next,
            Err(error) => print_error(error),
        }
    }
}

/// A flow with the time.
fn line(flow: &Flow, format: Format) -> String {
    #[derive(Serialize)]
    struct Line<'a> {
        time: &'a str,
        #[serde(flatten)]
        flow: &'a Flow,
    }
    let time = &humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string();
    match format {
        Format::Text => {
            let (from, result) = (shown(&flow.from.name), result(flow));
            format!("{time}  {from}  {}  {}", server(flow), result.trim_start())
        }
        // Strings and numbers can always be written as JSON.
        Format::Json => serde_json::to_string(&Line { time, flow }).unwrap_or_default(),
    }
}

/// Asks until all nodes know their rates.
fn survey(args: &Args) -> Result<Survey, String> {
    let (request, client) = (args.request(), args.router.client());
    let look = || client.survey(&request).map_err(|error| error.to_string());
    let mut survey = look()?;
    for _ in 1..LOOKS {
        if survey.flows.measured_secs.is_some() || survey.flows.problem.is_some() {
            break;
        }
        sleep(NEXT_LOOK);
        survey = look()?;
    }
    if survey.flows.total == 0 {
        // The flows of ended pods are still listed, so an unknown name is no error before.
        let cluster = client.cluster().map_err(|error| error.to_string())?;
        args.check_names(&cluster, |name| is_named(&client, name))?;
    }
    Ok(survey)
}

/// Whether a name stands for pods or a Service.
fn is_named(client: &Client, name: &str) -> bool {
    let named = client.named(name).unwrap_or_default();
    named.service.is_some() || !named.pods.is_empty()
}

/// Formats the flows as the flags say.
fn ask(args: &Args) -> Result<String, String> {
    let survey = survey(args)?;
    match args.output.format() {
        Format::Text => Ok(Page(&survey, args.query().failed).to_string()),
        Format::Json => {
            for missing in &survey.missing {
                print_error(Missing(&missing.name, &missing.reason));
            }
            let Survey { flows, missing, .. } = survey;
            let json = serde_json::to_string_pretty(&Json { flows, missing });
            json.map(|json| json + "\n")
                .map_err(|error| format!("cannot write the flows as JSON: {error}"))
        }
    }
}

/// The flows for programs.
#[derive(Serialize)]
struct Json {
    #[serde(flatten)]
    flows: Flows,
    missing: Vec<MissingNode>,
}

impl Args {
    /// Finds names that nothing in the cluster has, so that a typing mistake is not taken for
    /// silence.
    fn check_names(
        &self,
        cluster: &ClusterView,
        is_named: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        let is_node = |name: &str| cluster.nodes.iter().any(|node| node == name);
        if let Some(node) = self.nodes.iter().find(|node| !is_node(node.as_str())) {
            return Err(format!(
                "unknown --node {node}: `weft status peers` lists the nodes"
            ));
        }
        let is_known = |text: &str| {
            let name = text.split(':').next().unwrap_or(text);
            let mut pods = cluster.pods.iter();
            // Addresses may be anywhere.
            let is_address = text.starts_with(['[', ':'])
                || text.contains("::")
                || name
                    .chars()
                    .all(|char| char.is_ascii_digit() || "./".contains(char));
            is_address
                || cluster.nodes.iter().any(|node| node.contains(name))
                || pods.any(|pod| pod.name.contains(name))
                || is_named(name)
        };
        let mut names = self.about.iter().chain(&self.from).chain(&self.to);
        match names.find(|name| name.parse::<IpAddr>().is_err() && !is_known(name)) {
            Some(name) => Err(format!(
                "no pod, workload, label, Service, namespace or node is called {}: `weft flows` shows all flows",
                shown(name)
            )),
            None => Ok(()),
        }
    }

    fn request(&self) -> SurveyRequest {
        SurveyRequest {
            flows: Some(self.query()),
            only_flows: true,
            ..SurveyRequest::default()
        }
    }

    fn query(&self) -> FlowQuery {
        FlowQuery {
            about: self.about.clone(),
            from: self.from.clone(),
            to: self.to.clone(),
            port: self.port,
            nodes: self.nodes.clone(),
            failed: self.failed || self.since.is_some(),
            since_secs: self.since,
            aliases: Default::default(),
            by: match (self.pods, self.namespaces) {
                (true, _) => FlowsBy::Pod,
                (_, true) => FlowsBy::Namespace,
                _ => FlowsBy::Workload,
            },
            limit: match (self.follow, self.limit) {
                (true, FlowQuery::MOST) => crate::survey::MOST_FLOWS,
                (_, limit) => limit,
            },
        }
    }
}

/// The flows as text, and whether only failed ones were asked for.
struct Page<'a>(&'a Survey, bool);

impl fmt::Display for Page<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Survey {
            reports,
            missing,
            flows,
            ..
        } = self.0;
        let mut table = Table::new(&[Align::Left; 3]);
        if !flows.rows.is_empty() {
            let titles = format!("{:>9}  {:>9}  NEW CONNECTIONS", "SENT", "RECEIVED");
            table.row(["FROM", "TO", &titles]);
        }
        for flow in &flows.rows {
            table.row([shown(&flow.from.name), server(flow), result(flow)]);
        }
        f.write_str(&table.render(0))?;
        let left_out = flows.total.saturating_sub(flows.rows.len() as u64);
        match (flows.rows.is_empty(), left_out) {
            (true, _) if self.1 => writeln!(f, "no failed flows")?,
            (true, _) => writeln!(f, "no flows")?,
            (false, 0) => {}
            (false, more) => {
                writeln!(f, "and at least {more} more: name an end, or raise --limit")?
            }
        }
        let failed = flows.rows.iter();
        let failed = failed.filter(|flow| flow.verdict != FlowVerdict::Forwarded);
        let hidden = flows.failed.saturating_sub(failed.count() as u64);
        if hidden > 0 && !self.1 {
            writeln!(f, "{hidden} of them fail: --failed shows them")?;
        }
        if let Some(problem) = &flows.problem {
            writeln!(f, "problem: {}", shown(problem))?;
        }
        for missing in missing {
            writeln!(f, "{}", Missing(&missing.name, &missing.reason))?;
        }
        let (answered, all) = (reports.len(), reports.len() + missing.len());
        match flows.measured_secs {
            Some(secs) => writeln!(
                f,
                "averaged over {:.0} s; {answered} of {all} nodes answered",
                secs.max(1.0)
            ),
            None => writeln!(f, "without rates; {answered} of {all} nodes answered"),
        }
    }
}

/// A node without a report, and why.
struct Missing<'a>(&'a str, &'a str);

impl fmt::Display for Missing<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(name, reason) = self;
        write!(f, "no report from {}: {}", shown(name), shown(reason))
    }
}

/// The server with its port.
fn server(flow: &Flow) -> String {
    let Flow {
        to: FlowEnd { name, .. },
        protocol,
        port,
        ..
    } = flow;
    let name = match name.contains(':') {
        true => format!("[{}]", shown(name)),
        false => shown(name),
    };
    match (&**protocol, port) {
        ("", _) => name,
        (protocol, 0) => format!("{name} {}", shown(protocol)),
        ("tcp", port) => format!("{name}:{port}"),
        (protocol, port) => format!("{name}:{port}/{}", shown(protocol)),
    }
}

/// The last three columns, and what fails. A flow that fails and has no traffic has no columns.
fn result(flow: &Flow) -> String {
    let [sent, received] = [flow.sent, flow.received].map(bits);
    let columns = format!("{sent:>9}  {received:>9}  {}", opened(flow.opened));
    let mut failure = match &flow.verdict {
        FlowVerdict::Forwarded => return columns,
        FlowVerdict::Unanswered { failure, .. } if flow.ended_secs().is_some() => {
            failure.as_str().to_owned()
        }
        FlowVerdict::Unanswered { for_secs, failure } => {
            format!("{} for {for_secs} s", failure.as_str())
        }
        FlowVerdict::Denied { reason, .. } => shown(&match flow.verdict.policy() {
            Some(policy) => format!("denied by {policy}"),
            None => format!("denied: {reason}"),
        }),
    };
    if let Some(percent @ ..100) = flow.failed_percent {
        failure = format!("{percent} % {failure}");
    }
    if flow.ipv6 {
        failure.push_str(", over IPv6");
    }
    if let Some((ended, span)) = flow.ended_secs().zip(flow.span) {
        failure += &format!(", {}", period(ended, span.secs()));
    }
    match flow.sent.max(flow.received) < FEW_BYTES {
        true => failure,
        false => format!("{columns}  {failure}"),
    }
}

/// Formats bytes a second as bits, with two digits.
fn bits(bytes: u64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "two digits are shown")]
    let mut rate = bytes as f64 * 8.0;
    let mut units = ["b/s", "kb/s", "Mb/s", "Gb/s"].into_iter();
    let mut unit = units.next().unwrap_or_default();
    for larger in units {
        if rate < 999.5 {
            break;
        }
        (rate, unit) = (rate / 1000.0, larger);
    }
    match rate < 9.95 && unit != "b/s" {
        true => format!("{rate:.1} {unit}"),
        false => format!("{rate:.0} {unit}"),
    }
}

fn opened(rate: f64) -> String {
    match rate {
        0.0 => "0/s".to_owned(),
        ..0.05 => "<0.1/s".to_owned(),
        ..9.95 => format!("{rate:.1}/s"),
        _ => format!("{rate:.0}/s"),
    }
}

#[cfg(test)]
mod tests {
    use control::{EndKind, NodeReport};
    use policy::{NetworkPolicy, Reason, Selector};

    use super::*;

    fn flow(from: &str, to: &str, protocol: &str, port: u16, verdict: FlowVerdict) -> Flow {
        let end = |name: &str| FlowEnd {
            name: name.to_owned(),
            kind: EndKind::Pod,
            node: None,
        };
        Flow {
            from: end(from),
            to: end(to),
            protocol: protocol.to_owned(),
            port,
            sent: 250_000_000,
            received: 5_125_000,
            opened: 0.34,
            verdict,
            ipv6: false,
            failed_percent: None,
            span: None,
        }
    }

    #[test]
    fn page_shows_traffic_failures_and_missing_nodes() {
        let policy = NetworkPolicy {
            namespace: "payments".to_owned(),
            name: "db-clients".to_owned(),
            pods: Selector::default(),
            ingress: None,
            egress: None,
        };
        let denied = FlowVerdict::Denied {
            reason: "any wording".to_owned(),
            policy: Reason::Isolated(vec![&policy]).policies(),
            ago_secs: 3,
        };
        let unanswered = FlowVerdict::Unanswered {
            for_secs: 12,
            failure: control::Failure::Unanswered,
        };
        let forwarded = || FlowVerdict::Forwarded;
        let survey = Survey {
            reports: vec![NodeReport::default(); 2],
            missing: vec![MissingNode {
                name: "node-3".to_owned(),
                reason: "it is unreachable".to_owned(),
            }],
            flows: Flows {
                rows: vec![
                    flow("shop/worker", "kafka/broker", "tcp", 9092, forwarded()),
                    Flow {
                        sent: 60,
                        received: 0,
                        ..flow("shop/api", "payments/db", "tcp", 5432, denied)
                    },
                    flow("shop/web", "shop/cart", "tcp", 8080, unanswered),
                    flow(
                        "shop/\u{1b}[2J\u{202e}",
                        "2001:db8::1",
                        "udp",
                        53,
                        forwarded(),
                    ),
                    flow("others", "others", "", 0, forwarded()),
                    flow("shop/web", "node-1", "icmp", 0, forwarded()),
                ],
                total: 9,
                failed: 4,
                measured_secs: Some(4.2),
                problem: None,
            },
            ..Survey::default()
        };
        let expected = "\
FROM                    TO                         SENT   RECEIVED  NEW CONNECTIONS
shop/worker             kafka/broker:9092      2.0 Gb/s    41 Mb/s  0.3/s
shop/api                payments/db:5432      denied by NetworkPolicy payments/db-clients
shop/web                shop/cart:8080         2.0 Gb/s    41 Mb/s  0.3/s  no answer for 12 s
shop/\\u{1b}[2J\\u{202e}  [2001:db8::1]:53/udp   2.0 Gb/s    41 Mb/s  0.3/s
others                  others                 2.0 Gb/s    41 Mb/s  0.3/s
shop/web                node-1 icmp            2.0 Gb/s    41 Mb/s  0.3/s
and at least 3 more: name an end, or raise --limit
2 of them fail: --failed shows them
no report from node-3: it is unreachable
averaged over 4 s; 2 of 3 nodes answered
";
        let page = Page(&survey, false).to_string();
        assert_eq!(page, expected, "\n{page}");
        assert_eq!(
            Page(&Survey::default(), false).to_string(),
            "no flows\nwithout rates; 0 of 0 nodes answered\n"
        );
    }

    #[test]
    fn unknown_names_are_no_silence() {
        use clap::{Args as _, FromArgMatches as _};
        let cluster = ClusterView {
            nodes: vec!["node-1".to_owned()],
            pods: vec![control::PodView {
                name: "shop/db-0".to_owned(),
                workload: None,
                node: "node-1".to_owned(),
                addresses: Vec::new(),
            }],
            policies: Vec::new(),
        };
        for (line, is_known) in [
            ("shop/db:5432 --from 10.0.0.0/8 --node node-1", true),
            ("--to fd00::/8 --from node-1", true),
            ("--to shop/bd", false),
            ("--node node-9", false),
        ] {
            let command = Args::augment_args(clap::Command::new("flows").no_binary_name(true));
            let args = Args::from_arg_matches(&command.get_matches_from(line.split(' ')));
            assert_eq!(
                args.unwrap().check_names(&cluster, |_| false).is_ok(),
                is_known,
                "{line}"
            );
        }
    }

    #[test]
    fn rates_have_two_digits() {
        for (bytes, expected) in [
            (0, "0 b/s"),
            (1, "8 b/s"),
            (124, "992 b/s"),
            (125, "1.0 kb/s"),
            (1_243, "9.9 kb/s"),
            (1_250, "10 kb/s"),
            (124_980, "1.0 Mb/s"),
            (u64::from(u32::MAX), "34 Gb/s"),
        ] {
            assert_eq!(bits(bytes), expected, "{bytes}");
        }
        let rates = [0.0, 0.01, 0.5, 12.3].map(opened);
        assert_eq!(rates, ["0/s", "<0.1/s", "0.5/s", "12/s"]);
    }
}
