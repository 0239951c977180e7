//! Simulates the container runtime of a node, using the router's API.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;
use control::{AttachRequest, AttachmentRef, Client};
use fastrand::Rng;
use ipnet::IpNet;

use super::ledger::Ledger;

/// Most containers on a node. With five nodes, they use three quarters of the range.
const MOST: u64 = 75;
/// Pause between requests, so that all nodes together use about one CPU.
const PAUSE: Duration = Duration::from_millis(8);
const IFNAME: &str = "eth0";

/// The runtime of a node.
pub(super) struct Runtime {
    node: usize,
    pub(super) client: Client,
    ledger: Arc<Ledger>,
    random: Rng,
    /// Running containers.
    running: BTreeMap<String, IpAddr>,
    /// Stopped containers whose release is not confirmed.
    ended: Vec<String>,
    made: u64,
}

impl Runtime {
    pub(super) fn new(node: usize, client: Client, ledger: Arc<Ledger>, seed: u64) -> Self {
        let random = Rng::with_seed(seed ^ (node as u64 + 1).wrapping_mul(0x9e37_79b9));
        Self {
            node,
            client,
            ledger,
            random,
            running: BTreeMap::new(),
            ended: Vec::new(),
            made: 0,
        }
    }

    /// Sends one request.
    pub(super) fn step(&mut self) {
        let most = MOST * 2;
        let choice = self.random.u64(..most);
        if let Some(container) = self.ended.pop() {
            self.release(container);
        } else if choice == 0 {
            self.ask_again();
        } else if choice > self.running.len() as u64 {
            self.begin();
        } else {
            self.end();
        }
        std::thread::sleep(PAUSE);
    }

    /// Simulates a crash of the machine, which ends its containers.
    pub(super) fn containers_died(&mut self) {
        for (container, address) in std::mem::take(&mut self.running) {
            self.ledger.ended(address);
            self.ended.push(container);
        }
    }

    /// Repeats all unconfirmed releases, and requests the address of each container again.
    pub(super) fn confirm_all(&mut self, timeout: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + timeout;
        while let Some(container) = self.ended.pop() {
            self.release(container);
            if Instant::now() > end {
                bail!("the router of node {} does not answer releases", self.node);
            }
        }
        for (container, address) in &self.running {
            let told = self
                .client
                .attachment(&AttachmentRef::new(container, IFNAME));
            let told = told
                .ok()
                .and_then(|told| told.addresses.first().map(IpNet::addr));
            self.ledger.confirmed(*address, told, container);
        }
        Ok(())
    }

    fn begin(&mut self) {
        self.made += 1;
        let container = format!("node{}-{}", self.node, self.made);
        let request = AttachRequest {
            container_id: container.clone(),
            ifname: IFNAME.to_owned(),
            ..AttachRequest::default()
        };
        let given = self.client.attach(&request);
        match given
            .ok()
            .and_then(|given| given.addresses.first().map(IpNet::addr))
        {
            Some(address) => {
                self.ledger.given(address, self.node, &container);
                self.running.insert(container, address);
            }
            None => {
                // The router may still have allocated an address, so a DEL has to follow, as with a
                // real runtime.
                self.ledger.failed();
                self.ended.push(container);
            }
        }
    }

    fn end(&mut self) {
        let count = self.running.len() as u64;
        let index = usize::try_from(self.random.u64(..count.max(1))).unwrap_or(0);
        let Some(container) = self.running.keys().nth(index).cloned() else {
            return;
        };
        if let Some(address) = self.running.remove(&container) {
            // Recorded before the request, because another container may have the address before
            // the answer arrives.
            self.ledger.ended(address);
        }
        self.release(container);
    }

    fn release(&mut self, container: String) {
        let attachment = AttachmentRef::new(&container, IFNAME);
        match self.client.detach(&attachment.into()) {
            Ok(_) => self.ledger.returned(),
            Err(_) => {
                self.ledger.failed();
                self.ended.push(container);
                std::thread::sleep(10 * PAUSE);
            }
        }
    }

    fn ask_again(&mut self) {
        let Some((container, address)) = self.running.first_key_value() else {
            return;
        };
        let request = AttachRequest {
            container_id: container.clone(),
            ifname: IFNAME.to_owned(),
            ..AttachRequest::default()
        };
        match self.client.attach(&request) {
            Ok(told) => {
                let told = told.addresses.first().map(IpNet::addr);
                self.ledger.confirmed(*address, told, container);
            }
            Err(_) => self.ledger.failed(),
        }
    }
}
