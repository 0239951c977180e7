//! `weft trace` names the place where real packets end.

use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::Duration;

use control::{Client, Hop, StepState, SurveyRequest, TraceReport, TraceRequest, problems};
use hostnet::netns::NetNs;
use lab::layout::Families;
use lab::probe::port;
use lab::world::{Node, Pod, World, WorldOptions};
use mesh::SplitMix64;
use nix::sys::signal::Signal;

use crate::cluster::{PATIENCE, Stranger, build, cluster, eventually, nft, options, sh, v4};
use crate::network_policy::Policies;
use crate::verbs::try_weft;

/// Pause between two calls of a client, and its time limit.
const PACE: Duration = Duration::from_millis(200);
/// The traces that a node always has room for.
const AT_ONCE: u16 = 3;
const SERVICES: [&str; 2] = ["10.96.0.20", "fd96::20"];

/// Runs `check` while a client repeats a call, and a server answers it.
fn with_traffic<T>(
    (client, asked): (&NetNs, SocketAddr),
    (server, address): (&NetNs, SocketAddr),
    is_tcp: bool,
    check: impl FnOnce() -> T,
) -> T {
    let (listener, socket) = (
        port::tcp(server, address).unwrap(),
        port::udp(server, address).unwrap(),
    );
    listener.set_nonblocking(true).unwrap();
    socket.set_nonblocking(true).unwrap();
    let serve = || {
        listener.incoming().map_while(Result::ok).for_each(drop);
        while let Ok((_, from)) = socket.recv_from(&mut [0; 9]) {
            drop(socket.send_to(b"!", from));
        }
    };
    let call = || match is_tcp {
        true => drop(TcpStream::connect_timeout(&asked, PACE / 2)),
        false => {
            let socket = UdpSocket::bind("[::]:0").unwrap();
            socket.set_read_timeout(Some(PACE / 2)).unwrap();
            drop(
                socket
                    .send_to(b"?", asked)
                    .and_then(|_| socket.recv(&mut [0; 9])),
            );
        }
    };
    repeating(serve, PACE / 20, || {
        repeating(|| client.run(call).unwrap(), PACE, check)
    })
}

/// Repeats `turn` in the background until `check` returns or panics.
fn repeating<T>(mut turn: impl FnMut() + Send, pause: Duration, check: impl FnOnce() -> T) -> T {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }
    let is_over = AtomicBool::new(false);
    scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                turn();
                sleep(pause);
            }
        });
        check()
    })
}

/// Traces until all nodes have watched together. A busy machine may delay one for the whole time.
fn trace(node: &Node, from: impl Into<String>, to: SocketAddr, protocol: &str) -> TraceReport {
    let client = Client::new(&node.layout.socket, PATIENCE);
    let request = TraceRequest {
        from: from.into(),
        to: to.ip().to_string(),
        port: format!("{}/{protocol}", to.port()),
        secs: 2,
    };
    let mut report = TraceReport::default();
    eventually("the trace sees a connection", || {
        report = client.trace(&request).unwrap();
        report.connections > 0
    });
    report
}

fn causes(report: &TraceReport) -> Vec<String> {
    let causes = report.causes().into_iter();
    causes
        .map(|step| format!("{} {}", step.node, step.text))
        .collect()
}

fn name(pod: &Pod) -> String {
    format!("lab/{}", pod.layout.name)
}

fn draw<'a, T>(random: &mut SplitMix64, all: &'a [T]) -> &'a T {
    &all[usize::try_from(random.below(all.len() as u64)).unwrap()]
}

/// Draws a connection and a rule that may drop it. The rule's counter tells whether it does.
fn check_drawn_drop(world: &World, outside: &Stranger, seed: u16) -> bool {
    let (random, port) = (&mut SplitMix64::new(seed.into()), 2000 + seed);
    let (nodes, [near, beside, far, _]) = (&world.nodes, [0, 1, 2, 3].map(|pod| &world.pods[pod]));
    let family = *draw(random, &[0, 1]);
    let of = |pod: &Pod| pod.addresses().nth(family).unwrap();
    let (node, stranger) = (
        IpAddr::from(nodes[0].layout.address),
        IpAddr::from(outside.address),
    );
    let service: IpAddr = SERVICES[family].parse().unwrap();
    // The client with its address, the address that it asks, and the server with its address.
    let ((client, from), asked, (server, to)) = *draw(
        random,
        &[
            ((&near.netns, of(near)), of(far), (&far.netns, of(far))),
            ((&near.netns, of(near)), of(far), (&far.netns, of(far))),
            (
                (&near.netns, of(near)),
                of(beside),
                (&beside.netns, of(beside)),
            ),
            ((&near.netns, of(near)), service, (&far.netns, of(far))),
            (
                (&near.netns, v4(near).into()),
                stranger,
                (&outside.netns, stranger),
            ),
            (
                (&near.netns, v4(near).into()),
                node,
                (&nodes[0].netns, node),
            ),
            (
                (&nodes[0].netns, node),
                v4(far).into(),
                (&far.netns, v4(far).into()),
            ),
            (
                (&outside.netns, stranger),
                node,
                (&far.netns, v4(far).into()),
            ),
        ],
    );
    let (protocol, ip) = (
        *draw(random, &["tcp", "udp"]),
        if to.is_ipv4() { "ip" } else { "ip6" },
    );
    if asked != to {
        let translate = format!("{ip} daddr {asked} {protocol} dport {port} dnat to {to}");
        // As a NodePort does.
        let chains = format!("chain it {{ type nat hook prerouting priority -100; {translate}; }}");
        let chains = match asked == node {
            true => format!(
                "{chains}; chain out {{ type nat hook postrouting priority 90; {protocol} dport {port} masquerade; }}"
            ),
            false => chains,
        };
        nft(
            &nodes[0].netns,
            &format!("table {ip} proxy{port} {{ {chains}; }}"),
        );
    }

    let guilty = draw(random, nodes);
    let family = *draw(random, &[ip, "inet", "inet", "bridge", "netdev"]);
    let hook = match family {
        "netdev" => format!(
            "ingress devices = {{ {} }}",
            sh(
                &guilty.netns,
                "ip -br link | grep -o '^vw[0-9a-f]*' | paste -sd,"
            )
            .trim()
        ),
        _ => (*draw(
            random,
            &[
                "prerouting",
                "input",
                "forward",
                "forward",
                "output",
                "postrouting",
            ],
        ))
        .to_owned(),
    };
    let (side, direction) = *draw(random, &[("dport", ""), ("sport", "answer ")]);
    let (priority, position) = (
        draw(random, &[-350, -150, -1, 10, 200]),
        1 + random.below(3),
    );
    let others = "counter; ".repeat(usize::try_from(position).unwrap() - 1);
    let table = format!("table {family} fault{port}");
    let rules = format!(
        "chain it {{ {others}{protocol} {side} {port} counter drop; }}; chain base {{ type filter hook {hook} priority {priority}; jump it; }}"
    );
    nft(&guilty.netns, &format!("{table} {{ {rules}; }}"));

    let (asker, named) = (draw(random, nodes), *draw(random, &[asked, to]));
    // A server's name cannot lead to packets that are dropped before they get its address.
    let named = if side == "dport" && *priority < -100 || family != ip && family != "inet" {
        asked
    } else {
        named
    };
    let ends = ((client, (asked, port).into()), (server, (to, port).into()));
    let from = if std::ptr::eq(client, &nodes[0].netns) {
        nodes[0].layout.name.to_string()
    } else {
        from.to_string()
    };
    let report = with_traffic(ends.0, ends.1, protocol == "tcp", || {
        trace(asker, &from, (named, port).into(), protocol)
    });
    let listed = sh(
        &guilty.netns,
        &format!("nft list {table}; nft delete {table}"),
    );
    let has_dropped = !listed.contains("packets 0 bytes 0 drop");
    let place = format!(
        "{} {direction}dropped by {table}, chain it, rule {position}",
        guilty.layout.name
    );
    let case =
        format!("seed {seed}: {from} to {asked} and {to}, named {named}, {listed}{report:#?}");
    assert_eq!(
        causes(&report),
        Vec::from_iter(has_dropped.then_some(place)),
        "{case}"
    );
    assert!(
        report
            .steps
            .iter()
            .all(|step| step.state != StepState::Unknown),
        "{case}"
    );
    has_dropped
}

fn drawn_drops_are_named(args: &[&str], encrypted: bool, first_seed: u16) {
    let wanted = std::env::var("WEFT_TRACE_DROPS").map_or(8, |text| text.parse().unwrap());
    let world = build(&WorldOptions {
        encrypted,
        ..options(
            Families::Ipv4,
            (2, 2),
            1500,
            &[&["--range", "dual"], args].concat(),
        )
    });
    crate::cluster::assert_all_reach(&world);
    eventually("each node knows all pods", || {
        world.nodes.iter().all(|node| {
            let client = Client::new(&node.layout.socket, PATIENCE);
            let is_known = |pod| {
                client
                    .named(&name(pod))
                    .is_ok_and(|named| !named.pods.is_empty())
            };
            world.pods.iter().all(is_known)
        })
    });
    let outside = Stranger::join(&world, 100);
    let mut dropped = 0;
    for round in 0.. {
        if dropped >= wanted {
            break;
        }
        let seeds = (0..AT_ONCE).map(|index| first_seed + round * AT_ONCE + index);
        scope(|scope| {
            let (world, outside) = (&world, &outside);
            let checks = Vec::from_iter(
                seeds.map(|seed| scope.spawn(move || check_drawn_drop(world, outside, seed))),
            );
            dropped += checks
                .into_iter()
                .map(|check| u32::from(check.join().unwrap()))
                .sum::<u32>();
        });
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn drawn_drops_are_named_on_the_kernel_path() {
    drawn_drops_are_named(&[], false, 0);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn drawn_drops_are_named_on_the_userspace_path() {
    drawn_drops_are_named(&["--datapath", "userspace"], false, 1000);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn drawn_drops_are_named_on_the_encrypted_path() {
    drawn_drops_are_named(&[], true, 2000);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn drawn_drops_are_named_on_direct_routes() {
    drawn_drops_are_named(&["--datapath", "direct"], false, 3000);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn connection_on_the_shortcut_is_followed_and_returns_to_it() {
    let world = crate::shortcut::fast_cluster(2, "auto", &[]);
    let (client, server) = (&world.pods[0], world.pods.last().unwrap());
    let address = SocketAddr::from((v4(server), 5432));
    let listener = port::tcp(&server.netns, address).unwrap();
    let mut near = client
        .netns
        .run(|| TcpStream::connect(address))
        .unwrap()
        .unwrap();
    let (mut far, _) = listener.accept().unwrap();
    let exchange = move || {
        near.write_all(b"?")
            .and_then(|()| far.read_exact(&mut [0]))
            .unwrap();
        far.write_all(b"!")
            .and_then(|()| near.read_exact(&mut [0]))
            .unwrap();
    };
    let carried = || crate::cluster::counter(&world.nodes[0].status().unwrap(), "shortcut_packets");
    let awaits_shortcut = || {
        let before = carried();
        eventually("the shortcut carries the connection", || {
            carried() > before + 20
        });
    };
    repeating(exchange, PACE / 20, || {
        awaits_shortcut();
        let report = trace(&world.nodes[0], name(client), address, "tcp");
        let texts = Vec::from_iter(report.steps.iter().map(|step| step.text.clone()));
        let expected = [
            format!("{} -> {}:5432", name(client), name(server)),
            "sent to node2".to_owned(),
            format!("handed to {}", name(server)),
            "answer sent to node1".to_owned(),
            format!("answer handed to {}", name(client)),
        ];
        assert_eq!(texts, expected);
        awaits_shortcut();

        let rule = "type filter hook forward priority 0; tcp sport 5432 drop";
        nft(
            &world.nodes[0].netns,
            &format!("table ip fault {{ chain it {{ {rule}; }}; }}"),
        );
        let report = trace(&world.nodes[1], name(client), address, "tcp");
        nft(&world.nodes[0].netns, "delete table ip fault");
        assert_eq!(
            causes(&report),
            ["node1 answer dropped by table ip fault, chain it, rule 1"]
        );
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn ends_without_a_foreign_rule_are_named() {
    let policies = Policies::new();
    let world = cluster(2, 1, &policies.args());
    let (nodes, [client, server]) = (&world.nodes, [0, 1].map(|pod| &world.pods[pod]));
    let address = SocketAddr::from((v4(server), 80));
    let expect = |at: Hop, words: &str| {
        eventually(words, || {
            let report = trace(&nodes[0], name(client), address, "tcp");
            println!("{:?}", causes(&report));
            matches!(report.causes()[..], [step] if step.at == at && step.text.contains(words))
        });
    };
    with_traffic(
        (&client.netns, address),
        (&server.netns, address),
        true,
        || {
            policies.apply("closed", "{podSelector: {}}");
            expect(Hop::Node, "NetworkPolicy lab/closed");
            policies.delete("closed");

            // Only this connection's frames, inside VXLAN.
            let rule = "udp dport 6786 @th,416,16 80 drop";
            nft(
                &nodes[1].netns,
                &format!(
                    "table inet fault {{ chain it {{ type filter hook prerouting priority -400; {rule}; }}; }}"
                ),
            );
            expect(Hop::Link, "packets from node1 do not arrive");
            nft(&nodes[1].netns, "delete table inet fault");

            let rule = "tcp dport 80 reject with icmpx admin-prohibited";
            nft(
                &server.netns,
                &format!(
                    "table inet fault {{ chain it {{ type filter hook input priority 0; {rule}; }}; }}"
                ),
            );
            expect(Hop::Server, "the ICMP error \"prohibited\"");
        },
    );

    let outside = SocketAddr::from(([198, 51, 100, 1], 80));
    sh(&nodes[0].netns, "ip route add blackhole 198.51.100.0/24");
    let report = with_traffic(
        (&client.netns, outside),
        (&server.netns, address),
        true,
        || trace(&nodes[1], name(client), outside, "tcp"),
    );
    assert_matches!(&causes(&report)[..], [one] if one.starts_with("node1 dropped by routing"), "{report:#?}");
}

/// The causes of a trace while `turn` repeats in the first pod.
fn cause_of(
    world: &World,
    server: SocketAddr,
    protocol: &str,
    turn: impl Fn() + Sync,
) -> Vec<String> {
    let client = &world.pods[0];
    let call = || client.netns.run(&turn).unwrap();
    causes(&repeating(call, PACE / 2, || {
        trace(&world.nodes[0], name(client), server, protocol)
    }))
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn causes_beyond_the_last_hook_are_named() {
    let world = cluster(1, 1, &[]);
    let (node, outside) = (&world.nodes[0].netns, Stranger::join(&world, 100));
    let at = |port| SocketAddr::from((outside.address, port));
    let connect = |to: SocketAddr| TcpStream::connect_timeout(&to, PACE);
    let expect = |to, turn: &(dyn Fn() + Sync), words: &str| {
        eventually(words, || {
            let causes = cause_of(&world, to, "tcp", turn);
            println!("{causes:?}");
            matches!(&causes[..], [one] if one.contains(words))
        });
    };

    let _listener = port::tcp(&outside.netns, at(1)).unwrap();
    let rule = format!(
        "tcp dport 1 snat to {}:20000",
        world.nodes[0].layout.address
    );
    nft(
        node,
        &format!(
            "table ip one {{ chain it {{ type nat hook postrouting priority 0; {rule}; }}; }}"
        ),
    );
    let _holder = world.pods[0]
        .netns
        .run(|| TcpStream::connect(at(1)))
        .unwrap()
        .unwrap();
    expect(
        at(1),
        &|| drop(connect(at(1))),
        "source NAT has no free port",
    );

    let listener = port::tcp(&outside.netns, at(2)).unwrap();
    let underlay = NetNs::open(&NetNs::path(&world.layout().underlay_netns())).unwrap();
    let rule = "type filter hook forward priority 0; tcp sport 2 meta length > 1000 drop";
    nft(
        &underlay,
        &format!("table bridge hole {{ chain it {{ {rule}; }}; }}"),
    );
    let download = || {
        let Ok(_client) = connect(at(2)) else { return };
        let (mut server, _) = listener.accept().unwrap();
        server.set_nodelay(true).unwrap();
        [1200, 10]
            .into_iter()
            .for_each(|len| drop(server.write_all(&vec![0; len])));
        sleep(PACE);
    };
    expect(at(2), &download, "check the MTU");

    let rule = format!(
        "tcp dport 3 dnat to {}:80",
        std::net::Ipv4Addr::from_bits(v4(&world.pods[0]).to_bits() + 9)
    );
    nft(
        node,
        &format!(
            "table ip stale {{ chain it {{ type nat hook prerouting priority -100; {rule}; }}; }}"
        ),
    );
    expect(
        at(3),
        &|| drop(connect(at(3))),
        "which no pod has, by table ip stale, chain it, rule 1",
    );

    sh(
        node,
        &format!(
            "ip neigh replace {} dev eth0 lladdr 02:00:00:00:00:99",
            outside.address
        ),
    );
    expect(
        at(4),
        &|| drop(connect(at(4))),
        "to 02:00:00:00:00:99, a permanent neighbour entry",
    );
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn healthy_traffic_has_no_cause() {
    let world = cluster(2, 1, &[]);
    let server = &world.pods[1];
    let address = SocketAddr::from((v4(server), 80));
    let _sink = port::udp(&server.netns, address).unwrap();
    let one_way = || drop(UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"!", address));
    assert_eq!(cause_of(&world, address, "udp", one_way), [""; 0]);

    // More than the nodes follow. Clients end them in turn by FIN and by reset.
    let listener = port::tcp(&server.netns, address).unwrap();
    let busy = || {
        for number in 0..30 {
            let client = TcpStream::connect(address).unwrap();
            listener.accept().unwrap().0.write_all(b"!").unwrap();
            let linger = (number % 2 == 0).then_some(Duration::ZERO);
            socket2::SockRef::from(&client).set_linger(linger).unwrap();
        }
    };
    assert_eq!(cause_of(&world, address, "tcp", busy), [""; 0]);

    // A pod that starts during the trace.
    let (node, job) = (&world.nodes[0], crate::runtime::PodNs::new());
    let request = TraceRequest {
        from: "any".to_owned(),
        to: name(server),
        port: "80".to_owned(),
        secs: 4,
    };
    let report = scope(|scope| {
        let report = scope.spawn(|| Client::new(&node.layout.socket, PATIENCE).trace(&request));
        sleep(5 * PACE);
        let config = serde_json::json!({"type": "weft-cni", "socket": node.layout.socket});
        job.call(&node.netns, "ADD", &config, None).expect_ok();
        while !report.is_finished() {
            job.netns
                .run(|| TcpStream::connect(address))
                .unwrap()
                .unwrap();
            drop(listener.accept());
            sleep(PACE);
        }
        report.join().unwrap().unwrap()
    });
    assert_eq!(causes(&report), [""; 0], "{report:#?}");
}

#[test]
#[ignore = "needs root: .ci/run"]
fn root_gets_the_reason_of_a_drop_inside_a_pod() {
    let world = cluster(1, 2, &["--range", "dual"]);
    let [client, server] = [0, 1].map(|pod| &world.pods[pod]);
    let fault = |hook| {
        format!(
            "table inet fault {{ chain it {{ type filter hook {hook} priority 0; th dport 80 drop; }}; }}"
        )
    };
    for (address, (pod, hook)) in server
        .addresses()
        .zip([(server, "input"), (client, "output")])
    {
        let address = SocketAddr::from((address, 80));
        nft(&pod.netns, &fault(hook));
        let line = ["trace", &name(client), &address.to_string(), "--for", "2s"];
        let output = with_traffic(
            (&client.netns, address),
            (&server.netns, address),
            true,
            || try_weft(&world.nodes[0], &line),
        );
        let page = String::from_utf8_lossy(&output.stdout);
        let expected = format!("dropped in {}: NETFILTER_DROP", name(pod));
        assert!(page.contains(&expected), "{output:?}");
        nft(&pod.netns, "delete table inet fault");
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn silence_and_bad_input_are_explained_and_no_rule_stays_after_a_kill() {
    let mut world = cluster(2, 1, &[]);
    let [client, server] = [0, 1].map(|pod| name(&world.pods[pod]));
    let to = format!("{server}:80");
    for (line, status, words) in [
        (&[&*client, &to, "--for", "1"][..], 3, "no packet from"),
        (
            &["nobody", &to],
            1,
            "no pod, workload, label, Service, namespace, node or address \"nobody\"",
        ),
        (&[&client, &server], 64, "has no port"),
        (&[&client, &server, "0"], 1, "invalid port \"0\""),
        (&[&client, "[fd00::1]:80"], 1, "no addresses of one family"),
        (&[&client, &to, "--for", "2m"], 64, "from 1s to 60s"),
    ] {
        let output = try_weft(&world.nodes[0], &[&["trace"], line].concat());
        let said =
            String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
        assert!(
            output.status.code() == Some(status) && said.contains(words),
            "{line:?}: {output:?}"
        );
    }

    let is_tracing =
        |world: &World| sh(&world.nodes[1].netns, "nft list tables").contains("weft_trace_");
    assert!(!is_tracing(&world));
    let mut command = std::process::Command::new(crate::cluster::WEFT);
    command
        .args(["trace", &client, &to, "--for", "60s"])
        .env("WEFT_SOCKET", &world.nodes[0].layout.socket);
    let mut caller = command.spawn().unwrap();
    eventually("the other node watches", || is_tracing(&world));
    let killed = std::time::Instant::now();
    caller.kill().and_then(|()| caller.wait()).unwrap();
    eventually("the trace ends with its caller", || !is_tracing(&world));
    assert!(killed.elapsed().as_secs() < 55, "it has run to its end");

    let asker = Client::new(&world.nodes[0].layout.socket, PATIENCE);
    let (from, to, port) = (client, server, "80".to_owned());
    let report = std::thread::spawn(move || {
        asker.trace(&TraceRequest {
            from,
            to,
            port,
            secs: 3,
        })
    });
    eventually("the other node watches", || is_tracing(&world));
    world.end_router(1, Signal::SIGKILL).unwrap();
    // Before Linux 5.12, the next router removes them.
    world.start_router_again(1, &[]).unwrap();
    eventually("the rules are gone", || !is_tracing(&world));
    let report = report.join().unwrap().unwrap();
    assert!(
        report.unwatched.iter().any(|node| node.name == "node2"),
        "{report:?}"
    );
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn problem_traces_itself_once_and_keeps_its_cause() {
    let world = cluster(2, 1, &[]);
    let (nodes, [client, server]) = (&world.nodes, [0, 1].map(|pod| &world.pods[pod]));
    let address = SocketAddr::from((v4(server), 80));
    sh(
        &nodes[1].netns,
        "iptables-nft -I FORWARD -p tcp --dport 80 -m comment --comment 'left over' -j DROP",
    );
    let asker = Client::new(&nodes[1].layout.socket, PATIENCE);
    let cause =
        "traced on node2: dropped by table ip filter, chain FORWARD, rule 1 (\"left over\")";
    let has_cause =
        |found: Vec<control::Problem>| found.iter().any(|one| one.detail.contains(cause));
    let request = SurveyRequest {
        since_secs: Some(SurveyRequest::HISTORY),
        ..SurveyRequest::default()
    };
    let survey = || {
        sleep(PACE);
        asker.survey(&request).unwrap()
    };
    with_traffic(
        (&client.netns, address),
        (&server.netns, address),
        true,
        || {
            eventually("the problem begins", || {
                problems(&survey()).iter().any(|one| one.server.is_some())
            });
            eventually("the problem has its cause", || {
                has_cause(problems(&survey()))
            });
            sh(&nodes[1].netns, "iptables-nft -D FORWARD 1");
            eventually("the history has the cause", || {
                has_cause(control::past_problems(&survey(), SurveyRequest::HISTORY))
            });
        },
    );
    let log = std::fs::read_to_string(nodes[0].layout.dir.join("router.log")).unwrap();
    assert_eq!(log.matches("problem traced").count(), 1, "{log}");
}
