//! Connects all ready pods to each other until the test ends. The clients are threads of the test
//! in the pods' network namespaces.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::{LazyLock, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use control::Ranges;
use nix::sched::{CloneFlags, setns};

use crate::probe::HELLO;

const OPEN_PORT: u16 = 8080;
const GUARDED_PORT: u16 = 8081;
const HOST_PORT: u16 = 18080;
const NODE_PORT: u16 = 30080;
const ROUND_PAUSE: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A denied client waits this long. A slow answer can hide one leak, but not all of them.
const DENIED_TIMEOUT: Duration = Duration::from_millis(150);
const LARGE_PAYLOAD: [u8; 4000] = [b'x'; 4000];
/// Datagrams fill each of these.
const MTUS: [usize; 3] = [1500, 1450, 1400];
const OUTSIDE: &str = "outside";

#[derive(Clone)]
struct Pod {
    addresses: Vec<IpAddr>,
    /// The addresses of its node.
    node: Vec<IpAddr>,
    is_ready: bool,
}

#[derive(Default)]
pub(super) struct State {
    /// Includes the pods that have ended.
    pods: BTreeMap<String, Pod>,
    pub(super) step: &'static str,
    pub(super) weft_ranges: Option<Ranges>,
    pub(super) counts: BTreeMap<String, usize>,
    pub(super) failures: Vec<String>,
}

pub(super) fn state() -> MutexGuard<'static, State> {
    static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);
    STATE.lock().unwrap()
}

impl State {
    pub(super) fn has_moved(&self, address: IpAddr) -> bool {
        self.weft_ranges
            .is_some_and(|ranges| ranges.contains(address))
    }

    fn side<'a>(&self, name: &'a str) -> &'a str {
        match self.pods.get(name) {
            Some(pod) if self.has_moved(pod.addresses[0]) => "new",
            Some(_) => "old",
            None => name,
        }
    }

    /// Anything but a pod is always ready.
    fn is_ready(&self, name: &str) -> bool {
        self.pods.get(name).is_none_or(|pod| pod.is_ready)
    }

    fn describe(&self, name: &str) -> String {
        self.pods.get(name).map_or(name.to_owned(), |pod| {
            format!(
                "{name} ({} {} on {})",
                self.side(name),
                pod.addresses[0],
                pod.node[0]
            )
        })
    }

    fn fail(&mut self, time: SystemTime, text: &str) {
        let seconds = time
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap()
            .as_secs();
        let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
        self.failures.push(format!(
            "{hour:02}:{minute:02}:{second:02} {}: {text}",
            self.step
        ));
    }
}

/// Parses addresses with spaces between them.
pub(super) fn addresses(list: &str) -> Vec<IpAddr> {
    list.split_whitespace()
        .map(|one| one.parse().unwrap())
        .collect()
}

pub(super) fn start(service: &'static [IpAddr]) {
    thread::spawn(move || watch_pods(service));
    thread::spawn(move || run_client(OUTSIDE, service));
}

fn watch_pods(service: &'static [IpAddr]) {
    let fields = r#"jsonpath={.metadata.name},{.status.podIPs[*].ip},{.status.hostIPs[*].ip},{.status.conditions[?(@.type=="Ready")].status},{.metadata.deletionTimestamp}{"\n"}"#;
    let mut watch = Command::new("setpriv")
        .args(["--pdeathsig", "TERM", "kubectl", "--kubeconfig"])
        .arg(std::env::var_os(crate::KUBECONFIG).unwrap())
        .args(["-n", "shop", "get", "pods", "--watch", "-o", fields])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    for line in BufReader::new(watch.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        let [name, own, node, ready, deleted] = Vec::from_iter(line.split(',')).try_into().unwrap();
        let [addresses, node] = [own, node].map(addresses);
        if addresses.is_empty() || node.is_empty() {
            continue;
        }
        let is_ready = ready == "True" && deleted.is_empty();
        let mut state = state();
        let before = state.pods.insert(
            name.to_owned(),
            Pod {
                addresses,
                node,
                is_ready,
            },
        );
        let was_ready = before.is_some_and(|pod| pod.is_ready);
        let mut pods = state.pods.iter();
        let is_served = pods.any(|(name, pod)| name.starts_with("web") && pod.is_ready);
        match (was_ready, is_ready) {
            (false, true) => {
                let name = name.to_owned();
                thread::spawn(move || match enter(&name) {
                    Ok(()) => run_client(&name, service),
                    Err(error) => {
                        self::state().fail(SystemTime::now(), &format!("{name}: {error}"))
                    }
                });
            }
            (true, false) if deleted.is_empty() => state.fail(
                SystemTime::now(),
                &format!("{name} failed its readiness probe"),
            ),
            (true, false) if !is_served => {
                state.fail(SystemTime::now(), "the disruption budget is violated")
            }
            _ => {}
        }
    }
    let status = watch.wait().unwrap();
    state().fail(SystemTime::now(), &format!("the watch ended: {status}"));
}

/// Moves this thread to the pod's network namespace. `/proc` has only the cluster's processes.
fn enter(pod: &str) -> Result<()> {
    let variable = format!("POD_NAME={pod}\0");
    let process = fs::read_dir("/proc")?
        .flatten()
        .map(|entry| entry.path())
        .find(|path| {
            fs::read_to_string(path.join("environ")).is_ok_and(|all| all.contains(&variable))
        })
        .context("no process")?;
    Ok(setns(
        File::open(process.join("ns/net"))?,
        CloneFlags::CLONE_NEWNET,
    )?)
}

fn run_client(client: &str, service: &'static [IpAddr]) {
    while state().is_ready(client) {
        let pods = state().pods.clone();
        let mut targets = Vec::new();
        let mut add = |server, addresses: &[IpAddr], ports: &[u16]| {
            for &address in addresses {
                targets.extend(
                    ports
                        .iter()
                        .map(|&port| (server, SocketAddr::new(address, port))),
                );
            }
        };
        if client != OUTSIDE {
            add("Service", service, &[OPEN_PORT, GUARDED_PORT]);
        }
        for (name, pod) in pods
            .iter()
            .filter(|(name, pod)| pod.is_ready && *name != client)
        {
            if client != OUTSIDE {
                add(name, &pod.addresses, &[OPEN_PORT, GUARDED_PORT]);
            } else if name.starts_with("agent") {
                add(name, &pod.node, &[HOST_PORT]);
                add("NodePort", &pod.node, &[NODE_PORT]);
            }
        }
        for (server, target) in targets {
            for protocol in ["TCP", "UDP"] {
                if [client, server].iter().all(|end| state().is_ready(end)) {
                    attempt(client, server, target, protocol);
                }
            }
        }
        thread::sleep(ROUND_PAUSE);
    }
}

fn attempt(client: &str, server: &str, target: SocketAddr, protocol: &str) {
    let is_denied = target.port() == GUARDED_PORT
        && client.starts_with("stranger")
        && !server.starts_with("stranger");
    let timeout = if is_denied {
        DENIED_TIMEOUT
    } else {
        ANSWER_TIMEOUT
    };
    let (time, mut greeting) = (SystemTime::now(), String::new());
    let connect = if protocol == "TCP" { tcp } else { udp };
    let result = connect(target, timeout, &mut greeting);
    let answer = greeting.trim().split_once(' ');

    let mut state = state();
    let kind = if is_denied { "denied " } else { "" };
    let kind = format!("{kind}{}->{}", state.side(client), state.side(server));
    *state.counts.entry(kind).or_default() += 1;
    let error = match (result, answer) {
        (_, Some((pod, _)))
            if is_denied && (super::enforces_policies() || state.side(pod) == "new") =>
        {
            "not denied".to_owned()
        }
        _ if is_denied => return,
        (Err(error), _) => format!("{error:#}"),
        (_, None) => "no greeting".to_owned(),
        (_, Some((pod, _))) if pod != server && state.pods.contains_key(server) => {
            format!("expected {server}")
        }
        // kube-proxy masquerades these.
        (_, Some((pod, _))) if pod == client || server == "NodePort" => return,
        (Ok(own), Some((_, source))) if source == own.to_string() => return,
        (_, Some((_, source))) => format!("the server sees the source {source}"),
    };
    let [from, to] = [client, answer.map_or(server, |(pod, _)| pod)].map(|end| state.describe(end));
    state.fail(
        time,
        &format!("{from} -> {to}, {protocol} {target}: {error}"),
    );
}

/// Stores the server's greeting, and returns the client's address.
fn tcp(target: SocketAddr, timeout: Duration, greeting: &mut String) -> Result<IpAddr> {
    let mut stream = TcpStream::connect_timeout(&target, timeout)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    BufReader::new(&stream)
        .read_line(greeting)
        .context("no greeting")?;
    stream.write_all(&LARGE_PAYLOAD)?;
    let mut echo = [0; LARGE_PAYLOAD.len()];
    stream.read_exact(&mut echo).context("no echo")?;
    ensure!(echo == LARGE_PAYLOAD, "wrong echo");
    Ok(stream.local_addr()?.ip())
}

/// Like [`tcp`].
fn udp(target: SocketAddr, timeout: Duration, greeting: &mut String) -> Result<IpAddr> {
    // A random port could meet the conntrack entry of an earlier attempt, whose server has ended.
    thread_local!(static ATTEMPTS: Cell<u16> = const { Cell::new(0) });
    let port = 32_768 + ATTEMPTS.replace((ATTEMPTS.get() + 1) % 28_000);
    let socket = UdpSocket::bind((if target.is_ipv4() { "0.0.0.0" } else { "::" }, port))?;
    socket.connect(target)?;
    socket.set_read_timeout(Some(timeout))?;
    let mut buffer = [0; LARGE_PAYLOAD.len()];
    socket.send(HELLO)?;
    let len = socket.recv(&mut buffer).context("no greeting")?;
    *greeting = String::from_utf8(buffer[..len].to_vec())?;
    let mut echo = |len: usize, timeout| -> Result<()> {
        socket.set_read_timeout(Some(timeout))?;
        socket.send(&LARGE_PAYLOAD[..len])?;
        // Skips the second echo of a repeated datagram.
        while socket.recv(&mut buffer)? != len {}
        ensure!(buffer[..len] == LARGE_PAYLOAD[..len], "wrong echo");
        Ok(())
    };
    let headers = if target.is_ipv4() { 28 } else { 48 };
    let mut lengths = MTUS.map(|mtu| mtu - headers).to_vec();
    // Only in IPv4 can a router split fragments further.
    if target.is_ipv4() {
        echo(LARGE_PAYLOAD.len(), timeout).context("no echo of fragments")?;
    } else {
        lengths.push(LARGE_PAYLOAD.len());
    }
    for len in lengths {
        // Path MTU discovery can cost each end one datagram.
        echo(len, timeout / 20)
            .or_else(|_| echo(len, timeout / 20))
            .or_else(|_| echo(len, timeout))
            .with_context(|| format!("no echo of {len} bytes"))?;
    }
    Ok(socket.local_addr()?.ip())
}
