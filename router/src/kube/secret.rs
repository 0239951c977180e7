//! The cluster's password, in a Secret that the first node fills.
//!
//! The record notes that there is a password. From then on, only a node that still has the password
//! fills an empty Secret. A newly generated password would split the cluster.

use std::str;
use std::sync::atomic::Ordering::Relaxed;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use zeroize::Zeroizing;

use super::api::{ApiFailure, Cluster, Record, call};

/// Key of the password in the Secret, and of the note in the record.
const KEY: &str = "password";
/// Attempts while other nodes change the Secret.
const ATTEMPTS: usize = 5;

/// What a node knows when it looks for the password.
#[derive(Debug, Clone, Copy)]
pub struct PasswordSearch<'a> {
    /// Name of the Secret.
    pub secret: &'a str,
    /// The password, if this node has it.
    pub own: Option<&'a str>,
    /// The password to use if the cluster gets its first one.
    pub new: &'a str,
    /// Whether the cluster may get its first password now, although it has nodes without one.
    pub transition: bool,
    /// Whether this node has pods and thus belongs to a running cluster.
    pub has_pods: bool,
}

/// The result of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterPassword {
    /// The password in the Secret.
    Known(Zeroizing<String>),
    /// The cluster has no password.
    None,
    /// The cluster has a password, but the Secret is empty.
    Lost,
}

impl Cluster {
    /// Reads the password, or writes one into the Secret if that is empty.
    ///
    /// # Errors
    /// The API server does not answer or refuses, or the Secret does not exist.
    pub async fn password(
        &self,
        search: PasswordSearch<'_>,
    ) -> Result<ClusterPassword, ApiFailure> {
        // The record grows with the cluster.
        if self.has_password.load(Relaxed)
            && let Some(text) = text(&self.secret(search.secret).await?, search.secret)?
        {
            return Ok(ClusterPassword::Known(text));
        }
        for _ in 0..ATTEMPTS {
            // In this order: a node that fills the Secret notes it in the record afterwards.
            let record = self.record().await?;
            let secret = self.secret(search.secret).await?;
            let noted = record.as_ref().map(|record| record.data.contains_key(KEY));
            if let Some(text) = text(&secret, search.secret)? {
                self.has_password.store(true, Relaxed);
                self.note_password(record.as_ref()).await?;
                return Ok(ClusterPassword::Known(text));
            }
            let password = match (search.own, noted) {
                (Some(own), _) => own,
                (None, Some(true)) => return Ok(ClusterPassword::Lost),
                (None, _) if !search.transition && (noted.is_some() || search.has_pods) => {
                    return Ok(ClusterPassword::None);
                }
                (None, _) => search.new,
            };
            let version = secret.metadata.resource_version.as_deref();
            match self.fill_secret(search.secret, version, password).await {
                Ok(()) => tracing::info!(secret = search.secret, "cluster's password written"),
                // Another node was faster.
                Err(ApiFailure::Conflict) => {}
                Err(error) => return Err(error),
            }
        }
        Err(ApiFailure::Conflict)
    }

    /// Notes in the record that there is a password, if this node has found one.
    pub(crate) async fn note_password(&self, record: Option<&Record>) -> Result<(), ApiFailure> {
        if self.has_password.load(Relaxed)
            && record.is_some_and(|record| !record.data.contains_key(KEY))
        {
            self.change_record(None, &[(KEY.to_owned(), Some("yes"))])
                .await?;
        }
        Ok(())
    }

    async fn secret(&self, name: &str) -> Result<Secret, ApiFailure> {
        let secrets: Api<Secret> = Api::default_namespaced(self.client());
        match call(format!("read Secret {name}"), secrets.get_opt(name)).await? {
            Some(secret) => Ok(secret),
            None => Err(ApiFailure::Unusable(format!(
                "the Secret {name} does not exist: apply deploy/weft.yaml again, which contains it"
            ))),
        }
    }

    /// Fails if the Secret has a newer version.
    async fn fill_secret(
        &self,
        name: &str,
        version: Option<&str>,
        password: &str,
    ) -> Result<(), ApiFailure> {
        let secrets: Api<Secret> = Api::default_namespaced(self.client());
        let patch = Patch::Merge(json!({
            "metadata": { "resourceVersion": version },
            "data": { KEY: ByteString(password.into()) },
        }));
        let params = PatchParams::default();
        let filled = secrets.patch(name, &params, &patch);
        call(format!("write Secret {name}"), filled).await.map(drop)
    }
}

fn text(secret: &Secret, name: &str) -> Result<Option<Zeroizing<String>>, ApiFailure> {
    let bytes = secret.data.as_ref().and_then(|data| data.get(KEY));
    let Some(bytes) = bytes.filter(|bytes| !bytes.0.is_empty()) else {
        return Ok(None);
    };
    match crate::state::named_file::decode(&bytes.0) {
        Ok(text) => Ok(Some(text)),
        Err(error) => Err(ApiFailure::Unusable(format!(
            "the key {KEY} of the Secret {name} is not UTF-8 text: {error}"
        ))),
    }
}
