//! The handle of the shortcut (`--shortcut`, docs/shortcut.md). The rules and policies use it to end
//! what the program repeats, and the reports to add what it has carried. [`keep`] has its tasks.

pub mod keep;

use std::collections::BTreeSet;

use control::{ShortcutState, ShortcutStatus};
use shortcut::{Attached, Bypassed, Connections, Generation, Routed, Totals};

use crate::shared::Shared;

/// Does nothing until the program is loaded. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Shortcut {
    generation: Shared<Option<Generation>>,
    connections: Shared<Option<Connections>>,
    /// The interfaces of direct routes.
    underlay: Shared<BTreeSet<String>>,
    report: Shared<Report>,
}

#[derive(Debug, Default)]
struct Report {
    attached: Attached,
    totals: Totals,
    /// Why the program is not loaded, or the last admission has failed.
    failure: Option<String>,
}

impl Shortcut {
    /// Sends the next packet of each connection through the kernel's rules and routes.
    pub fn invalidate(&self) {
        let advanced = self.generation.lock().as_mut().map(Generation::advance);
        if let Some(Err(error)) = advanced {
            let error = format!("{:#}", anyhow::Error::from(error));
            tracing::error!(error, "the shortcut follows a change up to a second late");
        }
    }

    #[cfg(test)]
    pub(crate) fn generation(&self) -> Option<u32> {
        self.generation.lock().as_ref().map(Generation::number)
    }

    /// Says by which interfaces direct routes leave.
    pub fn set_underlay(&self, interfaces: BTreeSet<String>) {
        *self.underlay.lock() = interfaces;
    }

    /// The traffic that has bypassed the counters of direct routes since the last call.
    pub async fn take_routed(&self) -> Routed {
        if self.generation.lock().is_none() {
            return Routed::new();
        }
        let take = |all: &mut Option<Connections>| all.as_mut().map(Connections::take_routed);
        let taken = self.connections.blocking(take).await;
        taken.ok().flatten().unwrap_or_default()
    }

    /// The traffic that conntrack has missed. Blocks.
    pub fn bypassed(&self) -> Bypassed {
        let read = self.connections.lock().as_mut().map(Connections::bypassed);
        // The next sweep logs the error.
        read.and_then(Result::ok).unwrap_or_default()
    }

    /// The status, if the setting is on.
    pub fn status(&self) -> ShortcutStatus {
        let is_paused = self.generation.lock().as_ref().map(Generation::is_paused);
        let report = self.report.lock();
        let attached = &report.attached;
        let nowhere = attached
            .skipped
            .first()
            .filter(|_| attached.interfaces == 0);
        let reason = report.failure.as_ref().or(nowhere).cloned();
        ShortcutStatus {
            state: match is_paused {
                _ if reason.is_some() && is_paused != Some(true) => ShortcutState::Unavailable,
                Some(false) => ShortcutState::On,
                Some(true) => ShortcutState::Paused,
                None => ShortcutState::Starting,
            },
            reason,
            connections: report.totals.connections as u64,
            interfaces: report.attached.interfaces as u64,
            waiting: report.attached.waiting as u64,
            skipped: report.attached.skipped.clone(),
        }
    }

    /// The counters, if the setting is on.
    pub fn counters(&self) -> [(&'static str, u64); 3] {
        let totals = self.report.lock().totals;
        [
            ("shortcut_packets", totals.carried.packets),
            ("shortcut_bytes", totals.carried.bytes),
            ("shortcut_refused", totals.refused),
        ]
    }
}
