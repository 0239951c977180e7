//! The executables in the runtime's plugin directory: weft's copies, and those of other programs.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Component, Path};

use super::copy::{self, Stamp};
use super::{InstallError, error};

/// The last bytes of weft's `loopback`, in every release. The kernel ignores them, and they are gone
/// once another program writes its own plugin over the file.
const TRAILER: &[u8] = b"\nweft installs, updates and removes this file\n";

/// A copy of the plugin. It is no link, because `cp` would write through one.
#[derive(Debug, Default)]
pub(super) struct PluginCopy {
    /// Whether other programs install a plugin of this name too. Theirs is never replaced.
    is_shared: bool,
    /// The state of the plugin and its copy when they were last found equal.
    equal: Option<(Stamp, Stamp)>,
}

impl PluginCopy {
    /// A copy under a name that other programs use too.
    pub(super) const fn shared() -> Self {
        Self {
            is_shared: true,
            equal: None,
        }
    }

    /// Copies `plugin` if `installed` is missing or outdated. Returns whether it was.
    pub(super) fn update(&mut self, plugin: &Path, installed: &Path) -> Result<bool, InstallError> {
        let seen = Stamp::of_entry(installed);
        let before = Stamp::of(plugin).ok().zip(Stamp::of(installed).ok());
        if before.is_some() && before == self.equal {
            return Ok(false);
        }
        if self.is_shared && seen.is_some() && !has_trailer(installed) {
            return Ok(false);
        }
        let trailer = if self.is_shared { TRAILER } else { b"" };
        let is_equal = copy::are_equal(plugin, trailer, installed).unwrap_or(false);
        if is_equal && is_executable(installed) {
            self.equal = before;
            return Ok(false);
        }
        let mut source = File::open(plugin).map_err(error("read", plugin))?;
        copy::replace_unchanged(installed, seen, 0o755, |out| {
            io::copy(&mut source, out)?;
            out.write_all(trailer)
        })
        .map_err(error("write", installed))
    }
}

/// Whether the file is a [shared](PluginCopy::shared) copy of weft's.
pub(super) fn has_trailer(file: &Path) -> bool {
    let read = || {
        let facts = fs::symlink_metadata(file)
            .ok()
            .filter(fs::Metadata::is_file)?;
        let at = facts.len().checked_sub(TRAILER.len() as u64)?;
        let mut last = [0; TRAILER.len()];
        File::open(file).ok()?.read_exact_at(&mut last, at).ok()?;
        Some(last)
    };
    read().is_some_and(|last| last == TRAILER)
}

/// Whether the runtime finds the plugin `name` in `bin`.
pub fn is_installed(bin: &Path, name: &str) -> bool {
    is_found(bin, name, crate::shared::kubernetes::is_in_pod())
}

/// A pod sees only the directory itself, so it has to trust links that lead out of it. k3s links
/// its plugins to one executable elsewhere.
fn is_found(bin: &Path, name: &str, is_in_pod: bool) -> bool {
    let file = bin.join(name);
    let leads_out = |target: &Path| {
        target.is_absolute() || target.components().any(|part| part == Component::ParentDir)
    };
    let is_hidden = || is_in_pod && fs::read_link(&file).is_ok_and(|target| leads_out(&target));
    // Runtimes refuse a path.
    !name.contains('/') && (is_runnable(&file) || is_hidden())
}

fn is_runnable(file: &Path) -> bool {
    is_executable(file) && head(file).is_none_or(|head| is_program(&head))
}

fn is_executable(file: &Path) -> bool {
    let facts = fs::metadata(file);
    facts.is_ok_and(|facts| facts.is_file() && facts.permissions().mode() & 0o111 != 0)
}

/// The start of a file, up to the end of ELF's `e_machine`. `None` if it cannot be read.
fn head(file: &Path) -> Option<Vec<u8>> {
    let mut head = Vec::new();
    File::open(file)
        .ok()?
        .take(20)
        .read_to_end(&mut head)
        .ok()?;
    Some(head)
}

/// Whether it is a script, or an executable for this machine. One of 32 bits may be.
fn is_program(start: &[u8]) -> bool {
    let is_native = |machine| {
        head(Path::new("/proc/self/exe")).is_none_or(|own| own.get(18..) == Some(machine))
    };
    match start {
        [b'#', b'!', ..] | [0x7f, b'E', b'L', b'F', 1, ..] => true,
        [0x7f, b'E', b'L', b'F', ..] => start.get(18..).is_some_and(is_native),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_programs_for_this_machine_count() {
        let dir = tempfile::tempdir().unwrap();
        let native = fs::read("/bin/true").unwrap();
        let mut foreign = native.clone();
        foreign[18] ^= 0x89;
        for (content, expected) in [
            (&native[..], true),
            (b"#!/bin/sh\n", true),
            (&foreign, false),
            (&native[..10], false),
            (b"404: Not Found", false),
            (b"", false),
        ] {
            copy::replace(&dir.path().join("a"), 0o755, |out| out.write_all(content)).unwrap();
            assert_eq!(
                is_installed(dir.path(), "a"),
                expected,
                "{:?}",
                content.get(..20)
            );
        }
    }

    #[test]
    fn links_out_of_the_directory_count_in_a_pod() {
        let dir = tempfile::tempdir().unwrap();
        let bin = dir.path();
        fs::copy("/bin/true", bin.join("cni")).unwrap();
        fs::write(bin.join("text"), "").unwrap();
        for (name, target, on_host, in_pod) in [
            ("a", "cni", true, true),
            ("b", "gone", false, false),
            ("c", "text", false, false),
            ("d", "/nowhere/cni", false, true),
            ("e", "../nowhere/cni", false, true),
        ] {
            symlink(target, bin.join(name)).unwrap();
            let found = [false, true].map(|is_in_pod| is_found(bin, name, is_in_pod));
            assert_eq!(found, [on_host, in_pod], "{target}");
        }
        for name in ["", "gone", "/bin/true", "./cni"] {
            assert!(!is_found(bin, name, true), "{name}");
        }
    }

    #[derive(Debug, Clone)]
    enum Event {
        /// weft gets a plugin of this size.
        Update(usize),
        Restart,
        /// Another program writes this many bytes in place, like `cp`.
        Overwrite(usize),
        /// It links the name to this file.
        Link(&'static str),
        Remove,
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            (0..200usize).prop_map(Event::Update),
            Just(Event::Restart),
            (0..200usize).prop_map(Event::Overwrite),
            prop::sample::select(vec!["cni", "dangling"]).prop_map(Event::Link),
            Just(Event::Remove),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn shared_copy_is_current_or_another_programs(
            events in prop::collection::vec(event(), 1..10),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let [plugin, file, multi_call] =
                ["weft-cni", "loopback", "cni"].map(|name| dir.path().join(name));
            let mut ours = b"first".to_vec();
            fs::write(&plugin, &ours).unwrap();
            fs::write(multi_call, "theirs").unwrap();
            let (mut copy, mut is_theirs) = (PluginCopy::shared(), false);
            for event in events {
                match event {
                    Event::Update(size) => {
                        ours = vec![1; size];
                        fs::write(&plugin, &ours).unwrap();
                    }
                    Event::Restart => copy = PluginCopy::shared(),
                    Event::Overwrite(size) => {
                        fs::write(&file, vec![2; size]).unwrap();
                        is_theirs = true;
                    }
                    Event::Link(target) => {
                        let _ = fs::remove_file(&file);
                        symlink(target, &file).unwrap();
                        is_theirs = true;
                    }
                    Event::Remove => {
                        let _ = fs::remove_file(&file);
                        is_theirs = false;
                    }
                }
                let state = || (Stamp::of_entry(&file), fs::read(&file).ok());
                let before = state();
                copy.update(&plugin, &file).unwrap();
                prop_assert_eq!(has_trailer(&file), !is_theirs);
                prop_assert_eq!(&fs::read(&plugin).unwrap(), &ours);
                match is_theirs {
                    true => prop_assert_eq!(state(), before),
                    false => prop_assert_eq!(state().1, Some([&ours, TRAILER].concat())),
                }
                prop_assert!(!copy.update(&plugin, &file).unwrap());
            }
        }
    }
}
