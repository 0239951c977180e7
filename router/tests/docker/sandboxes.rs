//! The DNS server inside Docker's containers.

use std::net::{IpAddr, TcpStream};

use lab::probe::PATIENCE;

use crate::dns::{look_up, look_up_within};
use crate::hosts::{Host, Lan};
use crate::names::{EMBEDDED, NAS, finds, service};
use crate::{check_during, pair};

/// Starts a service in the network, and returns its address.
fn start(host: &Host<'_>, project: &str, name: &str) -> IpAddr {
    let flags = service(project, name);
    host.run(&format!(
        "docker run -d --network weft --network-alias {name} {flags} box"
    ));
    host.address(&format!("{project}-{name}-1"))
        .parse()
        .unwrap()
}

#[test]
#[ignore = "needs a Docker host: .ci/run"]
fn neighbours_database_is_never_given() {
    let lan = Lan::new();
    let hosts = pair(&lan, "");
    let [here, there] = &hosts;
    let (shop_db, blog_db) = (start(there, "shop", "db"), start(here, "blog", "db"));
    let web = start(here, "shop", "web");
    // The firewall of a VPN client.
    here.run(
        "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' shop-web-1) \
        iptables -A OUTPUT ! -d 127.0.0.11 -m conntrack --ctstate NEW -j DROP",
    );
    let [shop, blog] = ["shop-web-1", "blog-db-1"].map(|name| here.netns(name));
    for tcp in [false, true] {
        finds(&shop, EMBEDDED, "db", tcp, &[shop_db]);
    }
    let reload = || {
        hosts
            .iter()
            .for_each(|host| host.hand_over("systemctl reload weft"))
    };
    check_during(reload, [false, true], |tcp| {
        let found = look_up_within(PATIENCE, &shop, EMBEDDED, "db", tcp);
        assert_eq!(found.unwrap(), [shop_db]);
    });
    here.run(
        "has() { (( 0x$(grep CapPrm /proc/$1/status | cut -f 2) >> $2 & 1 )); }
        main=$(systemctl show -P MainPID weft); router=$(pgrep -P $main)
        for bit in 19 21; do has $main $bit; not has $router $bit; done",
    );

    here.run("systemctl stop weft");
    for tcp in [false, true] {
        finds(&shop, EMBEDDED, "example.test", tcp, &[NAS]);
        finds(&blog, EMBEDDED, "db", tcp, &[blog_db]);
        finds(&blog, EMBEDDED, "shop-web-1", tcp, &[web]);
        look_up(&blog, EMBEDDED, "web", tcp).unwrap_err();
        look_up(&shop, EMBEDDED, "db", tcp).unwrap_err();
    }
    there.run("docker rm -f shop-db-1");
    here.run("systemctl start weft");
    for tcp in [false, true] {
        finds(&shop, EMBEDDED, "db", tcp, &[]);
    }
}

/// Containers then have a longer prefix than the range.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn containers_in_a_default_subnet_are_served() {
    let lan = Lan::new();
    let [here, there] = &pair(&lan, "ipam_default_subnet = \"10.33.0.0/16\"");
    let shop_db = start(there, "shop", "db");
    start(here, "blog", "db");
    start(here, "shop", "web");
    finds(&here.netns("shop-web-1"), EMBEDDED, "db", false, &[shop_db]);
}

/// The database has stopped before this host has joined, or has not been created yet.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn services_count_before_they_run() {
    let lan = Lan::new();
    let [there, here] = lan.hosts("docker");
    there.start_weft("");
    start(&there, "shop", "db");
    there.run("docker stop shop-db-1");
    let blog_db = start(&there, "blog", "db");
    here.start_weft("");
    start(&here, "shop", "web");
    start(&here, "edge", "proxy");
    here.run(&format!(
        "docker run -d --network weft {} -l com.docker.compose.depends_on=db:service_started:false box",
        service("wiki", "web")
    ));
    finds(
        &here.netns("edge-proxy-1"),
        EMBEDDED,
        "blog-db-1",
        false,
        &[blog_db],
    );
    for name in ["shop-web-1", "wiki-web-1", "edge-proxy-1"] {
        assert!(
            look_up(&here.netns(name), EMBEDDED, "db", false)
                .unwrap()
                .is_empty()
        );
    }
}

/// Docker tries a container's networks in the order of their names.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn private_networks_and_links_come_first() {
    let lan = Lan::new();
    let [here, there] = pair(&lan, "");
    start(&here, "blog", "db");
    let cache = start(&there, "blog", "cache");
    here.run(&format!(
        "timeout 60 sh -c 'until weft status names | grep -wq {cache}; do sleep 0.1; done'"
    ));
    for project in ["app", "zoo"] {
        here.run(&format!(
            "echo '{{name: {project}, services: {{web: {{image: box, networks: [default, weft], links: [\"db:cache\"]}},
              db: {{image: box}}}}, networks: {{weft: {{external: true}}}}}}' >compose.yaml; docker compose up -d"
        ));
        let db = here.run(&format!("docker exec {project}-db-1 hostname -i"));
        let web = here.netns(&format!("{project}-web-1"));
        for (name, tcp) in [
            ("db", false),
            ("db", true),
            ("cache", false),
            ("cache", true),
        ] {
            finds(&web, EMBEDDED, name, tcp, &[db.parse().unwrap()]);
        }
        here.run(&format!("docker stop {project}-db-1"));
        finds(&web, EMBEDDED, "db", false, &[]);
    }
    let tables =
        "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' $name) nft list tables >tables";
    here.run(&format!(
        "name=app-web-1; {tables}; grep weft tables; docker network disconnect weft $name"
    ));
    here.until(&format!("name=app-web-1; {tables}; not grep weft tables"));
    here.run(&format!(
        "weft uninstall --force; name=zoo-web-1; {tables}; not grep weft tables"
    ));
}

/// The LAN has `example.test`, and a container is called `example`.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn resolv_conf_does_not_change_the_container() {
    let lan = Lan::new();
    let hosts: [Host<'_>; 2] = lan.hosts("docker podman");
    hosts.iter().for_each(|host| host.start_weft(""));
    let [here, there] = &hosts;
    let address = start(there, "shop", "example");
    here.until("weft status names | grep example");
    for text in [
        "nameserver 192.0.2.254\nsearch test",
        "nameserver 192.0.2.254\ndomain test\noptions ndots:1",
        "nameserver 127.0.0.53\nsearch lan test\noptions ndots:5 rotate",
        "nameserver 192.0.2.254\nsearch test\noptions use-vc",
        "nameserver 2001:db8::53",
    ] {
        here.run(&format!(
            "rm /etc/resolv.conf; echo '{text}' >/etc/resolv.conf"
        ));
        for runtime in ["docker", "podman"] {
            here.run(&format!(
                "{runtime} run -d --network weft --name client box
                for name in example{{,.weft,.weft.internal,.shop.svc.weft.internal}}; do
                  {runtime} exec client ping -c 1 $name | grep -F '({address})' || {{ cat /etc/resolv.conf; exit 1; }}
                done; {runtime} rm -f client"
            ));
        }
    }
    here.run("printf 'search test\noptions ndots:1\n' >>/etc/resolv.conf");
    start(here, "shop", "early");
    here.until("weft status names | grep early");
    here.use_resolver_of_lan();
    start(here, "shop", "late");
    here.until("weft status names | grep late");
    let early = here.netns("shop-early-1");
    assert_eq!(
        look_up(&early, EMBEDDED, "example.test", false).unwrap(),
        [address]
    );
    here.run("docker rm -f shop-early-1");
    finds(
        &here.netns("shop-late-1"),
        EMBEDDED,
        "example.test",
        false,
        &[NAS],
    );
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn older_unit_gives_unique_names_and_a_condition() {
    let lan = Lan::new();
    let [there, here] = lan.hosts("docker");
    here.run(
        "cd /etc/systemd/system; cp weft.service ~/new
        sed -i 's/ CAP_SYS_ADMIN$//; s/Namespaces=net/Namespaces=yes/' weft.service; systemctl daemon-reload",
    );
    there.start_weft("");
    here.start_weft("");
    let shop_db = start(&there, "shop", "db");
    start(&here, "shop", "web");
    let shop = here.netns("shop-web-1");
    finds(&shop, EMBEDDED, "db", false, &[shop_db]);
    let blog_db = start(&there, "blog", "db");
    finds(&shop, EMBEDDED, "blog-db-1", false, &[blog_db]);
    look_up(&shop, EMBEDDED, "db", false).unwrap_err();
    here.until("weft status | grep 'names_inexact.*CAP_SYS_ADMIN.*systemctl restart weft'");
    here.run(
        "cp new /etc/systemd/system/weft.service; systemctl daemon-reload; systemctl restart weft",
    );
    finds(&shop, EMBEDDED, "db", false, &[shop_db]);
    here.until("weft status >status; not grep names_inexact status");
}

/// Restarts Docker with these lines in its unit. Like the snap, it starts its own containerd.
fn confine_docker(host: &Host<'_>, unit: &str, flags: &str) {
    host.run(&format!(
        "systemctl stop docker containerd; cd /etc/systemd/system; mkdir -p {{docker,containerd}}.service.d
        printf '%s\\n' [Service] Type=oneshot Restart=no RemainAfterExit=yes ExecStart= ExecStart=/bin/true \
          >containerd.service.d/off.conf
        printf '%s\\n' [Unit] StartLimitIntervalSec=0 [Service] {unit} ExecStart= \
          'ExecStart=/usr/sbin/dockerd -H fd:// {flags}' >docker.service.d/confined.conf
        systemctl daemon-reload; systemctl start docker"
    ));
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn docker_with_its_own_mount_namespace_is_served_through_restarts() {
    let lan = Lan::new();
    let [here, there] = &pair(&lan, "");
    let shop_db = start(there, "shop", "db");
    start(there, "blog", "db");
    start(here, "shop", "web");
    // Its process ID is lower than that of each later daemon.
    here.run(
        "cp /usr/bin/sleep /opt/dockerd; systemd-run --uid nobody -p Type=exec /opt/dockerd 1h",
    );
    for (unit, flags) in [
        ("PrivateMounts=yes", "--exec-root /run/snap.docker"),
        ("MountFlags=slave", ""),
        ("PrivateTmp=yes", "--exec-root /tmp/docker"),
    ] {
        confine_docker(here, unit, flags);
        for event in [
            "docker start shop-web-1",
            "docker restart shop-web-1",
            "systemctl restart docker; docker start shop-web-1",
            "systemctl restart weft; weft status --wait",
        ] {
            println!("{unit}: {event}");
            here.run(&format!("{event}; not grep docker/netns /proc/1/mountinfo"));
            finds(&here.netns("shop-web-1"), EMBEDDED, "db", false, &[shop_db]);
            here.until("weft status >status; not grep names_inexact status");
        }
    }
    let shop = here.netns("shop-web-1");
    let reload = || here.hand_over("systemctl reload weft");
    check_during(reload, [false, true], |tcp| {
        let found = look_up_within(PATIENCE, &shop, EMBEDDED, "db", tcp);
        assert_eq!(found.unwrap(), [shop_db]);
    });

    here.run(
        "sed -i 's/ CAP_SYS_PTRACE//' /etc/systemd/system/weft.service
        systemctl daemon-reload; systemctl restart weft",
    );
    here.until("weft status | grep 'names_inexact.*CAP_SYS_PTRACE.*systemctl restart weft'");
    here.run(
        "tables() { nsenter -n -t $(docker inspect -f '{{.State.Pid}}' shop-web-1) nft list tables >tables; }
        tables; grep weft tables; weft uninstall --force; tables; not grep weft tables",
    );
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn open_connections_do_not_starve_other_containers() {
    hostnet::sharing::raise_descriptor_limit().unwrap();
    let lan = Lan::new();
    let [host] = lan.hosts("docker");
    host.start_weft("");
    // Docker's own resolver does not know this name.
    let (name, db) = ("db.shop.svc.weft.internal", start(&host, "shop", "db"));
    let [modest, greedy @ ..] = std::array::from_fn::<_, 11, _>(|number| {
        start(&host, "shop", &format!("web{number}"));
        let client = host.netns(&format!("shop-web{number}-1"));
        finds(&client, EMBEDDED, name, true, &[db]);
        client
    });
    let open = || [(); 128].map(|()| TcpStream::connect((EMBEDDED, 53)).unwrap());
    let _connections = greedy.each_ref().map(|client| client.run(open).unwrap());
    host.until("weft status --json | grep -E 'names_overflow\": ?[1-9]'");
    for tcp in [false, true] {
        let ask = |name| look_up_within(PATIENCE, &modest, EMBEDDED, name, tcp).unwrap();
        assert_eq!(ask(name), [db]);
        // This needs a thread over UDP too.
        assert!(ask("missing.weft.internal").is_empty());
    }
}
