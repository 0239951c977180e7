//! `weft capture`: writes the packets of a pod in the format of tcpdump and Wireshark.

mod output;

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::value_parser;
use control::{Client, PodStatus, ShortcutState};
use hostnet::errors::ResultExt as _;
use hostnet::netlink::Netlink;
use hostnet::nft::PacketLog;
use hostnet::poll::{PollFd, PollFlags, poll};
use lab::interrupt::Interrupt;
use nix::libc::ENOBUFS;

use super::router::RouterArgs;
use super::{pods, print_error};
use crate::rules::capture::log::Capture;
use crate::rules::capture::{CapturedPackets, of_one_family};
use crate::shared::clock::since_1970;
use output::Output;

/// Maximum delay until Ctrl-C ends the capture.
const TURN: Duration = Duration::from_millis(100);
/// Maximum delay until the pod's end stops the capture. Another pod may get its address.
const POD_CHECK: Duration = Duration::from_secs(1);
/// Time limit for the router to pause the shortcut.
const SHORTCUT_PAUSED: Duration = Duration::from_secs(10);

/// Flags of `weft capture`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// A pod on this node as namespace/name, or its container ID, address, workload, label or Service
    pod: String,

    /// Only packets from or to this TCP, UDP or SCTP port
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    port: Option<u16>,

    /// Only packets from or to this address, such as that of another pod or a Service
    #[arg(long, value_name = "ADDRESS")]
    host: Option<IpAddr>,

    /// Stop after this number of packets
    #[arg(short = 'c', long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    count: Option<u64>,

    /// Write to this file instead of standard output
    #[arg(short = 'w', long = "write", value_name = "FILE")]
    file: Option<PathBuf>,

    /// Exit at the end of standard input, because `kubectl exec` passes on no signals
    #[arg(long, hide = true)]
    exit_with_stdin: bool,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> ExitCode {
    match capture(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(format_args!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn capture(args: &Args) -> anyhow::Result<()> {
    let file = args.file.as_deref().filter(|file| *file != Path::new("-"));
    let command = args.command();
    if file.is_none() && io::stdout().is_terminal() {
        bail!(
            "packets are not for the terminal. Let tcpdump show them: {command} | tcpdump -n -r -"
        );
    }
    let pod = pods::find(&args.router.client(), &args.pod, &command).map_err(anyhow::Error::msg)?;
    let packets = args.packets(&pod)?;
    let mut netlink = Netlink::open()?;
    let interfaces = args.interfaces(&mut netlink, &pod)?;
    let interrupt = Interrupt::install().context("cannot handle signals")?;
    let Some(mut capture) = Capture::start(&packets)? else {
        bail!("too many captures run on this node: end one of them");
    };
    wait_for_shortcut(&args.router.client())?;
    let file = match file {
        Some(file) => {
            File::create(file).with_context(|| format!("cannot write {}", file.display()))?
        }
        None => File::from(io::stdout().as_fd().try_clone_to_owned()?),
    };
    let mut output = Output::start(file.try_clone()?, args.count)?;
    let mut checked = Instant::now();
    let read_input = || thread::spawn(|| io::copy(&mut io::stdin(), &mut io::sink()));
    let input = args.exit_with_stdin.then(read_input);
    let input_is_closed = || input.as_ref().is_some_and(JoinHandle::is_finished);
    while interrupt.check().is_ok() && output.is_open() && !input_is_closed() {
        if checked.elapsed() >= POD_CHECK {
            checked = Instant::now();
            if !all_exist(&mut netlink, &interfaces)? {
                writeln!(io::stderr(), "the pod has ended").ignore("standard error may be closed");
                break;
            }
        }
        let mut fds = [
            PollFd::new(capture.log.as_fd(), PollFlags::POLLIN),
            // Becomes ready when the reader of a pipe has ended.
            PollFd::new(file.as_fd(), PollFlags::empty()),
        ];
        poll(&mut fds, Some(TURN))?;
        let [has_packets, has_failed] = fds.map(|fd| fd.any().unwrap_or(false));
        if has_failed {
            break;
        }
        if has_packets {
            read(&mut capture.log, &mut output)?;
        }
    }
    let logged = capture.stop()?;
    while is_ready(&capture.log)? {
        read(&mut capture.log, &mut output)?;
    }
    drop(capture);
    let (captured, lost) = output.end(logged)?;
    writeln!(io::stderr(), "{captured} packets captured, {lost} lost")
        .ignore("standard error may be closed");
    Ok(())
}

/// Waits until the router has noticed the capture. Packets on the shortcut pass no rule.
fn wait_for_shortcut(router: &Client) -> anyhow::Result<()> {
    let end = Instant::now() + SHORTCUT_PAUSED;
    while let Some(shortcut) = router.status()?.overlay.shortcut
        && matches!(shortcut.state, ShortcutState::On | ShortcutState::Starting)
    {
        if Instant::now() > end {
            bail!("the router does not pause its shortcut: see weft status");
        }
        thread::sleep(TURN);
    }
    Ok(())
}

fn all_exist(netlink: &mut Netlink, interfaces: &[u32]) -> anyhow::Result<bool> {
    for index in interfaces {
        if netlink.link_by_index(*index)?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_ready(log: &PacketLog) -> io::Result<bool> {
    let mut fds = [PollFd::new(log.as_fd(), PollFlags::POLLIN)];
    Ok(poll(&mut fds, Some(Duration::ZERO))? > 0)
}

fn read(log: &mut PacketLog, output: &mut Output) -> io::Result<()> {
    match log.recv() {
        Ok(packets) => {
            // The kernel stamps packets only at some of the hooks.
            let time = since_1970();
            packets
                .iter()
                .for_each(|packet| output.add(&packet.bytes, time));
            Ok(())
        }
        // Some were lost, because there are too many.
        Err(error) if error.raw_os_error() == Some(ENOBUFS) => Ok(()),
        Err(error) => Err(error),
    }
}

impl Args {
    /// The command, for another node or with another output.
    fn command(&self) -> String {
        let port = self.port.map(|port| format!(" --port {port}"));
        let host = self.host.map(|host| format!(" --host {host}"));
        let [port, host] = [port, host].map(Option::unwrap_or_default);
        format!("weft capture {}{port}{host}", self.pod)
    }

    fn packets(&self, pod: &[PodStatus]) -> anyhow::Result<CapturedPackets> {
        let packets = CapturedPackets {
            addresses: pod.iter().flat_map(|pod| pod.addresses.clone()).collect(),
            interfaces: pod.iter().map(|pod| pod.node_interface.clone()).collect(),
            port: self.port,
            host: self.host,
        };
        if let Some(host) = self.host
            && !packets
                .addresses
                .iter()
                .any(|own| of_one_family(*own, host))
        {
            bail!("invalid --host {host}: the pod has no address of this family");
        }
        Ok(packets)
    }

    /// The indexes of the pod's interfaces. Unlike a name, an index is not used again.
    fn interfaces(&self, netlink: &mut Netlink, pod: &[PodStatus]) -> anyhow::Result<Vec<u32>> {
        let index = |interface: &String| match netlink.link(interface)? {
            Some(link) => Ok(link.index),
            None => bail!(
                "the interface {interface} of {} is not here: run this command in the network \
                 namespace of the router",
                self.pod
            ),
        };
        pod.iter()
            .map(|pod| &pod.node_interface)
            .map(index)
            .collect()
    }
}
