//! Waits until a descriptor is readable.

use std::future::pending;
use std::io;
use std::os::fd::AsRawFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A non-blocking descriptor that the runtime watches.
#[derive(Debug)]
pub(crate) struct Readable<T: AsRawFd>(AsyncFd<T>);

impl<T: AsRawFd> Readable<T> {
    #[expect(
        deprecated,
        reason = "its successor is unsafe only if the descriptor is replaced"
    )]
    pub(crate) fn new(inner: T) -> io::Result<Self> {
        AsyncFd::with_interest(inner, Interest::READABLE).map(Self)
    }

    /// Returns when new data has arrived. Data that stays unread does not end the next wait. Cancel
    /// safe.
    pub(crate) async fn wait(&self) {
        match self.0.readable().await {
            Ok(mut ready) => ready.clear_ready(),
            // The runtime stops.
            Err(_) => pending().await,
        }
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }
}
