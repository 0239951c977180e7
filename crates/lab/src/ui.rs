//! `weft lab up --ui`: shows the cluster in a browser, with traffic between its pods.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::thread;
use std::time::Duration;

use anyhow::Context;
use hostnet::errors::ResultExt as _;
use hostnet::netns::NetNs;

use crate::interrupt::Interrupt;
use crate::world::World;

/// What pods say to each other: the server's port, the bytes of a request, and the pause between
/// two. Servers answer with an eighth.
const TALKS: [(u16, usize, Duration); 4] = [
    (80, 20_000, Duration::from_millis(50)),
    (5432, 4_000, Duration::from_millis(20)),
    (9092, 250_000, Duration::from_millis(100)),
    (6379, 800, Duration::from_millis(10)),
];
/// Requests on a connection. After them, the client opens the next one.
const REQUESTS: usize = 40;
/// Most conversations. Each has two threads.
const MOST: usize = 24;
/// Time limit for connecting and for an answer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks whether the page is still served.
const INTERVAL: Duration = Duration::from_millis(100);

/// Serves the page of the first node until a signal arrives, while the pods talk.
pub(crate) fn serve(world: &World, weft: &Path, interrupt: &Interrupt) -> anyhow::Result<ExitCode> {
    let node = world.nodes.first().context("the lab has no node")?;
    start_traffic(world)?;
    let mut page = Command::new(weft)
        .arg("ui")
        .env("WEFT_SOCKET", &node.layout.socket)
        .spawn()
        .context("cannot start weft ui")?;
    let status = loop {
        if let Some(status) = page.try_wait()? {
            break status;
        }
        if interrupt.sleep(INTERVAL).is_err() {
            page.kill().ignore("it may have got the signal, too");
            page.wait()?;
            return Ok(ExitCode::SUCCESS);
        }
    };
    Ok(match status.success() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}

/// Lets the pods talk until this process ends.
fn start_traffic(world: &World) -> anyhow::Result<()> {
    let pods = &world.pods;
    for (number, client) in pods.iter().enumerate().take(MOST) {
        // The distance grows, so that pods talk on their own node and with others.
        let server = &pods[(number * 2 + 1) % pods.len()];
        if server.layout.name == client.layout.name {
            continue;
        }
        let (port, len, pause) = TALKS[number % TALKS.len()];
        let address = SocketAddr::new(server.address.addr(), port);
        // Another client may have the same server.
        if let Ok(listener) = server.netns.run(|| TcpListener::bind(address))? {
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    thread::spawn(move || answer(stream, len));
                }
            });
        }
        let netns = NetNs::open(&NetNs::path(&client.layout.netns))?;
        thread::spawn(move || {
            loop {
                netns
                    .run(|| TcpStream::connect_timeout(&address, TIMEOUT))
                    .map(|stream| stream.and_then(|stream| ask(stream, len, pause)))
                    .ignore("a failure shows in the page, as those of other programs do");
                thread::sleep(pause);
            }
        });
    }
    Ok(())
}

fn ask(mut stream: TcpStream, len: usize, pause: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let request = vec![0x77; len];
    let mut answer = vec![0; len / 8];
    for _ in 0..REQUESTS {
        stream.write_all(&request)?;
        stream.read_exact(&mut answer)?;
        thread::sleep(pause);
    }
    Ok(())
}

fn answer(mut stream: TcpStream, len: usize) -> io::Result<()> {
    let mut request = vec![0; len];
    loop {
        stream.read_exact(&mut request)?;
        stream.write_all(&request[..len / 8])?;
    }
}
