//! Asks the mesh and the address pool for their state, with a time limit.

use std::time::Duration;

use control::{ApiError, IpamStatus};
use node::addresses::Addresses;
use tokio::time::timeout;

use super::handle::PoolReader;
use super::{NodeHandle, NodeView};

/// Time limit for a report.
const DEADLINE: Duration = Duration::from_secs(2);

/// The state of the mesh.
///
/// # Errors
/// It does not answer in time.
pub async fn mesh(node: &NodeHandle) -> Result<NodeView, ApiError> {
    match timeout(DEADLINE, node.view()).await {
        Ok(Some(view)) => Ok(view),
        _ => Err(no_answer("mesh")),
    }
}

/// See [`NodeHandle::read`].
///
/// # Errors
/// The node does not answer in time.
pub async fn read<T: Send + 'static>(
    node: &NodeHandle,
    read: fn(&node::Node, Duration) -> T,
) -> Result<T, ApiError> {
    let answer = timeout(DEADLINE, node.read(read)).await;
    answer.ok().flatten().ok_or_else(|| no_answer("mesh"))
}

/// The state of the address pool, without its allocations and the other nodes.
///
/// # Errors
/// It does not answer in time, or has ended.
pub async fn ipam(node: &NodeHandle) -> Result<IpamStatus, ApiError> {
    pool(node, Addresses::summary).await
}

/// The state of the address pool.
///
/// # Errors
/// It does not answer in time, or has ended.
pub async fn allocations(node: &NodeHandle) -> Result<IpamStatus, ApiError> {
    pool(node, Addresses::view).await
}

async fn pool(node: &NodeHandle, read: PoolReader) -> Result<IpamStatus, ApiError> {
    let status = timeout(DEADLINE, node.pool_report(read)).await;
    status.unwrap_or_else(|_| Err(no_answer("address pool")))
}

fn no_answer(part: &str) -> ApiError {
    ApiError::internal(
        format!("the {part} does not answer within {DEADLINE:?}"),
        "see the router's log; restarting the router does not affect pods",
    )
}
