//! The client and the echo server of [`crate::traffic`]. The test's executable is this program when
//! it is called by the name [`NAME`].

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::Duration;
use std::{env, io, thread};

use anyhow::{Context as _, Result, bail, ensure};
use nix::libc::EMSGSIZE;
use serde::{Deserialize, Serialize};

pub(crate) const NAME: &str = "probe";
pub(crate) const PORT: u16 = 8080;
/// Only a failing check waits this long.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a denied client waits for an answer.
const SILENCE: Duration = Duration::from_secs(2);
/// Asks a UDP server for its greeting: its name and the client's address.
pub(crate) const HELLO: &[u8] = b"?";
const LARGEST: usize = 8000;

/// A destination, and the expected result for both TCP and UDP.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Check {
    pub(crate) title: String,
    /// An address or a DNS name.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) ipv6: bool,
    /// The pod that answers. `None` if the packets have to be dropped.
    pub(crate) server: Option<String>,
    /// Whether the server has to see the client's own address.
    pub(crate) keeps_source: bool,
    /// Whether the client's MTU exceeds the pods', so that it needs path MTU discovery.
    pub(crate) discovers_mtu: bool,
}

/// Packs this executable as the image `weft-probe:1`. Its arguments are the ports to serve.
pub(crate) fn load_image() {
    let dir = concat!(env!("CARGO_TARGET_TMPDIR"), "/probe");
    let executable = env::current_exe().unwrap();
    let (executable, name) = (executable.display(), NAME);
    crate::sh(&format!(
        "install -D -s {executable} {dir}/bin/{name}
         cp $(command -v busybox) {dir}/bin
         ldd {executable} | grep -o '/[^ ]*' | xargs cp -L --parents -t {dir}
         .ci/cluster/pack {dir} '{name} serve' docker.io/library/weft-probe:1"
    ));
    crate::load(&format!("{dir}.tar"));
}

pub(crate) fn main(arguments: &[String]) {
    if arguments == ["serve"] {
        serve(PORT);
    } else if arguments.first().is_some_and(|verb| verb == "serve") {
        thread::scope(|scope| {
            for port in &arguments[1..] {
                scope.spawn(|| serve(port.parse().unwrap()));
            }
        });
    } else {
        let checks: Vec<Check> = serde_json::from_reader(io::stdin()).unwrap();
        print!("{}", failures(&checks));
    }
}

fn serve(port: u16) {
    let name = env::var("POD_NAME").unwrap();
    let greeting = &|client: SocketAddr| format!("{name} {}\n", client.ip());
    thread::scope(|scope| {
        // A wildcard socket of a node would answer from the bridge's address.
        for address in env::var("POD_IPS").unwrap().rsplit(',') {
            let udp = UdpSocket::bind((address, port)).unwrap();
            let tcp = TcpListener::bind((address, port)).unwrap();
            scope.spawn(move || {
                let mut buffer = [0; LARGEST];
                while let Ok((len, client)) = udp.recv_from(&mut buffer) {
                    match &buffer[..len] {
                        HELLO => udp.send_to(greeting(client).as_bytes(), client),
                        data => udp.send_to(data, client),
                    }
                    .unwrap();
                }
            });
            scope.spawn(move || {
                while let Ok((mut stream, client)) = tcp.accept() {
                    scope.spawn(move || {
                        stream.set_nodelay(true)?;
                        stream.write_all(greeting(client).as_bytes())?;
                        io::copy(&mut &stream, &mut &stream)
                    });
                }
            });
        }
    });
}

/// Runs the checks, and returns a line for each failure.
pub(crate) fn failures(checks: &[Check]) -> String {
    let run = |check: &Check| {
        let Check {
            title, host, port, ..
        } = check;
        let errors = [tcp(check).context("TCP"), udp(check).context("UDP")];
        let errors = errors.into_iter().filter_map(Result::err);
        errors
            .map(|error| format!("{title} ({host} port {port}): {error:#}\n"))
            .collect::<String>()
    };
    let (allowed, denied): (Vec<_>, Vec<_>) =
        checks.iter().partition(|check| check.server.is_some());
    thread::scope(|scope| {
        let denied = Vec::from_iter(
            denied
                .into_iter()
                .map(|check| scope.spawn(move || run(check))),
        );
        // One at a time, so that no server's socket overflows. A failure takes long, so three are enough.
        let failed = allowed
            .into_iter()
            .map(run)
            .filter(|lines| !lines.is_empty());
        failed
            .take(3)
            .chain(denied.into_iter().map(|thread| thread.join().unwrap()))
            .collect()
    })
}

/// Packets of each size from below IPv6's minimum MTU to above the underlay's, and one of many parts.
fn payloads() -> impl Iterator<Item = Vec<u8>> {
    let pattern: Vec<u8> = (0..=250).cycle().take(LARGEST).collect();
    (1200..=1520)
        .chain([LARGEST])
        .map(move |len| pattern[LARGEST - len..].to_vec())
}

fn resolve(check: &Check) -> Result<SocketAddr> {
    let mut found = (&check.host[..], check.port).to_socket_addrs()?;
    found
        .find(|address| address.is_ipv6() == check.ipv6)
        .context("no DNS record of this family")
}

fn check_greeting(check: &Check, greeting: &str, own: IpAddr) -> Result<()> {
    let (server, source) = greeting.trim().split_once(' ').context("no greeting")?;
    ensure!(Some(server) == check.server.as_deref(), "{server} answers");
    ensure!(
        !check.keeps_source || source == own.to_string(),
        "the server sees {source}, not {own}"
    );
    Ok(())
}

fn check_silence<T>(answer: io::Result<T>) -> Result<()> {
    match answer {
        Ok(_) => bail!("not denied"),
        Err(error) if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn tcp(check: &Check) -> Result<()> {
    let target = resolve(check)?;
    if check.server.is_none() {
        return check_silence(TcpStream::connect_timeout(&target, SILENCE));
    }
    let mut stream = TcpStream::connect_timeout(&target, PATIENCE)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_nodelay(true)?;
    let mut greeting = String::new();
    BufReader::new(&stream).read_line(&mut greeting)?;
    check_greeting(check, &greeting, stream.local_addr()?.ip())?;
    for payload in payloads() {
        let len = payload.len();
        let mut echo = vec![0; len];
        stream.write_all(&payload)?;
        stream
            .read_exact(&mut echo)
            .with_context(|| format!("no echo of {len} bytes"))?;
        ensure!(echo == payload, "wrong echo of {len} bytes");
    }
    Ok(())
}

fn udp(check: &Check) -> Result<()> {
    let socket = UdpSocket::bind(if check.ipv6 { "[::]:0" } else { "0.0.0.0:0" })?;
    socket.connect(resolve(check)?)?;
    let exchange = |payload: &[u8]| -> io::Result<Vec<u8>> {
        let mut buffer = [0; LARGEST];
        socket.send(payload)?;
        let len = socket.recv(&mut buffer)?;
        Ok(buffer[..len].to_vec())
    };
    if check.server.is_none() {
        socket.set_read_timeout(Some(SILENCE))?;
        return check_silence(exchange(HELLO));
    }
    socket.set_read_timeout(Some(PATIENCE))?;
    let greeting = String::from_utf8(exchange(HELLO).context("no greeting")?)?;
    check_greeting(check, &greeting, socket.local_addr()?.ip())?;
    for payload in payloads() {
        let len = payload.len();
        let echo = match exchange(&payload) {
            // ICMP has reported the path MTU. No other datagram is sent twice.
            Err(error) if check.discovers_mtu && error.raw_os_error() == Some(EMSGSIZE) => {
                exchange(&payload)
            }
            echo => echo,
        };
        let echo = echo.with_context(|| format!("no echo of {len} bytes"))?;
        ensure!(echo == payload, "wrong echo of {len} bytes");
    }
    Ok(())
}
