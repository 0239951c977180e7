//! Signals and other events that stop the router.

use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::net::UnixStream;

use anyhow::Context as _;
use futures::future::OptionFuture;
use hostnet::errors::ResultExt as _;
use nix::sys::signal::{SIGHUP, SIGINT, SIGKILL, SIGTERM, SigSet, Signal};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use wire::Trouble;

use crate::conditions::Conditions;
use crate::supervisor::{CRASHED, HAND_OVER, RELOAD};

/// What the supervisor has sent through a socket.
#[derive(Debug)]
pub(super) struct Relayed {
    signals: mpsc::Receiver<Signal>,
    /// Why it has refused the last reload.
    refusal: watch::Receiver<String>,
}

impl Relayed {
    async fn next(&mut self, conditions: Option<&Conditions>) -> Option<Signal> {
        let Some(conditions) = conditions else {
            return self.signals.recv().await;
        };
        loop {
            tokio::select! {
                signal = self.signals.recv() => return signal,
                Ok(()) = self.refusal.changed() => {}
            }
            let message = format!(
                "a reload was refused: {}. The router keeps its settings, but its next start may \
                 fail: correct them, and reload again",
                *self.refusal.borrow_and_update()
            );
            conditions.raise(Trouble::SettingsInvalid, message);
        }
    }
}

/// Number of such signals that wait while the router starts.
const RELAYED_QUEUE: usize = 16;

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
    hand_over: unix::Signal,
    terminate: unix::Signal,
    interrupt: unix::Signal,
    hangup: unix::Signal,
    relayed: Option<Relayed>,
    stdin: Option<oneshot::Receiver<()>>,
}

impl Signals {
    pub(super) fn install(stop: &Stop, relayed: Option<Relayed>) -> anyhow::Result<Self> {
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
            relayed,
            stdin,
        })
    }

    /// Waits for an event that ends the router. Once it has `conditions`, they show a refused reload.
    pub(super) async fn next(&mut self, conditions: Option<&Conditions>) -> Signalled {
        loop {
            let relayed = OptionFuture::from(self.relayed.as_mut().map(|one| one.next(conditions)));
            let stdin = OptionFuture::from(self.stdin.as_mut());
            let signal = tokio::select! {
                _ = self.hand_over.recv() => HAND_OVER,
                _ = self.terminate.recv() => SIGTERM,
                _ = self.interrupt.recv() => SIGINT,
                Some(()) = self.hangup.recv() => SIGHUP,
                Some(Some(signal)) = relayed => signal,
                Some(_) = stdin => return Signalled::Stop("end of standard input"),
            };
            match signal {
                HAND_OVER => return Signalled::HandOver,
                // It comes when a terminal closes, or from an operator who wants a reload.
                SIGHUP => tracing::info!(
                    "SIGHUP ignored: changes of password and policy files are noticed without it, and \
                    all other settings need SIGUSR2 or a restart"
                ),
                signal => return Signalled::Stop(signal.as_str()),
            }
        }
    }
}

/// Reads the supervisor's socket in a thread, so that `SIGKILL` also ends a router whose runtime
/// hangs.
pub(super) fn relay(socket: UnixStream) -> anyhow::Result<Relayed> {
    let (sender, signals) = mpsc::channel(RELAYED_QUEUE);
    let (refuse, refusal) = watch::channel(String::new());
    let mut socket = BufReader::new(socket);
    let read = move || {
        let mut number = [0];
        while socket.read_exact(&mut number).is_ok() {
            match Signal::try_from(i32::from(number[0])) {
                Ok(SIGKILL) => std::process::exit(CRASHED.into()),
                Ok(RELOAD) => {
                    let mut reason = String::new();
                    socket
                        .read_line(&mut reason)
                        .or_warn("cannot read why a reload was refused");
                    refuse.send_replace(reason.trim_end().to_owned());
                }
                Ok(signal) => {
                    sender.try_send(signal).or_warn("signal lost");
                }
                Err(error) => tracing::warn!(%error, ?number, "unknown signal"),
            }
        }
    };
    let thread = std::thread::Builder::new().name("signals".to_owned());
    thread
        .spawn(read)
        .context("start the thread that reads signals")?;
    Ok(Relayed { signals, refusal })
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
