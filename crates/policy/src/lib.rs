//! Kubernetes network policies: which connections are allowed, and why.
//!
//! A [`Cluster`] has pods, nodes and policies. [`Cluster::judge`] evaluates the policies for one
//! connection, the way their documentation describes, and names the deciding rule.
//! [`Cluster::compile`] returns the [`Tables`] from which the kernel of one node gets the same
//! verdicts with a few lookups, however many policies there are. A [`Compiler`] follows changes.
//!
//! Policies are deserialized from Kubernetes manifests. [`calico::translate`] makes such manifests
//! from Calico's policies. This crate does no I/O.

pub mod calico;
mod cluster;
mod compile;
mod domain;
mod id;
mod judge;
mod labels;
mod manifest;
mod ports;
mod rules;
mod tables;
#[cfg(test)]
mod tests;

// `cases/reader.rs` names this crate as other crates do.
#[cfg(test)]
extern crate self as policy;

pub use cluster::{Cluster, NAMESPACE_NAME, Node, Owner, Pod};
pub use compile::{Claimant, Closed, Compiler, areas};
pub use domain::{DomainName, HostNames};
pub use id::{ClassId, PortSetId, ProfileId};
pub use judge::{Connection, Decision, Judgement, Reason};
pub use labels::{Labels, Operator, Requirement, Selector};
pub use manifest::names::{is_label, meant as nearest_namespace};
pub use manifest::{
    MAX_TEXT, ManifestError, SyntaxError, documents, is_unrelated, name, namespace, text,
};
pub use ports::{NamedPort, Port, PortSet, Protocol};
pub use rules::{
    Action, Block, ClusterPolicy, ClusterRule, Direction, Namespaces, NetworkPolicy, Peer,
    PodSelector, Rule, Tier,
};
pub use tables::{DirectionTables, Tables, Update};
