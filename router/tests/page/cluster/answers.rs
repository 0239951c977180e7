//! Flows, and verdicts of policies.

use std::collections::BTreeMap;

use control::{
    ApiError, EndKind, Failure, Flow, FlowEnd, FlowQuery, FlowVerdict, Flows, FlowsBy, PodView,
    PolicyAnswer, PolicyDecision, PolicyQuestion,
};

use super::services::REFUSED_PERCENT;
use super::{Cluster, Talk, denial, namespace};

impl Cluster {
    pub(super) fn flows(&self, query: &FlowQuery) -> Flows {
        let name = |pod: &PodView| match query.by {
            FlowsBy::Pod => pod.name.clone(),
            FlowsBy::Workload => pod.workload.clone().unwrap_or_else(|| pod.name.clone()),
            FlowsBy::Namespace => namespace(&pod.name).to_owned(),
        };
        let mut sums: BTreeMap<_, Flow> = BTreeMap::new();
        for talk in self.talks.iter().filter(|talk| self.matches(talk, query)) {
            let [from, to] = [talk.from, talk.to].map(|pod| FlowEnd {
                name: name(&self.pods[pod]),
                kind: EndKind::Pod,
                node: (query.by == FlowsBy::Pod).then(|| self.pods[pod].node.clone()),
            });
            let verdict = format!("{:?}", talk.verdict);
            let key = (from.name.clone(), to.name.clone(), talk.port, verdict);
            let flow = sums.entry(key).or_insert_with(|| Flow {
                from,
                to,
                protocol: talk.protocol.to_owned(),
                port: talk.port,
                sent: 0,
                received: 0,
                opened: 0.0,
                verdict: talk.verdict.clone(),
                failed_percent: match talk.verdict {
                    FlowVerdict::Unanswered {
                        failure: Failure::Refused,
                        ..
                    } => Some(REFUSED_PERCENT),
                    _ => None,
                },
                ipv6: false,
                span: None,
            });
            flow.sent += talk.sent;
            flow.received += talk.received;
            flow.opened += 0.3;
        }
        let mut rows: Vec<Flow> = sums.into_values().collect();
        rows.sort_by_key(|flow| std::cmp::Reverse(flow.sent + flow.received));
        let failed = rows
            .iter()
            .filter(|flow| flow.verdict != FlowVerdict::Forwarded);
        let (total, failed) = (rows.len() as u64, failed.count() as u64);
        rows.truncate(if query.limit == 0 {
            FlowQuery::MOST
        } else {
            query.limit
        });
        Flows {
            rows,
            total,
            failed,
            measured_secs: Some(2.0),
            problem: None,
        }
    }

    fn matches(&self, talk: &Talk, query: &FlowQuery) -> bool {
        let [from, to] = [talk.from, talk.to].map(|pod| &self.pods[pod]);
        let is = |pod: &PodView, name: &str| {
            let address = pod.addresses[0].to_string();
            let names = [&pod.name, namespace(&pod.name), &pod.node, &address];
            names.contains(&name) || pod.workload.as_deref() == Some(name)
        };
        query.about.iter().all(|word| {
            is(from, word) || is(to, word) || from.name.contains(word) || to.name.contains(word)
        }) && query.from.as_ref().is_none_or(|name| is(from, name))
            && query.to.as_ref().is_none_or(|name| is(to, name))
            && query.port.is_none_or(|port| port == talk.port)
            && query
                .nodes
                .iter()
                .all(|node| is(from, node.as_str()) || is(to, node.as_str()))
            && !(query.failed && talk.verdict == FlowVerdict::Forwarded)
    }

    /// Answer to `POST /v1/policies/why`: databases accept only their own namespace.
    pub(crate) fn why(&self, question: &PolicyQuestion) -> Result<PolicyAnswer, ApiError> {
        let find = |name: &str| {
            let pod = self.pods.iter().position(|pod| pod.name == name);
            let error = || ApiError::bad_request(format!("no pod, node or address {name:?}"), "");
            pod.ok_or_else(error)
        };
        let (from, to) = (find(&question.from)?, find(&question.to)?);
        let [client, server] = [from, to].map(|pod| namespace(&self.pods[pod].name).to_owned());
        let is_database = self.pods[to].name.contains("/postgres");
        let allowed = !is_database || client == server;
        let place = format!("ingress of NetworkPolicy {server}/database-clients");
        let rule = format!(
            "{{from: [{{namespaceSelector: \
             {{matchLabels: {{kubernetes.io/metadata.name: \"{client}\"}}}}}}], ports: [{{protocol: \
             TCP, port: {}}}]}}",
            question.port
        );
        Ok(PolicyAnswer {
            connection: self.judged(from, to, format!("TCP {}", question.port)),
            allowed,
            egress: None,
            ingress: is_database.then(|| PolicyDecision {
                allowed,
                no_policy: false,
                reason: match allowed {
                    true => format!("rule 1 of NetworkPolicy {server}/database-clients allows it"),
                    false => denial(&server),
                },
            }),
            remedies: if allowed {
                Vec::new()
            } else {
                vec![format!("{place}: {rule}")]
            },
            rules: Vec::from_iter((!allowed).then_some(control::AllowingRule { place, rule })),
            not_enforced: None,
            other_family: None,
        })
    }
}
