//! The lab of ordinary users.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::{Child, Command, Output, Stdio};

use lab::probe::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use super::{SMALL, Turn, start_until, text, weft as weft_as_root};

/// Runs a command as another user.
const AS_USER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/as-user");

/// A user with nothing but an ID: no name, no home directory, no subordinate IDs.
struct User {
    id: u32,
    /// Others may not be able to enter the directory of the build.
    bin: TempDir,
}

impl User {
    fn new(number: u32) -> Self {
        let bin = tempfile::tempdir().unwrap();
        fs::set_permissions(bin.path(), Permissions::from_mode(0o755)).unwrap();
        fs::copy(env!("CARGO_BIN_EXE_weft"), bin.path().join("weft")).unwrap();
        Self {
            // Tests in other checkouts have other IDs.
            id: 1_000_000 + 10 * std::process::id() + number,
            bin,
        }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(AS_USER);
        command
            .arg(self.id.to_string())
            .arg(self.bin.path().join("weft"))
            .args(arguments)
            .current_dir(self.bin.path())
            .env_clear()
            .env("PATH", "/usr/bin:/bin:/usr/sbin:/sbin")
            .stdin(Stdio::null());
        command
    }

    fn weft(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    /// Runs a command that has to succeed, and returns its output.
    fn output(&self, arguments: &[&str]) -> String {
        let output = self.weft(arguments);
        let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
        assert!(output.status.success(), "{arguments:?}: {stderr}\n{stdout}");
        stdout
    }

    fn processes(&self) -> Vec<i32> {
        fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .filter(|entry| {
                entry
                    .metadata()
                    .is_ok_and(|process| process.uid() == self.id)
            })
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            // Zombies have no executable. They wait for the machine's first process.
            .filter(|pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok())
            .collect()
    }

    /// Without processes, there are no namespaces either.
    fn assert_nothing_left(&self) {
        eventually("the user's processes end", || self.processes().is_empty());
        for dir in ["/run", "/tmp", "/var/tmp", "/dev/shm"] {
            for entry in fs::read_dir(dir).unwrap().flatten() {
                let is_left = entry.metadata().is_ok_and(|file| file.uid() == self.id);
                assert!(!is_left, "{}", entry.path().display());
            }
        }
    }
}

fn send(signal: Signal, pids: &[i32]) {
    for pid in pids {
        kill(Pid::from_raw(*pid), signal).unwrap();
    }
}

#[test]
#[ignore = "needs root: .ci/run"]
fn ordinary_users_have_labs_at_the_same_time() {
    let turn = Turn::take();
    let users = [User::new(1), User::new(2)];
    let labs: Vec<Child> = users
        .iter()
        .map(|user| {
            let mut lab = user.command(&SMALL);
            lab.stdout(Stdio::piped()).stderr(Stdio::piped());
            lab.spawn().unwrap()
        })
        .collect();
    for (user, lab) in users.iter().zip(labs) {
        let output = lab.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        user.assert_nothing_left();
    }
    turn.assert_nothing_left();
}

#[test]
#[ignore = "needs root: .ci/run"]
fn ordinary_user_keeps_a_lab_until_down() {
    let turn = Turn::take();
    let user = User::new(1);
    let missing = user.weft(&["lab", "status"]);
    assert!(text(&missing.stderr).contains("there is no lab"));

    user.output(&["lab", "up", "--nodes", "2", "--pods", "1"]);
    assert!(user.output(&["lab", "status"]).contains("node2 up"));
    assert!(
        user.output(&["lab", "show", "--no-throughput"])
            .contains("OK: 2 of 2 pairs")
    );
    let status = user.output(&["lab", "exec", "node2", "--", "sh", "-c", "weft status"]);
    assert!(status.contains("node2 at 10.99.0.2"), "{status}");
    let inside = user.output(&["lab", "exec", "node1-pod1", "--", "sh", "-c", "id -u; pwd"]);
    assert_eq!(inside, format!("0\n{}\n", user.bin.path().display()));

    let second = user.weft(&SMALL);
    let said = text(&second.stderr);
    assert!(said.contains("there is already a lab"), "{said}");
    let of_root = weft_as_root(&["lab", "status"]);
    assert!(text(&of_root.stderr).contains("there is no lab"));

    user.output(&["lab", "down"]);
    user.assert_nothing_left();
    turn.assert_nothing_left();
}

#[test]
#[ignore = "needs root: .ci/full"]
fn nothing_is_left_of_an_ordinary_users_lab_after_signals() {
    let turn = Turn::take();
    let user = User::new(1);
    for signal in [
        Signal::SIGINT,
        Signal::SIGTERM,
        Signal::SIGHUP,
        Signal::SIGKILL,
    ] {
        let (mut lab, _stderr) = start_until("attaching", user.command(&SMALL));
        let pid = lab.id().try_into().unwrap();
        send(signal, &[pid]);
        let status = lab.wait().unwrap();
        assert_eq!(status.code(), (signal != Signal::SIGKILL).then_some(130));
        user.assert_nothing_left();
    }

    user.output(&["lab", "up", "--nodes", "2", "--pods", "1"]);
    send(Signal::SIGKILL, &user.processes());
    user.assert_nothing_left();
    user.output(&["lab", "down"]);
    turn.assert_nothing_left();
}

#[test]
#[ignore = "needs root: .ci/run"]
fn ordinary_user_is_told_what_forbids_a_lab() {
    let _turn = Turn::take();
    let user = User::new(1);
    let mut closed = user.command(&["lab"]);
    closed.env("TUN_MODE", "600");
    let weft = user.bin.path().join("weft");
    // The limit applies to the new namespace only.
    let limit = "echo 0 > /proc/sys/user/max_user_namespaces && exec \"$0\" lab";
    let mut limited = Command::new("unshare");
    limited
        .args(["--user", "--keep-caps", "sh", "-c", limit])
        .arg(&weft);
    for (mut lab, obstacle) in [
        (closed, "/dev/net/tun is closed"),
        (limited, "user.max_user_namespaces=0"),
    ] {
        let said = text(&lab.output().unwrap().stderr);
        let sudo = format!("`sudo {} lab`", weft.display());
        assert!(said.contains(obstacle) && said.contains(&sudo), "{said}");
    }
}
