//! Starts the tasks that serve the node and the data path.

use std::net::IpAddr;
use std::sync::Arc;

use hostnet::nft::Counted;
use tokio::sync::{mpsc, watch};
use wire::PeerId;

use super::forwarder::{Expiry, Forwarder, LinkNotes};
use super::names::VtepNames;
use super::refusal::Refusal;
use super::targets::{PeerRecord, Targets};
use super::traffic::TrafficMonitor;
use super::underlay::UnderlayMonitor;
use super::{NodeHandle, groups};
use crate::conditions::Conditions;
use crate::host::{Host, Underlay};
use crate::reconcile::Tasks;
use crate::settings::Settings;
use crate::shared::Shared;

/// What the tasks need.
pub(crate) struct Handles {
    pub(crate) settings: Arc<Settings>,
    pub(crate) conditions: Conditions,
    pub(crate) host: Shared<Host>,
    pub(crate) node: NodeHandle,
    pub(crate) forwarder: Forwarder,
    pub(crate) targets: Arc<Targets>,
    pub(crate) notes: Option<LinkNotes>,
    /// Peer addresses whose routes select the underlay interface.
    pub(crate) peers: Vec<IpAddr>,
    /// The pods' MTU.
    pub(crate) mtu: u16,
    pub(crate) interfaces: watch::Receiver<()>,
    pub(crate) underlay: watch::Sender<Underlay>,
    pub(crate) group_messages: mpsc::Receiver<Vec<u8>>,
}

/// Starts the tasks. `by_kernel` returns what the kernel has sent to a peer, and received from it.
pub(crate) async fn follow(
    tasks: &mut Tasks,
    handles: Handles,
    by_kernel: impl Fn(PeerId) -> [Counted; 2] + Send + 'static,
) {
    let Handles { settings, node, .. } = handles;
    let underlay = UnderlayMonitor {
        pace: Default::default(),
        settings: Arc::clone(&settings),
        host: handles.host,
        node: node.clone(),
        interfaces: handles.interfaces,
        peers: handles.peers,
        mtu: handles.mtu,
        preferred: Vec::new(),
        underlay: handles.underlay,
    };
    tasks.keep_now(underlay).await;
    tasks.spawn(tasks.changes.clone().relay(node.revision.clone()));
    tasks.spawn(tasks.changes.clone().relay(node.owners()));
    tasks.spawn(tasks.changes.clone().relay(node.blocks()));
    tasks.keep(TrafficMonitor {
        forwarder: handles.forwarder.clone(),
        node: node.clone(),
        by_kernel,
        traffic: Default::default(),
        idle_passes: 0,
    });
    tasks.keep(Expiry {
        forwarder: handles.forwarder,
        mac_age: settings.mac_age,
        heaps: Default::default(),
    });
    tasks.keep(Refusal {
        node: node.clone(),
        conditions: handles.conditions,
        since: None,
    });
    tasks.keep(VtepNames {
        vteps: settings.vteps.clone(),
        node: node.clone(),
    });
    tasks.keep(PeerRecord(handles.targets, Default::default()));
    if let Some(notes) = handles.notes {
        tasks.keep(notes);
    }
    tasks.spawn(groups::pass_on(node, handles.group_messages));
}
