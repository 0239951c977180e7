//! `weft ps`: lists the containers of this node with their addresses and interfaces.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::process::ExitCode;

use control::{BRIDGE_HOLDER, Status};
use ipnet::IpNet;
use lab::table::{Align, Table};

use super::router::RouterArgs;
use super::{pods, print_error, shown};

/// Flags of `weft ps`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Print only the node's interface of this pod, for example for tcpdump. The pod is named as
    /// namespace/name, or by its container ID or address
    #[arg(long, value_name = "POD")]
    interface: Option<String>,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> ExitCode {
    let client = args.router.client();
    let listed = match &args.interface {
        Some(pod) => pods::find(&client, pod, &format!("weft ps --interface {pod}")).map(|found| {
            let first = found.first().map(|pod| pod.node_interface.clone());
            first.unwrap_or_default() + "\n"
        }),
        None => match client.status() {
            Ok(status) => Ok(table(&status)),
            Err(error) => Err(error.to_string()),
        },
    };
    match listed {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(error);
            ExitCode::FAILURE
        }
    }
}

/// One row for each address. Scripts rely on the order of the first four columns.
fn table(status: &Status) -> String {
    let pods = status.pods.iter();
    let pods: HashMap<_, _> = pods
        .map(|pod| ((&pod.container_id, &pod.ifname), pod))
        .collect();
    let networks = status.overlay.bridge_addresses.iter().map(IpNet::trunc);
    let networks = networks.chain([status.ipam.range]);
    let networks: Vec<_> = networks.chain(status.ipam.ipv6_network).collect();
    let longest = |net: &IpNet| format!("{}/{}", net.broadcast(), net.prefix_len()).len();
    let width = networks.iter().map(longest).fold(18, usize::max);
    let shown_address = |address: &IpAddr| match networks.iter().find(|net| net.contains(address)) {
        Some(net) => format!("{address}/{}", net.prefix_len()),
        None => address.to_string(),
    };
    // The titles give the columns their widths, whichever pods there are.
    let mut table = Table::new(&[Align::Left; 6]);
    let titles = [
        "CONTAINER",
        "INTERFACE",
        "MAC",
        "ADDRESS",
        "NODE-INTERFACE",
        "POD",
    ];
    let titles = titles.into_iter().zip([64, 15, 17, width, 0, 0]);
    table.row(titles.map(|(title, width)| format!("{title:width$}")));
    for held in &status.ipam.allocations {
        let mac = held.mac.map(|mac| mac.to_string());
        let pod = pods.get(&(&held.container_id, &held.ifname));
        let given = match pod {
            Some(pod) => pod.addresses.clone(),
            None if held.container_id == BRIDGE_HOLDER => {
                let gateways = status.overlay.bridge_addresses.iter();
                gateways.map(IpNet::addr).collect()
            }
            None => Vec::new(),
        };
        // The counterpart has as many host bits.
        let host_bits = held.address.max_prefix_len() - held.address.prefix_len();
        let counterparts = given
            .iter()
            .filter(|own| held.address.addr().is_ipv4() && own.is_ipv6());
        let counterparts = counterparts.map(|own| format!("{own}/{}", 128 - host_bits));
        for address in [held.address.to_string()].into_iter().chain(counterparts) {
            table.row([
                held.container_id.as_str(),
                &held.ifname,
                mac.as_deref().unwrap_or("-"),
                &address,
                pod.map_or("-", |pod| &pod.node_interface),
                &pod.map_or_else(|| "-".to_owned(), |pod| shown(&pod.name)),
            ]);
        }
    }
    // Docker and other IPAM plugins give addresses that the router has not allocated.
    let held = status.ipam.allocations.iter();
    let held: HashSet<_> = held
        .map(|held| (&held.container_id, &held.ifname))
        .collect();
    for pod in status
        .pods
        .iter()
        .filter(|pod| !held.contains(&(&pod.container_id, &pod.ifname)))
    {
        let mac = pod.mac.map(|mac| mac.to_string());
        let none = pod.addresses.is_empty().then(|| "-".to_owned());
        for address in pod.addresses.iter().map(shown_address).chain(none) {
            table.row([
                pod.container_id.as_str(),
                &pod.ifname,
                mac.as_deref().unwrap_or("-"),
                &address,
                Some(&*pod.node_interface)
                    .filter(|name| !name.is_empty())
                    .unwrap_or("-"),
                &shown(&pod.name),
            ]);
        }
    }
    table.render(0)
}
