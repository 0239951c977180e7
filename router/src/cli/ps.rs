//! `weft ps`: lists the containers of this node with their addresses and interfaces.

use std::collections::{HashMap, HashSet};
use std::io::{self, IsTerminal as _};
use std::net::IpAddr;
use std::process::ExitCode;

use control::{BRIDGE_HOLDER, Status, is_of_router};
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
            Ok(status) if io::stdout().is_terminal() => Ok(for_people(&status)),
            Ok(status) => Ok(for_scripts(&status)),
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

/// Names come first. The router's own addresses come last.
fn for_people(status: &Status) -> String {
    let mut rows = rows(status);
    rows.sort_by_key(|[id, .., name]| (is_of_router(id), name.clone()));
    let mut table = Table::new(&[Align::Left; 6]);
    table.row([
        "NAME",
        "ADDRESS",
        "CONTAINER",
        "INTERFACE",
        "NODE-INTERFACE",
        "MAC",
    ]);
    for [id, interface, mac, address, node_interface, name] in rows {
        // As in `docker ps`.
        let short = |id: &str| id.chars().take(12).collect::<String>();
        let name = match name.strip_prefix("default/").unwrap_or(&name) {
            name if name == "-" || name == id => short(&id),
            name => name.to_owned(),
        };
        table.row([name, address, short(&id), interface, node_interface, mac]);
    }
    table.render(0)
}

/// Scripts rely on the order of the first four columns.
fn for_scripts(status: &Status) -> String {
    let longest = |net: &IpNet| format!("{}/{}", net.broadcast(), net.prefix_len()).len();
    let width = networks(status).iter().map(longest).fold(18, usize::max);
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
    rows(status).iter().for_each(|row| table.row(row));
    table.render(0)
}

fn networks(status: &Status) -> Vec<IpNet> {
    let networks = status.overlay.bridge_addresses.iter().map(IpNet::trunc);
    let networks = networks.chain([status.ipam.range]);
    networks.chain(status.ipam.ipv6_network).collect()
}

/// One row for each address, with the columns of [`for_scripts`].
fn rows(status: &Status) -> Vec<[String; 6]> {
    let pods = status.pods.iter();
    let pods: HashMap<_, _> = pods
        .map(|pod| ((&pod.container_id, &pod.ifname), pod))
        .collect();
    let networks = networks(status);
    let shown_address = |address: &IpAddr| match networks.iter().find(|net| net.contains(address)) {
        Some(net) => format!("{address}/{}", net.prefix_len()),
        None => address.to_string(),
    };
    let mut rows = Vec::new();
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
            rows.push(
                [
                    held.container_id.as_str(),
                    &held.ifname,
                    mac.as_deref().unwrap_or("-"),
                    &address,
                    pod.map_or("-", |pod| &pod.node_interface),
                    &pod.map_or_else(|| "-".to_owned(), |pod| shown(&pod.name)),
                ]
                .map(str::to_owned),
            );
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
            rows.push(
                [
                    pod.container_id.as_str(),
                    &pod.ifname,
                    mac.as_deref().unwrap_or("-"),
                    &address,
                    Some(&*pod.node_interface)
                        .filter(|name| !name.is_empty())
                        .unwrap_or("-"),
                    &shown(&pod.name),
                ]
                .map(str::to_owned),
            );
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_see_names_first_and_scripts_see_ids() {
        let mut status = crate::status::sample::status();
        let names = [
            "shop/shop-api-1",
            "default/db",
            &format!("default/{:x<64}", 3),
        ];
        status.pods = Vec::from_iter((1..).zip(names).map(|(number, name)| control::PodStatus {
            name: name.to_owned(),
            container_id: format!("{number:x<64}"),
            ifname: "eth0".to_owned(),
            node_interface: format!("veth{number}"),
            addresses: vec![IpAddr::from([10, 32, 0, number])],
            mac: None,
        }));
        let expected = "\
NAME             ADDRESS       CONTAINER     INTERFACE  NODE-INTERFACE  MAC
3xxxxxxxxxxx     10.32.0.3/12  3xxxxxxxxxxx  eth0       veth3           -
db               10.32.0.2/12  2xxxxxxxxxxx  eth0       veth2           -
shop/shop-api-1  10.32.0.1/12  1xxxxxxxxxxx  eth0       veth1           -
";
        assert_eq!(for_people(&status), expected);
        let page = for_scripts(&status);
        let row = Vec::from_iter(page.lines().nth(2).unwrap().split_whitespace());
        let id = &status.pods[1].container_id;
        assert_eq!(
            row,
            [id, "eth0", "-", "10.32.0.2/12", "veth2", "default/db"]
        );
    }
}
