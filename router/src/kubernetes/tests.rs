mod apiserver;
mod large;
mod outages;
mod password;
mod range;
mod registrations;
mod secret;
mod takeover;

use std::assert_matches;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ipam::RangeId;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use wire::PeerName;

use super::{Members, RangeView, ReconcilerOptions, Refused, Report, RouterActions, keep};
use crate::kube::*;
use crate::reconcile::liveness::Loops;
use crate::reconcile::tests::step_clock;
use apiserver::{ApiServer, Fault};

/// Time limit for things that take milliseconds on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const GRACE: Duration = Duration::from_millis(300);

/// A router that records its calls.
#[derive(Default)]
struct Recorder {
    connected: Mutex<BTreeSet<IpAddr>>,
    members: Mutex<BTreeSet<PeerName>>,
    removed: Mutex<Vec<PeerName>>,
    /// Whether other nodes have not confirmed removals yet.
    unconfirmed: AtomicBool,
    admitted: AtomicBool,
    on_trial: AtomicBool,
    ready: AtomicBool,
    refusal: Mutex<Option<String>>,
    range: Mutex<RangeView>,
    manual_removal: AtomicBool,
    /// The last report of freed blocks.
    freed: Mutex<Option<Option<u32>>>,
    /// Whether the router cannot store that report.
    disk_full: AtomicBool,
    forgotten: Mutex<Vec<PeerName>>,
    report: Mutex<Option<Report>>,
    reached: Mutex<BTreeSet<String>>,
    changed: Notify,
    /// The numbers of turns, and of comparisons with the members.
    turns: AtomicUsize,
    comparisons: AtomicUsize,
    selects_nodes: AtomicBool,
    /// The numbers of known Nodes, and of calls that start a take-over.
    nodes: AtomicUsize,
    takeovers: AtomicUsize,
}

impl RouterActions for Arc<Recorder> {
    async fn connect(&self, address: IpAddr) {
        assert!(self.connected.lock().unwrap().insert(address));
    }

    async fn forget(&self, address: IpAddr) {
        assert!(self.connected.lock().unwrap().remove(&address));
    }

    async fn members(&self) -> Option<Members> {
        self.comparisons.fetch_add(1, Relaxed);
        Some(Members {
            others: self.members.lock().unwrap().iter().cloned().collect(),
            removed: self.removed.lock().unwrap().clone(),
            is_admitted: self.admitted.load(Relaxed),
        })
    }

    async fn confirm_membership(&self) {
        self.admitted.store(true, Relaxed);
    }

    async fn remove(&self, names: Vec<PeerName>) -> Refused {
        if !self.unconfirmed.load(Relaxed) {
            self.members
                .lock()
                .unwrap()
                .retain(|name| !names.contains(name));
        }
        self.removed.lock().unwrap().extend(names);
        self.takeovers.fetch_add(1, Relaxed);
        Refused::new()
    }

    async fn forget_blocks(&self, names: Vec<PeerName>) -> Refused {
        self.range
            .lock()
            .unwrap()
            .blocks
            .retain(|name, _| !names.contains(name));
        self.forgotten.lock().unwrap().extend(names);
        self.takeovers.fetch_add(1, Relaxed);
        Refused::new()
    }

    async fn unreached(&self, names: Vec<String>) -> BTreeSet<String> {
        &BTreeSet::from_iter(names) - &self.reached.lock().unwrap()
    }

    async fn changed(&self) {
        self.changed.notified().await;
    }

    async fn pace(&self) -> Duration {
        Duration::ZERO
    }

    fn selects_nodes(&self) -> bool {
        self.selects_nodes.load(Relaxed)
    }

    async fn range(&self) -> RangeView {
        self.range.lock().unwrap().clone()
    }

    fn take_manual_removal(&self) -> bool {
        self.manual_removal.swap(false, Relaxed)
    }

    async fn start_range(&self, id: RangeId) {
        self.range.lock().unwrap().range = Some(id);
    }

    async fn freed_up_to(&self, number: Option<u32>) {
        *self.freed.lock().unwrap() = Some(number);
        self.range.lock().unwrap().awaits_record &= self.disk_full.load(Relaxed);
    }

    fn is_on_trial(&self) -> bool {
        self.on_trial.load(Relaxed)
    }

    async fn is_ready(&self) -> bool {
        self.ready.load(Relaxed)
    }

    fn refusal(&self) -> Option<String> {
        self.refusal.lock().unwrap().clone()
    }

    fn nodes(&self, nodes: &Arc<crate::inventory::Nodes>, _: bool) {
        self.nodes.store(nodes.len(), Relaxed);
    }

    fn report(&self, report: Report) {
        self.turns.fetch_add(1, Relaxed);
        *self.report.lock().unwrap() = Some(report);
    }
}

/// A reconciler that runs until it is dropped.
struct Running {
    actions: Arc<Recorder>,
    task: JoinHandle<()>,
}

impl Running {
    /// Starts with a router that is already in a range.
    fn start(server: &ApiServer, me: &str, members: &[&str]) -> Self {
        let view = RangeView {
            range: Some(RangeId::new(1, 1)),
            ..RangeView::default()
        };
        Self::start_with(server, me, members, view)
    }

    fn start_with(server: &ApiServer, me: &str, members: &[&str], view: RangeView) -> Self {
        let look = Duration::from_millis(100);
        Self::start_looking(server, me, members, view, look)
    }

    /// Sets the interval of reading the record.
    fn start_looking(
        server: &ApiServer,
        me: &str,
        members: &[&str],
        view: RangeView,
        look: Duration,
    ) -> Self {
        Self::start_as(client(server), me, members, view, look)
    }

    fn start_as(
        cluster: Cluster,
        me: &str,
        members: &[&str],
        view: RangeView,
        look: Duration,
    ) -> Self {
        let actions = Arc::new(Recorder::default());
        *actions.range.lock().unwrap() = view;
        *actions.members.lock().unwrap() = members.iter().map(|n| n.parse().unwrap()).collect();
        let options = ReconcilerOptions {
            me: me.parse().unwrap(),
            range: "10.32.0.0/12".parse().unwrap(),
            ranges: Some("dual".to_owned()),
            starts_range: true,
            sets_condition: true,
            discovery: true,
            within: None,
            watch_secs: 1,
            pauses: [20, 200].map(Duration::from_millis),
            turn: Duration::from_millis(20),
            look,
            grace: GRACE,
        };
        let (loops, told) = (Loops::default(), Arc::clone(&actions));
        let task = tokio::spawn(async move { keep(cluster, options, &loops, &told).await });
        Self { actions, task }
    }

    fn connected(&self) -> Vec<String> {
        let connected = self.actions.connected.lock().unwrap();
        connected.iter().map(ToString::to_string).collect()
    }

    fn removed(&self) -> Vec<String> {
        let removed = self.actions.removed.lock().unwrap();
        removed.iter().map(ToString::to_string).collect()
    }

    async fn until_connected(&self, wanted: &[&str]) {
        eventually("the peers are as they should be", || {
            self.connected() == wanted
        })
        .await;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn eventually(what: &str, mut answer: impl FnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !answer() {
        assert!(Instant::now() < end, "not within {TIMEOUT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn three_nodes() -> ApiServer {
    let server = ApiServer::start();
    for (number, name) in (1..).zip(["a", "b", "c"]) {
        server.set_node(name, &format!("uid-{name}"), &format!("192.0.2.{number}"));
    }
    server
}

fn client(server: &ApiServer) -> Cluster {
    client_with(server, None)
}

fn client_with(server: &ApiServer, token: Option<&str>) -> Cluster {
    let uri = format!("http://{}", server.address).parse().unwrap();
    let mut config = kube::Config::new(uri);
    config.default_namespace = "kube-system".to_owned();
    config.auth_info.token = token.map(Into::into);
    Cluster::of(&config)
}

/// A cluster with a range.
async fn three_nodes_with_record() -> ApiServer {
    let server = three_nodes();
    let data = [("range".to_owned(), "10.32.0.0/12".to_owned())];
    client(&server).create_record(data.into()).await.unwrap();
    server
}

fn without(names: &[&str]) -> RangeView {
    RangeView {
        without: names.iter().map(|name| name.parse().unwrap()).collect(),
        ..RangeView::default()
    }
}

#[tokio::test(start_paused = true)]
async fn targets_follow_the_nodes_of_the_cluster() {
    step_clock();
    let server = three_nodes();
    let running = Running::start(&server, "a", &[]);
    running.until_connected(&["192.0.2.2", "192.0.2.3"]).await;
    server.set_node("d", "uid-d", "192.0.2.4");
    running
        .until_connected(&["192.0.2.2", "192.0.2.3", "192.0.2.4"])
        .await;
    server.delete_node("c");
    running.until_connected(&["192.0.2.2", "192.0.2.4"]).await;
    // A node whose address changes.
    server.set_node("b", "uid-b", "192.0.2.20");
    running.until_connected(&["192.0.2.4", "192.0.2.20"]).await;
    // A renamed machine has two Nodes for a while.
    server.set_node("b2", "uid-b2", "192.0.2.20");
    server.delete_node("b");
    server.delete_node("d");
    running.until_connected(&["192.0.2.20"]).await;
}

/// weft does not run there, so nodes would connect and wait for it forever.
#[test]
fn windows_node_is_not_a_peer() {
    for (os, counts) in [("linux", true), ("windows", false)] {
        let node = serde_json::json!({"metadata": {
            "name": "a", "labels": {"kubernetes.io/os": os},
        }});
        let node = serde_json::from_value(node).unwrap();
        assert_eq!(api::facts(&node).is_some(), counts, "{os}");
    }
}

#[tokio::test]
#[ignore = "slow: .ci/run"]
async fn i5_api_server_errors_remove_no_peer() {
    let server = three_nodes();
    for status in [401, 403, 429, 500] {
        server.fail("list", Fault::Status(status));
    }
    let running = Running::start(&server, "a", &[]);
    running.until_connected(&["192.0.2.2", "192.0.2.3"]).await;
    // The watch's version is too old and events are lost, so a new list is needed.
    for fault in [
        Fault::Gone,
        Fault::Status(410),
        Fault::Status(500),
        Fault::Status(403),
    ] {
        server.fail("watch", fault);
    }
    server.delete_node("c");
    server.compact();
    eventually("all faults came", || server.requests("watch") > 4).await;
    running.until_connected(&["192.0.2.2"]).await;
    eventually("it says that all is well again", || {
        *running.actions.report.lock().unwrap() == Some(Report::Well)
    })
    .await;
}

/// Without RBAC. The watcher reports the start of each attempt, which does not mean success.
#[tokio::test(start_paused = true)]
async fn refused_list_is_reported_until_one_succeeds() {
    step_clock();
    let server = three_nodes();
    server.fail("list", Fault::Status(403));
    server.fail("list", Fault::Hang);
    let running = Running::start(&server, "a", &[]);
    eventually("it is tried again", || server.requests("list") == 2).await;
    // Several turns of the reconciler.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let report = running.actions.report.lock().unwrap().clone();
    assert_matches!(&report, Some(Report::Trouble(why)) if why.contains("watch the nodes (status 403)"));
}

/// A restarted API server answers so. The list that follows may take a while.
#[tokio::test(start_paused = true)]
async fn too_old_version_is_not_reported() {
    step_clock();
    let server = three_nodes();
    server.fail("watch", Fault::Gone);
    // Lets the first list pass, because only watches have this fault.
    server.fail("list", Fault::Gone);
    server.fail("list", Fault::Hang);
    let running = Running::start(&server, "a", &[]);
    eventually("it lists again", || server.requests("list") == 2).await;
    let report = || running.actions.report.lock().unwrap().take();
    report();
    eventually("it reports no trouble", || {
        report()
            .inspect(|report| assert_eq!(*report, Report::Well))
            .is_some()
    })
    .await;
}

#[tokio::test]
async fn hanging_watch_is_replaced() {
    let server = three_nodes();
    server.fail("watch", Fault::Hang);
    let running = Running::start(&server, "a", &[]);
    running.until_connected(&["192.0.2.2", "192.0.2.3"]).await;
    server.set_node("d", "uid-d", "192.0.2.4");
    running
        .until_connected(&["192.0.2.2", "192.0.2.3", "192.0.2.4"])
        .await;
    assert!(server.requests("watch") > 1);
}

#[tokio::test(start_paused = true)]
async fn i5_peers_stay_without_an_api_server() {
    step_clock();
    let mut server = three_nodes();
    let running = Running::start(&server, "a", &["b", "c", "x"]);
    running.until_connected(&["192.0.2.2", "192.0.2.3"]).await;
    server.stop();
    eventually("it is noticed", || {
        matches!(
            *running.actions.report.lock().unwrap(),
            Some(Report::Trouble(_))
        )
    })
    .await;
    tokio::time::sleep(2 * GRACE).await;
    assert_eq!(running.connected(), ["192.0.2.2", "192.0.2.3"]);
    assert!(running.removed().is_empty());
    server.set_node("d", "uid-d", "192.0.2.4");
    server.listen().await;
    running
        .until_connected(&["192.0.2.2", "192.0.2.3", "192.0.2.4"])
        .await;
}

/// Such a list must be wrong.
#[tokio::test(start_paused = true)]
async fn list_without_this_node_is_ignored() {
    step_clock();
    let server = three_nodes();
    let running = Running::start(&server, "a", &["b", "c"]);
    running.until_connected(&["192.0.2.2", "192.0.2.3"]).await;
    for name in ["a", "b", "c"] {
        server.delete_node(name);
    }
    tokio::time::sleep(3 * GRACE).await;
    assert_eq!(running.connected(), ["192.0.2.2", "192.0.2.3"]);
    assert!(running.removed().is_empty());
}

#[tokio::test(start_paused = true)]
async fn node_is_registered_and_accepts_pods() {
    step_clock();
    let server = three_nodes();
    for status in [500, 409] {
        server.fail("patch", Fault::Status(status));
        server.fail("patch status", Fault::Status(status));
    }
    let running = Running::start(&server, "a", &[]);
    eventually("it is written down", || {
        server
            .record()
            .get("node.a")
            .is_some_and(|uid| uid == "uid-a")
    })
    .await;
    assert!(
        server.node("a")["status"]["conditions"].is_null(),
        "it is not ready"
    );
    running.actions.ready.store(true, Relaxed);
    eventually("pods are let in", || {
        let condition = &server.node("a")["status"]["conditions"][0];
        condition["type"] == "NetworkUnavailable" && condition["status"] == "False"
    })
    .await;
    // A new Node with the same name.
    server.set_node("a", "uid-a2", "192.0.2.1");
    eventually("it is written down anew", || {
        server
            .record()
            .get("node.a")
            .is_some_and(|uid| uid == "uid-a2")
    })
    .await;
}

/// The scheduler keeps new pods away, and the Node shows the reason.
#[tokio::test(start_paused = true)]
async fn refused_node_accepts_no_pods() {
    step_clock();
    let server = three_nodes();
    let running = Running::start(&server, "a", &[]);
    running.actions.ready.store(true, Relaxed);
    let condition = || server.node("a")["status"]["conditions"][0].clone();
    for _ in 0..2 {
        eventually("pods are let in", || condition()["status"] == "False").await;
        *running.actions.refusal.lock().unwrap() = Some("the password differs".to_owned());
        eventually("they are kept away", || condition()["status"] == "True").await;
        assert_eq!(condition()["message"], "the password differs");
        *running.actions.refusal.lock().unwrap() = None;
    }
}
