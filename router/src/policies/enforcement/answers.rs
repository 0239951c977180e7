//! Answers questions about policies.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use control::{
    ApiError, ClusterView, DenialCount, DeniedConnections, FlowQuery, Named, PolicyAnswer,
    PolicyQuestion, PolicyTrial, PolicyTrialResult,
};
use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use hostnet::nft::{Nft, Phase, TrackedConnection};
use ipnet::IpNet;
use policy::{Cluster, Connection, Protocol};
use tokio::task::spawn_blocking;
use wire::Trouble;

use super::{Enforcement, Progress};
use crate::inventory::{Service, may_be_service, pods_named};
use crate::kube::Services;
use crate::policies::view::{pod_view, view};
use crate::policies::{Policies, parse, question, trial};
use crate::settings::Settings;

/// Time limit for comparing verdicts. Shorter than that of a request.
const TRIAL: Duration = Duration::from_secs(5);

impl Enforcement {
    /// Says whether policies allow a connection, and why.
    ///
    /// # Errors
    /// An end or the port is unknown.
    pub async fn why(
        &self,
        asked: PolicyQuestion,
        settings: &Settings,
        services: &Services,
    ) -> Result<PolicyAnswer, ApiError> {
        let own = self.clone();
        let cluster = in_background(move || own.judging(Policies::cluster)).await?;
        let server = service(&cluster, services, &asked.to).await;
        let services = [
            service(&cluster, services, &asked.from).await,
            server.filter(|_| !question::asks_local_dns(&cluster, &asked)),
        ];
        let closed = self.closed.lock().clone();
        let guarded = [
            (Protocol::Tcp, settings.control_port),
            (Protocol::Udp, settings.sleeve_port),
            (Protocol::Udp, settings.vxlan_port),
        ];
        let answered = in_background(move || {
            let asked = question::about_pods(&cluster, &services, &asked)?;
            question::answer(&cluster, &asked, &guarded, &closed)
        });
        let answered = answered.await?;
        let mut answer = answered.map_err(|error| ApiError::bad_request(error, ""))?;
        let inventory = self.inventory.snapshot();
        let ends = [&answer.connection.client, &answer.connection.server].map(|end| end.address);
        let is_unmoved = ends.iter().any(|end| inventory.is_old(end))
            && !ends.iter().any(|end| inventory.ranges().contains(*end));
        let unmoved = is_unmoved
            .then(|| "neither end has moved to weft, so the old network decides".to_owned());
        answer.not_enforced = unmoved.or_else(|| self.not_enforced());
        Ok(answer)
    }

    /// Why policies deny a connection, if they do. Blocks while they are evaluated.
    pub fn denial(&self, connection: &Connection) -> Option<String> {
        let cluster = self.judging(Policies::cluster);
        let judgement = cluster.judge(connection);
        (!judgement.allowed()).then(|| question::reason(&judgement))
    }

    /// Whether policies let a pod send DNS queries to this server. Blocks while they are evaluated.
    pub fn allows_dns(&self, pod: IpAddr, server: IpAddr, is_tcp: bool) -> bool {
        if self.policies().unwrap_or(0) == 0 {
            return true;
        }
        let (cluster, closed) = (self.judging(Policies::cluster), self.closed.lock().clone());
        let asked = PolicyQuestion {
            from: pod.to_string(),
            to: server.to_string(),
            port: if is_tcp { "tcp/53" } else { "udp/53" }.to_owned(),
        };
        question::answer(&cluster, &asked, &[], &closed).is_ok_and(|answer| answer.allowed)
    }

    /// Says which connections policies would allow or forbid, before they are applied.
    ///
    /// # Errors
    /// The manifests are not YAML.
    pub async fn try_policies(&self, trial: PolicyTrial) -> Result<PolicyTrialResult, ApiError> {
        let own = self.clone();
        in_background(move || own.compare(&trial)).await?
    }

    fn compare(&self, trial: &PolicyTrial) -> Result<PolicyTrialResult, ApiError> {
        let parsed = parse(&trial.manifests);
        let (manifests, unsupported) = parsed.map_err(|error| ApiError::bad_request(error, ""))?;
        if manifests.is_empty() && unsupported.is_empty() {
            return Err(ApiError::bad_request("it has no policies", ""));
        }
        let (mut before, mut after, problems) = self.read(|policies| {
            let (after, problems) = policies.cluster_with(manifests);
            (policies.cluster(), after, problems)
        });
        if !self.is_on() {
            before.network_policies.clear();
            before.cluster_policies.clear();
        }
        let open = open_connections();
        let within = |limit| {
            let end = Instant::now() + limit;
            move || Instant::now() > end
        };
        let mut result = trial::compare(&before, &after, within(TRIAL));
        let is_over = within(TRIAL / 4);
        for cluster in [&mut before, &mut after] {
            self.add_local_networks(cluster);
        }
        result.cut = trial::cut(&before, &after, &open, is_over);
        result.truncated |= is_over();
        result.problems = [problems, unsupported].concat();
        Ok(result)
    }

    /// Keeps the connections that policies allow. Blocks while they are evaluated.
    pub fn keep_allowed(&self, connections: &mut Vec<Connection>) {
        if connections.is_empty() || self.policies().unwrap_or(0) == 0 {
            return;
        }
        let ends = connections.iter().flat_map(|one| [one.client, one.server]);
        let cluster = self.judging(|policies| policies.cluster_around(&ends.collect(), false));
        connections.retain(|connection| cluster.judge(connection).allowed());
    }

    /// The connections that policies have denied on this node.
    ///
    /// # Errors
    /// The router stops.
    pub async fn denied(&self) -> Result<DeniedConnections, ApiError> {
        let own = self.clone();
        in_background(move || {
            // A copy, because more may be denied meanwhile.
            let denied = own.denied.lock().clone();
            let ends = denied.ends();
            if ends.is_empty() {
                return DeniedConnections::default();
            }
            let around = |audited| own.judging(|policies| policies.cluster_around(&ends, audited));
            denied.list(&[false, true].map(around))
        })
        .await
    }

    /// How many packets they have denied.
    pub fn denials(&self) -> Vec<DenialCount> {
        self.denied.lock().counts()
    }

    /// A cluster as the kernel judges it: the policies that are too large are closed.
    pub(super) fn judging(&self, read: impl FnOnce(&Policies) -> Cluster) -> Cluster {
        let mut cluster = self.read(read);
        self.closed.lock().clone().apply(&mut cluster);
        self.add_local_networks(&mut cluster);
        cluster
    }

    /// A link-local address leads to no other machine, and DaemonSets add the same to each node.
    fn add_local_networks(&self, cluster: &mut Cluster) {
        let local = local_networks();
        let link_local = Vec::from_iter(local.iter().copied().filter(is_link_local));
        if !link_local.is_empty() {
            let nodes = cluster.nodes.iter();
            let of_nodes = nodes.map(|node| (node.name.clone(), link_local.clone()));
            cluster.local_networks.extend(of_nodes);
        }
        let here = self.inventory.snapshot().node().to_string();
        cluster.local_networks.insert(here, local);
    }

    /// The pods that a name stands for.
    pub async fn named(&self, text: &str, services: &Services) -> Named {
        let cluster = self.inventory.snapshot().cluster();
        let service = service(&cluster, services, text).await;
        let pods = pods_named(&cluster, service.as_ref(), text).into_iter();
        Named {
            pods: pods.take(FlowQuery::MOST_ALIASES).map(pod_view).collect(),
            service: service.as_ref().map(Service::to_string),
        }
    }

    /// The nodes, pods and policies of the cluster.
    ///
    /// # Errors
    /// The router stops.
    pub async fn cluster_view(&self) -> Result<ClusterView, ApiError> {
        let cluster = self.read(Policies::cluster);
        in_background(move || view(&cluster)).await
    }

    fn not_enforced(&self) -> Option<String> {
        let failed = self.conditions.message(Trouble::PoliciesNotEnforced);
        failed.or_else(|| match self.is_on() {
            false => Some("network policies are off on this node (--network-policy in Kubernetes, --policies on hosts)".to_owned()),
            true => (self.progress() < Progress::Enforcing)
                .then(|| "the router has just started, or waits for other nodes".to_owned()),
        })
    }
}

async fn service(cluster: &Cluster, services: &Services, text: &str) -> Option<Service> {
    match may_be_service(cluster, text) {
        true => services.find(text).await,
        false => None,
    }
}

/// The addresses that this node's kernel takes for its own.
pub(super) fn local_networks() -> Vec<IpNet> {
    let local = Netlink::open().and_then(|mut netlink| netlink.local_networks());
    local
        .or_warn("cannot list this machine's addresses")
        .unwrap_or_default()
}

pub(super) fn is_link_local(network: &IpNet) -> bool {
    matches!(network, IpNet::V4(network) if network.addr().is_link_local())
}

/// The connections that this node tracks.
fn open_connections() -> BTreeSet<Connection> {
    let mut open = BTreeSet::new();
    let add = |tracked: &TrackedConnection| {
        if tracked.phase != Phase::Closed {
            open.insert(Connection {
                client: tracked.client,
                server: tracked.server,
                protocol: Protocol::of_number(tracked.protocol),
                port: tracked.port,
            });
        }
    };
    if let Err(error) = Nft::open().and_then(|mut nft| nft.connections(add)) {
        tracing::warn!(%error, "cannot list the open connections");
    }
    open
}

/// Runs a long computation.
async fn in_background<T: Send + 'static>(
    compute: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let computed = spawn_blocking(compute).await;
    computed.map_err(|error| ApiError::internal(error.to_string(), "report this bug"))
}
