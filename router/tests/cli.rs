//! The command line: exit statuses, output streams, and the precedence of settings.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::ffi::OsStr;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Output};

fn weft(line: &[&str], env: &[(&str, &str)]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_weft"))
        .args(line)
        .env_clear()
        .env("WEFT_ALLOW_ANYONE", "true")
        .envs(env.iter().copied())
        .output()
        .unwrap()
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// A plugin's answer to VERSION.
fn versions(plugin: &mut Command) -> String {
    plugin.env_clear().env("CNI_COMMAND", "VERSION");
    stdout(&plugin.output().unwrap())
}

/// A configuration file that is deleted when dropped.
fn file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    file
}

#[test]
fn flag_beats_environment_beats_file_beats_default() {
    let file = file("name = \"file\"\nvni = 1\nmtu = 1400\ntap = \"tap-file\"\n");
    let config = file.path().to_str().unwrap();
    let env = [
        ("WEFT_NAME", "env"),
        ("WEFT_VNI", "2"),
        ("WEFT_CONFIG", config),
        ("WEFT_TAP", ""),
    ];
    let output = weft(&["run", "--check", "--name", "flag"], &env);
    assert!(output.status.success(), "{}", stderr(&output));
    let settings = stdout(&output);
    for line in [
        "name = \"flag\"",
        "vni = 2",
        "mtu = 1400",
        "tap = \"tap-file\"",
        "bridge = \"weft\"",
    ] {
        assert!(
            settings.lines().any(|l| l == line),
            "no {line} in\n{settings}"
        );
    }
}

#[test]
fn printed_configuration_round_trips() {
    let line = [
        "run",
        "--check",
        "--name=a",
        "--peer=b,[::1]:7",
        "--ipam-init=seed=a,b",
    ];
    let first = stdout(&weft(&line, &[("WEFT_CONFIG", "/dev/null")]));
    let file = file(&first);
    let again = weft(
        &["run", "--check", "--config", file.path().to_str().unwrap()],
        &[],
    );
    assert_eq!(stdout(&again), first);
}

#[test]
fn invalid_settings_exit_with_64_and_list_all_errors() {
    let env = [("WEFT_CONFIG", "/dev/null"), ("WEFT_RANGE", "10.32.0.0/33")];
    let output = weft(&["run", "--check", "--name=a", "--mtu=1", "--vni=x"], &env);
    assert_eq!(output.status.code(), Some(64));
    assert_eq!(stdout(&output), "");
    let said = stderr(&output);
    for word in [
        "3 invalid settings",
        "--mtu or WEFT_MTU",
        "--range or WEFT_RANGE",
        "vni",
    ] {
        assert!(said.contains(word), "no {word} in\n{said}");
    }
    for line in [&["run", "--nonsense"][..], &["nonsense"], &[]] {
        assert_eq!(weft(line, &[]).status.code(), Some(64), "{line:?}");
    }
    let missing = weft(&["run", "--check", "--config", "/nonexistent.toml"], &[]);
    assert_eq!(missing.status.code(), Some(64));
    assert!(stderr(&missing).contains("/nonexistent.toml"));
}

#[test]
fn password_in_place_of_its_file_is_not_quoted() {
    let said = stderr(&weft(
        &["run", "--check"],
        &[("WEFT_PASSWORD_FILE", "hunter2")],
    ));
    assert!(
        said.contains("absolute") && !said.contains("hunter2"),
        "{said}"
    );
}

#[test]
fn syntax_error_quotes_only_settings() {
    for (text, is_quoted) in [
        ("vni = 2\nname = hunter2\n", true),
        ("vni = 2\npassword = hunter2\n", false),
        ("vni = 2\npassword = \"hunter2\n", false),
        ("\nhunter2", false),
    ] {
        let file = file(text);
        let config = [("WEFT_CONFIG", file.path().to_str().unwrap())];
        let said = stderr(&weft(&["run", "--check"], &config));
        assert!(said.contains("line 2"), "{said}");
        assert_eq!(said.contains("hunter2"), is_quoted, "{said}");
    }
}

#[test]
fn variable_that_is_not_utf_8_is_named() {
    let output = Command::new(env!("CARGO_BIN_EXE_weft"))
        .args(["run", "--check"])
        .env_clear()
        .env("WEFT_RANGE", OsStr::from_bytes(b"\xff"))
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(64));
    let said = stderr(&output);
    assert!(said.contains("WEFT_RANGE is not UTF-8"), "{said}");
}

#[test]
fn help_and_version_are_not_errors() {
    for line in [
        &["--help"][..],
        &["run", "--help"],
        &["status", "--help"],
        &["--version"],
    ] {
        let output = weft(line, &[]);
        assert!(
            output.status.success() && !output.stdout.is_empty(),
            "{line:?}"
        );
    }
    let help = stdout(&weft(&["run", "--help"], &[]));
    assert!(
        help.contains("WEFT_VXLAN_PORT") && !help.contains("exit-with-stdin"),
        "{help}"
    );
}

#[test]
fn version_is_also_a_command() {
    let expected = format!("weft {}\n", env!("CARGO_PKG_VERSION"));
    for word in ["version", "--version"] {
        assert_eq!(stdout(&weft(&[word], &[])), expected);
    }
}

#[test]
fn shells_get_completions() {
    for shell in ["bash", "fish", "zsh"] {
        let output = weft(&["completion", shell], &[]);
        assert!(output.status.success(), "{}", stderr(&output));
        assert!(stdout(&output).contains("password-file"), "{shell}");
    }
    let script = r#"source <("$0" completion bash); COMP_WORDS=(weft stat); COMP_CWORD=1
        _weft weft stat weft; echo "${COMPREPLY[@]}""#;
    let mut bash = Command::new("bash");
    let output = bash
        .args(["-c", script, env!("CARGO_BIN_EXE_weft")])
        .output();
    assert_eq!(stdout(&output.unwrap()), "status\n");
    assert_eq!(weft(&["completion", "dos"], &[]).status.code(), Some(64));
}

#[test]
fn invalid_time_is_explained() {
    let output = weft(&["status", "--wait=banana"], &[]);
    let said = stderr(&output);
    assert!(
        said.contains("'banana' for '--wait") && said.contains("such as 60s"),
        "{said}"
    );
}

#[test]
fn status_without_a_router_fails() {
    let output = weft(&["status", "--socket", "/nonexistent/weft.sock"], &[]);
    assert_eq!(output.status.code(), Some(1));
    let said = stderr(&output);
    assert!(
        said.contains("/nonexistent/weft.sock") && said.contains("weft run"),
        "{said}"
    );
}

#[test]
fn named_weft_cni_it_is_the_plugin() {
    use std::os::unix::process::CommandExt as _;
    let answer = versions(Command::new(env!("CARGO_BIN_EXE_weft")).arg0("/opt/cni/bin/weft-cni"));
    assert!(answer.contains("supportedVersions"), "{answer}");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn plugin_is_installed_and_removed_by_command() {
    let dir = tempfile::tempdir().unwrap();
    let dirs = [
        "--bin-dir",
        dir.path().to_str().unwrap(),
        "--conf-dir",
        dir.path().to_str().unwrap(),
    ];
    let run = |verb: &str| weft(&[&[verb], &dirs[..]].concat(), &[]);
    for said in ["installed weft-cni in ", "already installed"] {
        let output = run("install-cni");
        assert!(output.status.success(), "{}", stderr(&output));
        assert!(stdout(&output).starts_with(said), "{output:?}");
    }
    // The installed files work as plugins. Only `loopback` supports the first versions.
    for (name, oldest) in [("weft-cni", r#"["0.3.1""#), ("loopback", r#"["0.1.0""#)] {
        let answer = versions(&mut Command::new(dir.path().join(name)));
        assert!(answer.contains(oldest), "{name}: {answer}");
    }
    assert!(dir.path().join("10-weft.conflist").is_file());
    // It also removes what it finds in the network namespace.
    let mut uninstall = Command::new("unshare");
    uninstall.args(["--net", env!("CARGO_BIN_EXE_weft"), "uninstall-cni"]);
    assert!(uninstall.args(dirs).status().unwrap().success());
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    let missing = weft(&["install-cni", "--bin-dir", "/nowhere"], &[]);
    assert_eq!(missing.status.code(), Some(1));
    assert!(stderr(&missing).contains("/nowhere: create this directory"));
}

/// The router compares the installed plugin every few seconds, for months. The plugin here is this
/// test's executable.
#[test]
fn comparing_the_plugin_needs_no_memory() {
    let dir = tempfile::tempdir().unwrap();
    let dirs = router::install::CniDirs {
        bin: dir.path().to_owned(),
        conf: dir.path().to_owned(),
    };
    let socket = std::path::Path::new(control::DEFAULT_SOCKET);
    let mut installer = router::install::Installer::new(dirs, socket);
    let plugin = dir.path().join("weft-cni");
    let allocated = allocation_counter::measure(|| {
        for round in 0..300 {
            let harm = match round % 100 {
                // Installed, compared, or restored.
                50 => Some(std::fs::write(&plugin, "other")),
                75 => Some(std::fs::remove_file(&plugin)),
                _ => None,
            };
            let changed = installer.install().unwrap();
            assert_eq!(changed, harm.is_some() || round == 0, "round {round}");
        }
    });
    let size = std::fs::metadata(&plugin).unwrap().len();
    let peak = allocated.bytes_max;
    assert!(peak < size / 4, "{peak} bytes for a plugin of {size}");
}

/// The plugins of Debian 12 support 1.0.0. If the runtime were offered 1.1.0, it would send them
/// STATUS, and they would fail.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn configuration_offers_common_cni_versions() {
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().to_str().unwrap();
    let mut spoken = vec!["0.4.0", "1.0.0", "1.1.0"];
    for name in ["portmap", "bandwidth"] {
        let plugin = lab::plugin::reference(name).unwrap();
        let answer = versions(&mut Command::new(&plugin));
        spoken.retain(|version| answer.contains(&format!("{version:?}")));
        std::os::unix::fs::symlink(plugin, dir.path().join(name)).unwrap();
    }
    let dirs = ["--bin-dir", place, "--conf-dir", place];
    let output = weft(&[&["install-cni"], &dirs[..]].concat(), &[]);
    assert!(output.status.success(), "{}", stderr(&output));
    let file = dir.path().join("10-weft.conflist");
    let text = std::fs::read_to_string(&file).unwrap();
    let list: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(list["cniVersions"], serde_json::json!(spoken));
    assert_eq!(list["cniVersion"], "1.0.0");

    let examined = || stdout(&weft(&[&["doctor"], &dirs[..]].concat(), &[]));
    let said = examined();
    assert!(said.contains("and its plugins support it"), "{said}");
    let newer = text.replace(r#""cniVersion":"1.0.0""#, r#""cniVersion":"1.1.0""#);
    std::fs::write(&file, newer).unwrap();
    let said = examined();
    let blames = said.contains("offers CNI 1.1.0, and portmap supports only");
    assert_eq!(blames, !spoken.contains(&"1.1.0"), "{said}");
}

/// Like `weft doctor | head -1`, but the reader ends before the first line.
#[test]
fn verb_ends_quietly_without_a_reader() {
    use std::os::unix::process::ExitStatusExt as _;
    let run = |line: &[&str]| {
        let (reader, mut writer) = std::io::pipe().unwrap();
        drop(reader);
        // The child of another test has a copy until it executes its program.
        lab::probe::eventually("no reader is left", || writer.write(b"?").is_err());
        let mut command = Command::new(env!("CARGO_BIN_EXE_weft"));
        command.args(line).env_clear().stdout(writer);
        let child = command.stderr(std::process::Stdio::piped()).spawn();
        child.unwrap().wait_with_output().unwrap()
    };
    let output = run(&["doctor"]);
    assert_eq!(stderr(&output), "");
    assert_eq!(output.status.signal(), Some(13), "SIGPIPE, as for `ls`");
    let output = run(&[
        "run",
        "--check",
        "--config=/dev/null",
        "--name=a",
        "--allow-anyone",
    ]);
    assert_eq!(
        (stderr(&output).as_str(), output.status.code()),
        ("", Some(0))
    );
}

#[test]
fn full_disk_is_reported_in_one_line() {
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full");
    let full = full.unwrap();
    let mut doctor = Command::new(env!("CARGO_BIN_EXE_weft"));
    let output = doctor.arg("doctor").env_clear().stdout(full).output();
    let output = output.unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("cannot write the output: No space left"));
}

#[test]
fn new_host_needs_a_password_or_the_wish_to_be_open() {
    let (state, password) = (
        tempfile::tempdir().unwrap(),
        file("a password that is long enough"),
    );
    let run = |more: &[&str]| {
        let env = [
            ("WEFT_ALLOW_ANYONE", ""),
            ("WEFT_STATE_DIR", state.path().to_str().unwrap()),
        ];
        weft(
            &[&["run", "--config=/dev/null", "--name=a"], more].concat(),
            &env,
        )
    };
    for refused in [run(&[]), run(&["--check"])] {
        assert_eq!(refused.status.code(), Some(64));
        assert!(stderr(&refused).contains("weft init"), "{refused:?}");
    }
    let password = format!("--password-file={}", password.path().display());
    for flag in ["--allow-anyone", "--kubernetes", &password] {
        assert!(run(&["--check", flag]).status.success(), "{flag}");
    }
    std::fs::write(state.path().join("identity.key"), "").unwrap();
    assert!(run(&["--check"]).status.success());
}

#[test]
fn missing_or_empty_password_file_is_an_error() {
    let empty = file("\n");
    for path in ["/nonexistent/password", empty.path().to_str().unwrap()] {
        let line = ["run", "--check", "--config=/dev/null", "--name=a"];
        let output = weft(&[&line[..], &["--password-file", path]].concat(), &[]);
        assert_eq!(output.status.code(), Some(64));
        assert_eq!(stdout(&output), "");
        assert!(stderr(&output).contains(path), "{}", stderr(&output));
    }
}

/// Each line begins with a severity. A bad finding makes the command fail.
#[test]
fn doctor_reports_faults() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("weft.sock");
    // As in the manifest.
    let unset = [("WEFT_RANGE", "")];
    let output = weft(&["doctor", "--socket", socket.to_str().unwrap()], &unset);
    let text = stdout(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    let router = text
        .lines()
        .find(|line| line.contains("the router does not answer"));
    assert!(
        router.is_some_and(|line| line.starts_with("BAD ")),
        "{text}"
    );
}

#[test]
fn endless_policy_file_is_refused() {
    for verb in ["try", "import"] {
        for file in ["/dev/zero", "-"] {
            let mut command = Command::new(env!("CARGO_BIN_EXE_weft"));
            command.args(["policy", verb, file]);
            let endless = std::fs::File::open("/dev/zero").unwrap();
            let output = command.stdin(endless).output().unwrap();
            assert_eq!(output.status.code(), Some(1));
            let error = stderr(&output);
            assert!(error.contains("more than 16777216 bytes"), "{error}");
        }
    }
}

#[test]
fn errors_do_not_repeat_long_values() {
    let long = "x".repeat(100_000);
    let policy = file(&format!("kind: {long}"));
    let twice = file(&format!("? {long}\n: 1\n? {long}\n: 1\n"));
    for line in [
        &[&long[..]][..],
        &["rmpeer", &long],
        &["status", "--socket", &long],
        &["run", "--check", "--config", &long],
        &["run", "--check", "--mtu", &long],
        &["policy", "try", &long],
        &["policy", "import", policy.path().to_str().unwrap()],
        &["policy", "import", twice.path().to_str().unwrap()],
    ] {
        let error = stderr(&weft(line, &[]));
        assert!(error.contains("xxx") && error.len() < 2000, "{error:.200}");
    }
}
