//! The MTU of the bridge and its ports, while pods keep an earlier one.

use control::{AttachmentRef, is_of_router};
use hostnet::link::{Link, LinkKind};

use super::Host;

/// The MTUs of a bridge with pods, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MtuInUse {
    /// That of the bridge.
    pub bridge: u16,
    /// The largest of a pod's port.
    pub pods: u16,
}

impl Host {
    /// The MTUs in use, if the bridge has pods.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn mtu_in_use(&mut self) -> anyhow::Result<Option<MtuInUse>> {
        let links = self.links()?;
        let Some(bridge) = links.iter().find(|link| link.name == self.spec.name) else {
            return Ok(None);
        };
        let ports = links
            .iter()
            .filter(|link| link.master == Some(bridge.index));
        let pods = ports.filter(|port| self.is_pod(port) && !is_test_endpoint(port));
        let bridge = mtu_of(bridge);
        Ok(pods.map(mtu_of).max().map(|pods| MtuInUse { bridge, pods }))
    }

    /// The MTU of the ports that lead to other nodes. It fits the largest packets of the pods that
    /// the start has found. The router splits them, and the bridge would drop them.
    pub const fn port_mtu(&self) -> u16 {
        self.port_mtu
    }

    /// Sets the MTU of new pods. The bridge keeps a larger one for the pods that have it, because it
    /// also limits their fragments (`br_nf_ip_fragment`) and what the host routes for them.
    pub(super) fn set_pod_mtu(&mut self, mtu: u16) -> anyhow::Result<()> {
        let before = self.mtu_in_use()?.map_or(mtu, |in_use| in_use.bridge);
        (self.pod_mtu, self.spec.mtu, self.port_mtu) = (mtu, before.max(mtu), u16::MAX);
        self.lower_mtus()
    }

    /// Lowers the wanted MTUs as far as the remaining pods allow.
    pub(super) fn lower_mtus(&mut self) -> anyhow::Result<()> {
        if self.port_mtu == self.pod_mtu {
            return Ok(());
        }
        let links = self.links()?;
        let bridge = links.iter().find(|link| link.name == self.spec.name);
        let is_port = |link: &&Link| bridge.is_some_and(|bridge| link.master == Some(bridge.index));
        let veths = links
            .iter()
            .filter(|link| link.kind == Some(LinkKind::Veth));
        let needed = veths
            .filter(is_port)
            .map(mtu_of)
            .fold(self.pod_mtu, u16::max);
        self.spec.mtu = self.spec.mtu.min(needed);
        self.port_mtu = self.port_mtu.min(needed);
        if let Some(tap) = &mut self.spec.tap {
            tap.mtu = self.port_mtu;
        }
        Ok(())
    }
}

fn mtu_of(link: &Link) -> u16 {
    u16::try_from(link.mtu).unwrap_or(u16::MAX)
}

fn is_test_endpoint(port: &Link) -> bool {
    let pod = port.alias.as_deref().and_then(AttachmentRef::of_alias);
    pod.is_some_and(|pod| is_of_router(&pod.container_id))
}
