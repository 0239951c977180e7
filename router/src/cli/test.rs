//! `weft test`: checks that pods and nodes reach each other, between all nodes of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::process::ExitCode;

use control::{TestCheck, TestReport, TestRequest, TestResult};
use lab::format::FormatArgs;
use wire::PeerName;

use super::doctor::checks::slow_links;
use super::print_error;
use super::router::{DEADLINE, RouterArgs};

/// Largest number of nodes whose matrix fits [`WIDTH`].
const MATRIX: usize = 9;
const WIDTH: usize = 80;
/// Width of node names in the matrix.
const NAME: usize = 14;
/// Most lines about failures.
const FAILURES: usize = 20;

/// Flags of `weft test`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Test only these nodes
    #[arg(value_name = "NODE")]
    nodes: Vec<PeerName>,

    #[command(flatten)]
    output: FormatArgs,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> ExitCode {
    let nodes = args.nodes.clone();
    let client = args
        .router
        .client_within(TestRequest::TIME_LIMIT + DEADLINE)
        .patient();
    let report = match client.test(&TestRequest { nodes }) {
        Ok(report) => report,
        Err(error) => {
            print_error(error);
            return ExitCode::FAILURE;
        }
    };
    if args.output.is_json() {
        match serde_json::to_string_pretty(&report) {
            Ok(json) => println!("{json}"),
            Err(error) => {
                print_error(format_args!("cannot write the report as JSON: {error}"));
                return ExitCode::FAILURE;
            }
        }
    } else {
        print!("{}", Page(&report));
        let status = args.router.client().status();
        for slow in status.iter().flat_map(slow_links) {
            print!(
                "{}",
                wrapped(&format!("note: {}: {}", slow.what, slow.remedy))
            );
        }
    }
    if report.passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Formats a report as text.
struct Page<'a>(&'a TestReport);

impl fmt::Display for Page<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = self.0;
        let (six, four): (Vec<_>, Vec<_>) = report.results.iter().cloned().partition(|r| r.ipv6);
        let mut addresses = report.nodes.iter().filter_map(|node| node.address);
        if six.is_empty() || !addresses.any(|address| address.is_ipv4()) {
            Section(report).fmt(f)?;
        } else {
            for (title, results) in [("IPv4", four), ("\nIPv6", six)] {
                let nodes = report.nodes.clone();
                let part = TestReport {
                    passed: report.passed,
                    nodes,
                    results,
                };
                write!(f, "{title}\n{}", Section(&part))?;
            }
        }
        let missed = missed(report);
        for note in missed.iter().take(FAILURES) {
            f.write_str(&wrapped(note))?;
        }
        if report.passed {
            let has = |check| report.results.iter().any(|result| result.check == check);
            f.write_str(match (has(TestCheck::Host), has(TestCheck::Pod)) {
                _ if !missed.is_empty() => {
                    "passed: ping, full-size packets, TCP, DNS-sized UDP, and from pods to bridges\n"
                }
                (true, _) => {
                    "passed: ping, full-size packets, TCP, DNS-sized UDP, and from pods to nodes\n"
                }
                // A second network.
                (false, true) => "passed: ping, full-size packets, TCP and DNS-sized UDP\n",
                (false, false) => "passed: a port was attached; there is no other node to check\n",
            })?;
        }
        Ok(())
    }
}

/// A note for each own address of a node that pods miss, although they reach its bridge.
fn missed(report: &TestReport) -> Vec<String> {
    let mut clients = BTreeMap::<_, Vec<_>>::new();
    for result in report.results.iter().filter(|one| one.error.is_none()) {
        for address in &result.missed {
            clients
                .entry((&result.to, address))
                .or_default()
                .push(&result.from);
        }
    }
    let notes = clients.into_iter().map(|((node, address), from)| {
        format!(
            "note: {address} of {node} answers no ping of pods on {}. If they need it, check the \
             firewalls, or set --pods-to-nodes overlay unless `weft status egress` lists it",
            control::first_few(from, 3)
        )
    });
    notes.collect()
}

/// Formats the results of one family.
struct Section<'a>(&'a TestReport);

impl fmt::Display for Section<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = self.0;
        if report.nodes.len() <= MATRIX {
            f.write_str(&matrix(report))?;
        } else {
            let pods = || report.results.iter().filter(|r| r.check == TestCheck::Pod);
            let reached = pods().filter(|result| result.rtt_us.is_some()).count();
            let (nodes, pairs) = (report.nodes.len(), nodes_to_nodes(report.nodes.len()));
            writeln!(
                f,
                "{nodes} nodes: pods reach each other in {reached} of {pairs} directions"
            )?;
            if let Some(slowest) = pods().max_by_key(|result| result.rtt_us) {
                let time = millis(slowest.rtt_us.unwrap_or(0));
                let slowest = format!("slowest: {} to {}, {time} ms", slowest.from, slowest.to);
                f.write_str(&wrapped(&slowest))?;
            }
        }
        let failures = failures(report);
        for failure in failures.iter().take(FAILURES) {
            f.write_str(&wrapped(failure))?;
        }
        if let Some(more) = failures.len().checked_sub(FAILURES + 1) {
            writeln!(f, "and {} more: weft test --json shows all", more + 1)?;
        }
        Ok(())
    }
}

const fn nodes_to_nodes(nodes: usize) -> usize {
    nodes * nodes.saturating_sub(1)
}

/// Round trips from pod to pod. The diagonal has those from a pod to its own node.
fn matrix(report: &TestReport) -> String {
    let mut text = format!("{:<17}", "ms from, to");
    for column in 1..=report.nodes.len() {
        text += &format!("{column:>7}");
    }
    text.push('\n');
    for (row, from) in report.nodes.iter().enumerate() {
        let name: String = from.name.as_str().chars().take(NAME).collect();
        text += &format!("{:<17}", format!("{} {name}", row + 1));
        for to in &report.nodes {
            let results = report.results.iter();
            let cell: Vec<_> = results
                .filter(|result| result.from == from.name && result.to == to.name)
                .collect();
            text += &format!("{:>7}", self::cell(&cell));
        }
        text.push('\n');
    }
    text
}

/// The round trip, or a word for the check that failed.
fn cell(results: &[&TestResult]) -> String {
    let failed = |check| {
        let mut failed = results.iter().filter(|result| result.error.is_some());
        failed.any(|result| result.check == check)
    };
    let shown = [TestCheck::Pod, TestCheck::Host];
    let shown = shown
        .iter()
        .find_map(|check| results.iter().find(|result| result.check == *check));
    let word = if failed(TestCheck::Pod) {
        "lost"
    } else if failed(TestCheck::FullSize) {
        "size"
    } else if failed(TestCheck::Tcp) {
        "tcp"
    } else if failed(TestCheck::Dns) {
        "udp"
    } else if failed(TestCheck::Host) {
        "host"
    } else {
        return shown.map_or_else(|| "-".to_owned(), |r| millis(r.rtt_us.unwrap_or(0)));
    };
    word.to_owned()
}

pub(super) fn millis(micros: u64) -> String {
    match micros {
        0..10_000 => format!("{}.{:02}", micros / 1000, micros % 1000 / 10),
        10_000..100_000 => format!("{}.{}", micros / 1000, micros % 1000 / 100),
        _ => (micros / 1000).to_string(),
    }
}

/// Failures grouped by cause: nodes that took no part, isolated nodes, then directions.
pub(super) fn failures(report: &TestReport) -> Vec<String> {
    let mut lines = Vec::new();
    for node in &report.nodes {
        if let Some(problem) = &node.problem {
            lines.push(format!("{}: {problem}", node.name));
        }
    }
    let pods = || report.results.iter().filter(|r| r.check == TestCheck::Pod);
    let passed = pods().filter(|result| result.error.is_none());
    let connected: BTreeSet<_> = passed.flat_map(|r| [&r.from, &r.to]).collect();
    let lost: BTreeSet<_> = pods()
        .filter(|result| result.error.is_some())
        .map(|result| (&result.from, &result.to))
        .collect();
    // With only two nodes, neither is more isolated than the other.
    let tested = report.nodes.iter().filter(|node| node.address.is_some());
    let mut alone = BTreeMap::new();
    if tested.count() > 2 {
        // A node's own results are more precise than those of others about it.
        let own = pods().map(|result| (&result.from, result));
        let others = pods().map(|result| (&result.to, result));
        for (node, result) in own.chain(others) {
            if let Some(error) = &result.error
                && !connected.contains(node)
            {
                alone.entry(node).or_insert(error);
            }
        }
    }
    for (node, error) in &alone {
        lines.push(format!("{node} reaches no other node: {error}"));
    }
    let mut causes: BTreeMap<(&PeerName, String), Vec<&str>> = BTreeMap::new();
    for result in &report.results {
        let Some(error) = &result.error else {
            continue;
        };
        let (from, to) = (&result.from, &result.to);
        let implied = result.check != TestCheck::Pod && lost.contains(&(from, to));
        let known = from != to && (alone.contains_key(from) || alone.contains_key(to));
        if implied || known {
            continue;
        }
        let what = match result.check {
            TestCheck::Pod | TestCheck::Tcp | TestCheck::Other => "",
            TestCheck::Host | TestCheck::Node => "from pod to node: ",
            TestCheck::FullSize => "full-size packets: ",
            TestCheck::Dns => "DNS-sized UDP: ",
        };
        let to = causes.entry((&result.from, format!("{what}{error}")));
        to.or_default().push(result.to.as_str());
    }
    let causes = causes.into_iter();
    lines.extend(causes.map(|((from, cause), to)| format!("{from} to {}: {cause}", to.join(", "))));
    lines
}

/// Wraps a text at [`WIDTH`] and indents all lines but the first.
fn wrapped(text: &str) -> String {
    let mut lines = String::new();
    let mut used = 0;
    for word in text.split_whitespace() {
        let length = word.chars().count();
        if used > 0 && used + 1 + length > WIDTH {
            lines.push_str("\n  ");
            used = 2;
        } else if used > 0 {
            lines.push(' ');
            used += 1;
        }
        lines.push_str(word);
        used += length;
    }
    lines.push('\n');
    lines
}

#[cfg(test)]
mod tests {
    use control::TestedNode;

    use super::*;

    fn name(n: usize) -> PeerName {
        format!("ip-10-0-0-{n}.example.internal").parse().unwrap()
    }

    /// A report in which these checks fail.
    fn report(nodes: usize, fails: impl Fn(usize, usize, TestCheck) -> bool) -> TestReport {
        use TestCheck::{Dns, FullSize, Host, Pod};
        let mut results = Vec::new();
        for (from, to) in (1..=nodes).flat_map(|from| (1..=nodes).map(move |to| (from, to))) {
            for check in [Host, Pod, FullSize, Dns] {
                if from == to && check != Host {
                    continue;
                }
                let failed = fails(from, to, check);
                results.push(TestResult {
                    from: name(from),
                    to: name(to),
                    check,
                    rtt_us: (!failed).then_some(1234),
                    error: failed.then(|| "no answer to 5 pings".to_owned()),
                    ipv6: false,
                    missed: Vec::new(),
                });
            }
        }
        TestReport {
            passed: results.iter().all(|result| result.error.is_none()),
            nodes: (1..=nodes)
                .map(|n| TestedNode {
                    name: name(n),
                    version: None,
                    address: Some([10, 32, 0, 1].into()),
                    problem: None,
                })
                .collect(),
            results,
        }
    }

    #[test]
    fn nine_nodes_fit_80_columns() {
        for nodes in [1, 9, 10, 100] {
            for lost in [false, true] {
                let page = Page(&report(nodes, |from, to, _| lost && from != to)).to_string();
                let widest = page.lines().map(|line| line.chars().count()).max();
                assert!(widest <= Some(80), "{page}");
                assert!(page.lines().count() <= 35, "{page}");
            }
        }
        let page = Page(&report(2, |_, _, _| false)).to_string();
        let expected = "\
ms from, to            1      2
1 ip-10-0-0-1.ex    1.23   1.23
2 ip-10-0-0-2.ex    1.23   1.23
passed: ping, full-size packets, TCP, DNS-sized UDP, and from pods to nodes
";
        assert_eq!(page, expected);
    }

    #[test]
    fn each_cause_is_one_line() {
        let full = |from, to, check| (from, check) == (1, TestCheck::FullSize) && to > 1;
        let lines = failures(&report(3, full));
        let expected = format!(
            "{} to {}, {}: full-size packets: no answer to 5 pings",
            name(1),
            name(2),
            name(3)
        );
        assert_eq!(lines, [expected]);
        let cut_off = |from, to, _| from != to && (from == 2 || to == 2);
        let lines = failures(&report(4, cut_off));
        let expected = format!("{} reaches no other node: no answer to 5 pings", name(2));
        assert_eq!(lines, [expected]);
    }

    #[test]
    fn above_nine_nodes_only_faulty_ones_are_listed() {
        let report = report(10, |from, to, _| from != to && (from == 7 || to == 7));
        let page = Page(&report).to_string();
        assert!(page.starts_with("10 nodes: pods reach each other in 72 of 90 directions\n"));
        let fault = format!("\n{} reaches no other node: ", name(7));
        assert!(page.contains(&fault), "{page}");
    }
}
