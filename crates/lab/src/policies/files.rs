//! Reads the files that `--policy` names.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use control::policy_files::{self, Role};
use policy::MAX_TEXT;
use serde_json::Value;

/// The file that `-` stands for.
const STDIN: &str = "/dev/stdin";

/// The files that an argument stands for. Of a directory, these are the manifests that a router would
/// read.
pub(super) fn expand(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if path == Path::new("-") {
        return Ok(vec![STDIN.into()]);
    }
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let files = policy_files::list(path)?.into_iter();
    let files = files.filter_map(|(file, (role, _))| (role == Role::Manifests).then_some(file));
    let files = Vec::from_iter(files);
    ensure!(
        !files.is_empty(),
        "{} has no .yaml, .yml or .json file",
        path.display()
    );
    Ok(files)
}

/// The name of a file's copy, without an extension. It has the folders below the argument, so that
/// users find the original of a copy that a router names.
pub(super) fn name_of_copy(argument: &Path, file: &Path) -> String {
    let below = file.strip_prefix(argument).ok();
    let below = below.filter(|below| below.file_name().is_some());
    let name = below.or_else(|| file.file_name().map(Path::new));
    let stem = name.unwrap_or(file).with_extension("");
    match policy::nearest_namespace(&stem.to_string_lossy().replace('/', "-")) {
        name if name.is_empty() => "input".to_owned(),
        name => name,
    }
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
    let pipe = match path == Path::new(STDIN) {
        true => Some("standard input".to_owned()),
        false => (!path.is_file()).then(|| shown.to_string()),
    };
    if let Some(pipe) = pipe.filter(|_| manifests.is_empty()) {
        bail!("{pipe} has no manifests: check the command before the pipe");
    }
    // Routers refuse an empty file.
    let text = if text.is_empty() {
        "#\n".to_owned()
    } else {
        text
    };
    Ok((text, manifests))
}
