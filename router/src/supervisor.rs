//! Starts the next router when one has crashed or is updated.
//!
//! Kubernetes and systemd wait longer after each crash, and pods are cut off from other nodes
//! meanwhile. So the router runs in a child process. Its parent holds the kit for
//! [the handover](crate::handover), and dies with its child's status if that cannot start, or
//! crashes at once again and again.

mod attempts;
mod deadline;
mod ending;
mod origin;
pub(crate) mod trial;

use std::io::Write as _;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use hostnet::errors::ResultExt as _;
use hostnet::poll::{PollFd, PollFlags, poll};
use hostnet::process::{Side, fork};
use hostnet::schedule::cpu_wait;
use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{getsockopt, sockopt};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, geteuid};
use node::timing::TRIAL_PERIOD;
use zeroize::Zeroizing;

use crate::conditions::unix_now;
use crate::handover::{self, Kit, Message, Supervisor, namespaces};
use crate::settings::Settings;
use attempts::Attempts;
use deadline::Deadline;
pub use ending::{CRASHED, LastError, RESTARTS};
use ending::{Ending, ending};
pub use origin::Origin;
use origin::{Before, Reload};
use trial::Baseline;

/// A router that lives for less did not recover from the crash.
const SHORT: Duration = Duration::from_secs(10);
/// Numbers of consecutive short lives after which the supervisor closes the kit, which may be the
/// cause, and after which it gives up.
const COLD: u32 = 2;
const MOST: u32 = 5;
/// A router that has not handed over after this time is killed.
const HANDOVER: Duration = Duration::from_secs(5);
/// A router on trial hangs if it is silent for this long.
const SILENCE: Duration = Duration::from_secs(8);
/// How much longer it may be silent while it waits for a CPU.
const MAX_STARVATION: Duration = Duration::from_secs(60);
/// Time for a successor to say that it is one.
const GREETING: Duration = Duration::from_secs(1);
/// Signals for the router.
const PASSED_ON: [Signal; 3] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP];
/// Tells a router to hand over. The supervisor blocks it, and the router unblocks it once it can.
pub(crate) const HAND_OVER: Signal = Signal::SIGUSR1;
/// The signal for a reload. It stays blocked in the router.
pub(crate) const RELOAD: Signal = Signal::SIGUSR2;
/// Bytes of a failed check's error that the router shows.
const MAX_REFUSAL_LEN: usize = 1000;

/// Who continues after [`supervise`].
#[derive(Debug)]
pub enum Role {
    /// The child, which has to be the router.
    Router(LastError, Supervised),
    /// The parent, which has to exit.
    Supervisor(ExitCode),
}

/// What a router has from its supervisor.
#[derive(Debug)]
pub struct Supervised {
    pub(crate) supervisor: Supervisor,
    /// The last router's kit; empty if there is none.
    pub(crate) kit: Vec<OwnedFd>,
    /// The queue of its DNS sockets.
    pub(crate) sockets: Option<OwnedFd>,
    /// Brings the number of each signal that the kernel has refused to deliver, as one byte.
    /// [`RELOAD`] is followed by a line with the reason why a reload was refused.
    pub(crate) signals: Option<UnixStream>,
    /// Set if the router is on trial.
    pub(crate) predecessor: Option<Predecessor>,
}

/// A replaced supervisor. It gets each kit, and goes on if its successor ends.
#[derive(Debug)]
pub(crate) struct Predecessor {
    socket: UnixStream,
    /// What its router gave the node.
    pub(crate) baseline: Baseline,
    pub(crate) replaced: Instant,
    /// In a pod, its end does not approve the update: its container may only have restarted.
    pub(crate) is_in_pod: bool,
}

impl Predecessor {
    /// Whether it has not been stopped yet. It sends nothing.
    pub(crate) fn is_waiting(&self) -> bool {
        matches!(
            first_ready([self.socket.as_fd()], Some(Duration::ZERO)),
            Ok(None)
        )
    }
}

/// What routers have sent.
#[derive(Debug, Default)]
struct Held {
    kit: Vec<OwnedFd>,
    /// The queue of the DNS sockets.
    sockets: Option<OwnedFd>,
    listener: Option<UnixListener>,
    /// The executable before a reload, until a router of this one has run for [`TRIAL_PERIOD`].
    fallback: Vec<OwnedFd>,
    has_started: bool,
    has_failed: bool,
    /// The last sign of a router on trial.
    alive: Option<Instant>,
    has_passed: bool,
}

impl Held {
    fn take(&mut self, message: Option<Message>, mut descriptors: Vec<OwnedFd>) {
        match message {
            Some(Message::Kit) => self.kit = descriptors,
            Some(Message::Listener) => {
                (self.listener, self.has_started) = (descriptors.pop().map(Into::into), true);
            }
            Some(Message::Sockets) => self.sockets = descriptors.pop(),
            Some(Message::Failed) => self.has_failed = true,
            Some(Message::Alive) => self.alive = Some(Instant::now()),
            Some(Message::Open) => namespaces::answer(descriptors).ignore("the router reports it"),
            Some(Message::OpenPath) => {
                namespaces::answer_path(descriptors).ignore("the router reports it")
            }
            Some(Message::Passed) => self.has_passed = true,
            // A router must not choose what runs with this process's capabilities.
            Some(
                Message::Fallback
                | Message::Replace
                | Message::Router
                | Message::Return
                | Message::Signals,
            )
            | None => {}
        }
    }
}

/// A router's process.
#[derive(Debug)]
struct Child {
    pid: Pid,
    /// Ends when no thread of the router runs any more, long before the process is gone.
    socket: UnixStream,
    /// See [`Supervised::signals`].
    signals: UnixStream,
    last: LastError,
    started: Instant,
    /// When it was told to make room for the next one.
    asked: Option<Instant>,
    /// Whether it was killed during its trial.
    has_hung: bool,
    status: Option<WaitStatus>,
}

impl Child {
    fn new(pid: Pid, socket: UnixStream, signals: UnixStream, last: LastError) -> Self {
        Self {
            pid,
            socket,
            signals,
            last,
            started: Instant::now(),
            asked: None,
            has_hung: false,
            status: None,
        }
    }

    fn signal(&self, signal: Signal) {
        // Afterwards, another process may have the PID.
        if self.status.is_some() {
            return;
        }
        // CRI-O's AppArmor profile can deny all signals within a container.
        let sent = kill(self.pid, signal).or_else(|_| (&self.signals).write_all(&[signal as u8]));
        sent.or_warn("cannot signal the router");
    }

    fn report_refusal(&self, reason: &str) {
        let reason = &reason[..reason.floor_char_boundary(MAX_REFUSAL_LEN)];
        let line = [&[RELOAD as u8], reason.as_bytes(), b"\n"].concat();
        (&self.signals)
            .write_all(&line)
            .or_warn("cannot tell the router of the refused reload");
    }

    fn ask(&mut self, signal: Signal) {
        self.asked = Some(Instant::now());
        self.signal(signal);
    }

    /// Waits until the process is gone.
    fn ending(&mut self) -> anyhow::Result<Ending> {
        let status = match self.status {
            Some(status) => status,
            None => waitpid(self.pid, None).context("wait for the router")?,
        };
        self.status = Some(status);
        Ok(match (ending(status), self.last.read()) {
            (Ending::Crash(_), _) if self.has_hung => {
                Ending::Crash("it hung, and was killed".to_owned())
            }
            // A panic that the router survived does not explain a signal.
            (Ending::Crash(how), error)
                if !error.is_empty() && matches!(status, WaitStatus::Exited(..)) =>
            {
                Ending::Crash(format!("{how}: {error}"))
            }
            (ending, _) => ending,
        })
    }
}

/// The state of the parent.
struct Parent {
    signals: SignalFd,
    held: Held,
    reload: Reload,
    /// The process that checks the settings for a reload.
    check: Option<(Pid, LastError)>,
    /// Why the last check has failed, in one line. Each router shows it until a reload succeeds.
    refusal: Option<String>,
    /// Whether a reload waits for the next router.
    is_reload_due: bool,
    /// Whether the check of the settings replaces one that was killed.
    is_check_repeated: bool,
    predecessor: Option<Predecessor>,
    /// Set in a Kubernetes pod.
    attempts: Option<Attempts>,
    /// The supervisor that replaces this one, and where it wants the DNS sockets.
    successor: Option<(UnixStream, Option<UnixStream>)>,
    is_stopped: bool,
    crashes: u32,
    short_lives: u32,
}

/// What follows the end of a router.
enum Next {
    /// Another one, with the message about a crash.
    Router(String),
    /// Another one at once, while this one is still ending.
    Early(Child),
    Exit(ExitCode),
}

/// Returns in a child process for each start of the router, and in the parent at its end.
/// `password` comes from the environment.
///
/// # Errors
/// The process has several threads, or the kernel refuses a new one.
pub fn supervise(
    origin: Origin,
    password: Option<Zeroizing<String>>,
    settings: &Settings,
) -> anyhow::Result<Role> {
    let terms = handover::terms(settings, password.as_deref().map(String::as_str));
    let attempts = Attempts::new(settings, password.as_deref().map(String::as_str));
    let of_router: SigSet = PASSED_ON.into_iter().chain([Signal::SIGCHLD]).collect();
    let signals = of_router | RELOAD;
    // A parent that ignores it passes that on, and then the kernel does not tell of the child's
    // end.
    hostnet::signal::report_children().context("wait for signals of child processes")?;
    (signals | HAND_OVER)
        .thread_block()
        .context("block signals")?;
    let mut parent = Parent {
        signals: SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC).context("read signals")?,
        held: Held::default(),
        reload: Reload::new(&origin.0, password, settings),
        check: None,
        is_check_repeated: false,
        refusal: None,
        is_reload_due: false,
        predecessor: None,
        attempts,
        successor: None,
        is_stopped: false,
        crashes: 0,
        short_lives: 0,
    };
    let mut next = parent.begin(origin.0, &terms)?;
    loop {
        if let Next::Exit(status) = next {
            return Ok(Role::Supervisor(status));
        }
        let last = LastError::new().context("get memory for the router's last error")?;
        let (socket, to_parent) = UnixStream::pair().context("connect to the router")?;
        let (to_router, signals) = UnixStream::pair().context("connect to the router")?;
        to_router.set_nonblocking(true)?;
        let child = match fork().context("start the router's process")? {
            Side::Child => {
                of_router.thread_unblock().context("unblock signals")?;
                // A pod may have `CAP_SYS_ADMIN` in place of `CAP_BPF`, which older runtimes do not know.
                if !settings.kubernetes {
                    namespaces::drop_capabilities()
                        .context("drop the supervisor's capabilities")?;
                }
                let (supervisor, kit) = (Supervisor::new(to_parent), parent.held.kit);
                let predecessor = parent.predecessor.filter(|_| !parent.held.has_passed);
                return Ok(Role::Router(
                    last,
                    Supervised {
                        supervisor,
                        kit,
                        sockets: parent.held.sockets,
                        signals: Some(signals),
                        predecessor,
                    },
                ));
            }
            Side::Parent(pid) => Child::new(Pid::from_raw(pid), socket, to_router, last),
        };
        drop((to_parent, signals));
        let message = match next {
            Next::Early(mut before) => parent.message(before.ending()?),
            Next::Router(message) => message,
            Next::Exit(_) => String::new(),
        };
        (&child.socket)
            .write_all(message.as_bytes())
            .ignore("the router may have ended already");
        child
            .socket
            .shutdown(Shutdown::Write)
            .or_warn("cannot tell the router to start");
        if let Some(reason) = &parent.refusal {
            child.report_refusal(reason);
        }
        if std::mem::take(&mut parent.is_reload_due) {
            parent.check_reload();
        }
        next = parent.follow(child)?;
    }
}

impl Parent {
    fn has_predecessor(&self) -> bool {
        self.predecessor
            .as_ref()
            .is_some_and(Predecessor::is_waiting)
    }

    /// Whether a pod's trial goes on. Without its predecessor, it falls back to the stored settings.
    const fn is_pod_on_trial(&self) -> bool {
        self.attempts.is_some() && self.predecessor.is_some() && !self.held.has_passed
    }

    /// Has the router before this supervisor hand over.
    fn begin(&mut self, before: Before, terms: &[String]) -> anyhow::Result<Next> {
        match before {
            Before::Nothing => {}
            Before::Failed(_, held) => self.held = held,
            Before::Reloaded(mut child, mut held) => {
                let fallback = std::mem::take(&mut held.fallback);
                self.held = held;
                // Only this router knows what it has set up for the settings before.
                let changed = Kit::changed(&self.held.kit, terms);
                if let Some(setting) = &changed {
                    tracing::info!(
                        setting,
                        "no handover with a new value: restarting the router"
                    );
                }
                child.ask(changed.map_or(HAND_OVER, |_| Signal::SIGTERM));
                let next = self.follow(child);
                self.held.fallback = fallback;
                return next;
            }
            Before::Replaced(socket, baseline) => {
                if let Some(attempts) = &self.attempts {
                    attempts.check(unix_now())?;
                }
                tracing::info!("replacing the running router");
                let (for_sockets, far) = UnixStream::pair()?;
                let asked = Message::Replace.send(&socket, &[far]);
                socket.set_read_timeout(Some(4 * HANDOVER))?;
                let answer = asked.and_then(|()| Message::receive(&socket));
                let (message, kit) = answer.context("the running router does not hand over")?;
                self.held.take(message, kit);
                // They come before the kit, if the router has any.
                for_sockets.set_nonblocking(true)?;
                if let Ok((message, queue)) = Message::receive(&for_sockets) {
                    self.held.take(message, queue);
                }
                let replaced = Instant::now();
                self.predecessor = Some(Predecessor {
                    socket,
                    baseline,
                    replaced,
                    is_in_pod: self.attempts.is_some(),
                });
            }
        }
        Ok(Next::Router(String::new()))
    }

    /// Follows a router to its end.
    fn follow(&mut self, mut child: Child) -> anyhow::Result<Next> {
        self.watch(&mut child)?;
        let has_failed = std::mem::take(&mut self.held.has_failed);
        let has_started = std::mem::take(&mut self.held.has_started);
        self.held.listener = None;
        if let Some((successor, for_sockets)) = self.successor.take() {
            if let Some((queue, to)) = self.held.sockets.take().zip(for_sockets) {
                Message::Sockets
                    .send(&to, &[queue])
                    .or_warn("cannot pass the DNS sockets to the successor");
            }
            return self.give_way(&successor, child);
        }
        let is_planned = child.asked.is_some();
        let is_short = !is_planned && child.started.elapsed() < SHORT;
        let short_lives = if is_short { self.short_lives + 1 } else { 0 };
        // The release before this one may be the better one.
        if !is_planned && (!has_started || short_lives >= COLD) {
            self.undo_reload(&mut child)?;
        }
        let has_fallback = !is_planned && (self.has_predecessor() || self.is_pod_on_trial());
        let goes_on = !self.is_stopped && !has_failed && !has_fallback;
        if goes_on && short_lives < COLD && !self.held.kit.is_empty() {
            self.short_lives = short_lives;
            return Ok(Next::Early(child));
        }
        if goes_on && !self.held.kit.is_empty() {
            tracing::warn!("no handover from the last router: it has crashed twice in a row");
        }
        self.held.kit.clear();
        let ending = match child.ending()? {
            Ending::Final(0) if is_planned => Ending::Restart,
            ending => ending,
        };
        if let Some(attempts) = self.attempts.as_ref().filter(|_| has_fallback) {
            match &ending {
                Ending::Final(0) | Ending::Restart => {}
                Ending::Final(_) => attempts.record(&child.last.read(), unix_now()),
                Ending::Crash(cause) => attempts.record(cause, unix_now()),
            }
        }
        match &ending {
            Ending::Final(code) => return Ok(Next::Exit(ExitCode::from(*code))),
            _ if self.is_stopped => return Ok(Next::Exit(ExitCode::SUCCESS)),
            Ending::Restart => self.take(Some(Message::Kit), Vec::new()),
            Ending::Crash(cause) if has_fallback => {
                tracing::error!(cause, "new router failed: the one before it goes on");
                return Ok(Next::Exit(ExitCode::FAILURE));
            }
            Ending::Crash(cause) if short_lives >= MOST => {
                tracing::error!(cause, "the router crashes again and again: giving up");
                return Ok(Next::Exit(ExitCode::FAILURE));
            }
            Ending::Crash(_) => self.short_lives = short_lives,
        }
        Ok(Next::Router(self.message(ending)))
    }

    /// Does not return if the router has failed, and the executable before the reload takes over.
    fn undo_reload(&mut self, child: &mut Child) -> anyhow::Result<()> {
        if self.is_stopped || self.held.fallback.is_empty() {
            return Ok(());
        }
        match child.ending()? {
            Ending::Final(0) | Ending::Restart => return Ok(()),
            Ending::Final(_) => {}
            Ending::Crash(cause) => child.last.write(&cause),
        }
        if let Err(error) = self.reload.undo(child, &self.held) {
            tracing::error!(%error, "cannot return to the executable before the reload");
        }
        self.held.fallback.clear();
        Ok(())
    }

    /// What the next router shows about the end of the last one.
    fn message(&mut self, ending: Ending) -> String {
        let Ending::Crash(cause) = ending else {
            return String::new();
        };
        tracing::error!(cause, "router crashed: starting it again");
        self.crashes += 1;
        format!(
            "the router has crashed ({} times since it was started) and started again by itself: \
            {cause}. Please report it, with the router's log",
            self.crashes
        )
    }

    /// Serves a router until none of its threads runs.
    fn watch(&mut self, child: &mut Child) -> anyhow::Result<()> {
        let mut deadline = Deadline::default();
        loop {
            let now = Instant::now();
            if self.held.has_started && now >= child.started + TRIAL_PERIOD {
                self.held.fallback.clear();
            }
            let is_tried =
                !self.held.has_passed && self.has_predecessor() || !self.held.fallback.is_empty();
            let silent = self.held.alive.map_or(child.started, |at| at + SILENCE);
            let trial = is_tried.then(|| silent.max(child.started + TRIAL_PERIOD));
            let waited = || cpu_wait(child.pid.as_raw());
            let end = match (child.asked, trial) {
                // A successor waits four times as long.
                (Some(at), _) => Some(deadline.extend(at + HANDOVER, 2 * HANDOVER, waited())),
                (None, trial) => trial.map(|end| deadline.extend(end, MAX_STARVATION, waited())),
            };
            let mut left = end.map(|end| end.saturating_duration_since(now));
            if left.take_if(|left| left.is_zero()).is_some() {
                if child.asked.is_none() && child.status.is_none() {
                    tracing::error!("the new router hangs: killing it");
                    child.has_hung = true;
                } else if child.status.is_none() {
                    tracing::error!("the router has not handed over in time: killing it");
                }
                child.signal(Signal::SIGKILL);
            }
            let is_wanted = |_: &&UnixListener| child.asked.is_none() && !self.is_stopped;
            let listener = self.held.listener.as_ref().filter(is_wanted);
            let own = [child.socket.as_fd(), self.signals.as_fd()];
            match first_ready(own.into_iter().chain(listener.map(AsFd::as_fd)), left)? {
                Some(0) => match Message::receive(&child.socket) {
                    Ok((message, descriptors)) => self.take(message, descriptors),
                    Err(_) => break,
                },
                Some(1) => self.take_signal(Some(child))?,
                Some(_) => {
                    let accepted = listener.map_or(Ok(None), accept);
                    self.successor = accepted.or_warn("cannot accept a successor").flatten();
                    if self.successor.is_some() {
                        child.ask(HAND_OVER);
                    }
                }
                None => {}
            }
        }
        // A signal to the whole process group has reached both.
        while first_ready([self.signals.as_fd()], Some(Duration::ZERO))?.is_some() {
            self.take_signal(Some(child))?;
        }
        Ok(())
    }

    /// Gives the kit to a successor, and waits until this supervisor is stopped or needed again.
    fn give_way(&mut self, successor: &UnixStream, mut child: Child) -> anyhow::Result<Next> {
        Message::Kit
            .send(successor, &self.held.kit)
            .or_warn("cannot hand over to the successor");
        child.ending()?;
        tracing::info!("replaced: waiting to be stopped");
        successor.set_read_timeout(None)?;
        while !self.is_stopped {
            match first_ready([self.signals.as_fd(), successor.as_fd()], None)? {
                Some(0) => self.take_signal(None)?,
                Some(_) => match Message::receive(successor) {
                    Ok((message, descriptors)) => self.take(message, descriptors),
                    Err(_) => {
                        if let Some(attempts) = &self.attempts {
                            attempts.record_return();
                        }
                        tracing::warn!("the successor has ended: starting the router again");
                        return Ok(Next::Router(String::new()));
                    }
                },
                None => {}
            }
        }
        Ok(Next::Exit(ExitCode::SUCCESS))
    }

    fn take(&mut self, message: Option<Message>, descriptors: Vec<OwnedFd>) {
        self.held.take(message, descriptors);
        if message == Some(Message::Kit) {
            let kit = &self.held.kit;
            let is_gone = |to: &mut Predecessor| Message::Kit.send(&to.socket, kit).is_err();
            let is_needed = self.is_pod_on_trial();
            self.predecessor.take_if(|to| is_gone(to) && !is_needed);
        }
        if let (Some(Message::Passed), Some(attempts)) = (message, &self.attempts) {
            attempts.clear();
        }
    }

    fn take_signal(&mut self, mut child: Option<&mut Child>) -> anyhow::Result<()> {
        let info = self.signals.read_signal().context("read signals")?;
        let signal = info.and_then(|info| Signal::try_from(info.ssi_signo.cast_signed()).ok());
        match signal {
            // In a container, this process may also be the parent of orphans.
            Some(Signal::SIGCHLD) => loop {
                match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                    Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => break,
                    Ok(status) => self.reaped(status, child.as_deref_mut()),
                    Err(Errno::EINTR) => {}
                    Err(error) => return Err(error).context("wait for the router"),
                }
            },
            Some(RELOAD) => self.check_reload(),
            Some(signal) => {
                self.is_stopped |= signal != Signal::SIGHUP;
                child.inspect(|child| child.signal(signal));
            }
            None => {}
        }
        Ok(())
    }

    /// A check that still runs does not count, because it may be of the executable before.
    fn check_reload(&mut self) {
        self.is_check_repeated = false;
        match self.reload.check() {
            Ok(check) => self.check = Some(check),
            Err(error) => self.refuse_reload(&error.to_string()),
        }
    }

    fn reaped(&mut self, status: WaitStatus, child: Option<&mut Child>) {
        let check = self
            .check
            .take_if(|(check, _)| status.pid() == Some(*check));
        let is_free = |child: &Child| child.asked.is_none() && child.status.is_none();
        match child {
            Some(child) if status.pid() == Some(child.pid) => child.status = Some(status),
            _ if check.is_none() || self.is_stopped => {}
            // That says nothing about the settings: the machine may have run out of memory.
            _ if matches!(status, WaitStatus::Signaled(_, Signal::SIGKILL, _))
                && !self.is_check_repeated =>
            {
                self.check_reload();
                self.is_check_repeated = true;
            }
            child if !matches!(status, WaitStatus::Exited(_, 0)) => {
                let cause = match ending(status) {
                    Ending::Crash(cause) => cause,
                    Ending::Final(_) | Ending::Restart => {
                        let errors = check
                            .map(|(_, mut errors)| errors.read())
                            .unwrap_or_default();
                        Vec::from_iter(errors.trim_start_matches("weft:").split_whitespace())
                            .join(" ")
                    }
                };
                self.refuse_reload(&format!("`run --check --replace` has failed: {cause}"));
                child.inspect(|child| child.report_refusal(&cause));
                self.refusal = Some(cause);
            }
            // It would start its router beside this one.
            _ if self.has_predecessor() => {
                self.refuse_reload("the replaced `weft run` has to be stopped first");
            }
            Some(child) if is_free(child) => {
                tracing::info!(executable = %self.reload.path().display(), "reloading");
                if let Err(error) = self.reload.execute(child, &self.held) {
                    self.refuse_reload(&error.to_string());
                }
            }
            Some(_) if self.successor.is_none() => self.is_reload_due = true,
            _ => self.refuse_reload("the router is being replaced"),
        }
    }

    fn refuse_reload(&self, reason: &str) {
        let executable = self.reload.path().display();
        tracing::error!(%executable, reason, "no reload: the router goes on as it is");
    }
}

/// The next connection, if it is of a successor.
fn accept(listener: &UnixListener) -> std::io::Result<Option<(UnixStream, Option<UnixStream>)>> {
    let (socket, _) = listener.accept()?;
    let user = getsockopt(&socket, sockopt::PeerCredentials)?.uid();
    if ![0, geteuid().as_raw()].contains(&user) {
        return Ok(None);
    }
    socket.set_read_timeout(Some(GREETING))?;
    let (message, mut descriptors) = Message::receive(&socket)?;
    Ok((message == Some(Message::Replace)).then(|| (socket, descriptors.pop().map(Into::into))))
}

/// The index of the first descriptor that can be read, unless `limit` passes.
fn first_ready<'a>(
    descriptors: impl IntoIterator<Item = BorrowedFd<'a>>,
    limit: Option<Duration>,
) -> std::io::Result<Option<usize>> {
    let readable = |descriptor| PollFd::new(descriptor, PollFlags::POLLIN);
    let mut polled: Vec<_> = descriptors.into_iter().map(readable).collect();
    poll(&mut polled, limit)?;
    Ok(polled.iter().position(|one| one.any() == Some(true)))
}
