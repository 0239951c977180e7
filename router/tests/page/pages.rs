//! The page in a browser, served by `weft ui` for a made-up cluster.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use crate::browser::{Browser, DOWN, ENTER, RIGHT, UP};
use crate::cluster::{Cluster, HOSTILE};
use crate::socket::Socket;

/// Where `.ci/prepare` puts it.
const AXE: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/axe-core/package/axe.min.js");

/// A running `weft ui`. Ends when dropped.
pub(crate) struct Ui {
    process: Child,
    /// The address with the token.
    pub(crate) address: String,
    socket: Option<Socket>,
}

impl Ui {
    pub(crate) fn start(cluster: Cluster) -> Self {
        let socket = Socket::serve(cluster);
        let mut ui = Self::of_router(&socket.path());
        ui.socket = Some(socket);
        ui
    }

    pub(crate) fn of_router(socket: &Path) -> Self {
        let mut process = Command::new(env!("CARGO_BIN_EXE_weft"))
            .args(["ui", "--port=0", "--socket"])
            .arg(socket)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut address = String::new();
        BufReader::new(process.stdout.as_mut().unwrap())
            .read_line(&mut address)
            .unwrap();
        Self {
            process,
            address: address.trim().to_owned(),
            socket: None,
        }
    }

    /// The address of a view, such as `overview`.
    fn view(&self, view: &str) -> String {
        let (origin, _) = self.address.split_once('#').unwrap();
        format!("{origin}#/{view}")
    }

    /// The answer behind a view.
    pub(crate) fn ask(&self, view: &str) -> Value {
        let (origin, token) = self.address.split_once("/#token=").unwrap();
        let host = origin.strip_prefix("http://").unwrap();
        let mut stream = TcpStream::connect(host).unwrap();
        let head = format!("host: {host}\r\nauthorization: Bearer {token}");
        write!(stream, "GET /v1/view/{view} HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).unwrap()
    }
}

impl Drop for Ui {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Addresses of all views of a sick cluster.
const VIEWS: [&str; 10] = [
    "overview",
    "traffic",
    "traffic?namespace=shop",
    "traffic?by=pod&q=port:5432",
    "policies",
    "pod?name=payments/postgres",
    "pod?name=payments/postgres-0",
    "node?name=c-19",
    "link?from=a-01&to=b-13",
    "trace?from=shop/api&to=payments/postgres&port=5432",
];

impl Browser {
    /// Opens a view and waits until it is there.
    pub(crate) fn show(&self, ui: &Ui, view: &str) {
        self.open(&ui.view(view));
        self.wait_for("document.querySelector('main[aria-busy=false] footer')");
    }

    /// Nothing has violated the page's policy, and no script has failed.
    pub(crate) fn assert_quiet(&self) {
        assert_eq!(self.console(), [""; 0]);
    }
}

#[test]
fn taken_port_is_named() {
    let socket = Socket::serve(Cluster::new(3, 12, false));
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let output = Command::new(env!("CARGO_BIN_EXE_weft"))
        .args(["ui", &format!("--port={port}"), "--socket"])
        .arg(socket.path())
        .output()
        .unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(
        error.contains(&format!("127.0.0.1:{port}: another program uses this port")),
        "{error}"
    );
}

#[test]
#[ignore = "needs Chromium: .ci/full"]
fn views_are_accessible() {
    let browser = Browser::start();
    let axe = &std::fs::read_to_string(AXE).expect("axe-core is installed");
    let ui = Ui::start(Cluster::new(100, 2000, true));
    browser.look(1400, 900, "light");
    browser.open(&ui.address);
    browser.run(axe);
    for view in VIEWS {
        browser.show(&ui, view);
        for (width, theme) in [
            (1400, "light"),
            (1400, "dark"),
            (700, "light"),
            (700, "dark"),
        ] {
            browser.look(width, 900, theme);
            let found = browser.run(
                "return axe.run({ runOnly: ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa'], \
                 resultTypes: ['violations'] }).then(({ violations }) => violations.map((one) => \
                 one.id + ': ' + one.nodes.map((node) => node.html + ' ' + node.failureSummary).join()))",
            );
            assert_eq!(found, json!([]), "{view} {width} {theme}");
            let is_wide = "return document.documentElement.scrollWidth > innerWidth";
            assert_eq!(
                browser.run(is_wide),
                json!(false),
                "{view} is wider than {width}"
            );
        }
    }
    browser.assert_quiet();
}

/// The time of an update grows with the answer and with the number of elements.
#[test]
#[ignore = "needs Chromium: .ci/full"]
fn views_of_a_large_cluster_are_small() {
    let browser = Browser::start();
    let ui = Ui::start(Cluster::new(100, 2000, true));
    browser.open(&ui.address);
    for view in VIEWS {
        browser.show(&ui, view);
        for part in [":not(#map *)", "#map *"] {
            let elements = format!("return document.querySelectorAll('{part}').length");
            let elements = browser.run(&elements).as_u64().unwrap();
            assert!(elements < 1000, "{view} has {elements} elements {part}");
        }
        let bytes = ui.ask(view).to_string().len();
        assert!(bytes < 32_000, "{view} has {bytes} bytes");
    }
}

#[test]
#[ignore = "needs Chromium: .ci/full"]
fn views_fit_a_phone() {
    let browser = Browser::start();
    let ui = Ui::start(Cluster::new(100, 2000, true));
    browser.look(390, 800, "light");
    browser.open(&ui.address);
    let mut verdicts = 0;
    for view in VIEWS {
        browser.show(&ui, view);
        let width = browser.run("return document.documentElement.scrollWidth");
        assert!(width.as_u64().unwrap() <= 390, "{view} is {width} wide");
        let edges = browser.run(
            "return [...document.querySelectorAll('td.verdict')] \
               .map((cell) => cell.getBoundingClientRect().right)",
        );
        for edge in edges.as_array().unwrap() {
            assert!(
                edge.as_f64().unwrap() <= 390.0,
                "{view}: a verdict at {edge}"
            );
            verdicts += 1;
        }
    }
    assert!(verdicts > 0);
}

#[test]
#[ignore = "needs Chromium: .ci/full"]
fn loss_spans_and_links_are_visible() {
    let browser = Browser::start();
    let ui = Ui::start(Cluster::new(100, 2000, true));
    browser.open(&ui.address);
    browser.wait_for(
        "/^Lost between nodes.*\\d %$/.test(document.querySelector('#lost tbody tr')?.textContent)",
    );
    let line = "return getComputedStyle(document.querySelector('td a')).textDecorationLine";
    assert_eq!(browser.run(line), "underline");
    let spans = browser.run(
        "return ask('overview', {}).then((a) => { a.series.bytes.length = 4; \
           a.series.delay.length = 1; \
           return [...h('div', views.overview(a)).querySelectorAll('.totals small')] \
             .map((one) => one.textContent); })",
    );
    assert_eq!(spans, json!(["3 min", "now", "1 h", "1 h"]));
    let link = browser.run(
        "return ask('link', { from: 'a-01', to: 'a-02' }).then((a) => { a.link.loss = 3; \
           a.back.loss = 6; return h('div', views.link(a)).textContent; })",
    );
    let link = link.as_str().unwrap();
    assert!(
        link.contains("up, 3 % lost") && link.contains("6 % lost"),
        "{link}"
    );
}

#[test]
#[ignore = "needs Chromium: .ci/full"]
fn failed_flow_shows_its_traffic() {
    let browser = Browser::start();
    let ui = Ui::start(Cluster::new(3, 12, false));
    browser.open(&ui.address);
    for (sent, cell, title) in [
        (
            125_000_000,
            "1.0 Gb/s, no answer",
            "1.0 Gb/s, back 0 b/s, no answer",
        ),
        (0, "no answer", ": no answer"),
    ] {
        let texts = browser.run(&format!(
            "return ask('traffic', {{}}).then((a) => {{ \
               const flow = {{ ...a.flows.rows[0], verdict: 'unanswered', for_secs: 9, \
                 sent: {sent}, received: 0 }}; \
               const table = h('div', flowTable({{ id: 'one', rows: [flow], ends: [] }})); \
               const trace = h('div', views.trace({{ flow, steps: [], remedies: [], checks: [] }})); \
               return [table.querySelectorAll('tbody td')[2].textContent, trace.textContent]; }})"
        ));
        assert_eq!(texts[0], cell);
        assert!(texts[1].as_str().unwrap().contains(title), "{texts}");
    }
}

#[test]
#[ignore = "needs Chromium: .ci/full"]
fn keys_and_clicks_lead_to_the_answers() {
    let browser = Browser::start();
    let ui = Ui::start(Cluster::new(100, 2000, true));
    browser.look(1400, 900, "light");
    browser.open(&ui.address);
    // Which pod floods the link?
    browser.wait_for_text("problems");
    browser.wait_for("!location.href.includes('token')");
    browser.wait_for("document.querySelector('#senders a').textContent.startsWith('shop/worker-')");

    // Who talks to the database?
    browser.press("/payments/post".chars());
    browser.wait_for(
        "document.querySelector('#found li').textContent.startsWith('payments/postgres')",
    );
    browser.press([ENTER]);
    browser.wait_for("document.querySelector('#clients tbody td')?.textContent === 'shop/api'");

    // Where are my packets lost?
    browser.point("#clients tbody td:nth-child(2) a", true);
    browser.wait_for("document.querySelector('.trace .denied + .unreached')");
    browser
        .wait_for_text("Add this rule to the ingress of NetworkPolicy payments/database-clients");

    // The matrix by keys: from the first node to the third.
    browser.show(&ui, "overview");
    browser.run("document.querySelector('#matrix').focus()");
    browser.press([RIGHT, RIGHT, RIGHT]);
    browser.wait_for_text("a-01 → a-03");
    browser.press([ENTER]);
    browser.wait_for("document.querySelector('h1').textContent === 'a-01 → a-03'");

    // The form, whose fields keep their text while the page is updated.
    browser.show(&ui, "policies");
    browser.run("document.querySelector('#ask input').focus()");
    browser.press("kafka/broker-0\u{e004}kafka/broker-1\u{e004}".chars());
    browser.run("return update()");
    browser.press("9092".chars().chain([ENTER]));
    browser
        .wait_for("document.querySelector('h1').textContent === 'kafka/broker-0 → kafka/broker-1'");
    browser.assert_quiet();
}

#[test]
#[ignore = "needs Chromium: .ci/full"]
fn hostile_names_are_text() {
    let browser = Browser::start();
    let ui = Ui::start(Cluster::new(3, 12, false).with_hostile_names());
    browser.look(1400, 900, "dark");
    browser.open(&ui.address);
    let shown = HOSTILE.replace('\u{202e}', "\\u{202e}");
    browser.wait_for_text(&shown);
    browser.wait_for_text("No problems");
    browser.press("/alert".chars());
    browser.wait_for("document.querySelector('#found li')?.textContent.includes('alert')");
    browser.press([DOWN, UP, ENTER]);
    browser.wait_for(&format!(
        "document.querySelector('h1').textContent === {}",
        json!(shown)
    ));
    assert_eq!(browser.run("return document.scripts.length"), json!(1));
    browser.assert_quiet();
}

#[test]
#[ignore = "needs Chromium: .ci/full"]
fn rows_keep_their_places_under_the_pointer() {
    let browser = Browser::start();
    let ui = Ui::start(Cluster::new(20, 400, false));
    browser.look(1400, 900, "light");
    browser.open(&ui.address);
    browser.wait_for("document.querySelector('#senders')");
    let names = "[...document.querySelectorAll('#senders tbody tr')].map((row) => row.dataset.key)";
    let turn = |names: &str| {
        // The same answer with its rows in another order.
        browser.run(&format!(
            "return ask('overview', {{}}).then((a) => {{ a.senders.reverse(); show('overview', a); \
             return {names}; }})"
        ))
    };
    let before = browser.run(&format!("return {names}"));
    browser.point("#senders tbody tr:nth-child(3)", false);
    assert_eq!(turn(names), before);
    browser.point("h1", false);
    let mut reversed = before.as_array().unwrap().clone();
    reversed.reverse();
    assert_eq!(turn(names), json!(reversed));
}

#[test]
#[ignore = "needs Chromium: .ci/full"]
fn silent_router_is_named() {
    let browser = Browser::start();
    let mut ui = Ui::start(Cluster::new(3, 12, true));
    browser.look(700, 900, "dark");
    browser.open(&ui.address);
    browser.wait_for("document.querySelector('main footer')");
    browser.wait_for_text("No report from");
    ui.socket = None;
    browser.wait_for("/^No answer for \\d+ s$/.test(document.querySelector('#live').textContent)");
    // The last answer stays.
    assert!(browser.text().contains("Top senders"));

    browser.run("sessionStorage.setItem('token', 'old')");
    browser.run("return update()");
    browser.wait_for_text("open the address that `weft ui` has printed last");
}

/// Runs what the views say in a shell, as a reader would.
#[test]
#[ignore = "slow: .ci/full"]
fn commands_of_the_views_are_valid() {
    let weft = env!("CARGO_BIN_EXE_weft");
    let ui = Ui::start(Cluster::new(100, 2000, true).with_hostile_names());
    let path = Path::new(weft).parent().unwrap().display();
    let hostile = HOSTILE.bytes().map(|byte| format!("%{byte:02x}"));
    let hostile = format!("pod?name={}", hostile.collect::<String>());
    for view in VIEWS
        .into_iter()
        .chain([hostile.as_str(), "traffic?by=namespace&q=is:failed"])
    {
        let answer = ui.ask(view);
        let command = answer["command"].as_str().unwrap();
        let output = Command::new("sh")
            .args(["-c", command])
            .env("PATH", format!("{path}:/usr/bin:/bin"))
            .env("WEFT_SOCKET", ui.socket.as_ref().unwrap().path())
            .output()
            .unwrap();
        // 1 is an answer too, such as "denied". The stand-in has no status of a single node.
        let errors = String::from_utf8_lossy(&output.stderr);
        let has_asked =
            !output.stdout.is_empty() || errors.contains("/v1/status returned status 404");
        assert!(
            has_asked && matches!(output.status.code(), Some(0 | 1)),
            "{command}: {output:?}"
        );
    }
}
