//! The manual is complete, its links resolve, and it uses the field's terms.
#![expect(clippy::unwrap_used, reason = "any unexpected result fails the test")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use hostnet::kernel::Feature;
use router::rules::drop_texts;
use wire::Trouble;

/// Paraphrases that nobody searches for, each with the standard term.
const PARAPHRASES: [(&str, &str); 21] = [
    ("packet rule", "nftables rule"),
    ("tracked connection", "conntrack entry"),
    ("control group", "cgroup"),
    ("processor", "CPU"),
    ("both families", "dual-stack"),
    ("take turns", "round robin"),
    ("further network", "additional network"),
    ("super-frame", "GSO frame"),
    ("look-up", "lookup"),
    ("makes it up", "generates it"),
    (" mend", "fix"),
    ("second network", "additional network"),
    ("address plan", "IPAM state"),
    ("quarantin", "blocked"),
    ("earlier release", "by its version"),
    ("older release", "by its version"),
    ("previous release", "by its version"),
    ("earlier build", "by its version"),
    ("older build", "by its version"),
    ("earlier version", "by its version"),
    ("older version", "by its version"),
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn read(file: impl AsRef<Path>) -> String {
    fs::read_to_string(root().join(file)).unwrap()
}

/// Every page, with its lines outside of code blocks.
fn pages() -> Vec<(PathBuf, Vec<String>)> {
    let folders = ["", "docs", "docs/internals"].map(|folder| root().join(folder));
    let files = folders.iter().flat_map(|dir| fs::read_dir(dir).unwrap());
    let files = files.map(|entry| entry.unwrap().path());
    let pages = files.filter(|file| file.extension().is_some_and(|kind| kind == "md"));
    pages.map(|page| (page.clone(), prose(&page))).collect()
}

fn prose(page: &Path) -> Vec<String> {
    let mut is_code = false;
    let text = read(page);
    let lines = text.lines().filter(|line| {
        is_code ^= line.trim_start().starts_with("```");
        !is_code
    });
    lines.map(str::to_owned).collect()
}

/// The anchor that GitHub gives to a heading.
fn anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim();
    let title = title.to_lowercase().replace(' ', "-");
    Some(title.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), ""))
}

/// Whether a link on this page leads to a file, and to its heading if it names one.
fn resolves(page: &Path, target: &str) -> bool {
    let (file, wanted) = target.split_once('#').unwrap_or((target, ""));
    let file = match file {
        "" => page.to_owned(),
        _ => page.with_file_name(file),
    };
    let is_wanted = |line: &String| anchor(line).is_some_and(|found| found == wanted);
    file.exists() && (wanted.is_empty() || prose(&file).iter().any(is_wanted))
}

#[test]
fn links_resolve() {
    let (mut links, mut broken) = (0, Vec::new());
    for (page, lines) in pages() {
        let targets = lines.iter().flat_map(|line| line.split("](").skip(1));
        let targets = targets.filter_map(|rest| rest.split(')').next());
        for target in targets.filter(|target| !target.contains("://")) {
            if !resolves(&page, target) {
                broken.push(format!("{}: {target}", page.display()));
            }
            links += 1;
        }
    }
    assert!(links > 0 && broken.is_empty(), "{broken:#?}");
}

/// Messages, alerts, manifests and comments name pages too.
#[test]
fn references_from_other_files_resolve() {
    let pattern = r"docs/[a-z/-]+\.md(#[a-z0-9-]+)?";
    let mut grep = Command::new("grep");
    grep.args([
        "-rIoE",
        "--exclude-dir=target",
        "--exclude-dir=node_modules",
        pattern,
    ]);
    grep.args([
        ".ci", "benches", "cni-shim", "crates", "deploy", "fastpath", "ipam", "router",
    ]);
    let found = String::from_utf8(grep.current_dir(root()).output().unwrap().stdout).unwrap();
    let is_broken =
        |line: &&str| !resolves(&root().join("README.md"), line.split_once(':').unwrap().1);
    let broken: Vec<_> = found.lines().filter(is_broken).collect();
    assert!(!found.is_empty() && broken.is_empty(), "{broken:#?}");
}

#[test]
fn index_has_every_page() {
    let (docs, index) = (root().join("docs"), read("docs/README.md"));
    for (page, _) in pages()
        .iter()
        .filter(|(page, _)| !page.ends_with("README.md"))
    {
        if let Ok(page) = page.strip_prefix(&docs) {
            assert!(index.contains(&format!("]({}", page.display())), "{page:?}");
        }
    }
}

/// Tables are for looking up, so their rows do not count.
#[test]
fn each_task_fits_on_two_screens() {
    const MAX_LINES: usize = 80;
    let pages = pages().into_iter().map(|(page, _)| page);
    for page in pages.filter(|page| page.parent() == Some(&root().join("docs"))) {
        let text = read(&page);
        let (mut is_code, mut heading, mut lines) = (false, "", 0);
        for line in text.lines().filter(|line| !line.starts_with('|')) {
            is_code ^= line.trim_start().starts_with("```");
            if !is_code && line.starts_with('#') {
                (heading, lines) = (line, 0);
            }
            lines += 1;
            assert!(lines <= MAX_LINES, "{}: {heading}", page.display());
        }
    }
}

#[test]
fn readme_repeats_the_measured_figures() {
    let figures = |text: &str| -> BTreeSet<String> {
        let words = text.split(|c: char| !c.is_ascii_digit() && c != '.');
        let words = words.map(|word| word.trim_end_matches('.'));
        let figures = words.filter(|word| word.contains('.'));
        figures.map(str::to_owned).collect()
    };
    let readme = read("README.md");
    let (_, section) = readme.split_once("## Performance and limits").unwrap();
    let claimed = figures(section.split_once("\n- ").unwrap().0);
    let unmeasured = &claimed - &figures(&read("docs/performance.md"));
    assert!(claimed.len() > 1 && unmeasured.is_empty(), "{unmeasured:?}");
}

#[test]
fn readme_has_each_figure_in_its_cell() {
    let row = |page: &str, title: &str| -> Vec<String> {
        let (text, start) = (read(page).replace("**", ""), format!("| {title} |"));
        let line = text.lines().find_map(|line| line.strip_prefix(&start));
        let cells = line.unwrap().split([',', '|']);
        cells.map(|cell| cell.trim().to_owned()).collect()
    };
    let networks = ["weft", "Calico, VXLAN", "Calico, routed"];
    let measured = networks.map(|network| row("docs/performance.md", network));
    // Each operation has two figures there: across nodes, then on one.
    for (operation, figure) in [
        ("small packet between nodes", 0),
        ("TCP stream between nodes", 4),
        ("new connection between nodes", 6),
        ("new connection within a node", 7),
    ] {
        let expected = measured.each_ref().map(|row| row[figure].as_str());
        assert_eq!(row("README.md", operation)[..3], expected, "{operation}");
    }
}

#[test]
fn columns_have_titles() {
    for (page, lines) in pages() {
        let headers = lines.windows(2).filter(|two| two[1].starts_with("| ---"));
        for two in headers {
            assert!(!two[0].contains("| |"), "{}: {}", page.display(), two[0]);
        }
    }
}

#[test]
fn pages_and_help_use_standard_terms() {
    let manual = tempfile::tempdir().unwrap();
    let mut install = Command::new(env!("CARGO_BIN_EXE_weft"));
    let installed = install.arg("install-manual").arg(manual.path()).output();
    assert!(installed.unwrap().status.success());
    let help = fs::read_dir(manual.path().join("man/man1")).unwrap();
    let help = help.map(|entry| entry.unwrap().path());
    let pages = pages().into_iter().map(|(page, _)| page);
    // The changelog quotes the words that have changed.
    for file in pages
        .filter(|page| !page.ends_with("CHANGELOG.md"))
        .chain(help)
    {
        let text = read(&file).to_lowercase().replace("\\-", "-");
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        for (paraphrase, term) in PARAPHRASES {
            let file = file.display();
            assert!(
                !text.contains(paraphrase),
                "{file}: {paraphrase:?} is called {term:?}"
            );
        }
    }
}

#[test]
fn api_reference_has_every_route() {
    let routes = |text: &str, start: &str, end: char| -> BTreeSet<String> {
        let rests = text.split(start).skip(1);
        rests
            .filter_map(|rest| Some(rest.split_once(end)?.0.to_owned()))
            .collect()
    };
    let served = routes(&read("crates/control/src/lib.rs"), "= \"/v1/", '"');
    let page = read("docs/api.md");
    let documented = ["| `GET /v1/", "| `POST /v1/"].map(|start| routes(&page, start, '`'));
    assert!(served.contains("status"));
    assert_eq!(&documented[0] | &documented[1], served);
}

/// The tables are generated. The rest of each page is written by hand.
#[test]
fn every_condition_and_drop_reason_is_listed() {
    let mut drops: Vec<_> = drop_texts().map(|one| (one.reason, one.meaning)).collect();
    drops.sort_unstable();
    let conditions = Vec::from_iter(Trouble::ALL.iter().map(|one| (one.name(), one.meaning())));
    for (file, header, rows) in [
        ("conditions.md", "| condition |", conditions),
        ("drop-reasons.md", "| reason |", drops),
    ] {
        let text = read(format!("docs/{file}"));
        let page = with_table(&text, header, rows);
        if text != page {
            let new = std::env::temp_dir().join(format!("weft-{file}"));
            fs::write(&new, page).unwrap();
            panic!("docs/{file} is out of date: copy {} over it", new.display());
        }
    }
}

#[test]
fn every_kernel_feature_is_listed() {
    let groups = Feature::ALL.chunk_by(|one, next| one.purpose() == next.purpose());
    let names = |group: &[Feature]| Vec::from_iter(group.iter().map(|one| one.names())).join(" ");
    let rows = Vec::from_iter(groups.map(|group| (names(group), group[0].purpose())));
    let text = read("docs/kernel.md");
    let rows = rows.iter().map(|(names, purpose)| (&**names, *purpose));
    let page = with_table(&text, "| module or option |", rows);
    assert!(text == page, "docs/kernel.md should be:\n{page}");
}

/// Replaces the rows of the last table whose header begins with `header`.
fn with_table<'a>(
    page: &str,
    header: &str,
    rows: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> String {
    let (before, table) = page
        .rsplit_once(&format!("\n{header}"))
        .expect("the page has this table");
    let (head, rest) = table.split_once("\n| --- | --- |\n").expect("a header");
    let after = rest.split_once("\n\n").map_or("", |(_, after)| after);
    let rows: String = rows
        .into_iter()
        .map(|(name, meaning)| format!("| `{name}` | {} |\n", meaning.trim()))
        .collect();
    format!("{before}\n{header}{head}\n| --- | --- |\n{rows}\n{after}")
}
