//! Get, list, watch, create, patch and delete, for whole objects or their metadata.

use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde_json::json;

use super::Shared;
use super::objects::REGISTRATIONS;
use super::store::{Object, Store};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Parameters {
    watch: Option<bool>,
    limit: Option<usize>,
    /// The list's resource version, a slash, and the last name of the previous page.
    r#continue: Option<String>,
    resource_version: Option<String>,
    timeout_seconds: Option<u64>,
    field_selector: Option<String>,
}

struct Request {
    resource: String,
    parameters: Parameters,
    only_metadata: bool,
}

pub(super) async fn serve(
    State(shared): State<Shared>,
    Query(parameters): Query<Parameters>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, Body) {
    let (resource, name) = target(uri.path());
    let accept = headers.get(ACCEPT).and_then(|it| it.to_str().ok());
    let request = Request {
        resource: resource.to_owned(),
        parameters,
        only_metadata: accept.is_some_and(|it| it.contains("as=PartialObjectMetadata")),
    };
    if request.parameters.watch == Some(true) {
        return (StatusCode::OK, request.watch(shared));
    }
    let mut store = shared.lock();
    let body = serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST);
    let show = |object: std::sync::Arc<Object>| request.text(&object).to_owned();
    let (verb, result) = match (method, name) {
        (Method::GET, None) => ("list", request.list(&store).ok_or(StatusCode::NOT_FOUND)),
        (Method::GET, Some(name)) => {
            let object = store.get(resource, name);
            ("get", object.map(show).ok_or(StatusCode::NOT_FOUND))
        }
        (Method::POST, None) => ("create", body.map(|new| show(store.add(resource, new)))),
        // Routers use server-side apply for these.
        (Method::PATCH, Some(_)) if resource == REGISTRATIONS => {
            ("apply", body.map(|new| show(store.add(resource, new))))
        }
        (Method::DELETE, Some(name)) => {
            let object = store.get(resource, name);
            store.delete(resource, name);
            ("delete", object.map(show).ok_or(StatusCode::NOT_FOUND))
        }
        (Method::PATCH, Some(name)) => {
            let object = body.and_then(|patch| store.patch(resource, name, patch));
            ("patch", object.map(show))
        }
        _ => ("other", Err(StatusCode::METHOD_NOT_ALLOWED)),
    };
    let (status, text) = result.map_or_else(failure, |text| (StatusCode::OK, text));
    store.count(format!("{verb} {resource}"), 1, text.len());
    (status, text.into())
}

impl Request {
    fn list(&self, store: &Store) -> Option<String> {
        let current = store.events.len().to_string();
        let token = self.parameters.r#continue.as_deref().unwrap_or_default();
        let (version, after) = token.split_once('/').unwrap_or((&current, ""));
        let rest = store
            .all(&self.resource)?
            .range::<str, _>((Excluded(after), Unbounded));
        let mut rest = rest.map(|(_, it)| it).filter(|it| self.selects(it));
        let limit = self.parameters.limit.unwrap_or(usize::MAX);
        let page: Vec<_> = rest.by_ref().take(limit).collect();
        let token = rest
            .next()
            .and(page.last())
            .map(|last| format!("{version}/{}", last.name));
        let metadata = json!({ "resourceVersion": version, "continue": token });
        let items: Vec<_> = page.iter().map(|object| self.text(object)).collect();
        let items = items.join(",");
        Some(format!(r#"{{"metadata":{metadata},"items":[{items}]}}"#))
    }

    fn watch(self, shared: Shared) -> Body {
        let kind = format!("watch {}", self.resource);
        shared.lock().count(kind.clone(), 1, 0);
        let version = self.parameters.resource_version.as_deref();
        let mut seen = version.and_then(|it| it.parse().ok()).unwrap_or(0);
        let timeout = self.parameters.timeout_seconds;
        let end = tokio::time::sleep(timeout.map_or(Duration::MAX, Duration::from_secs));
        let mut changed = shared.lock().changed.subscribe();
        changed.mark_changed();
        let changes = stream::unfold(changed, async |mut it| Some((it.changed().await.ok()?, it)));
        Body::from_stream(changes.take_until(end).map(move |()| {
            let mut store = shared.lock();
            let lines = self.events(&store, seen);
            seen = store.events.len();
            store.count(kind.clone(), 0, lines.len());
            Ok::<_, !>(lines)
        }))
    }

    fn events(&self, store: &Store, since: usize) -> String {
        let mut lines = String::new();
        for event in store.events.iter().skip(since) {
            if event.resource == self.resource && self.selects(&event.object) {
                let (kind, object) = (event.kind, self.text(&event.object));
                lines.extend([r#"{"type":""#, kind, r#"","object":"#, object, "}\n"]);
            }
        }
        lines
    }

    /// Ignores `spec.nodeName`, because the store has only the router's pods.
    fn selects(&self, object: &Object) -> bool {
        let selector = self.parameters.field_selector.as_deref();
        let name = selector.and_then(|it| it.strip_prefix("metadata.name="));
        name.is_none_or(|name| name == object.name)
    }

    fn text<'a>(&self, object: &'a Object) -> &'a str {
        match self.only_metadata {
            true => &object.metadata,
            false => &object.whole,
        }
    }
}

/// The resource and the name in a path.
fn target(path: &str) -> (&str, Option<&str>) {
    let group = if path.starts_with("/apis/") { 4 } else { 3 };
    match path.split('/').skip(group).collect::<Vec<_>>()[..] {
        ["namespaces", _, resource, ref rest @ ..] | [resource, ref rest @ ..] => {
            (resource, rest.first().copied())
        }
        [] => (path, None),
    }
}

fn failure(status: StatusCode) -> (StatusCode, String) {
    let message = status.canonical_reason().unwrap_or_default();
    let body = json!({
        "kind": "Status", "status": "Failure", "code": status.as_u16(),
        "reason": message.replace(' ', ""), "message": message,
    });
    (status, body.to_string())
}
