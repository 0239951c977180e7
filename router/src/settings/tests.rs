use clap::{Args, Command, FromArgMatches};
use proptest::prelude::*;

use super::table::Form;
use super::*;

fn flags(line: &[&str]) -> Options {
    let command = Options::augment_args(Command::new("weft").no_binary_name(true));
    Options::from_arg_matches(&command.try_get_matches_from(line).unwrap()).unwrap()
}

/// Validates these flags and the text of a file.
fn settings(line: &[&str], file: &str) -> Result<Settings, SettingsError> {
    let path = Path::new("/etc/weft/test.toml");
    with_file(flags(line), path, file, "host-1")
}

fn refusal(line: &[&str], file: &str) -> String {
    settings(line, file).unwrap_err().to_string()
}

#[test]
fn flags_environment_and_file_agree() {
    let command = Options::augment_args(Command::new("weft"));
    let mut count = 0;
    for arg in command.get_arguments() {
        let key = arg.get_id().as_str();
        assert_eq!(arg.get_long().unwrap(), key.replace('_', "-"));
        let env = arg
            .get_env()
            .unwrap_or_else(|| panic!("{key} has no variable"));
        assert_eq!(
            env.to_str().unwrap(),
            format!("WEFT_{}", key.to_uppercase())
        );
        let (read, unknown) = read_file(Path::new("f"), &format!("{key} = \"x\"")).unwrap();
        assert_eq!(unknown, [], "the file does not know {key}");
        assert_eq!(read.get(key)[0].text, "x");
        count += 1;
    }
    assert!(count > 20);
}

/// Everything after the introduction of docs/settings.md is generated from the table.
#[test]
fn documentation_is_up_to_date() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/settings.md");
    let text = std::fs::read_to_string(file).unwrap();
    let (introduction, _) = text.split_once("\n## ").unwrap();
    let mut page = format!("{introduction}\n");
    for (title, settings) in table::SECTIONS {
        page += &format!("## {title}\n\n| Flag | Default | Meaning |\n| --- | --- | --- |\n");
        for setting in *settings {
            let default = setting.shown_default().unwrap_or_default();
            let value = match setting.form {
                Form::Value | Form::List => format!(" {}", setting.value.replace('|', "\\|")),
                Form::Flag => String::new(),
            };
            let (flag, help) = (setting.flag(), setting.help);
            page += &format!("| `--{flag}{value}` | {default} | {help}");
            if !setting.more.is_empty() {
                page += &format!(" ([details]({}))", setting.more);
            }
            page += " |\n";
        }
        page += "\n";
    }
    if text.trim_end() != page.trim_end() {
        let new = std::env::temp_dir().join("weft-settings.md");
        std::fs::write(&new, page.trim_end().to_owned() + "\n").unwrap();
        panic!(
            "docs/settings.md is out of date: copy {} over it",
            new.display()
        );
    }
}

#[test]
fn defaults() {
    let settings = settings(&[], "").unwrap();
    assert_eq!(settings.name.as_str(), "host-1");
    assert_eq!(settings.socket, Path::new("/run/weft/weft.sock"));
    assert_eq!(settings.ranges.to_string(), "10.32.0.0/12");
    assert_eq!((settings.control_port, settings.vxlan_port), (6783, 6784));
    assert_eq!(settings.sleeve_port, 6783);
    assert_eq!(settings.metrics_address, Some("[::]:6782".parse().unwrap()));
    assert_eq!(
        settings.health_address,
        Some("127.0.0.1:6785".parse().unwrap())
    );
    assert_eq!(
        (settings.mtu, settings.queues, settings.listen),
        (None, None, None)
    );
    assert!(settings.discovery && settings.offloads && settings.seeds.is_empty());
}

/// Values and keys as people write them, or as files with variables keep them.
#[test]
fn case_blanks_and_quotes_do_not_matter() {
    let usual = [
        ("masquerade", "off"),
        ("mtu", "auto"),
        ("log_level", "info"),
        ("range", "fd00:32::/64"),
        ("spin", "auto"),
        ("listen", "all"),
    ];
    let written: [fn(&str) -> String; 5] = [
        str::to_uppercase,
        |text| text[..1].to_uppercase() + &text[1..],
        |text| format!(" {text}\t"),
        |text| format!("\"{text}\""),
        |text| format!("'{text}' "),
    ];
    for (key, value) in usual {
        let flag = format!("--{}", key.replace('_', "-"));
        let expected = settings(&[&flag, value], "").unwrap();
        let expected = expected.to_toml();
        for write in written {
            let text = write(value);
            let read = settings(&[&flag, &text], "").unwrap_or_else(|error| panic!("{error}"));
            assert_eq!(
                read.to_toml().to_lowercase(),
                expected.to_lowercase(),
                "{text:?}"
            );
        }
        for key in [
            key.to_uppercase(),
            key.replace('_', "-"),
            format!("WEFT_{key}"),
        ] {
            let read = settings(&[], &format!("{key} = {value:?}")).unwrap();
            assert_eq!(read.to_toml(), expected, "{key}");
        }
    }
    // Names and paths keep their case.
    let path = settings(&["--state-dir", "/srv/Weft"], "")
        .unwrap()
        .state_dir;
    assert_eq!(path, Path::new("/srv/Weft"));
}

#[test]
fn obsolete_consensus_value_is_ignored() {
    for args in [&[][..], &["--kubernetes"]] {
        let plain = settings(args, "").unwrap();
        let electors = settings(&[args, &["--ipam-init=consensus=3"]].concat(), "").unwrap();
        let start = |settings: &Settings| (settings.seeds.clone(), settings.cluster_starts);
        assert_eq!(start(&electors), start(&plain));
    }
}

#[test]
fn both_cni_directories_are_required() {
    let both = [
        "--cni-bin-dir=/opt/cni/bin",
        "--cni-conf-dir=/etc/cni/net.d",
    ];
    let dirs = settings(&both, "").unwrap().cni_dirs.unwrap();
    assert_eq!(dirs.bin, Path::new("/opt/cni/bin"));
    assert_eq!(settings(&[], "").unwrap().cni_dirs, None);
    for (line, key) in both.iter().zip(["cni_bin_dir", "cni_conf_dir"]) {
        assert!(refusal(&[*line], "").contains(key));
    }
    assert!(refusal(&["--cni-bin-dir=bin", "--cni-conf-dir=/c"], "").contains("absolute"));
}

#[test]
fn second_network_is_a_plain_switch() {
    let second = ["--kubernetes", "--network=vms"];
    let plain = settings(&second, "").unwrap();
    assert!(!plain.spoof_guard && !plain.masquerade && !plain.network_policy);
    assert_eq!(kubernetes_node(&flags(&second), "node"), None);
    assert_eq!(kubernetes_node(&flags(&second[..1]), "node"), Some("node"));
    for flag in [
        "--network-policy=on",
        "--masquerade=on",
        "--masquerade-except=192.0.2.0/24",
        "--route-table=67",
        "--datapath=direct",
        "--cni-conf-dir=/etc/cni/net.d --cni-bin-dir=/opt/cni/bin",
    ] {
        let line: Vec<_> = second.into_iter().chain(flag.split(' ')).collect();
        assert!(refusal(&line, "").contains("additional network"), "{flag}");
    }
}

#[test]
fn kubernetes_changes_defaults() {
    let plain = settings(&[], "").unwrap();
    assert!(!plain.kubernetes && !plain.cluster_starts && !plain.spoof_guard && plain.masquerade);
    let cluster = settings(&["--kubernetes"], "").unwrap();
    assert!(cluster.kubernetes && cluster.cluster_starts && cluster.spoof_guard);
    let own = settings(
        &["--kubernetes", "--ipam-init=seed=a", "--spoof-guard=off"],
        "",
    )
    .unwrap();
    assert!(!own.cluster_starts && !own.spoof_guard && own.seeds.len() == 1);
    let choice = |text: &str| {
        settings(&["--kubernetes", "--node-address", text], "")
            .unwrap()
            .node_address
            .unwrap()
    };
    assert_eq!(
        choice("192.0.2.9/24"),
        NodeAddressChoice::Within("192.0.2.0/24".parse().unwrap())
    );
    assert_eq!(
        choice("eth1"),
        NodeAddressChoice::Interface("eth1".to_owned())
    );
    for line in [
        &["--ipam-init", "cluster"][..],
        &["--node-address", "eth1"],
        &["--kubernetes", "--node-address", "a b"],
    ] {
        let text = refusal(line, "");
        let key = line[line.len() - 2]
            .trim_start_matches("--")
            .replace('-', "_");
        assert!(text.contains(&key), "{text}");
    }
}

#[test]
fn flag_beats_file_and_file_beats_default() {
    let file = "mtu = 1400\nvni = 7\npeer = [\"a\", \"b:1\"]\nno_discovery = true";
    let settings = settings(&["--mtu", "9000", "--peer", "c,d", "--peer=[::1]:9"], file).unwrap();
    assert_eq!(settings.mtu, Some(9000));
    assert_eq!(settings.vni.get(), 7);
    let peers: Vec<_> = settings.peers.iter().map(ToString::to_string).collect();
    assert_eq!(
        peers,
        ["c:6783", "d:6783", "[::1]:9"],
        "the flag's list replaces the file's"
    );
    assert!(!settings.discovery);
}

#[test]
fn default_ports_of_peers_are_those_of_this_node() {
    let line = [
        "--control-port=7000",
        "--vxlan-port=8472",
        "--peer=a",
        "--vtep=10.0.0.1",
    ];
    let settings = settings(&line, "").unwrap();
    assert_eq!(settings.peers[0].to_string(), "a:7000");
    assert_eq!(settings.vteps[0].to_string(), "10.0.0.1:8472");
    assert_eq!(settings.sleeve_port, 7000);
}

#[test]
fn blank_values_are_ignored() {
    let settings = settings(&["--mtu=", "--peer=", "--name", " "], "mtu = 1400").unwrap();
    assert_eq!(settings.mtu, Some(1400));
    assert_eq!(settings.name.as_str(), "host-1");
    assert!(settings.peers.is_empty());
}

#[test]
fn no_discovery_needs_no_value() {
    assert!(
        !settings(&["--no-discovery", "--mtu", "1400"], "")
            .unwrap()
            .discovery
    );
    assert!(
        settings(&["--no-discovery=false"], "no_discovery = true")
            .unwrap()
            .discovery
    );
}

#[test]
fn all_errors_are_reported_with_their_source() {
    let text = refusal(
        &["--mtu", "99", "--peer", "a:0"],
        "range = \"10.32.0.1/12\"\nmtuu = 3\nbridge = \"a-name-of-16-bytes\"",
    );
    assert_eq!(
        text,
        "5 invalid settings:
  mtuu (/etc/weft/test.toml, line 2): unknown key; did you mean mtu?
  range = \"10.32.0.1/12\" (/etc/weft/test.toml, line 1): has host bits set: write 10.32.0.0/12
  bridge = \"a-name-of-16-bytes\" (/etc/weft/test.toml, line 3): not a device name: use 1 to 15 letters, digits, '-', '_' or '.'
  peer = \"a:0\" (--peer or WEFT_PEER): port \"0\" is not a number from 1 to 65535
  mtu = \"99\" (--mtu or WEFT_MTU): use a number from 576 to 65485, or auto"
    );
}

#[test]
fn dual_adds_ipv6_to_the_range_of_the_network() {
    let settings = settings(&["--network", "shop", "--range", "dual"], "").unwrap();
    assert_eq!(settings.ranges.to_string(), "10.56.0.0/16,fd32::/48");
}

#[test]
fn unknown_key_suggests_a_similar_one_or_lists_all() {
    assert!(refusal(&[], "vxlan-prt = 1").contains("did you mean vxlan_port?"));
    assert!(refusal(&[], "peers = []").contains("did you mean peer?"));
    let text = refusal(&[], "[orchestrator]\nx = 1");
    assert!(
        text.contains("orchestrator") && text.contains("the keys are name, peer,"),
        "{text}"
    );
}

#[test]
fn toml_errors_have_a_position() {
    let text = refusal(&[], "mtu = 1400\nname = = 3\n");
    assert!(
        text.contains("/etc/weft/test.toml") && text.contains("line 2"),
        "{text}"
    );
    let text = refusal(&[], "mtu = [1400]\n");
    assert!(
        text.contains("line 1") && text.contains("a string, a number"),
        "{text}"
    );
}

#[test]
fn pasted_character_is_harmless_or_named_with_its_line() {
    let clean =
        "mtu = 1400 # why\nstate_dir = \"/a\"\npeer = [\n \"a\",\n \"b:1\",\n]\nname = 'n'\n";
    let wanted = settings(&[], clean).unwrap();
    for odd in "\u{a0}\u{200b}\u{feff}\u{201c}\u{2019}\u{2013}\u{ad}\u{1b}\0".chars() {
        for at in 0..=clean.len() {
            let mut text = clean.to_owned();
            text.insert(at, odd);
            let line = format!("line {}", clean[..at].split('\n').count());
            let code = format!("U+{:04X}", u32::from(odd));
            match settings(&[], &text).map_err(|error| error.to_string()) {
                Ok(found) => assert_eq!(found, wanted, "{text:?}"),
                Err(error) => assert!(
                    error.contains(&line) && error.contains(&code),
                    "{text:?}: {error}"
                ),
            }
        }
    }
    for left in ["{{ dir }}", "${DIR}", "$(DIR)", "<no value>"] {
        assert!(refusal(&["--state-dir", &format!("/{left}")], "").contains("template"));
    }
}

#[test]
fn file_given_by_flag_must_exist() {
    let file = Path::new("/nonexistent/weft.toml");
    let error = load(Options::default(), Some(file), "host-1").unwrap_err();
    assert!(
        error.to_string().contains("/nonexistent/weft.toml"),
        "{error}"
    );
}

#[test]
fn invalid_values() {
    for (flag, value, says) in [
        ("--name", "a b", "node name"),
        ("--state-dir", "var", "absolute"),
        ("--socket", "/run/weft/", "add the name"),
        ("--bridge", "a/b", "device name"),
        ("--tap", "weft%d", "device name"),
        ("--tap", "weft", "must differ"),
        ("--vxlan-port", "0", "1 to 65535"),
        ("--vxlan-port", "6783", "must differ"),
        ("--sleeve-port", "65536", "1 to 65535"),
        ("--sleeve-port", "6784", "must differ"),
        ("--vni", "16777216", "VNI"),
        ("--control-port", "x", "1 to 65535"),
        ("--control-port", "6782", "must differ"),
        ("--listen", "eth0", "IP address"),
        ("--listen", "224.0.0.1", "multicast"),
        ("--metrics-address", ":6782", "ADDRESS:PORT"),
        ("--health-address", "localhost", "ADDRESS:PORT"),
        ("--health-address", "127.0.0.1:6782", "must differ"),
        ("--health-address", "127.0.0.1:6783", "must differ"),
        ("--range", "10.32.0.0", "CIDR"),
        ("--range", "10.32.0.0/30", "8 to 29"),
        ("--range", "0.0.0.0/0", "8 to 29"),
        ("--range", "224.0.0.0/8", "unicast"),
        ("--range", "127.0.0.0/8", "unicast"),
        ("--ipam-init", "a,b", "seed="),
        ("--ipam-init", "seed=", "node name"),
        ("--ipam-init", "consensus=0", "consensus=3"),
        ("--ipam-init", "consensus=many", "consensus=3"),
        ("--ipam-init", "seed=a,b,a", "listed twice"),
        ("--ipam-init", "cluster", "set --kubernetes too"),
        (
            "--ipam-default-subnet",
            "10.32.0.1/16",
            "write 10.32.0.0/16",
        ),
        ("--ipam-default-subnet", "10.32.0.0/31", "/30 or shorter"),
        (
            "--ipam-default-subnet",
            "10.0.0.0/16",
            "subnet of 10.32.0.0/12",
        ),
        (
            "--ipam-default-subnet",
            "fd00::/64",
            "subnet of 10.32.0.0/12",
        ),
        ("--ipam-hold-down", "0s", "1s to 7days"),
        ("--mac-age", "long", "1s to 7days"),
        ("--mtu", "65486", "576 to 65485"),
        ("--queues", "0", "1 to 256"),
        ("--offloads", "maybe", "on or off"),
        ("--spin", "long", "off, auto, or a duration"),
        ("--spin", "1s", "at most 10ms"),
        ("--worker-nice", "-21", "a number from -20 to 19"),
        ("--worker-nice", "low", "off or a number"),
        ("--pin-workers", "cpu0", "on or off"),
        ("--log-level", "loud", "error, warn"),
        ("--peer", "a,a:6783", "listed twice"),
        ("--vtep", "[::1", "brackets"),
        ("--password-secret", "Weft", "lower-case"),
        ("--password-secret", "weft", "set --kubernetes"),
        ("--trusted-subnets", "10.0.0.0", "write it as 10.0.0.0/8"),
        ("--trusted-subnets", "10.0.0.1/8", "write 10.0.0.0/8"),
        ("--masquerade-except", "10.0.0.1/8", "write 10.0.0.0/8"),
        ("--egress-addresses", "192.0.2.7/24", "write 192.0.2.7, or"),
        ("--egress-marks", "0xff00", "of the upper 16"),
        ("--pods-to-nodes", "on", "use auto, overlay or underlay"),
        ("--mute", "db:http", "such as shop/db:5432"),
        ("--route-table", "254", "an unused one"),
        ("--route-table", "main", "such as 67"),
        ("--trusted-subnets", "::/0", "trusts every network"),
        ("--trusted-subnets", "10.0.0.0/8,10.0.0.0/8", "listed twice"),
    ] {
        let text = refusal(&[flag, value], "");
        assert!(text.contains(says), "{flag} {value}: {text}");
        assert!(
            text.contains(flag.trim_start_matches('-').replace('-', "_").as_str()),
            "{text}"
        );
    }
}

#[test]
fn to_toml_round_trips() {
    for line in [
        &[][..],
        &[
            "--name=n",
            "--peer=a,[2001:db8::1]:7",
            "--vtep=h",
            "--ipam-init=seed=a,b",
            "--mtu=1376",
            "--trusted-subnets=10.0.0.0/8,192.168.001.000/24,fd00::/8",
            "--encryption=off",
            "--kubernetes",
            "--password-secret=weft-password",
        ],
        &[
            "--metrics-address=off",
            "--health-address=off",
            "--listen=::1",
            "--queues=2",
            "--offloads=off",
            "--spin=20us",
            "--worker-nice=-3",
            "--pin-workers=on",
            "--no-discovery",
        ],
        &[
            "--range=fd00:32::/64",
            "--mac-age=90s",
            "--spin=off",
            "--worker-nice=off",
            "--log-level=mesh=debug,info",
            "--vni=0",
        ],
    ] {
        let mut first = settings(line, "").unwrap();
        // The file has a value for each.
        first.follow_policies.clear();
        assert_eq!(settings(&[], first.to_toml()).unwrap(), first, "{line:?}");
    }
}

#[test]
fn leading_zeros_in_a_network_change_no_setting() {
    let all = table::SECTIONS.iter().flat_map(|(_, settings)| *settings);
    for flag in all.map(table::Setting::flag) {
        for (plain, padded) in [
            ("10.32.64.0/20", "10.032.064.000/20"),
            ("192.168.1.0/24", "192.168.001.000/24"),
        ] {
            let [plain, padded] = [plain, padded].map(|network| {
                let outcome = settings(&[&format!("--{flag}={network}")], "");
                format!("{outcome:?}").replace(padded, plain)
            });
            assert_eq!(padded, plain, "--{flag}");
        }
    }
}

proptest! {
    #[test]
    fn parses_any_file_without_panicking(text in "[a-z_=\\[\\]\"0-9, \n.#-]{0,200}") {
        let _ = settings(&[], &text);
    }

    #[test]
    fn distance_is_a_metric_and_zero_for_the_same(a in "[a-c_]{0,6}", b in "[a-c_]{0,6}") {
        prop_assert_eq!(distance(&a, &b), distance(&b, &a));
        prop_assert_eq!(distance(&a, &b) == 0, a == b);
        prop_assert!(distance(&a, &b) <= a.len().max(b.len()));
    }
}

#[test]
fn only_misspelt_variables_cause_a_warning() {
    let variables = [
        "WEFT_MTY",
        "WEFT_MTU",
        "WEFT_PASSWORD",
        "WEFT_CONFIG",
        "WEFT_SERVICE_HOST",
        "WEFT_SERVICE_PORT",
        "WEFT_PORT",
        "WEFT_PORT_6782_TCP_ADDR",
        "PATH",
    ];
    assert_eq!(
        misspelt(variables.into_iter().map(str::to_owned)),
        ["WEFT_MTY has no effect: did you mean WEFT_MTU?"]
    );
}

#[test]
fn typo_in_the_file_does_not_stop_the_router_of_a_host() {
    let dir = tempfile::tempdir().unwrap();
    let (file, state) = (dir.path().join("weft.toml"), StateDir::new(dir.path()));
    let start = |text: &str, line: &[&str]| {
        std::fs::write(&file, format!("state_dir = {:?}\n{text}", dir.path())).unwrap();
        let loaded = load_or_last(flags(line), Some(&file), "host-1").ok()?;
        keep(&loaded, &state);
        state.settle();
        Some((loaded.refused.is_some(), loaded.ranges.to_string()))
    };
    let typos = [
        "mut = 1400",
        "mtu = 70000",
        "range = \"10.9",
        "[",
        "mtu = 1400\nmtu = 1300",
    ];
    assert_eq!(start(typos[0], &[]), None, "there was no start yet");
    let range = "10.8.0.0/16".to_owned();
    assert_eq!(
        start("range = '10.8.0.0/16'", &[]),
        Some((false, range.clone()))
    );
    for typo in typos {
        assert_eq!(start(typo, &[]), Some((true, range.clone())), "{typo}");
        assert_eq!(start(typo, &["--mtu=abc"]), None, "somebody sees this fail");
    }
}

#[test]
fn invalid_settings_do_not_stop_a_router_of_kubernetes() {
    let dir = tempfile::tempdir().unwrap();
    let state = format!("--state-dir={}", dir.path().display());
    let start = |line: &[&str]| {
        let line = [&[&state[..]], line].concat();
        let loaded = load_or_last(flags(&line), Some(Path::new("/dev/null")), "host-1")?;
        let state = StateDir::new(dir.path());
        keep(&loaded, &state);
        state.settle();
        Ok::<_, SettingsError>(loaded)
    };
    let bad = ["--kubernetes", "--mtu=abc", "--range=10.9.0.0/16"];
    assert!(start(&bad).is_err(), "there was no start yet");
    start(&["--range=10.8.0.0/16"]).unwrap();
    assert!(start(&bad).is_err(), "there was none in Kubernetes");
    let good = start(&["--kubernetes", "--range=10.8.0.0/16", "--mtu=1400"]).unwrap();
    assert_eq!(good.refused, None);
    for bad in [
        &bad[..],
        &["--kubernetes", "--encryption=onn"],
        &["--kubernetes", "--tap=weft"],
    ] {
        let last = start(bad).unwrap();
        let error = last.refused.clone().unwrap();
        assert!(error.contains("invalid setting"), "{error}");
        assert_eq!(
            Settings {
                refused: None,
                ..last
            },
            good
        );
    }
    assert!(
        start(&["--mtu=abc"]).is_err(),
        "somebody sees that this start fails"
    );
    // The state directory may be a copy.
    let copy = start(&["--kubernetes", "--name=b", "--mtu=abc"]).unwrap();
    assert_eq!(copy.name.as_str(), "b");
}

#[test]
fn seed_names_this_node_in_any_case() {
    for (seed, is_named) in [
        ("host-1", true),
        ("b,Host-1", true),
        ("HOST-1", true),
        ("host-2", false),
    ] {
        let settings = settings(&[&format!("--ipam-init=seed={seed}")], "").unwrap();
        assert_eq!(settings.seeds.contains(&settings.name), is_named, "{seed}");
    }
}

#[test]
fn lists_have_a_limit() {
    let list = |count: u32, end: &str| {
        let addresses = (0..count)
            .map(|number| format!("{}{end}", std::net::Ipv4Addr::from(10 << 24 | number)));
        addresses.collect::<Vec<_>>().join(",")
    };
    for (key, start, end) in [
        ("peer", "", ""),
        ("vtep", "", ""),
        ("trusted_subnets", "", "/32"),
        ("ipam_init", "seed=", ""),
    ] {
        let file = |count| format!("{key} = '{start}{}'", list(count, end));
        settings(&[], &file(1024)).unwrap();
        for count in [1025, 50_000] {
            assert!(refusal(&[], &file(count)).contains("at most 1024"), "{key}");
        }
    }
}

#[test]
fn errors_do_not_repeat_long_values() {
    let long = "ä: ".repeat(50_000);
    let values = Options::keys().map(|key| format!("{key} = 'a{long}'"));
    let others = [
        format!("'{long}' = 1"),
        format!("mtu = {long}"),
        format!("mtu = ['{long}']"),
        format!("allow_identity = '{}'", "x,".repeat(50_000)),
    ];
    for file in values.chain(others) {
        let length = refusal(&[], &file).len();
        assert!(length < 6000, "{length} bytes for {file:.40}");
    }
}
