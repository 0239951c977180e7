//! Whole routers with an API server. They connect to each other, accept pods, and take over the
//! addresses of a deleted node.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use control::{AttachRequest, Client, Encapsulation, PeerState, Status};
use hostnet::Netlink;
use lab::interrupt::Interrupt;
use lab::probe::port;
use lab::router::{Launch, Router, SOCKET, client, wait};
use lab::world::World;
use serde_json::json;
use tempfile::TempDir;
use tokio::runtime::{EnterGuard, Runtime};

use crate::apiserver::{ApiServer, Fault};
use crate::cluster::{PATIENCE, Stranger, WEFT, cluster, eventually, pings, sh};
use crate::forbidden::Forbidden;
use crate::network_policy::await_rules;
use crate::runtime::{Call, PodNs};

/// A member's configuration file.
const SETTINGS: &str = "weft.toml";

/// A router that gets its peers from the cluster.
pub(crate) struct Member {
    pub(crate) name: &'static str,
    pub(crate) process: Router,
    pub(crate) dir: TempDir,
    /// Dropped after the process that runs in it.
    pub(crate) machine: Stranger,
}

impl Member {
    fn start(name: &'static str, machine: Stranger, kubeconfig: &Path) -> Self {
        Self::start_with(name, machine, kubeconfig, "")
    }

    /// Starts a router with this configuration file.
    fn start_with(
        name: &'static str,
        machine: Stranger,
        kubeconfig: &Path,
        settings: &str,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["bin", "conf"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        std::fs::write(dir.path().join(SETTINGS), settings).unwrap();
        Self::start_in(dir, name, machine, kubeconfig)
    }

    /// Starts a router with the state in this directory.
    pub(crate) fn start_in(
        dir: TempDir,
        name: &'static str,
        machine: Stranger,
        kubeconfig: &Path,
    ) -> Self {
        let process = Self::spawn(&dir, name, &machine, kubeconfig);
        Self {
            name,
            process,
            dir,
            machine,
        }
    }

    pub(crate) fn restart(&mut self, kubeconfig: &Path) {
        self.process.kill().unwrap();
        self.process = Self::spawn(&self.dir, self.name, &self.machine, kubeconfig);
    }

    /// Sets the configuration file for the next start.
    pub(crate) fn configure(&self, settings: &str) {
        std::fs::write(self.dir.path().join(SETTINGS), settings).unwrap();
    }

    fn spawn(dir: &TempDir, name: &str, machine: &Stranger, kubeconfig: &Path) -> Router {
        let path = |name: &str| dir.path().join(name);
        let config = format!("--config={}", path(SETTINGS).display());
        let mut launch = Launch::new(WEFT, dir.path(), &["--kubernetes", "--name", name, &config]);
        let command = launch.command.env("KUBECONFIG", kubeconfig);
        command.args(["--metrics-address=off", "--password-secret=weft-password"]);
        let settings = std::fs::read_to_string(path(SETTINGS)).unwrap();
        if !settings.starts_with("network =") {
            command.arg("--cni-bin-dir").arg(path("bin"));
            command.arg("--cni-conf-dir").arg(path("conf"));
        }
        let (child, dir) = (launch.spawn(&machine.netns).unwrap(), dir.path().into());
        Router { child, dir }
    }

    pub(crate) fn client(&self) -> Client {
        client(self.dir.path())
    }

    pub(crate) fn status(&self) -> Option<Status> {
        self.client().status().ok()
    }

    /// Waits for a status. The limit leaves room for the router's timers of up to 30 seconds.
    #[track_caller]
    pub(crate) fn until(&self, wanted: impl Fn(&Status) -> bool) -> Status {
        let end = Instant::now() + 2 * PATIENCE;
        wait(self.dir.path(), None, end, &Interrupt::default(), wanted).unwrap()
    }

    pub(crate) fn await_link(&self) {
        self.until(|status| {
            status.ipam.ready && status.peers.iter().any(|peer| peer.state == PeerState::Up)
        });
    }

    fn conflist(&self) -> PathBuf {
        self.dir.path().join("conf/10-weft.conflist")
    }

    pub(crate) fn log(&self) -> String {
        self.process.log()
    }
}

fn kubeconfig(server: &ApiServer, dir: &Path) -> PathBuf {
    let file = dir.join("kubeconfig");
    let text = format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: c\n\
         clusters: [{{name: c, cluster: {{server: 'http://{}'}}}}]\n\
         contexts: [{{name: c, context: {{cluster: c, user: u, namespace: kube-system}}}}]\n\
         users: [{{name: u, user: {{}}}}]\n",
        server.address
    );
    std::fs::write(&file, text).unwrap();
    file
}

/// For the API servers. The tests themselves do not wait in it.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().unwrap()
});

/// A network with an API server.
pub(crate) struct Kubernetes {
    pub(crate) server: ApiServer,
    pub(crate) kubeconfig: PathBuf,
    place: Stranger,
    pub(crate) world: World,
    _dir: TempDir,
    _inside: EnterGuard<'static>,
}

impl Kubernetes {
    pub(crate) fn start() -> Self {
        let world = cluster(1, 1, &[]);
        let (place, listener) = place_of_server(&world);
        let _inside = RUNTIME.enter();
        let server = ApiServer::on(listener);
        server.empty_secret();
        let dir = tempfile::tempdir().unwrap();
        Self {
            kubeconfig: kubeconfig(&server, dir.path()),
            server,
            place,
            world,
            _dir: dir,
            _inside,
        }
    }

    /// Starts the routers of n1 and n2 with this configuration file, and waits for their link.
    pub(crate) fn pair(&self, settings: &str) -> [Member; 2] {
        let members = [("n1", 111), ("n2", 112)]
            .map(|(name, host)| self.start_on(name, self.machine(name, host), settings));
        members.iter().for_each(Member::await_link);
        members
    }

    /// A machine with a Node.
    pub(crate) fn machine(&self, name: &str, host: u8) -> Stranger {
        let machine = Stranger::join(&self.world, host);
        let address = machine.address.to_string();
        self.server.set_node(name, &format!("uid-{name}"), &address);
        machine
    }

    /// Starts a router with this configuration file.
    pub(crate) fn start_on(&self, name: &'static str, machine: Stranger, settings: &str) -> Member {
        Member::start_with(name, machine, &self.kubeconfig, settings)
    }
}

/// A machine for an API server.
fn place_of_server(world: &World) -> (Stranger, TcpListener) {
    let place = Stranger::join(world, 110);
    let listener = port::tcp(&place.netns, (place.address, 6443)).unwrap();
    (place, listener)
}

/// Only the image is updated at first.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn routers_leave_the_config_map_once_the_manifest_allows_it() {
    let kube = Kubernetes::start();
    kube.server.refuse_registrations(Some(403));
    let [mut first, _second] = kube.pair("");
    let is_yes = |value: Option<&String>| value.is_some_and(|value| value == "yes");
    eventually("n1 is in the ConfigMap, and says why", || {
        is_yes(kube.server.config_map().get("admitted.n1"))
            && first.log().matches("cannot write a Registration").count() == 1
    });
    // A new admission makes it read the record at once, instead of after ten minutes.
    first.process.kill().unwrap();
    kube.server.refuse_registrations(None);
    kube.server.write_record("admitted.n1", "no");
    first.process = Member::spawn(&first.dir, "n1", &first.machine, &kube.kubeconfig);
    eventually("n1 has moved", || {
        !kube.server.config_map().contains_key("node.n1")
            && is_yes(kube.server.record().get("admitted.n1"))
    });
}

/// The API server's machine dies, and another one takes over its address, as with VRRP. The watch's
/// connection stays open, but never receives anything again.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn watch_recovers_from_a_lost_api_server() {
    let mut kube = Kubernetes::start();
    let (world, server, kubeconfig) = (&kube.world, &mut kube.server, &kube.kubeconfig);
    let machine = Stranger::join(world, 111);
    server.set_node("n1", "uid-n1", &machine.address.to_string());
    let member = Member::start("n1", machine, kubeconfig);
    eventually("the nodes are watched", || {
        server.requests("watch") > 0 && member.conflist().is_file()
    });

    let mut machine = Netlink::open_in(&kube.place.netns).unwrap();
    let cable = machine.link("eth0").unwrap().unwrap();
    machine.delete_link(cable.index).unwrap();
    let (place, listener) = place_of_server(world);
    let mut machine = Netlink::open_in(&place.netns).unwrap();
    let index = machine.link("eth0").unwrap().unwrap().index;
    machine.set_mac(index, cable.mac).unwrap();
    server.move_to(listener);
    server.set_node("n2", "uid-n2", "10.99.0.112");
    member.until(|status| {
        let mut targets = status.targets.iter();
        targets.any(|target| target.target.starts_with("10.99.0.112:"))
    });
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn routers_connect_and_take_over_addresses() {
    let kube = Kubernetes::start();
    let (world, server, kubeconfig) = (&kube.world, &kube.server, &kube.kubeconfig);

    let mut members = Vec::from(kube.pair(""));
    eventually("the nodes are written down and open", || {
        let record = server.record();
        members.iter().all(|member| {
            let condition = &server.node(member.name)["status"]["conditions"][0]["status"];
            record.contains_key(&format!("node.{}", member.name))
                && condition == "False"
                && member.conflist().is_file()
        })
    });

    assert_eq!(server.registrations(), ["n1", "n2"]);
    assert!(!server.config_map().contains_key("node.n1"));

    // They have generated a password, but do not encrypt frames.
    assert!(server.password().is_some());
    eventually("frames take VXLAN", || {
        members.iter().all(|member| {
            let status = member.status().unwrap();
            let overlay = &status.overlay;
            let mut peers = status.peers.iter();
            assert!(overlay.password_required && !overlay.encrypted);
            overlay.mtu == 1450 && peers.all(|peer| peer.encapsulation == Encapsulation::Vxlan)
        })
    });

    // The node takes the addresses of its pods with it.
    let request = AttachRequest {
        container_id: "c1".to_owned(),
        ifname: "eth0".to_owned(),
        ..AttachRequest::default()
    };
    let attached = members[1].client().attach(&request).unwrap();
    assert_eq!(attached.addresses.len(), 1);
    let mut second = members.pop().unwrap();
    second.process.kill().unwrap();
    server.delete_node("n2");
    // Its addresses come back.
    members[0].until(|status| {
        let peers = status.ipam.peers.iter();
        let mut second = peers.filter(|peer| peer.name.as_str() == "n2");
        second.all(|peer| peer.gone && peer.owned == peer.reserved)
    });
    eventually("the record says when", || {
        let record = server.record();
        record.contains_key("deleted.n2") && !record.contains_key("node.n2")
    });

    // Its block is freed a day later. When it returns with its state, it gets a new one.
    let status = members[0].status().unwrap();
    let reserved = |status: &Status| {
        let mut peers = status.ipam.peers.iter();
        peers
            .find(|peer| peer.name.as_str() == "n2")
            .unwrap()
            .reserved
    };
    assert_eq!(reserved(&status), 256);
    server.write_record("freed.n2", "1");
    let forget = control::RemoveRequest {
        name: "n2".parse().unwrap(),
        forget: true,
        reset_pool: false,
    };
    members[0].client().remove(&forget).unwrap();
    let machine = Stranger::join(world, 113);
    server.set_node("n2", "uid-n2b", &machine.address.to_string());
    let dir = std::mem::replace(&mut second.dir, tempfile::tempdir().unwrap());
    members.push(Member::start_in(dir, "n2", machine, kubeconfig));
    let status = members[1].until(|status| status.ipam.ready && status.ipam.block.is_some());
    assert_eq!(status.ipam.owned_elsewhere, []);
}

/// Policies and labels come from the API server. Without it, new pods are isolated where there are
/// policies, and all others go on.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn policies_of_the_cluster_apply() {
    let mut kube = Kubernetes::start();
    let (world, server, kubeconfig) = (&kube.world, &mut kube.server, &kube.kubeconfig);
    let machine = Stranger::join(world, 111);
    server.set_node("n1", "uid-n1", &machine.address.to_string());
    for namespace in ["shop", "open"] {
        server.set("namespaces", json!({"metadata": {"name": namespace}}));
    }
    let describe = |namespace: &str, name: &str, role: &str| {
        let pod = json!({
            "metadata": {"name": name, "namespace": namespace, "labels": {"role": role}},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": [{"name": "web", "containerPort": 80}]}]},
        });
        server.set("pods", pod);
    };
    let policy = json!({
        "metadata": {"name": "clients", "namespace": "shop"},
        "spec": {"podSelector": {}, "ingress": [{
            "from": [{"podSelector": {"matchLabels": {"role": "client"}}}], "ports": [{"port": "web"}],
        }]},
    });
    server.set("networkpolicies", policy);
    let mut member = Member::start("n1", machine, kubeconfig);
    let start = |member: &Member, namespace: &str, name: &str| {
        let pod = PodNs::new();
        let config = json!({
            "cniVersion": "1.0.0", "name": "weft", "type": "weft-cni", "socket": member.dir.path().join(SOCKET),
        });
        let args = format!("IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}");
        let call = Call {
            verb: "ADD",
            container_id: &pod.name,
            config,
        };
        let added = pod
            .execute_with(&member.machine.netns, &call, &args)
            .expect_json();
        let address = added["ips"][0]["address"].as_str().unwrap();
        let address: ipnet::Ipv4Net = address.parse().unwrap();
        let listener = port::tcp(&pod.netns, (address.addr(), 80)).unwrap();
        // A full queue would look like a policy.
        std::thread::spawn(move || listener.incoming().for_each(drop));
        (pod, address.addr())
    };
    let reaches = |from: &PodNs, to: std::net::Ipv4Addr| {
        let connect =
            || std::net::TcpStream::connect_timeout(&(to, 80).into(), Duration::from_millis(300));
        from.netns.run(connect).unwrap().is_ok()
    };
    let assert_denied = |from: &PodNs, to: &PodNs, address| {
        let leaks = Forbidden::matching(&to.netns, ["tcp flags == syn"]);
        assert!(!reaches(from, address), "{address} is reached");
        leaks.assert_none();
    };
    eventually("the router is ready", || member.conflist().is_file());
    describe("shop", "server", "server");
    describe("shop", "client", "client");
    describe("open", "other", "client");
    let (server_pod, address) = start(&member, "shop", "server");
    let (client, _) = start(&member, "shop", "client");
    let (other, other_address) = start(&member, "open", "other");
    eventually("the client is allowed", || reaches(&client, address));
    assert_denied(&other, &server_pod, address);
    let service = json!({
        "metadata": {"name": "front", "namespace": "shop"},
        "spec": {"clusterIP": "10.96.0.9", "selector": {"role": "server"}, "ports": [{"port": 8080, "targetPort": "web"}]},
    });
    server.set("services", service);
    for to in ["shop/front", "10.96.0.9", "role=server"] {
        let question = control::PolicyQuestion {
            from: "open/other".to_owned(),
            to: to.to_owned(),
            port: if to.contains('=') { "80" } else { "8080" }.to_owned(),
        };
        eventually(&format!("{to} stands for the server"), || {
            let answer = member.client().why(&question);
            answer.is_ok_and(|answer| {
                let control::JudgedConnection { server, port, .. } = answer.connection;
                (server.address, &port[..], answer.allowed) == (address.into(), "TCP 80", false)
            })
        });
    }
    // As kube-proxy does without endpoints.
    let reject = "table ip proxy { chain none {
        type filter hook prerouting priority 0; ip daddr 10.96.0.9 reject
    }; }";
    crate::cluster::nft(&member.machine.netns, reject);
    eventually("the Service is named", || {
        assert!(!reaches(&client, [10, 96, 0, 9].into()));
        let survey = member.client().survey(&Default::default()).unwrap();
        let mut failures = survey.reports[0].failures.iter().flatten();
        failures.any(|flow| flow.to.name == "front.shop.svc")
    });
    // A changed label counts at once.
    describe("shop", "client", "stranger");
    eventually("the client is cut off", || !reaches(&client, address));
    assert_denied(&client, &server_pod, address);
    describe("shop", "client", "client");
    eventually("the client is allowed again", || reaches(&client, address));
    // Administrators come first.
    server.set("clusternetworkpolicies", json!({
        "metadata": {"name": "nobody"},
        "spec": {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": [
            {"action": "Deny", "from": [{"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}}]},
        ]},
    }));
    eventually("the administrator's policy applies", || {
        !reaches(&client, address)
    });
    assert_denied(&client, &server_pod, address);
    server.delete("clusternetworkpolicies", "nobody");
    eventually("the administrator's policy is gone", || {
        reaches(&client, address)
    });

    server.stop();
    // The plugin fails if the router keeps waiting for the labels.
    let (late, late_address) = start(&member, "shop", "late");
    let (free, free_address) = start(&member, "open", "free");
    // The pod's labels are not known.
    assert_denied(&client, &late, late_address);
    assert_denied(&late, &other, other_address);
    assert!(
        pings(&member.machine.netns, late_address, 56),
        "its node reaches it"
    );
    eventually("no policy applies there", || reaches(&other, free_address));
    eventually("other pods go on", || reaches(&client, address));
    eventually("status names the pod", || {
        let conditions = member.status().unwrap().conditions;
        let mut conditions = conditions.iter();
        conditions
            .any(|one| one.name == "policies_without_labels" && one.message.contains("shop/late"))
    });
    // As after a reboot.
    for family in ["inet", "bridge"] {
        let delete = format!("delete table {family} weft_policy");
        crate::cluster::nft(&member.machine.netns, &delete);
    }
    member.restart(kubeconfig);
    await_rules(&member.machine.netns);
    assert_denied(&other, &server_pod, address);
    eventually("the client is allowed", || reaches(&client, address));
    eventually("the API server listens again", || {
        let listen = || TcpListener::bind((kube.place.address, 6443));
        let listener = kube.place.netns.run(listen).unwrap();
        listener.map(|listener| server.move_to(listener)).is_ok()
    });
    let late_pod = json!({
        "metadata": {"name": "late", "namespace": "shop", "labels": {"role": "server"}},
        "spec": {"nodeName": "n1", "containers": []},
    });
    server.set("pods", late_pod);
    eventually("the pod is known", || reaches(&late, other_address));
    drop(free);
}

/// Otherwise the node would be cut off, while Kubernetes places pods there.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn router_with_invalid_settings_uses_the_last_ones() {
    let kube = Kubernetes::start();
    let (world, server, kubeconfig) = (&kube.world, &kube.server, &kube.kubeconfig);
    let machine = Stranger::join(world, 111);
    server.set_node("n1", "uid-n1", &machine.address.to_string());
    let mut member = Member::start("n1", machine, kubeconfig);
    let settings = member.dir.path().join(SETTINGS);
    let network_is = |unavailable: &str| {
        eventually(&format!("NetworkUnavailable is {unavailable}"), || {
            server.node("n1")["status"]["conditions"][0]["status"] == unavailable
        });
    };
    network_is("False");
    // The copy of the last settings is unusable.
    let copy = member.dir.path().join("state/settings.toml");
    eventually("the settings are saved", || copy.is_file());
    std::fs::write(&copy, "[").unwrap();
    std::fs::write(&settings, "mtu = 70000").unwrap();
    member.restart(kubeconfig);
    network_is("True");
    for (text, mtu, is_valid) in [
        ("mtu = 1300", 1300, true),
        ("mtu = 70000", 1300, false),
        ("mtu: 1200", 1300, false),
        ("mtu = 1200", 1200, true),
    ] {
        std::fs::write(&settings, text).unwrap();
        member.restart(kubeconfig);
        let status = member.until(|status| status.ipam.ready);
        assert_eq!(status.overlay.mtu, mtu, "{text}");
        let mut conditions = status.conditions.iter();
        let told = conditions.find(|one| one.name == "settings_invalid");
        assert_eq!(told.is_none(), is_valid, "{text}: {told:?}");
        network_is("False");
        eventually("the settings are saved", || {
            let saved = std::fs::read_to_string(&copy).unwrap();
            saved.contains(&format!("mtu = {mtu}"))
        });
        let reasons = status.not_ready.iter();
        assert_eq!(
            reasons
                .filter(|why| told.is_some_and(|told| told.message == **why))
                .count(),
            usize::from(!is_valid)
        );
    }
}

/// The peers' addresses are only known to the API server.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn node_address_inside_the_range_is_reported() {
    let kube = Kubernetes::start();
    let (world, server, kubeconfig) = (&kube.world, &kube.server, &kube.kubeconfig);
    let machines = [111, 112].map(|host| Stranger::join(world, host));
    server.set_node("n1", "uid-n1", &machines[0].address.to_string());
    server.set_node("n2", "uid-n2", &machines[1].address.to_string());
    let [first, second] = machines;
    let running = Member::start("n1", first, kubeconfig);
    running.until(|status| status.ipam.ready);
    server.set_node("n3", "uid-n3", "10.40.1.9");

    let mut new = Member::start("n2", second, kubeconfig);
    assert_eq!(new.process.wait().unwrap().code(), Some(1));
    let refusal = "the range 10.32.0.0/12 is in use on this machine by the node 10.40.1.9";
    assert!(new.log().contains(refusal), "{}", new.log());
    eventually("the node that runs says it", || {
        let conditions = running.status().unwrap().conditions;
        conditions
            .iter()
            .any(|told| told.name == "range_in_use" && told.message.contains("10.40.1.9"))
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn admin_network_policies_are_read_or_named_as_unreadable() {
    const KINDS: [&str; 2] = ["adminnetworkpolicies", "baselineadminnetworkpolicies"];
    let kube = Kubernetes::start();
    let (server, kubeconfig) = (&kube.server, &kube.kubeconfig);
    let machine = Stranger::join(&kube.world, 111);
    server.set_node("n1", "uid-n1", &machine.address.to_string());
    let create = |kind, name: &str, mut spec: serde_json::Value| {
        spec["subject"] = json!({"namespaces": {}});
        spec["ingress"] = json!([{"action": "Allow", "from": [{"namespaces": {}}]}]);
        server.set(kind, json!({"metadata": {"name": name}, "spec": spec}));
    };
    let count = |member: &Member| member.status().and_then(|status| status.node.policies);
    let messages = |member: &Member| {
        let conditions = member.status().into_iter().flat_map(|all| all.conditions);
        let conditions = conditions.filter(|one| one.name.starts_with("polic"));
        conditions.map(|one| one.message).collect::<Vec<_>>()
    };
    create(KINDS[0], "tenants", json!({"priority": 5}));
    create(KINDS[1], "default", json!({}));

    // A ClusterRole that hides one kind, and a cluster without the other's definition.
    server.fail(KINDS[0], Fault::Status(403));
    server.fail(KINDS[1], Fault::Status(404));
    let mut member = Member::start("n1", machine, kubeconfig);
    eventually(
        "the router names what it may not read",
        || matches!(&messages(&member)[..], [one] if one.contains("AdminNetworkPolicy")),
    );

    member.restart(kubeconfig);
    eventually("both kinds apply", || count(&member) == Some(2));
    assert_eq!(messages(&member), [""; 0]);
    server.delete(KINDS[1], "default");
    create(KINDS[0], "tenants", json!({"priority": 5000}));
    eventually("the router follows", || {
        let is_named = |one: &String| one.starts_with("AdminNetworkPolicy tenants: ");
        count(&member) == Some(1) && messages(&member).iter().any(is_named)
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn late_interface_is_reported_until_the_router_starts_on_it() {
    let kube = Kubernetes::start();
    let mut node = kube.start_on("n1", kube.machine("n1", 111), "node_address = 'vpn0'");
    let is_reported = |status: &Status| {
        status
            .conditions
            .iter()
            .any(|one| one.name == "node_interface")
    };
    node.until(is_reported);
    sh(
        &node.machine.netns,
        "ip link add vpn0 up type bridge; ip address add 198.51.100.1/24 dev vpn0",
    );
    eventually("it starts again", || {
        node.process.child.try_wait().unwrap().is_some()
    });
    node.restart(&kube.kubeconfig);
    // The Node does not list that address.
    let status = node.until(|status| {
        status
            .conditions
            .iter()
            .any(|one| one.message.contains("198.51.100."))
    });
    assert!(!is_reported(&status));
}
