//! A node without a data path, for tests and benchmarks: it takes part in the mesh and in the
//! address plan.

use std::net::SocketAddr;
use std::path::Path;

use tokio::sync::mpsc;

use super::{ControlKeys, NodeHandle, Opening, Outlets, start};
use crate::forwarder::Forwarder;
use crate::http::health::Loops;
use crate::questions::{SurveyQueue, TestEvent, TestQueue};
use crate::status::conditions::Conditions;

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
        ranges: None,
        forwarder: Forwarder::default(),
        conditions: conditions.clone(),
        tests,
        surveys: SurveyQueue::new().0,
        enforcement: None,
        loops: Loops::default(),
    };
    let (handle, opening) = start(config, listen, state_dir.to_owned(), keys, None, outlets)?;
    Ok(Bare {
        handle,
        opening,
        conditions,
        gossip,
    })
}
