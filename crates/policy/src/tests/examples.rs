//! The policies that newcomers meet in tutorials. Most are the recipes of the documentation.

use super::*;

const PAGE: &str = include_str!("../../../../docs/network-policy.md");

/// Checks the policy below this heading of the page.
fn check_recipe(heading: &str, expected: &str) {
    let (_, section) = PAGE.split_once(&format!("### {heading}\n")).unwrap();
    let (_, block) = section.split_once("```yaml\n").unwrap();
    let (yaml, _) = block.split_once("```").unwrap();
    check_policy(yaml, expected);
}

fn check_policy(yaml: &str, expected: &str) {
    let mut cluster = cluster();
    apply(&mut cluster, yaml);
    check(&cluster, expected);
}

#[test]
fn page_shows_the_message_about_a_mistake() {
    let ports = serde_json::json!([{"port": "80-90"}]);
    let manifest =
        serde_json::json!({"metadata": {"name": "web"}, "spec": {"ingress": [{"ports": ports}]}});
    let (_, problems) = NetworkPolicy::read(&manifest);
    let page: Vec<_> = PAGE.split_whitespace().collect();
    assert!(
        page.join(" ").contains(&problems[0].to_string()),
        "{problems:?}"
    );
}

#[test]
fn without_policies_everything_is_allowed() {
    check(
        &cluster(),
        "web -> api TCP 80
         scraper -> db SCTP 1
         203.0.113.1 -> web TCP 443
         web -> 203.0.113.1 ICMP",
    );
}

#[test]
fn deny_all_isolates_a_namespace_from_all_but_its_nodes() {
    check_policy(
        "
metadata: {name: deny-all, namespace: shop}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]",
        "web -x api TCP 80
         web -x 203.0.113.1 ICMP
         scraper -x web TCP 80
         scraper -> dns UDP 53
         node0 -> web TCP 80
         web -> node0 TCP 10250
         node1 -x web TCP 80
         web -x node1 TCP 10250
         web -> web TCP 80",
    );
}

#[test]
fn closed_namespace_accepts_nobody() {
    check_recipe(
        "Close a namespace",
        "web -x api TCP 80
         scraper -x web TCP 80
         203.0.113.1 -x web TCP 443
         node0 -> web TCP 80
         web -> dns UDP 53",
    );
}

#[test]
fn pods_are_allowed_by_label() {
    check_recipe(
        "Allow pods by label",
        "web -> api TCP 8080
         web -x api TCP 80
         web -x api UDP 8080
         db -x api TCP 8080
         api -> db TCP 8080",
    );
}

#[test]
fn namespace_is_allowed_by_label() {
    check_recipe(
        "Allow a namespace",
        "scraper -> web TCP 9100
         dns -x web TCP 9100
         web -x api TCP 9100
         203.0.113.1 -x web TCP 9100",
    );
}

#[test]
fn block_is_allowed_without_its_exception() {
    check_recipe(
        "Allow an address block with an exception",
        "203.0.113.63 -> web TCP 443
         203.0.113.64 -x web TCP 443
         203.0.113.127 -x web TCP 443
         203.0.113.128 -> web TCP 443
         203.0.114.0 -x web TCP 443
         api -x web TCP 443",
    );
}

#[test]
fn egress_is_limited_to_dns() {
    check_recipe(
        "Limit what pods connect to",
        "web -> dns UDP 53
         web -> dns TCP 53
         web -x dns TCP 80
         web -x api TCP 80
         web -x 203.0.113.1 TCP 443
         scraper -> web TCP 80",
    );
}

#[test]
fn three_tiers_reach_only_the_next() {
    check_policy(
        "
metadata: {name: deny-all, namespace: shop}
spec: {podSelector: {}}
---
metadata: {name: web, namespace: shop}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
  - ports: [{port: http}]
---
metadata: {name: api, namespace: shop}
spec:
  podSelector: {matchLabels: {app: api}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: web}}}]
    ports: [{port: http}]
---
metadata: {name: db, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: api}}}]
    ports: [{port: 5432}]",
        "203.0.113.1 -> web TCP 80
         203.0.113.1 -x web TCP 443
         web -> api TCP 8080
         web -x api TCP 80
         203.0.113.1 -x api TCP 8080
         api -> db TCP 5432
         web -x db TCP 5432
         web -x other TCP 80",
    );
}
