//! Runs a case and compares it with the oracle.

use std::fmt;
use std::iter::zip;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use control::{
    AttachRequest, AttachmentRef, Client, Failure, FlowQuery, FlowVerdict, Health, Hop,
    SurveyRequest, TraceRequest,
};
use lab::inside::shell;
use lab::world::Node;
use nix::sys::signal::Signal;

use crate::cluster::{CLIENTS, Cluster, PATIENCE, SERVERS, address, wait};
use crate::dns::{look_up, look_up_within};
use crate::probe::{Direction, Header, Probe, Seen, bridge_of};
use crate::traffic::{TRAFFIC, Traffic, check_carrier, check_host_port};
use crate::underlay::{Shape, UNDERLAYS, Underlay};
use crate::values::{
    Carrier, ENCRYPTION, EVENTS, Event, HOSTS, Host, Keeps, PATHS, Path, SETTINGS, Settings,
    UPDATED, all_events,
};
use crate::{flow, sizes};

/// One value of each dimension, with all traffic.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) path: &'static Path,
    pub(crate) settings: &'static Settings,
    pub(crate) host: &'static Host,
    pub(crate) underlay: &'static Underlay,
    pub(crate) event: &'static Event,
}

/// What has arrived of one kind of traffic in one family.
struct Outcome {
    traffic: &'static Traffic,
    family: usize,
    seen: Vec<Seen>,
}

impl Case {
    /// The number of values of each dimension.
    pub(crate) const SIZES: [usize; 5] = [
        PATHS.len(),
        SETTINGS.len(),
        HOSTS.len(),
        UNDERLAYS.len(),
        EVENTS.len(),
    ];

    /// The case with these indexes.
    pub(crate) fn of(row: &[usize]) -> Self {
        Self {
            path: &PATHS[row[0]],
            settings: &SETTINGS[row[1]],
            host: &HOSTS[row[2]],
            underlay: &UNDERLAYS[row[3]],
            event: &EVENTS[row[4]],
        }
    }

    /// The case with this full name.
    pub(crate) fn named(name: &str) -> Option<Self> {
        let names: Vec<_> = name.split("::").collect();
        let [path, settings, host, underlay, event] = names[..] else {
            return None;
        };
        Some(Self {
            path: PATHS.iter().chain(UPDATED).find(|one| one.name == path)?,
            settings: SETTINGS.iter().find(|one| one.name == settings)?,
            host: HOSTS.iter().find(|one| one.name == host)?,
            underlay: UNDERLAYS.iter().find(|one| one.name == underlay)?,
            event: all_events().find(|one| one.name == event)?,
        })
    }

    pub(crate) fn run(self) -> Result<()> {
        let oracle = oracle(self.settings)?;
        let mut cluster = Cluster::build(self)?;
        let before = cluster.settle().context("before the event");
        let event = before.and_then(|()| flow::through_event(&mut cluster));
        // The traffic is judged in any case, because it shows what a fault means for pods.
        let traffic = Probe::new(&cluster).and_then(|probe| judge(probe, oracle));
        let results = match (event, traffic) {
            (Ok(()), Ok(())) => vec![
                sizes::check(&cluster).context("sizes around the MTU"),
                check_carrier(&cluster).context("at the end"),
                sizes::check_mismatch(&cluster),
                check_refusals(&cluster),
                check_trace(&cluster),
                wait(|| cluster.check_health()).context("at the end"),
                check_host_port(&cluster),
                check_names(&cluster).context("DNS"),
            ],
            (event, traffic) => vec![event, traffic],
        };
        let errors = results.into_iter().filter_map(Result::err);
        let errors: Vec<_> = errors.map(|error| format!("{error:#}\n")).collect();
        let logs = cluster.world.log_tails();
        ensure!(errors.is_empty(), "{}{logs}", errors.concat());
        Ok(())
    }

    pub(crate) fn begins_encrypted(self) -> bool {
        self.path.carrier == Carrier::Encrypted && self.event.name != ENCRYPTION.name
    }

    /// Whether each router has a supervisor, and so can hand over.
    pub(crate) const fn is_supervised(self) -> bool {
        matches!(self.event.keeps, Keeps::Forwarded(_))
    }

    pub(crate) fn has_password(self) -> bool {
        self.settings.password || self.begins_encrypted() || self.event.name == ENCRYPTION.name
    }

    /// Whether unencrypted nodes in one subnet get direct routes.
    pub(crate) fn has_routes(self) -> bool {
        self.path.carrier == Carrier::Routes && self.host.routes
    }

    /// Direct routes fall back to the kernel's VXLAN where routed packets do not pass unchanged.
    /// [`routed`] has their other differences from a switch. Only the routers get through a NAT.
    pub(crate) fn carrier(self, encrypts: bool) -> Carrier {
        let shape = self.underlay.shape;
        match self.path.carrier {
            Carrier::Relay => Carrier::Relay,
            _ if encrypts => Carrier::Encrypted,
            _ if shape == Shape::Nat => Carrier::Router,
            _ if self.has_routes() && shape != Shape::Gateway => Carrier::Routes,
            // IPv6 needs an MTU of 1280, which leaves no room for VXLAN.
            _ if shape == Shape::Vpn && self.settings.dual => Carrier::Router,
            Carrier::Encrypted | Carrier::Routes => Carrier::Vxlan,
            carrier => carrier,
        }
    }
}

/// How direct routes change a packet between addresses of two nodes' blocks. Both nodes route it. So
/// it arrives with a TTL of 64 - 2, from the bridge of the node that owns the destination's block.
/// That also holds if the address has moved to a third node, to which the owner then forwards it.
fn routed(seen: &Seen) -> Seen {
    let owner = match seen.direction {
        Direction::There => SERVERS,
        Direction::Back => CLIENTS,
    };
    let headers = seen.headers.iter().map(|header| Header {
        ttl: Some(62),
        source_mac: bridge_of(owner),
        ..header.clone()
    });
    let mut routed = seen.clone();
    routed.headers = headers.collect();
    routed
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, settings) = (self.path.name, self.settings.name);
        let (host, underlay, event) = (self.host.name, self.underlay.name, self.event.name);
        write!(f, "{path}::{settings}::{host}::{underlay}::{event}")
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = ["IPv4", "IPv6"][self.family];
        write!(f, "{} over {family}", self.traffic.name)
    }
}

/// Sends all traffic in all families.
fn measure(mut probe: Probe<'_>) -> Result<Vec<Outcome>> {
    let cluster = probe.cluster;
    let mut outcomes = Vec::new();
    for traffic in TRAFFIC {
        for family in cluster.families() {
            let passes = traffic.passes(cluster.case.settings);
            let seen = probe.run(family, passes, traffic.send);
            outcomes.push(Outcome {
                traffic,
                family,
                seen: seen.context(traffic.name)?,
            });
        }
    }
    Ok(outcomes)
}

/// What arrives on the userspace path of a clean host. It is measured once for each of the settings.
fn oracle(settings: &Settings) -> Result<&'static [Outcome]> {
    static ORACLES: [OnceLock<Result<Vec<Outcome>>>; SETTINGS.len()] =
        [const { OnceLock::new() }; SETTINGS.len()];
    let index = SETTINGS.iter().position(|one| one.name == settings.name);
    let index = index.context("unknown settings")?;
    let oracle = ORACLES[index].get_or_init(|| {
        let cluster = Cluster::build(Case::of(&[0, index, 0, 0, 0]))?;
        cluster.settle()?;
        let outcomes = measure(Probe::new(&cluster)?)?;
        for outcome in &outcomes {
            let (passes, seen) = (outcome.traffic.passes(settings), &outcome.seen);
            let is_sane = |seen: &Seen| match passes {
                true => seen.is_whole() && seen.headers.len() == 1,
                false => seen.is_nothing(),
            };
            ensure!(
                !seen.is_empty() && seen.iter().all(is_sane),
                "{outcome}: {seen:?}"
            );
        }
        check_carrier(&cluster)?;
        Ok(outcomes)
    });
    oracle
        .as_deref()
        .map_err(|error| anyhow!("the oracle is wrong: {error:#}"))
}

/// Sends all traffic, and checks that it arrives as in the oracle.
pub(crate) fn compare_with_oracle(cluster: &Cluster) -> Result<()> {
    judge(Probe::new(cluster)?, oracle(cluster.case.settings)?)
}

/// Compares the traffic with the oracle's. If some is lost, the status has to say so.
fn judge(probe: Probe<'_>, oracle: &[Outcome]) -> Result<()> {
    let cluster = probe.cluster;
    let (mut report, mut is_lost) = (String::new(), false);
    for (outcome, oracle) in measure(probe)?.iter().zip(oracle) {
        let expected = match cluster.carrier() {
            Carrier::Routes if outcome.traffic.in_blocks => {
                oracle.seen.iter().map(routed).collect()
            }
            _ => oracle.seen.clone(),
        };
        if outcome.seen != expected {
            let same = zip(&expected, &outcome.seen).take_while(|(a, b)| a == b);
            let first = same.count();
            let [expected, seen] = [&expected, &outcome.seen].map(|all| all.get(first));
            report += &format!("{outcome}\n  expected {expected:?}\n  seen     {seen:?}\n");
            is_lost |= outcome.traffic.passes(cluster.case.settings)
                && !outcome.seen.iter().all(Seen::is_whole);
        }
    }
    if is_lost {
        report += &match cluster.faults().as_deref() {
            Ok([]) => "traffic is lost, but weft status says \"good\" on all nodes".to_owned(),
            Ok(faults) => format!("weft status says: {faults:?}"),
            Err(error) => format!("weft status fails: {error:#}"),
        };
    }
    ensure!(report.is_empty(), "unlike the oracle:\n{}", report.trim());
    Ok(())
}

/// `weft flows --failed` lists a refused connection of each family, with its share.
fn check_refusals(cluster: &Cluster) -> Result<()> {
    let router = Client::new(&cluster.world.nodes[CLIENTS].layout.socket, PATIENCE);
    let request = SurveyRequest {
        flows: Some(FlowQuery {
            failed: true,
            ..FlowQuery::default()
        }),
        only_flows: true,
        ..SurveyRequest::default()
    };
    let closed =
        zip(cluster.families(), 9..).map(|(family, port)| (address(cluster.open(), family), port));
    let closed: Vec<_> = closed.map(SocketAddr::from).collect();
    wait(|| {
        for to in &closed {
            let connect = || TcpStream::connect_timeout(to, Duration::from_secs(1));
            drop(cluster.client().netns.run(connect)?);
        }
        let rows = router.survey(&request)?.flows.rows;
        let is_listed = |to: &SocketAddr| {
            let rows = rows.iter().filter(|row| row.port == to.port());
            let mut rows = rows.filter(|row| row.failed_percent == Some(100));
            rows.any(|row| {
                matches!(
                    row.verdict,
                    FlowVerdict::Unanswered {
                        failure: Failure::Refused,
                        ..
                    }
                )
            })
        };
        ensure!(
            closed.iter().all(is_listed),
            "not all of {closed:?} are refused: {rows:?}"
        );
        Ok(())
    })
}

/// A trace follows a connection to the server that refuses it.
fn check_trace(cluster: &Cluster) -> Result<()> {
    let mut nodes = zip(&cluster.world.nodes, &cluster.executables);
    let asker = nodes.rfind(|(_, weft)| **weft == cluster.tested);
    let (asker, _) = asker.context("all nodes run the last release")?;
    let family = cluster.families().last().context("no family")?;
    let to = SocketAddr::from((address(cluster.open(), family), 12));
    let request = TraceRequest {
        from: address(cluster.client(), family).to_string(),
        to: to.ip().to_string(),
        port: to.port().to_string(),
        secs: 1,
    };
    let router = Client::new(&asker.layout.socket, PATIENCE);
    let mut report = control::TraceReport::default();
    wait(|| {
        report = thread::scope(|scope| {
            let trace = scope.spawn(|| router.trace(&request));
            while !trace.is_finished() {
                let connect = || TcpStream::connect_timeout(&to, Duration::from_secs(1));
                drop(cluster.client().netns.run(connect));
                thread::sleep(Duration::from_millis(200));
            }
            trace.join().map_err(|_| anyhow!("the trace has panicked"))
        })??;
        let is_refused = report
            .causes()
            .iter()
            .any(|step| step.text.starts_with("reset by"));
        ensure!(is_refused, "{report:#?}");
        Ok(())
    })?;
    // A bad underlay may lose packets, and no node drops any.
    ensure!(
        report.causes().iter().all(|step| step.at != Hop::Node),
        "{report:#?}"
    );
    Ok(())
}

/// The client finds a container of the servers' node by name, over each family, also while its
/// router is reloaded. This comes last, because named containers close the range to other machines.
fn check_names(cluster: &Cluster) -> Result<()> {
    let router = Client::new(&cluster.world.nodes[SERVERS].layout.socket, PATIENCE);
    let attachment = AttachmentRef::new("named", "eth0");
    let request = AttachRequest {
        mac: Some(attachment.mac()),
        container_id: attachment.container_id,
        ifname: attachment.ifname,
        names: vec!["db".to_owned()],
        ..AttachRequest::default()
    };
    let expected = router.attach(&request)?.addresses[0].addr();
    let resolvers = ["198.51.100.53", "2001:db8:53::53"];
    let client = &cluster.client().netns;
    let check = |ask: &dyn Fn(IpAddr) -> Result<Vec<IpAddr>>| {
        for resolver in cluster.families().map(|family| resolvers[family]) {
            let found = ask(resolver.parse()?)?;
            ensure!(found == [expected], "{found:?} from {resolver}");
        }
        Ok(())
    };
    wait(|| check(&|resolver| look_up(client, resolver, "db", false)))?;
    if !cluster.case.is_supervised() {
        return Ok(());
    }
    thread::scope(|scope| {
        let reload = scope.spawn(|| cluster.hand_over(CLIENTS, Node::router_pid, Signal::SIGUSR2));
        while !reload.is_finished() {
            check(&|resolver| look_up_within(PATIENCE, client, resolver, "db", false))
                .context("during a reload")?;
            thread::sleep(Duration::from_millis(10));
        }
        reload.join().expect("the reload does not panic")
    })
}

/// If a firewall cuts pods off, the comparison fails and the status is not good.
pub(crate) fn lost_traffic_is_noticed() -> Result<()> {
    let case = Case::of(&[1, 1, 0, 0, 0]);
    let oracle = oracle(case.settings)?;
    let cluster = Cluster::build(case)?;
    let closed = "nft 'table inet closed { chain forward {
        type filter hook forward priority 0; policy drop
    }; }'";
    shell(&cluster.world.nodes[SERVERS].netns, closed)?;
    wait(|| {
        let faults = cluster.faults()?;
        let is_bad = faults.iter().any(|fault| fault.health == Health::Bad);
        ensure!(is_bad, "weft status only says {faults:?}");
        Ok(())
    })?;
    let mut probe = Probe::new(&cluster)?;
    probe.has_failed = true;
    let report = judge(probe, oracle).err();
    let report = report.context("nothing differs")?.to_string();
    let is_complete = report.contains("tcp over IPv4") && report.contains("weft status says: ");
    ensure!(is_complete, "{report}");
    Ok(())
}
