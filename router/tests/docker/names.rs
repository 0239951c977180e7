//! Each container gets its own answers, wherever Docker asks from.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use hostnet::netns::NetNs;
use mesh::SplitMix64;

use crate::dns::look_up;
use crate::hosts::{Host, Lan, PATIENCE};
use crate::pair;

pub(crate) const EMBEDDED: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
pub(crate) const NAS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 99));

/// The flags that Compose gives to a container.
pub(crate) fn service(project: &str, name: &str) -> String {
    format!(
        "--name {project}-{name}-1 -l com.docker.compose.project={project} -l com.docker.compose.service={name}"
    )
}

/// Waits until a name has these addresses.
#[track_caller]
pub(crate) fn finds(from: &NetNs, server: IpAddr, name: &str, tcp: bool, expected: &[IpAddr]) {
    let end = Instant::now() + PATIENCE;
    loop {
        let found = look_up(from, server, name, tcp);
        if found.as_ref().is_ok_and(|found| found == expected) {
            return;
        }
        assert!(
            Instant::now() < end,
            "{name}, tcp {tcp}: {found:?} instead of {expected:?}"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// On host1, Docker asks from the host. On host2, from its containers.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn projects_and_outsiders_get_their_own_answers() {
    let lan = Lan::new();
    let hosts = pair(&lan, "");
    hosts[1].use_resolver_of_lan();
    for (here, there) in [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])] {
        let run = |project, name| {
            format!(
                "docker run -d --network weft --network-alias {name} {} box",
                service(project, name)
            )
        };
        there.run(
            &[
                run("shop", "db"),
                run("blog", "db"),
                "docker run -d --network weft --name nas box".into(),
            ]
            .join("\n"),
        );
        here.run(&[run("shop", "web"), run("blog", "web")].join("\n"));
        here.run("docker network create other; docker run -d --network other --name outsider box");
        let address = |name| there.address(name).parse::<IpAddr>().unwrap();
        let [shop, blog, outsider] =
            ["shop-web-1", "blog-web-1", "outsider"].map(|name| here.netns(name));
        let [shop_db, blog_db, nas] = ["shop-db-1", "blog-db-1", "nas"].map(address);
        for tcp in [false, true] {
            for (from, name, address) in [
                (&shop, "nas", nas),
                (&outsider, "nas", NAS),
                (&shop, "db", shop_db),
                (&blog, "db", blog_db),
                (&shop, "db.blog.svc.weft.internal", blog_db),
                (&shop, "example.test", NAS),
            ] {
                finds(from, EMBEDDED, name, tcp, &[address]);
            }
        }
        std::thread::scope(|scope| {
            let askers = [
                (&shop, "db", shop_db),
                (&blog, "db", blog_db),
                (&shop, "nas", nas),
                (&outsider, "nas", NAS),
            ];
            for (from, name, address) in askers {
                scope.spawn(move || {
                    for _ in 0..50 {
                        assert_eq!(look_up(from, EMBEDDED, name, false).unwrap(), [address]);
                    }
                });
            }
        });
        here.run(&format!(
            "docker exec shop-web-1 nslookup {shop_db} | grep 'name = shop-db-1.weft$'"
        ));
        here.run(&format!("not getent hosts db.weft.internal; getent hosts db.shop.svc.weft.internal | grep -w {shop_db}"));
        here.until(
            "weft status | grep 'name_ambiguous.*db.blog.svc.weft.internal or db.shop.svc.weft.internal'",
        );

        there.run("docker stop shop-db-1");
        finds(&shop, EMBEDDED, "db", false, &[]);
        here.run(&run("blog", "db"));
        here.until("weft status | grep 'container_twice.*blog-db-1 runs on host. and on host.'");
        there.run("docker start shop-db-1");
        finds(&shop, EMBEDDED, "db", false, &[address("shop-db-1")]);

        here.run("systemctl kill -s STOP weft");
        finds(&shop, EMBEDDED, "example.test", true, &[NAS]);
        here.run("systemctl kill -s CONT weft");
        for host in &hosts {
            host.run("docker rm -f $(docker ps -aq)");
        }
    }
}

/// Podman's containers ask by themselves. The other network has the default route.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn names_are_found_through_other_networks_and_firewalls() {
    let lan = Lan::new();
    let hosts: [Host<'_>; 2] = lan.hosts("docker podman");
    hosts.iter().for_each(|host| host.start_weft(""));
    let [one, two] = &hosts;
    two.use_resolver_of_lan();
    one.run("docker run -d --network weft --name db --network-alias twin box");
    two.run(
        "docker run -d --name cache box; docker network connect weft cache
        podman network create --subnet 172.30.0.0/24 --opt metric=1 back
        podman run -d --network back --name twin box
        podman run -d --network back --network weft --name app box",
    );
    let db = one.address("db");
    let asks = format!(
        "docker exec cache nslookup -type=a db | grep -w {db}; podman exec app nslookup -type=a db. | grep -w {db}"
    );
    two.until(&asks);
    two.run("podman exec app nslookup -type=a twin. | grep 'Address: 172.30.0.2$'; podman exec app ping -c 1 twin | grep -F 172.30.0.2");
    two.run("iptables -A INPUT -p udp --dport 6785 ! -i lo -j DROP");
    two.until("podman exec app timeout 1 nslookup db. || :; weft status | grep 'input_blocked.*DNS queries'");
    two.run("iptables -D INPUT -p udp --dport 6785 ! -i lo -j DROP");
    two.until(&format!("{asks}; weft status | grep 'health *good'"));
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn additional_network_has_the_password_of_its_host() {
    let lan = Lan::new();
    let [host] = lan.hosts("docker");
    let start = |name| {
        format!("systemctl restart weft@{name}; weft status --network {name} --wait >status")
    };
    host.run(&start("old"));
    host.run("mkdir -p /etc/weft; (umask 077; echo a long password for tests >/etc/weft/password)");
    host.start_weft("password_file = \"/etc/weft/password\"");
    for _ in 0..2 {
        host.run(&format!(
            "{}; grep ', encrypted' status; not grep password_missing status",
            start("new")
        ));
    }
    host.run(&format!("{}; not grep ', encrypted' status", start("old")));
    host.until("weft status --network old | grep network_open");
    host.run("echo >/etc/weft/weft.toml; not weft run --network third --check 2>error; grep password_file error");
}

/// The router relays DNS over TCP, and a policy allows all traffic to a container's own host.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn policies_apply_to_relayed_queries() {
    let lan = Lan::new();
    let [host] = lan.hosts("docker");
    let policy =
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}, spec: {
        podSelector: {matchLabels: {app: closed}}, policyTypes: [Egress]}}";
    host.run(&format!(
        "mkdir /srv/policies; echo '{policy}' >/srv/policies/closed.yaml"
    ));
    host.start_weft("policies = \"/srv/policies\"");
    host.run("for name in open closed; do docker run -d --network weft --name $name -l app=$name box; done");
    let (resolver, address) = (
        [192, 0, 2, 254].into(),
        host.address("open").parse().unwrap(),
    );
    let [open, closed] = ["open", "closed"].map(|name| host.netns(name));
    finds(&closed, resolver, "open", true, &[address]);
    finds(&open, resolver, "example.test", true, &[NAS]);
    assert!(look_up(&closed, resolver, "example.test", true).is_err());
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn slow_start_is_no_fault() {
    let lan = Lan::new();
    let [host] = lan.hosts("docker");
    host.run(
        r#"printf '#!/bin/sh\ncase " $* " in *" create "*) sleep 10;; esac; exec runc "$@"\n' >/usr/local/bin/slow
        chmod +x /usr/local/bin/slow; mkdir -p /etc/docker
        echo '{"runtimes": {"slow": {"path": "/usr/local/bin/slow"}}}' >/etc/docker/daemon.json; systemctl restart docker"#,
    );
    host.start_weft("");
    host.run("docker run -d --network weft --runtime slow box; journalctl -u weft >log; not grep 'lost its' log");
}

/// A generated container.
#[derive(Debug)]
struct Container {
    project: &'static str,
    service: &'static str,
    /// The service, and further ones.
    aliases: Vec<String>,
    networks: Vec<&'static str>,
    host: usize,
}

impl Container {
    fn name(&self) -> String {
        format!("{}-{}-1", self.project, self.service)
    }

    /// Starts it in these networks, each with or without its aliases.
    fn start(&self, networks: &[(String, bool)]) -> String {
        let mut script = format!(
            "docker create {} box; docker network disconnect bridge {}\n",
            service(self.project, self.service),
            self.name()
        );
        for (network, has_aliases) in networks {
            let aliases = self.aliases.iter().filter(|_| *has_aliases);
            let aliases: String = aliases.flat_map(|alias| ["--alias ", alias, " "]).collect();
            writeln!(
                script,
                "docker network connect {aliases}{network} {}",
                self.name()
            )
            .unwrap();
        }
        script + "docker start " + &self.name() + "\n"
    }
}

fn generate(seed: u64) -> Vec<Container> {
    let mut random = SplitMix64::new(seed);
    let mut below = |end: u64| usize::try_from(random.next_u64() % end).unwrap();
    let mut all = Vec::new();
    for project in ["shop", "blog"] {
        for service in ["db", "api.v2", "web", "nas"] {
            let further = [
                format!("{service}.example.test"),
                format!("a-long-alias-of-{service}"),
            ];
            let container = Container {
                project,
                service,
                aliases: vec![service.to_owned(), further[below(2)].clone()],
                networks: [
                    &["weft"][..],
                    &["front"],
                    &["front", "weft"],
                    &["weft", "a-private"],
                ][below(4)]
                .to_vec(),
                host: below(2),
            };
            all.extend((below(8) > 0).then_some(container));
        }
    }
    all
}

/// The containers of a host, by each of their addresses.
fn owners(host: &Host<'_>) -> BTreeMap<IpAddr, String> {
    let list = host.run("for id in $(docker ps -q); do docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}} {{$.Name}}\n{{end}}' $id; done");
    let lines = list.lines().filter_map(|line| line.split_once(" /"));
    lines
        .map(|(address, name)| (address.parse().unwrap(), name.to_owned()))
        .collect()
}

/// host3 has all containers, and no weft. There each of weft's networks is one for the containers'
/// names, and one for each project's aliases. `WEFT_TEST_SEED` selects other containers.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn lookups_equal_those_of_one_docker_host() {
    let lan = Lan::new();
    let seed = std::env::var("WEFT_TEST_SEED").map_or(43, |seed| seed.parse().unwrap());
    let (all, hosts) = (generate(seed), lan.hosts::<3>("docker"));
    let (weft, single) = (&hosts[..2], &hosts[2]);
    weft[1].use_resolver_of_lan();
    let first = ["ipam_init = \"seed=host1\"", "peer = \"host1\""];
    for (number, (host, first)) in weft.iter().zip(first).enumerate() {
        host.start_weft("");
        host.run(&format!("echo '{first}' >/etc/weft/front.toml; systemctl start weft@front; weft status --network front --wait; docker network create --subnet 172.30.{number}.0/24 a-private"));
    }
    single.run("for name in {weft,front}{,-shop,-blog}; do docker network create $name; done");
    for one in &all {
        let networks = one
            .networks
            .iter()
            .map(|name| ((*name).to_owned(), *name != "a-private"));
        let networks: Vec<_> = networks.collect();
        weft[one.host].run(&one.start(&networks));
        let shared = networks.into_iter().filter(|(_, is_shared)| *is_shared);
        let split =
            shared.flat_map(|(name, _)| [(format!("{name}-{}", one.project), true), (name, false)]);
        single.run(&one.start(&split.collect::<Vec<_>>()));
    }
    let (of_single, of_weft) = (owners(single), weft.iter().flat_map(owners).collect());
    let mut compared = 0;
    for asker in &all {
        let [there, here] = [single, &weft[asker.host]].map(|host| host.netns(&asker.name()));
        for target in &all {
            let qualified = ["weft", "front"].map(|network| format!("{}.{network}", target.name()));
            for name in target
                .aliases
                .iter()
                .chain(&qualified)
                .chain([&target.name()])
            {
                // weft also gives a stranger's alias, unless the project has it in a common network.
                let is_own = |one: &Container| {
                    let is_common =
                        |name: &&str| *name != "a-private" && asker.networks.contains(name);
                    one.project == asker.project
                        && one.aliases.contains(name)
                        && one.networks.iter().any(is_common)
                };
                if target.aliases.contains(name) && !all.iter().any(is_own) {
                    continue;
                }
                let ask = |from, owners: &BTreeMap<IpAddr, String>| {
                    let found = look_up(from, EMBEDDED, name, false).ok()?;
                    let owner = |one: IpAddr| owners.get(&one).cloned().unwrap_or(one.to_string());
                    Some(found.into_iter().map(owner).collect::<Vec<_>>())
                };
                let (expected, end) = (ask(&there, &of_single), Instant::now() + PATIENCE);
                let mut found = ask(&here, &of_weft);
                while found != expected {
                    assert!(
                        Instant::now() < end,
                        "seed {seed}: {asker:?} gets {found:?} for {name}, not {expected:?}\n{all:?}"
                    );
                    std::thread::sleep(Duration::from_millis(100));
                    found = ask(&here, &of_weft);
                }
                compared += usize::from(expected.is_some());
            }
        }
    }
    assert!(compared > 3 * all.len(), "{compared}");
}
