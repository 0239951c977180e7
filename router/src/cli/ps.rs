//! `weft ps`: lists the containers of this node with their addresses and interfaces.

use std::collections::{HashMap, HashSet};
use std::process::ExitCode;

use control::Status;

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

/// Scripts rely on the order of the first four columns.
fn table(status: &Status) -> String {
    let pods = status.pods.iter();
    let pods: HashMap<_, _> = pods
        .map(|pod| ((&pod.container_id, &pod.ifname), pod))
        .collect();
    let row = |cells: [&str; 6]| {
        let [container, interface, mac, address, node_interface, pod] = cells;
        format!(
            "{container:<64}  {interface:<15}  {mac:<17}  {address:<18}  {node_interface:<14}  {pod}\n"
        )
    };
    let mut text = row([
        "CONTAINER",
        "INTERFACE",
        "MAC",
        "ADDRESS",
        "NODE-INTERFACE",
        "POD",
    ]);
    for held in &status.ipam.allocations {
        let mac = held.mac.map(|mac| mac.to_string());
        let pod = pods.get(&(&held.container_id, &held.ifname));
        text += &row([
            &held.container_id,
            &held.ifname,
            mac.as_deref().unwrap_or("-"),
            &held.address.to_string(),
            pod.map_or("-", |pod| &pod.node_interface),
            &pod.map_or_else(|| "-".to_owned(), |pod| shown(&pod.name)),
        ]);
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
        for address in &pod.addresses {
            let length = status
                .ipam
                .range
                .contains(address)
                .then(|| status.ipam.range.prefix_len());
            text += &row([
                &pod.container_id,
                &pod.ifname,
                mac.as_deref().unwrap_or("-"),
                &length.map_or_else(
                    || address.to_string(),
                    |length| format!("{address}/{length}"),
                ),
                Some(&*pod.node_interface)
                    .filter(|name| !name.is_empty())
                    .unwrap_or("-"),
                &shown(&pod.name),
            ]);
        }
    }
    text
}
