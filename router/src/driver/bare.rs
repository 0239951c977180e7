//! A node without a data path, for tests and benchmarks: it takes part in the mesh and in the
//! address plan.

use std::net::SocketAddr;
use std::path::Path;

use tokio::sync::mpsc;

use super::forwarder::Forwarder;
use super::questions::{SurveyQueue, TestEvent, TestQueue, TraceQueue};
use super::{ControlKeys, NodeHandle, Opening, Outlets, start};
use crate::conditions::Conditions;
use crate::reconcile::liveness::Loops;
use crate::state::StateDir;

/// See the module.
#[derive(Debug)]
pub struct Bare {
    /// The node.
    pub handle: NodeHandle,
    /// Its address pool, if it has one.
    pub opening: Opening,
    /// Its conditions.
    pub conditions: Conditions,
    /// The gossip for this node, except that about addresses.
    pub gossip: mpsc::Receiver<TestEvent>,
}

/// Starts a node without a data path. See [`start`] for the arguments.
///
/// # Errors
/// Those of [`start`].
pub fn start_bare(
    config: node::Config,
    listen: SocketAddr,
    state_dir: &Path,
    keys: Option<ControlKeys>,
) -> anyhow::Result<Bare> {
    let conditions = Conditions::default();
    let (tests, gossip) = TestQueue::new();
    let outlets = Outlets {
        mark: None,
        ranges: None,
        forwarder: Forwarder::default(),
        conditions: conditions.clone(),
        tests,
        surveys: SurveyQueue::new().0,
        traces: TraceQueue::new().0,
        inventory: None,
        loops: Loops::default(),
    };
    let (handle, opening) = start(
        config,
        listen,
        StateDir::new(state_dir),
        keys,
        None,
        outlets,
    )?;
    Ok(Bare {
        handle,
        opening,
        conditions,
        gossip,
    })
}
