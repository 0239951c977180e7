//! State that tasks share with blocking calls.

pub mod clock;
pub mod kubernetes;
pub mod random;
pub(crate) mod readable;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::task::{JoinError, spawn_blocking};

/// State behind a lock. Clones share it.
#[derive(Debug, Default)]
pub struct Shared<T>(Arc<Mutex<T>>);

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Shared<T> {
    /// Shares this state.
    pub fn new(state: T) -> Self {
        Self(Arc::new(Mutex::new(state)))
    }

    /// Locks the state. Use it only where a panic cannot leave the state half-changed: a poisoned
    /// lock stays usable.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Send + 'static> Shared<T> {
    /// Locks the state on a thread for blocking calls, and makes this one.
    ///
    /// # Errors
    /// The call panicked, or the router stops.
    pub async fn blocking<R: Send + 'static>(
        &self,
        call: impl FnOnce(&mut T) -> R + Send + 'static,
    ) -> Result<R, JoinError> {
        let state = self.clone();
        spawn_blocking(move || call(&mut state.lock())).await
    }
}
