//! The password in the cluster's Secret. The first node generates it.

use std::sync::Arc;
use std::time::Duration;

use mesh::noise::Psk;
use tokio::time::{sleep, timeout};

use wire::Trouble;

use super::Passwords;
use super::follow::{Keys, StartPasswords};
use crate::driver::names::STARTUP_TIMEOUT;
use crate::kube::{ApiFailure, Cluster, ClusterPassword, PasswordSearch};
use crate::reconcile::{Ended, Findings, Reconciler, found};
use crate::settings::Settings;
use crate::shared::random;
use crate::state::identity::hex;

/// Interval between reads of the Secret.
const INTERVAL: Duration = Duration::from_secs(60);
/// Interval while this node has no password.
const WAITING_INTERVAL: Duration = Duration::from_secs(5);

impl StartPasswords {
    /// Gets the cluster's password, unless this node already has one. A node that waits for the
    /// password connects to no other node.
    pub(crate) async fn or_from_cluster(
        self,
        settings: &Settings,
        cluster: &Cluster,
        has_pods: bool,
    ) -> anyhow::Result<Self> {
        if !self.of_cluster || self.given.is_some() {
            return Ok(self);
        }
        let why = match timeout(STARTUP_TIMEOUT, look(settings, cluster, None, has_pods)).await {
            Ok(Ok(Answer::Known(given))) => {
                return Ok(Self {
                    given: Some(given),
                    ..self
                });
            }
            Ok(Ok(Answer::None)) => return Ok(self),
            Ok(Ok(Answer::Lost(why))) => why,
            // The node uses the keys that it stored before the restart, if it had any.
            Ok(Err(_)) | Err(_) if has_pods => {
                return Ok(Self {
                    unanswered: true,
                    ..self
                });
            }
            Ok(Err(error)) => waiting(&error.to_string()),
            Err(_) => waiting("the API server does not answer"),
        };
        Ok(Self {
            kept: Some(vec![Psk::new(random::bytes()?)]),
            missing: Some(why),
            ..self
        })
    }
}

/// Ends when the cluster answers that it has a password.
pub(super) async fn appears(settings: Arc<Settings>, cluster: Cluster) -> Ended {
    loop {
        sleep(WAITING_INTERVAL).await;
        match look(&settings, &cluster, None, true).await {
            Ok(Answer::None) => return std::future::pending().await,
            Ok(Answer::Known(_) | Answer::Lost(_)) => {
                tracing::info!("the cluster has a password: restarting the router with it");
                return Ended::Password;
            }
            Err(_) => {}
        }
    }
}

/// Follows changes of the Secret, and writes the password into it if it is empty.
pub(super) struct Secret {
    pub(super) settings: Arc<Settings>,
    pub(super) cluster: Cluster,
    pub(super) keys: Keys,
}

impl Reconciler for Secret {
    const NAME: &str = "the cluster's password";
    /// Several requests, each with a time limit.
    const WAITS: Duration = Duration::from_secs(300);
    const INHERITS: &[Trouble] = &[Trouble::PasswordMissing];

    fn interval(&self) -> Duration {
        let given = self.keys.given.as_ref();
        given.map_or(WAITING_INTERVAL, |_| INTERVAL)
    }

    async fn run(&mut self) -> Findings {
        let keys = &mut self.keys;
        keys.check().await?;
        let (kind, why) =
            match look(&self.settings, &self.cluster, keys.given.as_ref(), false).await {
                Ok(Answer::Known(now)) => {
                    if keys.given.as_ref() != Some(&now) {
                        keys.take_over(now.clone()).await?;
                        super::store_text(&keys.state, Some(&now));
                    }
                    return Ok(Vec::new());
                }
                Ok(Answer::None) => {
                    tracing::info!(
                        "the cluster has no password any more: restarting the router without one"
                    );
                    return Err(Ended::Password.into());
                }
                Ok(Answer::Lost(why)) => (Trouble::PasswordMissing, why),
                Err(error) if keys.given.is_none() => {
                    (Trouble::PasswordMissing, waiting(&error.to_string()))
                }
                // The `kubernetes_api` condition reports an unavailable server.
                Err(error @ (ApiFailure::Unavailable { .. } | ApiFailure::Conflict)) => {
                    return Err(error.into());
                }
                Err(error) => (
                    Trouble::PasswordSecret,
                    format!("new nodes cannot join: {error}"),
                ),
            };
        Ok(found([(kind, Some(why))]))
    }
}

/// State of the cluster's password.
enum Answer {
    Known(Passwords),
    /// The cluster has no password.
    None,
    /// No node can read the password; the text says why this one waits.
    Lost(String),
}

async fn look(
    settings: &Settings,
    cluster: &Cluster,
    own: Option<&Passwords>,
    has_pods: bool,
) -> Result<Answer, ApiFailure> {
    let secret = settings.password_secret.as_deref().unwrap_or_default();
    let own = own.map(Passwords::text);
    let new = random::bytes::<32>().map_err(|error| ApiFailure::Unusable(error.to_string()))?;
    let search = PasswordSearch {
        secret,
        own: own.as_ref().map(|own| own.as_str()),
        new: &hex(&new),
        transition: settings.password_transition,
        has_pods,
    };
    Ok(match cluster.password(search).await? {
        ClusterPassword::Known(text) => {
            let place = format!("the Secret {secret}");
            let passwords = Passwords::parse(&text, &place);
            Answer::Known(passwords.map_err(|error| ApiFailure::Unusable(error.to_string()))?)
        }
        ClusterPassword::None => Answer::None,
        ClusterPassword::Lost => Answer::Lost(waiting(&format!(
            "the Secret {secret} is empty, but the cluster has a password. A node that has the \
            password writes it there. If no node has it any more, set a new one: kubectl -n \
            {} patch secret {secret} -p '{{\"stringData\":{{\"password\":\"...\"}}}}'",
            std::env::var("POD_NAMESPACE")
                .as_deref()
                .unwrap_or("kube-system")
        ))),
    })
}

fn waiting(why: &str) -> String {
    format!("waiting for the cluster's password before connecting to other nodes: {why}")
}
