//! `weft init` and `weft join` on hosts with systemd.

use crate::hosts::{Host, Lan};

const PAGE: &str = include_str!("../../../docs/hosts.md");
const SETTINGS: &str = include_str!("../../../deploy/weft.toml");

/// The LAN's gateway ends a tunnel with the MTU of WireGuard, which not every kernel has.
const VPN_GATEWAY: &str = "
    ip link add vpn0 up mtu 1420 type vxlan id 9 remote 192.0.2.3 dstport 51820
    ip address add 198.51.100.254/24 dev vpn0
    echo 1 >/proc/sys/net/ipv4/ip_forward";
/// host3 reaches the other hosts only through that tunnel, also after a reboot.
const VPN_CLIENT: &str = "cat >/etc/systemd/system/vpn.service <<END
[Unit]
Before=weft.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link add vpn0 up mtu 1420 address 02:00:00:00:01:03 \
    type vxlan id 9 remote 192.0.2.254 dstport 51820
ExecStart=ip address add 198.51.100.3/24 dev vpn0
ExecStart=ip route add 192.0.2.0/30 via 198.51.100.254
ExecStart=iptables -A INPUT -i eth0 ! -s 192.0.2.254 -j DROP
[Install]
WantedBy=multi-user.target
END
systemctl enable --now vpn";

/// Prints everything that a join changes, except what a running router changes by itself.
const SNAPSHOT: &str = "set +e; exec 2>&1
    stat -c '%n %a' /etc/weft/* /var/lib/weft* /run/weft /var/lib/weft/password.keys
    cat /etc/weft/*; systemctl is-enabled weft
    systemctl is-active weft || {
      find /etc/cni /opt/cni /etc/containers -type f | sort
      ls /sys/class/net; ip route; ip rule; nft list tables | grep weft; iptables -S | grep weft
    }
    docker network ls --format '{{.Name}}'";

/// Adds the package's other files.
pub(crate) fn install(host: &Host<'_>) {
    host.run(&format!(
        "mkdir -p /etc/weft /opt/cni/bin /etc/cni/net.d /usr/lib/netavark
            ln -s /usr/local/bin/weft /usr/lib/netavark/weft-netavark
            cat >/etc/weft/weft.toml <<'END'\n{SETTINGS}END"
    ));
}

/// Hosts on which the package was just installed.
fn installed<const N: usize>(lan: &Lan) -> [Host<'_>; N] {
    let hosts = lan.hosts("docker");
    hosts.iter().for_each(install);
    hosts
}

/// The command of the manual's quick start that has this prompt.
fn typed(prompt: &str) -> &'static str {
    PAGE.lines()
        .find_map(|line| line.strip_prefix(prompt))
        .unwrap()
}

/// Runs the commands for ufw in a command's output.
fn follow_advice(host: &Host<'_>, output: &str) {
    let commands: Vec<_> = output
        .lines()
        .filter(|line| line.starts_with("  ufw "))
        .collect();
    assert!(!commands.is_empty(), "{output}");
    host.run(&commands.join("\n"));
}

/// Joins three hosts as the manual says. host2 is behind ufw, and host3 behind a VPN.
pub(crate) fn join(lan: &Lan, hosts: &[Host<'_>; 3]) {
    let [first, walled, remote] = hosts;
    walled.run("systemctl enable ufw; ufw --force enable");
    assert!(lan.can(VPN_GATEWAY));
    remote.run(VPN_CLIENT);

    let said = first.run(typed("host1# "));
    let join = typed("host2# ").replace("TOKEN", &first.run("weft token"));
    assert!(said.contains(&join), "{said}");
    let said = [walled, remote].map(|host| host.run(&join));
    for (said, mtu) in said.iter().zip([1414, 1334]) {
        assert!(
            said.starts_with("Joined. host1: encrypted, direct, "),
            "{said}"
        );
        assert!(said.contains(&format!("MTU {mtu}")), "{said}");
    }
    follow_advice(walled, &said[0]);
    for host in hosts {
        host.until("weft status | grep '2 of 2 up'");
    }
}

/// Runs a command that has to fail with this cause, and leave the host as it was.
#[track_caller]
fn assert_undone(host: &Host<'_>, command: &str, cause: &str) -> String {
    let before = host.run(SNAPSHOT);
    let said = host.run(&format!("not {command} 2>&1"));
    assert!(
        said.contains(cause) && !said.contains("Cannot undo"),
        "{said}"
    );
    assert_eq!(host.run(SNAPSHOT), before, "{said}");
    said
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn quick_start_is_followed_and_repeated() {
    let lan = Lan::new();
    let mut hosts = installed(&lan);
    join(&lan, &hosts);
    for host in &hosts {
        host.add_official_images("docker");
    }
    hosts[0].run(typed("host1$ "));
    for host in &hosts[1..] {
        // Nobody types as fast as this test.
        assert!(host.until(typed("host2$ ")).contains("client"));
    }
    hosts[0].run("weft test");

    let token = hosts[0].run("weft token");
    let join = format!("weft join 192.0.2.1 {token}");
    let state = format!("{SNAPSHOT}; systemctl show -p MainPID weft");
    for host in &hosts {
        let before = host.run(&state);
        assert!(before.contains(SETTINGS), "{before}");
        assert!(host.run("weft init").contains(&token));
        assert!(!host.run("weft init --hide-token").contains(&token));
        assert!(host.run(&join).starts_with("Already joined. "));
        assert_eq!(host.run(&state), before);
        host.run(&format!(
            "journalctl >log; not grep -F -e {token} -f /etc/weft/password log"
        ));
    }

    hosts[0].run("systemctl stop weft");
    hosts[0].halt();
    hosts[2].boot();
    for host in &hosts[1..] {
        host.until(
            "weft status | grep 'health .*host1 is unreachable'; weft status | grep '1 of 2 up'",
        );
        assert!(host.run("not weft test").contains("host1: unreachable"));
        host.run(&join);
    }
    hosts[2].run("systemctl stop weft");
    assert_undone(
        &hosts[1],
        &format!("{join} --timeout 1s"),
        "keeps its settings",
    );
    hosts[1].run(&format!(
        "systemctl stop weft; not {join} --timeout 1s; systemctl is-active weft"
    ));
    hosts[0].boot();
    hosts[2].run(&join);
    hosts[1].until("weft test");
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn failed_join_leaves_the_host_as_it_was() {
    let lan = Lan::new();
    let [first, second] = &installed(&lan);
    let wrong = first.run("cd /etc/weft; echo another >password; weft token; rm password");
    first.run("ufw --force enable; weft init");
    let join = format!("weft join 192.0.2.1 {}", first.run("weft token"));

    let said = assert_undone(
        second,
        &format!("{join} --timeout 1s"),
        "TCP 6783 on 192.0.2.1",
    );
    follow_advice(first, &said);
    assert_undone(second, &format!("weft join host1 {wrong}"), "wrong token");
    let said = assert_undone(
        second,
        &format!("{join} --name host1"),
        "name host1 is in use",
    );
    assert!(!said.contains("rmpeer"), "{said}");

    second.run("systemd-run --unit squatter busybox httpd -f -p 6783");
    second.until("ss -lnt | grep :6783");
    let said = assert_undone(second, &join, "does not start");
    assert!(said.contains("6783"), "{said}");
    second.run("systemctl stop squatter");

    first.run("iptables -I INPUT -p udp -j DROP");
    assert_undone(second, &format!("{join} --timeout 10s"), "not on UDP 6783");
    let interrupted = format!(
        "bash -c '(until weft status peers | grep host1; do sleep 0.1; done; kill -INT $$) &
        exec {join}'"
    );
    assert_undone(second, &interrupted, "interrupted");
    first.run("weft status peers >peers; not grep host2 peers; iptables -D INPUT -p udp -j DROP");

    assert!(second.run(&join).starts_with("Joined. "));
    assert_undone(
        second,
        &format!("weft join host1 {wrong}"),
        "another network's password",
    );
    assert!(
        second
            .run(&format!("weft leave >left; {join}"))
            .starts_with("Joined. ")
    );
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn routers_that_run_with_default_settings_join() {
    let lan = Lan::new();
    let hosts = installed(&lan);
    let [first, second] = &hosts;
    for (host, name) in [(second, "two"), (first, "one")] {
        host.run(&format!(
            "systemctl enable --now weft; weft status --wait
            docker run -d --network weft --name {name} box"
        ));
    }
    first.run("weft init; iptables -I INPUT -p udp -i eth0 -j DROP");
    let join = format!("weft join host1 {}", first.run("weft token"));
    assert_undone(second, &format!("{join} --timeout 10s"), "not on UDP 6783");
    second.run("weft status ipam >ipam; not grep host1 ipam");
    first.run("iptables -F INPUT");
    assert!(second.run(&join).starts_with("Joined. host1: encrypted"));
    second.until("docker exec two timeout 2 wget -qO- one");

    let token = first.run("weft init --network shop >said; weft token --network shop");
    second.run(&format!(
        "echo {token} >token; weft join host1 --token-file token
        systemctl is-enabled weft@shop; weft test --network shop; weft test
        not cmp /etc/weft/password /etc/weft/shop.password"
    ));
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn network_without_a_password_is_not_replaced() {
    let lan = Lan::new();
    let [first, _second] = &crate::pair(&lan, "");
    assert_undone(first, "weft init", "would lose its peers");
    first.run("systemctl stop weft");
    assert_undone(first, "weft init", "would lose its peers");
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn advice_after_an_overlap_and_a_second_init_works_with_firewalld() {
    let lan = Lan::new();
    let [first, second] = &installed(&lan);
    second.run(
        "systemctl start firewalld; systemctl restart docker; ip route add 10.40.0.0/16 dev eth0",
    );
    first.run("weft init");
    let join = || format!("weft join host1 {}", first.run("weft token"));
    let init = "weft init --range 10.48.0.0/12";
    assert_undone(second, &join(), init);
    assert_undone(first, init, "first run weft uninstall");
    first.run(&format!(
        "weft uninstall; {init} | grep 'existing password'"
    ));
    let said = second.run(init);
    assert!(said.contains("--add-port=6783/tcp"), "{said}");
    assert_undone(
        second,
        &join(),
        "run weft uninstall, and remove /etc/weft/password",
    );
    second.run(&format!(
        "weft uninstall; rm /etc/weft/password; {}; weft test",
        join()
    ));
}
