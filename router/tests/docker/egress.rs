//! The file of docs/egress-gateways.md, with Docker's and Podman's own NAT rules in place.

use std::io::Write as _;
use std::net::TcpListener;

use crate::forbidden::Forbidden;
use crate::hosts::{Host, Lan};

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn containers_leave_through_a_gateway_from_their_first_packet() {
    let lan = Lan::new();
    let hosts: [Host<'_>; 2] = lan.hosts("docker podman");
    let page = include_str!("../../../docs/egress-gateways.md");
    let manifest = page.split("```yaml\n").nth(1).unwrap().split("```").next();
    let manifest = manifest.unwrap().replace("pay", "default");
    for (host, setting) in hosts.iter().zip(["", "egress_addresses = \"192.0.2.102\""]) {
        host.run(&format!(
            "mkdir /srv/policies; echo '{manifest}' >/srv/policies/egress.yaml"
        ));
        host.start_weft(&format!("policies = \"/srv/policies\"\n{setting}"));
    }
    hosts[1].run("ip address add 192.0.2.102/24 dev eth0");
    let listener = lan.netns().run(|| TcpListener::bind("192.0.2.254:80"));
    let listener = listener.unwrap().unwrap();
    std::thread::spawn(move || {
        while let Ok((mut client, source)) = listener.accept() {
            writeln!(client, "{}", source.ip()).unwrap();
        }
    });
    let forbidden = Forbidden::matching(&lan.netns(), ["tcp dport 80 ip saddr != 192.0.2.102"]);
    let ask = "box sh -c 'sleep 3 | nc -w 60 192.0.2.254 80'";
    for host in &hosts {
        host.until("weft status egress | grep 'default .*192.0.2.102  *host2'");
        for runtime in ["docker", "podman", "docker"] {
            let seen = host.run(&format!("{runtime} run --rm --network weft {ask}"));
            assert_eq!(seen, "192.0.2.102", "{runtime}");
        }
    }
    forbidden.assert_none();
    let project = "--label com.docker.compose.project=shop";
    let seen = hosts[0].run(&format!("docker run --rm --network weft {project} {ask}"));
    assert_eq!(seen, "192.0.2.1");

    // Docker gives the next container that one's address, and no router tells them apart.
    let address = "docker inspect -f '{{.NetworkSettings.Networks.weft.IPAddress}}'";
    hosts[0].run(&format!(
        "docker run -d --name old --network weft {project} box"
    ));
    hosts[0].until("docker exec old sh -c 'sleep 1 | nc -w 2 192.0.2.254 80' | grep .");
    let forbidden = Forbidden::matching(&lan.netns(), ["tcp dport 81 ip saddr != 192.0.2.102"]);
    hosts[0].run(&format!(
        "old=$({address} old); systemctl kill -s STOP weft; docker rm -f old
        docker run -d --name new --network weft --ip $old box
        not docker exec new nc -w 2 192.0.2.254 81; systemctl kill -s CONT weft"
    ));
    forbidden.assert_none();
}
