//! Types docs/fixed-addresses.md and docs/routing.md, with the real keepalived and BIRD.

use crate::forbidden::Forbidden;
use crate::hosts::{Host, Lan};
use crate::{pages, pair};

/// Types the commands of a section, and writes the files whose first line says where. The tests
/// check for themselves what the machine `client` reaches.
fn follow(page: &str, section: &str, hosts: &[Host<'_>]) {
    let (_, text) = page.split_once(&format!("\n## {section}\n")).unwrap();
    let text = text.split("\n## ").next().unwrap();
    let named = || hosts.iter().zip(["host1", "host2", "router"]);
    for (kind, text) in pages::blocks(text) {
        if kind != "console" {
            let (names, path) = text.lines().next().unwrap().split_once(": ").unwrap();
            for (host, _) in named().filter(|(_, name)| names.contains(name)) {
                host.run(&format!("cat >{path} <<'END'\n{text}END"));
            }
            continue;
        }
        for (machine, command) in pages::commands(text).filter(|(name, _)| *name != "client") {
            let (host, _) = named().find(|(_, name)| *name == machine).unwrap();
            if command == "systemctl reload weft" {
                host.hand_over(command);
                host.until("weft status --wait");
            } else if command.contains(" ping ") || command.contains(" show ") {
                // Nobody types as fast as this test.
                host.until(command);
            } else {
                host.run(command);
            }
        }
    }
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn fixed_addresses_move_and_fail_over() {
    let lan = Lan::new();
    let hosts = pair(&lan, "");
    let page = include_str!("../../../docs/fixed-addresses.md");
    for host in &hosts {
        host.add_official_images("docker");
    }
    follow(page, "Docker", &hosts);
    let [one, two] = &hosts;
    // Such a client never checks a neighbour again, so only an announcement moves the address.
    let stops_probing = |name| {
        format!(
            "nsenter -n -t $(docker inspect -f '{{{{.State.Pid}}}}' {name}) \
             sysctl net.ipv4.neigh.eth0.delay_first_probe_time=3600"
        )
    };
    let reaches = |from, to| format!("docker exec {from} ping -c 1 -W 1 {to}");
    two.run(&stops_probing("client"));
    two.until(&reaches("client", "10.32.0.50"));
    one.run("docker run -d --network weft --name other box");
    one.run(&stops_probing("other"));
    one.until(&reaches("other", "10.32.0.50"));

    // I1: a second container gets the address only when the first one has stopped.
    one.run("docker run -d --network weft --name second --ip 10.32.0.50 box");
    one.until("weft status | grep 'second has 10.32.0.50.*in use by default/mail on node host2'");
    let client = two.address("client");
    two.run("systemctl restart weft; weft status --wait");
    let leaks = Forbidden::sources(&two.netns("client"), ["10.32.0.50"]);
    one.run(&format!("not {}", reaches("second", &client)));
    leaks.assert_none();
    two.until(&reaches("client", "10.32.0.50"));
    two.run("docker stop mail");
    one.until("weft ps | grep '10.32.0.50.*default/second'");
    two.until(&reaches("client", "10.32.0.50"));
    one.until(&reaches("other", "10.32.0.50"));
    one.until("weft status | grep 'health *good'");

    for (host, name) in [(one, "left"), (two, "right")] {
        host.run(&format!(
            "docker run -d --network weft --name {name} --cap-add NET_ADMIN box
            pid=$(docker inspect -f '{{{{.State.Pid}}}}' {name})
            systemd-run --unit vrrp nsenter -t $pid -n keepalived -nlP -f $PWD/keepalived.conf"
        ));
    }
    let holds = |name| format!("docker exec {name} ip address | grep -q 10.32.0.100/");
    let gets = |name| format!("docker exec {name} timeout 2 wget -qO- 10.32.0.100");
    one.until(&gets("other"));
    let is_left = one.run(&format!("{} && echo yes || :", holds("left"))) == "yes";
    let mut order = [(one, "left"), (two, "right")];
    order.rotate_left(usize::from(!is_left));
    let [(master, first), (backup, second)] = order;
    master.run(&format!("systemctl stop vrrp; docker rm -f {first}"));
    backup.until(&holds(second));
    one.until(&gets("other"));
    two.until(&gets("client"));

    backup.run(&format!(
        "docker exec {second} ip address add 10.47.0.1/32 dev eth0"
    ));
    backup.until("weft status | grep 'has added 10.47.0.1.*use an address of 10.32.0.0/16'");
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn a_host_that_is_off_keeps_no_container_from_its_fixed_address() {
    let lan = Lan::new();
    let [mut one, mut two] = lan.hosts("docker podman");
    let token = one.run("weft init >said; weft token");
    two.run(&format!(
        "mkdir -p /usr/lib/netavark; ln -sf /usr/local/bin/weft /usr/lib/netavark/weft-netavark
        weft join 192.0.2.1 {token}
        docker run -d --restart always --network weft --name mail --ip 10.32.0.50 box
        podman run -d --network weft --name wiki --ip 10.32.0.51 box"
    ));
    let reaches = |to| format!("docker run --rm --network weft box ping -c 1 -W 1 {to}");
    two.until(&reaches("10.32.0.50"));
    one.halt();
    two.boot();
    two.run("weft status --wait; podman start wiki");
    for address in ["10.32.0.50", "10.32.0.51"] {
        two.until(&reaches(address));
    }
    two.until("weft status | grep 'bad: host1 is unreachable'");

    // The first host owns all other fixed addresses, until it roams.
    one.boot();
    one.run(&format!(
        "weft status --wait; weft join --roaming 192.0.2.2 {token}"
    ));
    two.until("weft status --json | grep '10.32.0.0-10.32.255.255'");
    one.halt();
    two.boot();
    two.run("weft status --wait; podman run -d --network weft --ip 10.32.0.52 box");
    two.until(&reaches("10.32.0.52"));
    two.until("weft status | grep 'health *good'");
    two.run("weft status | grep 'host1 roaming and off'; weft test");
}

/// The clients' network behind the router.
const ROUTER: &str =
    "sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1; iptables -P FORWARD ACCEPT
    ip netns add client; ip link add clients up type veth peer name eth0 netns client
    ip address add 198.51.100.1/24 dev clients; ip address add 2001:db8:1::1/64 dev clients nodad
    ip -n client -b - <<END
link set eth0 up
address add 198.51.100.7/24 dev eth0
address add 2001:db8:1::7/64 dev eth0 nodad
route add default via 198.51.100.1
route add default via 2001:db8:1::1
END
    systemd-run ip netns exec client chroot /tmp/image /bin/httpd -f -h /www";

const BIRD_OF_ROUTER: &str = "router id 192.0.2.3; protocol device {}
    protocol kernel { ipv4 { export all; }; }
    protocol kernel { ipv6 { export all; }; }
    protocol bgp { local as 65000; neighbor range 192.0.2.0/24 as 65001; ipv4 { import all; export none; }; }
    protocol bgp { local as 65000; neighbor range 2001:db8:2::/64 as 65001; ipv6 { import all; export none; }; }";

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn routing_page_is_followed() {
    let lan = Lan::new();
    let hosts: [Host<'_>; 3] = lan.hosts("docker podman");
    let [one, two, router] = &hosts;
    for (number, host) in (1..).zip(&hosts) {
        host.run(&format!(
            "ip address add 2001:db8:2::{number}/64 dev eth0 nodad"
        ));
    }
    router.run(ROUTER);
    for host in [one, two] {
        host.run(
            "ip route add 198.51.100.0/24 via 192.0.2.3; ip route add 2001:db8:1::/64 via 2001:db8:2::3
            iptables -I FORWARD -m conntrack --ctstate INVALID -j DROP
            mkdir -p /etc/weft; echo a-long-secret >/etc/weft/password",
        );
        host.start_weft("range = \"dual\"\npassword_file = \"/etc/weft/password\"");
    }
    let clients = r#"["198.51.100.0/24", "2001:db8:1::/64"]"#;
    let page = include_str!("../../../docs/routing.md").replace(r#""198.51.100.0/24""#, clients);
    follow(&page, "One static route", &hosts);
    let is_routed = |host: &Host<'_>, exec: &str, pod: &str, client: &str| {
        let url = |address: &str| match address.contains(':') {
            true => format!("http://[{address}]/"),
            false => address.to_owned(),
        };
        let get = format!(
            "ip netns exec client timeout 3 busybox wget -qO- {}",
            url(pod)
        );
        router.until(&format!("{get} | grep -Fw {client}"));
        host.until(&format!(
            "{exec} timeout 3 wget -qO- {} | grep -Fw {pod}",
            url(client)
        ));
    };
    let webs = [one, two].map(|host| {
        host.run("docker run -d --network weft --name web box");
        (host, host.address("web"))
    });
    let all_are_routed = || {
        for (host, web) in &webs {
            is_routed(host, "docker exec web", web, "198.51.100.7");
        }
    };
    all_are_routed();

    router.run(&format!(
        "ip route del 10.32.0.0/12; echo '{BIRD_OF_ROUTER}' >/etc/bird/bird.conf; systemctl start bird"
    ));
    follow(&page, "BGP", &hosts);
    all_are_routed();
    for (number, host) in [(1, one), (2, two)] {
        host.run("podman run -d --network weft --name mail --ip 10.32.0.50 box");
        router.until(&format!(
            "ip route show 10.32.0.50 | grep 'via 192.0.2.{number} '"
        ));
        is_routed(host, "podman exec mail", "10.32.0.50", "198.51.100.7");
        is_routed(host, "podman exec mail", "fd32::a20:32", "2001:db8:1::7");
        host.run("podman rm -f -t 0 mail");
    }
    router.until("ip route >routes; not grep 10.32.0.50 routes");
}
