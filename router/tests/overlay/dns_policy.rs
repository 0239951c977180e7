//! Policies by DNS name, with a router, resolvers and a machine that has all outside addresses.

mod node;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use control::{Client, FlowQuery, PolicyAnswer, PolicyQuestion, PolicyTrial, SurveyRequest};
use hostnet::kernel::Feature;
use hostnet::netns::NetNs;
use lab::layout::Families;
use lab::world::{World, WorldOptions};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{PATIENCE, Stranger, build, counter, eventually, nft, options, sh, udp, v4};
use crate::dns::look_up;
use crate::forbidden::Forbidden;
use crate::handover::reload;
use crate::network_policy::{Policies, answers, connect, echo, establish};
use crate::zone::{self, HOSTS, ask, host, query};

/// The resolver outside, and another that nobody trusts.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 200);
const UNTRUSTED: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 53);
/// A Service whose pod is on the node, and NodeLocal DNS.
const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
const CACHE: Ipv4Addr = Ipv4Addr::new(169, 254, 20, 10);
const OUTSIDE6: &str = "fd99::c8";
const DNS: &str =
    "[{udp: {destinationPort: {number: 53}}}, {tcp: {destinationPort: {number: 53}}}]";
const ALL: &str = "[{networks: [0.0.0.0/0, '::/0']}]";

/// One node. Its pods are the subject of the policy, a DNS server, and another subject.
struct Scene {
    outside: Stranger,
    world: World,
    policies: Policies,
}

impl Scene {
    fn new(supervised: bool) -> Self {
        let policies = Policies::new();
        let resolvers = format!("{OUTSIDE},{OUTSIDE6},{SERVICE},{CACHE}");
        let further = ["--range", "dual", "--policy-resolvers", &resolvers];
        let args = [&policies.args()[..], &further].concat();
        let world = build(&WorldOptions {
            supervised,
            ..options(Families::Dual, (1, 3), 1500, &args)
        });
        let (outside, node) = (Stranger::join(&world, 200), &world.nodes[0].netns);
        for (network, gateway) in HOSTS.into_iter().zip([&OUTSIDE.to_string(), OUTSIDE6]) {
            sh(
                &outside.netns,
                &format!("ip link set lo up; ip route add local {network} dev lo"),
            );
            sh(node, &format!("ip route add {network} via {gateway}"));
        }
        // The first policy would add these qdiscs, and a new one drops frames for a moment.
        sh(
            node,
            "for port in weft $(ip -o link show master weft | cut -d' ' -f2 | cut -d@ -f1 | tr -d :); do
                tc qdisc replace dev $port clsact
            done",
        );
        // Larger fragments would be lost once, to path MTU discovery.
        sh(&outside.netns, "ip link set eth0 mtu 1300");
        let dns = v4(&world.pods[1]);
        sh(
            node,
            &format!("ip route add {SERVICE} via {OUTSIDE}; ip address add {CACHE} dev lo"),
        );
        nft(node, &format!(
            "table ip cluster {{
                chain service {{ type nat hook prerouting priority -100; ip daddr {SERVICE} dnat to {dns}; }}
                chain to_cache {{ type filter hook prerouting priority -300; ip daddr {CACHE} notrack; }}
                chain from_cache {{ type filter hook output priority -300; ip saddr {CACHE} notrack; }}
            }}"
        ));
        for address in [
            OUTSIDE.into(),
            UNTRUSTED.into(),
            OUTSIDE6.parse::<IpAddr>().unwrap(),
        ] {
            zone::serve(&outside.netns, (address, 53));
        }
        zone::serve(&world.pods[1].netns, (dns, 53));
        zone::serve(node, (CACHE, 53));
        echo(&outside.netns);
        Self {
            outside,
            world,
            policies,
        }
    }

    fn pod(&self) -> &NetNs {
        &self.world.pods[0].netns
    }

    fn client(&self) -> Client {
        Client::new(&self.world.nodes[0].layout.socket, PATIENCE)
    }

    /// A policy for all pods but the DNS server.
    fn manifest(rules: &str, is_audited: bool) -> String {
        format!(
            "{{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy,
              metadata: {{name: names, annotations: {{weft/audit: '{is_audited}'}}}},
              spec: {{tier: Admin, priority: 1, egress: [{rules}], subject: {{pods: {{
                namespaceSelector: {{}}, podSelector: {{matchExpressions: [
                  {{key: name, operator: NotIn, values: [node1-pod2]}}]}}}}}}}}}}"
        )
    }

    fn rules(names: &str) -> String {
        format!(
            "{{action: Accept, to: {ALL}, protocols: {DNS}}},
             {{action: Deny, to: [{{networks: [198.18.9.0/24]}}]}},
             {{action: Accept, to: [{{domainNames: [{names}]}}], protocols: [
               {{tcp: {{destinationPort: {{number: 80}}}}}}, {{udp: {{destinationPort: {{number: 80}}}}}}]}},
             {{action: Deny, to: {ALL}}}"
        )
    }

    /// Applies a manifest, and waits until the kernel has it.
    fn apply(&self, manifest: &str) {
        let generation = || {
            sh(
                &self.world.nodes[0].netns,
                "nft list set inet weft_policy generation 2>&1 || true",
            )
        };
        let before = generation();
        self.policies.write("names", manifest);
        eventually("the kernel has the policy", || generation() != before);
    }

    fn allow(&self, names: &str) {
        self.apply(&Self::manifest(&Self::rules(names), false));
    }

    #[track_caller]
    fn look_up(&self, resolver: impl Into<IpAddr>, name: &str) -> IpAddr {
        look_up(self.pod(), resolver.into(), name, false).unwrap()[0]
    }

    #[track_caller]
    fn assert_denied(&self, address: IpAddr) {
        let ip = if address.is_ipv4() { "ip" } else { "ip6" };
        let leaks = Forbidden::matching(
            &self.outside.netns,
            [format!("{ip} daddr {address} tcp flags syn")],
        );
        assert!(connect(self.pod(), address).is_none(), "{address}");
        leaks.assert_none();
    }

    fn why(&self, to: &str, port: &str) -> PolicyAnswer {
        let [from, to, port] = ["lab/node1-pod1", to, port].map(str::to_owned);
        self.client()
            .why(&PolicyQuestion { from, to, port })
            .unwrap()
    }

    /// Waits for the record of a denial. Returns the server as it is shown, and the reason.
    fn denial(&self, server: IpAddr) -> (String, String) {
        let mut found = None;
        eventually("the denial is listed", || {
            let mut all = self.client().denied().unwrap().connections.into_iter();
            found = all.find(|one| one.connection.server.address == server);
            found.is_some()
        });
        let found = found.unwrap();
        (found.connection.server.to_string(), found.reason)
    }

    fn signal(&self, signal: Signal) {
        let node = &self.world.nodes[0];
        let pid = node.supervised_pid().or(node.router_pid()).unwrap();
        kill(Pid::from_raw(pid.cast_signed()), signal).unwrap();
        // The threads stop one by one.
        let is_stopped = |thread: std::fs::DirEntry| {
            let status = std::fs::read_to_string(thread.path().join("status"));
            status.map_or(true, |status| status.contains("T (stopped)"))
        };
        eventually("the router has stopped", || {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task"))
                .into_iter()
                .flatten();
            signal != Signal::SIGSTOP || threads.flatten().all(is_stopped)
        });
    }
}

#[track_caller]
fn assert_open(stream: &mut TcpStream, when: &str) {
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    assert!(answers(stream), "the connection has ended {when}");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn each_form_of_answer_allows_its_addresses() {
    let scene = Scene::new(false);
    assert!(!sh(&scene.world.nodes[0].netns, "nft list ruleset").contains("answers"));
    scene.allow("'*.shop.test', H9.Example.Test.");
    let (pod, six) = (scene.pod(), OUTSIDE6.parse().unwrap());
    let resolvers: [IpAddr; 4] = [OUTSIDE.into(), SERVICE.into(), CACHE.into(), six];
    for (first, resolver) in (3000..).step_by(1000).zip(resolvers) {
        for (number, name) in [
            (1, "h1.a.Shop.TEST"),
            (2, "via-h2-shop.test"),
            (3, "via-via-h3-shop.test"),
        ] {
            let name = name.replace(&format!("h{number}"), &format!("h{}", first + number));
            assert_eq!(scene.look_up(resolver, &name), host(first + number)[0]);
            establish(pod, host(first + number)[0]);
        }
        look_up(
            pod,
            resolver,
            &format!("many{}.shop.test", first + 100),
            true,
        )
        .unwrap();
        establish(pod, host(first + 199)[0]);
        for family in [0, 1] {
            ask(
                pod,
                resolver,
                &format!("many{}.shop.test", first + 400),
                family,
            )
            .unwrap();
            establish(pod, host(first + 499)[family]);
        }
    }
    establish(pod, scene.look_up(OUTSIDE, "h9.example.test"));

    // The shortcut would hide the later answers on a busy socket.
    let socket = udp(pod, ([0_u8; 4], 0));
    for number in 10_000..11_000 {
        socket
            .send_to(&query(&format!("h{number}.shop.test"), 0), (SERVICE, 53))
            .unwrap();
        socket.recv(&mut [0]).unwrap();
    }
    establish(pod, host(10_999)[0]);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn other_answers_allow_nothing_and_denials_say_why() {
    let scene = Scene::new(false);
    scene.allow("'*.shop.test'");
    let (pod, node) = (scene.pod(), &scene.world.nodes[0]);
    let other_name = scene.look_up(OUTSIDE, "h1.other.test");
    let untrusted = scene.look_up(UNTRUSTED, "h2.shop.test");
    let denied_before = scene.look_up(OUTSIDE, "h2304.shop.test");
    let of_unwatched = look_up(
        &scene.world.pods[1].netns,
        OUTSIDE.into(),
        "h3.other.test",
        false,
    );
    // Another pod answers a question that nobody has asked it.
    let socket = udp(pod, ([0_u8; 4], 0));
    let to = SocketAddr::from((
        v4(&scene.world.pods[0]),
        socket.local_addr().unwrap().port(),
    ));
    let forged = zone::reply(&query("h4.shop.test", 0)).unwrap();
    udp(&scene.world.pods[2].netns, ([0_u8; 4], 53))
        .send_to(&forged, to)
        .unwrap();
    sh(&node.netns, "ip address add 198.19.0.1 dev lo");
    echo(&node.netns);
    echo(&scene.world.pods[1].netns);
    let inside = [
        v4(&scene.world.pods[1]),
        node.layout.address,
        [198, 19, 0, 1].into(),
    ];
    for address in inside {
        scene.look_up(
            OUTSIDE,
            &format!("a{}.shop.test", address.to_string().replace('.', "-")),
        );
    }
    // The router has read all answers before this one.
    let allowed = scene.look_up(OUTSIDE, "h5.shop.test");
    let mut stream = establish(pod, allowed);

    for address in [
        other_name,
        untrusted,
        denied_before,
        of_unwatched.unwrap()[0],
        host(4)[0],
        host(5)[1],
    ] {
        scene.assert_denied(address);
        assert!(!scene.why(&address.to_string(), "80").allowed);
    }
    for address in inside {
        assert!(
            connect(pod, address).is_none() && !scene.why(&address.to_string(), "80").allowed,
            "{address}"
        );
    }
    assert_eq!(scene.denial(other_name).0, "h1.other.test (198.18.0.1)");
    assert!(scene.denial(untrusted).1.contains("No trusted resolver"));
    assert!(scene.denial(inside[1].into()).1.contains("is a node"));
    for (name, port, expected) in [
        ("H5.shop.test.", "80", true),
        ("h5.shop.test", "81", false),
        ("new.shop.test", "80", true),
        ("shop.test", "80", false),
        ("h2304.shop.test", "80", false),
    ] {
        assert_eq!(scene.why(name, port).allowed, expected, "{name} {port}");
    }
    assert!(scene.why("shop.test", "80").remedies[0].contains(r#"domainNames: ["shop.test"]"#));

    // Other changes leave a connection alone, and the removal of its name ends it.
    scene.allow("h5.shop.test, '*.other.test'");
    assert_open(&mut stream, "when its name was narrowed");
    establish(pod, other_name);
    let manifests = Scene::manifest(&Scene::rules("'*.other.test'"), false);
    let trial = scene
        .client()
        .try_policies(&PolicyTrial { manifests })
        .unwrap();
    assert!(
        trial
            .changes
            .iter()
            .all(|one| one.to == "h5.shop.test" && !one.allowed),
        "{trial:?}"
    );
    assert_eq!(
        (trial.changes.is_empty(), trial.cut[0].server.address),
        (false, allowed)
    );
    scene.allow("'*.other.test'");
    stream
        .set_read_timeout(Some(Duration::from_millis(300)))
        .unwrap();
    assert!(!answers(&mut stream));
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn audit_yields_the_allowlist_and_its_connections_survive_it() {
    let scene = Scene::new(false);
    scene.apply(&Scene::manifest(
        &format!("{{action: Deny, to: {ALL}}}"),
        true,
    ));
    let mut stream = establish(scene.pod(), scene.look_up(SERVICE, "via-h1-cdn.test"));
    assert_eq!(scene.denial(host(1)[0]).0, "via-h1-cdn.test (198.18.0.1)");
    let flows = Some(FlowQuery {
        to: Some("via-h1-cdn.test".to_owned()),
        ..FlowQuery::default()
    });
    let request = SurveyRequest {
        flows,
        ..SurveyRequest::default()
    };
    eventually("the flow has the name", || {
        stream
            .write_all(&[1])
            .and_then(|()| stream.read_exact(&mut [0]))
            .unwrap();
        let rows = scene.client().survey(&request).unwrap().flows.rows;
        rows.iter().any(|row| row.to.name == "via-h1-cdn.test")
    });
    scene.allow("via-h1-cdn.test");
    scene.assert_denied(host(2)[0]);
    assert_open(&mut stream, "when the audit ended");
}

/// The router is stopped between the answer and the packet, so the outcome depends on no race.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn first_packet_waits_for_its_answer_or_status_says_that_it_cannot() {
    let scene = Scene::new(false);
    scene.allow("'*.shop.test'");
    let has_queue = !Feature::Queue.is_missing().unwrap();
    let (server, client) = (
        udp(&scene.outside.netns, ([0_u8; 16], 80)),
        udp(scene.pod(), ([0_u8; 16], 0)),
    );
    for (number, family) in [(1, 0), (2, 1)] {
        scene.signal(Signal::SIGSTOP);
        ask(
            scene.pod(),
            OUTSIDE.into(),
            &format!("h{number}.shop.test"),
            family,
        )
        .unwrap();
        client.send_to(b"never", (host(99)[family], 80)).unwrap();
        client
            .send_to(b"first", (host(number)[family], 80))
            .unwrap();
        scene.signal(Signal::SIGCONT);
        if !has_queue {
            establish(scene.pod(), host(number)[family]);
            client
                .send_to(b"again", (host(number)[family], 80))
                .unwrap();
        }
        let mut arrived = [0; 5];
        server.recv(&mut arrived).unwrap();
        assert_eq!(&arrived, if has_queue { b"first" } else { b"again" });
    }
    scene.denial(host(99)[0]);
    eventually("status says whether packets wait", || {
        let conditions = scene.world.nodes[0].status().unwrap().conditions;
        conditions
            .iter()
            .any(|one| one.message.contains("nft_queue"))
            != has_queue
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn lookups_and_connections_outlast_a_hang_a_reload_and_a_crash() {
    let scene = Scene::new(true);
    scene.allow("'*.shop.test'");
    let mut stream = establish(scene.pod(), scene.look_up(SERVICE, "h1.shop.test"));
    let mut resolver = scene
        .pod()
        .run(|| TcpStream::connect((SERVICE, 53)))
        .unwrap()
        .unwrap();
    let mut ask_again = |number| {
        let (query, mut len) = (query(&format!("h{number}.shop.test"), 0), [0; 2]);
        resolver
            .write_all(&[&[0, query.len().try_into().unwrap()], &query[..]].concat())
            .unwrap();
        resolver.read_exact(&mut len).unwrap();
        resolver
            .read_exact(&mut vec![0; u16::from_be_bytes(len).into()])
            .unwrap();
        establish(scene.pod(), host(number)[0]);
    };
    ask_again(7);
    reload(&scene.world, 0);
    ask_again(8);
    scene.allow("'*.shop.test', other.test");
    assert_open(&mut stream, "in a reload");

    // The state directory gets the first of them at once, and the others later.
    let mut latest = [4, 5, 6].map(|number| {
        establish(
            scene.pod(),
            scene.look_up(SERVICE, &format!("h{number}.shop.test")),
        )
    });
    scene.signal(Signal::SIGSTOP);
    let during_hang = scene.look_up(SERVICE, "h2.shop.test");
    scene.assert_denied(during_hang);
    establish(scene.pod(), host(1)[0]);
    scene.signal(Signal::SIGKILL);
    // The next router reads the answer that has waited.
    establish(scene.pod(), during_hang);
    for stream in latest.iter_mut().chain([&mut stream]) {
        assert_open(stream, "in a crash");
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn known_addresses_work_without_a_router_and_after_the_loss_of_the_rules() {
    let mut scene = Scene::new(false);
    scene.allow("'*.shop.test'");
    let mut stream = establish(scene.pod(), scene.look_up(CACHE, "h1.shop.test"));
    scene.world.end_router(0, Signal::SIGTERM).unwrap();
    scene.assert_denied(scene.look_up(CACHE, "h2.shop.test"));
    establish(scene.pod(), host(1)[0]);
    sh(
        &scene.world.nodes[0].netns,
        "nft delete table inet weft_policy",
    );
    scene.world.start_router_again(0, &[]).unwrap();
    eventually("the router reads answers again", || {
        let address = scene.look_up(CACHE, "h3.shop.test");
        connect(scene.pod(), host(2)[0]).is_none() && connect(scene.pod(), address).is_some()
    });
    assert_open(&mut stream, "in a restart");
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn open_connection_outlasts_a_flood_and_the_ttl_and_a_denial_names_the_expired_answer() {
    let scene = Scene::new(false);
    scene.allow("'*.shop.test'");
    let mut stream = establish(scene.pod(), scene.look_up(OUTSIDE, "h1.shop.test"));
    let idle = scene.look_up(OUTSIDE, "h2.shop.test");
    for first in (3000..65_000).step_by(100) {
        for family in [0, 1] {
            ask(
                &scene.world.pods[2].netns,
                OUTSIDE.into(),
                &format!("many{first}.shop.test"),
                family,
            )
            .unwrap();
        }
    }
    establish(scene.pod(), scene.look_up(OUTSIDE, "h3.shop.test"));
    assert!(scene.why(&idle.to_string(), "80").allowed);
    eventually("the flood is reported", || {
        let status = scene.world.nodes[0].status().unwrap();
        let is_named = status
            .conditions
            .iter()
            .any(|one| one.name == "policy_lookups");
        is_named && counter(&status, "policy_addresses_refused") > 0
    });

    std::thread::sleep(Duration::from_secs(60));
    eventually("the answer expires", || {
        !scene.why(&idle.to_string(), "80").allowed
    });
    eventually("the kernel has lost it", || {
        !sh(
            &scene.world.nodes[0].netns,
            "nft list map inet weft_policy peers",
        )
        .contains("198.18.0.2 ")
    });
    scene.assert_denied(idle);
    assert!(
        scene
            .denial(idle)
            .1
            .contains("The answer for h2.shop.test expired")
    );
    assert_open(&mut stream, "with the TTL");
    establish(scene.pod(), scene.look_up(OUTSIDE, "h2.shop.test"));
}
