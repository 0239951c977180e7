//! Policies close each way to a container, also while no router runs.

use crate::forbidden::Forbidden;
use crate::hosts::{Host, Lan};

/// `db` accepts only `web`, which may reach nothing else.
const POLICIES: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
    metadata: {name: db}, spec: {podSelector: {matchLabels: {app: db}}, \
    ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web}, spec: { \
    podSelector: {matchLabels: {app: web}}, policyTypes: [Egress], \
    egress: [{to: [{podSelector: {matchLabels: {app: db}}}]}]}}";
/// Starts `web`, which calls the LAN from its first moment.
const WEB: &str = "docker run -d --restart always --network weft --label app=web --name web box \
    sh -c 'while :; do echo leak | nc -u -w 1 192.0.2.254 81; done'";

fn start(host: &Host<'_>) {
    host.run(&format!(
        "mkdir /srv/policies; echo '{POLICIES}' >/srv/policies/all.yaml"
    ));
    host.start_weft("policies = \"/srv/policies\"");
    host.run(
        "docker run -d --restart always --network weft --label app=db --name db -p 8080:80 box",
    );
}

#[test]
#[ignore = "needs a Docker host: .ci/run"]
fn container_is_closed_until_a_router_knows_it() {
    let lan = Lan::new();
    let [mut host] = lan.hosts("docker");
    start(&host);
    let leaks = Forbidden::matching(&lan.netns(), ["udp dport 81"]);
    host.run(&format!(
        "systemctl stop weft; {WEB}; sleep 2; systemctl start weft"
    ));
    host.until("docker exec web wget -T 2 -qO- db");

    // A boot without a router, and then a start with a typo.
    host.run("systemctl disable weft; echo 'mut = 1300' >>/etc/weft/weft.toml");
    host.boot();
    host.until("docker exec web true");
    host.run("sleep 2; ip route | grep '^unreachable 10.32.0.0/12'; systemctl start weft");
    host.until("docker exec web wget -T 2 -qO- db; weft status | grep 'settings_invalid.*mut'");
    leaks.assert_none();
    host.run(
        "sed -i /mut/d /etc/weft/weft.toml; docker rm -f web db; weft uninstall --force
        ip route >routes; not grep unreachable routes",
    );
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn proxy_and_other_networks_are_judged() {
    let lan = Lan::new();
    let [host] = lan.hosts("docker");
    start(&host);
    host.run(&format!(
        "{WEB}; docker network create other; docker network connect other db
        docker network connect other web; docker run -d --network other --name stranger box"
    ));
    host.until("docker exec web wget -T 2 -qO- db");
    let other = host.run("docker inspect -f '{{.NetworkSettings.Networks.other.IPAddress}}' db");
    host.until(&format!("docker exec web wget -T 2 -qO- {other}"));
    let leaks = Forbidden::matching(&host.netns("stranger"), ["tcp dport 80"]);
    host.run(&format!(
        "not docker exec stranger wget -T 2 -qO- {other}
        not docker exec web wget -T 2 -qO- stranger
        not docker run --rm --network weft box wget -T 2 -qO- 192.0.2.1:8080"
    ));
    leaks.assert_none();

    // A port that is open to everybody is open to the proxy.
    host.run("sed -i 's/ingress: .*/ingress: [{ports: [{port: 80}]}]}}/' /srv/policies/all.yaml");
    host.until("docker run --rm --network weft box wget -T 2 -qO- 192.0.2.1:8080");
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn other_network_is_closed_at_a_boot_and_while_the_router_is_stopped() {
    let lan = Lan::new();
    let [mut host] = lan.hosts("docker");
    start(&host);
    // Docker takes the default route from the first network by name.
    let create = |name: &str| {
        let create = WEB
            .replace("run -d", "create")
            .replace("--name web", "--name $name");
        format!("name={name}; {create}; docker network connect aaa $name")
    };
    host.run(&format!("docker network create aaa; {}", create("web")));
    host.run("docker run -d --restart always --network aaa --name plain box; docker start web");
    host.until("docker exec web wget -T 2 -qO- db");
    let leaks = Forbidden::matching(&lan.netns(), ["udp dport 81"]);
    let plain_is_open = "docker exec plain ping -c 1 -W 1 192.0.2.254";
    host.run(&format!(
        "systemctl stop weft; {}; docker start late; sleep 2; {plain_is_open}; systemctl start weft",
        create("late")
    ));
    host.until("docker exec late wget -T 2 -qO- db");

    host.run("systemctl disable weft");
    host.boot();
    host.until("docker exec web true");
    host.run("sleep 2; systemctl start weft");
    host.until(&format!(
        "docker exec web wget -T 2 -qO- db; {plain_is_open}"
    ));
    leaks.assert_none();
}
