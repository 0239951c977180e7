//! Without a router, other machines still reach only published ports.

use crate::forbidden::Forbidden;
use crate::hosts::{Host, Lan};
use crate::proxies::build_package;

/// Each network has a container of the same name, which publishes its port 80 as this one.
const NETWORKS: [(&str, u16); 2] = [("weft", 8080), ("shop", 8081)];
const NO_UNITS: &str = "find /etc/systemd -name 'weft-protect*' >found; not grep . found";

/// Starts both networks, with a container each.
fn start(lan: &Lan, host: &Host<'_>) {
    assert!(lan.can("ip route add 10.0.0.0/8 via 192.0.2.1"));
    host.run(
        "mkdir -p /etc/weft; echo 'bridge = \"my-br.0\"' >/etc/weft/shop.toml
        systemctl enable --now weft weft@shop",
    );
    for (name, port) in NETWORKS {
        host.run(&format!(
            "weft status --wait --network {name}
            docker run -d --restart always --network {name} --name {name} -p {port}:80 box"
        ));
    }
}

fn address(host: &Host<'_>, name: &str) -> String {
    host.until(&format!("docker exec {name} hostname -i"))
}

/// Published ports and outgoing connections work, and no other packet of the LAN arrives.
fn assert_closed(lan: &Lan, host: &Host<'_>, case: &str) {
    eprintln!("{case}");
    for (name, port) in NETWORKS {
        let address = address(host, name);
        host.until(&format!("docker exec {name} wget -qO- 127.0.0.1"));
        let leaks = Forbidden::matching(&host.netns(name), ["tcp dport 81", "udp dport 81"]);
        assert!(lan.can(&format!(
            "echo >/dev/udp/{address}/81; ! timeout 0.5 bash -c '</dev/tcp/{address}/81'
            timeout 60 bash -c '</dev/tcp/192.0.2.1/{port}'"
        )));
        host.run(&format!("docker exec {name} ping -c 1 -W 60 192.0.2.254"));
        leaks.assert_none();
    }
}

/// Checks after each script, and again after a reboot.
fn assert_stays_closed(lan: &Lan, host: &mut Host<'_>, scripts: &[&str]) {
    for script in scripts {
        host.run(script);
        assert_closed(lan, host, script);
        host.boot();
        assert_closed(lan, host, "reboot");
    }
}

/// A router that admits the LAN finds no rule in its way.
fn assert_router_decides(lan: &Lan, host: &Host<'_>) {
    host.run(
        "echo 'masquerade_except = \"192.0.2.254/32\"' >/etc/weft/weft.toml
        systemctl restart weft; weft status --wait; systemctl restart docker",
    );
    let address = address(host, "weft");
    host.until("docker exec weft wget -qO- 127.0.0.1; weft status | grep 'health *good'");
    assert!(lan.can(&format!("timeout 60 bash -c '</dev/tcp/{address}/80'")));
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn ports_stay_closed_whatever_stops_the_router() {
    let lan = Lan::new();
    let [mut host] = lan.hosts("docker");
    start(&lan, &host);
    for (unit, name) in [("weft", "weft"), ("weft@shop", "shop")] {
        host.run(&format!(
            "echo 'mut = 1300' >>/etc/weft/{name}.toml; not systemctl reload {unit}"
        ));
        host.until(&format!(
            "weft status --network {name} | grep 'settings_invalid.*mut'"
        ));
        host.run(&format!(
            "sed -i /mut/d /etc/weft/{name}.toml; systemctl reload {unit}"
        ));
        host.until(&format!(
            "weft status --network {name} | grep 'health *good'"
        ));
    }
    let scripts = [
        // Valid, but the start fails.
        "echo 'metrics_address = \"192.0.2.77:1\"' | tee -a /etc/weft/{weft,shop}.toml",
        "echo 'mut = 1300' | tee -a /etc/weft/{weft,shop}.toml",
        "systemctl disable --now weft weft@shop",
        // Before the boot, this would close the additional network altogether.
        "nft flush ruleset; systemctl restart docker",
    ];
    assert_stays_closed(&lan, &mut host, &scripts);
    assert_router_decides(&lan, &host);
    host.run(&format!(
        "sed -i '2,$d' /etc/weft/shop.toml; docker rm -f weft shop
        weft uninstall --network shop; weft uninstall --force; {NO_UNITS}"
    ));
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn ports_stay_closed_after_an_update_and_without_the_package() {
    let (lan, dir) = (Lan::new(), tempfile::tempdir().unwrap());
    let ([mut host], package) = (lan.hosts("docker"), build_package(dir.path()));
    host.install_last_release();
    start(&lan, &host);
    let interfaces = "for name in weft shop; do docker exec $name ip address; done";
    let before = host.run(interfaces);
    host.run("systemctl disable weft weft@shop; systemctl stop weft@shop");
    host.install_package(&package);
    host.until(concat!(
        "weft status | grep -F 'weft ",
        env!("CARGO_PKG_VERSION"),
        "'"
    ));
    assert_eq!(host.run(interfaces), before);

    let scripts = [
        ": updated",
        "dpkg --remove weft",
        "dpkg -i weft.deb; systemctl stop docker.socket docker; dpkg --purge weft; systemctl start docker",
    ];
    assert_stays_closed(&lan, &mut host, &scripts);
    host.run("not command -v weft; dpkg -i weft.deb");
    assert_router_decides(&lan, &host);
    host.run(&format!(
        "docker rm -f weft shop; dpkg --purge weft; {NO_UNITS}
        docker network inspect $(docker network ls -q) >networks; not grep unprotected networks"
    ));
}
