//! Runs scripts and HTTP requests inside a network namespace, for tests.

use std::io::{self, Write as _};
use std::net::{TcpStream, ToSocketAddrs};
use std::process::Command;

use anyhow::{Context as _, ensure};
use hostnet::netns::NetNs;

use crate::probe::PATIENCE;

/// The default address of a router's metrics and probes.
pub const METRICS: &str = "127.0.0.1:6782";

/// Runs a Bash script, and returns its output. The first command that fails is an error.
pub fn shell(netns: &NetNs, script: &str) -> anyhow::Result<String> {
    let output = netns.run(|| Command::new("bash").args(["-ec", script]).output())?;
    let output = output.context("cannot execute bash")?;
    let [out, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    ensure!(output.status.success(), "{script}\nfailed: {out}{errors}");
    Ok(out.into_owned())
}

/// Sends an HTTP GET. Returns the status code and the body.
pub fn get(
    netns: &NetNs,
    server: impl ToSocketAddrs + Send,
    path: &str,
) -> anyhow::Result<(u16, String)> {
    let mut stream = netns.run(|| TcpStream::connect(server))??;
    stream.set_read_timeout(Some(PATIENCE))?;
    let request = format!("GET {path} HTTP/1.1\r\nhost: weft\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let answer = io::read_to_string(stream)?;
    let code = answer.split(' ').nth(1).and_then(|code| code.parse().ok());
    let body = answer.split_once("\r\n\r\n").map(|(_, body)| body.into());
    code.zip(body)
        .with_context(|| format!("GET {path}: invalid response {answer:?}"))
}
