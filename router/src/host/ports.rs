//! Keeps the pods' ports on the bridge.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use control::AttachmentRef;
use hostnet::link::{Link, LinkKind, LinkOption};
use hostnet::plan::{self, PortSpec};

use super::Host;

/// Ports are checked for this time after any change. A chained plugin may still set a pod's MTU,
/// and the host gets no notification of that.
const SETTLING: Duration = Duration::from_secs(8);

/// What happened to the pods' ports.
#[derive(Debug, Default)]
pub struct Ports {
    /// The changes that restored ports.
    pub restored: Vec<String>,
    /// Ports that cannot be restored, with their pods and the reasons.
    pub lost: Vec<String>,
}

impl Host {
    /// Restores the pods' ports after another program has changed them or taken them off the
    /// bridge. `is_known` tells this node's pods from those of another router on this machine.
    /// While `may_cut_off` is true, policies set the state of each port, so a disabled port is
    /// skipped.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn restore_ports(
        &mut self,
        is_known: impl Fn(&AttachmentRef) -> bool,
        may_cut_off: impl Fn() -> bool,
    ) -> anyhow::Result<Ports> {
        let mut ports = Ports::default();
        let links = self.links()?;
        let bridge = links.iter().find(|link| link.name == self.spec.name);
        let Some(bridge) = bridge.filter(|_| self.spec.tap.is_some()) else {
            return Ok(ports);
        };
        let is_checked = self
            .checked
            .take()
            .is_some_and(|old| Arc::ptr_eq(&old, &links));
        if is_checked && self.links.changed.elapsed() > SETTLING {
            self.checked = Some(links);
            return Ok(ports);
        }
        let mut hairpin = BTreeMap::new();
        for port in links.iter() {
            let Some(pod) = pod_of(port, bridge).filter(&is_known) else {
                continue;
            };
            let is_on_it = port.master == Some(bridge.index);
            // The plugin's default, unless the pod's configuration said something else.
            let first = if is_on_it {
                port.hairpin
            } else {
                !self.is_closed
            };
            let wanted = PortSpec {
                mtu: self.netlink.peer(port)?.map_or(0, |peer| peer.mtu),
                hairpin: self.hairpin.get(&port.index).copied().unwrap_or(first),
            };
            hairpin.insert(port.index, wanted.hairpin);
            // The kernel enables a disabled port when one of its options is repaired.
            if is_on_it && port.changed.iter().any(LinkOption::is_state) && may_cut_off() {
                continue;
            }
            match self.restore_port(port, &pod.host_veth(), bridge, &wanted) {
                Ok(steps) => ports.restored.extend(steps),
                // The pod has ended.
                Err(_) if self.netlink.link_by_index(port.index)?.is_none() => {}
                Err(error) => ports
                    .lost
                    .push(format!("{} of container {pod}: {error:#}", port.name)),
            }
        }
        self.hairpin = hairpin;
        self.checked = ports.lost.is_empty().then_some(links);
        Ok(ports)
    }

    /// Returns the changes.
    fn restore_port(
        &mut self,
        port: &Link,
        name: &str,
        bridge: &Link,
        wanted: &PortSpec,
    ) -> anyhow::Result<Vec<String>> {
        let (mut port, mut steps) = (Cow::Borrowed(port), Vec::new());
        // The spoof guard knows ports by their names.
        if port.name != name {
            steps.push(self.rename(&port, name)?);
            let renamed = self.netlink.link_by_index(port.index)?;
            port = Cow::Owned(renamed.context("it is gone")?);
        }
        let plan = plan::port_plan(&port, bridge, wanted);
        plan::apply(&mut self.netlink, &plan)?;
        steps.extend(plan.steps.iter().map(ToString::to_string));
        Ok(steps)
    }
}

/// The pod of the host's end of a veth pair that the plugin created. Off the bridge, the alias
/// alone is no proof.
fn pod_of(port: &Link, bridge: &Link) -> Option<AttachmentRef> {
    let pod = AttachmentRef::of_alias(port.alias.as_deref()?)?;
    let is_ours = port.name == pod.host_veth() || port.master == Some(bridge.index);
    (port.kind == Some(LinkKind::Veth) && is_ours).then_some(pod)
}
