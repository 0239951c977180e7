//! The views without a browser.

use std::assert_matches;

use control::{
    ClusterView, EndKind, FlowQuery, FlowVerdict, FlowsBy, PeerState, PolicyQuestion, Problem,
    Survey, SurveyRequest, problems,
};
use router::rules::{DropText, drop_texts};
use serde_json::json;
use ui::views::{self, FoundKind, ROWS, Seen, State, TraceQuery, TrafficQuery};

use crate::cluster::{Cluster, HOSTILE};

/// A cluster with its answers.
struct Asked {
    cluster: Cluster,
    view: ClusterView,
    survey: Survey,
    problems: Vec<Problem>,
    drop_texts: Vec<DropText>,
}

impl Asked {
    fn new(cluster: Cluster, request: &SurveyRequest) -> Self {
        let survey = cluster.survey(request);
        Self {
            view: cluster.view(),
            problems: problems(&survey),
            drop_texts: drop_texts().collect(),
            survey,
            cluster,
        }
    }

    fn seen(&self) -> Seen<'_> {
        Seen {
            survey: &self.survey,
            cluster: &self.view,
            problems: &self.problems,
            drop_texts: &self.drop_texts,
        }
    }
}

fn sick() -> Cluster {
    Cluster::new(100, 2000, true)
}

#[test]
fn healthy_cluster_has_no_problems() {
    for (nodes, pods) in [(3, 12), (20, 400), (100, 2000)] {
        let asked = Asked::new(Cluster::new(nodes, pods, false), &SurveyRequest::default());
        let answer = views::overview(&asked.seen());
        assert_eq!(answer.view.problems, []);
        assert_eq!(
            (answer.view.nodes, answer.view.matrix.names.len()),
            (nodes, nodes)
        );
        let cells = answer.view.matrix.rows.concat();
        assert_eq!(
            cells.chars().filter(char::is_ascii_digit).count(),
            nodes * (nodes - 1)
        );
        assert_eq!(answer.view.matrix.cells.is_some(), nodes == 3);
        assert_eq!(answer.view.series.bytes.len(), 61);
        assert!(
            answer
                .view
                .series
                .denied
                .iter()
                .all(|rate| rate.to_string() == "0")
        );
    }
}

#[test]
fn overview_names_trouble_and_who_causes_it() {
    let asked = Asked::new(sick(), &SurveyRequest::default());
    let answer = views::overview(&asked.seen());
    let missing = &answer.missing[0].name;
    assert!(
        answer
            .view
            .problems
            .iter()
            .any(|problem| problem.node.as_ref() == Some(missing))
    );
    let pods = asked.view.pods.iter().filter(|pod| pod.node == *missing);
    let pods = format!(": {} pods are out of reach", pods.count());
    assert!(answer.view.problems[0].text.ends_with(&pods));
    let matrix = &answer.view.matrix;
    let silent = matrix
        .names
        .iter()
        .position(|name| name == missing)
        .unwrap();
    assert!(matrix.rows[silent].chars().all(|cell| "? ".contains(cell)));
    let column = matrix.rows.iter().map(|row| row.as_bytes()[silent]);
    assert_eq!(column.filter(|cell| *cell == b'x').count(), 99);

    let flood = &answer.view.senders[0];
    assert_eq!(flood.traffic.workload.as_deref(), Some("shop/worker"));
    let lost = &answer.view.lost[0];
    assert_eq!(
        (&lost.reason[..], &lost.nodes[0]),
        ("tap_queue_full", &flood.node)
    );
    assert_ne!(lost.text, lost.reason);
    // The bridge has delivered `same_port` already.
    assert!(
        answer
            .view
            .lost
            .iter()
            .all(|lost| lost.reason != "same_port")
    );
    assert_eq!(
        answer.view.mentions.get(&flood.traffic.pod),
        Some(&FoundKind::Pod)
    );
    assert!(answer.view.series.lost[0] < answer.view.series.lost[60]);
}

#[test]
#[ignore = "slow: .ci/full"]
fn large_matrix_has_the_troubled_and_the_busiest() {
    let asked = Asked::new(Cluster::new(400, 2000, true), &SurveyRequest::default());
    let answer = views::overview(&asked.seen()).view;
    assert_eq!((answer.matrix.names.len(), answer.matrix.total), (150, 400));
    let troubled = answer
        .problems
        .iter()
        .filter_map(|problem| problem.node.as_ref());
    for node in troubled.chain([&answer.senders[0].node]) {
        assert!(answer.matrix.names.contains(node), "{node}");
    }
    assert!(answer.matrix.names.is_sorted());
}

#[test]
fn lists_end_after_50_rows() {
    let flows = FlowQuery {
        by: FlowsBy::Pod,
        limit: 1000,
        ..FlowQuery::default()
    };
    let mut asked = Asked::new(sick(), &views::flows_request(flows.clone()));
    let reports = asked.survey.reports.iter();
    let mut denied = reports.flat_map(|report| &report.denied);
    let denied = denied.next().unwrap().clone();
    asked.survey.reports[0].denied = (0..60)
        .map(|number| {
            let mut denied = denied.clone();
            denied.connection.port = format!("TCP {number}");
            denied
        })
        .collect();
    let seen = asked.seen();
    let traffic = views::traffic(
        &seen,
        &TrafficQuery::default(),
        &flows,
        &asked.survey.flows,
        None,
    )
    .view;
    assert_eq!(traffic.flows.rows.len(), ROWS);
    assert!(traffic.flows.total > 1000);
    assert_eq!(views::policies(&seen).command, "weft flows --failed");
    let policies = views::policies(&seen).view;
    assert_eq!((policies.denied.len(), policies.policies.len()), (ROWS, 8));
    assert_eq!(policies.denied_count, 61);
    let node = views::node(&seen, "a-01").unwrap().view;
    assert_eq!((node.links.len(), node.link_count), (ROWS, 99));
    let pod = views::pod(&seen, "shop/api").unwrap().view;
    assert_eq!(pod.members.len(), ROWS);
    assert!(pod.count > ROWS);
}

#[test]
fn workload_lists_its_own_clients_failed_first() {
    let cluster = sick();
    let request = views::pod_request(&cluster.view(), "payments/postgres");
    let asked = Asked::new(cluster, &request);
    let answer = views::pod(&asked.seen(), "payments/postgres").unwrap();
    assert_eq!(answer.command, "weft flows payments/postgres");
    let clients = &answer.view.clients;
    assert_matches!(clients[0].verdict, FlowVerdict::Denied { .. });
    assert!(
        clients
            .iter()
            .all(|flow| flow.to.name == "payments/postgres")
    );
    assert!(answer.view.is_workload && answer.view.sends > 0);

    let member = &answer.view.members[0].pod;
    let request = views::pod_request(&asked.view, member);
    assert_eq!(request.flows.as_ref().unwrap().by, FlowsBy::Pod);
    let asked = Asked::new(asked.cluster, &request);
    let pod = views::pod(&asked.seen(), member).unwrap().view;
    assert_eq!(pod.workload.as_deref(), Some("payments/postgres"));
    assert!(views::pod(&asked.seen(), "payments/post").is_none());
}

#[test]
fn silent_node_shows_what_others_see() {
    let asked = Asked::new(sick(), &SurveyRequest::default());
    let name = &asked.survey.missing[0].name;
    let node = views::node(&asked.seen(), name).unwrap().view;
    assert_eq!(
        (node.silent.as_deref(), node.link_count),
        (Some("unreachable"), 99)
    );
    assert!(
        node.links
            .iter()
            .all(|link| link.to == *name && link.state == State::Down)
    );
    assert!(views::node(&asked.seen(), "a-99").is_none());
}

#[test]
fn link_lists_what_crosses_it_in_its_direction() {
    let cluster = sick();
    let survey = cluster.survey(&SurveyRequest::default());
    let links = survey.reports.iter().flat_map(|report| {
        report
            .links
            .iter()
            .map(|link| (link.sent, report.node.clone(), link.peer.clone()))
    });
    let (bytes, from, to) = links.max().unwrap();
    let request = views::link_request(&from.parse().unwrap(), &to.parse().unwrap());
    let asked = Asked::new(cluster, &request);
    let link = views::link(&asked.seen(), &from, &to).unwrap().view;
    assert_eq!(link.link.unwrap().bytes, bytes);
    assert_eq!(
        link.senders.iter().map(|sender| sender.bytes).sum::<u64>(),
        bytes
    );
    assert_eq!(link.paths.iter().filter(|path| path.used).count(), 1);
    assert!(views::link(&asked.seen(), &from, &from).is_none());
}

#[test]
fn trace_ends_where_the_policy_denies() {
    let query = TraceQuery {
        from: "shop/api".to_owned(),
        to: "payments/postgres".to_owned(),
        port: "5432".to_owned(),
    };
    let asked = Asked::new(sick(), &views::trace_request(&query));
    let question = views::trace_question(&query, &asked.view, &asked.survey);
    let answer = asked.cluster.why(&question).unwrap();
    let trace = views::trace(&asked.seen(), &query, &answer);
    let command = format!("weft policy why {} {} 5432", question.from, question.to);
    assert_eq!(trace.command, command);
    let [.., policy, pod] = &trace.view.steps[..] else {
        panic!("{trace:?}")
    };
    assert_eq!((policy.state, pod.state), (State::Denied, State::Unreached));
    assert_eq!(trace.view.remedies.len(), 1);
    assert_eq!(trace.view.flow.unwrap().from.kind, EndKind::Pod);

    // Pods are asked about by their own names.
    let own = TraceQuery {
        from: question.to.clone(),
        to: question.from.clone(),
        port: "80/udp".to_owned(),
    };
    assert_eq!(views::trace_request(&own).flows.unwrap().port, Some(80));
    let expected = PolicyQuestion {
        from: question.to,
        to: question.from,
        port: "80/udp".to_owned(),
    };
    assert_eq!(
        views::trace_question(&own, &asked.view, &Survey::default()),
        expected
    );
}

/// The trace between pods of two healthy nodes. `change` gets the survey, with the reports of the
/// sending and the receiving node.
fn changed_trace(change: impl FnOnce(&mut Survey)) -> views::Trace {
    let request = views::flows_request(FlowQuery::default());
    let mut asked = Asked::new(Cluster::new(2, 40, false), &request);
    let [from, to] = [0, 1].map(|node| {
        let mut pods = asked.view.pods.iter();
        let pod = pods.find(|pod| pod.node == asked.survey.reports[node].node);
        pod.unwrap().name.clone()
    });
    let port = "80".to_owned();
    let query = TraceQuery { from, to, port };
    let question = views::trace_question(&query, &asked.view, &Survey::default());
    let mut answer = asked.cluster.why(&question).unwrap();
    (answer.egress, answer.ingress) = (None, None);
    asked.survey.flows.rows.truncate(1);
    asked.survey.flows.rows[0].verdict = FlowVerdict::Forwarded;
    change(&mut asked.survey);
    views::trace(&asked.seen(), &query, &answer).view
}

/// The stations with trouble in [`changed_trace`].
fn troubled_steps(change: impl FnOnce(&mut Survey)) -> Vec<String> {
    let steps = changed_trace(change).steps;
    let troubled = steps.iter().filter(|step| step.state > State::Up);
    let text = |step: &views::Step| format!("{} {:?}: {}", step.at, step.state, step.text);
    troubled.map(text).collect()
}

/// Lets the flow of [`changed_trace`] fail, with a trace that has these steps.
fn fail(survey: &mut Survey, [from, to]: [&str; 2], steps: &[(&str, &str, &str)]) {
    survey.flows.rows[0].verdict = FlowVerdict::Unanswered {
        for_secs: 12,
        failure: control::Failure::Unanswered,
    };
    let end = |name, address| json!({"name": name, "kind": "pod", "address": address});
    let flow = json!({"from": end(from, "10.32.0.1"), "to": end(to, "10.32.0.2"), "protocol": "tcp",
        "port": 80, "failure": "unanswered", "began_secs": 12, "last_secs": 0});
    let has_failed = steps.iter().any(|(.., state)| *state == "failed");
    let steps = steps.iter().map(|(node, at, state)| {
        json!({"node": node, "at": at, "state": state, "text": state, "connections": 1, "end": to})
    });
    let trace = json!({"clients": ["10.32.0.1"], "servers": ["10.32.0.2"], "protocol": "tcp",
        "port": 80, "failure": "unanswered", "age_secs": 2,
        "report": {"secs": 5, "nodes": [], "connections": 1, "failed": u8::from(has_failed), "steps": Vec::from_iter(steps)}});
    survey.reports[0].failures = Some(vec![serde_json::from_value(flow).unwrap()]);
    survey.reports[0].traces = vec![serde_json::from_value(trace).unwrap()];
}

#[test]
fn hop_is_fine_only_if_a_trace_has_seen_packets_pass() {
    use State::{Down, Unknown, Unreached, Up};
    let healthy = changed_trace(|_| {});
    let ends = [&*healthy.query.from, &healthy.query.to];
    // The sending node, the link, the receiving node and the server.
    let states = |trace: &views::Trace| [2, 3, 4, 6].map(|index| trace.steps[index].state);
    assert_eq!(states(&healthy), [Unknown, Up, Unknown, Up]);
    let command = format!("weft trace {} {} 80", ends[0], ends[1]);
    assert_eq!(healthy.checks[0].command, Some(command));

    let [sent, handed] = ["node1", "node2"].map(|node| (node, "node", "passed"));
    for (steps, expected) in [
        (&[][..], [Unknown; 4]),
        // The trace has seen only connections that work.
        (&[sent, handed], [Unknown; 4]),
        // Another pod's node does not get the packets.
        (
            &[sent, ("node3", "link", "failed")],
            [Up, Unknown, Unknown, Unknown],
        ),
        (
            &[("node1", "node", "failed")],
            [Down, Unreached, Unreached, Unreached],
        ),
        (
            &[sent, ("node2", "link", "failed")],
            [Up, Down, Unreached, Unreached],
        ),
        (
            &[sent, ("node2", "node", "failed")],
            [Up, Up, Down, Unreached],
        ),
        (
            &[sent, handed, ("node2", "server", "failed")],
            [Up, Up, Up, Down],
        ),
        // The answer is dropped.
        (
            &[sent, handed, ("node1", "node", "failed")],
            [Down, Up, Up, Unreached],
        ),
    ] {
        let trace = changed_trace(|survey| fail(survey, ends, steps));
        assert_eq!(states(&trace), expected, "{steps:?}");
    }
}

#[test]
fn trace_has_the_worse_direction_of_a_link() {
    for node in [0, 1] {
        let steps = troubled_steps(|survey| {
            let link = &mut survey.reports[node].links[0];
            (link.state, link.loss_percent) = (PeerState::Degraded, Some(9));
        });
        assert_eq!(steps, ["Link Degraded: 9 % of probes are lost"]);
    }
    // The sending node is dead.
    let steps = troubled_steps(|survey| {
        let link = &mut survey.reports[1].links[0];
        (link.state, link.next_hop) = (PeerState::Down, None);
        survey.reports.remove(0);
    });
    assert_eq!(steps, ["Link Down: down"]);
}

#[test]
fn loss_on_a_link_that_is_up_is_shown() {
    let trace = changed_trace(|survey| survey.reports[1].links[0].loss_percent = Some(3));
    let link = trace.steps.iter().find(|step| step.at == "Link").unwrap();
    assert_eq!(link.state, State::Up);
    assert!(
        link.text.ends_with("ms, 3 % of probes are lost"),
        "{link:?}"
    );

    let steady = |survey: &mut Survey| {
        for report in &mut survey.reports {
            report.links[0].loss_percent = Some(9);
        }
    };
    assert_eq!(
        troubled_steps(steady),
        ["Link Degraded: 9 % of probes are lost"]
    );
    let mut asked = Asked::new(Cluster::new(2, 40, false), &SurveyRequest::default());
    assert_eq!(views::overview(&asked.seen()).view.link_loss, None);
    steady(&mut asked.survey);
    let overview = views::overview(&asked.seen()).view;
    assert_eq!(overview.link_loss.unwrap().most, 9);
    assert_eq!(overview.matrix.rows, [" d", "d "]);
}

#[test]
fn traffic_filter_becomes_a_query_and_a_command() {
    let asked = Asked::new(sick(), &views::flows_request(FlowQuery::default()));
    let command = |q: &str, by| {
        let query = TrafficQuery {
            q: q.to_owned(),
            by,
            ..TrafficQuery::default()
        };
        let flows = query.flows()?;
        Ok::<_, String>(
            views::traffic(&asked.seen(), &query, &flows, &asked.survey.flows, None).command,
        )
    };
    let filter = "from:shop to:payments/db port:5432 node:a-01 node:a-02 is:failed api fd00::7";
    assert_eq!(
        command(filter, FlowsBy::Pod).unwrap(),
        "weft flows api fd00::7 --from shop --to payments/db --port 5432 --node a-01 --node a-02 \
         --failed --pods"
    );
    assert_eq!(command("", FlowsBy::Workload).unwrap(), "weft flows");
    for (filter, error) in [
        ("port:http", "invalid port http"),
        ("from:", "from: has no value"),
        ("node:<b>", "invalid node name"),
    ] {
        let found = command(filter, FlowsBy::Pod).unwrap_err();
        assert!(found.starts_with(error), "{found}");
    }
}

#[test]
fn search_finds_names_addresses_and_ports() {
    let cluster = sick().with_hostile_names().view();
    let first = |words: &str| {
        let found = views::find(&cluster, words).found;
        assert!(found.len() <= 10);
        found
            .into_iter()
            .next()
            .map(|found| (found.kind, found.name))
    };
    let pod = &cluster.pods[7];
    for (words, kind, name) in [
        ("a-01", FoundKind::Node, "a-01"),
        ("payments/post", FoundKind::Workload, "payments/postgres"),
        ("NGINX", FoundKind::Workload, "ingress/nginx"),
        ("5432", FoundKind::Port, "5432"),
        ("<script>", FoundKind::Pod, HOSTILE),
        (&pod.addresses[0].to_string(), FoundKind::Pod, &pod.name),
    ] {
        assert_eq!(first(words), Some((kind, name.to_owned())), "{words}");
    }
    assert_eq!((first(" "), first("nobody")), (None, None));
}

#[test]
fn command_quotes_hostile_names() {
    let asked = Asked::new(sick().with_hostile_names(), &SurveyRequest::default());
    let answer = views::pod(&asked.seen(), HOSTILE).unwrap();
    assert_eq!(answer.command, format!("weft flows '{HOSTILE}'"));
}

#[test]
fn server_with_its_port_is_a_mention() {
    let mut asked = Asked::new(sick(), &SurveyRequest::default());
    asked.problems.truncate(1);
    asked.problems[0].text = "shop/api:53/udp: fails (1 pod of shop/web, on a-02)".to_owned();
    let mentions = views::overview(&asked.seen()).view.mentions;
    for name in ["shop/api", "shop/web", "a-02"] {
        assert!(mentions.contains_key(name), "{name}");
    }
}
