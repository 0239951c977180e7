//! The real firewalld and ufw. Each command that weft or its documentation advises is typed.

use std::thread;

use crate::hosts::{Host, Lan};

const HOSTS_PAGE: &str = include_str!("../../../docs/hosts.md");
const STOP_DOCKER: &str = "systemctl stop docker.socket docker.service";

/// The block of docs/hosts.md that opens weft's ports with this program.
fn opening_ports(program: &str) -> &'static str {
    let blocks = HOSTS_PAGE.split("```").skip(1).step_by(2);
    let mut blocks = blocks.map(|block| block.split_once('\n').unwrap().1);
    let found = blocks.find(|block| block.starts_with(program) && block.contains("6783"));
    found.expect("the page has the commands")
}

/// The command in a condition of `weft status`.
fn advice_of_status(host: &Host<'_>, condition: &str, program: &str) -> String {
    let line = host.until(&format!(
        "weft status | grep '{condition},.*run: {program}'"
    ));
    line.split_once("run: ").unwrap().1.to_owned()
}

/// The command that `weft doctor` gives for a firewall.
fn advice_of_doctor(host: &Host<'_>) -> String {
    host.until("weft doctor | grep -m 1 -A 1 'the firewall .* drops' | tail -n 1 | grep .")
}

/// Runs a step on both hosts at once.
fn both<'a>(hosts: &mut [Host<'a>; 2], step: impl Fn(usize, &mut Host<'a>) + Sync) {
    thread::scope(|scope| {
        for (number, host) in (1..).zip(hosts) {
            let step = &step;
            scope.spawn(move || step(number, host));
        }
    });
}

fn start_container(number: usize, host: &Host<'_>) {
    host.until("docker network inspect weft");
    host.run(&format!(
        "docker run -d --network weft --restart always --name box{number} -p 8080:80 box"
    ));
}

/// Containers reach each other by name over TCP, and weft finds nothing wrong.
fn assert_works(hosts: &mut [Host<'_>; 2]) {
    both(hosts, |number, host| {
        let other = 3 - number;
        host.until(&format!(
            "docker exec box{number} timeout 2 wget -qO- box{other} | grep 'client .*10\\.'"
        ));
        host.until(&format!(
            "docker exec box{number} timeout 2 wget -qO- 192.0.2.{other}:8080"
        ));
        host.until(
            "weft status | grep 'health *good'; weft status links | grep 'vxlan .* up'
            weft doctor >doctor; not grep 'the firewall' doctor",
        );
    });
}

/// The host's server on port 8000 is closed to a container, on each of its addresses.
fn assert_host_is_closed(host: &Host<'_>, in_container: &str) {
    host.run(&format!(
        "for to in $(ip -4 -o address show scope global | grep -o '[0-9.]*/' | tr -d /); do
          busybox nc -w 60 $to 8000 -e true; not {in_container} nc -w 1 $to 8000 -e true
        done"
    ));
}

/// On host1, Docker has never seen firewalld. On host2 it has made its zone, and the bridge was put
/// into another one.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn advice_for_firewalld_works_with_docker() {
    let lan = Lan::new();
    let mut hosts = lan.hosts("docker");
    both(&mut hosts, |number, host| {
        host.run(&format!("{STOP_DOCKER}; systemctl enable --now firewalld"));
        if number == 2 {
            host.use_resolver_of_lan();
            host.run(&format!("systemctl start docker; {STOP_DOCKER}"));
        }
        host.run(opening_ports("firewall-cmd"));
        host.start_weft("");
        let advice = advice_of_status(host, "forwarding_blocked", "firewall-cmd");
        assert_eq!(advice, advice_of_doctor(host));
        let lines = advice.replace("; ", "\n").replace(" && ", "\n");
        assert!(HOSTS_PAGE.contains(&lines), "docs/hosts.md lacks:\n{lines}");
        if number == 2 {
            host.run(
                "firewall-cmd --permanent --zone=trusted --add-interface=weft; firewall-cmd --reload
                systemctl start docker",
            );
            host.until("weft status | grep ZONE_CONFLICT");
        }
        // An interactive shell goes on after a command that fails.
        host.run(&format!("set +e; {advice}"));
        host.until("weft status >status; not grep forwarding_blocked status");
        host.run("systemd-run busybox httpd -f -p 8000; systemctl start docker");
        start_container(number, host);
    });
    assert_works(&mut hosts);
    both(&mut hosts, |number, host| {
        assert_host_is_closed(host, &format!("docker exec box{number}"));
        host.run("firewall-cmd --reload");
    });
    assert_works(&mut hosts);
    both(&mut hosts, |number, host| {
        let order = [["weft", "docker"], ["docker", "weft"]];
        let [first, second] = order[number - 1];
        host.run("systemctl disable weft docker.service docker.socket");
        host.boot();
        host.run(&format!(
            "firewall-cmd --state; systemctl start {first}; [ {first} = docker ] || weft status --wait
            systemctl start {second}"
        ));
    });
    assert_works(&mut hosts);
}

/// Docker puts the bridge into its zone by itself, so nothing is blocked.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn init_advises_to_close_the_host_that_docker_opens_in_firewalld() {
    let lan = Lan::new();
    let [host] = &lan.hosts("docker");
    host.use_resolver_of_lan();
    crate::quick_start::install(host);
    host.run(
        "systemd-run busybox httpd -f -p 8000; systemctl start firewalld; systemctl restart docker",
    );
    let advice = host.run("weft init | grep -e --add-rich-rule");
    start_container(1, host);
    host.until("docker exec box1 nc -w 1 192.0.2.1 8000 -e true");
    host.run(&format!("set +e; {advice}"));
    assert_host_is_closed(host, "docker exec box1");
    host.until("docker exec box1 nslookup -type=a box1.weft.internal; weft test");
    host.until("weft status | grep 'health *good'");
}

/// host1 has the defaults of ufw. host2 also has rules that deny the pods' range.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn advice_for_ufw_works_with_docker() {
    let lan = Lan::new();
    let mut hosts = lan.hosts("docker");
    both(&mut hosts, |number, host| {
        // Containers ask for names themselves, so the firewall sees their queries.
        host.use_resolver_of_lan();
        host.run(&format!(
            "{STOP_DOCKER}; systemctl enable ufw; ufw --force enable"
        ));
        host.run(opening_ports("ufw"));
        if number == 2 {
            host.run("ufw route deny from 10.32.0.0/12; ufw deny from 10.32.0.0/12");
        }
        host.start_weft("");
        if number == 2 {
            host.run(&advice_of_status(host, "pods_cut_off", "ufw route"));
            host.until("weft status >status; not grep pods_cut_off status");
        }
        let advice = advice_of_doctor(host);
        assert!(HOSTS_PAGE.contains(&advice), "docs/hosts.md lacks {advice}");
        host.run(&format!("{advice}; systemctl start docker"));
        start_container(number, host);
    });
    assert_works(&mut hosts);
    both(&mut hosts, |_, host| drop(host.run("ufw reload")));
    assert_works(&mut hosts);
    both(&mut hosts, |_, host| {
        host.boot();
        host.run("iptables -S INPUT | grep -e '-P INPUT DROP'");
    });
    assert_works(&mut hosts);
}

/// Each host drops all input. The health checks find the firewalls that name a program, and
/// `weft init` reads the others. After the advice, containers get names, and no other service of
/// their host.
#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn advice_does_not_open_the_host_to_containers() {
    let nft = |more: &str| {
        format!(
            "nft 'table inet filter {{ chain input {{ type filter hook input priority 0; policy drop;
              iifname lo accept; ct state established accept; {more} }}; }}'"
        )
    };
    let iptables = "iptables -A INPUT -i lo -j ACCEPT; iptables -P INPUT DROP
        ip6tables -A INPUT -i lo -j ACCEPT; ip6tables -P INPUT DROP
        iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT";
    let firewalls = [
        ("ufw --force enable; ufw allow 6783".to_owned(), None),
        (nft(""), None),
        (nft("tcp dport 22 accept;"), Some("nft")),
        (iptables.to_owned(), Some("iptables")),
        ("systemctl start firewalld".to_owned(), None),
    ];
    let lan = Lan::new();
    let hosts: [Host<'_>; 5] = lan.hosts("podman");
    for (host, (firewall, _)) in hosts.iter().zip(&firewalls) {
        host.use_resolver_of_lan();
        crate::quick_start::install(host);
        host.run(&format!("systemd-run busybox httpd -f -p 8000; {firewall}"));
        host.run("weft init >said; not grep -w -e 6784 -e 6786 said");
    }
    for (host, (_, program)) in hosts.iter().zip(firewalls) {
        let advice = match program {
            Some(program) => advice_of_status(host, "input_blocked", program),
            None => host.run("grep -A 1 '^The firewall' said | grep '^  '"),
        };
        // Where doctor can read the firewall, it agrees.
        if program.is_none() {
            assert_eq!(advice_of_doctor(host).trim(), advice.trim());
        }
        host.run(&advice);
        host.run("podman run -d --network weft --name web box");
        host.until("podman exec web nslookup -type=a web.weft.internal; weft test");
        host.until(
            "weft status | grep 'health *good'; weft doctor >doctor; not grep 'the firewall' doctor",
        );
        assert_host_is_closed(host, "podman exec web");
        host.run(
            "to=$(ip -6 -o address show dev weft scope link | grep -o 'fe80[0-9a-f:]*')
            busybox nc -w 60 $to%weft 8000 -e true; not podman exec web nc -w 1 $to%eth0 8000 -e true",
        );
    }
}
