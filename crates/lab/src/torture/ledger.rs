//! The addresses of all containers according to the simulated runtimes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::bail;
use control::{IpamStatus, is_of_router};

/// Addresses of the range (a /23) without the first and last.
pub(super) const HOSTS: u64 = 510;

/// Counters of the simulated runtimes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tally {
    /// Allocated addresses.
    pub given: u64,
    /// Released addresses.
    pub returned: u64,
    /// Requests that failed because a router was killed or partitioned, or the range was full.
    pub failed: u64,
    /// Repeated requests that returned the same address.
    pub confirmed: u64,
}

#[derive(Debug, Default)]
pub(super) struct Ledger(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Addresses of running containers, with node and container.
    held: BTreeMap<IpAddr, (usize, String)>,
    tally: Tally,
    /// The first violation.
    fault: Option<String>,
}

impl Ledger {
    /// Records that a container was started with this address.
    pub(super) fn given(&self, address: IpAddr, node: usize, container: &str) {
        let mut state = self.state();
        state.tally.given += 1;
        let holder = (node, container.to_owned());
        if let Some(other) = state.held.insert(address, holder) {
            state.fault.get_or_insert(format!(
                "I1: {address} was allocated to {container} of node {node} while {} of node {} uses it",
                other.1, other.0
            ));
        }
    }

    /// Records that a container was stopped. Its address may be reused from now on.
    pub(super) fn ended(&self, address: IpAddr) {
        self.state().held.remove(&address);
    }

    /// Checks the answer to a repeated request.
    pub(super) fn confirmed(&self, address: IpAddr, told: Option<IpAddr>, container: &str) {
        let mut state = self.state();
        state.tally.confirmed += 1;
        if told != Some(address) {
            state.fault.get_or_insert(format!(
                "I7: {container} has {address}, but a repeated request returned {told:?}"
            ));
        }
    }

    pub(super) fn returned(&self) {
        self.state().tally.returned += 1;
    }

    pub(super) fn failed(&self) {
        self.state().tally.failed += 1;
    }

    pub(super) fn tally(&self) -> Tally {
        self.state().tally
    }

    /// Fails after any violation.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        match &self.state().fault {
            Some(fault) => bail!("{fault}"),
            None => Ok(()),
        }
    }

    /// Compares the ledger with the nodes' status while there are no requests. Each node must have
    /// exactly the addresses of its containers, and each address one owner.
    pub(super) fn compare(&self, nodes: &[IpamStatus]) -> anyhow::Result<()> {
        let state = self.state();
        let mut said = BTreeMap::new();
        for (node, ipam) in nodes.iter().enumerate() {
            for held in &ipam.allocations {
                let address = held.address.addr();
                let holder = (node, held.container_id.clone());
                if let Some(other) = said.insert(address, holder.clone()) {
                    bail!("I1: {address} is used by {holder:?} and by {other:?}");
                }
            }
        }
        // The runtimes do not request the bridges' own addresses.
        said.retain(|_, (_, container)| !is_of_router(container));
        if said != state.held {
            let missing: Vec<_> = state
                .held
                .iter()
                .filter(|held| !contains(&said, held))
                .collect();
            let leaked: Vec<_> = said
                .iter()
                .filter(|held| !contains(&state.held, held))
                .collect();
            bail!("I7: the nodes have lost {missing:?} and leaked {leaked:?}");
        }
        let whole = whole(nodes);
        if whole != HOSTS {
            bail!("I2: only {whole} of {HOSTS} addresses are used or free");
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic cannot leave the ledger half-changed.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Number of addresses that are used or free.
pub(super) fn whole(nodes: &[IpamStatus]) -> u64 {
    nodes.iter().map(|ipam| ipam.used + ipam.free).sum()
}

type Held = BTreeMap<IpAddr, (usize, String)>;

fn contains(all: &Held, (address, holder): &(&IpAddr, &(usize, String))) -> bool {
    all.get(address) == Some(holder)
}
