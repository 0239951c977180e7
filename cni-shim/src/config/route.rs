//! Routes, as configurations and results write them.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::document::{field, invalid};
use crate::error::CniError;

/// A route in the pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Route {
    #[serde(deserialize_with = "control::padded_networks")]
    pub(crate) dst: IpNet,
    /// The next hop. The default is the node's address on the bridge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) gw: Option<IpAddr>,
    #[serde(flatten)]
    pub(crate) more: RouteAttributes,
}

/// Attributes of routes since CNI 1.1.0, with the names of `ip route`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct RouteAttributes {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mtu: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) advmss: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) priority: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) table: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) scope: Option<u8>,
}

impl Route {
    pub(crate) const fn via(dst: IpNet, gw: Option<IpAddr>) -> Self {
        let more = RouteAttributes {
            mtu: None,
            advmss: None,
            priority: None,
            table: None,
            scope: None,
        };
        Self { dst, gw, more }
    }

    /// The kernel's route through an interface of the pod.
    pub(crate) fn through(&self, oif: u32) -> hostnet::Route {
        hostnet::Route {
            gateway: self.gw,
            oif: Some(oif),
            table: self.more.table.unwrap_or(hostnet::Route::MAIN),
            priority: self.more.priority,
            scope: self.more.scope,
            mtu: self.more.mtu,
            advmss: self.more.advmss,
            ..hostnet::Route::to(self.dst)
        }
    }
}

pub(super) fn routes(keys: &Map<String, Value>) -> Result<Option<Vec<Route>>, CniError> {
    let routes: Option<Vec<Route>> = field(keys, "routes")?;
    for route in routes.iter().flatten() {
        if let Some(gw) = route.gw
            && gw.is_ipv4() != route.dst.addr().is_ipv4()
        {
            let text = format!("{} via {gw}", route.dst);
            return Err(invalid(
                "routes",
                &text,
                "dst and gw must be of the same family",
            ));
        }
    }
    // The kernel refuses destinations with host bits.
    let trunc = |route: Route| Route {
        dst: route.dst.trunc(),
        ..route
    };
    Ok(routes.map(|routes| routes.into_iter().map(trunc).collect()))
}
