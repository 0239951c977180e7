//! Policies of Calico have the same verdicts after translation.

mod model;
mod schema;

use std::assert_matches;

use serde_json::{Value, json};

use super::*;
use crate::calico::{Note, translate};

/// The cluster with the translated policies, and what could not be translated.
fn import(documents: Vec<Value>) -> (Cluster, Vec<Note>) {
    let translation = translate(documents);
    schema::check(&translation.manifests);
    let mut cluster = cluster();
    if !translation.manifests.is_empty() {
        apply(&mut cluster, &translation.manifests);
    }
    (cluster, translation.notes)
}

fn parse(yaml: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(yaml).unwrap()
}

/// Checks the verdicts, and that each note starts like one of these.
#[track_caller]
fn check_import(yaml: &str, expected: &str, notes: &[&str]) {
    let (cluster, found) = import(parse(yaml));
    let found: Vec<_> = found.iter().map(Note::to_string).collect();
    let are_equal = found.len() == notes.len()
        && found
            .iter()
            .zip(notes)
            .all(|(note, start)| note.starts_with(start));
    assert!(are_equal, "{found:#?}");
    check(&cluster, expected);
}

/// A policy of the namespace `shop` for `api`, with this specification.
fn api(spec: &str) -> String {
    format!(
        "{{apiVersion: projectcalico.org/v3, kind: NetworkPolicy,
          metadata: {{name: api, namespace: shop}}, spec: {{selector: app == 'api', {spec}}}}}"
    )
}

#[test]
fn default_deny_has_an_exception_for_dns() {
    check_import(
        "
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: default-deny}
spec:
  namespaceSelector: projectcalico.org/name not in {'kube-system', 'calico-system'}
  types: [Ingress, Egress]
  egress:
  - action: Allow
    protocol: UDP
    destination: {selector: k8s-app == 'kube-dns' || app == 'dns', ports: [53]}",
        "web -> dns UDP 53
         web -x dns TCP 53
         web -x api TCP 80
         web -x node0 TCP 10250
         web -x 203.0.113.1 TCP 443
         dns -> 203.0.113.1 UDP 53
         dns -x web TCP 80
         203.0.113.1 -> web TCP 80",
        &[r#"GlobalNetworkPolicy default-deny: cannot translate spec.types "Ingress": a Cluster"#],
    );
}

#[test]
fn namespaced_policy_allows_by_label_port_and_address() {
    check_import(
        &api("ingress: [
            {action: Allow, protocol: TCP, source: {selector: app == 'web'},
             destination: {ports: [http, '9000:9001', 99]}},
            {action: Allow, protocol: 17, source: {namespaceSelector: team == 'ops', selector: app != 'dns'}},
            {action: Allow, protocol: TCP, source: {nets: [203.0.113.0/24], notNets: [203.0.113.7]},
             destination: {notPorts: [80]}}]"),
        "web -> api TCP 8080
         web -> api TCP 9001
         web -> api TCP 99
         web -x api TCP 9002
         web -x api UDP 8080
         db -x api TCP 8080
         scraper -> api UDP 1
         scraper -x api TCP 1
         dns -x api UDP 1
         203.0.113.6 -> api TCP 81
         203.0.113.6 -x api TCP 80
         203.0.113.7 -x api TCP 81
         198.51.100.1 -x api TCP 81
         api -> web TCP 80
         web -> db TCP 80",
        &[],
    );
}

#[test]
fn metadata_service_is_denied_and_the_rest_allowed() {
    check_import(
        "
apiVersion: crd.projectcalico.org/v1
kind: GlobalNetworkPolicy
metadata: {name: default.no-metadata-service}
spec:
  order: 10
  selector: all()
  types: [Egress]
  egress:
  - {action: Deny, protocol: TCP, destination: {nets: [169.254.169.254/32], ports: [80]}}
  - {action: Allow}",
        "web -x 169.254.169.254 TCP 80
         web -> 169.254.169.254 TCP 81
         web -> 169.254.169.253 TCP 80
         web -> api TCP 80
         203.0.113.1 -> web TCP 80",
        &[],
    );
}

#[test]
fn order_decides_between_policies_and_equal_ones_go_by_name() {
    let policy = |name: &str, order: &str, action: &str| {
        format!(
            "
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {{name: {name}}}
spec:
  {order}
  selector: app == 'web'
  types: [Egress]
  egress: [{{action: {action}, destination: {{selector: app == 'api'}}}}]
---"
        )
    };
    for (first, second, expected) in [
        ("order: 10", "order: 9.5", "web -x api TCP 80"),
        ("order: 10", "order: 10", "web -> api TCP 80"),
        ("order: 10", "", "web -> api TCP 80"),
        ("", "order: 2000", "web -x api TCP 80"),
    ] {
        let file = policy("b", second, "Deny") + &policy("a", first, "Allow");
        let (cluster, _) = import(parse(&file));
        check(&cluster, expected);
    }
}

#[test]
fn network_policies_come_before_rules_with_a_higher_order() {
    let policy = "
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: late}
spec:
  order: ORDER
  selector: app in {'api', 'db'}
  ingress:
  - {action: Deny, source: {selector: app == 'web'}}
  - {action: Allow, source: {selector: all()}}";
    let network_policy = "metadata: {name: api, namespace: shop}
spec: {podSelector: {matchLabels: {app: api}}, ingress: [{ports: [{port: 80}]}]}";
    for (order, expected) in [
        ("1000", "web -x api TCP 80\n db -> api TCP 81"),
        // Calico allows the last one. That is what the note is about.
        (
            "1001",
            "web -> api TCP 80\n web -x api TCP 81\n db -x api TCP 81",
        ),
    ] {
        let (mut cluster, notes) = import(parse(&policy.replace("ORDER", order)));
        let mut notes = notes.iter();
        assert_eq!(notes.any(|note| !note.allows_more), order == "1001");
        check(&cluster, "web -x db TCP 80\n scraper -> db TCP 80");
        apply(&mut cluster, network_policy);
        check(&cluster, expected);
    }
}

#[test]
fn policies_for_hosts_are_named() {
    check_import(
        "
apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {name: node0-eth0, labels: {role: node}}
spec: {node: node0, interfaceName: eth0}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: no-node-ports}
spec:
  preDNAT: true
  applyOnForward: true
  selector: role == 'node'
  ingress: [{action: Deny, protocol: TCP, destination: {ports: ['30000:32767']}}]
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: untracked}
spec: {doNotTrack: true, applyOnForward: true, selector: all(), ingress: [{action: Allow}]}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: forwarded}
spec: {applyOnForward: true, selector: app == 'api', types: [Egress]}",
        "203.0.113.1 -> web TCP 30000
         api -x web TCP 80",
        &[
            r#"HostEndpoint node0-eth0: cannot translate kind "HostEndpoint": weft filters only"#,
            "GlobalNetworkPolicy no-node-ports: cannot translate spec.preDNAT true: weft filters",
            "GlobalNetworkPolicy untracked: cannot translate spec.doNotTrack true: weft filters",
            "GlobalNetworkPolicy forwarded: cannot translate spec.applyOnForward true: weft",
        ],
    );
}

#[test]
fn selectors_select_the_same_pods() {
    for (selector, expected) in [
        ("", "web api db other scraper dns"),
        ("all()", "web api db other scraper dns"),
        ("!all()", ""),
        ("has(app)", "web api db other scraper dns"),
        ("! has(app) || app=='web'", "web"),
        ("app in {'web', \"api\", 'no value'}", "web api"),
        ("app in { }", ""),
        ("app not in {'web','api'}", "db other scraper dns"),
        ("app != 'web' && tier != 'x'", "api db other scraper dns"),
        ("app == 'web' || app == 'api' && app == 'db'", "web"),
        ("(app == 'web' || app == 'api') && app != 'api'", "web"),
        ("!(app == 'web' || !(app in {'web', 'api'}))", "api"),
        ("!!(app == 'web')", "web"),
        ("projectcalico.org/namespace == 'shop'", "web api db other"),
        (
            "projectcalico.org/namespace != 'shop' && app != 'dns'",
            "scraper",
        ),
    ] {
        let (cluster, notes) = import(vec![json!({
            "apiVersion": "projectcalico.org/v3",
            "kind": "GlobalNetworkPolicy",
            "metadata": {"name": "test"},
            "spec": {"types": ["Egress"], "selector": selector},
        })]);
        assert!(notes.is_empty(), "{notes:?}");
        let names = ["web", "api", "db", "other", "scraper", "dns"];
        let isolated: Vec<_> = names
            .into_iter()
            .filter(|name| {
                let connection = Connection {
                    client: address(name),
                    server: address("203.0.113.1"),
                    protocol: Protocol::Tcp,
                    port: 80,
                };
                !allows(&cluster, &connection)
            })
            .collect();
        assert_eq!(isolated.join(" "), expected, "{selector}");
    }
}

#[test]
fn label_values_stay_strings() {
    let values = [
        "true", "No", "y", "null", "1", "1e3", "0x1f", "1.0", "", "a.b_c-d",
    ];
    let translation = translate(vec![json!({
        "apiVersion": "projectcalico.org/v3",
        "kind": "GlobalNetworkPolicy",
        "metadata": {"name": "test"},
        "spec": {"types": ["Egress"], "selector": format!("on in {{'{}'}}", values.join("','"))},
    })]);
    let policy: ClusterPolicy = serde_saphyr::from_str(&translation.manifests).unwrap();
    for value in values {
        assert!(policy.subject.pods.matches(&labels(&[("on", value)])));
    }
}

#[test]
fn policy_without_a_namespace_is_in_the_default_one() {
    let policy = api("").replace(", namespace: shop", "");
    check_import(&policy, "web -> api TCP 80", &[]);
}

#[test]
fn what_cannot_be_translated_is_named_with_a_remedy() {
    for (spec, expected) in [
        (
            "serviceAccountSelector: role == 'x'",
            r#"spec.serviceAccountSelector "role == 'x'": select the pods by their labels (allows more than Calico)"#,
        ),
        (
            "tier: security",
            r#"spec.tier "security": only the tier default"#,
        ),
        ("order: first", r#"spec.order "first": must have the type"#),
        (
            "unheard: {of: 1}",
            r#"spec.unheard {"of":1}: has no equivalent"#,
        ),
        (
            "ingress: [{action: Allow, http: {methods: [GET]}}]",
            r#"spec.ingress[0].http {"methods":["GET"]}: filter requests in a proxy"#,
        ),
        (
            "ingress: [{action: Allow, protocol: ICMP}]",
            r#"spec.ingress[0].protocol "ICMP": Kubernetes matches only TCP"#,
        ),
        (
            "ingress: [{action: Log}]",
            r#"spec.ingress[0].action "Log": weft does not log"#,
        ),
        (
            "ingress: [{action: Allow, source: {selector: app contains 'x'}}]",
            r#"spec.ingress[0].source.selector "app contains 'x'": Kubernetes compares whole"#,
        ),
        (
            "ingress: [{action: Allow, source: {selector: projectcalico.org/serviceaccount == 'x'}}]",
            r#"spec.ingress[0].source.selector "projectcalico.org/serviceaccount == 'x'": uses a"#,
        ),
        (
            "ingress: [{action: Allow, source: {selector: all(), nets: [10.0.0.0/8]}}]",
            r#"spec.ingress[0].source.nets ["10.0.0.0/8"]: cannot be combined"#,
        ),
        (
            "ingress: [{action: Allow, source: {namespaceSelector: global()}}]",
            r#"spec.ingress[0].source.namespaceSelector "global()": selects no pod"#,
        ),
        (
            "ingress: [{action: Allow, protocol: TCP, source: {ports: [80]}}]",
            "spec.ingress[0].source.ports [80]: describes the client's port",
        ),
        (
            "ingress: [{action: Allow, destination: {selector: all()}}]",
            r#"spec.ingress[0].destination.selector "all()": describes the policy's own pods"#,
        ),
        (
            "ingress: [{action: Allow, protocol: TCP, destination: {ports: ['2:1']}}]",
            r#"spec.ingress[0].destination.ports "2:1": must be a port"#,
        ),
        (
            "ingress: [{action: Allow, source: {nets: [10.0.0.0/33]}}]",
            r#"spec.ingress[0].source.nets "10.0.0.0/33": must be an address"#,
        ),
        (
            "ingress: [], egress: [{action: Deny, destination: {services: {name: x}}}, {action: Allow}]",
            r#"spec.egress[0].destination.services {"name":"x"}: select the pods of the Service by their labels (allows more than Calico)"#,
        ),
        (
            "egress: [{action: Allow, protocol: TCP, destination: {nets: [10.0.0.0/8], ports: [http]}}]",
            r#"spec.egress[0].destination.ports ["http"]: only pods have named ports"#,
        ),
    ] {
        let (cluster, notes) = import(parse(&api(spec)));
        let notes: Vec<_> = notes.iter().map(Note::to_string).collect();
        let start = format!("NetworkPolicy shop/api: cannot translate {expected}");
        assert!(
            notes.len() == 1 && notes[0].starts_with(&start),
            "{notes:#?} instead of {expected}"
        );
        if spec.starts_with("ingress: [{") {
            check(&cluster, "web -x api TCP 80\n api -> web TCP 80");
        }
    }
}

#[test]
fn clients_outside_the_cluster_need_a_network_policy() {
    let policy = "
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: office}
spec:
  selector: app == 'web'
  ingress:
  - {action: Deny, source: {nets: [203.0.113.0/24]}}
  - {action: Allow, source: {notSelector: app == 'api'}}
  - {action: Allow}";
    check_import(
        policy,
        "203.0.113.1 -> web TCP 80\n api -> web TCP 80",
        &[
            "GlobalNetworkPolicy office: cannot translate spec.ingress[1].source.notSelector",
            r#"GlobalNetworkPolicy office: cannot translate spec.ingress[0].source ["203.0.113.0/24"]"#,
            r#"GlobalNetworkPolicy office: cannot translate spec.ingress[2].source ["0.0.0.0/0","#,
            "GlobalNetworkPolicy office: cannot translate spec.ingress[2].action",
        ],
    );
}

#[test]
fn too_many_priorities_are_named() {
    let policies = (0..1002).map(|index| {
        json!({
            "apiVersion": "projectcalico.org/v3",
            "kind": "GlobalNetworkPolicy",
            "metadata": {"name": format!("p{index:04}")},
            "spec": {"order": 1, "selector": "all()", "egress": [{"action": "Allow"}]},
        })
    });
    let notes = translate(policies.collect()).notes;
    assert_eq!(notes.len(), 1);
    let note = notes[0].to_string();
    let start =
        "ClusterNetworkPolicy calico-p1001: cannot translate spec.priority 1002: a tier has";
    assert!(note.starts_with(start), "{note}");
}

#[test]
fn selectors_match_network_sets_of_the_file() {
    let sets = r#"
apiVersion: v1
kind: List
items:
- apiVersion: projectcalico.org/v3
  kind: GlobalNetworkSet
  metadata: {name: partners, labels: {role: partner}}
  spec: {nets: [203.0.113.0/25, 203.0.113.0/26]}
- apiVersion: crd.projectcalico.org/v1
  kind: NetworkSet
  metadata:
    name: printers
    namespace: shop
    annotations: {projectcalico.org/metadata: '{"labels":{"role":"partner"}}'}
  spec: {nets: [198.51.100.7/32]}
---
"#;
    for (destination, partner, printer) in [
        ("selector: role == 'partner'", "-x", "->"),
        (
            "selector: role == 'partner', namespaceSelector: global()",
            "->",
            "-x",
        ),
        (
            "selector: role == 'partner', namespaceSelector: projectcalico.org/name == 'shop'",
            "-x",
            "->",
        ),
    ] {
        let rule = format!("egress: [{{action: Allow, destination: {{{destination}}}}}]");
        check_import(
            &(sets.to_owned() + &api(&rule)),
            &format!(
                "api {partner} 203.0.113.1 TCP 80
                 api {printer} 198.51.100.7 TCP 80
                 api -x 203.0.113.200 TCP 80
                 api -x web TCP 80"
            ),
            &[],
        );
    }
}

#[test]
fn long_lists_are_divided() {
    let networks = (0..60).map(|part| format!("203.0.{part}.0/24"));
    let ports = (0..50).map(|port| (2 * port + 1).to_string());
    let rules = (0..30).map(|port| {
        format!("{{action: Deny, protocol: UDP, destination: {{ports: [{port}53]}}}}, ")
    });
    check_import(
        &format!(
            "
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {{name: long}}
spec:
  order: 1
  selector: app == 'web'
  types: [Egress]
  egress: [{}{{action: Allow, protocol: TCP, destination: {{nets: [{}], ports: [{}]}}}}]",
            rules.collect::<String>(),
            networks.collect::<Vec<_>>().join(", "),
            ports.collect::<Vec<_>>().join(", "),
        ),
        "web -> 203.0.0.1 TCP 1
         web -> 203.0.59.1 TCP 99
         web -x 203.0.59.1 TCP 98
         web -x 203.0.60.1 TCP 99
         web -x 203.0.0.1 UDP 2953",
        &[],
    );
}

#[test]
fn example_in_the_documentation_is_what_weft_prints() {
    let page = include_str!("../../../../docs/calico-policies.md");
    let mut blocks = page.split("```yaml\n").skip(1);
    let mut block = || blocks.next().unwrap().split("```").next().unwrap();
    let (input, output) = (block(), block());
    let translation = translate(parse(input));
    assert_eq!(translation.manifests, output);
    assert_eq!(translation.notes, []);
}

proptest::proptest! {
    #[test]
    fn no_selector_panics(
        random in ".*",
        tokens in proptest::collection::vec(
            proptest::sample::select(&[
                "a", "in", "not", "has(", "all()", "global()", "(", ")", "!", "==", "!=", "&&", "||",
                "{", "}", ",", "'x'", "\"", " ",
            ][..]),
            0..30,
        ),
        depth in 0..10_000_usize,
    ) {
        for selector in [random, tokens.concat(), "(".repeat(depth), "!(".repeat(depth)] {
            let document = json!({
                "apiVersion": "projectcalico.org/v3",
                "kind": "GlobalNetworkPolicy",
                "metadata": {"name": "test"},
                "spec": {"selector": selector, "namespaceSelector": selector},
            });
            translate(vec![document]);
        }
    }
}

#[test]
fn too_many_rules_or_exceptions_are_refused() {
    let networks: Vec<_> = (0..1001_u32)
        .map(|number| std::net::Ipv4Addr::from(number * 2))
        .collect();
    for (rules, limit) in [
        (
            vec![json!({"action": "Allow"}); 10_000],
            "the limit is 10000",
        ),
        (
            vec![json!({"action": "Allow", "destination": {"notNets": networks}})],
            "more than 1000",
        ),
    ] {
        let mut policy = parse(&api("types: [Egress]"));
        policy[0]["spec"]["egress"] = rules.into();
        let translation = translate(policy);
        assert!(!translation.manifests.contains("to:"));
        assert_matches!(&translation.notes[..], [note] if note.remedy.contains(limit), "{:?}",
            translation.notes);
    }
}
