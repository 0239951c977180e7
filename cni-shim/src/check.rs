//! `CHECK`: compares a pod's interface with the result of `ADD`.

use std::path::Path;

use control::{Attachment, AttachmentRef, Client, ClientError, ErrorCode};
use hostnet::{Link, LinkKind, Netlink};
use ipnet::IpNet;

use crate::add::{gateways, usual_routes};
use crate::config::{Config, Role, Route};
use crate::env::Parameters;
use crate::error::{CniError, Code};
use crate::result::{Interface, PrevResult};
use crate::{namespace, veth};

/// Finds what is missing or does not work. Later plugins of the chain may change what this one has
/// made, for example the MTU or the routes (CNI 1.1.0 §4, "CHECK"), so that is no difference.
pub(crate) fn check(
    parameters: &Parameters,
    config: &Config,
    router: &Client,
) -> Result<String, CniError> {
    let attachment = &parameters.attachment;
    let netns = parameters
        .netns
        .as_deref()
        .expect("CHECK always has a namespace");
    let expected = Expected::read(config, &attachment.ifname, netns)?;
    let ns = namespace::open(netns).map_err(|error| match error.code {
        // This code would tell the runtime that there is no address to release.
        Code::UnknownContainer => CniError::new(Code::NotAsAdded, error.msg, error.details),
        _ => error,
    })?;
    let known = known_attachment(router, attachment)?;
    let mut host =
        Netlink::open().map_err(|error| CniError::kernel("cannot open netlink", &error))?;
    let mut pod = Netlink::open_in(&ns)
        .map_err(|error| CniError::kernel("cannot open netlink in the pod", &error))?;

    let mut faults: Vec<_> = unlisted_addresses(&known, &expected.addresses).collect();
    let link = pod
        .link(&attachment.ifname)
        .map_err(|error| CniError::kernel("cannot read the pod's interfaces", &error))?;
    let pod_index = link.as_ref().map(|link| link.index);
    match link {
        None => faults.push(format!("{} is not in the pod", attachment.ifname)),
        Some(link) => {
            faults.extend(expected.compare_link(&link));
            faults.extend(expected.compare_pod(&mut pod, &link, config, &known)?);
        }
    }
    let bridge = host.link(&known.bridge).map_err(|error| {
        CniError::kernel(format!("cannot read the bridge {}", known.bridge), &error)
    })?;
    match veth::find(&mut host, attachment)? {
        None => faults.push(format!("{} is not on the host", attachment.host_veth())),
        Some(link) => {
            if !link.up {
                faults.push(format!("{} is down", link.name));
            }
            if pod_index.is_some() && link.peer_index != pod_index {
                let ifname = &attachment.ifname;
                faults.push(format!("{} is not the other end of {ifname}", link.name));
            }
            if link.master.is_none() || link.master != bridge.map(|bridge| bridge.index) {
                faults.push(format!(
                    "{} is not on the bridge {}",
                    link.name, known.bridge
                ));
            }
        }
    }
    if faults.is_empty() {
        return Ok("unchanged".to_owned());
    }
    let msg = format!("{attachment} differs from the result of ADD");
    Err(CniError::new(Code::NotAsAdded, msg, faults.join("; ")))
}

/// The attachment as the router knows it.
pub(crate) fn known_attachment(
    router: &Client,
    attachment: &AttachmentRef,
) -> Result<Attachment, CniError> {
    router.attachment(attachment).map_err(|error| match error {
        ClientError::Api(error) if error.code == ErrorCode::NotFound => {
            let msg = format!("the router does not know {attachment}");
            CniError::new(Code::NotAsAdded, msg, error.to_string())
        }
        error => error.into(),
    })
}

/// Names the router's addresses that `prevResult` does not list.
pub(crate) fn unlisted_addresses(
    known: &Attachment,
    listed: &[IpNet],
) -> impl Iterator<Item = String> {
    let unlisted = known
        .addresses
        .iter()
        .filter(|address| !listed.contains(address));
    unlisted
        .map(|address| format!("{address} is allocated by the router but missing in prevResult"))
}

/// The interface according to `prevResult`.
struct Expected {
    interface: Interface,
    addresses: Vec<IpNet>,
    routes: Vec<Route>,
}

impl Expected {
    fn read(config: &Config, ifname: &str, netns: &Path) -> Result<Self, CniError> {
        let bad = |details: String| {
            CniError::new(
                Code::InvalidConfig,
                "CHECK needs the prevResult of the ADD",
                details,
            )
        };
        let raw = config
            .prev_result
            .clone()
            .ok_or_else(|| bad("it is missing".to_owned()))?;
        let prev = PrevResult::parse(raw)?;
        let is_ours = |interface: &Interface| {
            interface.name == ifname && Path::new(&interface.sandbox) == netns
        };
        let place = prev
            .interfaces
            .iter()
            .position(is_ours)
            .ok_or_else(|| bad(format!("it does not list {ifname} in {}", netns.display())))?;
        let on_it = prev.ips.iter().filter(|ip| ip.interface == Some(place));
        Ok(Self {
            interface: prev.interfaces[place].clone(),
            addresses: on_it.map(|ip| ip.address).collect(),
            routes: prev.routes,
        })
    }

    fn compare_link(&self, link: &Link) -> Vec<String> {
        let mut faults = Vec::new();
        let name = &link.name;
        if link.kind != Some(LinkKind::Veth) {
            faults.push(format!("{name} in the pod is not a veth"));
        }
        if !link.up {
            faults.push(format!("{name} in the pod is down"));
        }
        if let Some(mac) = self.interface.mac.filter(|mac| *mac != link.mac) {
            faults.push(format!(
                "{name} in the pod has the MAC {}, not {mac}",
                link.mac
            ));
        }
        faults
    }

    /// Compares addresses and routes that this plugin has set and that `prevResult` still contains.
    fn compare_pod(
        &self,
        pod: &mut Netlink,
        link: &Link,
        config: &Config,
        known: &Attachment,
    ) -> Result<Vec<String>, CniError> {
        let mut faults = Vec::new();
        let failed = |what: &'static str| {
            move |error| CniError::kernel(format!("cannot read the pod's {what}"), &error)
        };
        let addresses = pod.addresses(link.index).map_err(failed("addresses"))?;
        for address in self
            .addresses
            .iter()
            .filter(|address| !addresses.contains(address))
        {
            faults.push(format!("{} in the pod does not have {address}", link.name));
        }
        let routes = pod.routes_of_all_tables().map_err(failed("routes"))?;
        let ours = match (&config.routes, &config.role) {
            (Some(routes), _) => routes.clone(),
            // The other plugin's routes at the time of the `ADD`.
            (None, Role::Delegating(_)) => self.routes.clone(),
            (None, _) => usual_routes(config, &known.addresses, &gateways(config, known)),
        };
        let listed = self.routes.iter().filter(|listed| {
            ours.iter()
                .any(|own| own.dst == listed.dst && (own.gw.is_none() || own.gw == listed.gw))
        });
        for route in listed {
            // Plugins for several networks move routes to other tables, or replace them.
            if !routes.iter().any(|found| found.dst == route.dst) {
                let via = route.gw.map(|gw| format!(" via {gw}")).unwrap_or_default();
                faults.push(format!("the pod has no route to {}{via}", route.dst));
            }
        }
        Ok(faults)
    }
}
