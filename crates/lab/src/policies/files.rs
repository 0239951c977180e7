//! Reads the files that `--policy` names.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use policy::MAX_TEXT;
use serde_json::Value;

/// The files that an argument stands for. Of a directory, these are its manifests.
pub(super) fn expand(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if path == Path::new("-") {
        return Ok(vec!["/dev/stdin".into()]);
    }
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let shown = path.display();
    let mut files: Vec<_> = fs::read_dir(path)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .with_context(|| format!("cannot read {shown}"))?;
    files.retain(|file| {
        let end = file.extension().unwrap_or_default();
        let mut ends = ["yaml", "yml", "json"].into_iter();
        ends.any(|known| end.eq_ignore_ascii_case(known))
    });
    ensure!(
        !files.is_empty(),
        "{shown} has no .yaml, .yml or .json file"
    );
    files.sort();
    Ok(files)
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
    // Routers refuse an empty file.
    let text = if text.is_empty() {
        "#\n".to_owned()
    } else {
        text
    };
    Ok((text, manifests))
}
