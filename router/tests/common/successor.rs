//! A router that replaces a node's own, as in an update with surge.

#![allow(clippy::unwrap_used, reason = "a failed setup fails the test")]

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use lab::world::{Node, World};

/// `weft run --replace` with the other arguments of a node's router. It logs to the same file.
pub(crate) struct Successor(pub(crate) Child);

impl Successor {
    /// The first of the `further` flags replaces that of the node.
    pub(crate) fn start(world: &World, node: usize, further: &[&str]) -> Self {
        let mut command = Self::command(world, node, further);
        Self::spawn(&world.nodes[node], &mut command)
    }

    pub(crate) fn command(world: &World, node: usize, further: &[&str]) -> Command {
        let node = &world.nodes[node];
        let line = fs::read(format!("/proc/{}/cmdline", node.router_pid().unwrap())).unwrap();
        let line = line.split(|byte| *byte == 0).skip(1).map(OsStr::from_bytes);
        let mut command = Command::new(env!("CARGO_BIN_EXE_weft"));
        let mut line = line.filter(|word| !word.is_empty() && *word != "--exit-with-stdin");
        while let Some(word) = line.next() {
            match further.first().is_some_and(|flag| word == *flag) {
                true => drop(line.next()),
                false => drop(command.arg(word)),
            }
        }
        let log = File::options().append(true).open(&node.layout.log).unwrap();
        command.arg("--replace").args(further).stderr(log);
        command
    }

    pub(crate) fn spawn(node: &Node, command: &mut Command) -> Self {
        Self(node.netns.run(|| command.spawn()).unwrap().unwrap())
    }

    /// Waits for the end of its trial.
    pub(crate) fn passes(&mut self, node: &Node) -> bool {
        let end = Instant::now() + Duration::from_secs(120);
        let log = || fs::read_to_string(&node.layout.log).unwrap();
        while !log().contains("trial over") {
            if let Some(status) = self.0.try_wait().unwrap() {
                assert!(!status.success(), "{}", log());
                return false;
            }
            assert!(Instant::now() < end, "{}", log());
            std::thread::sleep(Duration::from_millis(100));
        }
        true
    }
}

impl Drop for Successor {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.0.kill();
        self.0.wait().unwrap();
    }
}
