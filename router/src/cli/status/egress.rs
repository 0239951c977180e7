//! `weft status egress`: how this node's pods leave the cluster.

use std::fmt::{self, Write as _};

use control::{EgressStatus, first_few};
use hostnet::errors::ResultExt as _;

use super::{Format, write_table};
use crate::cli::shown;

/// Most addresses of nodes in the text.
const NODES: usize = 8;

pub(super) fn show(egress: &EgressStatus, format: Format) -> Result<String, String> {
    if format == Format::Json {
        let json = serde_json::to_string_pretty(egress).map(|json| json + "\n");
        return json.map_err(|error| format!("cannot write the gateways as JSON: {error}"));
    }
    let mut out = String::new();
    write(&mut out, egress).ignore("writing to a String does not fail");
    Ok(out)
}

fn write(out: &mut String, egress: &EgressStatus) -> fmt::Result {
    let family = |ipv6| if ipv6 { "IPv6" } else { "IPv4" };
    let or_dash = |text: Option<String>| text.filter(|it| !it.is_empty()).unwrap_or("-".to_owned());
    let titles = [
        "NAMESPACE",
        "FAMILY",
        "PODS",
        "ADDRESS",
        "GATEWAY",
        "STANDBY",
    ];
    let mut rows = vec![titles.map(str::to_owned)];
    rows.extend(egress.namespaces.iter().map(|route| {
        let cells = [
            route.namespace.clone(),
            family(route.ipv6).to_owned(),
            route.pods.to_string(),
            or_dash(route.address.map(|address| address.to_string())),
            or_dash(route.gateway.clone()),
            or_dash(Some(route.standby.join(", "))),
        ];
        cells.map(|text| shown(&text))
    }));
    match egress.namespaces.is_empty() {
        true => writeln!(
            out,
            "no Namespace has the annotation weft/egress for the pods' families"
        )?,
        false => write_table(out, &rows)?,
    }
    for route in &egress.namespaces {
        if let Some(problem) = &route.problem {
            let (namespace, family) = (shown(&route.namespace), family(route.ipv6));
            writeln!(out, "{namespace}, {family}: {}", shown(problem))?;
        }
    }
    for (address, works) in &egress.addresses {
        let state = if *works {
            ""
        } else {
            ", but no Namespace for it, or no working uplink"
        };
        writeln!(out, "this node has {address}{state}")?;
    }
    if !egress.over_overlay.is_empty() {
        let nodes = first_few(&egress.over_overlay, NODES);
        writeln!(out, "pods take the overlay to {nodes}")?;
    }
    Ok(())
}
