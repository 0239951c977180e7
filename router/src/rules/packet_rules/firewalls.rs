//! Firewalls of the host that drop packets from pods. The router adds exceptions where it can, and
//! reports the others.

use hostnet::errors::ResultExt as _;
use wire::Trouble;

use super::PacketRules;
use crate::rules::firewall::{Blocked, Effect};
use crate::rules::keeper::RulesKeeper;

impl PacketRules {
    /// Adds exceptions to the host's firewalls where the router can, and reports the others.
    pub(super) async fn pass_firewalls(&self) {
        let Some(keeper) = &self.keeper else {
            return;
        };
        let tap = self.tap.clone();
        match keeper
            .blocking(move |rules| rules.pass_firewalls(&tap))
            .await
        {
            Ok(Ok(blocked)) => {
                let limited = blocked.into_iter().map(|one| self.host_access.limit(one));
                self.report_firewalls(&Vec::from_iter(limited));
            }
            Ok(Err(error)) => {
                let message = format!(
                    "cannot add an exception for pods to this machine's firewall: {:#}. The \
                    router tries again every 5 s",
                    anyhow::Error::from(error)
                );
                self.conditions.raise(Trouble::ForwardingUnclear, message);
            }
            Err(error) => tracing::error!(%error, "checking the firewalls failed"),
        }
    }

    /// See [`RulesKeeper::blocking_devices`]. If the rules cannot be read, none is known.
    pub async fn blocking_devices(&self) -> [Option<Blocked>; 2] {
        let Some(keeper) = &self.keeper else {
            return [None, None];
        };
        let read = keeper.blocking(RulesKeeper::blocking_devices).await;
        read.ok()
            .and_then(|read| read.or_warn("cannot read the firewall's rules"))
            .unwrap_or_default()
    }

    /// Raises a condition for each kind of firewall that drops or may drop packets from pods.
    fn report_firewalls(&self, blocked: &[Blocked]) {
        for (condition, effect, what) in [
            (
                Trouble::ForwardingBlocked,
                Effect::Drops,
                "drops packets from pods, run",
            ),
            (
                Trouble::ForwardingUnclear,
                Effect::MayDrop,
                "may drop packets from pods: some of its rules cannot be read. If pods do not \
                reach each other, run",
            ),
        ] {
            let firewalls = blocked.iter().filter(|one| one.effect == effect);
            let (by, commands): (Vec<_>, Vec<_>) =
                firewalls.map(|one| (&one.by[..], &one.command[..])).unzip();
            if by.is_empty() {
                self.conditions.clear(condition);
                continue;
            }
            let (by, commands) = (by.join(", "), commands.join(" && "));
            let message = format!("a firewall of this machine ({by}) {what}: {commands}");
            self.conditions.raise(condition, message);
        }
    }
}
