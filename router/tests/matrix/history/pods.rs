//! A container runtime for each node. It repeats failed CNI calls, as the kubelet does.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use hostnet::netns::NetNs;
use lab::layout::{IFNAME, PodLayout};
use lab::plugin::{Call, configuration};
use lab::policies::Identity;
use lab::world::Pod;
use serde::Deserialize;
use serde_json::{Value, json};

use super::monitor::Endpoint;
use super::seams::GUEST;
use super::story::Finding;
use super::{History, lock};

/// The numbers of the pods that have roles in a [`crate::cluster::Cluster`].
pub(super) const PERMANENT: [u16; 2] = [1, 2];
/// The number of the pod with [`FIXED_ADDRESS`]. New pods get higher ones.
const FIXED: u16 = 9;
pub(super) const FIXED_ADDRESS: &str = "10.32.0.60";

pub(super) struct Runtime {
    /// The numbers of the pods that should run.
    pub(super) wanted: Mutex<BTreeSet<u16>>,
    /// The pods that still need a DEL. Each CNI call holds the lock.
    pub(super) stopped: Mutex<Vec<PodLayout>>,
}

impl Runtime {
    pub(super) fn new() -> Self {
        Self {
            wanted: Mutex::new(PERMANENT.into()),
            stopped: Mutex::default(),
        }
    }
}

impl History {
    pub(super) fn running_pods(&self) -> Vec<Arc<Endpoint>> {
        lock(&self.pods).clone()
    }

    pub(super) fn wanted_pods(&self, node: usize) -> BTreeSet<u16> {
        lock(&self.machines[node].runtime.wanted).clone()
    }

    pub(super) fn missing_pods(&self, node: usize) -> BTreeSet<u16> {
        let running = self
            .running_pods()
            .into_iter()
            .filter(|end| end.node() == node);
        &self.wanted_pods(node) - &running.map(|end| end.pod.layout.number).collect()
    }

    pub(super) fn want_new_pod(&self, node: usize) {
        let mut wanted = lock(&self.machines[node].runtime.wanted);
        let highest = wanted.iter().copied().fold(FIXED, u16::max);
        wanted.insert(highest + 1);
    }

    pub(super) fn delete_pod(&self, node: usize, number: u16, recreates: bool) {
        let runtime = &self.machines[node].runtime;
        let mut stopped = lock(&runtime.stopped);
        if !recreates {
            lock(&runtime.wanted).remove(&number);
        }
        stopped.extend(self.stop_pods(node, |one| one == number));
    }

    pub(super) fn move_fixed_pod(&self, node: usize) {
        let mut fixed_at = lock(&self.fixed_at);
        if let Some(former) = fixed_at.replace(node) {
            self.delete_pod(former, FIXED, false);
            // After a failure, the runtime's thread tries again.
            let _ = self.sync_pods(former);
        }
        lock(&self.machines[node].runtime.wanted).insert(FIXED);
    }

    /// Closes the sockets of the node's pods with matching numbers.
    pub(super) fn stop_pods(&self, node: usize, matches: impl Fn(u16) -> bool) -> Vec<PodLayout> {
        let mut pods = lock(&self.pods);
        let stopped = pods.extract_if(.., |end| {
            end.node() == node && matches(end.pod.layout.number)
        });
        stopped.map(|end| end.pod.layout.clone()).collect()
    }

    /// Detaches the stopped pods, and starts the missing ones.
    pub(super) fn sync_pods(&self, node: usize) -> Result<()> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let machine = &self.machines[node];
        let mut stopped = lock(&machine.runtime.stopped);
        if !lock(&machine.card).has_power {
            return Ok(());
        }
        while let Some(pod) = stopped.last() {
            let deleted = self.call("DEL", node, pod);
            NetNs::remove(&pod.netns)?;
            deleted?;
            self.story.note(&format!("{} deleted", pod.name));
            stopped.pop();
        }
        // In this order, pods can get each other's addresses after a reinstallation.
        for number in self.missing_pods(node).into_iter().rev() {
            let mut layout = lock(&self.cluster)
                .world
                .layout()
                .pod(machine.layout.number, number);
            layout.container_id += &format!("-{}", NEXT.fetch_add(1, Relaxed));
            let end = self
                .attach(node, layout.clone())
                .inspect_err(|_| stopped.push(layout))?;
            let pod = &end.pod;
            let name = &pod.layout.name;
            self.story.note(&format!(
                "{name} added address={} mac={} mtu={}",
                pod.address, pod.mac, end.mtu
            ));
            let mut pods = lock(&self.pods);
            for other in pods.iter().map(|end| &end.pod) {
                if clashes(pod, other) || clashes(other, pod) {
                    self.story.report(
                        Finding::DoubledAddress,
                        &format!("{name} and {}", other.layout.name),
                    );
                }
            }
            pods.push(end);
        }
        Ok(())
    }

    fn attach(&self, node: usize, layout: PodLayout) -> Result<Arc<Endpoint>> {
        let netns = NetNs::create(&layout.netns)?;
        let result: Value = serde_json::from_slice(&self.call("ADD", node, &layout)?)?;
        let mut interfaces = result["interfaces"].as_array().into_iter().flatten();
        let interface = interfaces
            .find(|one| one["name"] == IFNAME)
            .context("no interface")?;
        Endpoint::open(Pod {
            identity: identity(&layout),
            layout,
            netns,
            address: Deserialize::deserialize(&result["ips"][0]["address"])?,
            second_address: Deserialize::deserialize(&result["ips"][1]["address"])?,
            gateway: Deserialize::deserialize(&result["ips"][0]["gateway"])?,
            mac: Deserialize::deserialize(&interface["mac"])?,
        })
    }

    fn call(&self, verb: &str, node: usize, pod: &PodLayout) -> Result<Vec<u8>> {
        let machine = &self.machines[node];
        let program = lock(&self.cluster).tested.clone();
        let mut config = configuration(&machine.layout.socket, identity(pod).labels);
        if pod.number == FIXED {
            config["runtimeConfig"] = json!({ "ips": [FIXED_ADDRESS] });
        }
        if let Some(seams) = &self.seams {
            seams.describe(pod);
            if pod.number == GUEST {
                config["runtimeConfig"] = json!({ "ips": [*lock(&seams.taken)] });
            }
        }
        let call = Call {
            program: &program,
            verb,
            container_id: &pod.container_id,
            netns: &pod.netns,
            args: &format!(
                "IgnoreUnknown=1;K8S_POD_NAMESPACE=lab;K8S_POD_NAME={}",
                pod.name
            ),
            plugins: None,
            config: &config,
        };
        Ok(machine.netns()?.run(|| call.run())??.stdout)
    }
}

fn identity(pod: &PodLayout) -> Identity {
    Identity {
        namespace: "lab".to_owned(),
        name: pod.name.clone(),
        labels: [("name".to_owned(), pod.name.clone())].into(),
        ports: Vec::new(),
    }
}

/// Whether a pod has an address of another pod, or of that pod's gateway.
fn clashes(pod: &Pod, other: &Pod) -> bool {
    let mut taken = other.addresses().chain(other.gateway);
    taken.any(|address| pod.addresses().any(|own| own == address))
}
