use axum::body::to_bytes;
use axum::extract::{Query, State};
use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, Method};
use serde_json::{Value, json};

use super::{Shared, routes};

#[tokio::test]
async fn lists_have_pages_in_the_order_of_names() {
    let store = nodes();
    let first = get(&store, "?limit=2").await;
    assert_eq!(first["items"][1]["metadata"]["name"], "b");
    let token = first["metadata"]["continue"].as_str().unwrap();
    let last = get(&store, &format!("?limit=2&continue={token}")).await;
    assert_eq!(last["items"], json!([get(&store, "/c").await]));
    assert!(last["metadata"]["continue"].is_null());
}

#[tokio::test(start_paused = true)]
async fn a_watch_has_the_later_events_of_the_selected_object() {
    let store = nodes();
    store.lock().delete("nodes", "a");
    store.lock().delete("nodes", "b");
    let query = "?watch=true&timeoutSeconds=1&resourceVersion=3&fieldSelector=metadata.name%3Db";
    assert_eq!(get(&store, query).await["type"], "DELETED");
    assert_eq!(get(&store, "/b").await["reason"], "NotFound");
}

#[tokio::test]
async fn a_patch_needs_the_current_version() {
    let store = nodes();
    let patch =
        json!({ "metadata": { "resourceVersion": "1" }, "spec": { "unschedulable": true } });
    let patched = request(&store, Method::PATCH, "/c", &patch).await;
    assert_eq!(patched["kind"], "PartialObjectMetadata");
    assert!(patched["spec"].is_null());
    assert_eq!(
        request(&store, Method::PATCH, "/c", &patch).await["code"],
        409
    );
}

fn nodes() -> Shared {
    let store = Shared::default();
    for name in ["c", "a", "b"] {
        store
            .lock()
            .add("nodes", json!({ "metadata": { "name": name } }));
    }
    store
}

async fn get(store: &Shared, rest: &str) -> Value {
    request(store, Method::GET, rest, &Value::Null).await
}

async fn request(store: &Shared, method: Method, rest: &str, body: &Value) -> Value {
    let uri = format!("/api/v1/nodes{rest}").parse().unwrap();
    let (state, query) = (State(store.clone()), Query::try_from_uri(&uri).unwrap());
    let accept = "application/json;as=PartialObjectMetadata".parse().unwrap();
    let headers = HeaderMap::from_iter([(ACCEPT, accept)]);
    let (_, body) =
        routes::serve(state, query, method, uri, headers, body.to_string().into()).await;
    serde_json::from_slice(&to_bytes(body, usize::MAX).await.unwrap()).unwrap()
}
