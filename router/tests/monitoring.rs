//! Checks `deploy/monitoring` and docs/metrics.md against the metrics of running routers.

#![expect(clippy::unwrap_used, reason = "any unexpected result fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use lab::interrupt::Interrupt;
use lab::layout::Layout;
use lab::progress::Progress;
use lab::world::{Node, World, WorldOptions};
use router::rules::drop_texts;
use serde_json::Value;
use wire::Trouble;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const ALERTS: &str = "deploy/monitoring/alerts.yaml";
/// In the list of alerts, those for conditions come last.
const CONDITIONS: &str = "    - name: weft-conditions\n      rules:\n";
/// Time limit for the first measurements.
const PATIENCE: Duration = Duration::from_secs(60);
/// What Prometheus asks for.
const OPENMETRICS: &str = "application/openmetrics-text;version=1.0.0;q=0.5,*/*;q=0.2";

/// Names that are in people's dashboards.
const OLD_NAMES: &[&str] = &[
    "weft_build_info",
    "weft_conditions",
    "weft_drops_total",
    "weft_ipam_addresses",
    "weft_ipam_pending",
    "weft_ipam_plan",
    "weft_ipam_ready",
    "weft_link_bytes_total",
    "weft_link_encrypted",
    "weft_link_frames_total",
    "weft_link_mtu_bytes",
    "weft_link_next_hop",
    "weft_link_path",
    "weft_link_rtt_seconds",
    "weft_macs",
    "weft_mtu_bytes",
    "weft_network_policies",
    "weft_peers",
    "weft_start_time_seconds",
    "weft_tap_rx_frames_total",
    "weft_tx_datagrams_total",
    "weft_underlay_mtu_bytes",
];

/// The metrics of a router in Prometheus' text format and in OpenMetrics.
static SCRAPED: LazyLock<[String; 2]> = LazyLock::new(scrape);

#[test]
#[ignore = "needs promtool: .ci/run"]
fn promtool_accepts_the_metrics() {
    promtool(&["check", "metrics"], &SCRAPED[0]);
}

#[test]
#[ignore = "needs promtool: .ci/run"]
fn promtool_accepts_the_alerts() {
    let rules = yaml(&read(ALERTS))["spec"].to_string();
    promtool(&["check", "rules", "/dev/stdin"], &rules);
}

/// Runs promtool with these arguments and this input. It may not complain.
fn promtool(arguments: &[&str], input: &str) {
    let mut promtool = Command::new("promtool")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("promtool is installed");
    write!(promtool.stdin.take().unwrap(), "{input}").unwrap();
    let output = promtool.wait_with_output().unwrap();
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
}

/// The metrics of one of two nodes that enforce policies, have a condition, and have measured their
/// link.
fn scrape() -> [String; 2] {
    let policies = tempfile::tempdir().unwrap();
    let options = WorldOptions {
        layout: Layout {
            name: format!("wm{}", std::process::id()),
            nodes: 2,
            pods: 1,
            underlay_mtu: 1500,
            underlay: lab::layout::Families::Ipv4,
        },
        weft: PathBuf::from(env!("CARGO_BIN_EXE_weft")),
        cni: None,
        detached: false,
        supervised: false,
        policies: None,
        encrypted: true,
        router_args: vec![
            "--password-transition=on".into(),
            "--range=dual".into(),
            "--policies".into(),
            policies.path().into(),
        ],
    };
    let world = World::build(&options, &Interrupt::default(), &mut Progress::silent());
    let world = world.unwrap_or_else(|error| panic!("no cluster (are you root?): {error:#}"));
    let end = Instant::now() + PATIENCE;
    let measured = [
        "weft_link_loss_ratio{",
        "weft_link_rtt_seconds{",
        "weft_link_next_hop{",
        "weft_link_next_hop_ipv6{",
    ];
    loop {
        let text = get(&world.nodes[0], "*/*", "text/plain; version=0.0.4");
        if measured.iter().all(|metric| text.contains(metric)) {
            let openmetrics = "application/openmetrics-text; version=1.0.0";
            return [text, get(&world.nodes[0], OPENMETRICS, openmetrics)];
        }
        assert!(Instant::now() < end, "the link is not measured: {text}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// The metrics for a client that accepts these types. They must have this one.
fn get(node: &Node, accept: &str, content_type: &str) -> String {
    let ask = || {
        let mut stream = TcpStream::connect("127.0.0.1:6782")?;
        write!(
            stream,
            "GET /metrics HTTP/1.1\r\nhost: weft\r\naccept: {accept}\r\n\r\n"
        )?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).map(|_| answer)
    };
    let answer = node.netns.run(ask).unwrap().unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    assert!(
        head.contains(&format!("content-type: {content_type}; charset=utf-8")),
        "{head}"
    );
    body.to_owned()
}

/// A metric of the text format.
#[derive(Debug, Default)]
struct Metric {
    help: &'static str,
    /// The values of each label.
    labels: BTreeMap<&'static str, BTreeSet<&'static str>>,
}

/// All metrics, by name.
fn metrics() -> BTreeMap<&'static str, Metric> {
    let mut metrics = BTreeMap::<_, Metric>::new();
    for line in SCRAPED[0]
        .lines()
        .filter(|line| !line.starts_with("# TYPE"))
    {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|l| l.split_once(' ')) {
            metrics.entry(name).or_default().help = help;
        } else if let Some((name, labels)) = line.split_once('{') {
            let labels = labels.rsplit_once('}').unwrap().0;
            for (label, value) in labels.split(',').filter_map(|label| label.split_once('=')) {
                let metric = metrics.get_mut(name).unwrap();
                metric
                    .labels
                    .entry(label)
                    .or_default()
                    .insert(value.trim_matches('"'));
            }
        }
    }
    // A healthy router has no sample with these labels.
    let failing = metrics.get_mut("weft_connection_failure_ratio").unwrap();
    failing.labels.entry("server").or_default();
    let denied = metrics.get_mut("weft_policy_denied_total").unwrap();
    denied.labels.entry("namespace").or_default();
    denied.labels.entry("policy").or_default();
    metrics
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn both_formats_have_the_same_samples() {
    let samples = |text: &'static str| -> BTreeSet<&str> {
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        lines.map(|line| line.rsplit_once(' ').unwrap().0).collect()
    };
    let [text, openmetrics] = &*SCRAPED;
    assert_eq!(samples(text), samples(openmetrics));
    assert!(openmetrics.ends_with("\n# EOF\n"), "{openmetrics}");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn old_names_remain() {
    let metrics = metrics();
    // Only routers with network policies have it.
    let missing = OLD_NAMES
        .iter()
        .filter(|name| !metrics.contains_key(**name));
    assert_eq!(missing.collect::<Vec<_>>(), [&"weft_network_policies"; 0]);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn queries_use_existing_metrics() {
    let metrics = metrics();
    let dashboard: Value =
        serde_json::from_str(&read("deploy/monitoring/weft-dashboard.json")).unwrap();
    let mut queries = Vec::new();
    strings(&dashboard, &["expr", "legendFormat"], &mut queries);
    strings(
        &yaml(&read(ALERTS)),
        &["expr", "summary", "description"],
        &mut queries,
    );
    assert!(queries.len() > 60, "{queries:?}");
    for query in &queries {
        let faults = faults(query, &metrics);
        assert!(faults.is_empty(), "{faults:?} in {query}");
    }
    // The check itself finds mistakes.
    for wrong in [
        "weft_no_metric",
        "weft_peers{status=\"up\"}",
        "weft_peers{state=\"upp\"}",
        "sum by (node) (weft_peers)",
        "{{ $labels.nodes }}",
    ] {
        assert_eq!(faults(wrong, &metrics).len(), 1, "{wrong}");
    }
}

/// The strings under these keys.
fn strings(value: &Value, keys: &[&str], found: &mut Vec<String>) {
    match value {
        Value::Array(list) => list.iter().for_each(|value| strings(value, keys, found)),
        Value::Object(object) => {
            for (key, value) in object {
                match value.as_str().filter(|_| keys.contains(&&key[..])) {
                    Some(text) => found.push(text.to_owned()),
                    None => strings(value, keys, found),
                }
            }
        }
        _ => {}
    }
}

/// Names of metrics and labels, and values of labels, that no router has.
fn faults(query: &str, metrics: &BTreeMap<&str, Metric>) -> Vec<String> {
    let name = |text: &str| -> String {
        let is_part = |letter: &char| letter.is_ascii_alphanumeric() || *letter == '_';
        text.trim_start().chars().take_while(is_part).collect()
    };
    let mut faults = Vec::new();
    for (start, _) in query.match_indices("weft_") {
        let used = name(&query[start..]);
        let Some(metric) = metrics.get(&used[..]) else {
            faults.push(used);
            continue;
        };
        let rest = query[start + used.len()..].strip_prefix('{');
        let matchers = rest
            .and_then(|rest| rest.split_once('}'))
            .map_or("", |(all, _)| all);
        for matcher in matchers.split(',').filter(|matcher| !matcher.is_empty()) {
            let label = name(matcher);
            let values = matcher.split('"').nth(1).unwrap().split('|');
            let live = metric.labels.get(&label[..]).into_iter().flatten().copied();
            let known: Vec<_> = live.chain(documented(&label)).collect();
            let exists = |value: &str| {
                known.iter().any(|known| match value.strip_suffix(".*") {
                    Some(start) => known.starts_with(start),
                    None => *known == value,
                })
            };
            if !values.clone().all(exists) {
                faults.push(matcher.to_owned());
            }
        }
    }
    // Prometheus adds the instance. The text of an alert has no metric.
    let is_text = !query.contains("weft_");
    let is_label = |label: &str| {
        let mut used = metrics
            .iter()
            .filter(|(name, _)| is_text || query.contains(**name));
        label == "instance" || used.any(|(_, metric)| metric.labels.contains_key(label))
    };
    let lists = ["by (", "on ("]
        .into_iter()
        .flat_map(|start| query.split(start).skip(1));
    let lists = lists.filter_map(|rest| rest.split(')').next());
    let templates = query.split("{{").skip(1).map(|rest| rest.trim_start());
    let templates = templates.filter(|rest| !rest.starts_with("$value"));
    let templates = templates.map(|rest| rest.trim_start_matches("$labels."));
    let labels = lists
        .flat_map(|list| list.split(','))
        .chain(templates)
        .map(name);
    faults.extend(labels.filter(|label| !is_label(label)));
    faults
}

/// The values in docs/conditions.md and docs/drop-reasons.md. A router has only those that occur.
fn documented(label: &str) -> Vec<&'static str> {
    match label {
        "condition" => Trouble::ALL.iter().map(|one| one.name()).collect(),
        "reason" => drop_texts().map(|text| text.reason).collect(),
        _ => Vec::new(),
    }
}

/// The group of alerts for conditions is generated from their documentation.
#[test]
fn each_condition_has_an_alert() {
    let text = read(ALERTS);
    let (before, _) = text.split_once(CONDITIONS).unwrap();
    let alerts: String = Trouble::ALL.iter().map(|one| alert(*one)).collect();
    up_to_date(ALERTS, &format!("{before}{CONDITIONS}{alerts}"));
}

fn alert(condition: Trouble) -> String {
    let name = condition.name();
    let words = name
        .split('_')
        .map(|word| word[..1].to_uppercase() + &word[1..]);
    let severity = condition.harm().map_or("warning", |_| "critical");
    let summary = condition
        .harm()
        .map_or_else(|| name.replace('_', " "), str::to_owned);
    // An alert has no links, so it names the page.
    let mut parts = condition.meaning().split('[');
    let mut meaning = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (_, link) = part.split_once("](").unwrap();
        meaning += &format!("docs/{}", link.replacen(')', "", 1));
    }
    let quote = |text: String| text.replace('\'', "''");
    format!(
        "        - alert: Weft{}
          expr: weft_conditions{{condition=\"{name}\"}} > 0
          for: 5m
          labels:
            severity: {severity}
          annotations:
            summary: '{{{{ $labels.instance }}}}: {}'
            description: '{}. `weft status` on the node has the details.'
",
        words.collect::<String>(),
        quote(summary),
        quote(meaning),
    )
}

/// The tables of metrics are generated. Most counters are for developers and have no row.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn metrics_are_documented() {
    const PAGE: &str = "docs/metrics.md";
    let metrics = metrics();
    let documented = metrics
        .iter()
        .filter(|(_, metric)| !metric.help.starts_with("Total of "));
    let rows = documented.map(|(name, metric)| {
        let labels: Vec<_> = metric
            .labels
            .keys()
            .map(|label| format!("`{label}`"))
            .collect();
        format!("| `{name}` | {} | {} |\n", labels.join(", "), metric.help)
    });
    let page = with_rows(
        &read(PAGE),
        "| metric | labels | meaning |\n| --- | --- | --- |\n",
        rows,
    );
    up_to_date(PAGE, &page);
}

/// Replaces the rows of the table with this header.
fn with_rows(page: &str, header: &str, rows: impl Iterator<Item = String>) -> String {
    let (before, table) = page.split_once(header).expect("the page has this table");
    let is_row = |line: &&str| line.starts_with('|');
    let after: String = table.split_inclusive('\n').skip_while(is_row).collect();
    format!("{before}{header}{}{after}", rows.collect::<String>())
}

/// Fails if a file differs from its generated contents.
fn up_to_date(file: &str, expected: &str) {
    if read(file) != expected {
        let new = std::env::temp_dir().join(file.replace('/', "-"));
        std::fs::write(&new, expected).unwrap();
        panic!("{file} is out of date: copy {} over it", new.display());
    }
}

fn read(file: &str) -> String {
    std::fs::read_to_string(format!("{ROOT}/{file}")).unwrap()
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap()
}
