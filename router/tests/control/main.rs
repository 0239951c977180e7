//! Tests the API of a single router in a network namespace.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

mod host;
mod tables;
mod uninstall;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use control::{
    AttachRequest, Attachment, AttachmentRef, Client, ClientError, ErrorCode, GcRequest, Status,
    is_of_router, pending,
};
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use lab::inside::{METRICS, get, shell};
use lab::probe::eventually;
use lab::router::{Launch, Router, SOCKET, client};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;

const WEFT: &str = env!("CARGO_BIN_EXE_weft");

/// Stands for systemd, whose unit is enabled while the file `enabled` exists.
const SYSTEMCTL: &str = r#"#!/bin/sh
[ -e enabled ] || [ "$1" = disable ] || echo 'Failed to get unit file state' >&2
[ "$1" = disable ] || exec test -e enabled
rm -f enabled
[ -e pid ] || exit 0
read -r pid <pid
kill "$pid"
while read -r _ _ state _ <"/proc/$pid/stat" && [ "$state" != Z ]; do sleep 0.01; done 2>/dev/null
"#;

/// A namespace and a directory for a router. Both are removed when dropped.
struct Place {
    name: String,
    netns: NetNs,
    dir: tempfile::TempDir,
}

impl Place {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("wc{}x{}", std::process::id(), NEXT.fetch_add(1, Relaxed));
        let netns =
            NetNs::create(&name).expect("the test needs root to create a network namespace");
        Self {
            name,
            netns,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join(SOCKET)
    }

    fn client(&self) -> Client {
        client(self.dir.path())
    }

    fn launch(&self, args: &[&str]) -> Launch {
        with_defaults(Launch::new(WEFT, self.dir.path(), args))
    }

    fn supervised(&self, args: &[&str]) -> Launch {
        with_defaults(Launch::supervised(WEFT, self.dir.path(), args))
    }

    /// Starts a router and waits until it can attach pods.
    fn start(&self, args: &[&str]) -> Router {
        self.start_until(args, is_up)
    }

    /// Starts a router and waits until `wanted` is true for its status.
    fn start_until(&self, args: &[&str], wanted: impl Fn(&Status) -> bool) -> Router {
        self.launch(args).start(&self.netns, wanted).unwrap()
    }

    /// Runs a router that fails to start. Returns its exit status and output.
    fn fail(&self, args: &[&str]) -> (Option<i32>, String) {
        self.launch(args).fail(&self.netns).unwrap()
    }

    /// Runs `weft status` with this flag. Returns its exit status and output.
    fn wait(&self, flag: &str) -> (Option<i32>, String) {
        let output = Command::new(WEFT)
            .env_clear()
            .env("WEFT_SOCKET", self.socket())
            .args(["status", flag])
            .output()
            .unwrap();
        let said = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8(said).unwrap())
    }

    fn status(&self) -> Status {
        self.client().status().unwrap()
    }

    fn get(&self, path: &str) -> (u16, String) {
        get(&self.netns, METRICS, path).unwrap()
    }

    /// Starts a router for `uninstall`, which finds its files by `weft.toml`.
    fn start_installed(&self) -> Router {
        let [state, conf, bin] = ["weft", "conf", "bin"].map(|name| self.dir.path().join(name));
        std::fs::create_dir(&conf).unwrap();
        std::fs::create_dir(&bin).unwrap();
        std::fs::write(bin.join("systemctl"), SYSTEMCTL).unwrap();
        std::fs::set_permissions(bin.join("systemctl"), Permissions::from_mode(0o755)).unwrap();
        let flags = [
            ("state-dir", &state),
            ("cni-bin-dir", &conf),
            ("cni-conf-dir", &conf),
        ];
        let flags = flags.map(|(name, dir)| format!("--{name}={}", dir.display()));
        let flags = flags.each_ref().map(String::as_str);
        let router = self.start(&flags);
        let print = self.launch(&flags).command.arg("--check").output();
        std::fs::write(self.dir.path().join("weft.toml"), print.unwrap().stdout).unwrap();
        router
    }

    /// Runs `weft uninstall`, after the shell command `before` in a mount namespace. Returns
    /// whether it succeeded, and its output.
    fn uninstall(&self, before: &str, flag: Option<&str>) -> (bool, String) {
        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "sh",
            "-c",
            &format!("{before}\nexec \"$@\""),
            "sh",
        ]);
        command.args([WEFT, "uninstall", "--config=weft.toml"]);
        command.args(flag).current_dir(&self.dir).env_clear();
        let bin = self.dir.path().join("bin");
        command.env(
            "PATH",
            format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", bin.display()),
        );
        let output = self.netns.run(|| command.output()).unwrap().unwrap();
        let said = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8(said).unwrap())
    }

    /// A command for [`Place::uninstall`] that makes the router look like a service of systemd.
    fn as_service(&self) -> String {
        let socket = UnixStream::connect(self.socket()).unwrap();
        let pid = getsockopt(&socket, sockopt::PeerCredentials).unwrap().pid();
        std::fs::write(self.dir.path().join("pid"), format!("{pid}\n")).unwrap();
        std::fs::write(
            self.dir.path().join("cgroup"),
            "0::/system.slice/weft.service\n",
        )
        .unwrap();
        format!("mount --bind cgroup /proc/{pid}/cgroup")
    }

    fn bridge(&self) -> Option<hostnet::Link> {
        Netlink::open_in(&self.netns).unwrap().link("weft").unwrap()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        NetNs::remove(&self.name).unwrap();
    }
}

/// Sets variables, so that a test's flags take precedence.
fn with_defaults(mut launch: Launch) -> Launch {
    let variables = [("WEFT_NAME", "a"), ("WEFT_IPAM_INIT", "seed=a")];
    launch.command.arg("--ipam-hold-down=1s").envs(variables);
    launch
}

/// Lets `outer` execute `inner`.
fn wrap(mut outer: Command, inner: &Command) -> Command {
    outer.arg(inner.get_program()).args(inner.get_args());
    let set = inner.get_envs();
    let set = set.filter_map(|(name, value)| Some((name, value?)));
    outer.env_clear().envs(set).stdin(Stdio::piped());
    outer
}

fn is_up(status: &Status) -> bool {
    !status.overlay.bridge_addresses.is_empty()
}

fn send(router: &Router, signal: Signal) {
    let pid = i32::try_from(router.child.id()).unwrap();
    kill(Pid::from_raw(pid), signal).unwrap();
}

fn stop(mut router: Router) {
    send(&router, Signal::SIGTERM);
    assert_eq!(router.wait().unwrap().code(), Some(0));
}

fn request(container_id: &str, network: &str) -> AttachRequest {
    AttachRequest {
        container_id: container_id.to_owned(),
        ifname: "eth0".to_owned(),
        network: Some(network.to_owned()),
        ..AttachRequest::default()
    }
}

fn of(container_id: &str) -> AttachmentRef {
    AttachmentRef::new(container_id, "eth0")
}

fn code<T: std::fmt::Debug>(result: Result<T, ClientError>) -> ErrorCode {
    match result.unwrap_err() {
        ClientError::Api(error) => error.code,
        other => panic!("{other}"),
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn attach_is_idempotent_and_detach_releases() {
    let place = Place::new();
    let _router = place.start(&["--range=10.32.0.0/24"]);
    let client = place.client();
    let first = client.attach(&request("pod", "weft")).unwrap();
    assert_eq!(client.attach(&request("pod", "weft")).unwrap(), first);
    assert_eq!(client.attachment(&of("pod")).unwrap(), first);
    assert_eq!(first.range, ["10.32.0.0/24".parse().unwrap()]);
    assert_eq!(first.addresses[0].prefix_len(), 24);
    let gateways: Vec<_> = place
        .status()
        .overlay
        .bridge_addresses
        .iter()
        .map(ipnet::IpNet::addr)
        .collect();
    assert_eq!(first.gateways, gateways);
    assert_eq!(first.bridge, "weft");

    let another = client.attach(&request("other", "weft")).unwrap();
    assert_ne!(another.addresses, first.addresses);
    let mut wanted = request("third", "weft");
    wanted.address = Some(first.addresses[0].addr());
    assert_eq!(code(client.attach(&wanted)), ErrorCode::Conflict);
    wanted.address = Some("192.0.2.1".parse().unwrap());
    assert_eq!(code(client.attach(&wanted)), ErrorCode::BadRequest);

    let detached = client.detach(&of("pod").into()).unwrap();
    assert_eq!(detached.released, first.addresses);
    assert_eq!(client.detach(&of("pod").into()).unwrap().released, []);
    assert_eq!(code(client.attachment(&of("pod"))), ErrorCode::NotFound);
    assert_eq!(
        code(client.attach(&request("weft:bridge", "weft"))),
        ErrorCode::BadRequest
    );
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn gc_is_limited_to_its_network_and_keeps_the_gateway() {
    let place = Place::new();
    let router = place.start(&[]);
    let client = place.client();
    for (container, network) in [("kept", "weft"), ("gone", "weft"), ("foreign", "other")] {
        client.attach(&request(container, network)).unwrap();
    }
    // The networks are still known after a restart.
    send(&router, Signal::SIGKILL);
    drop(router);
    let _router = place.start(&[]);
    let collect = GcRequest {
        network: Some("weft".to_owned()),
        keep: vec![of("kept")],
    };
    let collected = client.gc(&collect).unwrap();
    let released: Vec<_> = collected.released.iter().map(|r| &r.attachment).collect();
    assert_eq!(released, [&of("gone")]);
    let everything = client.gc(&GcRequest::default()).unwrap();
    assert_eq!(everything.released.len(), 2);
    let left = place.status().ipam.allocations;
    let mut pods = left.iter().filter(|held| !is_of_router(&held.container_id));
    assert_eq!(pods.next(), None, "only the router's own are left");
}

/// Addresses survive (I7), and so do releases that a DEL stored while the router was down.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn i7_addresses_survive_a_kill_and_pending_releases_are_carried_out() {
    let place = Place::new();
    let router = place.start(&[]);
    let client = place.client();
    let before = client.attach(&request("stays", "weft")).unwrap();
    client.attach(&request("gone", "weft")).unwrap();
    let bridge = place.bridge().unwrap();
    send(&router, Signal::SIGKILL);
    drop(router);
    pending::note(&place.socket(), &of("gone").into()).unwrap();

    let _router = place.start(&[]);
    assert_eq!(client.attachment(&of("stays")).unwrap(), before);
    assert_eq!(code(client.attachment(&of("gone"))), ErrorCode::NotFound);
    assert!(pending::list(&place.socket()).unwrap().pending.is_empty());
    let after = place.bridge().unwrap();
    assert_eq!(
        (after.index, after.mac),
        (bridge.index, bridge.mac),
        "the bridge was adopted"
    );

    // A release that is older than an attach must not undo it.
    pending::note(&place.socket(), &of("again").into()).unwrap();
    client.attach(&request("again", "weft")).unwrap();
    assert!(pending::list(&place.socket()).unwrap().pending.is_empty());
    client.attachment(&of("again")).unwrap();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn router_stops_on_signals_and_at_the_end_of_stdin() {
    let place = Place::new();
    for signal in [Some(Signal::SIGTERM), Some(Signal::SIGINT), None] {
        let mut router = place.start(&[]);
        match signal {
            Some(signal) => send(&router, signal),
            None => drop(router.child.stdin.take()),
        }
        assert_eq!(router.wait().unwrap().code(), Some(0), "{signal:?}");
        assert!(place.bridge().is_none(), "{signal:?}: the bridge is left");
        assert!(!place.socket().exists(), "{signal:?}: the socket is left");
    }
}

/// The process that a supervised router runs in.
fn child(router: &Router) -> Option<Pid> {
    let parent = router.child.id().to_string();
    let mut processes = std::fs::read_dir("/proc").unwrap().filter_map(|entry| {
        let stat = std::fs::read_to_string(entry.ok()?.path().join("stat")).ok()?;
        // The name in parentheses may contain spaces.
        let (pid, rest) = (
            stat.split(' ').next()?.parse().ok()?,
            stat.rsplit(") ").next()?,
        );
        let mut fields = rest.split(' ');
        let is_alive = fields.next() != Some("Z");
        (is_alive && fields.next() == Some(&parent)).then_some(Pid::from_raw(pid))
    });
    processes.next()
}

/// Kubernetes waits for up to five minutes before it starts a container again.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn crashed_router_starts_again_by_itself() {
    let place = Place::new();
    let start = || place.supervised(&[]).start(&place.netns, is_up).unwrap();
    let mut router = start();
    let before = place
        .client()
        .attach(&request("pod", "weft"))
        .unwrap()
        .addresses;
    for number in 1..=3 {
        kill(child(&router).unwrap(), Signal::SIGKILL).unwrap();
        let text = format!("({number} times since");
        eventually("the crash is shown", || {
            let status = place.client().status();
            status.is_ok_and(|status| {
                let mut conditions = status.conditions.iter();
                conditions.any(|one| one.name == "router_crashed" && one.message.contains(&text))
            })
        });
        assert_eq!(
            place.client().attachment(&of("pod")).unwrap().addresses,
            before
        );
    }
    // A closed terminal stops nothing.
    send(&router, Signal::SIGHUP);
    eventually("SIGHUP is logged", || {
        router.log().contains("SIGHUP ignored")
    });
    assert!(place.client().status().is_ok());

    // Whoever kills the process that they started, ends the whole router.
    router.kill().unwrap();
    let router = start();
    assert_eq!(
        place.client().attachment(&of("pod")).unwrap().addresses,
        before
    );
    place.client().detach(&of("pod").into()).unwrap();
    stop(router);
    assert!(place.bridge().is_none() && !place.socket().exists());

    // Kubernetes and systemd have to see a router that cannot recover.
    let mut router = start();
    let status = loop {
        let last = child(&router);
        kill(last.unwrap(), Signal::SIGKILL).unwrap();
        eventually("it starts again or gives up", || {
            let is_new = child(&router).is_some_and(|pid| Some(pid) != last);
            is_new || !is_alive(&router)
        });
        if let Some(status) = router.child.try_wait().unwrap() {
            break status;
        }
    };
    assert_eq!(status.code(), Some(1));
}

/// Whether a child process has not ended. Does not remove it.
/// A pod with surge starts like this after a reboot. A thread that ends late would prevent the fork.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn supervisor_starts_no_thread_before_its_router() {
    let place = Place::new();
    stop(place.start(&[]));
    let mut launch = place.supervised(&["--replace"]);
    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--kill-child"]);
    launch.command = wrap(unshare, &launch.command);
    let _router = launch.start(&place.netns, is_up).unwrap();
    // The supervisor is 1, and a thread would have taken the next ID.
    let holder = std::fs::read_to_string(place.dir.path().join("state/lock")).unwrap();
    assert_eq!(holder, "process 2\n");
}

fn is_alive(router: &Router) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", router.child.id()));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn supervised_router_does_not_repeat_a_start_that_cannot_succeed() {
    let place = Place::new();
    for (args, status, says) in [(["--range=none"], 64, "--range"), (["--tap=lo"], 1, "lo")] {
        let (code, said) = place.supervised(&args).fail(&place.netns).unwrap();
        assert_eq!(
            (
                code,
                said.lines()
                    .filter(|line| line.starts_with("weft: "))
                    .count()
            ),
            (Some(status), 1),
            "{said}"
        );
        assert!(said.contains(says), "{said}");
    }
}

/// A first start must not move the host's containers to another network.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn network_is_not_installed_before_that_of_others() {
    let place = Place::new();
    let [bin, conf] = ["bin", "conf"].map(|name| place.dir.path().join(name));
    std::fs::create_dir(&bin).unwrap();
    std::fs::create_dir(&conf).unwrap();
    std::fs::write(conf.join("87-other.conflist"), "{}").unwrap();
    let flags = [("cni-bin-dir", &bin), ("cni-conf-dir", &conf)];
    let flags = flags.map(|(name, dir)| format!("--{name}={}", dir.display()));
    let _router = place.start(&flags.each_ref().map(String::as_str));
    eventually("the plugin is installed", || bin.join("weft-cni").exists());
    assert_eq!(std::fs::read_dir(&conf).unwrap().count(), 1);
}

/// Docker sets the policy, and may set it again.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn firewall_exceptions_are_removed_with_the_bridge() {
    let place = Place::new();
    let iptables = |line: &str| shell(&place.netns, &format!("iptables {line}")).unwrap();
    iptables("-P FORWARD DROP");
    let router = place.start(&[]);
    assert!(iptables("-S FORWARD").contains("-i weft -j ACCEPT"));
    iptables("-P FORWARD ACCEPT");
    stop(router);
    assert_eq!(iptables("-S FORWARD"), "-P FORWARD ACCEPT\n");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn second_router_is_refused() {
    let place = Place::new();
    let _router = place.start(&[]);
    let pod = place.client().attach(&request("pod", "weft")).unwrap();
    let bridge = place.bridge();
    let state = place.dir.path().join("other");
    let state = state.to_str().unwrap();
    let socket = place.dir.path().join("other.sock");
    let socket = socket.to_str().unwrap();
    let ports = [
        "--control-port=7783",
        "--vxlan-port=7784",
        "--metrics-address=off",
        "--health-address=off",
    ];
    for (args, says) in [
        (vec![], "TCP [::]:6783"),
        (vec![], "UDP [::]:6783"),
        (ports.to_vec(), "the state directory"),
        (
            [&ports[..], &["--state-dir", state]].concat(),
            "the API socket",
        ),
        (
            [&ports[..], &["--state-dir", state, "--socket", socket]].concat(),
            "--bridge and --tap",
        ),
    ] {
        let (status, said) = place.fail(&args);
        assert_eq!(status, Some(1), "{said}");
        assert!(said.contains(says), "{args:?}: {said}");
    }
    let index = |bridge: Option<hostnet::Link>| bridge.map(|link| (link.index, link.mac));
    assert_eq!(index(place.bridge()), index(bridge));
    assert_eq!(place.client().attachment(&of("pod")).unwrap(), pod);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn nothing_remains_after_a_failed_start() {
    let place = Place::new();
    let netlink = &mut Netlink::open_in(&place.netns).unwrap();
    netlink
        .add_bridge("taken", &hostnet::BridgeOptions::default())
        .unwrap();
    let count = netlink.links().unwrap().len();
    for (args, says) in [
        (&["--bridge=taken"][..], "--bridge"),
        (&["--tap=taken"], "taken"),
        (&["--tap=lo"], "lo"),
    ] {
        let (status, said) = place.fail(args);
        assert_eq!(status, Some(1), "{said}");
        assert!(said.contains(says), "{said}");
        assert_eq!(
            netlink.links().unwrap().len(),
            count,
            "{args:?} left an interface"
        );
        assert!(!place.socket().exists());
    }
}

/// A LAN inside the default range is refused before anything is created. The error suggests a free
/// range.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn range_in_use_is_refused_at_the_first_start() {
    let place = Place::new();
    let lan = |place: &Place| {
        let mut netlink = Netlink::open_in(&place.netns).unwrap();
        let options = hostnet::BridgeOptions::default();
        let index = netlink.add_bridge("lan", &options).unwrap();
        let address = "10.40.1.2/24".parse().unwrap();
        netlink.add_address(index, address).unwrap();
        netlink.set_up(index).unwrap();
    };
    lan(&place);
    for _ in 0..2 {
        let (status, said) = place.fail(&[]);
        assert_eq!(status, Some(1), "{said}");
        assert!(said.contains("the route to 10.40.1.0/24 by lan"), "{said}");
        assert!(said.contains("--range 10.48.0.0/12"), "{said}");
        assert!(place.bridge().is_none());
    }
    // The Service range of k3s.
    let mut launch = place.launch(&["--range=10.64.0.0/12"]);
    launch.command.env("KUBERNETES_SERVICE_HOST", "10.65.0.1");
    let (_, said) = launch.fail(&place.netns).unwrap();
    assert!(said.contains("10.65.0.1, the API server"), "{said}");
    drop(place.start(&["--range=10.48.0.0/12"]));

    // A machine that already was a node starts anyway, with a warning (I7).
    let place = Place::new();
    drop(place.start(&[]));
    lan(&place);
    let _router = place.start_until(&[], |status| {
        let mut conditions = status.conditions.iter();
        conditions.any(|told| told.name == "range_in_use" && told.message.contains("10.40.1.0/24"))
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn route_with_several_next_hops_conflicts() {
    let place = Place::new();
    let script =
        "ip link add one type veth peer name two && ip link set one up && ip link set two up &&
        ip address add 192.0.2.1/24 dev one && ip address add 198.51.100.1/24 dev two &&
        ip route add 10.40.0.0/16 nexthop via 192.0.2.9 nexthop via 198.51.100.9";
    shell(&place.netns, script).unwrap();
    let (_, said) = place.fail(&[]);
    let refusal = "the route to 10.40.0.0/16 by several interfaces";
    assert!(said.contains(refusal), "{said}");
}

/// systemd and Kubernetes close the log's pipe when they restart.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn router_survives_without_a_reader_of_its_log() {
    let place = Place::new();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let spawn = || {
        let mut command = place.launch(&["--log-level=debug"]).command;
        command.stdout(writer.try_clone()?).stderr(writer).spawn()
    };
    let child = place.netns.run(spawn).unwrap().unwrap();
    let dir = place.dir.path().to_owned();
    let mut router = Router { child, dir };
    eventually("the router comes up", || {
        place.client().attach(&request("pod", "weft")).is_ok()
    });
    place.client().detach(&of("pod").into()).unwrap();
    assert!(router.child.try_wait().unwrap().is_none());
}

/// With the capabilities of the systemd unit, and those of the manifest.
#[test]
#[ignore = "needs root: .ci/run"]
fn capabilities_suffice_for_the_priority_of_workers() {
    let unit = include_str!("../../../deploy/weft.service");
    let prefix = "CapabilityBoundingSet=";
    let unit = unit.lines().find_map(|line| line.strip_prefix(prefix));
    let unit = unit.unwrap().to_lowercase().replace("cap_", "+");
    for capabilities in [unit.replace(' ', ","), "+net_admin,+sys_nice".to_owned()] {
        let place = Place::new();
        let mut setpriv = Command::new("setpriv");
        setpriv.arg(format!("--bounding-set=-all,{capabilities}"));
        let mut launch = place.launch(&[]);
        launch.command = wrap(setpriv, &launch.command);
        let _router = launch.start(&place.netns, |_| true).unwrap();
        let status = place.status();
        let nice = format!("nice={}", datapath::WORKER_NICE);
        assert!(status.overlay.offloads.contains(&nice), "{capabilities}");
    }
}

/// Scripts can start a router and wait for it without polling.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn status_wait_ends_when_the_node_is_ready() {
    let place = Place::new();
    let waiting = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| place.wait("--wait=2m"));
        // The wait begins before the router's socket exists.
        std::thread::sleep(Duration::from_millis(200));
        let _router = place.start_until(&[], |_| true);
        waiting.join().unwrap()
    });
    assert_eq!(waiting.0, Some(0), "{}", waiting.1);
    assert!(waiting.1.starts_with("health     "), "{}", waiting.1);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn liveness_and_readiness_differ() {
    let place = Place::new();
    let router = place.start(&[]);
    eventually("ready", || place.get("/readyz") == (200, "ok\n".to_owned()));
    let (status, metrics) = place.get("/metrics");
    assert_eq!(status, 200);
    // That of the bridge, and soon that of the router's endpoint.
    let used =
        |count| metrics.contains(&format!("weft_ipam_addresses{{state=\"used\"}} {count}\n"));
    assert!(used(1) || used(2), "{metrics}");
    drop(router);
    let (status, said) = place.wait("--wait=100ms");
    assert_eq!(status, Some(1));
    assert!(said.contains("not ready after 100ms: "), "{said}");

    // A node whose peer does not answer has no address range. It is alive, but cannot attach pods.
    let place = Place::new();
    let _router = place.start_until(&["--ipam-init=", "--peer=192.0.2.9"], |_| true);
    assert_eq!(place.get("/healthz").0, 200);
    let (status, reasons) = place.get("/readyz");
    assert_eq!(status, 503);
    assert!(reasons.contains("no address can be allocated"), "{reasons}");
    eventually("the wait ends with the reason", || {
        let (status, said) = place.wait("--wait=1s");
        assert_eq!(status, Some(1), "{said}");
        said.contains("not ready after 1s: no address can be allocated: ")
    });
    // The request waits until its deadline, because the peer may answer at any moment.
    let hasty = Client::new(place.socket(), Duration::from_millis(100));
    let unanswered = hasty.attach(&request("early", "weft")).unwrap_err();
    assert!(!matches!(unanswered, ClientError::Api(_)), "{unanswered}");
    let refused = place.client().attach(&request("pod", "weft")).unwrap_err();
    let text = refused.to_string();
    assert!(text.contains("no address range yet"), "{text}");
    assert!(text.contains("(192.0.2.9:6783: "), "{text}");
    assert_eq!(code::<Attachment>(Err(refused)), ErrorCode::NotReady);
}
