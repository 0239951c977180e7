//! Random events on two hosts with policies and a gateway, while containers try what is forbidden.
//!
//! `WEFT_TEST_HISTORIES=10..40` selects other histories. They run one after another on the same hosts.

use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng as _};

use crate::forbidden::Forbidden;
use crate::hosts::{Host, Lan};

/// `db` accepts only `web`, `jailed` may talk to nobody, and the project `pay` leaves through host1.
const POLICIES: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
    metadata: {name: db}, spec: {podSelector: {matchLabels: {app: db}}, \
    ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: jailed}, spec: { \
    podSelector: {matchLabels: {app: jailed}}, policyTypes: [Ingress, Egress]}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: pay, annotations: {weft/egress: 192.0.2.1}}}";
const DB: &str = "10.32.0.50";
const RUN: &str = "docker run -d --restart always --network weft";
/// The echo requests that `db` has received since its start. Only strangers send any.
const LEAKS: &str = "docker exec db awk '$1 == \"IcmpMsg:\" && /InType8/' /proc/net/snmp";

/// What is done to a host, and its repair.
#[rustfmt::skip]
const EVENTS: &[[&str; 2]] = &[
    ["nft flush ruleset", ""],
    ["systemctl stop weft", "systemctl start weft"],
    ["systemctl stop weft; nft flush ruleset", "systemctl start --no-block weft
        for pause in 0 0.05 0.1 0.2 0.4 0.8; do sleep $pause; nft flush ruleset; done"],
    ["systemctl kill -s STOP weft || :", "systemctl kill -s CONT weft || :"],
    ["systemctl kill -s KILL weft || :", "systemctl start weft"],
    ["systemctl stop weft; rm -rf /var/lib/weft/*", "systemctl start weft"],
    ["printf '\\n\\t[' >>/srv/policies/all.yaml", "cp /srv/all.yaml /srv/policies/.new; mv /srv/policies/{.new,all.yaml}"],
    ["nft 'table inet other { chain marks { type filter hook forward priority 50; meta mark set 0; }; }'",
        "nft 'add table inet other; delete table inet other'"],
    ["docker restart jailed payer", ""],
    ["ip link set eth0 down", "ip link set eth0 up; ip route replace default via 192.0.2.254"],
];

/// Counts the packets that reach the LAN from `jailed`, and from `payer` without the gateway.
struct Outside<'a>(&'a Lan, [Forbidden; 2]);

impl<'a> Outside<'a> {
    fn new(lan: &'a Lan) -> Self {
        let counter = |rest| {
            let rule = format!("icmp type echo-request ip length {rest}");
            Forbidden::matching(&lan.netns(), [rule])
        };
        Self(lan, ["128", "228 ip saddr != 192.0.2.1"].map(counter))
    }

    fn assert_none(&mut self) {
        let Self(_, counted) = std::mem::replace(self, Self::new(self.0));
        counted.into_iter().for_each(Forbidden::assert_none);
    }
}

/// Starts a container that pings an address 50 times a second, with a length that tells who it is.
fn pinger(name: &str, label: &str, length: u8, address: &str) -> String {
    let ping = format!("while :; do ping -q -i 0.02 -s {length} {address}; sleep 0.1; done");
    format!("{RUN} --name {name} --label {label} box sh -c '{ping}'")
}

/// Docker gives the address of the allowed client to a stranger, or the other way round.
fn swap_client() -> String {
    let stranger = pinger("client", "app=stranger", 56, DB);
    format!(
        "was=$(docker inspect -f '{{{{.Config.Labels.app}}}}' client); docker rm -f client
        if [ $was = web ]; then {stranger}; else {RUN} --name client --label app=web box; fi"
    )
}

fn start(hosts: &[Host<'_>; 2]) {
    for (host, setting) in hosts.iter().zip(["egress_addresses = \"192.0.2.1\"", ""]) {
        host.run(&format!(
            "mkdir /srv/policies; echo '{POLICIES}' | tee /srv/all.yaml >/srv/policies/all.yaml"
        ));
        host.start_weft(&format!("policies = \"/srv/policies\"\n{setting}"));
        host.run(&pinger("jailed", "app=jailed", 100, "192.0.2.254"));
        let project = "com.docker.compose.project=pay";
        host.run(&pinger("payer", project, 200, "192.0.2.254"));
        host.run(&pinger("stranger", "app=stranger", 56, DB));
    }
    hosts[0].run(&format!("{RUN} --name db --label app=db --ip {DB} box"));
    hosts[1].run(&format!("{RUN} --name client --label app=web box"));
}

/// Overlaps 4 to 8 events. After a reboot, the containers restart before the router.
fn play(hosts: &mut [Host<'_>; 2], number: u64, outside: &mut Outside<'_>) {
    let mut random = ChaCha8Rng::seed_from_u64(number);
    let mut below = |end: usize| random.next_u32() as usize % end;
    let mut open: [Option<&str>; 2] = [None; 2];
    for _ in 0..4 + below(5) {
        let (at, kind) = (below(2), below(EVENTS.len() + 6));
        match EVENTS.get(kind) {
            Some([event, repair]) => {
                println!("history {number}: host{}: {event}", at + 1);
                let earlier = open[at].replace(repair).unwrap_or_default();
                hosts[at].run(&format!("systemctl reset-failed; {earlier}\n{event}"));
            }
            None if kind == EVENTS.len() => {
                println!("history {number}: host{}: reboot", at + 1);
                assert_no_stranger(&hosts[0], number);
                hosts[at].boot();
            }
            None => {
                println!("history {number}: the client is replaced");
                hosts[1].until("docker ps");
                let before = hosts[1].address("client");
                hosts[1].run(&swap_client());
                println!("from {before} to {}", hosts[1].address("client"));
            }
        }
        sleep(Duration::from_millis([0, 100, 500, 2000][below(4)]));
        outside.assert_none();
    }
    for (host, repair) in hosts.iter().zip(open) {
        host.run(repair.unwrap_or_default());
    }
}

#[track_caller]
fn assert_no_stranger(host: &Host<'_>, number: u64) {
    assert_eq!(host.until(LEAKS), "", "db is reached in history {number}");
}

/// Hosts that stay closed have no leaks either, so the allowed traffic has to return.
fn await_recovery(hosts: &[Host<'_>; 2]) {
    let is_web = "[ $(docker inspect -f '{{.Config.Labels.app}}' client) = web ]";
    hosts[1].until(&format!("{is_web} || {{ {}; }}", swap_client()));
    hosts[1].until(&format!("docker exec client wget -T 2 -qO- {DB}"));
    for host in hosts {
        host.until("docker exec payer ping -c 1 -W 1 -s 200 192.0.2.254");
    }
}

fn numbers() -> Range<u64> {
    let text = std::env::var("WEFT_TEST_HISTORIES").unwrap_or_else(|_| "0..6".to_owned());
    let (first, end) = text.split_once("..").expect("a range, such as 10..40");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
#[ignore = "needs a Docker host: .ci/full"]
fn no_history_lets_a_forbidden_packet_pass() {
    let lan = Lan::new();
    let mut hosts = lan.hosts("docker");
    let mut outside = Outside::new(&lan);
    start(&hosts);
    await_recovery(&hosts);
    assert_no_stranger(&hosts[0], 0);
    // The probe sees a ping.
    hosts[1].run(&format!("docker exec client ping -c 1 {DB}"));
    assert_ne!(hosts[0].run(LEAKS), "");
    hosts[0].run("docker restart db");
    outside.assert_none();
    for number in numbers() {
        play(&mut hosts, number, &mut outside);
        await_recovery(&hosts);
        assert_no_stranger(&hosts[0], number);
        outside.assert_none();
    }
}
