//! Reads commands from the manual. `deploy.rs` includes this module too, and runs its test without a
//! cluster.

use std::fs;

pub(crate) const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Commands in `docs/install.md`: the section, and the index of its code block.
pub(crate) const HELM: (&str, usize) = ("Helm", 0);
pub(crate) const INSTALL: (&str, usize) = ("The manifest", 0);
pub(crate) const ENCRYPTION: (&str, usize) = ("Encryption", 0);
pub(crate) const DUAL_STACK: (&str, usize) = ("Dual-stack", 0);
pub(crate) const SURGE: (&str, usize) = ("Updating", 1);
pub(crate) const REMOVE: (&str, usize) = ("Uninstall", 0);
pub(crate) const CLEAN_NODE: (&str, usize) = ("Uninstall", 1);

pub(crate) fn documented(block: (&str, usize)) -> String {
    documented_in("install.md", block)
}

pub(crate) fn documented_in(page: &str, (section, block): (&str, usize)) -> String {
    let page = fs::read_to_string(format!("{REPOSITORY}/docs/{page}")).unwrap();
    let start = format!("\n## {section}\n");
    let (_, text) = page
        .split_once(&start)
        .unwrap_or_else(|| panic!("no {start}"));
    let text = text.split("\n## ").next().unwrap();
    let block = text.split("\n```").nth(2 * block + 1).unwrap();
    match block.strip_prefix("console") {
        Some(transcript) => commands(transcript),
        None => block.to_owned(),
    }
}

/// Drops prompts and output. The first line is empty, as that of a block without a language.
fn commands(transcript: &str) -> String {
    let mut script = String::new();
    for line in transcript.lines() {
        let prompt = if script.ends_with('\\') { "" } else { "$ " };
        if let Some(command) = line.strip_prefix(prompt) {
            script.push('\n');
            script.push_str(command);
        }
    }
    assert!(!script.is_empty(), "no command in {transcript}");
    script
}

#[test]
fn documented_commands_are_shell() {
    for block in [
        HELM,
        INSTALL,
        ENCRYPTION,
        DUAL_STACK,
        ("The first password of a running cluster", 0),
        SURGE,
        REMOVE,
        CLEAN_NODE,
    ] {
        // The shell parses all commands, but executes none.
        let script = format!("if false; then\n{}\nfi", documented(block));
        let output = std::process::Command::new("sh")
            .args(["-c", &script])
            .output()
            .unwrap();
        assert!(output.status.success(), "{block:?}: {output:?}");
    }
}
