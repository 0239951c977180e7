//! Tests `weft lab` with the real executable, namespaces and routers.
//!
//! Each test has a `/run` of its own, so it does not see a lab that the user keeps. They run one
//! after the other.

#![expect(clippy::unwrap_used, reason = "any unexpected result fails the test")]

mod edits;
mod forbidden;
mod readme;
mod rootless;

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard};

use lab::probe::eventually;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

static TURN: Mutex<()> = Mutex::new(());

/// The lock of the running test. There is no lab when it starts.
struct Turn {
    _guard: MutexGuard<'static, ()>,
}

impl Turn {
    fn take() -> Self {
        // A failed test poisons the lock, which does not affect the next one.
        let guard = TURN
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        hide_other_labs();
        let turn = Self { _guard: guard };
        turn.assert_nothing_left();
        turn
    }

    /// Fails if anything of the lab remains.
    fn assert_nothing_left(&self) {
        assert_eq!(namespaces(), BTreeSet::new());
        assert_eq!(routers(), BTreeSet::new());
        assert!(
            !Path::new("/run/weft-lab").exists(),
            "{:?}",
            fs::read_dir("/run/weft-lab")
        );
    }
}

impl Drop for Turn {
    /// No later command could find the routers of a failed test.
    fn drop(&mut self) {
        let _ = command(&["lab", "down"]).output();
    }
}

/// Hides the machine's lab from this thread and the programs that it starts.
fn hide_other_labs() {
    unshare(CloneFlags::CLONE_NEWNS).expect("these tests need root");
    let (none, flags) = (None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE);
    mount(none, "/", none, flags, none).unwrap();
    lab::replace_run().unwrap();
}

/// The lab's namespaces.
fn namespaces() -> BTreeSet<String> {
    fs::read_dir("/run/netns")
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.starts_with("weft-lab"))
        .collect()
}

/// Command lines of the lab's routers. Each is that of two processes: the router and its
/// supervisor.
fn routers() -> BTreeSet<String> {
    let own = fs::read_link("/proc/thread-self/ns/mnt").unwrap();
    fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter(|entry| fs::read_link(entry.path().join("ns/mnt")).is_ok_and(|of| of == own))
        .filter_map(|entry| fs::read(entry.path().join("cmdline")).ok())
        .map(|line| String::from_utf8_lossy(&line).replace('\0', " "))
        .filter(|line| line.contains(" run ") && line.contains("/run/weft-lab/"))
        .collect()
}

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_weft"));
    command.args(arguments).stdin(Stdio::null());
    command
}

fn weft(arguments: &[&str]) -> Output {
    command(arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Starts a lab, and returns when it reports that it does `step`.
fn start_until(step: &str, mut lab: Command) -> (Child, BufReader<std::process::ChildStderr>) {
    let mut child = lab
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap());
    let mut said = String::new();
    while !said.contains(step) {
        let len = stderr.read_line(&mut said).unwrap();
        assert_ne!(len, 0, "the lab ended before {step:?}:\n{said}");
    }
    (child, stderr)
}

/// A small lab. Without the kernel's paths it need not wait for them.
const SMALL: [&str; 9] = [
    "lab",
    "--datapath",
    "userspace",
    "--json",
    "--nodes",
    "2",
    "--pods",
    "1",
    "--no-throughput",
];

/// Runs a small lab, in which every pod must reach every other.
fn assert_small_lab_works() -> Value {
    let output = weft(&SMALL);
    let stderr = text(&output.stderr);
    assert!(
        output.status.success(),
        "{stderr}\n{}",
        text(&output.stdout)
    );
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["ok"], true, "{report:#}");
    let pairs = report["pings"]["pairs"].as_array().unwrap();
    assert_eq!(pairs.len(), 2);
    assert!(
        pairs.iter().all(|pair| pair["reached"] == true),
        "{report:#}"
    );
    report
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn two_consecutive_labs_work_and_are_removed() {
    let turn = Turn::take();
    let report = assert_small_lab_works();
    turn.assert_nothing_left();

    let pods = report["pods"].as_array().unwrap();
    assert_eq!(pods[0]["mtu"], 1450);
    assert!(
        pods[0]["address"].as_str().unwrap().ends_with("/12"),
        "{report:#}"
    );
    assert_ne!(pods[0]["address"], pods[1]["address"]);
    assert_eq!(report["mtu"]["full_size"]["bytes"], 1450);

    // Each pod knows the MAC address of the other, even across nodes.
    let neighbours = report["neighbours"].as_array().unwrap();
    assert_eq!(neighbours.len(), 2, "{report:#}");
    assert_eq!(neighbours[0]["mac"], pods[1]["mac"]);

    let frame = &report["frame"];
    assert_eq!(frame["len"], 148);
    let layers: Vec<_> = frame["layers"]
        .as_array()
        .unwrap()
        .iter()
        .map(|layer| {
            (
                layer["name"].as_str().unwrap(),
                layer["len"].as_u64().unwrap(),
            )
        })
        .collect();
    assert_eq!(
        layers,
        [
            ("Ethernet", 14),
            ("IPv4", 20),
            ("UDP", 8),
            ("VXLAN", 8),
            ("Ethernet", 14),
            ("IPv4", 20),
            ("ICMP", 8),
            ("data", 56),
        ]
    );

    assert_small_lab_works();
    turn.assert_nothing_left();
}

#[test]
#[ignore = "needs root: .ci/run"]
fn packets_take_the_wanted_path() {
    let turn = Turn::take();
    for (args, next_hop, len, layer) in [
        (&["--datapath", "direct"][..], "direct", 98, "ICMP"),
        (&["--datapath", "auto"], "vxlan", 148, "VXLAN"),
        (&["--encrypt"], "null", 184, "sleeve"),
    ] {
        let output = weft(&[&["lab", "--json", "--nodes", "2", "--pods", "1"], args].concat());
        assert!(output.status.success(), "{}", text(&output.stderr));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let link = &report["nodes"][0]["router"]["peers"][0];
        let hop = link["next_hop"].as_str().unwrap_or("null");
        assert_eq!((hop, link["encrypted"] == true), (next_hop, hop == "null"));
        assert_eq!(link["gbit_per_s"], report["throughput"]["gbit_per_s"]);
        let layers = report["frame"]["layers"].as_array().unwrap();
        assert!(layers.iter().any(|one| one["name"] == layer), "{layers:#?}");
        assert_eq!(report["frame"]["len"], len);
        // Only the routers carry broadcasts.
        let broadcast = &report["broadcast"]["len"];
        assert_eq!(*broadcast == 148, next_hop == "direct", "{broadcast}");
        turn.assert_nothing_left();
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn page_has_all_sections() {
    let turn = Turn::take();
    let output = weft(&[
        "lab",
        "--nodes",
        "3",
        "--pods",
        "2",
        "--underlay-mtu",
        "1400",
    ]);
    let page = text(&output.stdout);
    assert!(output.status.success(), "{}\n{page}", text(&output.stderr));
    for part in [
        "6 pods on 3 nodes",
        "The network",
        "Everyone reaches everyone",
        "30 of 30 pairs",
        "node2 - node3  kernel vxlan",
        "Gbit/s",
        "MTU of 1350: the underlay's 1400 less 50",
        "148 bytes on the wire",
        "OK: 30 of 30",
        // `weft` is not in PATH here.
        concat!(env!("CARGO_BIN_EXE_weft"), " lab up"),
    ] {
        assert!(page.contains(part), "{part:?} is not on the page:\n{page}");
    }
    assert!(!page.contains('\u{1b}'), "colour without a terminal");
    turn.assert_nothing_left();
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn remains_of_a_killed_lab_are_removed() {
    let turn = Turn::take();
    for step in ["starting a router", "attaching", "pinging from every pod"] {
        let (mut child, _stderr) = start_until(step, command(&SMALL));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_ne!(
            namespaces(),
            BTreeSet::new(),
            "killed at {step:?}, and it left nothing?"
        );
        eventually("the routers of a killed lab end by themselves", || {
            routers().is_empty()
        });
        assert_small_lab_works();
        turn.assert_nothing_left();
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn signals_remove_the_lab() {
    let turn = Turn::take();
    for (step, signal) in [
        ("attaching", Signal::SIGINT),
        ("pinging from every pod", Signal::SIGTERM),
    ] {
        let said = interrupt_at(step, &SMALL, signal);
        assert!(said.contains("the lab was removed"), "{step}: {said}");
        turn.assert_nothing_left();
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn interrupted_show_leaves_the_lab_running() {
    let _turn = Turn::take();
    let up = weft(&["lab", "up", "--nodes", "2", "--pods", "1"]);
    assert!(up.status.success(), "{}", text(&up.stderr));

    let said = interrupt_at("pinging from every pod", &["lab", "show"], Signal::SIGINT);

    assert!(said.contains("the lab still runs"), "{said}");
    assert_eq!(routers().len(), 2);
}

/// Sends a signal to the command at this step. Returns what it says then.
fn interrupt_at(step: &str, args: &[&str], signal: Signal) -> String {
    let (mut child, mut stderr) = start_until(step, command(args));
    kill(Pid::from_raw(child.id().try_into().unwrap()), signal).unwrap();
    let mut said = String::new();
    while stderr.read_line(&mut said).unwrap() != 0 {}
    assert_eq!(child.wait().unwrap().code(), Some(130), "{step}: {said}");
    said
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn running_lab_can_be_used_and_removed() {
    let turn = Turn::take();
    let up = weft(&["lab", "up", "--nodes", "2", "--pods", "1"]);
    assert!(up.status.success(), "{}", text(&up.stderr));
    assert_eq!(routers().len(), 2);

    let status = weft(&["lab", "status", "--json"]);
    assert!(status.status.success(), "{}", text(&status.stderr));
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!(status["nodes"][0]["router"], "running");
    assert_eq!(status["nodes"][0]["links"][0], "node2 up");
    assert_eq!(status["nodes"][0]["paths"][0], "kernel vxlan");
    let address = status["pods"][1]["address"].as_str().unwrap();
    assert!(text(&weft(&["lab", "status"]).stdout).contains(address));

    let inside = weft(&[
        "lab",
        "exec",
        "node2-pod1",
        "--",
        "cat",
        "/proc/net/fib_trie",
    ]);
    assert!(inside.status.success());
    assert!(text(&inside.stdout).contains(address.split('/').next().unwrap()));
    assert_eq!(
        weft(&["lab", "exec", "node1", "--", "sh", "-c", "exit 7"])
            .status
            .code(),
        Some(7)
    );
    let missing = weft(&["lab", "exec", "node1", "--", "no-such"]);
    assert_eq!(missing.status.code(), Some(127));
    let said = text(&missing.stderr);
    assert!(
        said.contains("this machine has no program no-such"),
        "{said}"
    );
    let lost = weft(&["lab", "exec", "node9", "--", "true"]);
    assert!(
        !lost.status.success() && text(&lost.stderr).contains("node1-pod1"),
        "{}",
        text(&lost.stderr)
    );

    let second = weft(&SMALL);
    assert_eq!(second.status.code(), Some(1));
    assert!(
        text(&second.stderr).contains("weft lab down"),
        "{}",
        text(&second.stderr)
    );
    assert_eq!(
        routers().len(),
        2,
        "the refused lab harmed the standing one"
    );

    let show = weft(&["lab", "show", "--json", "--no-throughput"]);
    assert!(show.status.success(), "{}", text(&show.stderr));

    // As a test does beside a lab of the user.
    std::thread::spawn(|| {
        hide_other_labs();
        assert!(text(&weft(&["lab", "down"]).stderr).contains("there is no lab"));
    })
    .join()
    .unwrap();
    assert!(weft(&["lab", "status"]).status.success());

    let down = weft(&["lab", "down"]);
    let said = text(&down.stderr);
    assert!(
        down.status.success() && said.contains("and 2 routers"),
        "{said}"
    );
    turn.assert_nothing_left();
    assert!(
        weft(&["lab", "down"]).status.success(),
        "removing nothing is fine"
    );
    let gone = weft(&["lab", "status"]);
    assert!(!gone.status.success() && text(&gone.stderr).contains("weft lab up"));
}

/// The application and its policy are in two files, and neither names a namespace.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn policies_are_tried_with_the_manifests_of_a_tutorial() {
    let turn = Turn::take();
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples");
    let [app, policy] = ["app", "db-policy"].map(|name| format!("{examples}/{name}.yaml"));
    let denied = |files: &[&str]| {
        let output = weft(&[&["lab", "--json", "--nodes", "2"], files].concat());
        assert!(output.status.success(), "{}", text(&output.stderr));
        let matrix: Value = serde_json::from_slice(&output.stdout).unwrap();
        let connections = matrix["connections"].as_array().unwrap().iter();
        let denied = connections.filter(|one| one["reached"] == false);
        let words = |one: &Value| ["from", "to", "port"].map(|key| one[key].to_string());
        Vec::from_iter(denied.map(|one| words(one).join(" ").replace('"', "")))
    };

    assert_eq!(
        denied(&["--policy", &app, &policy]),
        ["default/web default/db tcp/5432"]
    );
    let alone = denied(&["--policy", &policy]);
    let is_denied = |connection: &str| alone.iter().any(|one| one == connection);
    assert!(is_denied("default/other default/db tcp/5432"), "{alone:?}");
    assert!(is_denied("default/api default/db tcp/80"), "{alone:?}");
    assert!(!is_denied("default/api default/db tcp/5432"), "{alone:?}");
    turn.assert_nothing_left();
}

/// The two pods have one name, and an egress rule alone decides the only connection.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn an_egress_policy_is_tried_across_namespaces() {
    let turn = Turn::take();
    let manifests = "
{kind: Pod, metadata: {name: app, namespace: a, labels: {role: web}}}
---
{kind: Pod, metadata: {name: app, namespace: b}, spec: {containers: [{ports: [{containerPort: 80}]}]}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: all, namespace: a}
spec: {podSelector: {}, policyTypes: [Egress], egress: [{ports: [{port: 80}]}]}";
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, manifests).unwrap();
    let file = file.path().to_str().unwrap();

    let up = weft(&["lab", "up", "--nodes", "2", "--policy", file]);
    let page = text(&up.stdout);
    assert!(
        page.contains("OK: the kernel did"),
        "{}\n{page}",
        text(&up.stderr)
    );
    for place in ["app", "ap"] {
        let said = text(&weft(&["lab", "exec", place, "--", "true"]).stderr);
        assert!(said.contains("a/app") && said.contains("b/app"), "{said}");
    }
    assert!(
        weft(&["lab", "exec", "b/app", "--", "true"])
            .status
            .success()
    );
    assert!(weft(&["lab", "down"]).status.success());
    turn.assert_nothing_left();
}

/// Each pod gives the name `http` to another port. A rule with this name opens the receiver's.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn policies_are_tried_with_named_ports() {
    let turn = Turn::take();
    let pod = |name: &str, port: u16| {
        format!(
            "{{kind: Pod, metadata: {{name: {name}, labels: {{app: {name}}}}}, spec: {{containers: \
             [{{ports: [{{name: http, containerPort: {port}}}, {{containerPort: 9000}}]}}]}}}}\n---\n"
        )
    };
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: http}, \
                  spec: {podSelector: {}, ingress: [{ports: [{port: http}]}]}}";
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("policy.yaml");
    fs::write(&file, pod("a", 80) + &pod("b", 8080) + policy).unwrap();

    let up = weft(&[
        "lab",
        "up",
        "--nodes",
        "2",
        "--policy",
        file.to_str().unwrap(),
    ]);
    let page = text(&up.stdout);
    assert!(up.status.success(), "{}\n{page}", text(&up.stderr));
    assert!(
        page.contains("Who reaches whom") && page.contains("OK: the kernel did"),
        "{page}"
    );

    for place in ["a", "default/b"] {
        let saved = ["lab", "exec", place, "--", "ls", "/run/weft-lab/policies"];
        assert_eq!(text(&weft(&saved).stdout), "policy.yaml\n");
    }
    let stat = "stat -c %a /run/weft-lab/policies";
    let mode = weft(&["lab", "exec", "a", "--", "sh", "-c", stat]);
    assert_eq!(text(&mode.stdout), "700\n", "manifests may have Secrets");

    let show = weft(&["lab", "show", "--json"]);
    assert!(show.status.success(), "{}", text(&show.stderr));
    let matrix: Value = serde_json::from_slice(&show.stdout).unwrap();
    let connections = matrix["connections"].as_array().unwrap();
    let reached: BTreeSet<_> = connections
        .iter()
        .filter(|one| one["reached"] == true)
        .map(|one| {
            format!(
                "{} {}",
                one["to"].as_str().unwrap(),
                one["port"].as_str().unwrap()
            )
        })
        .collect();
    assert_eq!(connections.len(), 4);
    assert_eq!(
        reached,
        ["default/a tcp/80", "default/b tcp/8080"]
            .map(str::to_owned)
            .into()
    );
    assert!(weft(&["lab", "down"]).status.success());
    turn.assert_nothing_left();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn second_lab_is_refused_during_another() {
    let turn = Turn::take();
    let (mut first, mut stderr) = start_until("pinging from every pod", command(&SMALL));
    let status = weft(&["lab", "status"]);
    assert!(status.status.success(), "{}", text(&status.stderr));
    let second = weft(&SMALL);
    assert_eq!(second.status.code(), Some(1));
    let said = text(&second.stderr);
    assert!(
        said.contains("another `weft lab` is running") && said.contains(&first.id().to_string()),
        "{said}"
    );
    let mut rest = String::new();
    while stderr.read_line(&mut rest).unwrap() != 0 {}
    assert!(
        first.wait().unwrap().success(),
        "the first lab was disturbed: {rest}"
    );
    turn.assert_nothing_left();
}

/// In a running lab of two nodes.
fn kill_second_router() {
    let state: Value =
        serde_json::from_slice(&fs::read("/run/weft-lab/lab.json").unwrap()).unwrap();
    let pid = state["routers"][1][1]["pid"].as_i64().unwrap();
    kill(Pid::from_raw(pid.try_into().unwrap()), Signal::SIGKILL).unwrap();
    eventually("the router dies", || routers().len() == 1);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn dead_router_is_reported_with_its_log() {
    let turn = Turn::take();
    // The kernel's paths work without a router.
    let up = ["--datapath", "userspace", "--nodes", "2", "--pods", "1"];
    let up = weft(&[&["lab", "up"], &up[..]].concat());
    assert!(up.status.success(), "{}", text(&up.stderr));
    kill_second_router();

    let status = weft(&["lab", "status"]);
    assert_eq!(status.status.code(), Some(1), "{}", text(&status.stdout));
    let show = weft(&["lab", "show", "--no-throughput"]);
    let (page, said) = (text(&show.stdout), text(&show.stderr));
    assert_eq!(show.status.code(), Some(1), "{page}");
    assert!(page.contains("FAILED: 0 of 2 pairs"), "{page}");
    assert!(
        page.contains("the router of node2 does not answer"),
        "{page}"
    );
    assert!(
        page.contains("node1-pod1 did not reach node2-pod1"),
        "{page}"
    );
    assert!(
        said.contains("last lines of /run/weft-lab/node2/router.log"),
        "{said}"
    );
    assert!(weft(&["lab", "down"]).status.success());
    turn.assert_nothing_left();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn pipe_without_manifests_is_refused() {
    let turn = Turn::take();
    for (file, name) in [("-", "standard input"), ("/dev/fd/0", "/dev/fd/0")] {
        let output = weft(&["lab", "--policy", file]);
        let said = text(&output.stderr);
        assert!(
            !output.status.success() && said.contains(&format!("{name} has no manifests")),
            "{said}"
        );
    }
    turn.assert_nothing_left();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn endless_policy_file_is_refused() {
    let turn = Turn::take();
    let said = text(&weft(&["lab", "--policy", "/dev/zero"]).stderr);
    assert!(said.contains("more than 16777216 bytes"), "{said}");
    turn.assert_nothing_left();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn invalid_sizes_are_refused() {
    let turn = Turn::take();
    for bad in [
        ["--nodes", "1"],
        ["--pods", "0"],
        ["--underlay-mtu", "900"],
        ["--nodes", "x"],
    ] {
        let output = weft(&["lab", bad[0], bad[1]]);
        assert_eq!(
            output.status.code(),
            Some(64),
            "{bad:?}: {}",
            text(&output.stderr)
        );
    }
    turn.assert_nothing_left();
}
