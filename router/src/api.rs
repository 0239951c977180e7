//! Answers the requests of the command line, the CNI plugin and the metrics server. Each request
//! goes to the part of the router that it is about.

mod health;
pub mod parts;
pub mod refusal;
pub mod reports;
pub mod routes;
mod status;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use control::{ApiError, AttachRequest, Attachment, RemoveRequest, Removed};

use parts::Parts;

/// The API.
#[derive(Debug)]
pub struct Api {
    /// The parts that it asks.
    pub parts: Parts,
    /// HTTP connections closed to make room for new ones.
    http_dropped: Arc<AtomicU64>,
    /// Messages and requests of surveys that were invalid, or too many at once.
    pub surveys_refused: AtomicU64,
    /// The address pool was reset, and the cluster's record does not say so yet.
    pool_reset: AtomicBool,
}

impl Api {
    /// The API to these parts.
    pub fn new(parts: Parts) -> Self {
        Self {
            parts,
            http_dropped: Arc::default(),
            surveys_refused: AtomicU64::default(),
            pool_reset: AtomicBool::default(),
        }
    }

    /// The counter of HTTP connections closed to make room for new ones.
    pub fn http_dropped(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.http_dropped)
    }

    /// Returns whether the address pool was reset since the last call.
    pub fn take_pool_reset(&self) -> bool {
        self.pool_reset.swap(false, Relaxed)
    }

    /// Allocates the addresses of an interface. Repeated requests get the same ones.
    ///
    /// # Errors
    /// There is no address, or not in time.
    pub async fn attach(&self, request: AttachRequest) -> Result<Attachment, ApiError> {
        match self.parts.endpoints.attach(request).await {
            Err(error) => Err(self.with_cause(error).await),
            attached => attached,
        }
    }

    /// Takes over the addresses of a node that is gone for good.
    ///
    /// # Errors
    /// The node is connected or unknown, or the disk fails.
    pub async fn remove(&self, request: RemoveRequest) -> Result<Removed, ApiError> {
        let resets = request.reset_pool;
        let removed = self.parts.node.remove(request).await?;
        self.pool_reset.fetch_or(resets, Relaxed);
        Ok(removed)
    }
}
