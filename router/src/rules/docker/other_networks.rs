//! The gate of Docker's other networks, in which weft's containers are too.
//!
//! No rule can tell whether a new port there belongs to one of weft's containers. So all new ports are
//! closed while no router can find that out: from a boot or a router's stop, until the next router has
//! read Docker's lists.

use std::collections::BTreeSet;

use hostnet::nft::{Element, Family, Field, HookPoint, Nft, NftError, Table, padded};
use ipnet::IpNet;

use super::{closed, is_docker_port};
use crate::rules::{TableKind, chain, filter, set};

/// The set of the ports that stay open.
const EARLIER: &str = "earlier_ports";

/// See the module. The default closes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OtherGate {
    subnets: BTreeSet<IpNet>,
    earlier: BTreeSet<Element>,
}

impl OtherGate {
    /// Closes the ports of these subnets, except those that exist now.
    pub fn new(subnets: BTreeSet<IpNet>, ports: &BTreeSet<String>) -> Self {
        let earlier = ports.iter().filter(|port| is_docker_port(port));
        let earlier = earlier.map(|port| padded(port).into()).collect();
        Self { subnets, earlier }
    }

    /// The gate that the boot or the last router has left, if any.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn inherited(bridge: &str, subnets: BTreeSet<IpNet>) -> Result<Self, NftError> {
        let table = Nft::open()?.observe(Family::Bridge, &TableKind::Containers.name(bridge))?;
        let table = table.filter(|table| !table.is_copy());
        let earlier = table.and_then(|mut table| table.sets.remove(EARLIER));
        Ok(earlier.map_or_else(Self::default, |set| Self {
            subnets,
            earlier: set.elements,
        }))
    }

    /// Adds it to the table of [Docker's gate](super::docker_gate).
    pub fn add_to(&self, table: &mut Table) {
        if self.subnets.is_empty() {
            return;
        }
        let (mut sent, mut received) = (Vec::new(), Vec::new());
        for subnet in &self.subnets {
            let [from, to] = closed(EARLIER, *subnet);
            sent.extend(from);
            received.extend(to);
        }
        table
            .sets
            .push(set(EARLIER, &[Field::Interface], self.earlier.clone()));
        table.chains.extend([
            chain("other_in", filter(HookPoint::PreRouting, -352), sent),
            chain("other_out", filter(HookPoint::PostRouting, 0), received),
        ]);
    }
}
