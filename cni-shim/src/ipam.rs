//! `weft-cni` as the IPAM plugin of another plugin, such as `macvlan` or `bridge`. It assigns
//! addresses of the overlay's range without an interface (CNI 1.1.0 §4, "Plugin Delegation").

use control::{AttachRequest, Client};
use serde_json::{Value, json};

use crate::add::{attach, gateways, requested, usual_routes, with_next_hops};
use crate::check::{known_attachment, unlisted_addresses};
use crate::config::Config;
use crate::del;
use crate::env::Parameters;
use crate::error::{CniError, Code};
use crate::result::{PrevResult, ip_entry, route_entry};

/// Allocates addresses. Returns the result and a summary.
pub(crate) fn add(
    parameters: &Parameters,
    config: &Config,
    router: &Client,
    release: &Client,
) -> Result<(Value, String), CniError> {
    let attachment = &parameters.attachment;
    let [address, second_address] = requested(config, parameters);
    let request = AttachRequest {
        container_id: attachment.container_id.clone(),
        ifname: attachment.ifname.clone(),
        netns: None,
        network: Some(config.name.clone()),
        pod: parameters.args.pod.clone(),
        labels: config.labels.clone(),
        annotations: config.annotations.clone(),
        subnet: config.subnet,
        address,
        second_address,
        mac: None,
        addresses: Vec::new(),
        ..AttachRequest::default()
    };
    let given = match attach(router, &request) {
        Ok(given) => given,
        Err(error) if crate::add::certainly_not_allocated(&error) => return Err(error.into()),
        Err(error) => {
            let undone: Vec<_> = del::release(release, &attachment.clone().into())
                .err()
                .iter()
                .map(ToString::to_string)
                .collect();
            return Err(CniError::from(error).with_cleanup_errors(&undone));
        }
    };
    let gateways = gateways(config, &given);
    let routes = match &config.routes {
        // With the next hop, because the calling plugin compares routes with this result in
        // `CHECK`.
        Some(routes) => with_next_hops(routes.clone(), &gateways),
        None => usual_routes(config, &given.addresses, &gateways),
    };
    let ips: Vec<_> = given
        .addresses
        .iter()
        .map(|address| ip_entry(config.version, *address, &gateways))
        .collect();
    let routes: Vec<_> = routes
        .iter()
        .map(|route| route_entry(config.version, route))
        .collect();
    let summary: Vec<_> = given.addresses.iter().map(ToString::to_string).collect();
    let result = json!({
        "cniVersion": config.version.as_str(), "ips": ips, "routes": routes, "dns": {},
    });
    Ok((result, format!("{} for another plugin", summary.join(", "))))
}

/// Checks that the addresses are still allocated, and that `prevResult` contains them.
pub(crate) fn check(
    parameters: &Parameters,
    config: &Config,
    router: &Client,
) -> Result<String, CniError> {
    let attachment = &parameters.attachment;
    let known = known_attachment(router, attachment)?;
    if let Some(raw) = config.prev_result.clone() {
        let prev = PrevResult::parse(raw)?;
        let listed: Vec<_> = prev.ips.iter().map(|ip| ip.address).collect();
        if let Some(why) = unlisted_addresses(&known, &listed).next() {
            let msg = format!("{attachment} differs from the result of ADD");
            return Err(CniError::new(Code::NotAsAdded, msg, why));
        }
    }
    Ok("unchanged".to_owned())
}

/// Releases the addresses.
pub(crate) fn del(parameters: &Parameters, router: &Client) -> Result<String, CniError> {
    del::release(router, &parameters.attachment.clone().into())
}
