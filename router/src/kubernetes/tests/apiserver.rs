//! An API server for tests: the paths that weft uses, over real HTTP, with conflicts, watches and
//! faults on demand. The tests of whole routers include this file as well.

#![allow(dead_code, reason = "each user needs only a part")]
#![allow(clippy::unwrap_used, reason = "a failed setup fails the test")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, RawQuery, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, any, get};
use futures::StreamExt as _;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A fault for the next request of a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// An error with this status.
    Status(u16),
    /// For a watch: its version is too old.
    Gone,
    /// For a list or a watch: no answer at all.
    Hang,
}

/// A client with this token has no access to Registrations.
pub(crate) const LIMITED_TOKEN: &str = "limited";

#[derive(Default)]
struct Data {
    version: u64,
    /// The objects of each collection, by their name and namespace.
    objects: BTreeMap<&'static str, BTreeMap<String, Value>>,
    record: Option<Value>,
    registrations: BTreeMap<String, Value>,
    /// The answer to all requests for Registrations.
    registration_status: Option<u16>,
    /// Bytes of the ConfigMap and of Registrations that were stored, and that were read.
    bytes: [usize; 2],
    secret: Option<Value>,
    /// Kubernetes Events.
    published: Vec<Value>,
    /// Events of watches, each with its version and collection.
    history: Vec<(u64, &'static str, Value)>,
    faults: Vec<(&'static str, Fault)>,
    /// The kinds of requests received.
    requests: Vec<&'static str>,
}

impl Data {
    fn answer(&mut self, object: Option<Value>) -> Response {
        let Some(text) = object.map(|object| object.to_string()) else {
            return refusal(404, "NotFound");
        };
        self.bytes[1] += text.len();
        text.into_response()
    }

    fn refuses_registrations(&self, headers: &HeaderMap) -> Option<Response> {
        let token = headers.get("authorization");
        let is_limited =
            token.is_some_and(|token| token.as_bytes().ends_with(LIMITED_TOKEN.as_bytes()));
        let status = self.registration_status.or(is_limited.then_some(403))?;
        Some(refusal(status, "Test"))
    }

    /// Returns the new version.
    fn set(&mut self, collection: &'static str, mut object: Value) -> u64 {
        self.version += 1;
        let version = self.version;
        object["metadata"]["resourceVersion"] = json!(version.to_string());
        let metadata = &object["metadata"];
        let name = metadata["name"].as_str().unwrap();
        let name = match metadata["namespace"].as_str() {
            Some(namespace) => format!("{namespace}/{name}"),
            None => name.to_owned(),
        };
        let known = self
            .objects
            .entry(collection)
            .or_default()
            .insert(name, object.clone());
        let kind = if known.is_some() { "MODIFIED" } else { "ADDED" };
        let event = json!({"type": kind, "object": object});
        self.history.push((version, collection, event));
        version
    }
}

/// The handle of a server, which stops when dropped.
pub(crate) struct ApiServer {
    data: Arc<Mutex<Data>>,
    /// The version of the newest event.
    news: watch::Sender<u64>,
    pub(crate) address: SocketAddr,
    task: Option<JoinHandle<()>>,
}

#[derive(Clone)]
struct Shared {
    data: Arc<Mutex<Data>>,
    news: watch::Receiver<u64>,
    publisher: watch::Sender<u64>,
}

impl ApiServer {
    pub(crate) fn start() -> Self {
        Self::on(std::net::TcpListener::bind("127.0.0.1:0").unwrap())
    }

    /// Moves the server with its data to another machine. Connections stay open.
    pub(crate) fn move_to(&mut self, listener: std::net::TcpListener) {
        self.stop();
        listener.set_nonblocking(true).unwrap();
        self.serve(TcpListener::from_std(listener).unwrap());
    }

    /// Serves requests on this listener.
    pub(crate) fn on(listener: std::net::TcpListener) -> Self {
        let mut server = Self {
            data: Arc::default(),
            news: watch::Sender::new(0),
            address: listener.local_addr().unwrap(),
            task: None,
        };
        listener.set_nonblocking(true).unwrap();
        server.serve(TcpListener::from_std(listener).unwrap());
        server
    }

    /// Listens on the previous address again, with the same data.
    pub(crate) async fn listen(&mut self) {
        let listener = loop {
            // Closed connections may hold the port for a moment.
            match TcpListener::bind(self.address).await {
                Ok(listener) => break listener,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        self.serve(listener);
    }

    fn serve(&mut self, listener: TcpListener) {
        let shared = Shared {
            data: Arc::clone(&self.data),
            news: self.news.subscribe(),
            publisher: self.news.clone(),
        };
        let app = Router::new()
            .route("/api/v1/nodes", collection("nodes"))
            .route("/api/v1/pods", collection("pods"))
            .route("/api/v1/services", collection("services"))
            .route("/api/v1/namespaces", collection("namespaces"))
            .route(
                "/apis/networking.k8s.io/v1/networkpolicies",
                collection("networkpolicies"),
            )
            .route(
                "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies",
                collection("clusternetworkpolicies"),
            )
            .route(
                "/apis/policy.networking.k8s.io/v1alpha1/adminnetworkpolicies",
                collection("adminnetworkpolicies"),
            )
            .route(
                "/apis/policy.networking.k8s.io/v1alpha1/baselineadminnetworkpolicies",
                collection("baselineadminnetworkpolicies"),
            )
            .route("/api/v1/nodes/{name}", get(node))
            .route("/api/v1/nodes/{name}/status", axum::routing::patch(status))
            .route(
                "/api/v1/namespaces/kube-system/configmaps",
                axum::routing::post(create),
            )
            .route(
                "/api/v1/namespaces/kube-system/configmaps/{name}",
                get(record).patch(change),
            )
            .route(
                "/apis/{group}/v1/namespaces/kube-system/registrations",
                get(registrations),
            )
            .route(
                "/apis/{group}/v1/namespaces/kube-system/registrations/{name}",
                any(registration),
            )
            .route(
                "/api/v1/namespaces/kube-system/secrets/weft-password",
                get(secret).patch(fill),
            )
            .route(
                "/api/v1/namespaces/kube-system/secrets",
                collection("secrets"),
            )
            .route(
                "/api/v1/namespaces/kube-system/secrets/weft.removed",
                object("secrets"),
            )
            .route(
                "/api/v1/namespaces/kube-system/configmaps/kube-proxy",
                object("configmaps"),
            )
            .route(
                "/api/v1/namespaces/kube-system/configmaps/kubeadm-config",
                object("configmaps"),
            )
            .route(
                "/apis/apps/v1/namespaces/{namespace}/replicasets/{name}",
                object("replicasets"),
            )
            .route(
                "/apis/events.k8s.io/v1/namespaces/{namespace}/events",
                axum::routing::post(publish),
            )
            .with_state(shared);
        self.task = Some(tokio::spawn(async move {
            axum::serve(listener, app).await.unwrap();
        }));
    }

    /// Stops the server.
    pub(crate) fn stop(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
    }

    /// Adds or changes a node.
    pub(crate) fn set_node(&self, name: &str, uid: &str, address: &str) {
        let node = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "uid": uid},
            "status": {"addresses": [
                {"type": "Hostname", "address": name}, {"type": "InternalIP", "address": address},
            ]},
        });
        self.set("nodes", node);
    }

    pub(crate) fn delete_node(&self, name: &str) {
        self.delete("nodes", name);
    }

    /// Adds or changes an object.
    pub(crate) fn set(&self, collection: &'static str, object: Value) {
        let mut data = self.data.lock().unwrap();
        self.news.send_replace(data.set(collection, object));
    }

    /// Deletes an object, named as `namespace/name` if it has a namespace.
    pub(crate) fn delete(&self, collection: &'static str, name: &str) {
        let mut data = self.data.lock().unwrap();
        data.version += 1;
        let version = data.version;
        let object = data
            .objects
            .get_mut(collection)
            .unwrap()
            .remove(name)
            .unwrap();
        let event = json!({"type": "DELETED", "object": object});
        data.history.push((version, collection, event));
        self.news.send_replace(version);
    }

    /// Injects a fault into the next request of this kind. Faults of a kind are used in order.
    pub(crate) fn fail(&self, kind: &'static str, fault: Fault) {
        self.data.lock().unwrap().faults.push((kind, fault));
    }

    /// The number of requests of this kind.
    pub(crate) fn requests(&self, kind: &str) -> usize {
        let data = self.data.lock().unwrap();
        data.requests
            .iter()
            .filter(|requests| **requests == kind)
            .count()
    }

    /// The ConfigMap's keys, and those that Registrations stand for.
    pub(crate) fn record(&self) -> BTreeMap<String, String> {
        let mut all = self.config_map();
        let data = self.data.lock().unwrap();
        let uid = data
            .record
            .as_ref()
            .map(|record| &record["metadata"]["uid"]);
        for (name, one) in &data.registrations {
            let (spec, key) = (&one["spec"], |field| format!("{field}.{name}"));
            let overrides = |field| all.contains_key(&key(field));
            if uid == Some(&spec["record"])
                && !["node", "admitted", "deleted"].into_iter().any(overrides)
            {
                let entry = |field| (key(field), spec[field].as_str().unwrap().to_owned());
                all.extend(["node", "admitted"].map(entry));
            }
        }
        all
    }

    /// The names of all Registrations.
    pub(crate) fn registrations(&self) -> Vec<String> {
        self.data
            .lock()
            .unwrap()
            .registrations
            .keys()
            .cloned()
            .collect()
    }

    /// Answers requests for Registrations with this status: 403 without RBAC, 404 without the CRD.
    pub(crate) fn refuse_registrations(&self, status: Option<u16>) {
        self.data.lock().unwrap().registration_status = status;
    }

    /// The bytes of the record that were stored and read since the last call.
    pub(crate) fn take_bytes(&self) -> [usize; 2] {
        std::mem::take(&mut self.data.lock().unwrap().bytes)
    }

    /// The ConfigMap's keys.
    pub(crate) fn config_map(&self) -> BTreeMap<String, String> {
        let data = self.data.lock().unwrap();
        let record = data.record.clone().unwrap_or_default();
        serde_json::from_value(record["data"].clone()).unwrap_or_default()
    }

    /// Writes an entry of the record, like another node would.
    pub(crate) fn write_record(&self, key: &str, value: &str) {
        let mut data = self.data.lock().unwrap();
        data.record.as_mut().unwrap()["data"][key] = json!(value);
    }

    /// Applies the manifest's Secret, which has no data, or empties it.
    pub(crate) fn empty_secret(&self) {
        let mut data = self.data.lock().unwrap();
        data.version += 1;
        data.secret = Some(json!({
            "apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": "weft-password", "resourceVersion": data.version.to_string()},
        }));
    }

    /// The password in the Secret, in Base64.
    pub(crate) fn password(&self) -> Option<String> {
        let data = self.data.lock().unwrap();
        let secret = data.secret.as_ref()?;
        secret["data"]["password"].as_str().map(str::to_owned)
    }

    /// The texts of the Events on the object with this name.
    pub(crate) fn events_on(&self, name: &str) -> Vec<String> {
        let data = self.data.lock().unwrap();
        let own = data
            .published
            .iter()
            .filter(|event| event["regarding"]["name"] == name);
        own.map(|event| event["note"].to_string()).collect()
    }

    pub(crate) fn delete_record(&self) {
        self.data.lock().unwrap().record = None;
    }

    pub(crate) fn node(&self, name: &str) -> Value {
        self.data.lock().unwrap().objects["nodes"][name].clone()
    }

    /// Ends all watches and deletes their events, so that old versions are refused.
    pub(crate) fn compact(&self) {
        self.data.lock().unwrap().history.clear();
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    /// Records a request, and returns the fault for it, if any.
    fn note(&self, kind: &'static str) -> Option<Fault> {
        let mut data = self.data.lock().unwrap();
        data.requests.push(kind);
        let place = data.faults.iter().position(|(of, _)| *of == kind)?;
        Some(data.faults.remove(place).1)
    }
}

fn refusal(code: u16, reason: &str) -> Response {
    let status = json!({
        "apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "reason": reason,
        "message": format!("injected status {code}"),
    });
    (StatusCode::from_u16(code).unwrap(), status.to_string()).into_response()
}

fn faulty(fault: Option<Fault>) -> Option<Response> {
    match fault {
        Some(Fault::Status(code)) => Some(refusal(code, "Test")),
        _ => None,
    }
}

/// Reads an object that was set without a namespace.
fn object(collection: &'static str) -> MethodRouter<Shared> {
    get(move |State(shared): State<Shared>, uri: Uri| async move {
        let name = uri.path().rsplit('/').next().unwrap();
        let mut data = shared.data.lock().unwrap();
        match data.objects.entry(collection).or_default().get(name) {
            Some(object) => object.to_string().into_response(),
            None => refusal(404, "NotFound"),
        }
    })
}

async fn publish(State(shared): State<Shared>, body: String) -> Response {
    let event = serde_json::from_str(&body).unwrap();
    shared.data.lock().unwrap().published.push(event);
    (StatusCode::CREATED, body).into_response()
}

/// Lists and watches a collection.
fn collection(name: &'static str) -> MethodRouter<Shared> {
    get(move |state, query| objects(name, state, query))
}

async fn objects(
    collection: &'static str,
    State(shared): State<Shared>,
    RawQuery(query): RawQuery,
) -> Response {
    let query = query.unwrap_or_default();
    let parameter = |name: &str| {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        pairs
            .clone()
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value.to_owned())
    };
    // Faults are for the nodes.
    let kind = |kind| {
        if collection == "nodes" {
            kind
        } else {
            collection
        }
    };
    let selector = parameter("fieldSelector").unwrap_or_default();
    let is_wanted = move |object: &Value| {
        selector.split_once("%3D").is_none_or(|(field, value)| {
            field.split('.').fold(object, |part, key| &part[key]) == value
        })
    };
    if parameter("watch").is_none() {
        let fault = shared.note(kind("list"));
        if fault == Some(Fault::Hang) {
            std::future::pending::<()>().await;
        }
        if let Some(response) = faulty(fault) {
            return response;
        }
        let data = shared.data.lock().unwrap();
        let items = data.objects.get(collection).into_iter().flatten();
        let items = items
            .map(|(_, object)| object)
            .filter(|object| is_wanted(object));
        let list = json!({
            "apiVersion": "v1", "kind": "List", "items": items.collect::<Vec<_>>(),
            "metadata": {"resourceVersion": data.version.to_string()},
        });
        return list.to_string().into_response();
    }
    let from: u64 = parameter("resourceVersion").map_or(0, |version| version.parse().unwrap());
    let fault = shared.note(kind("watch"));
    if let Some(response) = faulty(fault) {
        return response;
    }
    match fault {
        Some(Fault::Gone) => {
            let gone = json!({"type": "ERROR", "object": {
                "apiVersion": "v1", "kind": "Status", "status": "Failure", "code": 410,
                "reason": "Expired", "message": "too old resource version",
            }});
            format!("{gone}\n").into_response()
        }
        Some(Fault::Hang) => {
            let silence = futures::stream::pending::<Result<Bytes, !>>();
            Body::from_stream(silence).into_response()
        }
        _ => {
            let seconds = parameter("timeoutSeconds").map_or(60, |text| text.parse().unwrap());
            let events = events(shared, from, collection, is_wanted)
                .take_until(Box::pin(tokio::time::sleep(Duration::from_secs(seconds))));
            Body::from_stream(events).into_response()
        }
    }
}

/// The events after a version, as they arrive.
fn events(
    shared: Shared,
    from: u64,
    collection: &'static str,
    is_wanted: impl Fn(&Value) -> bool + Send,
) -> impl futures::Stream<Item = Result<Bytes, !>> + Send {
    let state = (shared, from, is_wanted);
    futures::stream::unfold(state, move |(mut shared, from, is_wanted)| async move {
        loop {
            let next = {
                let data = shared.data.lock().unwrap();
                let mut events = data.history.iter();
                let next = events.find(|(version, of, event)| {
                    *version > from && *of == collection && is_wanted(&event["object"])
                });
                next.cloned()
            };
            if let Some((version, _, event)) = next {
                let line = format!("{event}\n").into();
                return Some((Ok(line), (shared, version, is_wanted)));
            }
            shared.news.changed().await.ok()?;
        }
    })
}

async fn node(State(shared): State<Shared>, Path(name): Path<String>) -> Response {
    if let Some(response) = faulty(shared.note("get node")) {
        return response;
    }
    match shared
        .data
        .lock()
        .unwrap()
        .objects
        .entry("nodes")
        .or_default()
        .get(&name)
    {
        Some(node) => node.to_string().into_response(),
        None => refusal(404, "NotFound"),
    }
}

async fn status(State(shared): State<Shared>, Path(name): Path<String>, body: String) -> Response {
    if let Some(response) = faulty(shared.note("patch status")) {
        return response;
    }
    let mut data = shared.data.lock().unwrap();
    let patch: Value = serde_json::from_str(&body).unwrap();
    let nodes = data.objects.get_mut("nodes").unwrap();
    let node = nodes.get_mut(&name).unwrap();
    let new = &patch["status"]["conditions"][0];
    let old = node["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    let others = old.filter(|old| old["type"] != new["type"]);
    let all = others.chain(new["$patch"].is_null().then_some(new));
    node["status"]["conditions"] = all.cloned().collect();
    let node = node.clone();
    // Other tests rely on a watch that does not show `NetworkUnavailable` yet.
    if new["type"] == "WeftMember" {
        shared
            .publisher
            .send_replace(data.set("nodes", node.clone()));
    }
    node.to_string().into_response()
}

async fn create(State(shared): State<Shared>, body: String) -> Response {
    if let Some(response) = faulty(shared.note("create")) {
        return response;
    }
    let mut data = shared.data.lock().unwrap();
    if data.record.is_some() {
        return refusal(409, "AlreadyExists");
    }
    let mut record: Value = serde_json::from_str(&body).unwrap();
    data.version += 1;
    record["metadata"]["resourceVersion"] = json!(data.version.to_string());
    record["metadata"]["uid"] = json!(format!("uid-{:08}", data.version));
    data.record = Some(record.clone());
    (StatusCode::CREATED, record.to_string()).into_response()
}

async fn record(State(shared): State<Shared>) -> Response {
    if let Some(response) = faulty(shared.note("get")) {
        return response;
    }
    let mut data = shared.data.lock().unwrap();
    let record = data.record.clone();
    data.answer(record)
}

async fn registrations(
    State(shared): State<Shared>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Response {
    let mut data = shared.data.lock().unwrap();
    if let Some(response) = data.refuses_registrations(&headers) {
        return response;
    }
    let query = query.unwrap_or_default();
    let limit = query
        .split('&')
        .find_map(|pair| pair.strip_prefix("limit=")?.parse().ok());
    let items = data
        .registrations
        .values()
        .take(limit.unwrap_or(usize::MAX));
    let items: Vec<_> = items
        .map(|one| json!({"metadata": one["metadata"]}))
        .collect();
    data.answer(Some(json!({"metadata": {}, "items": items})))
}

/// Reads, applies or deletes a Registration.
async fn registration(
    State(shared): State<Shared>,
    Path((_, name)): Path<(String, String)>,
    method: Method,
    headers: HeaderMap,
    body: String,
) -> Response {
    let kind = if method == Method::PATCH {
        "patch"
    } else {
        "registration"
    };
    if let Some(response) = shared.data.lock().unwrap().refuses_registrations(&headers) {
        return response;
    }
    if let Some(response) = faulty(shared.note(kind)) {
        return response;
    }
    let mut data = shared.data.lock().unwrap();
    let mut body: Value = serde_json::from_str(&body).unwrap_or_default();
    let found = data.registrations.get(&name).cloned();
    match (method, &found) {
        (Method::PATCH, _) => {
            data.version += 1;
            body["metadata"]["resourceVersion"] = json!(format!("{:08}", data.version));
            data.bytes[0] += body.to_string().len();
            data.registrations.insert(name, body.clone());
            return data.answer(Some(body));
        }
        (Method::DELETE, Some(found)) => {
            if body["preconditions"]["resourceVersion"] != found["metadata"]["resourceVersion"] {
                return refusal(409, "Conflict");
            }
            data.registrations.remove(&name);
        }
        _ => {}
    }
    data.answer(found)
}

async fn secret(State(shared): State<Shared>) -> Response {
    if let Some(response) = faulty(shared.note("get secret")) {
        return response;
    }
    match &shared.data.lock().unwrap().secret {
        Some(secret) => secret.to_string().into_response(),
        None => refusal(404, "NotFound"),
    }
}

async fn fill(State(shared): State<Shared>, body: String) -> Response {
    if let Some(response) = faulty(shared.note("patch secret")) {
        return response;
    }
    let mut data = shared.data.lock().unwrap();
    data.version += 1;
    let version = data.version.to_string();
    let Some(secret) = &mut data.secret else {
        return refusal(404, "NotFound");
    };
    patched(secret, &body, &version)
}

async fn change(State(shared): State<Shared>, body: String) -> Response {
    if let Some(response) = faulty(shared.note("patch")) {
        return response;
    }
    let mut data = shared.data.lock().unwrap();
    data.version += 1;
    let version = data.version.to_string();
    let Some(record) = &mut data.record else {
        return refusal(404, "NotFound");
    };
    let (response, stored) = (patched(record, &body, &version), record.to_string().len());
    data.bytes[0] += stored;
    response
}

/// Applies a JSON merge patch (RFC 7386) to the data. Refuses one that names an old version.
fn patched(object: &mut Value, body: &str, version: &str) -> Response {
    let patch: Value = serde_json::from_str(body).unwrap();
    let wanted = &patch["metadata"]["resourceVersion"];
    if !wanted.is_null() && *wanted != object["metadata"]["resourceVersion"] {
        return refusal(409, "Conflict");
    }
    for (key, value) in patch["data"].as_object().unwrap() {
        if value.is_null() {
            object["data"].as_object_mut().unwrap().remove(key);
        } else {
            object["data"][key] = value.clone();
        }
    }
    object["metadata"]["resourceVersion"] = json!(version);
    object.to_string().into_response()
}
