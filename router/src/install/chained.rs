//! Plugins by others that are chained after `weft-cni`, and the CNI versions that all of them
//! support.
//!
//! A runtime uses the newest version in the configuration. From 1.1.0 on, it sends `STATUS` to
//! every plugin. A plugin that does not support this verb fails, and the node stays NotReady.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use cni_shim::{BANDWIDTH, PORT_MAPPINGS, PORTMAP};

use super::copy::Stamp;

/// Plugins that are chained if installed, each with its capability.
pub(super) const CHAINED: [(&str, &str); 2] = [(PORTMAP, PORT_MAPPINGS), (BANDWIDTH, BANDWIDTH)];
/// Versions that the configuration can offer, oldest first. The first one is only for plugins that
/// support no other.
const OFFERED: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// Assumed version of plugins that do not answer. All plugins of the last years support it.
const ASSUMED: &str = "1.0.0";
/// Time until a plugin that has not answered is asked again.
const RETRY: Duration = Duration::from_secs(30);

/// The versions that the chained plugins have reported, until they are replaced.
#[derive(Debug, Default)]
pub(super) struct SupportedVersions(BTreeMap<String, Answer>);

#[derive(Debug)]
struct Answer {
    program: Option<Stamp>,
    asked: Instant,
    versions: Option<Vec<String>>,
}

impl SupportedVersions {
    /// The versions that all these plugins support, oldest first.
    pub(super) fn by_all(&mut self, bin: &Path, names: &[String]) -> &'static [&'static str] {
        self.0.retain(|name, _| names.contains(name));
        let newest = names.iter().map(|name| match self.by(bin, name) {
            Some(versions) => newest(versions).unwrap_or(OFFERED[0]),
            None => ASSUMED,
        });
        let newest = newest.min().unwrap_or(OFFERED[OFFERED.len() - 1]);
        let count = OFFERED.iter().filter(|version| **version <= newest).count();
        &OFFERED[usize::from(count > 1)..count]
    }

    /// Whether the plugin has reported versions without this one.
    pub(super) fn lacks(&self, name: &str, version: &str) -> bool {
        let versions = self.0.get(name).and_then(|answer| answer.versions.as_ref());
        versions.is_some_and(|versions| versions.iter().all(|other| other != version))
    }

    fn by(&mut self, bin: &Path, name: &str) -> Option<&[String]> {
        let file = bin.join(name);
        let program = Stamp::of(&file).ok();
        let is_current = |answer: &Answer| {
            answer.program == program
                && (answer.versions.is_some() || answer.asked.elapsed() < RETRY)
        };
        if !self.0.get(name).is_some_and(is_current) {
            let answer = Answer {
                program,
                versions: cni_shim::versions_of(&file),
                asked: Instant::now(),
            };
            self.0.insert(name.to_owned(), answer);
        }
        self.0.get(name)?.versions.as_deref()
    }
}

/// The newest of these versions that the configuration can offer.
pub fn newest<T: AsRef<str>>(versions: &[T]) -> Option<&'static str> {
    let mut offered = OFFERED.into_iter().rev();
    offered.find(|offered| versions.iter().any(|version| version.as_ref() == *offered))
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// Creates a plugin that supports these versions.
    pub(in crate::install) fn plugin(bin: &Path, name: &str, versions: &str) {
        let program = bin.join(name);
        let text = format!("#!/bin/sh\necho '{{\"supportedVersions\":[{versions}]}}'\n");
        // If this process wrote it, another test's child could hold it open, and it would not run.
        let mut write = std::process::Command::new("sh");
        write.args(["-c", r#"printf %s "$0" >"$1""#, &text]);
        assert!(write.arg(&program).status().unwrap().success());
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn names() -> [String; 2] {
        CHAINED.map(|(name, _)| name.to_owned())
    }

    #[test]
    fn newest_common_version_is_offered() {
        let dir = tempfile::tempdir().unwrap();
        let (bin, names) = (dir.path(), names());
        let mut spoken = SupportedVersions::default();
        assert_eq!(spoken.by_all(bin, &[]), &OFFERED[1..], "only weft-cni");
        plugin(bin, "portmap", r#""0.4.0","1.0.0","1.1.0""#);
        assert_eq!(spoken.by_all(bin, &names[..1]), &OFFERED[1..]);
        plugin(bin, "bandwidth", r#""0.4.0","1.0.0""#);
        assert_eq!(spoken.by_all(bin, &names), ["0.4.0", "1.0.0"]);
        plugin(bin, "bandwidth", r#""0.3.0","0.3.1","0.4.0""#);
        assert_eq!(spoken.by_all(bin, &names), ["0.4.0"], "it was replaced");
        plugin(bin, "bandwidth", r#""0.3.1""#);
        assert_eq!(spoken.by_all(bin, &names), ["0.3.1"]);
        assert!(spoken.lacks("portmap", "0.3.1") && !spoken.lacks("bandwidth", "0.3.1"));
    }

    /// Like a program without its libc.
    #[test]
    fn plugin_that_cannot_run_gets_1_0_0() {
        let dir = tempfile::tempdir().unwrap();
        plugin(dir.path(), "portmap", r#""1.1.0""#);
        fs::write(dir.path().join("bandwidth"), "#!/nowhere/ld.so\n").unwrap();
        let offered = SupportedVersions::default().by_all(dir.path(), &names());
        assert_eq!(offered, ["0.4.0", "1.0.0"]);
    }
}
