//! `weft flows`: shows who talks to whom in the cluster.

use std::fmt;
use std::net::IpAddr;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::Duration;

use control::{
    ClusterView, Flow, FlowEnd, FlowQuery, FlowVerdict, Flows, FlowsBy, MissingNode, Survey,
    SurveyRequest,
};
use serde::Serialize;
use wire::PeerName;

use super::router::RouterArgs;
use super::status::{Format, follow};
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
    /// Only flows from or to these pods, workloads, namespaces, nodes or addresses, or parts of
    /// their names
    #[arg(value_name = "NAME")]
    about: Vec<String>,

    /// Only flows from this pod, workload, namespace, node or address
    #[arg(long, value_name = "NAME")]
    from: Option<String>,

    /// Only flows to this pod, workload, namespace, node or address
    #[arg(long, value_name = "NAME")]
    to: Option<String>,

    /// Only flows to this port
    #[arg(long)]
    port: Option<u16>,

    /// Only flows from or to this node and its pods. With two, those between them
    #[arg(long = "node", value_name = "NODE")]
    nodes: Vec<PeerName>,

    /// Only flows that are denied or get no answer
    #[arg(long)]
    failed: bool,

    /// Show each pod by itself, not its workload
    #[arg(long)]
    pods: bool,

    /// Show namespaces
    #[arg(long, conflicts_with = "pods")]
    namespaces: bool,

    /// Most flows to show
    #[arg(long, short = 'n', default_value_t = FlowQuery::MOST)]
    limit: usize,

    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,

    /// Refresh until Ctrl-C
    #[arg(long)]
    watch: bool,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> ExitCode {
    if args.watch {
        let page = || ask(args).unwrap_or_else(|error| format!("weft: {error}\n"));
        follow::refresh(REFRESH, page);
    }
    match ask(args) {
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

/// Asks until all nodes know their rates, and formats the answer as the flags say.
fn ask(args: &Args) -> Result<String, String> {
    let request = SurveyRequest {
        flows: Some(args.query()),
        only_flows: true,
        ..SurveyRequest::default()
    };
    let client = args.router.client();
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
        args.check_names(&cluster)?;
    }
    match args.output {
        Format::Text => Ok(Page(&survey).to_string()),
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
    fn check_names(&self, cluster: &ClusterView) -> Result<(), String> {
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
        };
        let mut names = self.about.iter().chain(&self.from).chain(&self.to);
        match names.find(|name| name.parse::<IpAddr>().is_err() && !is_known(name)) {
            Some(name) => Err(format!(
                "no pod, workload, namespace or node is called {}: `weft flows` shows all flows",
                shown(name)
            )),
            None => Ok(()),
        }
    }

    fn query(&self) -> FlowQuery {
        FlowQuery {
            about: self.about.clone(),
            from: self.from.clone(),
            to: self.to.clone(),
            port: self.port,
            nodes: self.nodes.clone(),
            failed: self.failed,
            by: match (self.pods, self.namespaces) {
                (true, _) => FlowsBy::Pod,
                (_, true) => FlowsBy::Namespace,
                _ => FlowsBy::Workload,
            },
            limit: self.limit,
        }
    }
}

/// The flows as text.
struct Page<'a>(&'a Survey);

impl fmt::Display for Page<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Survey {
            reports,
            missing,
            flows,
            ..
        } = self.0;
        let ends = flows.rows.iter();
        let ends: Vec<_> = ends
            .map(|flow| [shown(&flow.from.name), server(flow)])
            .collect();
        let width = |column: usize, title: &str| {
            let widths = ends.iter().map(|ends| ends[column].chars().count());
            widths.chain([title.len()]).max().unwrap_or(0)
        };
        let [from, to] = [width(0, "FROM"), width(1, "TO")];
        if !ends.is_empty() {
            let titles = format!("{:>9}  {:>9}  CONNECTIONS", "SENT", "RECEIVED");
            writeln!(f, "{:from$}  {:to$}  {titles}", "FROM", "TO")?;
        }
        for (flow, [client, server]) in flows.rows.iter().zip(&ends) {
            writeln!(f, "{client:from$}  {server:to$}  {}", result(flow))?;
        }
        let left_out = flows.total.saturating_sub(flows.rows.len() as u64);
        match (ends.is_empty(), left_out) {
            (true, _) => writeln!(f, "no flows")?,
            (false, 0) => {}
            (false, more) => {
                writeln!(f, "and at least {more} more: name an end, or raise --limit")?
            }
        }
        let failed = flows.rows.iter();
        let failed = failed.filter(|flow| flow.verdict != FlowVerdict::Forwarded);
        let hidden = flows.failed.saturating_sub(failed.count() as u64);
        if hidden > 0 {
            writeln!(
                f,
                "{hidden} of them are denied or get no answer: --failed shows them"
            )?;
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
                "since {:.0} s, from {answered} of {all} nodes",
                secs.max(1.0)
            ),
            None => writeln!(f, "without rates, from {answered} of {all} nodes"),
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
        FlowVerdict::Unanswered { for_secs } => format!("no answer for {for_secs} s"),
        FlowVerdict::Denied { reason, .. } => shown(&denied(reason)),
    };
    if flow.ipv6 {
        failure.push_str(", over IPv6");
    }
    match flow.sent.max(flow.received) < FEW_BYTES {
        true => failure,
        false => format!("{columns}  {failure}"),
    }
}

/// Shortens a [`policy::Reason`] to the policy.
fn denied(reason: &str) -> String {
    let isolated = reason.strip_prefix("no rule of ");
    let isolated = isolated.and_then(|rest| rest.strip_suffix(" allows it"));
    let forbidden = reason.strip_suffix(" forbids it");
    let forbidden = forbidden.and_then(|rest| Some(rest.split_once(" of ")?.1));
    match isolated.or(forbidden) {
        Some(policy) => format!("denied by {policy}"),
        None => format!("denied: {reason}"),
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
            reason: Reason::Isolated(vec![&policy]).to_string(),
            ago_secs: 3,
        };
        let unanswered = FlowVerdict::Unanswered { for_secs: 12 };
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
FROM                    TO                         SENT   RECEIVED  CONNECTIONS
shop/worker             kafka/broker:9092      2.0 Gb/s    41 Mb/s  0.3/s
shop/api                payments/db:5432      denied by NetworkPolicy payments/db-clients
shop/web                shop/cart:8080         2.0 Gb/s    41 Mb/s  0.3/s  no answer for 12 s
shop/\\u{1b}[2J\\u{202e}  [2001:db8::1]:53/udp   2.0 Gb/s    41 Mb/s  0.3/s
others                  others                 2.0 Gb/s    41 Mb/s  0.3/s
shop/web                node-1 icmp            2.0 Gb/s    41 Mb/s  0.3/s
and at least 3 more: name an end, or raise --limit
2 of them are denied or get no answer: --failed shows them
no report from node-3: it is unreachable
since 4 s, from 2 of 3 nodes
";
        let page = Page(&survey).to_string();
        assert_eq!(page, expected, "\n{page}");
        assert_eq!(
            Page(&Survey::default()).to_string(),
            "no flows\nwithout rates, from 0 of 0 nodes\n"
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
                args.unwrap().check_names(&cluster).is_ok(),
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
