//! What operators look at: the metrics, `weft status --all` and the page.

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::bench::{Bench, SECOND};
use crate::cluster::{namespace, peer_name};

#[derive(Deserialize)]
struct Survey {
    reports: Vec<IgnoredAny>,
}

pub(super) fn scrape(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let usage = bench.usage(|bench| {
        let (code, text) = lab::inside::get(&bench.network.node, lab::inside::METRICS, "/metrics")?;
        ensure!(code == 200, "GET /metrics returns {code}");
        let series = text
            .lines()
            .filter(|line| line.starts_with(char::is_alphabetic));
        bench.note("series", series.count() as f64);
        bench.note("kB", text.len() as f64 / 1e3);
        Ok(())
    })?;
    bench.note("CPU ms", usage.cpu_ms);
    Ok(())
}

pub(super) fn status(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let nodes = bench.peers.call(|peers| peers.count())? + 1;
    for (has_faults, case) in [(false, "healthy"), (true, "many faults")] {
        copy_report(bench, has_faults)?;
        let mut command = bench.router.command(&["status", "--all", "-o", "json"]);
        let began = Instant::now();
        let output = bench.network.node.run(|| command.output())??;
        bench.note(&format!("{case}, s"), began.elapsed().as_secs_f64());
        let survey = serde_json::from_slice::<Survey>(&output.stdout);
        bench.require(
            survey.is_ok(),
            String::from_utf8_lossy(&output.stderr).trim(),
        );
        let missing = nodes.saturating_sub(survey.map_or(0, |it| it.reports.len()));
        bench.note(&format!("{case}, missing nodes"), missing as f64);
    }
    Ok(())
}

pub(super) fn page(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    copy_report(bench, false)?;
    let mut command = bench.router.command(&["ui", "--port", "0"]);
    let mut server = bench
        .network
        .node
        .run(|| command.stdout(Stdio::piped()).spawn())??;
    if let Err(error) = fetch_views(bench, &mut server) {
        bench.require(false, &format!("{error:#}"));
    }
    server.kill()?;
    server.wait()?;
    Ok(())
}

fn fetch_views(bench: &mut Bench<'_>, server: &mut Child) -> anyhow::Result<()> {
    let mut url = String::new();
    BufReader::new(server.stdout.as_mut().context("no pipe")?).read_line(&mut url)?;
    let parts = url
        .trim()
        .trim_start_matches("http://")
        .split_once("/#token=");
    let (address, token) = parts.context("weft ui does not start")?;
    let router = bench.options.router_name();
    for (view, query) in [
        ("overview", String::new()),
        ("node", format!("name={router}")),
        ("policies", String::new()),
        ("pod", format!("name={}/own-0", namespace(0))),
        ("link", format!("from={router}&to={}", peer_name(0))),
        ("traffic", String::new()),
    ] {
        let request = format!(
            "GET /v1/view/{view}?{query} HTTP/1.1\r\nhost: {address}\r\n\
             authorization: Bearer {token}\r\n\r\n"
        );
        let began = Instant::now();
        let mut stream = bench.network.node.run(|| TcpStream::connect(address))??;
        stream.set_read_timeout(Some(30 * SECOND))?;
        stream.write_all(request.as_bytes())?;
        let response = io::read_to_string(stream)?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        bench.note(&format!("{view}, s"), began.elapsed().as_secs_f64());
        bench.note(&format!("{view}, kB"), body.len() as f64 / 1e3);
        bench.require(
            head.starts_with("HTTP/1.1 200"),
            &format!("{view} fails: {body:.300}"),
        );
    }
    Ok(())
}

fn copy_report(bench: &Bench<'_>, has_faults: bool) -> anyhow::Result<()> {
    bench
        .peers
        .call(move |peers| peers.copy_report(has_faults))?;
    let has_report = || bench.peers.call(|peers| peers.has_report());
    ensure!(
        bench.until(30 * SECOND, SECOND / 10, has_report)?,
        "the router answers no survey"
    );
    Ok(())
}
