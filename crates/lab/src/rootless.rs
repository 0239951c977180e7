//! Runs the lab of an ordinary user in a user and a mount namespace, where this user is root and
//! has a `/run` of its own (user_namespaces(7)).
//!
//! Only the lab's processes keep these namespaces. So nothing remains when they have ended. Later
//! commands of the user find such a process and join its namespaces.

use std::env;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use hostnet::errors::ResultExt as _;
use hostnet::{netns, sysctl};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{Uid, getegid, geteuid};

use super::layout::{self, Layout};

/// Settings that forbid user namespaces, with the value that does.
const FORBIDDING: [(&str, &str); 3] = [
    ("user.max_user_namespaces", "0"),
    ("kernel.apparmor_restrict_unprivileged_userns", "1"),
    ("kernel.unprivileged_userns_clone", "0"),
];

/// Keeps other commands of this user from creating namespaces. The kernel releases the name of the
/// socket when the process ends.
#[derive(Debug)]
pub(super) struct Turn {
    _name: UnixDatagram,
}

/// Enters the namespaces of this user's lab, or new ones if there is no lab. Does nothing for root.
///
/// The caller has no other threads, because the kernel does not let them enter a user namespace.
///
/// # Errors
/// The system forbids user namespaces, or another command is just creating them.
pub(super) fn enter() -> anyhow::Result<Option<Turn>> {
    let user = geteuid();
    if user.is_root() {
        return Ok(None);
    }
    let name = SocketAddr::from_abstract_name(format!("{}-{user}", Layout::DEFAULT_NAME))?;
    // Before the search, so that no other command creates a lab in between.
    let turn = UnixDatagram::bind_addr(&name);
    if let Some(process) = find(user) {
        join(&process).context("cannot enter the namespaces of the lab")?;
        return Ok(None);
    }
    let Ok(turn) = turn else {
        bail!("another `weft lab` is just starting: try again");
    };
    create(user).map_err(|error| {
        let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
        let is_filtered = status.contains("Seccomp:\t2");
        anyhow!(
            "without root, weft lab needs user namespaces, but {}: run `{}`",
            obstacle(&error, is_filtered, |name| {
                sysctl::read(&name.replace('.', "/")).ok()
            }),
            with_sudo()
        )
    })?;
    Ok(Some(Turn { _name: turn }))
}

/// The command that runs a lab as root. The path is complete, because sudo has a PATH of its own.
pub(super) fn with_sudo() -> String {
    let weft = env::current_exe().unwrap_or_else(|_| "weft".into());
    format!("sudo {} lab", weft.display())
}

/// A process of this user's lab, as its directory in /proc. The handle never refers to a later
/// process with the same PID.
fn find(user: Uid) -> Option<File> {
    let dir = layout::dir_of(Layout::DEFAULT_NAME);
    // A lab of root belongs to root.
    let in_lab = |process: &File| {
        let seen = format!("{}/root{}", path(process).display(), dir.display());
        fs::metadata(seen).is_ok_and(|dir| dir.uid() == user.as_raw())
    };
    fs::read_dir("/proc")
        .ok()?
        .flatten()
        .filter(|entry| entry.file_name().as_encoded_bytes()[0].is_ascii_digit())
        .filter_map(|entry| File::open(entry.path()).ok())
        .find(in_lab)
}

fn join(process: &File) -> io::Result<()> {
    let here = env::current_dir();
    let user = File::open(path(process).join("ns/user"))?;
    let mounts = File::open(path(process).join("ns/mnt"))?;
    setns(user, CloneFlags::CLONE_NEWUSER)?;
    setns(mounts, CloneFlags::CLONE_NEWNS)?;
    // The working directory is now the root directory.
    here.and_then(env::set_current_dir)
        .ignore("a deleted directory cannot be restored");
    Ok(())
}

fn create(user: Uid) -> io::Result<()> {
    let group = getegid();
    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?;
    // The kernel requires this before an ordinary user may map a group.
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("0 {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("0 {group} 1"))?;
    replace_run()
}

/// Mounts an empty /run. Shows the directories of the old one in it, because programs and the
/// user's files may be there. The caller has a mount namespace of its own.
///
/// # Errors
/// /run cannot be read or replaced.
pub fn replace_run() -> io::Result<()> {
    let run = Path::new("/run");
    let old = File::open(run)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), run, Some("tmpfs"), flags, Some("mode=755"))?;
    let hidden = [
        PathBuf::from(netns::DIR),
        layout::dir_of(Layout::DEFAULT_NAME),
    ];
    for entry in fs::read_dir(path(&old))?.flatten() {
        let new = run.join(entry.file_name());
        if hidden.contains(&new) {
            continue;
        }
        // Entries may disappear meanwhile.
        if let Ok(target) = fs::read_link(entry.path()) {
            symlink(target, new).ignore("the lab does not need the entry");
        } else if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            fs::create_dir(&new)?;
            let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
            mount(Some(&entry.path()), &new, None::<&str>, flags, None::<&str>)
                .ignore("the lab does not need the entry");
        }
    }
    Ok(())
}

/// The path of an open file, even if something is mounted over it.
fn path(file: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Why there are no user namespaces. `setting` reads a kernel setting.
fn obstacle(
    error: &io::Error,
    is_filtered: bool,
    setting: impl Fn(&str) -> Option<String>,
) -> String {
    let forbids = |(name, value): &(&str, &str)| setting(name).as_deref() == Some(value);
    match FORBIDDING.iter().find(|one| forbids(one)) {
        Some((name, value)) => format!("this system forbids them with {name}={value}"),
        None if is_filtered => "a seccomp filter forbids them, as in most containers".to_owned(),
        None => format!("this system forbids them ({error})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidding_setting_is_named() {
        let error = io::Error::from_raw_os_error(nix::libc::EPERM);
        let ubuntu = |name: &str| {
            let value = match name {
                "kernel.apparmor_restrict_unprivileged_userns" => "1",
                "user.max_user_namespaces" => "96357",
                _ => return None,
            };
            Some(value.to_owned())
        };
        let text = obstacle(&error, true, ubuntu);
        assert!(
            text.ends_with("kernel.apparmor_restrict_unprivileged_userns=1"),
            "{text}"
        );
        let text = obstacle(&error, false, |_| None);
        assert!(text.contains("Operation not permitted"), "{text}");
    }
}
