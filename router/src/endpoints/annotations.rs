//! Gives pods the addresses that their annotations ask for, and reports those that lack them.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::{ApiError, AttachRequest, ErrorCode, PodRef};
use hostnet::errors::ResultExt as _;
use ipam::AllocationKey;
use ipnet::IpNet;
use policy::Labels;
use tokio::time::timeout;
use wire::Trouble;

use super::fixed::{Plan, Wanted};
use super::{Endpoints, left};
use crate::inventory::MUTE;
use crate::kube::annotations::ADDRESSES;
use crate::reconcile::{Findings, Reconciler, Source, found};
use crate::shared::kubernetes::in_pod_or;

/// The interface of the pod network. Multus gives others to further attachments.
pub(super) const PRIMARY: &str = "eth0";
/// How long a pod waits for the API server to tell its annotations, or those of its Namespace.
const PATIENCE: Duration = Duration::from_secs(2);
/// A free address moves between nodes within this time.
const MOVE: Duration = Duration::from_secs(1);

impl Endpoints {
    /// Writes into a request what the annotations select. An address in the request comes first.
    pub(super) async fn apply_annotations(
        &self,
        request: &mut AttachRequest,
    ) -> Result<(), ApiError> {
        let applies = request.ifname == PRIMARY && request.address.is_none();
        let applies = applies && !self.settings.is_second_network();
        let Some(pod) = request.pod.as_ref().filter(|_| applies) else {
            return Ok(());
        };
        let known = || {
            let described = || self.inventory.snapshot().annotations(pod).cloned();
            let own = request.annotations.clone().or_else(described);
            (own, self.of_namespace(pod))
        };
        let is_enough = |(own, of_namespace): &(Option<Labels>, Option<Labels>)| {
            let may_ask = |all: &Labels| all.contains_key(ADDRESSES);
            let of_namespace = of_namespace.as_ref();
            !self.settings.kubernetes
                || of_namespace.is_some_and(|all| own.is_some() || !may_ask(all))
        };
        let mut changes = self.inventory.changes();
        let told = async { while !is_enough(&known()) && changes.changed().await.is_ok() {} };
        timeout(PATIENCE, told)
            .await
            .ignore("the pod is judged by what is known by then");
        let known = known();
        let asks = known.0.iter().flatten().any(|(key, _)| key != MUTE);
        // Other pods of an unknown Namespace start, also without the API server.
        if !is_enough(&known) && (asks || known.1.is_some()) {
            return Err(ApiError::not_ready(
                format!("the API server has not told whether {pod} has a fixed address"),
                "see weft status; the pod starts once the API server answers",
            ));
        }
        let [own, of_namespace] = [known.0, known.1].map(Option::unwrap_or_default);
        match self.plan().wanted(pod, &own, &of_namespace)? {
            Wanted::Any => {}
            Wanted::Address(address) => (request.address, request.subnet) = (Some(address), None),
            Wanted::Within(subnet) => request.subnet = Some(subnet),
        }
        Ok(())
    }

    /// Allocates an address. Does not wait until `end` for one that another node's pod has.
    pub(super) async fn allocate(
        &self,
        key: AllocationKey,
        (subnet, address): (Option<IpNet>, Option<IpAddr>),
        end: Instant,
    ) -> Result<IpNet, ApiError> {
        let allocate = |limit| self.node.allocate(key.clone(), subnet, address, limit);
        if let Some(address) = address.filter(|at| self.inventory.snapshot().holder(*at).is_some())
        {
            match allocate(left(end).min(MOVE)).await {
                Err(error) if error.code == ErrorCode::Conflict => self.refuse_held(address)?,
                Err(_) => {}
                allocated => return allocated,
            }
        }
        match (allocate(left(end)).await, address) {
            (Err(error), Some(address)) if error.code == ErrorCode::Conflict => {
                self.refuse_held(address).and(Err(error))
            }
            (allocated, _) => allocated,
        }
    }

    /// Fails if a known pod has the address.
    pub(super) fn refuse_held(&self, address: IpAddr) -> Result<(), ApiError> {
        let inventory = self.inventory.snapshot();
        let Some(pod) = inventory.holder(address) else {
            let mut own = inventory.own_pods().into_iter();
            let own = own.find(|(pod, _)| pod.addresses.contains(&address));
            return own.map_or(Ok(()), |(pod, _)| {
                let (namespace, name) = (pod.namespace, pod.name);
                let message = format!("address {address} is in use by {namespace}/{name}");
                Err(ApiError::conflict(
                    message,
                    "stop that one first, or use another address",
                ))
            });
        };
        let (namespace, name, node) = (&pod.namespace, &pod.name, &pod.node);
        let taint = in_pod_or(
            "taint its Node with node.kubernetes.io/out-of-service, or ",
            "",
        );
        Err(ApiError::conflict(
            format!("address {address} is in use by {namespace}/{name} on node {node}"),
            format!("stop that one first. If {node} is powered off, {taint}run weft rmpeer {node}"),
        ))
    }

    fn of_namespace(&self, pod: &PodRef) -> Option<Labels> {
        self.enforcement
            .read(|policies| policies.manifests().annotations(&pod.namespace))
    }

    fn plan(&self) -> Plan {
        Plan {
            ranges: self.settings.ranges,
            fixed: self.settings.fixed_subnet(),
        }
    }

    /// What is wrong with the address of a running pod.
    fn mismatch(&self, pod: &PodRef, has: IpAddr) -> Option<String> {
        let own = self.inventory.snapshot().annotations(pod)?.clone();
        match self.plan().wanted(pod, &own, &self.of_namespace(pod)?) {
            Ok(Wanted::Address(address)) if address != has => {
                Some(format!("{pod} has {has} instead of {address}: recreate it"))
            }
            Ok(Wanted::Within(subnet)) if !subnet.contains(&has) => Some(format!(
                "{pod} has {has}, outside of its Namespace's subnet {subnet}: recreate it"
            )),
            Ok(_) => None,
            Err(error) => Some(format!(
                "{pod} has {has}, and would not start again: {error}"
            )),
        }
    }
}

/// Reports pods whose annotations have changed since they started, or were not known then.
#[derive(Debug)]
pub(super) struct AnnotationCheck(pub(super) Arc<Endpoints>);

impl Reconciler for AnnotationCheck {
    const NAME: &str = "the check of pods' annotations";
    const SOURCE: Source = Source::Network;

    fn interval(&self) -> Duration {
        Duration::from_secs(10)
    }

    async fn run(&mut self) -> Findings {
        let pods: Vec<_> = {
            let attachments = self.0.attachments.lock();
            let all = attachments.iter();
            let primary = all.filter(|(of, entry)| of.ifname == PRIMARY && !entry.foreign);
            let pods = primary.map(|(_, entry)| (entry.pod.clone(), entry.addresses.first()));
            pods.filter_map(|(pod, has)| Some((pod?, has?.addr())))
                .collect()
        };
        let mut wrong = pods
            .iter()
            .filter_map(|(pod, has)| self.0.mismatch(pod, *has));
        let message = wrong.next().map(|first| match wrong.count() {
            0 => first,
            more => format!("{first} (and {more} more pods)"),
        });
        Ok(found([(Trouble::AddressAnnotation, message)]))
    }
}

/// Spreads the Namespaces' subnets over several nodes, also before they have a pod.
#[derive(Debug)]
pub(super) struct SubnetSpread(pub(super) Arc<Endpoints>);

impl Reconciler for SubnetSpread {
    const NAME: &str = "the spread of subnets";
    /// The address pool answers each request in time, if only with an error.
    const WAITS: Duration = Duration::from_secs(60);
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        self.0
            .enforcement
            .read(|all| all.manifests().subnets().next().is_none())
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(2)
    }

    async fn run(&mut self) -> Findings {
        let plan = self.0.plan();
        let subnets: Vec<_> = self.0.enforcement.read(|policies| {
            let values = policies.manifests().subnets();
            values
                .filter_map(|value| plan.valid_subnet(value))
                .collect()
        });
        if !subnets.is_empty() {
            self.0.node.spread(subnets).await;
        }
        Ok(Vec::new())
    }
}
