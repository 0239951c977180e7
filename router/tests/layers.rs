//! Checks that crates and modules import only what the tables in ARCHITECTURE.md say. New
//! dependencies fail here until they are justified in `docs/internals/decisions.md`. Also checks that tests
//! share the dependencies built for `cargo run`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// Has the tables of crates and modules.
const DESIGN: &str = include_str!("../../ARCHITECTURE.md");
/// Column of the crates that a crate uses.
const USES: usize = 2;
/// Dependencies that pure crates may not have.
const IO_CRATES: &[&str] = &[
    "tokio",
    "libc",
    "nix",
    "socket2",
    "netlink-sys",
    "redb",
    "axum",
    "rand",
    "tracing-subscriber",
];

/// What pure parts of `router` may not name.
const IMPURE: &[&str] = &[
    "tokio::",
    "datapath::",
    "Netlink",
    "Nft::",
    "std::fs",
    "Instant::now",
];

/// A row of a table.
struct Row {
    line: usize,
    cells: Vec<&'static str>,
}

impl Row {
    /// The names in a cell, which are in backticks.
    fn names(&self, column: usize) -> impl Iterator<Item = &'static str> {
        let names = self.cells[column].split('`').skip(1).step_by(2);
        names.map(|name| name.trim_start_matches("crates/").trim_end_matches('/'))
    }

    fn is_pure(&self) -> bool {
        self.cells.last() == Some(&"yes")
    }
}

/// The rows of the table whose first column has this title.
fn table(title: &str) -> Vec<Row> {
    let header = format!("| {title} |");
    let lines = (1..).zip(DESIGN.lines());
    let lines = lines.skip_while(|(_, line)| !line.starts_with(&header));
    let rows = lines.skip(2).take_while(|(_, line)| line.starts_with('|'));
    rows.map(|(line, row)| Row {
        line,
        cells: row.trim_matches('|').split('|').map(str::trim).collect(),
    })
    .collect()
}

/// The router's modules, from the lowest to the highest.
fn layers() -> Vec<&'static str> {
    let rows = table("module");
    rows.iter().flat_map(|row| row.names(0)).collect()
}

fn src() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

#[test]
fn all_modules_are_in_the_table() {
    let declared = include_str!("../src/lib.rs").lines();
    let declared = declared.filter_map(|line| line.split_once("mod ")?.1.strip_suffix(';'));
    assert_eq!(
        BTreeSet::from_iter(layers()),
        declared.collect(),
        "left: the table of modules in ARCHITECTURE.md, right: router/src/lib.rs"
    );
}

/// So there is no cycle.
#[test]
fn modules_import_only_those_before_them() {
    let layers = layers();
    let complaints = (1..)
        .zip(&layers)
        .flat_map(|(known, module)| imports_beyond(&src(), module, &layers[..known]));
    let complaints: Vec<_> = complaints.collect();
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
}

#[test]
fn pure_parts_have_no_runtime() {
    for row in table("module") {
        let module = row.names(0).next().expect("a row has a module");
        let parts = row.names(2).map(|part| format!("{module}/{part}"));
        for part in parts.chain((row.cells[2] == "all").then(|| module.to_owned())) {
            for (file, text) in sources(&src(), &part) {
                let found = IMPURE.iter().find(|name| text.contains(*name));
                assert_eq!(found, None, "{} is not pure", file.display());
            }
        }
    }
}

/// Inside `mesh`, links and handshakes know nothing of membership.
#[test]
fn links_and_noise_do_not_import_membership() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/mesh/src");
    for module in ["links", "noise", "stream"] {
        let complaints = imports_beyond(
            &src,
            module,
            &[module, "bucket", "rng", "slowdown", "stream", "timers"],
        );
        assert!(complaints.is_empty(), "{}", complaints.join("\n"));
    }
}

/// Outside the modules for Kubernetes, a message needs `in_pod_or` or a comment that it is safe.
#[test]
fn only_users_of_kubernetes_read_about_kubectl() {
    const OF_KUBERNETES: [&str; 4] = ["/kube", "/migration", "/cli/migrate", "/password/secret"];
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let folders = table("crate")
        .into_iter()
        .map(|row| row.cells[0].trim_matches('`'));
    let (mut guarded, mut open) = (0, Vec::new());
    for (file, text) in folders.flat_map(|folder| sources(&root, &format!("{folder}src"))) {
        let file = file
            .strip_prefix(&root)
            .expect("a source")
            .display()
            .to_string();
        if OF_KUBERNETES.iter().any(|part| file.contains(part)) || file.contains("tests") {
            continue;
        }
        let lines = Vec::from_iter(text.lines().map(str::trim));
        for (number, line) in lines.iter().enumerate() {
            if line.contains("kubectl") && !line.starts_with("//") {
                let before = lines[number.saturating_sub(3)..=number].concat();
                match before.contains("in_pod_or(") || before.contains("// Only in Kubernetes") {
                    true => guarded += 1,
                    false => open.push(format!("{file}:{}", number + 1)),
                }
            }
        }
    }
    assert!(guarded > 0 && open.is_empty(), "{open:#?}");
}

/// The Rust files of a module, with their text.
fn sources(src: &Path, module: &str) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    let mut paths = vec![src.join(module).with_extension("rs"), src.join(module)];
    while let Some(path) = paths.pop() {
        if let Ok(folder) = fs::read_dir(&path) {
            paths.extend(folder.map(|entry| entry.expect("a directory entry").path()));
        } else if let Ok(text) = fs::read_to_string(&path) {
            files.push((path, text));
        }
    }
    assert!(!files.is_empty(), "{module} does not exist");
    files
}

/// The modules that a module imports besides the allowed ones, each with the file.
fn imports_beyond(src: &Path, module: &str, allowed: &[&str]) -> Vec<String> {
    let mut complaints = Vec::new();
    for (file, text) in sources(src, module) {
        let path = file.strip_prefix(src).expect("it is in the sources");
        let depth = path.components().count() - usize::from(path.ends_with("mod.rs"));
        for other in imported(&text, depth) {
            if !allowed.contains(&other.as_str()) {
                complaints.push(format!("{} imports {other}", path.display()));
            }
        }
    }
    complaints
}

/// The top-level modules in the paths of a file that is `depth` levels below its crate's root.
fn imported(text: &str, mut depth: usize) -> BTreeSet<String> {
    let mut code = String::new();
    for line in text.lines().filter(|line| !line.trim().starts_with("//")) {
        // The modules within a file, which have its tests, come last.
        let is_module = line.split(' ').any(|word| word == "mod") && line.ends_with('{');
        depth += usize::from(is_module);
        code += &line.replace(&"super::".repeat(depth), "crate::");
    }
    let name = |path: &str| {
        let mut words = path
            .trim()
            .split(|c: char| !c.is_alphanumeric() && c != '_');
        words.next().map(str::to_owned)
    };
    let mut modules = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        modules.extend(name(path));
        let mut level = 0;
        for (at, letter) in path.char_indices() {
            level += i32::from(letter == '{') - i32::from(letter == '}');
            match (level, letter) {
                (0, _) => break,
                (1, '{' | ',') => modules.extend(name(&path[at + 1..])),
                _ => {}
            }
        }
    }
    // Macros and types at the root are no modules.
    modules.retain(|name| name.starts_with(char::is_lowercase));
    modules
}

#[test]
fn every_form_of_import_is_found() {
    let text = "use std::io;\n\
                use crate::a::{B, x};\n\
                // As crate::x does.\n\
                use crate::{\n    b::{x, y},\n    c, d::x,\n};\n\
                use super::x;\n\
                use super::super::e::X;\n\
                const NAME: &str = crate::f::NAME;\n\
                mod tests {\n\
                use super::super::x;\n\
                use super::super::super::g;\n";
    assert_eq!(Vec::from_iter(imported(text, 2)).concat(), "abcdefg");
}

#[test]
fn crates_import_what_the_table_says() {
    let found = imports();
    let complaints = violations(&found);
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
    assert_eq!(
        found.len(),
        table("crate").len(),
        "the table of crates in ARCHITECTURE.md has one that does not exist: {found:?}"
    );
}

#[test]
fn a_forbidden_edge_is_found() {
    for (from, to, complaint) in [
        ("mesh", "ipam", "mesh uses ipam, "),
        ("mesh", "ipam", "mesh does not use wire: "),
        (
            "fastpath",
            "tokio",
            "fastpath is pure and must not use tokio",
        ),
        ("hostnet", "router", "hostnet uses router, "),
        ("stranger", "wire", "stranger is missing "),
    ] {
        let found = violations(&BTreeMap::from([(from.to_owned(), vec![to.to_owned()])]));
        let is_found = found.iter().any(|line| line.starts_with(complaint));
        assert!(is_found, "{complaint:?} is not in {found:?}");
    }
}

/// Cargo builds a crate for each set of features. If tests enable more features of a dependency
/// than the router, it is built twice. In that case, select these features in `router/Cargo.toml`
/// too.
#[test]
fn tests_share_the_dependencies_of_cargo_run() {
    let first = dependencies(&["-p", "weft", "-e", "normal,build"]);
    let tests = dependencies(&["--workspace"]);
    let missing = |(name, features): &(&String, &BTreeSet<String>)| {
        !tests
            .get(*name)
            .is_some_and(|selected| features.is_subset(selected))
    };
    let again: Vec<_> = first.iter().filter(missing).collect();
    assert!(again.is_empty(), "built again for the tests: {again:#?}");
}

/// The features of each package, one set per selection.
fn dependencies(selection: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let tree = ["tree", "--prefix", "none", "--format", "{p}|{f}"];
    let text = cargo(&[&tree, selection].concat());
    let mut packages = BTreeMap::<_, BTreeSet<_>>::new();
    for line in text.lines().filter(|line| !line.is_empty()) {
        let (package, features) = line.split_once('|').expect("the format has a bar");
        let features = features.trim_end_matches(" (*)");
        packages
            .entry(package.to_owned())
            .or_default()
            .insert(features.to_owned());
    }
    packages
}

fn violations(imports: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    let rows = table("crate");
    let row = |name: &str| {
        rows.iter()
            .find(|row| row.names(0).any(|known| known == name))
    };
    let mut complaints = Vec::new();
    for (name, dependencies) in imports {
        let Some(row_of_crate) = row(name) else {
            complaints.push(format!(
                "{name} is missing in ARCHITECTURE.md, table of crates"
            ));
            continue;
        };
        let place = format!("ARCHITECTURE.md:{}", row_of_crate.line);
        let listed: BTreeSet<_> = row_of_crate.names(USES).collect();
        let dependencies = dependencies.iter().map(String::as_str);
        let used: BTreeSet<_> = dependencies
            .clone()
            .filter(|name| row(name).is_some())
            .collect();
        complaints.extend(used.difference(&listed).map(|other| {
            format!(
                "{name} uses {other}, which its row does not list: remove the dependency, or \
                 justify it in docs/internals/decisions.md and change {place}"
            )
        }));
        let unused = listed.difference(&used);
        complaints
            .extend(unused.map(|other| format!("{name} does not use {other}: change {place}")));
        if row_of_crate.is_pure() {
            let forbidden = dependencies.filter(|name| IO_CRATES.contains(name));
            complaints
                .extend(forbidden.map(|other| format!("{name} is pure and must not use {other}")));
        }
    }
    complaints
}

/// Normal and build dependencies of every member, by the name of its folder.
fn imports() -> BTreeMap<String, Vec<String>> {
    let metadata = cargo(&["metadata", "--format-version", "1", "--no-deps"]);
    let metadata: Value = serde_json::from_str(&metadata).expect("cargo prints JSON");
    let packages = metadata["packages"].as_array().expect("packages is a list");
    let imports_of = |package: &Value| -> Vec<String> {
        let dependencies = package["dependencies"]
            .as_array()
            .expect("dependencies is a list");
        let normal = dependencies
            .iter()
            .filter(|dependency| dependency["kind"] != "dev");
        normal
            .filter_map(|dependency| {
                // A member of the workspace is known by its folder.
                let folder = dependency["path"].as_str().map(Path::new);
                let folder = folder.and_then(|path| path.file_name()?.to_str());
                folder.or(dependency["name"].as_str()).map(str::to_owned)
            })
            .collect()
    };
    packages
        .iter()
        .map(|package| {
            let manifest = Path::new(package["manifest_path"].as_str().expect("it has a path"));
            let folder = manifest.parent().and_then(Path::file_name);
            let folder = folder.expect("it is in a folder").to_string_lossy();
            (folder.into_owned(), imports_of(package))
        })
        .collect()
}

/// The output of a cargo command on the locked workspace.
fn cargo(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(args)
        .args(["--locked", "--offline"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("cargo prints UTF-8")
}
