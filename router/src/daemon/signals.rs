//! Signals and other events that stop the router.

use std::io::Read as _;

use anyhow::Context as _;
use hostnet::errors::ResultExt as _;
use nix::sys::signal::SigSet;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use crate::supervisor::HAND_OVER;

/// Events that stop the router besides signals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stop {
    /// Whether the end of standard input stops it.
    pub with_stdin: bool,
}

/// Why the router should end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Signalled {
    /// For good, after this event.
    Stop(&'static str),
    /// For the next router.
    HandOver,
}

#[derive(Debug)]
pub(super) struct Signals {
    hand_over: Signal,
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    stdin: Option<oneshot::Receiver<()>>,
}

impl Signals {
    pub(super) fn install(stop: &Stop) -> anyhow::Result<Self> {
        let terminate = signal(SignalKind::terminate()).context("catch SIGTERM")?;
        let interrupt = signal(SignalKind::interrupt()).context("catch SIGINT")?;
        let hangup = signal(SignalKind::hangup()).context("catch SIGHUP")?;
        let stdin = stop.with_stdin.then(watch_stdin).transpose()?;
        let hand_over = signal(SignalKind::from_raw(HAND_OVER as i32)).context("catch SIGUSR1")?;
        SigSet::from(HAND_OVER)
            .thread_unblock()
            .context("unblock SIGUSR1")?;
        Ok(Self {
            hand_over,
            terminate,
            interrupt,
            hangup,
            stdin,
        })
    }

    /// Waits for an event that ends the router.
    pub(super) async fn next(&mut self) -> Signalled {
        let stdin = async {
            match &mut self.stdin {
                Some(end) => {
                    end.await
                        .ignore("the thread ends with the stream, either way");
                }
                None => std::future::pending().await,
            }
        };
        // It comes when a terminal closes, or from an operator who wants a reload.
        let hangup = async {
            while self.hangup.recv().await.is_some() {
                tracing::info!(
                    "SIGHUP ignored: changes of password and policy files are noticed without it, and \
                    all other settings need SIGUSR2 or a restart"
                );
            }
            std::future::pending().await
        };
        let event = tokio::select! {
            _ = self.hand_over.recv() => return Signalled::HandOver,
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            () = hangup => "SIGHUP",
            () = stdin => "end of standard input",
        };
        Signalled::Stop(event)
    }
}

/// Needs a thread, because reading standard input cannot be interrupted. The thread ends with the
/// process.
fn watch_stdin() -> anyhow::Result<oneshot::Receiver<()>> {
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new()
        .name("stdin".to_owned())
        .spawn(move || {
            let mut buffer = [0; 256];
            let mut stdin = std::io::stdin().lock();
            loop {
                match stdin.read(&mut buffer) {
                    Ok(0) => break,
                    Ok(_) => {}
                    Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                    Err(_) => break,
                }
            }
            sender
                .send(())
                .ignore("fails if the router is already stopping");
        })
        .context("start the thread that reads standard input")?;
    Ok(receiver)
}
