//! Containers keep their addresses, ports and clients through repairs and restarts.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use hostnet::netns::NetNs;

use crate::hosts::{Host, Lan, PATIENCE};
use crate::names::{EMBEDDED, finds};
use crate::pair;

const SERVERS: [&str; 5] = ["s2", "s3", "s5", "s7", "fixed"];
const IS_REPAIRED: &str = "grep -q '\"returning\":{}' /var/lib/weft/docker.json";

/// Each server listens only on the address that it has at its start.
fn start_servers(host: &Host<'_>) {
    host.run(
        "serve() {
          docker run -d --network weft --restart always --name $1 --network-alias alias-$1 ${2:-} box \
            sh -c 'exec httpd -f -h /www -p $(hostname -i):80'
        }
        for number in 1 2 3 4 5 6 7; do serve s$number; done; serve fixed '--ip 10.32.0.50'
        docker rm -f s1 s4; docker stop s6",
    );
}

/// Changes the setting, which needs a new network, and runs `meanwhile`.
fn change_masquerade(host: &Host<'_>, is_on: bool, meanwhile: &str) {
    let value = if is_on { "on" } else { "off" };
    host.run(&format!(
        "sed -i /masquerade/d /etc/weft/weft.toml; echo 'masquerade = \"{value}\"' >>/etc/weft/weft.toml
        since=$(date +%s.%N); systemctl restart --no-block weft; {meanwhile}"
    ));
}

/// Kills the router at the first such event of Docker, and keeps it from starting again.
fn kill_at(event: &str) -> String {
    format!(
        "grep -q -m 1 . <(timeout 60 docker events --since $since -f type=network -f event={event})
        systemctl kill -s KILL weft; systemctl stop weft"
    )
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn repairs_change_no_address() {
    let lan = Lan::new();
    let [mut one, two] = pair(&lan, "");
    start_servers(&one);
    two.run("docker run -d --network weft --name client box");
    let addresses = SERVERS.map(|name| one.address(name));
    let await_servers = |one: &Host<'_>, is_on: bool| {
        one.until(&format!(
            "docker network inspect weft | grep 'masquerade\": \"{is_on}'; {IS_REPAIRED}"
        ));
        for name in SERVERS {
            two.until(&format!("docker exec client wget -T 2 -qO- alias-{name}"));
        }
        // An address that Docker takes for fixed could keep a container from starting.
        one.run("docker inspect s2 s3 s5 s6 s7 >details; not grep IPv4Address details");
    };
    let events = [None, Some("disconnect"), Some("destroy"), Some("connect")];
    for (event, is_on) in events.into_iter().zip([false, true, false, true]) {
        change_masquerade(&one, is_on, &event.map(kill_at).unwrap_or_default());
        one.run("systemctl start weft");
        await_servers(&one, is_on);
        assert_eq!(
            SERVERS.map(|name| one.address(name)),
            addresses,
            "{event:?}"
        );
    }

    // Docker starts the disconnected containers without their aliases and `--ip`.
    change_masquerade(&one, false, &kill_at("create"));
    one.boot();
    one.until(&format!(
        "{IS_REPAIRED}; docker exec fixed ip address | grep 10.32.0.50/"
    ));
    one.run("docker restart fixed s2 s3 s5 s7; docker start s6");
    for name in SERVERS {
        two.until(&format!("docker exec client wget -T 2 -qO- alias-{name}"));
    }
}

/// A stopped container's `--ip` cannot be reserved, so Docker would give it to the next container.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn address_above_a_free_one_is_fixed_until_its_container_stops() {
    let lan = Lan::new();
    let [host] = lan.hosts("docker");
    host.start_weft("");
    host.run("for name in low high; do docker run -d --network weft --name $name --network-alias www box; done");
    let [low, high] = ["low", "high"].map(|name| host.address(name));
    host.run(&format!(
        "docker rm -f low; docker create --network weft --name low --ip {low} box"
    ));
    change_masquerade(&host, false, "");
    host.until(&format!(
        "docker network inspect weft | grep 'masquerade\": \"false'; {IS_REPAIRED}"
    ));
    assert_eq!(host.address("high"), high);
    host.run("docker start low; docker stop high");
    assert_eq!(host.address("low"), low);
    host.until(&format!("docker inspect high >details; not grep IPv4Address details; grep www details; {IS_REPAIRED}"));
}

fn bind(netns: &NetNs, port: u16) -> UdpSocket {
    let socket = netns.run(|| UdpSocket::bind(("0.0.0.0", port)));
    let socket = socket.unwrap().unwrap();
    socket
        .set_read_timeout(Some(Duration::from_millis(100)))
        .unwrap();
    socket
}

/// Sends until the server's answer arrives. So the flow's conntrack entry never expires.
#[track_caller]
fn await_echo(client: &UdpSocket, to: SocketAddr, server: &UdpSocket) {
    let end = Instant::now() + PATIENCE;
    while Instant::now() < end {
        client.send_to(b"?", to).unwrap();
        if let Ok((_, source)) = server.recv_from(&mut [0]) {
            server.send_to(b"!", source).unwrap();
        }
        let mut answer = [0];
        if client
            .recv_from(&mut answer)
            .is_ok_and(|(_, from)| from == to)
            && answer == *b"!"
        {
            return;
        }
    }
    panic!("{:?} gets no answer from {to}", client.local_addr());
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn steady_udp_clients_follow_a_restarted_container() {
    let lan = Lan::new();
    let [host] = lan.hosts("docker podman");
    host.start_weft("");
    for (runtime, port) in [("docker", 5000), ("podman", 5001)] {
        let to = SocketAddr::from(([192, 0, 2, 1], port));
        let listen = || bind(&host.netns_of(runtime, "vpn"), port);
        host.run(&format!(
            "{runtime} run -d --network weft --name vpn -p {port}:{port}/udp box"
        ));
        let server = listen();
        let [earlier, called, later] = [(); 3].map(|()| bind(&lan.netns(), 0));
        // As with WireGuard, the server may send first.
        let called_at = ("192.0.2.254", called.local_addr().unwrap().port());
        server.send_to(b"+", called_at).unwrap();
        for client in [&earlier, &called] {
            await_echo(client, to, &server);
        }
        drop(server);
        // Another container takes its address.
        host.run(&format!(
            "{runtime} stop vpn; {runtime} run -d --network weft box"
        ));
        later.send_to(b"?", to).unwrap();
        host.run(&format!("{runtime} start vpn"));
        let server = listen();
        for client in [&earlier, &called, &later] {
            await_echo(client, to, &server);
        }
    }
}

/// host3 runs the last release.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn names_leave_out_unhealthy_replicas_unless_all_are() {
    let lan = Lan::new();
    let hosts: [Host<'_>; 3] = lan.hosts("docker");
    hosts[2].install_last_release();
    for host in &hosts {
        host.start_weft("");
        host.run("docker run -d --network weft --name client box");
    }
    let replicas = [(0, "a"), (0, "b"), (1, "c")];
    let [a, b, c] = replicas.map(|(host, name)| {
        hosts[host].run(&format!(
            "docker run -d --network weft --name web-{name} --network-alias web --health-cmd '[ ! -e /ill ]' \
              --health-interval 500ms --health-retries 1 box"
        ));
        let address = hosts[host].address(&format!("web-{name}"));
address.parse::<IpAddr>().unwrap()
    });
    let clients = hosts.each_ref().map(|host| host.netns("client"));
    let gives = |client: usize, name, expected: &[IpAddr]| {
        let mut expected = expected.to_vec();
        expected.sort_unstable();
        finds(&clients[client], EMBEDDED, name, false, &expected);
    };
    for (host, command, on_host1, everywhere) in [
        (0, "a true", &[a, b][..], &[a, b, c][..]),
        (0, "a touch /ill", &[b], &[b, c]),
        (0, "b touch /ill", &[c], &[c]),
        (1, "c touch /ill", &[a, b], &[a, b, c]),
        (0, "a rm /ill", &[a], &[a]),
    ] {
        hosts[host].run(&format!("docker exec web-{command}"));
        gives(0, "web", on_host1);
        for client in 0..hosts.len() {
            gives(client, "web.weft.internal", everywhere);
        }
        gives(1, "web-b", &[b]);
    }
    hosts[2].run("docker run -d --network weft --name web-d --network-alias web box");
    gives(1, "web", &[a, hosts[2].address("web-d").parse().unwrap()]);
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn uninstall_works_right_after_the_containers_have_stopped() {
    let lan = Lan::new();
    let [host] = lan.hosts("docker podman");
    host.start_weft("");
    host.run(
        "docker run -d --network weft --name fixed --ip 10.32.0.50 box; docker run -d --rm --network weft --name web box
        podman run -d --network weft --name wiki box",
    );
    host.until("[ $(weft ps | grep -c veth) -ge 2 ]");
    host.run("not weft uninstall 2>error; grep 'interfaces: 3' error");
    host.run("podman stop wiki; docker stop fixed web; weft uninstall");
    host.run("not docker network inspect weft; not ip link show weft");
}
