//! Policies by DNS name for containers, with the resolvers that the host has.

use crate::forbidden::Forbidden;
use crate::hosts::Lan;

/// The manual's sandbox for a host.
const POLICY: &str = "
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: sandbox}
spec:
  tier: Admin
  priority: 10
  subject: {namespaces: {}}
  egress:
    - action: Accept
      to: [{networks: [192.0.2.254/32]}]
      protocols: [{udp: {destinationPort: {number: 53}}}, {tcp: {destinationPort: {number: 53}}}]
    - {action: Accept, to: [{domainNames: [example.test, home.example.com]}]}
    - {action: Deny, to: [{networks: [0.0.0.0/0]}]}
";

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn containers_reach_only_the_names_of_their_policy() {
    let lan = Lan::new();
    let [host] = lan.hosts("docker podman");
    assert!(lan.can("for last in 99 102 7; do ip address add 192.0.2.$last/24 dev lan; done"));
    let forbidden = Forbidden::matching(&lan.netns(), ["ip daddr 192.0.2.7"]);
    host.run(&format!(
        "mkdir /srv/policies; echo '{POLICY}' >/srv/policies/sandbox.yaml"
    ));
    host.start_weft("policies = \"/srv/policies\"");
    // Docker asks the host's stub resolver, and Podman's container the LAN's.
    for (runtime, name, address) in [
        ("docker", "example.test", 99),
        ("podman", "home.example.com", 102),
    ] {
        host.until(&format!("{runtime} network inspect weft"));
        host.run(&format!(
            "{runtime} run -d --network weft --name job-{runtime} --cap-add NET_RAW box"
        ));
        let ping = format!("{runtime} exec job-{runtime} ping -c 2 -W 2");
        host.run(&format!(
            "not {ping} 192.0.2.{address}; {ping} {name}; not {ping} host7; not {ping} 192.0.2.1"
        ));
        host.run(&format!(
            "weft policy why job-{runtime} {name} icmp | grep 192.0.2.{address}"
        ));
    }
    host.until("weft policy denied | grep -F 'to host7 (192.0.2.7)'");
    forbidden.assert_none();
}
