//! Reads the files that `--policy` names.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use policy::MAX_TEXT;
use serde_json::Value;

/// The file that `-` stands for.
const STDIN: &str = "/dev/stdin";
/// Most files and folders below a directory.
const MAX_ENTRIES: usize = 10_000;

/// The files that an argument stands for. Of a directory, these are all manifests below it, except
/// in hidden folders.
pub(super) fn expand(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if path == Path::new("-") {
        return Ok(vec![STDIN.into()]);
    }
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let shown = path.display();
    let (mut files, mut folders, mut entries) = (Vec::new(), vec![path.to_owned()], 0);
    while let Some(folder) = folders.pop() {
        let unreadable = || format!("cannot read {}", folder.display());
        for entry in fs::read_dir(&folder).with_context(unreadable)? {
            let entry = entry.with_context(unreadable)?;
            entries += 1;
            ensure!(
                entries <= MAX_ENTRIES,
                "{shown} has more than {MAX_ENTRIES} files: name the manifests or their folder"
            );
            let path = entry.path();
            if !path.is_dir() {
                files.extend(is_manifest(&path).then_some(path));
            } else if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                folders.push(path);
            }
        }
    }
    ensure!(
        !files.is_empty(),
        "{shown} has no .yaml, .yml or .json file"
    );
    files.sort();
    Ok(files)
}

fn is_manifest(file: &Path) -> bool {
    let end = file.extension().unwrap_or_default();
    let mut ends = ["yaml", "yml", "json"].into_iter();
    ends.any(|known| end.eq_ignore_ascii_case(known))
}

/// The text of a file, and its manifests.
pub(super) fn read(path: &Path) -> anyhow::Result<(String, Vec<Value>)> {
    let (mut bytes, shown) = (Vec::new(), path.display());
    fs::File::open(path)
        .and_then(|file| file.take(MAX_TEXT as u64 + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {shown}"))?;
    ensure!(
        bytes.len() <= MAX_TEXT,
        "{shown} has more than {MAX_TEXT} bytes: use a smaller file"
    );
    let text = policy::text(&bytes);
    let manifests = policy::documents(&text).with_context(|| match text.contains("{{ ") {
        true => format!("{shown} is not valid YAML; if it is a template, render it first"),
        false => format!("{shown} is not valid YAML"),
    })?;
    ensure!(
        path != Path::new(STDIN) || !manifests.is_empty(),
        "standard input has no manifests: check the command before the pipe"
    );
    // Routers refuse an empty file.
    let text = if text.is_empty() {
        "#\n".to_owned()
    } else {
        text
    };
    Ok((text, manifests))
}
