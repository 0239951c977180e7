//! The real Docker and Podman, on hosts made of namespaces. `WEFT_TEST_HOST` is the directory of a
//! Debian that has them, which `.ci/prepare` makes.

#![expect(clippy::unwrap_used, reason = "any unexpected result fails the test")]

mod addresses;
mod continuity;
#[path = "../common/dns.rs"]
mod dns;
mod dns_policy;
mod egress;
mod firewalls;
#[path = "../common/forbidden.rs"]
mod forbidden;
mod histories;
mod hosts;
mod members;
mod names;
mod pages;
mod policies;
mod protection;
mod proxies;
mod quick_start;
mod sandboxes;

use std::sync::Arc;
use std::time::Duration;

use forbidden::Forbidden;
use hosts::{Host, Lan};

/// Two hosts with Docker, whose routers run as services.
fn pair<'a>(lan: &'a Lan, settings: &str) -> [Host<'a>; 2] {
    let hosts = lan.hosts("docker");
    hosts.iter().for_each(|host| host.start_weft(settings));
    hosts
}

/// Repeats a check until an event is over, in one thread for each case.
fn check_during<T: Copy + Send>(
    event: impl FnOnce(),
    cases: impl IntoIterator<Item = T>,
    check: impl Fn(T) + Sync,
) {
    std::thread::scope(|scope| {
        let running = Arc::new(());
        for case in cases {
            let (running, check) = (Arc::downgrade(&running), &check);
            scope.spawn(move || {
                while running.strong_count() > 0 {
                    check(case);
                    std::thread::sleep(Duration::from_millis(10));
                }
            });
        }
        event();
    });
}

/// Types the commands of docs/docker.md, and writes the files whose first line says where.
#[test]
#[ignore = "needs a Docker host: .ci/run"]
fn documentation_is_followed() {
    let lan = Lan::new();
    let hosts: [Host<'_>; 2] = lan.hosts("docker podman");
    for host in &hosts {
        quick_start::install(host);
        host.add_official_images("docker podman");
    }
    let page = include_str!("../../../docs/docker.md");
    let (mut commands, mut token) = (0, String::new());
    for (kind, text) in pages::blocks(page) {
        if kind != "console" {
            let (names, path) = text.lines().next().unwrap().split_once(": ").unwrap();
            let named = hosts
                .iter()
                .zip(["host1", "host2"])
                .filter(|(_, name)| names.contains(name));
            named.for_each(|(host, _)| drop(host.run(&format!("cat >{path} <<'END'\n{text}END"))));
            continue;
        }
        for (name, command) in pages::commands(text) {
            let host = &hosts[usize::from(name == "host2")];
            commands += 1;
            if command.starts_with("weft init") {
                let said = host.run(command);
                pages::printed_token(&said).unwrap().clone_into(&mut token);
            } else if command.starts_with("weft policy why") {
                host.until(&format!("grep '^denied' <({command})"));
            } else if command.contains(" --rm ") || command.contains("getent ") {
                // Nobody types as fast as this test.
                host.until(command);
            } else {
                host.run(&command.replace("TOKEN", &token));
            }
        }
    }
    assert!(commands > 20, "{commands}");
    let queue = "wget -T 2 -qO- queue.shop.svc.weft.internal:6379";
    hosts[1].until(&format!(
        "docker run --rm --network weft -l weft/namespace=shop alpine {queue}"
    ));
    hosts[1].until(&format!(
        "not docker run --rm --network weft alpine {queue} 2>error; grep 'timed out' error"
    ));
    hosts[1].run("not docker run --rm postgres; not docker exec web sh -c 'command -v ping || command -v wget'");
    for host in &hosts {
        host.until(
            "weft status | grep 'health *good'; weft status --network shop | grep 'health *good'",
        );
    }
    hosts[0].run("weft ps | grep ' docker .* veth.* default/db'; weft status names | grep 'api .* host2 *shop/shop-api-1'");
}

#[test]
#[ignore = "needs a Docker host: .ci/run"]
fn names_are_found_and_other_look_ups_need_no_router() {
    let lan = Lan::new();
    let hosts = pair(&lan, "");
    hosts[1].use_resolver_of_lan();
    for (number, host) in (1..).zip(&hosts) {
        host.run(&format!(
            "docker run -d --network weft --name Box{number} -h inner{number} --network-alias both box
            docker run -d --network weft --name old{number} box"
        ));
    }
    for (number, other) in [(1, 2), (2, 1)] {
        let (host, there) = (&hosts[number - 1], &hosts[other - 1]);
        let finds = |name: &str| format!("docker exec Box{number} nslookup -type=a {name}");
        let address = there.address(&format!("Box{other}"));
        for name in [
            format!("box{other}"),
            format!("INNER{other}"),
            "both.weft.internal".to_owned(),
        ] {
            host.until(&format!("{} | grep -w {address}", finds(&name)));
        }
        host.run(&format!(
            "[ $({} | grep -c 'Address: 10') = 2 ]",
            finds("both.weft.internal")
        ));
        host.run(&format!(
            "getent hosts box{other}.weft.internal; not getent hosts box{other}"
        ));
        there.run(&format!("docker rename old{other} new{other}"));
        host.until(&finds(&format!("new{other}")));
        there.run(&format!("docker stop new{other}"));
        host.until(&format!(
            "not {}; not {}",
            finds(&format!("new{other}")),
            finds(&format!("old{other}"))
        ));

        let others = ["nas", "example.test"].map(|name| finds(name) + " | grep 192.0.2.99");
        let others = format!("{}; getent hosts nas", others.join(";"));
        // Without the supervisor, which would start the router again.
        for fault in [
            "systemctl kill -s STOP weft",
            "systemctl kill -s KILL weft; systemctl stop weft",
            "systemctl start weft; weft status --wait; systemctl stop weft",
        ] {
            host.run(&format!("{fault}; {others}"));
        }
        host.run("systemctl start weft; nft flush ruleset");
        host.until(&finds(&format!("box{other}")));
    }
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn containers_return_in_any_order_of_start() {
    let lan = Lan::new();
    let [one, mut two] = pair(&lan, "");
    one.run("docker run -d --network weft --name client box");
    two.run("docker run -d --network weft --name web --restart always -p 8080:80 box");
    let is_back = |two: &Host<'_>| {
        one.until("docker exec client wget -T 2 -qO- web | grep 'client .*10\\.'");
        one.until("busybox wget -T 2 -qO- 192.0.2.2:8080 | grep 192.0.2.1");
        two.until("docker exec web ping -c 1 -W 1 client; weft status | grep 'health *good'");
    };
    is_back(&two);
    for script in [
        "systemctl restart docker",
        "systemctl kill -s KILL weft",
        "systemctl restart weft",
    ] {
        two.run(script);
        is_back(&two);
    }
    // The router must not wake it through its socket, and needs the bridge for it.
    two.run("systemctl stop docker.service; sleep 2; not systemctl is-active docker.service");
    one.until("not docker exec client nslookup -type=a web");
    two.run("systemctl stop weft; systemctl start docker; docker run --rm --network weft box ping -c 1 web");
    // Both at once, as no unit waits for the other to be ready.
    two.boot();
    is_back(&two);
    two.run("systemctl disable weft docker.service docker.socket");
    for [first, second] in [["docker", "weft"], ["weft", "docker"]] {
        two.boot();
        two.run(&format!("systemctl start {first}; [ {first} = docker ] || weft status --wait; systemctl start {second}"));
        is_back(&two);
    }
}

/// The saved file has the tables for Docker and for names, and Docker's control group.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn saved_firewall_loads_at_boot() {
    let lan = Lan::new();
    let [mut host] = lan.hosts("docker");
    host.start_weft("");
    host.run("for name in web client; do docker run -d --network weft --restart always --name $name box; done");
    host.until("weft status names | grep client; nft list table inet weft_names | grep cgroupv2");
    // Docker's own rules are those of iptables, which `nft` cannot always read back.
    host.run(
        "nft list tables | grep -e ' inet ' -e ' bridge ' | while read -r table; do nft list $table; done >/etc/nftables.conf
        echo 'table inet mine { chain input { type filter hook input priority 0; tcp dport 23 drop; }; }' >>/etc/nftables.conf
        systemctl enable nftables; systemctl disable weft",
    );
    host.boot();
    host.run("nft list table inet mine; nft list table inet weft_names; getent hosts nas");
    host.until("docker exec client wget -T 2 -qO- web");
    host.run("systemctl start weft; weft status --wait");
    host.until("getent hosts web.weft.internal; weft status | grep 'health *good'");
    host.run("docker exec client wget -T 60 -qO- web.weft.internal; nft list table inet mine");
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn network_is_kept_right() {
    let lan = Lan::new();
    let [one, two] = pair(&lan, "");
    two.run("docker run -d --network weft --name client box");
    one.run("docker run -d --network weft --name db --network-alias sql box; docker stop db");
    one.run("docker run -d --network weft --name mail --ip 10.32.0.50 box; docker stop mail");
    // Compose names the network by its ID.
    one.run(
        "echo '{name: shop, services: {api: {image: box}}, networks: {default: {name: weft, external: true}}}' >compose.yaml
        docker compose up -d; docker compose stop",
    );
    let has_mtu = |mtu: u16| format!("docker network inspect weft | grep 'mtu\": \"{mtu}'");
    let starts = |mtu: u16| {
        one.until(&format!(
            "{}; grep -q '\"returning\":{{}}' /var/lib/weft/docker.json; docker start db shop-api-1",
            has_mtu(mtu)
        ));
        two.until("for name in sql api; do docker exec client ping -c 1 -W 1 $name; done");
        one.run(&format!("docker exec db ip link | grep 'mtu {mtu}'"));
        one.run("docker start mail");
        two.until("docker exec client ping -c 1 -W 1 mail | grep 'from 10.32.0.50'");
        one.run("docker stop mail");
    };
    one.run("docker network prune -f | grep weft");
    starts(1450);

    one.start_weft("mtu = 1400");
    one.until("weft status | grep 'have MTU 1450, and weft has 1400'");
    one.run(&format!("{}; docker stop db shop-api-1", has_mtu(1450)));
    starts(1400);

    // A router that is killed while it replaces the network still brings the containers back.
    let before = one.address("db");
    one.run(
        "echo 'name = \"other\"' >>/etc/weft/weft.toml; systemctl restart --no-block weft
        grep -q -m 1 disconnect <(timeout 60 docker events --since 1s --filter event=disconnect)
        systemctl kill -s KILL weft",
    );
    two.until(&format!(
        "docker exec client ping -c 1 -W 1 sql >out; not grep -w {before} out"
    ));

    two.until("docker exec client ping -c 1 -W 1 api");
    // The other host still has 1450.
    one.until("weft status | grep -x 'health *attention: mtu mismatch'");
    one.run("docker compose down");
    one.until("[ -z \"$(docker network ls -qf label=weft.stands-in-for)\" ]");

    let port = one.run("weft ps | grep default/db | grep -o 'veth[0-9a-f]*'");
    one.run(&format!("ip link set {port} down"));
    two.until("docker exec client ping -c 1 -W 1 sql");
    one.run(&format!("ip link delete {port}"));
    one.until("weft status | grep 'docker restart db'; docker restart db");
    one.until("weft ps | grep 'veth.*default/db'; ip link delete weft");
    two.until("docker exec client ping -c 1 -W 1 sql");
    two.start_weft("docker = \"off\"");
    two.run("weft status ipam | grep Docker; docker rm -f client; docker network rm weft");
    two.until("weft status ipam >ipam; not grep Docker ipam");
    one.run("not weft uninstall; weft uninstall --force; not docker network inspect weft");
    one.run("not ip link show weft; nft list tables >tables; not grep weft tables");
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn i1_no_container_takes_the_address_of_another() {
    let lan = Lan::new();
    let [one, two] = pair(&lan, "");
    one.run("docker run -d --network weft --name db box");
    two.run("docker run -d --network weft --name client box");
    let (db, client) = (one.address("db"), two.address("client"));
    let reaches_db = format!("docker exec client wget -T 2 -qO- {db} | grep -w {client}");
    two.until(&format!(
        "weft status links | grep 'kernel vxlan *yes *up'; {reaches_db}"
    ));
    // No host has routed it.
    two.until(&format!("docker exec client ping -c 1 {db} | grep ttl=64"));

    let leaks = Forbidden::matching(&two.netns("client"), ["icmp type echo-request"]);
    let takes = |name| {
        format!(
            "docker run -d --network weft --name {name} --ip {db} box sleep 999; not docker exec {name} ping -c 1 -W 1 {client}"
        )
    };
    two.run(&format!("{}; {reaches_db}", takes("thief")));
    two.until("weft status | grep 'the container thief has'; weft status names >names; not grep thief names");
    two.run(&format!(
        "docker rm -f thief; systemctl stop weft; {}; {reaches_db}",
        takes("late")
    ));
    leaks.assert_none();
    two.run("docker rm -f late; systemctl start weft");
    two.until("weft status | grep 'health *good'");

    // A machine with a route reaches containers by no host.
    let leaks = Forbidden::matching(&one.netns("db"), ["tcp flags == syn"]);
    for host in 1..=2 {
        assert!(lan.can(&format!("ip route replace 10.32.0.0/12 via 192.0.2.{host}")));
        assert!(!lan.can(&format!("timeout 1 bash -c '</dev/tcp/{db}/80'")));
    }
    leaks.assert_none();
    for host in [one, two] {
        host.run("weft status -v | grep port_not_published");
    }
}

/// In this range, the names `next` and `other` lead to the same block.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn i1_forgotten_host_gives_up_its_addresses() {
    let lan = Lan::new();
    let [one, mut two, three] = lan.hosts("docker");
    let range = "range = \"10.32.0.0/24\"";
    one.start_weft(range);
    two.start_weft(&format!("{range}\nname = \"next\""));
    one.run("docker run -d --network weft --name client box");
    two.run("docker run -d --network weft --name old --restart always box");
    let address = two.address("old");
    two.halt();
    one.until("weft rmpeer --forget next");
    one.until("weft status names >names; not grep old names");
    three.start_weft(&format!("{range}\nname = \"other\""));
    three.run("docker run -d --network weft --name new box");
    assert_eq!(three.address("new"), address);

    two.boot();
    one.until(&format!(
        "docker exec client ping -c 1 -W 1 old >out; not grep -w {address} out"
    ));
    one.until("docker exec client ping -c 1 -W 1 new");
    assert_eq!(three.address("new"), address);
    for host in [&one, &two, &three] {
        host.until("weft status | grep 'health *good'");
    }
}

#[test]
#[ignore = "needs a Docker host: .ci/run"]
fn policies_select_containers_by_their_labels() {
    let lan = Lan::new();
    let hosts: [Host<'_>; 2] = lan.hosts("docker");
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: db}, spec: {
        podSelector: {matchLabels: {app: db}}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}}";
    for host in &hosts {
        host.run(&format!(
            "mkdir /srv/policies; echo '{policy}' >/srv/policies/db.yaml"
        ));
        host.start_weft("policies = \"/srv/policies\"");
    }
    let [one, two] = &hosts;
    one.run("docker run -d --network weft --name db -l app=db box");
    let judged = || {
        for (number, host) in hosts.iter().enumerate() {
            host.until(&format!("docker exec web{number} wget -T 2 -qO- db"));
            host.run(&format!(
                "not docker exec other{number} wget -T 1 -qO- {}",
                one.address("db")
            ));
        }
    };
    for (number, host) in hosts.iter().enumerate() {
        host.run(&format!(
            "docker run -d --network weft --name other{number} box"
        ));
        host.run(&format!(
            "docker run -d --network weft --name web{number} -l app=web box"
        ));
    }
    let db = one.netns("db");
    let denied = Forbidden::sources(&db, [one.address("other0"), two.address("other1")]);
    let spoofed = Forbidden::matching(&db, ["icmp type echo-request"]);
    judged();
    two.run("weft policy why other1 db 80 | grep 'NetworkPolicy default/db'");
    two.until("weft flows db | grep 'default/other1 *default/db:80 *denied'");
    two.until(
        "docker exec -d other1 sh -c 'sleep 2; wget -T 1 -qO- db'
         { weft trace other1 db:80 || true; } | grep 'denied: .*NetworkPolicy default/db'",
    );
    // A restart while Docker hangs opens nothing.
    one.run("systemctl kill -s STOP docker; systemctl restart weft; weft status --wait; sleep 2");
    two.run("docker exec web1 wget -T 60 -qO- db; not docker exec other1 wget -T 1 -qO- db");
    one.run("systemctl kill -s CONT docker");
    // The spoof guard knows Docker's ports.
    let web = two.address("web1");
    two.run(&format!(
        "net=$(docker inspect -f '{{{{.NetworkSettings.SandboxKey}}}}' other1); nsenter --net=$net ip address add {web}/32 dev eth0
        not docker exec other1 ping -c 1 -W 1 -I {web} {}; weft status -v | grep pod_spoofed_address",
        one.address("db")
    ));
    // It still does when a container has another MAC address.
    two.run(
        "net=$(docker inspect -f '{{.NetworkSettings.SandboxKey}}' other1); nsenter --net=$net ip link set eth0 address 02:00:00:00:01:01
        docker run -d --network weft --name later box"
    );
    two.until("weft ps | grep default/later");
    two.run("weft ps | grep 'veth.*default/other1'");
    judged();
    denied.assert_none();
    spoofed.assert_none();
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn podman_publishes_ports_and_returns_after_a_reboot() {
    let lan = Lan::new();
    let [one, mut two] = lan.hosts("podman");
    // Podman needs no Docker.
    for host in [&one, &two] {
        host.run("systemctl disable --now docker.socket docker.service");
        host.start_weft("");
    }
    two.run(
        "printf '%s\n' [Container] Image=box ContainerName=web Network=weft:app=web NetworkAlias=www \
          PublishPort=8080:80 PublishPort=127.0.0.1:8090:80 PublishPort=192.0.2.2:79-81:79-81 [Install] WantedBy=multi-user.target \
          >/etc/containers/systemd/web.container
        systemctl daemon-reload; systemctl start web",
    );
    one.run("podman run -d --network weft --name client box");
    for _ in 0..2 {
        one.until("podman exec client wget -T 2 -qO- www");
        one.run(
            "for port in 8080 80; do busybox wget -T 60 -qO- 192.0.2.2:$port | grep 192.0.2.1; done",
        );
        two.run("busybox wget -T 60 -qO- 127.0.0.1:8080; not busybox wget -T 1 -qO- 127.0.0.1:80");
        two.run(
            "podman exec web wget -T 60 -qO- host2:8080; busybox wget -T 60 -qO- 127.0.0.1:8090",
        );
        assert!(lan.can(
            "ip route flush table local dev lo; sysctl net.ipv4.conf.lan.route_localnet=1
            ip route replace 127.0.0.1 via 192.0.2.2; ! timeout 1 bash -c '</dev/tcp/127.0.0.1/8090'"
        ));
        two.boot();
    }
    two.run("systemctl stop weft web; not podman run --rm --network weft box 2>error; grep 'systemctl start weft' error");
    two.run("systemctl start weft; weft status --wait; weft ps >ps; not grep web ps; not busybox wget -T 1 -qO- 192.0.2.2:8080");
    two.run("sysctl net.ipv4.conf.weft.route_localnet | grep '= 0'");
    two.run("weft uninstall; podman network ls >networks; not grep weft networks");
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn networks_do_not_reach_each_other() {
    let lan = Lan::new();
    let hosts = pair(&lan, "");
    let [one, two] = &hosts;
    two.use_resolver_of_lan();
    one.run("systemctl enable --now weft@shop; weft status --network shop --wait");
    two.run("echo 'peer = \"host1\"' >/etc/weft/shop.toml; systemctl enable --now weft@shop; weft status --network shop --wait");
    for (number, host) in (1..).zip(&hosts) {
        host.run(&format!(
            "for net in weft shop; do docker run -d --network $net --name ${{net}}{number} box; done"
        ));
    }
    let in_shop = |host: &Host<'_>, name| {
        host.run(&format!(
            "docker inspect -f '{{{{.NetworkSettings.Networks.shop.IPAddress}}}}' {name}"
        ))
    };
    let weft = [one.address("weft1"), two.address("weft2")].join(" ");
    let shop = [in_shop(one, "shop1"), in_shop(two, "shop2")].join(" ");
    for (number, host) in (1..).zip(&hosts) {
        let other = 3 - number;
        host.until("for net in weft shop; do weft status --network $net links | grep 'kernel vxlan *yes *up'; done");
        for (own, network, foreign) in [("weft", "shop", &shop), ("shop", "weft", &weft)] {
            host.until(&format!(
                "docker exec {own}{number} ping -c 1 -W 1 {own}{other}"
            ));
            // Masquerading may change the source.
            let leaks = [(one, 1), (two, 2)].map(|(host, number)| {
                let receiver = host.netns(&format!("{network}{number}"));
                Forbidden::matching(&receiver, ["icmp type echo-request"])
            });
            host.run(&format!(
                "for to in {foreign}; do not docker exec {own}{number} ping -c 1 -W 1 $to; done"
            ));
            leaks.into_iter().for_each(Forbidden::assert_none);
        }
    }
    two.run("docker exec shop2 ping -c 1 shop1.shop.weft.internal; not docker exec weft2 nslookup -type=a shop1");
    one.run("not weft run --network other --range 10.56.0.0/16 2>error; grep -e --range error");
    one.run("docker run -d --network weft -p 8080:80 box; docker run -d -p 8081:80 box");
    one.until("for port in 8080 8081; do for from in weft1 shop1; do docker exec $from wget -T 2 -qO- 192.0.2.1:$port; done; done");
    // The routers of a network are closed to the containers of the other one.
    for (container, port) in [("shop2", 6783), ("weft2", 18383)] {
        // After masquerading, only the TTL tells the container's packets from those of its host.
        let sender = two.netns(container);
        lab::inside::shell(&sender, "echo 9 >/proc/sys/net/ipv4/ip_default_ttl").unwrap();
        let leaks = [one, two].map(|host| {
            Forbidden::matching(&host.own_netns(), [format!("ip ttl <= 9 tcp dport {port}")])
        });
        two.run(&format!("for to in 192.0.2.1 192.0.2.2; do not docker exec {container} nc -w 1 $to {port} -e true; done; busybox nc -w 60 192.0.2.1 {port} -e true"));
        leaks.into_iter().for_each(Forbidden::assert_none);
    }
    two.run("systemctl stop weft; weft uninstall --network shop --force; not docker network inspect shop; not ls /var/lib/weft@shop");
    two.run(&format!(
        "docker exec weft2 ping -c 1 {}",
        one.address("weft1")
    ));
    two.run("nft list tables >tables; not grep shop tables");
}
