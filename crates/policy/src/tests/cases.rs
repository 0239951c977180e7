//! Special cases of the API.

use std::assert_matches;
use std::sync::Arc;

use super::*;

/// The verdict for `web` and `api` if this is the specification of a policy for `api`.
fn check_spec(spec: &str, expected: &str) {
    let mut cluster = cluster();
    let lines: String = spec.lines().map(|line| format!("\n  {line}")).collect();
    apply(
        &mut cluster,
        &format!(
            "metadata: {{name: test, namespace: shop}}\nspec:\n  podSelector: {{matchLabels: {{app: api}}}}{lines}"
        ),
    );
    check(&cluster, expected);
}

fn error(spec: &str) -> String {
    let yaml = format!("metadata: {{name: test}}\nspec: {spec}");
    let error = serde_saphyr::from_str::<NetworkPolicy>(&yaml).unwrap_err();
    error.to_string()
}

#[test]
fn types_follow_from_the_rules() {
    check_spec("", "web -x api TCP 80\n api -> web TCP 80");
    check_spec("egress: []", "web -x api TCP 80\n api -> web TCP 80");
    check_spec(
        "egress: [{ports: [{port: 80}]}]",
        "web -x api TCP 80\n api -> web TCP 80\n api -x web TCP 81",
    );
    check_spec(
        "policyTypes: [Egress]",
        "web -> api TCP 80\n api -x web TCP 80",
    );
}

#[test]
fn empty_rule_allows_everything() {
    check_spec(
        "ingress: [{}]",
        "web -> api TCP 80\n web -> api ICMP\n 203.0.113.1 -> api SCTP 7",
    );
    check_spec(
        "ingress: [{from: [], ports: []}]",
        "203.0.113.1 -> api ICMP",
    );
}

#[test]
fn selectors_in_one_entry_must_both_match() {
    let both = "ingress:
- from:
  - namespaceSelector: {matchLabels: {team: ops}}
    podSelector: {matchLabels: {app: dns}}";
    check_spec(
        both,
        "dns -> api TCP 80\n scraper -x api TCP 80\n web -x api TCP 80",
    );
    let either = "ingress:
- from:
  - namespaceSelector: {matchLabels: {team: ops}}
  - podSelector: {matchLabels: {app: web}}";
    check_spec(
        either,
        "scraper -> api TCP 80\n web -> api TCP 80\n db -x api TCP 80",
    );
}

#[test]
fn all_namespaces_are_all_pods_but_no_other_address() {
    check_spec(
        "ingress: [{from: [{namespaceSelector: {}}]}]",
        "scraper -> api TCP 80\n 203.0.113.1 -x api TCP 80\n node0 -x api TCP 80",
    );
}

#[test]
fn missing_label_is_not_in_any_list() {
    let operator = |expression: &str| {
        format!("ingress: [{{from: [{{podSelector: {{matchExpressions: [{expression}]}}}}]}}]")
    };
    check_spec(
        &operator("{key: x, operator: NotIn, values: [a]}"),
        "web -> api TCP 80",
    );
    check_spec(
        &operator("{key: x, operator: DoesNotExist}"),
        "web -> api TCP 80",
    );
    check_spec(&operator("{key: x, operator: Exists}"), "web -x api TCP 80");
    check_spec(
        &operator("{key: app, operator: In, values: [web, db]}"),
        "web -> api TCP 80\n other -x api TCP 80",
    );
}

#[test]
fn ports_have_protocols_ranges_and_names() {
    check_spec(
        "ingress: [{ports: [{protocol: UDP}, {port: 1000, endPort: 1002}, {port: http}, {port: grpc}]}]",
        "web -> api UDP 9
         web -x api SCTP 9
         web -x api TCP 999
         web -> api TCP 1000
         web -> api TCP 1002
         web -x api TCP 1003
         web -> api TCP 8080
         web -x api TCP 80
         web -x api ICMP",
    );
}

#[test]
fn named_port_is_that_of_the_receiver() {
    check_spec(
        "egress: [{ports: [{port: http}]}]",
        "api -> web TCP 80\n api -x web TCP 8080\n api -x 203.0.113.1 TCP 80",
    );
}

#[test]
fn block_with_a_node_means_what_the_node_forwards_too() {
    check_spec(
        "ingress: [{from: [{ipBlock: {cidr: 192.0.2.10/32}}]}]",
        "node0 weft -> api TCP 80\n node0 -> api TCP 80\n web -x api TCP 80",
    );
}

#[test]
fn block_means_pods_too() {
    check_spec(
        "ingress: [{from: [{ipBlock: {cidr: 10.32.0.0/12, except: [10.32.0.4/32]}}]}]",
        "web -> api TCP 80\n db -x api TCP 80\n 203.0.113.1 -x api TCP 80",
    );
}

#[test]
fn admin_tier_decides_first_and_baseline_last() {
    let mut cluster = cluster();
    apply(
        &mut cluster,
        "
kind: ClusterNetworkPolicy
metadata: {name: admin}
spec:
  tier: Admin
  priority: 10
  subject: {namespaces: {}}
  ingress:
  - action: Accept
    from: [{namespaces: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
    protocols: [{tcp: {destinationPort: {number: 9100}}}]
  - action: Pass
    from: [{pods: {podSelector: {matchLabels: {app: web}}}}]
  - action: Deny
    from: [{namespaces: {matchLabels: {team: web}}}]
  egress:
  - action: Deny
    to: [{networks: [203.0.113.0/24]}, {nodes: {}}]
---
kind: ClusterNetworkPolicy
metadata: {name: too-late}
spec:
  tier: Admin
  priority: 11
  subject: {namespaces: {}}
  ingress: [{action: Accept, from: [{namespaces: {}}]}]
---
kind: ClusterNetworkPolicy
metadata: {name: baseline}
spec:
  tier: Baseline
  priority: 0
  subject: {namespaces: {}}
  ingress: [{action: Deny, from: [{namespaces: {}}]}]
---
metadata: {name: api, namespace: shop}
spec:
  podSelector: {matchLabels: {app: api}}
  ingress: [{ports: [{port: 80}]}]",
    );
    check(
        &cluster,
        "scraper -> api TCP 9100
         scraper -> db TCP 9100
         scraper -> db TCP 80
         db -x api TCP 80
         web -> api TCP 80
         web -x api TCP 81
         web -x db TCP 80
         web -x web TCP 80
         203.0.113.1 -> api TCP 80
         203.0.113.1 -> db TCP 80
         web -x 203.0.113.1 TCP 80
         web -> 198.51.100.1 TCP 80
         web -x node0 TCP 80
         node0 -> web TCP 80",
    );
}

#[test]
fn first_matching_rule_decides_at_its_ports() {
    let mut cluster = cluster();
    apply(
        &mut cluster,
        "
kind: ClusterNetworkPolicy
metadata: {name: ports}
spec:
  tier: Admin
  priority: 0
  subject: {namespaces: {matchLabels: {kubernetes.io/metadata.name: shop}}}
  ingress:
  - action: Accept
    from: [{namespaces: {matchLabels: {team: ops}}}]
    protocols: [{tcp: {destinationPort: {range: {start: 80, end: 89}}}}, {udp: {destinationPort: {number: 90}}}]
  - action: Deny
    from: [{namespaces: {matchLabels: {team: ops}}}]
  - action: Accept
    from: [{namespaces: {matchLabels: {team: ops}}}]",
    );
    check(
        &cluster,
        "scraper -> web TCP 80
         scraper -> web TCP 89
         scraper -x web TCP 90
         scraper -> web UDP 90
         scraper -x web SCTP 80
         scraper -x web ICMP
         api -> web TCP 90",
    );
    // A policy without egress rules leaves egress alone.
    check(&cluster, "web -> scraper TCP 90\n web -> 203.0.113.1 ICMP");
}

#[test]
fn pass_leads_to_the_network_policy_or_else_to_the_baseline() {
    let tiers = "
kind: ClusterNetworkPolicy
metadata: {name: delegate}
spec:
  tier: Admin
  priority: 0
  subject: {pods: {podSelector: {matchExpressions: [{key: app, operator: Exists}]}}}
  ingress:
  - {action: Pass, from: [{pods: {podSelector: {matchLabels: {app: web}}}}]}
  - {action: Accept, from: [{namespaces: {}}]}
---
kind: ClusterNetworkPolicy
metadata: {name: default}
spec:
  tier: Baseline
  priority: 0
  subject: {namespaces: {}}
  ingress: [{action: Deny, from: [{namespaces: {}}]}]";
    let mut cluster = cluster();
    apply(&mut cluster, tiers);
    check(&cluster, "web -x api TCP 80\n db -> api TCP 80");
    apply(
        &mut cluster,
        "metadata: {name: api, namespace: shop}\nspec: {podSelector: {}, ingress: [{ports: [{port: 80}]}]}",
    );
    check(
        &cluster,
        "web -> api TCP 80\n web -x api TCP 81\n db -> api TCP 81",
    );
}

#[test]
fn unknown_kinds_of_peers_forbid() {
    for (action, expected) in [
        ("Accept", "web -> api TCP 80"),
        ("Deny", "web -x api TCP 80\n 203.0.113.1 -x api ICMP"),
        ("Pass", "web -x api TCP 80"),
    ] {
        let mut cluster = cluster();
        let policy = "
kind: ClusterNetworkPolicy
metadata: {name: newer}
spec:
  tier: Admin
  priority: 0
  subject: {pods: {podSelector: {matchLabels: {app: api}}}}
  ingress: [{action: ACTION, from: [{planets: {}}], protocols: [{udp: {destinationPort: {number: 53}}}]}]";
        apply(&mut cluster, &policy.replace("ACTION", action));
        check(&cluster, expected);
    }
    check_spec("ingress: [{from: [{planets: {}}]}]", "web -x api TCP 80");
}

#[test]
fn unknown_actions_and_conditions_forbid() {
    let rules = "
kind: ClusterNetworkPolicy
metadata: {name: newer}
spec:
  tier: Admin
  priority: 0
  subject: {namespaces: {}}
  ingress:
  - {action: RULE
  - {action: Deny, from: [{namespaces: {matchLabels: {team: ops}}}]}";
    for (rule, expected) in [
        (
            "Log, from: [{pods: {podSelector: {matchLabels: {app: web}}}}]}",
            "web -x api TCP 80\n db -> api TCP 80",
        ),
        (
            "Accept, from: [{namespaces: {}}], protocols: [{tcp: {flags: [syn]}}]}",
            "scraper -x api TCP 80",
        ),
        (
            "Accept, from: [{namespaces: {}}], protocols: [{tcp: {destinationPort: {set: [1]}}}]}",
            "scraper -x api TCP 80",
        ),
    ] {
        let mut cluster = cluster();
        apply(&mut cluster, &rules.replace("RULE", rule));
        check(&cluster, expected);
    }
}

#[test]
fn network_policy_decides_before_the_baseline_even_if_it_forbids_nothing() {
    let mut cluster = cluster();
    apply(
        &mut cluster,
        "
kind: ClusterNetworkPolicy
metadata: {name: baseline}
spec:
  tier: Baseline
  priority: 0
  subject: {namespaces: {}}
  egress: [{action: Deny, to: [{networks: [0.0.0.0/0]}]}]",
    );
    check(&cluster, "web -x node0 TCP 80\n web -x web TCP 80");
    apply(
        &mut cluster,
        "metadata: {name: all, namespace: shop}\nspec: {podSelector: {}, policyTypes: [Egress]}",
    );
    check(
        &cluster,
        "web -> node0 TCP 80\n web -> web TCP 80\n web -x node1 TCP 80",
    );
}

#[test]
fn namespace_that_is_not_known_yet_has_its_name() {
    let mut cluster = cluster();
    cluster.namespaces.clear();
    apply(
        &mut cluster,
        "
metadata: {name: api, namespace: shop}
spec:
  podSelector: {}
  ingress:
  - from:
    - namespaceSelector:
        matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [monitoring]}",
    );
    check(&cluster, "scraper -x web TCP 80\n dns -> web TCP 80");
}

#[test]
fn block_of_one_family_does_not_mean_the_other() {
    let mut cluster = cluster();
    cluster.nodes[1].addresses.push(address("2001:db8::11"));
    let policy = "metadata: {name: v6, namespace: shop}
spec: {podSelector: {}, ingress: [{from: [{ipBlock: {cidr: '::/0'}}]}]}";
    apply(&mut cluster, policy);
    check(&cluster, "node1 weft -x web TCP 80");
}

#[test]
fn exception_with_a_node_means_what_the_node_forwards_too() {
    check_spec(
        "ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [192.0.2.10/32]}}]}]",
        "node0 weft -x api TCP 80\n 203.0.113.1 -> api TCP 80",
    );
    check_spec(
        "ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.32.0.0/12]}}]}]",
        "node0 weft -> api TCP 80\n web -x api TCP 80",
    );
}

#[test]
fn address_that_two_pods_claim_belongs_to_the_first() {
    let mut cluster = cluster();
    let policy = "metadata: {name: web, namespace: shop}
spec: {podSelector: {matchLabels: {app: web}}}";
    apply(&mut cluster, policy);
    let index = cluster
        .pods
        .iter()
        .position(|pod| pod.name == "db")
        .unwrap();
    Arc::make_mut(&mut cluster.pods[index]).addresses = vec![address("web")];
    check(&cluster, "api -x web TCP 80");
    cluster.pods.reverse();
    check(&cluster, "api -> web TCP 80");
}

#[test]
fn node_keeps_its_address_if_an_old_name_claims_it() {
    let mut cluster = cluster();
    let mut renamed = cluster.nodes[0].clone();
    renamed.name = "old".to_owned();
    cluster.nodes.insert(0, renamed);
    let policy = "metadata: {name: all, namespace: shop}
spec: {podSelector: {}, policyTypes: [Ingress, Egress]}";
    apply(&mut cluster, policy);
    check(&cluster, "web -> node0 TCP 80\n node0 -> web TCP 80");
}

#[test]
fn reasons_name_the_deciding_policy() {
    let mut cluster = cluster();
    apply(
        &mut cluster,
        "
metadata: {name: api, namespace: shop}
spec:
  podSelector: {}
  ingress: [{ports: [{port: 80}]}]",
    );
    let mut connection = Connection {
        client: address("web"),
        server: address("api"),
        protocol: Protocol::Tcp,
        port: 80,
    };
    let judgement = cluster.judge(&connection);
    let reason = judgement.ingress.unwrap().reason;
    assert_matches!(reason, Reason::NetworkPolicy { policy, rule: 0 } if policy.name == "api");
    assert_matches!(judgement.egress.unwrap().reason, Reason::NoPolicy);
    connection.port = 81;
    let reason = cluster.judge(&connection).ingress.unwrap().reason;
    assert_matches!(reason, Reason::Isolated(policies) if policies[0].name == "api");
}

#[test]
fn errors_name_field_value_and_remedy() {
    let expected = [
        (
            "{ingress: [{}, {ports: [{protocol: ICMP}]}]}",
            r#"invalid spec.ingress[1].ports[0].protocol "ICMP": must be TCP, UDP or SCTP"#,
        ),
        (
            "{ingress: [{from: [{ipBlock: {cidr: 10.0.0.0}}]}]}",
            r#"invalid spec.ingress[0].from[0].ipBlock.cidr "10.0.0.0": must be an address and"#,
        ),
        (
            "{podSelector: {matchExpressions: [{key: a, operator: In}]}}",
            r#"invalid spec.podSelector.matchExpressions[0].operator "In": needs values"#,
        ),
        (
            "{egress: [{ports: [{port: 9, endPort: 8}]}]}",
            r#"invalid spec.egress[0].ports[0].endPort "8": must not be below port"#,
        ),
        (
            "{egress: [{ports: [{port: 70000}]}]}",
            r#"invalid spec.egress[0].ports[0].port "70000": must be between 1 and 65535"#,
        ),
        (
            "{ingress: [{ports: [{port: '99'}]}]}",
            r#"invalid spec.ingress[0].ports[0].port "99": a name needs a letter"#,
        ),
        (
            "{policyTypes: [ingress]}",
            r#"invalid spec.policyTypes "ingress": must be Ingress or Egress"#,
        ),
    ];
    for (spec, expected) in expected {
        let error = error(spec);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn pod_elsewhere_that_no_policy_distinguishes_changes_nothing() {
    let mut cluster = cluster();
    apply(
        &mut cluster,
        "metadata: {name: deny-all, namespace: shop}\nspec: {podSelector: {}}",
    );
    let before = cluster.compile("node0");
    let index = cluster.pods.iter().position(|pod| pod.name == "api");
    cluster.pods.remove(index.unwrap());
    assert_eq!(before, cluster.compile("node0"));
    assert!(
        cluster.compile("node2").peers.is_empty(),
        "no policy applies there"
    );
}

#[test]
fn pod_elsewhere_that_a_policy_allows_changes_one_entry() {
    let mut cluster = cluster();
    apply(
        &mut cluster,
        "
metadata: {name: web, namespace: shop}
spec:
  podSelector: {}
  ingress: [{from: [{podSelector: {matchExpressions: [{key: app, operator: Exists}]}}]}]",
    );
    let after = cluster.compile("node0");
    let index = cluster.pods.iter().position(|pod| pod.name == "api");
    cluster.pods.remove(index.unwrap());
    let mut before = cluster.compile("node0");
    assert!(
        !before.may_forbid(&before.update_to(after.clone()))
            && after.may_forbid(&after.update_to(before.clone()))
    );
    before
        .peers
        .insert(address("api"), after.peers[&address("api")]);
    assert_eq!(before, after);
}

#[test]
fn policies_of_other_kinds_are_refused() {
    for (kind, version, field) in [
        ("NetworkPolicy", "projectcalico.org/v3", "apiVersion"),
        ("GlobalNetworkPolicy", "networking.k8s.io/v1", "kind"),
    ] {
        let yaml = format!("{{apiVersion: {version}, kind: {kind}, metadata: {{name: a}}}}");
        let error = serde_saphyr::from_str::<NetworkPolicy>(&yaml).unwrap_err();
        assert!(
            error.to_string().contains(&format!("invalid {field}")),
            "{error}"
        );
    }
}
