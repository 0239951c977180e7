//! Where are packets between two pods lost?

use control::{
    AllowingRule, ClusterView, EndKind, Failure, Flow, FlowQuery, FlowVerdict, FlowsBy, Hop,
    JudgedConnection, PolicyAnswer, PolicyDecision, PolicyQuestion, StepState, Survey,
    SurveyRequest, TraceReport, TraceStep,
};
use serde::{Deserialize, Serialize};

use super::link::between;
use super::policies::end;
use super::{Answer, Seen, State, command_line};

/// The text of a hop at which no trace has seen the packets.
const NOT_WATCHED: &str = "not watched";

/// The connection that the page asks about.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TraceQuery {
    /// Who opens it: a pod, workload, node or address.
    pub from: String,
    /// Who receives it.
    pub to: String,
    /// The receiver's port, as in [`PolicyQuestion`].
    pub port: String,
}

/// The stations of a packet from one pod to another.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Trace {
    /// The connection.
    #[serde(flatten)]
    pub query: TraceQuery,
    /// The stations, in order.
    pub steps: Vec<Step>,
    /// Rules that would allow a denied connection.
    pub remedies: Vec<AllowingRule>,
    /// How to find out more.
    pub checks: Vec<Check>,
    /// Why policies are not enforced now, if they are not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_enforced: Option<String>,
    /// The traffic now, if there is any.
    pub flow: Option<Flow>,
}

/// A next step in the search for lost packets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    /// What to do.
    pub text: String,
    /// The command for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
}

/// A station.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Step {
    /// What it is.
    pub at: &'static str,
    /// Whether packets pass.
    pub state: State,
    /// What happens there.
    pub text: String,
    /// The pod, if it is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// The node, if it is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Both ends of a link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link: Option<[String; 2]>,
}

impl Step {
    fn fails(&self) -> bool {
        matches!(self.state, State::Down | State::Denied)
    }

    /// The same, or with what a trace has found if packets end here.
    fn unless_failed(self, (state, text): (State, String)) -> Self {
        match state {
            State::Down => Self {
                state,
                text,
                ..self
            },
            _ => self,
        }
    }
}

/// What the nodes have to report for this view.
pub fn trace_request(query: &TraceQuery) -> SurveyRequest {
    let number = query
        .port
        .split(['/', ' '])
        .find_map(|part| part.parse().ok());
    SurveyRequest {
        flows: Some(FlowQuery {
            from: Some(query.from.clone()),
            to: Some(query.to.clone()),
            port: number.filter(|port| *port > 0),
            by: FlowsBy::Pod,
            ..FlowQuery::default()
        }),
        ..SurveyRequest::default()
    }
}

/// Asks the policies about one connection. For a workload, takes the pods with a failed or busy
/// flow, or else the first ones.
pub fn trace_question(
    query: &TraceQuery,
    cluster: &ClusterView,
    survey: &Survey,
) -> PolicyQuestion {
    let flow = flow(survey);
    let pod = |name: &str, end: Option<&control::FlowEnd>| {
        let mut pods = cluster.pods.iter();
        let of_workload = pods.find(|pod| pod.workload.as_deref() == Some(name));
        match (of_workload, end) {
            (Some(_), Some(end)) if end.kind == EndKind::Pod => end.name.clone(),
            (Some(pod), _) if !cluster.pods.iter().any(|pod| pod.name == name) => pod.name.clone(),
            _ => name.to_owned(),
        }
    };
    PolicyQuestion {
        from: pod(&query.from, flow.map(|flow| &flow.from)),
        to: pod(&query.to, flow.map(|flow| &flow.to)),
        port: query.port.clone(),
    }
}

/// The flow to show: a failed one if there is one, otherwise the busiest.
fn flow(survey: &Survey) -> Option<&Flow> {
    let mut rows = survey.flows.rows.iter();
    let failed = rows.find(|flow| flow.verdict != FlowVerdict::Forwarded);
    failed.or_else(|| survey.flows.rows.first())
}

/// The view of a connection. `answer` is that to [`trace_question`]. If policies deny one
/// family only, it shows that one.
pub fn trace(seen: &Seen<'_>, query: &TraceQuery, answer: &PolicyAnswer) -> Answer<Trace> {
    let not_enforced = answer.not_enforced.clone();
    let denied = answer
        .other_family
        .as_deref()
        .filter(|other| !other.allowed);
    let answer = denied.unwrap_or(answer);
    let connection = &answer.connection;
    let ends = [&connection.client, &connection.server].map(|one| {
        let mut found = end(one);
        found.node = match found.kind {
            EndKind::Pod => {
                let mut pods = seen.cluster.pods.iter();
                pods.find(|pod| pod.name == found.name)
                    .map(|pod| pod.node.clone())
            }
            EndKind::Node => Some(found.name.clone()),
            EndKind::Outside => None,
        };
        (found, one.address.to_string())
    });
    let station = |(end, address): &(control::FlowEnd, String)| {
        let on = end.node.as_ref().filter(|_| end.kind == EndKind::Pod);
        let text = on.map_or_else(|| address.clone(), |node| format!("{address} on {node}"));
        match end.kind {
            EndKind::Pod => Step {
                pod: Some(end.name.clone()),
                ..step("Pod", State::Up, text)
            },
            EndKind::Node => Step {
                node: Some(end.name.clone()),
                ..step("Node", State::Up, text)
            },
            EndKind::Outside => step("Outside the cluster", State::Up, text),
        }
    };
    let [client, server] = &ends;
    let flow = flow(seen.survey);
    let failure = flow.and_then(|flow| match flow.verdict {
        FlowVerdict::Unanswered { for_secs, failure } => Some((failure, for_secs)),
        _ => None,
    });
    // A trace that has seen only working connections clears no hop.
    let traced = failure.and_then(|_| kept_trace(seen.survey, connection));
    let traced = Findings(
        traced
            .filter(|report| !report.causes().is_empty())
            .map_or(&[], |report| &report.steps),
    );
    let [mut first, mut last] = [client, server].map(station);
    if let Some((failure, secs)) = failure {
        let has_sent = traced.0.iter().any(|step| step.at == Hop::Node);
        first.state = if has_sent { State::Up } else { State::Unknown };
        last.state = if failure == Failure::Gone {
            State::Down
        } else {
            State::Unknown
        };
        last.text = format!("{}: {} for {secs} s", last.text, failure.as_str());
    }
    let mut steps = vec![
        first.unless_failed(traced.at_end(Hop::Client, &client.0.name)),
        decided("Policy, outgoing", answer.egress.as_ref()),
    ];
    // A client outside the cluster comes by the node at which the trace begins.
    let entry = traced
        .0
        .iter()
        .find(|step| step.at == Hop::Client)
        .map(|step| &step.node);
    let (from, to) = (client.0.node.as_ref().or(entry), server.0.node.as_ref());
    steps.extend(from.map(|name| traced.node("Sending node", name)));
    if let Some(to) = to.filter(|to| from != Some(to)) {
        let receiving = traced.node("Receiving node", to);
        steps.extend(from.map(|from| {
            let lost =
                traced.finding(|step| step.at == Hop::Link && [from, to].contains(&&step.node));
            let mut link = crossed(seen, from, to).unless_failed(lost);
            // Probes are not these packets.
            if link.state == State::Up && failure.is_some() && receiving.state == State::Unknown {
                link.state = State::Unknown;
                link.text = format!("{NOT_WATCHED}. Probes: {}", link.text);
            }
            link
        }));
        steps.push(receiving);
    }
    steps.push(decided("Policy, incoming", answer.ingress.as_ref()));
    steps.push(last.unless_failed(traced.at_end(Hop::Server, &server.0.name)));
    let lost = steps.iter().position(Step::fails);
    // A trace also follows answers, and connections that get further than others.
    let is_unreached = |step: &&mut Step| traced.0.is_empty() || step.state == State::Unknown;
    let later = steps
        .iter_mut()
        .skip(lost.map_or(usize::MAX, |lost| lost + 1));
    for step in later.filter(is_unreached) {
        step.state = State::Unreached;
        if !traced.0.is_empty() {
            step.text = step.text.replace(NOT_WATCHED, "not reached");
        }
    }

    let [from, to] = [&client.0.name, &server.0.name];
    let checks = Vec::from_iter(answer.allowed.then(|| Check {
        text: "Follow the packets now:".to_owned(),
        command: Some(command_line(&["weft", "trace", from, to, &query.port])),
    }));
    let view = Trace {
        query: query.clone(),
        steps,
        remedies: answer.rules.clone(),
        checks,
        not_enforced,
        flow: flow.cloned(),
    };
    seen.answer(&["weft", "policy", "why", from, to, &query.port], view)
}

/// The trace that a node has made when this connection began to fail.
fn kept_trace<'a>(survey: &'a Survey, connection: &JudgedConnection) -> Option<&'a TraceReport> {
    let (protocol, port) = connection.protocol_and_port();
    // Not the addresses, because a pod has one of each family.
    let names = [&connection.client, &connection.server].map(|end| end.name_and_kind().0);
    survey.reports.iter().find_map(|report| {
        let mut flows = report.failures.iter().flatten().filter(|flow| {
            ([&flow.from.name, &flow.to.name], flow.port, &flow.protocol)
                == (names.each_ref(), port, &protocol)
                && flow.span.is_within(None)
        });
        let trace = flows.find_map(|flow| report.traces.iter().find(|trace| trace.is_of(flow)));
        trace.map(|trace| &trace.report)
    })
}

/// The steps of a trace. They may also be about other pods of the two workloads.
struct Findings<'a>(&'a [TraceStep]);

impl Findings<'_> {
    fn node(&self, at: &'static str, name: &str) -> Step {
        let (state, text) = self.finding(|step| step.at == Hop::Node && step.node == name);
        Step {
            node: Some(name.to_owned()),
            ..step(at, state, text)
        }
    }

    fn at_end(&self, at: Hop, name: &str) -> (State, String) {
        self.finding(|step| step.at == at && step.end.as_deref() == Some(name))
    }

    /// The state of the hop with these steps, and the words for it.
    fn finding(&self, select: impl Fn(&TraceStep) -> bool) -> (State, String) {
        let with = |state| {
            let steps = self
                .0
                .iter()
                .filter(|step| step.state == state && select(step));
            let texts = Vec::from_iter(steps.map(|step| &*step.text));
            (!texts.is_empty()).then(|| texts.join("; "))
        };
        match [StepState::Failed, StepState::Unknown, StepState::Passed].map(with) {
            [Some(failed), ..] => (State::Down, failed),
            [None, None, Some(passed)] => (State::Up, passed),
            _ => (State::Unknown, NOT_WATCHED.to_owned()),
        }
    }
}

fn step(at: &'static str, state: State, text: String) -> Step {
    Step {
        at,
        state,
        text,
        pod: None,
        node: None,
        link: None,
    }
}

fn decided(at: &'static str, decision: Option<&PolicyDecision>) -> Step {
    match decision {
        None => step(at, State::Up, "no policy applies".to_owned()),
        Some(decision) => {
            let state = if decision.allowed {
                State::Up
            } else {
                State::Denied
            };
            step(at, state, decision.reason.clone())
        }
    }
}

/// A connection needs both directions, so the worse report of the two nodes counts.
fn crossed(seen: &Seen<'_>, from: &str, to: &str) -> Step {
    let reported = |(node, peer)| {
        let mut reports = seen.survey.reports.iter();
        between(reports.find(|report| report.node == node)?, peer)
    };
    // Of two equal ones, the last is taken.
    let links = [(to, from), (from, to)].into_iter().filter_map(reported);
    let loss = links.clone().map(|link| link.loss).max().unwrap_or(0);
    let link = links.max_by_key(|link| (link.state, link.loss));
    let mut state = link.as_ref().map_or(State::Unknown, |link| link.state);
    if seen
        .survey
        .lossy_links()
        .contains_key(&(from.min(to), from.max(to)))
    {
        state = state.max(State::Degraded);
    }
    let lost = match loss {
        0 => "nothing lost".to_owned(),
        _ => format!("{loss} % of probes are lost"),
    };
    let text = link.map(|link| match (state, link.via, link.reason, link.rtt_us) {
        (State::Degraded, ..) if loss > 0 => lost,
        (State::Relayed, Some(via), ..) if loss > 0 => format!("relayed through {via}, {lost}"),
        (State::Relayed, Some(via), ..) => format!("relayed through {via}"),
        (State::Degraded | State::Down, _, Some(reason), _) => reason,
        (State::Down, ..) => "down".to_owned(),
        #[expect(clippy::cast_precision_loss, reason = "a round trip is short")]
        (.., Some(us)) => format!("{:.2} ms, {lost}", us as f64 / 1000.0),
        _ => lost,
    });
    Step {
        link: Some([from.to_owned(), to.to_owned()]),
        ..step(
            "Link",
            state,
            text.unwrap_or_else(|| "no report".to_owned()),
        )
    }
}
