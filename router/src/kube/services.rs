//! The cluster's Services, for their names. They are listed only while somebody needs one.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hostnet::errors::ResultExt as _;
use k8s_openapi::api::core::v1 as api;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::Api;
use kube::api::ListParams;
use tokio::sync::watch;
use tokio::time::timeout;

use super::api::{ApiFailure, Cluster, call};
use crate::inventory::Service;
use crate::shared::Shared;

/// Age after which the list is read again.
const FRESH: Duration = Duration::from_secs(30);
/// How long a caller waits for a new list. After that, it gets the last one.
const PATIENCE: Duration = Duration::from_secs(1);
/// Services in one request.
const PAGE: u32 = 500;
/// Most Services. Flows show the addresses of further ones. Kubernetes is tested with 10,000.
const MOST: usize = 20_000;

/// See the module. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct Services {
    /// `None` without Kubernetes.
    cluster: Option<Cluster>,
    asked: Shared<Option<Instant>>,
    list: watch::Sender<Arc<Vec<Service>>>,
}

impl Services {
    /// Lists nothing yet.
    pub fn new(cluster: Option<Cluster>) -> Self {
        Self {
            cluster,
            ..Self::default()
        }
    }

    /// The Services. Without the permission there are none, and commands show addresses.
    pub async fn all(&self) -> Arc<Vec<Service>> {
        let mut list = self.list.subscribe();
        if let Some(cluster) = self.cluster.clone().filter(|_| self.is_due()) {
            let publish = self.list.clone();
            tokio::spawn(async move {
                match read(&cluster, ListParams::default()).await {
                    Ok(services) => drop(publish.send_replace(Arc::new(services))),
                    Err(error) => {
                        tracing::warn!(%error, "no names for Services");
                        publish.send_modify(|_| ());
                    }
                }
            });
            timeout(PATIENCE, list.changed())
                .await
                .ignore("the last list is used");
        }
        Arc::clone(&list.borrow())
    }

    /// The Service with this name or address.
    pub async fn find(&self, text: &str) -> Option<Service> {
        self.all().await.iter().find(|one| one.is(text)).cloned()
    }

    /// The addresses of the cluster's DNS Service. Distributions rename it, but keep its pods' label.
    ///
    /// # Errors
    /// The API server does not list them.
    pub async fn resolvers(&self) -> Result<BTreeSet<IpAddr>, ApiFailure> {
        let Some(cluster) = &self.cluster else {
            return Ok(BTreeSet::new());
        };
        let params = ListParams::default().fields("metadata.namespace=kube-system");
        let is_dns = |one: &Service| {
            let label = one
                .selector
                .get("k8s-app")
                .is_some_and(|app| app == "kube-dns");
            one.namespace == "kube-system"
                && (label || ["kube-dns", "coredns"].contains(&&*one.name))
        };
        let all = read(cluster, params).await?.into_iter();
        Ok(all.filter(is_dns).flat_map(|one| one.addresses).collect())
    }

    fn is_due(&self) -> bool {
        let mut asked = self.asked.lock();
        asked.take_if(|asked| asked.elapsed() >= FRESH);
        let is_due = asked.is_none();
        asked.get_or_insert_with(Instant::now);
        is_due
    }
}

async fn read(cluster: &Cluster, params: ListParams) -> Result<Vec<Service>, ApiFailure> {
    let api: Api<api::Service> = Api::all(cluster.client());
    let (mut services, mut params) = (Vec::new(), params.limit(PAGE));
    loop {
        let page = call("list services".to_owned(), api.list(&params)).await?;
        services.extend(page.items.into_iter().map(service));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() || services.len() >= MOST {
            return Ok(services);
        }
    }
}

fn service(service: api::Service) -> Service {
    let spec = service.spec.unwrap_or_default();
    let addresses = spec
        .cluster_ips
        .into_iter()
        .flatten()
        .chain(spec.cluster_ip);
    let ports = spec.ports.into_iter().flatten().filter_map(|port| {
        let target = match port.target_port {
            Some(IntOrString::Int(number)) => number.to_string(),
            Some(IntOrString::String(name)) => name,
            None => port.port.to_string(),
        };
        Some((port.port.try_into().ok()?, target))
    });
    Service {
        namespace: service.metadata.namespace.unwrap_or_default(),
        name: service.metadata.name.unwrap_or_default(),
        addresses: addresses.filter_map(|text| text.parse().ok()).collect(),
        selector: spec.selector.unwrap_or_default(),
        ports: ports.collect(),
    }
}
