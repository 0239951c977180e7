//! The file with the network configuration, which other programs write too.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::copy::{self, Stamp};
use super::merge::Conflist;
use super::{InstallError, error};

/// How long another program may take to finish the file. No pod starts meanwhile.
pub(super) const UNFINISHED: Duration = Duration::from_secs(10);
/// Largest accepted file, in bytes.
const LARGEST: u64 = 1 << 20;

/// What is remembered of the file between updates.
#[derive(Debug, Default)]
pub(super) struct ConflistFile {
    /// Its last valid content, which replaces an invalid one.
    valid: Option<Conflist>,
    invalid_since: Option<Instant>,
}

/// Where the last invalid content is kept. Runtimes ignore this extension.
pub(super) fn backup(file: &Path) -> PathBuf {
    file.with_extension("weft-invalid")
}

impl ConflistFile {
    /// Whether the file is invalid, and another program may still be writing it.
    pub(super) const fn is_unfinished(&self) -> bool {
        self.invalid_since.is_some()
    }

    /// Writes the file if `change` changes it. Returns whether it did. If another program writes it
    /// meanwhile, the next call starts from that content.
    pub(super) fn update(
        &mut self,
        file: &Path,
        change: impl FnOnce(&mut Conflist),
    ) -> Result<bool, InstallError> {
        let invalid_since = self.invalid_since.take();
        let seen = Stamp::of_entry(file);
        let found = read(file).map_err(error("read", file))?;
        let mut list = match &found {
            None => Conflist::new(),
            Some((bytes, facts)) => match parse(bytes) {
                Ok(list) => list,
                Err(reason) => {
                    let since = invalid_since.unwrap_or_else(Instant::now);
                    let age = facts.modified().ok().and_then(|at| at.elapsed().ok());
                    if since.elapsed().max(age.unwrap_or_default()) < UNFINISHED {
                        self.invalid_since = Some(since);
                        return Ok(false);
                    }
                    let backup = backup(file);
                    copy::replace(&backup, 0o600, |out| out.write_all(bytes))
                        .map_err(error("write", &backup))?;
                    let backup = backup.display();
                    tracing::warn!(reason, %backup, "replacing an invalid CNI configuration");
                    self.valid.clone().unwrap_or_else(Conflist::new)
                }
            },
        };
        change(&mut list);
        let wanted = self.valid.insert(list).as_bytes();
        if found.as_ref().is_some_and(|(bytes, _)| bytes == wanted) {
            return Ok(false);
        }
        // A new file is only for the container runtime, which runs as root.
        let mode = found.map_or(0o600, |(_, facts)| facts.permissions().mode() & 0o777);
        copy::replace_unchanged(file, seen, mode, |out| out.write_all(wanted))
            .map_err(error("write", file))
    }
}

/// Runtimes refuse UTF-16 and pasted quotes or spaces, so the file is written again without them.
fn parse(bytes: &[u8]) -> Result<Conflist, String> {
    Conflist::parse(bytes).or_else(|_| match pasted::decode(bytes) {
        (_, Some(error)) => Err(error),
        (text, None) => Conflist::parse(pasted::respaced(&text).as_bytes())
            .or_else(|_| Conflist::parse(pasted::retyped(&text).as_bytes())),
    })
}

fn read(file: &Path) -> io::Result<Option<(Vec<u8>, fs::Metadata)>> {
    let file = match File::open(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut bytes = Vec::new();
    (&file).take(LARGEST).read_to_end(&mut bytes)?;
    Ok(Some((bytes, file.metadata()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pasted_chain_is_kept() {
        let clean = r#"{"plugins": [{"type": "weft-cni"}, {"type": "tuning"}]}"#;
        for (plain, pasted) in [(" ", "\u{a0}"), ("\"", "\u{201c}"), (",", ",\u{200b}")] {
            for count in 0..9 {
                let text = format!("\u{feff}{}", clean.replacen(plain, pasted, count));
                let wide = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
                for bytes in [wide, text.into_bytes()] {
                    assert_eq!(parse(&bytes).unwrap().as_bytes(), clean.as_bytes());
                }
            }
        }
    }
}
