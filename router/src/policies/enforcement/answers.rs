//! Answers questions about policies.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use control::{
    ApiError, ClusterView, DenialCount, DeniedConnections, FlowQuery, JudgedConnection, Named,
    PolicyAnswer, PolicyQuestion, PolicyTrial, PolicyTrialResult,
};

use hostnet::nft::{Nft, Phase, TrackedConnection};

use policy::{Cluster, Connection, Owner, Protocol};
use tokio::task::spawn_blocking;
use wire::Trouble;

use super::{Enforcement, Progress};
use crate::conditions::unix_now;
use crate::host::local::{is_link_local, local_networks};
use crate::inventory::{Service, may_be_service, pods_named};
use crate::kube::Services;
use crate::policies::question::domains::{self, AskedName};
use crate::policies::view::{pod_view, view};
use crate::policies::{Policies, parse, question, trial};
use crate::settings::Settings;

/// Time limit for comparing verdicts. Shorter than that of a request.
const TRIAL: Duration = Duration::from_secs(5);

/// What DNS says about a connection.
#[derive(Debug, Default)]
pub(super) struct DnsFacts {
    /// The server's name.
    pub(super) domain: Option<String>,
    /// What a denial has to do with it.
    pub(super) note: Option<String>,
}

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
        let mut cluster = in_background(move || own.judging(Policies::cluster)).await?;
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
        let own = self.clone();
        let answered = in_background(move || {
            let asked = question::about_pods(&cluster, &services, &asked)?;
            let name = AskedName::find(&mut cluster, &own.lookups.lock(), &asked);
            own.add_hosts(&mut cluster, asked.to.parse());
            let answer = |to| {
                let asked = PolicyQuestion {
                    to,
                    ..asked.clone()
                };
                question::answer(&cluster, &asked, &guarded, &closed)
            };
            match name {
                Some(name) => name.answer(|address| answer(address.to_string())),
                None => answer(asked.to.clone()).map(|answer| own.with_lookup(&cluster, answer)),
            }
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
        let mut cluster = self.judging(Policies::cluster);
        self.add_hosts(&mut cluster, [connection.server]);
        let judgement = cluster.judge(connection);
        let note = self
            .lookup(&cluster, [connection.client, connection.server])
            .note;
        (!judgement.allowed()).then(|| with_note(question::reason(&judgement), note))
    }

    pub(super) fn lookup(&self, cluster: &Cluster, [client, server]: [IpAddr; 2]) -> DnsFacts {
        let lookup = self.lookups.lock().behind(client, server);
        let elsewhere = match cluster.owner(client) {
            Owner::Pod(pod) if *pod.node != *self.inventory.snapshot().node().as_str() => Some(pod),
            _ => None,
        };
        if let Some(pod) = elsewhere {
            let note = domains::ask_own_node(cluster, pod, server);
            return DnsFacts { domain: None, note };
        }
        let note = domains::explanation(
            cluster,
            [client, server],
            lookup.as_ref(),
            (&self.resolvers(), unix_now()),
        );
        DnsFacts {
            domain: lookup.map(|lookup| lookup.name),
            note,
        }
    }

    fn with_lookup(&self, cluster: &Cluster, mut answer: PolicyAnswer) -> PolicyAnswer {
        let JudgedConnection { client, server, .. } = &mut answer.connection;
        let DnsFacts { domain, note } = self.lookup(cluster, [client.address, server.address]);
        server.domain = domain;
        if let Some(egress) = answer.egress.as_mut().filter(|egress| !egress.allowed) {
            egress.reason = with_note(std::mem::take(&mut egress.reason), note);
        }
        answer
    }

    fn add_hosts(&self, cluster: &mut Cluster, addresses: impl IntoIterator<Item = IpAddr>) {
        domains::add_hosts(cluster, &self.lookups.lock(), addresses);
    }

    /// What the kernel's verdicts between these addresses depend on.
    pub(super) fn judging_around(&self, ends: &BTreeSet<IpAddr>, audited: bool) -> Cluster {
        let mut cluster = self.judging(|policies| policies.cluster_around(ends, audited));
        self.add_hosts(&mut cluster, ends.iter().copied());
        cluster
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
            self.add_hosts(cluster, open.iter().map(|one| one.server));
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
        let cluster = self.judging_around(&ends.collect(), false);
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
            denied.list(&[false, true].map(|audited| own.judging_around(&ends, audited)))
        })
        .await
    }

    /// How many packets they have denied.
    pub fn denials(&self) -> Vec<DenialCount> {
        self.denied.lock().counts()
    }

    /// A cluster as the kernel judges it: the policies that are too large are closed.
    fn judging(&self, read: impl FnOnce(&Policies) -> Cluster) -> Cluster {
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
            true => (self.progress() == Progress::Reading)
                .then(|| "the router has just started, and reads the policies".to_owned()),
        })
    }
}

pub(super) fn with_note(reason: String, note: Option<String>) -> String {
    note.into_iter()
        .fold(reason, |reason, note| format!("{reason}. {note}"))
}

async fn service(cluster: &Cluster, services: &Services, text: &str) -> Option<Service> {
    match may_be_service(cluster, text) {
        true => services.find(text).await,
        false => None,
    }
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
