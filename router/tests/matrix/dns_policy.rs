//! A policy by DNS name through each kind of event. The resolver is a pod of the servers' node, and
//! the switch has the outside addresses.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hostnet::netns::NetNs;
use lab::inside::shell;
use lab::probe::port;
use nix::sys::signal::Signal;

use crate::case::Case;
use crate::cluster::{CLIENTS, Cluster, PATIENCE, address, wait};
use crate::traffic::forbidden::Forbidden;
use crate::underlay::{assign, switch};
use crate::zone::{self, HOSTS, host};

/// The switch's number on the underlay.
const OUTSIDE: u16 = 99;
const POLICY: &str = "
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: names}
spec:
  tier: Admin
  priority: 1
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {name: node2-pod1}}}}
  egress:
    - {action: Accept, to: [{domainNames: ['*.shop.test']}]}
    - {action: Deny, to: [{networks: [198.18.0.0/15, '2001:db8:18::/64']}]}
";

/// The cases, all dual-stack. The short form has the first.
pub(crate) fn cases(is_short: bool) -> Vec<Case> {
    let all = [
        ("userspace", "ufw::flat::restart"),
        ("encrypted", "docker::flat::reload"),
        ("relayed", "firewalld::flat::kill"),
        ("direct", "rp_filter::flat::flush"),
        ("kernel", "masquerade::flat::pause"),
        ("shortcut_encrypted", "clean::flat::crash"),
        ("shortcut_direct", "clean::lossy::outage"),
        ("shortcut", "docker::flat::old_peer"),
    ];
    let names = all.map(|(path, rest)| format!("{path}::dual_manifest::{rest}"));
    let named = |name: &String| Case::named(name).expect("the values exist");
    let count = if is_short { 1 } else { names.len() };
    names.iter().take(count).map(named).collect()
}

pub(crate) fn run(case: Case) -> Result<()> {
    let mut cluster = Cluster::build(case)?;
    let checked = check(&mut cluster);
    checked.with_context(|| cluster.world.log_tails())
}

fn check(cluster: &mut Cluster) -> Result<()> {
    let outside = switch(&cluster.world)?;
    shell(&outside, "ip link set lo up")?;
    for (hosts, own) in HOSTS
        .iter()
        .zip(cluster.world.layout().underlay_addresses(OUTSIDE))
    {
        let own = own.addr();
        shell(
            &outside,
            &format!(
                "{}; ip route add local {hosts} dev lo",
                assign(own, "underlay")
            ),
        )?;
        shell(
            &cluster.world.nodes[CLIENTS].netns,
            &format!("ip route add {hosts} via {own}"),
        )?;
    }
    let resolvers = [0, 1].map(|family| address(cluster.open(), family));
    for resolver in resolvers {
        zone::serve(&cluster.open().netns, (resolver, 53));
    }
    cluster.settle()?;
    fs::write(
        cluster.world.layout().dir().join("policies/names.yaml"),
        POLICY,
    )?;
    cluster.further[CLIENTS] = resolvers
        .map(|one| format!("--policy-resolvers={one}").into())
        .into();
    cluster.restart(CLIENTS, Signal::SIGTERM, Duration::ZERO)?;
    wait(|| {
        shell(
            &cluster.world.nodes[CLIENTS].netns,
            "nft list set inet weft_policy resolvers",
        )
    })?;

    let open = |cluster: &Cluster, number| {
        let open = |family| {
            reach(
                &cluster.client().netns,
                &outside,
                resolvers[family],
                (number, family),
            )
        };
        anyhow::Ok([open(0)?, open(1)?])
    };
    let before = open(cluster, 1).context("before the event")?;
    (cluster.case.event.happen)(cluster)?;
    let after = open(cluster, 2).context("after the event")?;
    for [mut client, mut server] in before.into_iter().chain(after) {
        client.write_all(b"!")?;
        server.set_read_timeout(Some(PATIENCE))?;
        server
            .read_exact(&mut [0])
            .context("an open connection has ended")?;
    }

    let [four, six] = host(3);
    let forbidden = Forbidden::matching(
        &outside,
        [format!("ip daddr {four}"), format!("ip6 daddr {six}")],
    );
    for family in cluster.families() {
        let pod = &cluster.client().netns;
        wait(|| zone::ask(pod, resolvers[family], "h3.other.test", family))?;
        let to = SocketAddr::new(host(3)[family], 80);
        drop(pod.run(|| TcpStream::connect_timeout(&to, Duration::from_millis(1500)))?);
    }
    forbidden.assert_none();
    wait(|| cluster.check_health())
}

/// Looks a host up, and connects to it. Returns both ends.
fn reach(
    pod: &NetNs,
    outside: &NetNs,
    resolver: IpAddr,
    (number, family): (u16, usize),
) -> Result<[TcpStream; 2]> {
    wait(|| {
        zone::ask(pod, resolver, &format!("h{number}.shop.test"), family)?;
        let listener = port::tcp(outside, ([0_u8; 16], 0))?;
        let to = SocketAddr::new(host(number)[family], listener.local_addr()?.port());
        let client = pod.run(|| TcpStream::connect_timeout(&to, Duration::from_secs(4)))??;
        let (server, source) = listener.accept()?;
        ensure!(
            source.ip().to_canonical().is_ipv4() == to.is_ipv4(),
            "{source}"
        );
        Ok([client, server])
    })
}
