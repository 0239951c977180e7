//! `weft remove` on each path. The servers' node is stolen, and the third one is the admin.

use std::net::UdpSocket;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use control::Health;
use lab::world::Pod;
use nix::sys::signal::Signal;

use crate::case::Case;
use crate::cluster::{CLIENTS, Cluster, SERVERS, THIRD, address, status, wait, wait_at_most};
use crate::datagrams::Datagrams;
use crate::values::{PATHS, UPDATE};

/// Shorter than any path lasts that is only left to time out. `sim` checks the promised 5 s.
const ENDED: Duration = Duration::from_secs(12);

/// The cases. The short form has a path of the routers and one of the kernel.
pub(crate) fn cases(is_short: bool) -> Vec<Case> {
    let flat = |path: &str| format!("{path}::dual_manifest::clean::flat::none");
    let mut names = vec![flat("encrypted"), flat("shortcut_direct")];
    if !is_short {
        names = Vec::from_iter(PATHS.iter().map(|path| flat(path.name)));
        names.push("kernel::manifest::clean::flat::update".to_owned());
        let underlays = ["nat", "gateway", "distant"];
        names.extend(underlays.map(|one| format!("encrypted::manifest::docker::{one}::none")));
    }
    let named = |name: &String| Case::named(name).expect("the values exist");
    names.iter().map(named).collect()
}

pub(crate) fn run(case: Case) -> Result<()> {
    let mut cluster = Cluster::build(case)?;
    let checked = check(&mut cluster);
    checked.with_context(|| cluster.world.log_tails())
}

fn check(cluster: &mut Cluster) -> Result<()> {
    cluster.settle()?;
    let name = cluster.world.nodes[SERVERS].layout.name.clone();
    let bystanders = Datagrams::start(cluster.client(), cluster.standby(), 0)?;
    if cluster.case.event.name == UPDATE.name {
        // Only the admin is updated.
        cluster.executables[THIRD].clone_from(&cluster.tested);
        cluster.restart(THIRD, Signal::SIGTERM, Duration::ZERO)?;
    }
    let refusal = weft(cluster, SERVERS, &["remove", "node2"]).err();
    let refusal = refusal.context("a member has removed another")?.to_string();
    ensure!(refusal.contains("only the admin node1"), "{refusal}");
    // The stolen node ignores the member list.
    weft(cluster, SERVERS, &["admin", &name])?;
    let mut flows = Vec::new();
    for family in cluster.families() {
        for member in [cluster.client(), cluster.standby()] {
            flows.push(connect(cluster.open(), member, family)?);
        }
    }
    wait(|| {
        ensure!(passing(&flows) == 2 * flows.len(), "a flow does not begin");
        Ok(())
    })?;
    // Its kernel goes on sending.
    let is_frozen = cluster.carrier().is_kernel();
    if is_frozen {
        cluster.signal(SERVERS, Signal::SIGSTOP)?;
    }
    let said = weft(cluster, THIRD, &["remove", &name])?;
    ensure!(said.contains("Confirmed by node2."), "{said}");
    let is_silent = || {
        let passing = passing(&flows);
        ensure!(passing == 0, "{passing} directions of its flows pass");
        Ok(())
    };
    wait_at_most(ENDED, is_silent)?;
    if is_frozen {
        cluster.signal(SERVERS, Signal::SIGCONT)?;
    }
    cluster.world.end_router(SERVERS, Signal::SIGTERM)?;
    cluster.start(SERVERS)?;
    wait(|| {
        let targets = status(&cluster.world.nodes[SERVERS])?.targets;
        let mut reasons = targets.iter().filter_map(|one| one.reason.as_deref());
        ensure!(
            reasons.any(|why| why.contains("not a member")),
            "{targets:?}"
        );
        Ok(())
    })?;
    is_silent()?;
    wait(|| check_members(cluster))?;
    bystanders.end(0)
}

/// The others have forgotten the node, freed its addresses, and are healthy.
fn check_members(cluster: &Cluster) -> Result<()> {
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    for node in [THIRD, CLIENTS] {
        let status = status(&cluster.world.nodes[node])?;
        ensure!(status.peers.len() == 1, "{:?}", status.peers);
        let mut owners = status.ipam.peers.iter();
        let is_freed = owners.all(|peer| peer.gone || peer.name.as_str() != "node3");
        ensure!(is_freed, "{:?}", status.ipam.peers);
        let faults = status.faults(now);
        let is_good = faults.iter().all(|fault| fault.health == Health::Good);
        ensure!(is_good, "{faults:?}");
    }
    Ok(())
}

/// Runs a command on a node. Returns its output, or fails with its error.
fn weft(cluster: &Cluster, node: usize, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(&cluster.tested);
    let socket = &cluster.world.nodes[node].layout.socket;
    let output = command
        .args(arguments)
        .env("WEFT_SOCKET", socket)
        .output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{error}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Both ends of a UDP flow.
fn connect(one: &Pod, other: &Pod, family: usize) -> Result<[UdpSocket; 2]> {
    let bind = |pod: &Pod| {
        let address = address(pod, family);
        anyhow::Ok(pod.netns.run(|| UdpSocket::bind((address, 0)))??)
    };
    let ends = [bind(one)?, bind(other)?];
    for (own, far) in [(&ends[0], &ends[1]), (&ends[1], &ends[0])] {
        own.connect(far.local_addr()?)?;
        own.set_nonblocking(true)?;
    }
    Ok(ends)
}

/// Sends from all ends for a second. Returns how many have received anything.
fn passing(flows: &[[UdpSocket; 2]]) -> usize {
    let ends = || flows.iter().flatten();
    let mut has_received = vec![false; ends().count()];
    for _ in 0..50 {
        // A datagram that cannot be sent does not pass.
        ends().for_each(|end| drop(end.send(&[0])));
        sleep(Duration::from_millis(20));
        for (end, has_received) in ends().zip(&mut has_received) {
            while end.recv(&mut [0]).is_ok() {
                *has_received = true;
            }
        }
    }
    has_received.into_iter().filter(|one| *one).count()
}
