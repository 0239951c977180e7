//! What the router and `weft doctor` make of the host's files and kernel.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;

use control::{Health, Status};
use hostnet::nft::Nft;
use lab::probe::eventually;
use serde_json::{Value, json};

use crate::{Place, WEFT, wrap};

fn doctor(place: &Place) -> String {
    doctor_of(place, "weft", "")
}

/// With this configuration file.
fn doctor_of(place: &Place, network: &str, settings: &str) -> String {
    let file = place.dir.path().join("doctor.toml");
    fs::write(&file, settings).unwrap();
    let mut command = Command::new(WEFT);
    command.env_clear().args(["doctor", "--network", network]);
    command.env("WEFT_CONFIG", file);
    command.env("WEFT_SOCKET", place.socket());
    command.env("WEFT_CNI_BIN_DIR", place.dir.path());
    command.env("WEFT_CNI_CONF_DIR", place.dir.path());
    let output = place.netns.run(|| command.output()).unwrap().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn chained_plugin_without_its_executable_is_a_fault() {
    let place = Place::new();
    let dir = place.dir.path();
    let file = dir.join("10-weft.conflist");
    let list = json!({ "plugins": [{ "type": "weft-cni" }, { "type": "mesh-cni", "key": 1 }] });
    fs::write(&file, list.to_string()).unwrap();
    let flags = ["bin", "conf"].map(|kind| format!("--cni-{kind}-dir={}", dir.display()));
    let _router = place.start(&flags.each_ref().map(String::as_str));
    let is_raised = || {
        let mut conditions = place.status().conditions.into_iter();
        conditions.any(|one| one.name == "cni_chain" && one.message.contains("mesh-cni"))
    };
    eventually("the plugin is named", is_raised);
    let faults = place.status().faults(router::conditions::unix_now());
    assert!(faults.iter().any(|fault| fault.health == Health::Bad));
    let said = doctor(&place);
    for line in ["BAD  the plugin mesh-cni", "note the plugin bandwidth"] {
        assert!(said.contains(line), "{said}");
    }
    assert!(!said.contains("loopback"), "{said}");

    fs::copy("/bin/true", dir.join("mesh-cni")).unwrap();
    eventually("the condition ends", || !is_raised());
    let now: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    assert_eq!(now["plugins"][0]["socket"], json!(place.socket()));
    assert_eq!(now["plugins"][1], list["plugins"][1]);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn broken_loopback_of_another_program_is_a_fault() {
    let place = Place::new();
    let dir = place.dir.path();
    let loopback = dir.join("loopback");
    std::os::unix::fs::symlink(dir.join("gone"), &loopback).unwrap();
    let flags = ["bin", "conf"].map(|kind| format!("--cni-{kind}-dir={}", dir.display()));
    let _router = place.start(&flags.each_ref().map(String::as_str));
    let is_raised = || {
        let mut conditions = place.status().conditions.into_iter();
        conditions.any(|one| one.name == "cni_install" && one.message.contains("loopback"))
    };
    eventually("the plugin is named", is_raised);
    let said = doctor(&place);
    // The level of the first line depends on whether this machine has containerd.
    for line in ["the plugin loopback is not", "BAD  cni_install"] {
        assert!(said.contains(line), "{said}");
    }
    fs::remove_file(&loopback).unwrap();
    eventually("weft's is installed", || loopback.is_file() && !is_raised());
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn doctor_tries_the_rules_and_changes_nothing() {
    let place = Place::new();
    let state = || {
        let read = || {
            let accounting = hostnet::sysctl::read("net/netfilter/nf_conntrack_acct").ok();
            (Nft::open().unwrap().generation().unwrap(), accounting)
        };
        place.netns.run(read).unwrap()
    };
    const ACCEPTS: &str = "ok   the kernel accepts weft's nftables rules";
    let before = state();
    let said = doctor(&place);
    assert!(said.contains(ACCEPTS), "{said}");
    assert_eq!(state(), before);
    for range in ["10.40.0.0/16", "fd00:77::/64", "dual"] {
        let place = Place::new();
        let _router = place.start(&["--range", range]);
        let said = doctor(&place);
        assert!(said.contains(ACCEPTS), "{range}: {said}");
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn doctor_checks_the_selected_network_while_its_router_is_down() {
    let place = Place::new();
    let default = place.start(&[]);
    let socket = place.socket();
    fs::rename(&socket, socket.with_extension("other")).unwrap();
    let own = "control_port = 7000\nvxlan_port = 7100\nsleeve_port = 7200";
    for (network, settings, ports) in [
        ("shop", "", [18_383, 18_384, 18_386]),
        ("monitoring", "", [22_163, 22_164, 22_166]),
        ("shop", own, [7200, 7100, 7102]),
    ] {
        let said = doctor_of(&place, network, settings);
        assert!(!said.contains("another program"), "{said}");
        assert!(said.contains("ok   no other network"), "{said}");
        assert!(
            said.contains(&format!("journalctl -u weft@{network}\n")),
            "{said}"
        );
        for port in ports {
            let bind = || UdpSocket::bind(("0.0.0.0", port)).unwrap();
            let _taken = place.netns.run(bind).unwrap();
            let said = doctor_of(&place, network, settings);
            assert!(
                said.contains(&format!("another program uses UDP {port}")),
                "{said}"
            );
        }
    }
    let said = doctor_of(&place, "shop", "range = '10.32.0.0/16'");
    assert!(said.contains("is part of 10.32.0.0/12 by weft"), "{said}");
    let said = doctor_of(&place, "shop", "mtu = 'large'");
    assert!(
        said.contains("BAD  invalid setting") && said.contains("mtu"),
        "{said}"
    );

    // The router's own VXLAN device stays, and is no other program.
    drop(default);
    let said = doctor(&place);
    assert!(!said.contains("another program"), "{said}");
}

/// Builds an NSS plugin that crashes when it is loaded, and writes the files of a host that uses it.
fn crashing_nss_plugin(dir: &Path) {
    let source = "__attribute__((constructor)) static void crash(void) { __builtin_trap(); }";
    fs::write(dir.join("plugin.c"), source).unwrap();
    let mut cc = Command::new("cc");
    cc.args([
        "-shared",
        "-nostdlib",
        "-o",
        "libnss_crash.so.2",
        "plugin.c",
    ]);
    assert!(cc.current_dir(dir).status().unwrap().success());
    let sources = "hosts: crash files\npasswd: crash files\ngroup: crash files\n";
    fs::write(dir.join("nsswitch.conf"), sources).unwrap();
    fs::write(dir.join("hosts"), "127.0.0.77 peer.test\n").unwrap();
}

/// Runs a command with the files of [`crashing_nss_plugin`].
fn with_nss_plugin(dir: &Path, command: &Command) -> Command {
    const SCRIPT: &str = r#"
        for file in nsswitch.conf hosts; do mount --bind "$0/$file" "/etc/$file"; done
        unset HOME
        LD_LIBRARY_PATH=$0 exec "$@""#;
    let mut outer = Command::new("unshare");
    outer.args(["--mount", "sh", "-ec", SCRIPT]).arg(dir);
    wrap(outer, command)
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn router_loads_no_nss_plugin() {
    let place = Place::new();
    let dir = place.dir.path();
    crashing_nss_plugin(dir);
    let mut getent = with_nss_plugin(dir, Command::new("getent").args(["hosts", "peer.test"]));
    let status = place.netns.run(|| getent.status()).unwrap().unwrap();
    assert!(status.signal().is_some(), "other programs crash: {status}");

    let mut launch = place.launch(&["--peer=peer.test:7"]);
    launch.command = with_nss_plugin(dir, &launch.command);
    let is_resolved = |status: &Status| json!(status).to_string().contains("127.0.0.77");
    launch.start(&place.netns, is_resolved).unwrap();
}

/// A small program stands for a static `weft`, which takes minutes to build.
#[test]
#[cfg(target_env = "gnu")]
#[ignore = "needs namespaces: .ci/run"]
fn static_executable_loads_no_nss_plugin() {
    const MAIN: &str = r#"
        use std::net::ToSocketAddrs as _;
        mod nss;
        fn main() {
            let arguments: Vec<_> = std::env::args().collect();
            if arguments[1] == "restricted" {
                nss::use_built_in_sources();
            }
            match &*arguments[2] {
                "host" => assert!(("peer.test", 7).to_socket_addrs().is_ok()),
                _ => assert!(std::env::home_dir().is_some()),
            }
        }"#;
    let place = Place::new();
    let dir = place.dir.path();
    crashing_nss_plugin(dir);
    let module = include_str!("../../../crates/hostnet/src/sys/nss.rs");
    fs::write(dir.join("nss.rs"), module).unwrap();
    fs::write(dir.join("main.rs"), MAIN).unwrap();
    let mut rustc = Command::new("rustc");
    rustc.args([
        "--edition=2024",
        "-Ctarget-feature=+crt-static",
        "--out-dir",
    ]);
    let built = rustc.arg(dir).arg(dir.join("main.rs")).output().unwrap();
    assert!(built.status.success(), "{built:?}");
    for lookup in ["host", "user"] {
        let run = |mode| {
            let mut main =
                with_nss_plugin(dir, Command::new(dir.join("main")).args([mode, lookup]));
            place.netns.run(|| main.status()).unwrap().unwrap()
        };
        assert!(run("default").signal().is_some(), "{lookup}");
        assert!(run("restricted").success(), "{lookup}");
    }
}
