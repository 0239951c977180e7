//! The second round of a survey: asks how other clients fare at the servers that fail.

use std::collections::HashMap;
use std::time::Duration;

use control::{Survey, SurveyRequest, failing_servers};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use wire::PeerId;

use super::{Running, Surveys};
use crate::shared::random;

/// How long the second round may delay a survey.
const SECOND_ROUND_TIMEOUT: Duration = Duration::from_secs(2);

impl Surveys {
    /// Fills [`control::NodeReport::other_clients`]. `ids` has the other nodes by name.
    pub(super) async fn add_other_clients(
        &self,
        survey: &mut Survey,
        ids: &HashMap<String, PeerId>,
    ) {
        let request = SurveyRequest {
            only_flows: true,
            failing: failing_servers(survey),
            ..SurveyRequest::default()
        };
        let (false, Ok(run)) = (request.failing.is_empty(), random::number()) else {
            return;
        };
        let (mut waiting, mut own) = (HashMap::new(), None);
        for report in survey
            .reports
            .iter_mut()
            .filter(|one| one.age_secs.is_none())
        {
            match ids.get(&report.node) {
                Some(id) => drop(waiting.insert(*id, report)),
                None => own = Some(report),
            }
        }
        let (sender, mut answers) = mpsc::channel(ids.len().max(1));
        self.running.lock().insert(run, sender);
        let (_running, until) = (Running(self, run), Instant::now() + SECOND_ROUND_TIMEOUT);
        self.ask(run, &request).await;
        if let Some(own) = own {
            let clients = self.handles.flows.other_clients(&request.failing);
            own.other_clients = timeout_at(until, clients).await.unwrap_or_default();
        }
        while !waiting.is_empty()
            && let Ok(Some((from, answer))) = timeout_at(until, answers.recv()).await
        {
            if let Some(report) = waiting.remove(&from) {
                report.other_clients = answer.other_clients;
            }
        }
    }
}
