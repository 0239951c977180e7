//! `weft report`: what the archive holds, and what it never holds.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Output};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use hostnet::netns::NetNs;

use crate::cluster::{WEFT, cluster, nft, v4};
use crate::in_cluster::Kubernetes;

/// The files of an archive, as the program `tar` unpacks them.
struct Report(BTreeMap<String, String>);

impl Report {
    fn of(archive: &[u8]) -> Self {
        let (dir, file) = (
            tempfile::tempdir().unwrap(),
            tempfile::NamedTempFile::new().unwrap(),
        );
        fs::write(&file, archive).unwrap();
        let mut tar = Command::new("tar");
        tar.args(["--strip-components=1", "-xzf"]).arg(file.path());
        assert!(tar.current_dir(&dir).status().unwrap().success());
        let files = fs::read_dir(&dir).unwrap().map(|entry| {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            (name, fs::read_to_string(entry.path()).unwrap())
        });
        Self(files.collect())
    }

    #[track_caller]
    fn assert_has(&self, name: &str, part: &str) {
        let text = self.0.get(name);
        let text = text.unwrap_or_else(|| panic!("no {name}: {}", self.0["missing.txt"]));
        assert!(text.contains(part), "no {part:?} in {name}:\n{text}");
    }

    #[track_caller]
    fn assert_lacks(&self, secrets: &[Vec<u8>]) {
        for (name, text) in &self.0 {
            let text = text.to_lowercase();
            for form in secrets.iter().flat_map(|secret| forms(secret)) {
                assert!(!text.contains(&form.to_lowercase()), "{name} has {form}");
            }
        }
    }
}

/// A secret as text, as a list of numbers, in hex, and in base64 at each offset of a longer value.
fn forms(secret: &[u8]) -> Vec<String> {
    assert!(secret.len() >= 16, "{secret:?}");
    let mut forms = vec![
        String::from_utf8_lossy(secret).into_owned(),
        format!("{secret:?}").replace(['[', ']'], ""),
        secret.iter().map(|byte| format!("{byte:02x}")).collect(),
    ];
    for rest in (0..3).map(|offset| &secret[offset..]) {
        let whole = &rest[..rest.len() / 3 * 3];
        forms.extend([STANDARD_NO_PAD, URL_SAFE_NO_PAD].map(|code| code.encode(whole)));
    }
    forms
}

/// The node's private key, and the keys derived from its passwords.
fn keys(state: &Path) -> Vec<Vec<u8>> {
    let read = |name| fs::read_to_string(state.join(name)).unwrap();
    let text = read("identity.key") + &read("password.keys");
    let lines = text.lines().map(|line| line.trim_start_matches("private "));
    let keys = lines.filter(|line| line.len() == 64).map(|hex| {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..64).step_by(2).map(byte).collect()
    });
    let keys: Vec<_> = keys.collect();
    assert!(keys.len() >= 2, "{text}");
    keys
}

/// Runs the command as in the image, which has no other program.
fn report(
    netns: &NetNs,
    socket: &Path,
    change: impl FnOnce(&mut Command) -> &mut Command,
) -> Output {
    let mut command = Command::new(WEFT);
    command.env_clear().env("PATH", "/nonexistent");
    command.env("WEFT_CONFIG", "/dev/null");
    change(command.args(["report", "--socket"]).arg(socket));
    netns.run(|| command.output()).unwrap().unwrap()
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn report_describes_the_node_without_other_programs() {
    let world = cluster(2, 1, &["--spoof-guard=on", "--mac-age=7m"]);
    let (node, pod) = (&world.nodes[0], v4(&world.pods[0]));
    nft(
        &node.netns,
        r#"add table ip other
           add chain ip other in { type filter hook input priority 5; }
           add rule ip other in iifname "eth*" ip saddr 192.0.2.7 tcp dport 22 drop"#,
    );
    let output = report(&node.netns, &node.layout.socket, |weft| weft.arg("-"));
    assert!(output.status.success(), "{output:?}");
    let report = Report::of(&output.stdout);
    assert_eq!(report.0["missing.txt"], "");
    for (name, part) in [
        ("versions.txt", env!("CARGO_PKG_VERSION")),
        ("versions.txt", "Linux version"),
        ("settings.toml", "mac_age = \"7m\""),
        ("configured.toml", "mac_age = \"10m\""),
        ("router.log", "INFO router::"),
        ("status.txt", "fingerprint"),
        ("status.json", &pod.to_string()),
        ("cluster.txt", "2 nodes"),
        ("cluster.json", "\"problems\""),
        ("doctor.txt", "nftables"),
        ("nftables.txt", "table bridge weft\n"),
        ("nftables.txt", &pod.to_string()),
        ("nftables.txt", "hook input priority 5 policy accept"),
        ("nftables.txt", r#"[meta iifname] [== "eth*"]"#),
        ("nftables.txt", "[network @12 len 4] [== 192.0.2.7]"),
        ("nftables.txt", "[transport @2 len 2] [== 0x0016] [drop]"),
        ("interfaces.txt", ": weft up "),
        ("routes.txt", "10.32.0.0/12 dev weft "),
        ("neighbours.txt", "10.99.0.2 dev eth0 "),
    ] {
        report.assert_has(name, part);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn report_is_a_new_private_file_and_never_goes_to_a_terminal() {
    let world = cluster(1, 1, &[]);
    let (netns, dir) = (&world.nodes[0].netns, tempfile::tempdir().unwrap());
    let socket = dir.path().join("weft.sock");
    let output = report(netns, &socket, |weft| weft.current_dir(&dir));
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stdout).unwrap();
    let file = dir.path().join(said.trim().strip_prefix("wrote ").unwrap());
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let archive = fs::read(&file).unwrap();
    let without_router = Report::of(&archive);
    without_router.assert_has("missing.txt", "the node's status: cannot reach the router");
    without_router.assert_has("nftables.txt", "table inet weft\n");

    let terminal = fs::File::options().write(true).open("/dev/ptmx").unwrap();
    let shown = report(netns, &socket, |weft| weft.arg("-").stdout(terminal));
    let again = report(netns, &socket, |weft| weft.arg(&file));
    for (output, reason) in [(shown, "is a terminal"), (again, "File exists")] {
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.code() == Some(1) && said.contains(reason),
            "{said}"
        );
    }
    assert_eq!(fs::read(&file).unwrap(), archive);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn report_ends_although_the_router_hangs() {
    let (world, dir) = (cluster(1, 1, &[]), tempfile::tempdir().unwrap());
    let socket = dir.path().join("weft.sock");
    let _silent = UnixListener::bind(&socket).unwrap();
    let output = report(&world.nodes[0].netns, &socket, |weft| weft.arg("-"));
    let report = Report::of(&output.stdout);
    report.assert_has("missing.txt", "it is overloaded or hangs");
    report.assert_has("doctor.txt", "the router does not answer");
}

/// The first host has a password file, and changes its password. The second joins with a token, and
/// then has the password in variables. `journalctl` prints all that their routers have written.
const HOSTS: &str = r#"
    secret() { echo "$1" | tee -a $OUT/secrets; }
    report() { weft $1 report - >$OUT/$2.tar.gz; }
    printf '#!/bin/sh\ncat /run/journal\n' >$OUT/journalctl; chmod +x $OUT/journalctl; PATH=$OUT:$PATH

    weft 1 init >said; old=$(secret $(cat 1/etc/weft/password)); token=$(secret $(weft 1 token))
    weft 1 run --password-file /etc/weft/password --log-level trace 2>>1/run/journal &
    weft 2 join 192.0.2.1 $token
    new=$(secret the-next-password-of-all-hosts)
    printf '%s\n' $new $old >1/etc/weft/next; mv 1/etc/weft/{next,password}
    until grep -q 'passwords reloaded' 1/run/journal; do sleep 0.05; done
    weft 1 token >>$OUT/secrets

    sed -i /password_file/d 2/etc/weft/weft.toml; rm 2/etc/weft/password
    echo WEFT_PASSWORD=$new >2/etc/weft/environment
    WEFT_PASSWORD=$new weft 2 run --log-level trace 2>>2/run/journal &
    weft 2 status --wait
    weft 1 connect $token || true

    knock=$(secret knock-knock-0123 | tr -d '\n' | od -An -tx1 | tr -d ' ')
    nsenter --net=netns/1 nft "add table ip knock; add chain ip knock it
      add rule ip knock it @th,64,128 0x$knock accept comment $(secret a-secret-in-a-comment)
      add rule ip knock it log prefix $(secret a-secret-in-a-prefix)
      add set ip knock keys { type ipv6_addr; elements = { 6b6e:6f63:6b2d:6b6e:6f63:6b2d:3031:3233 }; }"
    secret 6b6e:6f63:6b2d:6b6e:6f63:6b2d:3031:3233
    mkdir -p {1,2}/run/systemd/system
    report 1 file; WEFT_PASSWORD=$new report 2 variable
    for n in 1 2; do mkdir $OUT/$n; cp $n/lib/weft/{identity.key,password.keys} $OUT/$n; done

    mistake() { echo "$2" >2/etc/weft/shop.toml; weft 2 run --network shop 2>>2/run/journal || true
      WEFT_NETWORK=shop report 2 $1; }
    mistake key "password = \"$(secret a-password-in-the-settings)\""
    mistake syntax "password = $(secret a-password-without-quotes)"
    mistake token "mtu = \"$token\""
"#;

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn report_of_a_host_holds_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    crate::join::run(&format!("OUT={}\n{HOSTS}", dir.path().display()));
    let secrets = fs::read_to_string(path("secrets")).unwrap();
    let secrets = secrets
        .lines()
        .map(|line| line.trim_start_matches("weft1_"));
    let secrets = [
        secrets.map(Vec::from).collect(),
        keys(&path("1")),
        keys(&path("2")),
    ]
    .concat();
    for (archive, name, part) in [
        ("file", "journal.log", "passwords reloaded"),
        ("file", "nftables.txt", "[== (hidden)] [accept]"),
        ("variable", "status.json", "\"encrypted\": true"),
        ("key", "missing.txt", "unknown key"),
        ("syntax", "journal.log", "invalid configuration file"),
        ("token", "missing.txt", "mtu = \"weft1_…"),
    ] {
        let report = Report::of(&fs::read(path(&format!("{archive}.tar.gz"))).unwrap());
        report.assert_has(name, part);
        report.assert_lacks(&secrets);
    }
}

/// One router has a token in its kubeconfig. The other has it in a file, as a service account does.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn report_of_a_cluster_holds_no_secret() {
    const TOKENS: [&str; 2] = ["a-token-in-the-kubeconfig", "a-token-of-a-service-account"];
    let kube = Kubernetes::start();
    let file = kube.kubeconfig.with_file_name("token");
    fs::write(&file, TOKENS[1]).unwrap();
    let config = fs::read_to_string(&kube.kubeconfig).unwrap();
    let users = [
        ("n1", 111, format!("user: {{token: {}}}", TOKENS[0])),
        (
            "n2",
            112,
            format!("user: {{tokenFile: {}}}", file.display()),
        ),
    ];
    let members = users.map(|(name, host, user)| {
        fs::write(&kube.kubeconfig, config.replace("user: {}", &user)).unwrap();
        let member = kube.start_on(name, kube.machine(name, host), "log_level = \"trace\"");
        member.until(|status| status.overlay.password_required);
        member
    });
    for member in &members {
        member.await_link();
        let dir = member.dir.path();
        let mut secrets = keys(&dir.join("state"));
        secrets.extend(TOKENS.map(Vec::from));
        secrets.push(kube.server.password().unwrap().into());
        let output = report(&member.machine.netns, &dir.join("weft.sock"), |weft| {
            weft.arg("-").env("KUBECONFIG", &kube.kubeconfig)
        });
        let report = Report::of(&output.stdout);
        report.assert_has("settings.toml", "weft-password");
        report.assert_has("router.log", " router::");
        report.assert_lacks(&secrets);
    }
}
