//! Collects the parts of a report within limits of time and size, and packs them.

use std::io;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use flate2::Compression;
use flate2::write::GzEncoder;
use hostnet::errors::ResultExt as _;

use crate::cli::setup::token::hidden;
use crate::cli::terminal::escaped;
use crate::shared::clock::since_1970;

/// Most bytes of a file. The status of a node with 1,000 peers and 65,536 MAC addresses has 8 MiB.
const MAX_FILE: usize = 16 << 20;

/// Names and contents.
pub(super) type Files = Vec<(&'static str, String)>;

/// Files from one source.
pub(super) struct Part {
    /// What the report lacks if `read` fails.
    what: &'static str,
    read: Box<dyn FnOnce() -> anyhow::Result<Files> + Send>,
}

impl Part {
    pub(super) fn new(
        what: &'static str,
        read: impl FnOnce() -> anyhow::Result<Files> + Send + 'static,
    ) -> Self {
        let read = Box::new(read);
        Self { what, read }
    }

    pub(super) fn file(
        name: &'static str,
        read: impl FnOnce() -> anyhow::Result<String> + Send + 'static,
    ) -> Self {
        Self::new(name, move || Ok(vec![(name, read()?)]))
    }
}

/// The content of a report.
#[derive(Debug, Default)]
pub(super) struct Collected {
    files: Files,
    /// What is missing, each with the reason.
    pub(super) missing: Vec<String>,
}

/// Reads each part in a thread. One that hangs ends with the process.
pub(super) fn collect(parts: Vec<Part>, limit: Duration) -> Collected {
    let end = Instant::now() + limit;
    let start = |part: Part| {
        let (sender, receiver) = mpsc::channel();
        let read = move || sender.send((part.read)()).ignore("the part is too late");
        thread::Builder::new()
            .spawn(read)
            .ignore("the channel closes, so the part is reported as missing");
        (part.what, receiver)
    };
    let running: Vec<_> = parts.into_iter().map(start).collect();
    let mut collected = Collected::default();
    for (what, receiver) in running {
        match receiver.recv_timeout(end.saturating_duration_since(Instant::now())) {
            Ok(Ok(files)) => files.into_iter().for_each(|file| collected.add(file)),
            Ok(Err(error)) => collected.lack(what, &format!("{error:#}")),
            Err(mpsc::RecvTimeoutError::Timeout) => {
                collected.lack(what, &format!("not read within {limit:?}"));
            }
            Err(mpsc::RecvTimeoutError::Disconnected) => collected.lack(what, "its thread failed"),
        }
    }
    collected
}

impl Collected {
    /// A tar.gz with one folder, which also has `missing.txt`.
    pub(super) fn pack(&self, folder: &str) -> io::Result<Vec<u8>> {
        let missing = self.missing.iter().map(|gap| format!("{gap}\n"));
        let missing = ("missing.txt", missing.collect());
        let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (name, text) in self.files.iter().chain([&missing]) {
            let mut header = tar::Header::new_ustar();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(since_1970().as_secs());
            tar.append_data(&mut header, format!("{folder}/{name}"), text.as_bytes())?;
        }
        tar.into_inner()?.finish()
    }

    fn add(&mut self, (name, text): (&'static str, String)) {
        let mut text = cleaned(&text);
        if text.len() > MAX_FILE {
            let reason = format!("it has {} bytes, and the limit is {MAX_FILE}", text.len());
            self.lack(&format!("the end of {name}"), &reason);
            text.truncate(text.floor_char_boundary(MAX_FILE));
        }
        self.files.push((name, text));
    }

    fn lack(&mut self, what: &str, reason: &str) {
        self.missing.push(cleaned(&format!("{what}: {reason}")));
    }
}

/// A token that was given in the place of an address is in settings, status and log.
fn cleaned(text: &str) -> String {
    escaped(&hidden(text), false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_that_hangs_is_named() {
        let (_held, never) = mpsc::channel::<String>();
        let part = Part::file("slow.txt", move || Ok(never.recv()?));
        let collected = collect(vec![part], Duration::from_millis(1));
        assert_eq!(collected.missing, ["slow.txt: not read within 1ms"]);
    }

    #[test]
    fn parts_that_fail_or_are_too_large_are_named() {
        let parts = vec![
            Part::file("failed.txt", || anyhow::bail!("no peer weft1_abc")),
            Part::file("crashed.txt", || panic!("a bug")),
            Part::file("large.txt", || Ok("🧵".repeat(MAX_FILE / 4 + 1))),
        ];
        let collected = collect(parts, lab::probe::PATIENCE);
        let expected = [
            "failed.txt: no peer weft1_…",
            "crashed.txt: its thread failed",
            "the end of large.txt: it has 16777220 bytes, and the limit is 16777216",
        ];
        assert_eq!(collected.missing, expected);
        assert_eq!(collected.files[0].1.len(), MAX_FILE);
    }
}
