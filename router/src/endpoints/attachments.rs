//! Data about each attachment that the address pool does not store: its network, its MAC address,
//! and addresses from another IPAM plugin.
//!
//! Packet rules and network policies need this data, and garbage collection, because CNI limits it
//! to one network at a time. The file is not synced to disk. Entries that are lost come back from
//! the kernel ([`Attachments::complete`]), without the pod's name and labels.

use std::collections::BTreeMap;

use control::{AttachRequest, AttachmentRef, PodRef, PublishedPorts, is_of_router};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use wire::Mac;

use super::Container;
use super::found::FoundPod;
use crate::inventory::{OwnPod, UNKNOWN, valid_names};
use crate::rules::PodInterface;
use crate::state::{StateDir, StateFile};

/// All attachments, stored in a file.
#[derive(Debug)]
pub struct Attachments {
    state: StateDir,
    entries: BTreeMap<AttachmentRef, Entry>,
}

/// Data about an attachment.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Entry {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    network: Option<String>,
    /// The Kubernetes pod, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<PodRef>,
    /// The labels that the container runtime has given.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The MAC address, if the interface is a veth on the bridge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<Mac>,
    /// All addresses of the interface, including those from another IPAM plugin.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpNet>,
    /// The container's addresses in Docker's other networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    other_addresses: Vec<IpNet>,
    /// Whether the router has allocated none of [`Self::addresses`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub foreign: bool,
    /// The names by which other containers find this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    names: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) ports: Vec<PublishedPorts>,
    /// The port of a container of Docker; empty while that starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_port: Option<String>,
    /// The MTU of new pods at that time. The plugin's configuration may have set a smaller one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) node_mtu: Option<u16>,
}

impl Entry {
    /// The entry of a pod whose record is lost. Policies isolate it until it is known again.
    fn unknown(attachment: &AttachmentRef) -> Self {
        Self {
            pod: Some(PodRef {
                namespace: String::new(),
                name: attachment.container_id.clone(),
                uid: None,
            }),
            labels: BTreeMap::from([(UNKNOWN.to_owned(), String::new())]),
            ..Self::default()
        }
    }

    pub(super) fn of_docker(container: Container, port: String) -> Self {
        Self {
            pod: Some(container.pod),
            labels: container.labels,
            mac: Some(container.mac),
            addresses: vec![container.address],
            other_addresses: container.other_addresses,
            foreign: true,
            names: container.names,
            docker_port: Some(port),
            ..Self::default()
        }
    }

    /// The interface; `None` if it is not on the bridge.
    pub fn interface(&self, attachment: &AttachmentRef) -> Option<PodInterface> {
        let made = PodInterface::new(attachment, self.mac?, &self.addresses);
        Some(PodInterface {
            veth: self.docker_port.clone().unwrap_or(made.veth),
            ports: self.ports.clone(),
            other_addresses: self.other_addresses.clone(),
            ..made
        })
    }

    fn is_unknown(&self) -> bool {
        self.labels.contains_key(UNKNOWN) && self.docker_port.is_none()
    }

    /// Makes a container of Docker wait: it has no names, and policies isolate it in all its networks.
    pub(super) fn hold(&mut self) {
        self.labels = BTreeMap::from([(UNKNOWN.to_owned(), String::new())]);
        self.names.clear();
    }

    /// Whether it waits behind the gate.
    pub fn is_held(&self) -> bool {
        self.labels.contains_key(UNKNOWN) && self.docker_port.is_some()
    }

    /// The pod; `None` if the interface is not on the bridge, or is the router's own.
    pub fn pod_of(&self, attachment: &AttachmentRef) -> Option<OwnPod> {
        let container = &attachment.container_id;
        let interface = self.interface(attachment)?;
        let unnamed = || PodRef {
            namespace: "default".to_owned(),
            name: container.clone(),
            uid: None,
        };
        (!is_of_router(container)).then(|| OwnPod {
            pod: self.pod.clone().unwrap_or_else(unnamed),
            interface,
            labels: self.labels.clone(),
            names: self.names.clone(),
        })
    }
}

/// An entry in the file.
#[derive(Debug, Serialize, Deserialize)]
struct Line<A = AttachmentRef, E = Entry> {
    #[serde(flatten)]
    attachment: A,
    #[serde(flatten)]
    entry: E,
}

impl Attachments {
    /// Reads the file. If it is damaged, logs a warning and keeps the entries before the damage.
    pub fn load(state: &StateDir) -> Self {
        let text = StateFile::Attachments.read(state.path());
        let (lines, damage) = text.map(|text| parse(&text)).unwrap_or_default();
        if let Some(damage) = damage {
            tracing::warn!(
                dir = %state.path().display(), damage, kept = lines.len(), "attachments are damaged"
            );
        }
        Self {
            state: state.clone(),
            entries: lines
                .into_iter()
                .map(|line| (line.attachment, line.entry))
                .collect(),
        }
    }

    /// Adds the pods on the bridge that have no entry, or none with a MAC address.
    pub fn complete(&mut self, found: Vec<FoundPod>) {
        let mut is_changed = false;
        for FoundPod {
            attachment,
            mac,
            addresses,
            ..
        } in found
        {
            if self.mac(&attachment).is_some() {
                continue;
            }
            tracing::warn!(
                container = attachment.container_id, interface = attachment.ifname, %mac, ?addresses,
                "the record of a running pod is lost: rebuilding it"
            );
            let unknown = Entry::unknown(&attachment);
            let entry = self.entries.entry(attachment).or_insert(unknown);
            (entry.mac, entry.addresses) = (Some(mac), addresses);
            is_changed = true;
        }
        if is_changed {
            self.save();
        }
    }

    /// The directory with the file.
    pub(super) fn state(&self) -> StateDir {
        self.state.clone()
    }

    /// The attachments of pods whose name and labels are lost.
    pub fn unknown(&self) -> Vec<AttachmentRef> {
        let unknown = self.entries.iter().filter(|(_, entry)| entry.is_unknown());
        unknown.map(|(attachment, _)| attachment.clone()).collect()
    }

    /// Replaces the addresses that the kernel had for a pod by those that were allocated.
    pub fn correct(&mut self, attachment: &AttachmentRef, allocated: &[IpNet]) {
        if let Some(entry) = self.entries.get_mut(attachment) {
            entry.foreign = allocated.is_empty();
            if !allocated.is_empty() {
                entry.addresses = allocated.to_vec();
            }
            self.save();
        }
    }

    /// Stores which Kubernetes pod an attachment belongs to.
    pub fn identify(&mut self, attachment: &AttachmentRef, pod: PodRef) {
        if let Some(entry) = self.entries.get_mut(attachment) {
            entry.pod = Some(pod);
            entry.labels.clear();
            self.save();
        }
    }

    /// Replaces the published ports of an attachment. Returns its interface.
    pub(super) fn set_ports(
        &mut self,
        attachment: &AttachmentRef,
        ports: Vec<PublishedPorts>,
    ) -> Option<PodInterface> {
        self.entries.get_mut(attachment)?.ports = ports;
        self.save();
        self.get(attachment)?.interface(attachment)
    }

    /// Adds an attachment with its addresses.
    pub fn insert(&mut self, request: &AttachRequest, addresses: &[IpNet], node_mtu: u16) {
        let attachment = AttachmentRef {
            container_id: request.container_id.clone(),
            ifname: request.ifname.clone(),
        };
        let entry = Entry {
            network: request.network.clone(),
            pod: request.pod.clone(),
            labels: request.labels.clone(),
            mac: request.mac,
            addresses: addresses.to_vec(),
            other_addresses: Vec::new(),
            foreign: request.no_address || !request.addresses.is_empty(),
            names: valid_names(&request.names),
            ports: request.ports.clone(),
            docker_port: None,
            node_mtu: Some(node_mtu),
        };
        if self.entries.get(&attachment) != Some(&entry) {
            self.entries.insert(attachment, entry);
            self.save();
        }
    }

    /// The entries of Docker's containers.
    pub(super) fn of_docker(&self) -> BTreeMap<AttachmentRef, Entry> {
        let found = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.docker_port.is_some());
        found
            .map(|(of, entry)| (of.clone(), entry.clone()))
            .collect()
    }

    /// Replaces them.
    pub(super) fn replace_docker(&mut self, entries: BTreeMap<AttachmentRef, Entry>) {
        self.entries.retain(|_, entry| entry.docker_port.is_none());
        self.entries.extend(entries);
        self.save();
    }

    /// Removes attachments.
    pub fn remove<'a>(&mut self, gone: impl IntoIterator<Item = &'a AttachmentRef>) {
        let before = self.entries.len();
        for attachment in gone {
            self.entries.remove(attachment);
        }
        if self.entries.len() != before {
            self.save();
        }
    }

    /// The pods that policies may apply to: those with an interface on the bridge.
    pub fn pods(&self) -> impl Iterator<Item = (AttachmentRef, OwnPod)> {
        let all = self.entries.iter();
        all.filter_map(|(attachment, entry)| Some((attachment.clone(), entry.pod_of(attachment)?)))
    }

    /// The data of an attachment.
    pub fn get(&self, attachment: &AttachmentRef) -> Option<&Entry> {
        self.entries.get(attachment)
    }

    /// All attachments.
    pub fn iter(&self) -> impl Iterator<Item = (&AttachmentRef, &Entry)> {
        self.entries.iter()
    }

    /// Whether an attachment belongs to a network. False for unknown attachments.
    pub fn is_of(&self, attachment: &AttachmentRef, network: &str) -> bool {
        self.entries
            .get(attachment)
            .is_some_and(|entry| entry.network.as_deref() == Some(network))
    }

    /// The MAC address of the interface.
    pub fn mac(&self, attachment: &AttachmentRef) -> Option<Mac> {
        self.entries.get(attachment)?.mac
    }

    fn save(&self) {
        let entries = self.entries.iter();
        let lines: Vec<_> = entries
            .map(|(attachment, entry)| Line { attachment, entry })
            .collect();
        // Strings and numbers can always be written as JSON.
        let text = serde_json::to_vec(&lines).unwrap_or_default();
        self.state.store(StateFile::Attachments, text);
    }
}

/// The entries before the first damage, and the damage.
fn parse(text: &[u8]) -> (Vec<Line>, Option<String>) {
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    let mut lines = Vec::new();
    let Some(mut rest) = text.trim_ascii_start().strip_prefix(b"[") else {
        return (lines, Some("it is no list".to_owned()));
    };
    loop {
        rest = rest.trim_ascii_start();
        rest = rest.strip_prefix(b",").unwrap_or(rest);
        if rest.starts_with(b"]") {
            return (lines, None);
        }
        let mut entries = serde_json::Deserializer::from_slice(rest).into_iter::<Line>();
        match entries.next() {
            Some(Ok(line)) => lines.push(line),
            Some(Err(error)) => return (lines, Some(error.to_string())),
            None => return (lines, Some("its end is missing".to_owned())),
        }
        rest = rest.get(entries.byte_offset()..).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Reads the file once it is saved.
    fn load(state: &StateDir) -> Attachments {
        state.settle();
        Attachments::load(state)
    }

    fn of(container_id: &str) -> AttachmentRef {
        AttachmentRef {
            container_id: container_id.to_owned(),
            ifname: "eth0".to_owned(),
        }
    }

    fn request(container_id: &str, network: Option<&str>) -> AttachRequest {
        AttachRequest {
            container_id: container_id.to_owned(),
            ifname: "eth0".to_owned(),
            network: network.map(str::to_owned),
            ..AttachRequest::default()
        }
    }

    #[test]
    fn attachments_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::new(dir.path());
        let mut attachments = load(&state);
        let mac = of("a").mac();
        let with_mac = AttachRequest {
            mac: Some(mac),
            ..request("a", Some("weft"))
        };
        attachments.insert(&with_mac, &[], 1450);
        attachments.insert(&request("b", Some("other")), &[], 1450);
        attachments.insert(&request("c", None), &[], 1450);
        attachments.remove([&of("b"), &of("unknown")]);
        let attachments = load(&state);
        assert!(attachments.is_of(&of("a"), "weft"));
        assert_eq!(attachments.mac(&of("a")), Some(mac));
        assert!(!attachments.is_of(&of("a"), "other"));
        assert!(!attachments.is_of(&of("b"), "other"));
        assert!(!attachments.is_of(&of("c"), "weft"));
    }

    /// The packet rules need them after a restart.
    #[test]
    fn i7_addresses_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::new(dir.path());
        let net: IpNet = "10.9.0.2/24".parse().unwrap();
        let request = AttachRequest {
            mac: Some(Mac([2, 0, 0, 0, 0, 9])),
            addresses: vec![net],
            ..request("a", Some("weft"))
        };
        load(&state).insert(&request, &[net], 1450);
        let attachments = load(&state);
        let entry = attachments.get(&of("a")).unwrap();
        assert_eq!(entry.mac, Some(Mac([2, 0, 0, 0, 0, 9])));
        assert_eq!(
            (entry.addresses.as_slice(), entry.foreign),
            (&[net][..], true)
        );
        assert_eq!(attachments.iter().count(), 1);
    }

    fn found(number: u8) -> FoundPod {
        FoundPod {
            attachment: of(&format!("pod{number}")),
            mac: Mac([2, 0, 0, 0, 0, number]),
            addresses: vec![IpNet::new([10, 32, 0, number].into(), 12).unwrap()],
            mtu: 1450,
        }
    }

    proptest::proptest! {
        /// No pod may lose its packet rules, or the policies for its labels without being isolated.
        #[test]
        #[ignore = "slow: .ci/run"]
        fn damage_loses_no_pod(
            pods in 1..9_u8, kept in 0..512_usize, damage in 0..5, at in 0..4000_usize, len in 1..600_usize,
        ) {
            let dir = tempfile::tempdir().unwrap();
            let state = StateDir::new(dir.path());
            let file = StateFile::Attachments.path(dir.path());
            let mut attachments = load(&state);
            let pods: Vec<_> = (0..pods).map(found).collect();
            // Those that started while the disk was full are missing.
            for (number, pod) in pods.iter().enumerate().filter(|(number, _)| kept >> number & 1 == 1) {
                let request = AttachRequest {
                    mac: Some(pod.mac),
                    labels: [("app".to_owned(), number.to_string())].into(),
                    ..request(&pod.attachment.container_id, Some("weft"))
                };
                attachments.insert(&request, &pod.addresses, 1450);
            }
            state.settle();
            let mut text = fs::read(&file).unwrap_or_default();
            let start = at.min(text.len());
            let end = (start + len).min(text.len());
            match damage {
                0 => text.truncate(start),
                1 => text[start..end].fill(0),
                2 => text[start..end].fill(0xfe),
                3 => drop(text.splice(..0, *b"\xef\xbb\xbf")),
                _ => fs::remove_file(&file).unwrap_or_default(),
            }
            if damage != 4 {
                fs::write(&file, text).unwrap();
            }
            let mut attachments = load(&state);
            attachments.complete(pods.clone());
            // What was rebuilt is in the file again.
            for attachments in [attachments, load(&state)] {
                let unknown = attachments.unknown();
                for (number, pod) in pods.iter().enumerate() {
                    let entry = attachments.get(&pod.attachment).unwrap();
                    assert_eq!((entry.mac, &entry.addresses), (Some(pod.mac), &pod.addresses));
                    let is_whole = entry.labels.get("app") == Some(&number.to_string());
                    assert_ne!(is_whole, unknown.contains(&pod.attachment));
                }
            }
        }
    }

    #[test]
    fn damaged_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::new(dir.path());
        fs::write(StateFile::Attachments.path(dir.path()), "[{").unwrap();
        let mut attachments = load(&state);
        attachments.insert(&request("a", Some("weft")), &[], 1450);
        assert!(load(&state).is_of(&of("a"), "weft"));
    }
}
