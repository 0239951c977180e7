//! Raises conditions before the bridge is full.

use hostnet::link::BRIDGE_PORTS;
use wire::Trouble;

use super::Host;
use crate::reconcile::{Finding, Findings, Reconciler, Source, found};
use crate::shared::Shared;

/// Above this part of the ports, in percent, the bridge is nearly full.
const HIGH: usize = 90;

/// See the module.
#[derive(Debug)]
pub(super) struct Limits(pub(super) Shared<Host>);

impl Reconciler for Limits {
    const NAME: &str = "the check of the bridge's size";
    const SOURCE: Source = Source::Network;

    async fn run(&mut self) -> Findings {
        Ok(of_bridge(self.0.blocking(Host::count_ports).await??))
    }
}

impl Host {
    fn count_ports(&mut self) -> anyhow::Result<usize> {
        let links = self.links()?;
        let bridge = links.iter().find(|link| link.name == self.spec.name);
        let ports = links
            .iter()
            .filter(|link| bridge.is_some_and(|bridge| link.master == Some(bridge.index)));
        Ok(ports.count())
    }
}

fn of_bridge(ports: usize) -> Vec<Finding> {
    let (kind, part) = match ports >= BRIDGE_PORTS {
        true => (Trouble::BridgeFull, "all".to_owned()),
        false => (Trouble::BridgeNearlyFull, format!("more than {HIGH} %")),
    };
    let message = format!(
        "a Linux bridge has at most {BRIDGE_PORTS} ports, and {part} are in use: start further \
         containers on another node, or in an additional network"
    );
    found([(kind, (ports * 100 > BRIDGE_PORTS * HIGH).then_some(message))])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bridge_is_reported_before_it_is_full() {
        let kinds = [920, 921, 1022, 1023].map(|ports| of_bridge(ports).pop().map(|one| one.kind));
        let nearly = Some(Trouble::BridgeNearlyFull);
        assert_eq!(kinds, [None, nearly, nearly, Some(Trouble::BridgeFull)]);
    }
}
