//! The custom resource in which a node registers. It has the Node's name.
//!
//! While the cluster does not define or allow it, routers use only the ConfigMap.

use std::sync::atomic::Ordering::Relaxed;

use kube::Api;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams,
    Preconditions,
};
use serde::Deserialize;
use serde_json::json;

use super::api::{ApiFailure, Cluster, call};

/// The `spec` of the object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Registration {
    /// UID of the ConfigMap. A registration ends with it.
    pub(crate) record: String,
    /// The value that the key `node.NAME` would have.
    pub(crate) node: String,
    /// The value that the key `admitted.NAME` would have.
    pub(crate) admitted: String,
    #[serde(skip)]
    version: Option<String>,
}

impl Cluster {
    /// Each network has its own API group, so RBAC separates them.
    fn registration_type(&self) -> ApiResource {
        let group = format!("{}.internal", self.record);
        ApiResource::from_gvk(&GroupVersionKind::gvk(&group, "v1", "Registration"))
    }

    fn registrations(&self) -> Api<DynamicObject> {
        Api::default_namespaced_with(self.client(), &self.registration_type())
    }

    /// Reads a Registration. `is_revoking`: a permission that has worked before must not be missing.
    pub(crate) async fn registration(
        &self,
        name: &str,
        is_revoking: bool,
    ) -> Result<Option<Registration>, ApiFailure> {
        let action = format!("read Registration {name}");
        let found = match call(action, self.registrations().get(name)).await {
            // The Registration would go on admitting its node.
            Err(error @ ApiFailure::Forbidden { .. })
                if is_revoking && self.has_registrations.load(Relaxed) =>
            {
                return Err(error);
            }
            answer => if_present(answer)?,
        };
        self.has_registrations.fetch_or(found.is_some(), Relaxed);
        Ok(found.map(|found| Registration {
            version: found.metadata.resource_version,
            // An invalid one belongs to no record.
            ..Registration::deserialize(&found.data["spec"]).unwrap_or_default()
        }))
    }

    /// The lowest names that have a Registration.
    pub(crate) async fn registered(&self, limit: Option<u32>) -> Result<Vec<String>, ApiFailure> {
        let (all, mut params) = (self.registrations(), ListParams::default());
        params.limit = limit;
        let list = call("list Registrations".to_owned(), all.list_metadata(&params)).await;
        let found = if_present(list)?.into_iter().flatten();
        Ok(found.filter_map(|one| one.metadata.name).collect())
    }

    /// Creates or replaces a Registration. Returns false if the cluster does not allow it.
    pub(crate) async fn register(
        &self,
        name: &str,
        [record, node, admitted]: [&str; 3],
    ) -> Result<bool, ApiFailure> {
        let spec = json!({ "spec": { "record": record, "node": node, "admitted": admitted } });
        let patch = Patch::Apply(DynamicObject::new(name, &self.registration_type()).data(spec));
        let (all, params) = (self.registrations(), PatchParams::apply("weft").force());
        let action = format!("write Registration {name}");
        let written = if_present(call(action, all.patch(name, &params, &patch)).await)?;
        // A server that has stored the object has given it a version.
        let written = written.filter(|stored| stored.metadata.resource_version.is_some());
        self.has_registrations.store(written.is_some(), Relaxed);
        if written.is_none() {
            self.lacks_registrations.call_once(|| {
                tracing::warn!(
                    "cannot write a Registration, so nodes register in the ConfigMap, which is \
                    slow in a large cluster: apply the manifest or chart of this release"
                );
            });
        }
        Ok(written.is_some())
    }

    /// Deletes a Registration, unless it has changed since it was read.
    pub(crate) async fn unregister(
        &self,
        name: &str,
        read: Registration,
    ) -> Result<(), ApiFailure> {
        let params = DeleteParams::default().preconditions(Preconditions {
            resource_version: read.version,
            uid: None,
        });
        let action = format!("delete Registration {name}");
        if_present(call(action, self.registrations().delete(name, &params)).await).map(drop)
    }
}

/// `None` if the object, its type or the permission is missing.
fn if_present<T>(answer: Result<T, ApiFailure>) -> Result<Option<T>, ApiFailure> {
    match answer {
        Err(ApiFailure::NotFound { .. } | ApiFailure::Forbidden { status: 403, .. }) => Ok(None),
        answer => answer.map(Some),
    }
}
