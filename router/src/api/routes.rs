//! The routes of the API: each asks the part of the router that the request is about.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::rejection::QueryRejection;
use axum::extract::{DefaultBodyLimit, Query, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use control::{
    ApiError, AttachRequest, Attachment, AttachmentRef, ClusterView, Collected, ConnectRequest,
    DeniedConnections, DetachRequest, Detached, ForgetRequest, GcRequest, Left, Lookup,
    LookupRequest, Members, MembersRequest, NameStatus, Named, PolicyAnswer, PolicyQuestion,
    PolicyTrial, PolicyTrialResult, RemoveRequest, Removed, RouterReport, Status, Survey,
    SurveyRequest, Targets, TestReport, TestRequest, TraceReport, TraceRequest, path,
};

use super::Api;
use crate::driver::members;
use crate::driver::refusal::with_cause;
use crate::http::json::{self, Body, ErrorResponse};

/// The policies of a large cluster, in bytes.
const MAX_POLICIES: usize = policy::MAX_TEXT;

type Answer<T> = Result<Json<T>, ErrorResponse>;

/// The API for callers that run as root or as `own_uid`. A request may take as long as `limit`.
pub fn router(api: Arc<Api>, own_uid: u32, limit: Duration) -> Router {
    let try_policies = post(try_policies).layer(DefaultBodyLimit::max(MAX_POLICIES));
    let routes = Router::new()
        .route(path::ATTACH, post(attach))
        .route(path::DETACH, post(detach))
        .route(path::ATTACHMENT, get(attachment))
        .route(path::GC, post(gc))
        .route(path::STATUS, get(status))
        .route(path::REPORT, get(report))
        .route(path::MEMBERS, get(list_members))
        .route(path::CHANGE_MEMBERS, post(change_members))
        .route(path::REMOVE, post(remove))
        .route(path::CONNECT, post(connect))
        .route(path::FORGET, post(forget))
        .route(path::LEAVE, post(leave))
        .route(path::WHY, post(why))
        .route(path::DENIED, get(denied))
        .route(path::TRY, try_policies)
        .route(path::SURVEY, post(survey))
        .route(path::CLUSTER, get(cluster))
        .route(path::PODS, get(pods))
        .route(path::NAMES, get(names))
        .route(path::EGRESS, get(egress))
        .route(path::LOOKUP, post(look_up))
        .route(path::TEST, post(test))
        .route(path::TRACE, post(trace));
    json::guard(routes, own_uid, limit).with_state(api)
}

async fn attach(
    State(api): State<Arc<Api>>,
    Body(request): Body<AttachRequest>,
) -> Answer<Attachment> {
    check_ref(&request.container_id, &request.ifname)?;
    match api.endpoints.attach(request).await {
        Ok(attachment) => Ok(Json(attachment)),
        Err(error) => Err(with_cause(&api.node, &api.conditions, error).await.into()),
    }
}

async fn detach(
    State(api): State<Arc<Api>>,
    Body(request): Body<DetachRequest>,
) -> Answer<Detached> {
    check_ref(&request.container_id, &request.ifname)?;
    Ok(Json(api.endpoints.detach(request).await?))
}

async fn attachment(
    State(api): State<Arc<Api>>,
    query: Result<Query<AttachmentRef>, QueryRejection>,
) -> Answer<Attachment> {
    let Query(attachment) = query.map_err(|rejection| {
        ApiError::bad_request(
            rejection.body_text(),
            "pass container_id and ifname in the query",
        )
    })?;
    check_ref(&attachment.container_id, &attachment.ifname)?;
    Ok(Json(api.endpoints.look_up(attachment).await?))
}

async fn gc(State(api): State<Arc<Api>>, Body(request): Body<GcRequest>) -> Answer<Collected> {
    Ok(Json(api.endpoints.collect(request).await?))
}

async fn list_members(State(api): State<Arc<Api>>) -> Answer<Members> {
    Ok(Json(members::report(&api.node).await?))
}

async fn change_members(
    State(api): State<Arc<Api>>,
    Body(request): Body<MembersRequest>,
) -> Answer<Members> {
    Ok(Json(
        members::change(&api.node, &api.settings, request).await?,
    ))
}

async fn remove(
    State(api): State<Arc<Api>>,
    Body(request): Body<RemoveRequest>,
) -> Answer<Removed> {
    Ok(Json(api.node.remove(request).await?))
}

async fn connect(
    State(api): State<Arc<Api>>,
    Body(request): Body<ConnectRequest>,
) -> Answer<Targets> {
    Ok(Json(api.targets.connect(request).await?))
}

async fn forget(
    State(api): State<Arc<Api>>,
    Body(request): Body<ForgetRequest>,
) -> Answer<Targets> {
    Ok(Json(api.targets.forget(request).await?))
}

async fn leave(State(api): State<Arc<Api>>) -> Answer<Left> {
    Ok(Json(api.targets.leave().await?))
}

async fn why(
    State(api): State<Arc<Api>>,
    Body(question): Body<PolicyQuestion>,
) -> Answer<PolicyAnswer> {
    let answer = api.enforcement.why(question, &api.settings, &api.services);
    Ok(Json(answer.await?))
}

async fn denied(State(api): State<Arc<Api>>) -> Answer<DeniedConnections> {
    Ok(Json(api.enforcement.denied().await?))
}

async fn try_policies(
    State(api): State<Arc<Api>>,
    Body(trial): Body<PolicyTrial, MAX_POLICIES>,
) -> Answer<PolicyTrialResult> {
    Ok(Json(api.enforcement.try_policies(trial).await?))
}

async fn test(State(api): State<Arc<Api>>, Body(request): Body<TestRequest>) -> Answer<TestReport> {
    // For some seconds after a start, the test would leave out the members that are down.
    if request.nodes.is_empty() {
        api.node.await_members().await;
    }
    Ok(Json(api.tests.ask(request).await?))
}

async fn survey(State(api): State<Arc<Api>>, Body(request): Body<SurveyRequest>) -> Answer<Survey> {
    Ok(Json(api.surveys.ask(request).await?))
}

async fn trace(
    State(api): State<Arc<Api>>,
    Body(request): Body<TraceRequest>,
) -> Answer<Option<TraceReport>> {
    Ok(Json(api.traces.ask(request).await?))
}

async fn cluster(State(api): State<Arc<Api>>) -> Answer<ClusterView> {
    Ok(Json(api.enforcement.cluster_view().await?))
}

#[derive(serde::Deserialize)]
struct Name {
    name: String,
}

async fn pods(
    State(api): State<Arc<Api>>,
    query: Result<Query<Name>, QueryRejection>,
) -> Answer<Named> {
    let invalid =
        |error: QueryRejection| ApiError::bad_request(error.body_text(), "pass name in the query");
    let Query(Name { name }) = query.map_err(invalid)?;
    Ok(Json(api.enforcement.named(&name, &api.services).await))
}

async fn look_up(State(api): State<Arc<Api>>, Body(request): Body<LookupRequest>) -> Json<Lookup> {
    let name = request.name.trim_end_matches('.').to_ascii_lowercase();
    let look_up = move || api.names.look_up(&name, request.asker.into());
    let lookup = tokio::task::spawn_blocking(look_up).await;
    Json(lookup.unwrap_or(Lookup::Unknown))
}

async fn names(State(api): State<Arc<Api>>) -> Json<Vec<NameStatus>> {
    Json(api.names.directory().list())
}

async fn egress(State(api): State<Arc<Api>>) -> Json<control::EgressStatus> {
    Json(api.endpoints.egress.status())
}

async fn status(State(api): State<Arc<Api>>) -> Answer<Status> {
    Ok(Json(api.reporter.status().await?))
}

async fn report(State(api): State<Arc<Api>>) -> Json<RouterReport> {
    Json(RouterReport {
        settings: api.settings.to_toml().to_owned(),
        log: crate::log::recent(),
    })
}

/// Checks names that come from the container runtime. The router's own have a colon, which
/// container IDs cannot have (CNI spec 1.1.0, `CNI_CONTAINERID`).
fn check_ref(container_id: &str, ifname: &str) -> Result<(), ApiError> {
    let id_char = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    const MAX: usize = AttachmentRef::MAX_CONTAINER_ID;
    if !(1..=MAX).contains(&container_id.len()) || !container_id.bytes().all(id_char) {
        return Err(ApiError::bad_request(
            format!("invalid container_id {:?}", shorten(container_id)),
            format!("it must have 1 to {MAX} letters, digits, '-', '_' and '.'"),
        ));
    }
    let name_char = |b: u8| b.is_ascii_graphic() && b != b'/' && b != b':';
    if !(1..=15).contains(&ifname.len()) || !ifname.bytes().all(name_char) {
        return Err(ApiError::bad_request(
            format!("invalid ifname {:?}", shorten(ifname)),
            "it must have 1 to 15 characters without '/', ':' and spaces",
        ));
    }
    Ok(())
}

fn shorten(text: &str) -> String {
    text.chars().take(80).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_attachments_are_refused_by_field() {
        assert!(check_ref("0123abcdef", "eth0").is_ok());
        let long = "a".repeat(AttachmentRef::MAX_CONTAINER_ID + 1);
        for (container_id, ifname, field) in [
            ("", "eth0", "container_id"),
            ("weft:bridge", "weft", "container_id"),
            (&long, "eth0", "container_id"),
            ("a", "", "ifname"),
            ("a", "a/b", "ifname"),
            ("a", "eth0 ", "ifname"),
            ("a", "sixteen-letters-", "ifname"),
        ] {
            let error = check_ref(container_id, ifname).unwrap_err();
            assert!(
                error.message.contains(field),
                "{container_id:?} {ifname:?}: {error}"
            );
            assert!(!error.remedy.is_empty(), "{error}");
        }
    }
}
