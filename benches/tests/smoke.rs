//! Runs the executable briefly. Checks that it measures, that its byte counts agree with the
//! headers, that it writes its page, and that nothing remains. Results are not checked.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

fn weft_bench(arguments: &[&str]) -> Output {
    let output = Command::new(env!("CARGO_BIN_EXE_weft-bench"))
        .args(arguments)
        .output()
        .expect("cargo built it with this test");
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    output
}

/// Namespaces created by this test that still exist.
fn left_behind() -> Vec<String> {
    let Ok(entries) = fs::read_dir("/run/netns") else {
        return Vec::new();
    };
    let names = entries.flatten().map(|entry| entry.file_name());
    names
        .filter_map(|name| name.into_string().ok())
        .filter(|name| name.starts_with("weft-bench-"))
        // Other runs may have namespaces at the same time.
        .filter(|name| {
            let pid = name.split('-').nth(2).unwrap_or_default();
            !Path::new("/proc").join(pid).exists()
        })
        .collect()
}

#[test]
#[ignore = "needs root: .ci/full"]
fn bytes_on_the_underlay_are_those_of_the_headers() {
    let output = weft_bench(&["overhead", "--quick", "--bytes", "--json"]);
    let record: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let checks = record["checks"].as_array().unwrap();
    assert!(checks.len() >= 16, "{checks:?}");
    for check in checks {
        assert_eq!(check["expected"], check["counted"], "{check}");
    }
    assert_eq!(left_behind(), [""; 0]);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn cost_prints_a_table_for_each_question_and_its_record_becomes_plots() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let (record, page, plots) = (path("record.json"), path("page.html"), path("plots"));
    let output = weft_bench(&["cost", "--rounds=1", "--seconds=0.1", "--out", &record]);
    let progress = String::from_utf8(output.stderr).unwrap();
    assert!(progress.contains("round 1 of 1"), "{progress}");
    let text = String::from_utf8(output.stdout).unwrap();
    for (title, rows, columns) in [
        ("UDP payload's share", 7, 5),
        ("UDP goodput by frame size", 4, 5),
        ("CPU time per frame", 4, 5),
        ("TCP throughput by underlay MTU", 3, 4),
        ("CPU time for TCP", 3, 4),
        ("A wrong pod MTU", 3, 6),
    ] {
        let table = text.split("\n\n").find(|table| table.starts_with(title));
        let cells = |line: &str| line.split("  ").filter(|cell| !cell.is_empty()).count();
        let shape: Vec<_> = table.unwrap_or("").lines().skip(2).map(cells).collect();
        assert_eq!(shape, vec![columns; rows], "{title}: {text}");
    }
    assert!(
        !text.contains("not run:") && !text.contains(" -\n"),
        "{text}"
    );
    weft_bench(&["report", &record, "--html", &page, "--svg", &plots]);
    for name in [
        "overhead-udp",
        "overhead-cpu-frame",
        "mtu-throughput",
        "mtu-pods",
    ] {
        assert!(Path::new(&format!("{plots}/{name}.svg")).exists(), "{name}");
    }
    assert_eq!(left_behind(), [""; 0]);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn a_short_run_becomes_a_page_and_does_not_differ_from_itself() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let (record, page, plots) = (path("record.json"), path("page.html"), path("plots"));
    weft_bench(&[
        "pair",
        "--rounds=2",
        "--seconds=0.1",
        "--underlay=nooff",
        "--overlay=nodes,routed,routed-vxlan,none,kernel,kernel-tracked,weft,weft-no-shortcut,weft-direct,weft-userspace",
        "--load=tcp1,udp1,round-trip,round-trip-loaded",
        "--out",
        &record,
    ]);
    weft_bench(&["report", &record, "--html", &page, "--svg", &plots]);
    let html = fs::read_to_string(&page).unwrap();
    for text in [
        "kernel VXLAN",
        "nodes without pods",
        "routed veths",
        "routed VXLAN",
        "TCP, 1 stream",
        "UDP 64 B, 1 flow",
        "</html>",
    ] {
        assert!(html.contains(text), "{text} is missing in the page");
    }
    assert_eq!(fs::read_dir(&plots).unwrap().count(), 4);
    let output = weft_bench(&["compare", &record, &record]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains("0 better, 0 worse"), "{text}");
    assert_eq!(left_behind(), [""; 0]);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn another_build_is_the_reference_for_a_run_with_a_policy() {
    let output = weft_bench(&[
        "pair",
        "--rounds=1",
        "--seconds=0.1",
        "--underlay=veth",
        "--overlay=weft",
        "--load=tcp1",
        "--policy",
        "--beside",
        env!("CARGO_BIN_EXE_weft-bench"),
        "--beside-path=vxlan",
    ]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains("ratio to weft, other build"), "{text}");
    assert!(text.contains("one network policy"), "{text}");
    assert_eq!(left_behind(), [""; 0]);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn packet_compares_on_two_nodes_on_one_and_with_encryption() {
    let text = String::from_utf8(weft_bench(&["packet", "--seconds=0.1"]).stdout).unwrap();
    let rows = |title: &str| {
        let table = text.split("\n\n").find(|table| table.starts_with(title));
        Vec::from_iter(table.unwrap_or("").lines().skip(2))
    };
    for rows in ["Two nodes", "One node"].map(rows) {
        assert_eq!(rows.len(), 6, "{text}");
        assert_eq!(rows[0].matches("(1.00)").count(), 4, "{text}");
        assert!(rows.iter().all(|row| row.ends_with(')')), "{text}");
    }
    let not_installed = text.matches(" is not installed: ").count();
    assert_eq!(rows("Encrypted").len() + not_installed, 3, "{text}");
    assert_eq!(left_behind(), [""; 0]);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn idle_fills_most_of_the_shortcut() {
    let text = String::from_utf8(weft_bench(&["idle", "--seconds=5"]).stdout).unwrap();
    assert_eq!(text.matches("% of a core").count(), 3, "{text}");
    let admitted = text
        .split_whitespace()
        .rev()
        .find_map(|word| word.parse::<u32>().ok());
    assert!(admitted > Some(8000), "{text}");
    assert_eq!(left_behind(), [""; 0]);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn many_measures_each_phase_of_two_builds() {
    let beside = env!("CARGO_BIN_EXE_weft-bench");
    let short = ["--nodes=3", "--seconds=2", "--settle=0", "--labels=120"];
    let output = weft_bench(&[&["many", "--beside", beside], &short[..]].concat());
    let text = String::from_utf8(output.stdout).unwrap();
    for row in [
        "start: s until all pods talk",
        "start: links lost",
        "rest: wake-ups/s, each",
        "one: kB of all, above rest",
        "restart: s until all pods talk",
    ] {
        let cells = text.lines().find_map(|line| line.strip_prefix(row));
        let both = cells.unwrap_or("").split_whitespace().take(2);
        assert_eq!(both.flat_map(str::parse::<f64>).count(), 2, "{row}: {text}");
    }
    assert_eq!(left_behind(), [""; 0]);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn many_names_an_argument_that_the_router_refuses() {
    let output = Command::new(env!("CARGO_BIN_EXE_weft-bench"))
        .args(["many", "--nodes=1", "--", "--bogus"])
        .output()
        .unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(
        !output.status.success() && text.contains("'--bogus'"),
        "{text}"
    );
}
