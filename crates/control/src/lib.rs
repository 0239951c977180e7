//! The API between the router, the command line and the CNI plugin.
//!
//! HTTP/1.1 with JSON bodies on a unix socket, by default [`DEFAULT_SOCKET`]. This crate defines
//! all requests and answers. [`Client`] is the blocking client of the CNI plugin and the command
//! line. The server is in the crate `router`.
//!
//! | method and path | request | answer |
//! | --- | --- | --- |
//! | `POST /v1/attach` | [`AttachRequest`] | [`Attachment`]; idempotent per container and interface |
//! | `POST /v1/detach` | [`DetachRequest`] | [`Detached`]; an unknown attachment is no error |
//! | `GET /v1/attachment?container_id=..&ifname=..` | | [`Attachment`], or `not_found` |
//! | `POST /v1/gc` | [`GcRequest`] | [`Collected`] |
//! | `GET /v1/status` | | [`Status`] |
//! | `GET /v1/report` | | [`RouterReport`] |
//! | `GET /v1/members` | | [`Members`] |
//! | `POST /v1/members/change` | [`MembersRequest`] | [`Members`] |
//! | `POST /v1/peers/remove` | [`RemoveRequest`] | [`Removed`] |
//! | `POST /v1/peers/connect` | [`ConnectRequest`] | [`Targets`]; idempotent |
//! | `POST /v1/peers/forget` | [`ForgetRequest`] | [`Targets`]; an unknown target is no error |
//! | `POST /v1/leave` | | [`Left`]; idempotent |
//! | `POST /v1/policies/why` | [`PolicyQuestion`] | [`PolicyAnswer`] |
//! | `GET /v1/policies/denied` | | [`DeniedConnections`] |
//! | `POST /v1/policies/try` | [`PolicyTrial`] | [`PolicyTrialResult`] |
//! | `POST /v1/survey` | [`SurveyRequest`] | [`Survey`] |
//! | `GET /v1/cluster` | | [`ClusterView`] |
//! | `GET /v1/pods?name=..` | | [`Named`] |
//! | `GET /v1/names` | | a list of [`NameStatus`] |
//! | `GET /v1/egress` | | [`EgressStatus`] |
//! | `POST /v1/lookup` | [`LookupRequest`] | [`Lookup`] |
//! | `POST /v1/test` | [`TestRequest`] | [`TestReport`]; `conflict` while another test runs |
//! | `POST /v1/trace` | [`TraceRequest`] | [`TraceReport`]; `null` while it runs: repeat the request |
//!
//! An error is an [`ApiError`] in the body, with the HTTP status of its code. Both sides ignore
//! unknown keys, and new keys have defaults. So plugin and router may differ by a version during an
//! update. Texts are for people: a cause that a program needs is a field beside its text.

#![cfg_attr(
    not(test),
    warn(clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

mod attach;
mod client;
mod egress;
mod error;
mod failures;
mod health;
mod http;
mod lookup;
mod members;
mod migration;
mod mute;
mod network;
mod padded;
pub mod pending;
mod policy;
pub mod policy_files;
mod problems;
mod ranges;
mod remove;
mod report;
mod status;
mod survey;
mod targets;
mod test;
mod text;
pub mod timing;
mod trace;

pub use attach::{
    ANNOTATIONS, AttachRequest, Attachment, AttachmentRef, Collected, DetachRequest, Detached,
    GcRequest, PodRef, PublishedPorts, ReleasedAttachment,
};
pub use client::{Client, ClientError};
pub use egress::{EgressRoute, EgressStatus};
pub use error::{ApiError, ErrorCode};
pub use failures::{
    Attempts, ConnectionCounts, FailedEnd, FailedFlow, FailingServer, Failure, IcmpError,
    OtherClient, Span, share_fairly,
};
pub use health::{Fault, Health};
pub use http::percent_encoded;
pub use lookup::{Asker, COMPOSE_PROJECT, COMPOSE_SERVICE, Lookup, LookupRequest, PODMAN_DOMAIN};
pub use members::{Member, Members, MembersRequest};
pub use migration::{MigrationStage, MigrationStatus};
pub use mute::Mute;
pub use network::{Network, ParseNetworkError};
pub use padded::{address_or_network, padded_network, padded_networks};
pub use policy::{
    AllowingRule, DenialCount, DeniedConnection, DeniedConnections, JudgedConnection, PORT_LABEL,
    PolicyAnswer, PolicyChange, PolicyDecision, PolicyEnd, PolicyQuestion, PolicyTrial,
    PolicyTrialResult,
};
pub use problems::{
    FEW_DROPS, Problem, ProblemKind, connection_problems, denied_flow, failing_servers,
    past_problems, problems, scanners, uncapitalised,
};
pub use ranges::{ParseRangesError, Ranges};
pub use remove::{RemoveRequest, Removed};
pub use report::{RecentLog, RouterReport};
pub use status::{
    AllocationStatus, BRIDGE_HOLDER, BlockedRange, Condition, DOCKER_HOLDER, ForeignAddress,
    IpamPeer, IpamStatus, KernelPathStatus, MacStatus, NameStatus, NodeStatus, NotReady,
    OverlayStatus, OwnedRange, PathCause, PathStatus, PeerKind, PeerState, PeerStatus, PodStatus,
    PolicyFilesStatus, SessionStatus, ShortcutState, ShortcutStatus, Status, SteadyLoss,
    is_of_router,
};
pub use survey::{
    ClusterView, DropRate, DropText, EndKind, Flow, FlowEnd, FlowQuery, FlowVerdict, Flows,
    FlowsBy, History, LinkReport, MissingNode, Named, NodeReport, PastFault, PodTraffic, PodView,
    PolicyView, Survey, SurveyRequest, TrackedConnections,
};
pub use targets::{
    ConnectRequest, ForgetRequest, Left, TargetSource, TargetState, TargetStatus, Targets,
};
pub use test::{TestCheck, TestReport, TestRequest, TestResult, TestedNode};
pub use text::{first_few, shortened};
pub use trace::{Hop, KeptTrace, StepState, TraceReport, TraceRequest, TraceStep};
pub use wire::{Encapsulation, NextHop};

/// The router's API socket, unless `--socket` is set.
pub const DEFAULT_SOCKET: &str = "/run/weft/weft.sock";

/// Largest request or answer that either side accepts, in bytes. The status of a node with 1,000
/// peers and 65,536 MAC addresses has about 8 MiB. A survey has a report from each node.
pub const MAX_BODY: usize = 128 << 20;

/// The paths of the API. They include its version.
pub mod path {
    /// `POST`, [`AttachRequest`](crate::AttachRequest).
    pub const ATTACH: &str = "/v1/attach";
    /// `POST`, [`DetachRequest`](crate::DetachRequest).
    pub const DETACH: &str = "/v1/detach";
    /// `GET`, with `container_id` and `ifname` in the query.
    pub const ATTACHMENT: &str = "/v1/attachment";
    /// `POST`, [`GcRequest`](crate::GcRequest).
    pub const GC: &str = "/v1/gc";
    /// `GET`, [`Status`](crate::Status).
    pub const STATUS: &str = "/v1/status";
    /// `GET`, [`RouterReport`](crate::RouterReport).
    pub const REPORT: &str = "/v1/report";
    /// `GET`, [`Members`](crate::Members).
    pub const MEMBERS: &str = "/v1/members";
    /// `POST`, [`MembersRequest`](crate::MembersRequest).
    pub const CHANGE_MEMBERS: &str = "/v1/members/change";
    /// `POST`, [`RemoveRequest`](crate::RemoveRequest).
    pub const REMOVE: &str = "/v1/peers/remove";
    /// `POST`, [`ConnectRequest`](crate::ConnectRequest).
    pub const CONNECT: &str = "/v1/peers/connect";
    /// `POST`, [`ForgetRequest`](crate::ForgetRequest).
    pub const FORGET: &str = "/v1/peers/forget";
    /// `POST`, without a body.
    pub const LEAVE: &str = "/v1/leave";
    /// `POST`, [`PolicyQuestion`](crate::PolicyQuestion).
    pub const WHY: &str = "/v1/policies/why";
    /// `GET`, [`DeniedConnections`](crate::DeniedConnections).
    pub const DENIED: &str = "/v1/policies/denied";
    /// `POST`, [`PolicyTrial`](crate::PolicyTrial).
    pub const TRY: &str = "/v1/policies/try";
    /// `POST`, [`SurveyRequest`](crate::SurveyRequest).
    pub const SURVEY: &str = "/v1/survey";
    /// `GET`, [`ClusterView`](crate::ClusterView).
    pub const CLUSTER: &str = "/v1/cluster";
    /// `GET`, with `name` in the query.
    pub const PODS: &str = "/v1/pods";
    /// `GET`, a list of [`NameStatus`](crate::NameStatus).
    pub const NAMES: &str = "/v1/names";
    /// `GET`, [`EgressStatus`](crate::EgressStatus).
    pub const EGRESS: &str = "/v1/egress";
    /// `POST`, [`LookupRequest`](crate::LookupRequest).
    pub const LOOKUP: &str = "/v1/lookup";
    /// `POST`, [`TestRequest`](crate::TestRequest).
    pub const TEST: &str = "/v1/test";
    /// `POST`, [`TraceRequest`](crate::TraceRequest).
    pub const TRACE: &str = "/v1/trace";
}
