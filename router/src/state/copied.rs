//! Detects state directories that were copied from another machine, for example with a disk image.
//!
//! The directory contains an ID of its machine and the node's name. On another machine, the key
//! pair is moved aside, so that no two nodes have the same identity. If the name differs too,
//! everything is moved aside, because the addresses belong to the other node. The node then starts
//! as if it had lost its state: existing pods and the bridge keep their addresses.

use std::fs;
use std::io;

use wire::PeerName;

use crate::state::identity::ASIDE;
use crate::state::lock::Lock;
use crate::state::{StateDir, StateFile};

/// Sources of a machine ID; the first that exists is used. Hypervisors give each machine its own
/// UUID, and boards such as the Raspberry Pi have a serial number. The last one is copied with a
/// disk or memory card.
const SOURCES: [(&str, &str); 3] = [
    ("uuid", "/sys/class/dmi/id/product_uuid"),
    ("serial", "/sys/firmware/devicetree/base/serial-number"),
    ("machine-id", "/etc/machine-id"),
];

/// An ID of this machine, if there is one.
pub fn machine() -> Option<String> {
    SOURCES.iter().find_map(|(kind, path)| {
        let id = fs::read_to_string(path).ok()?;
        // Strings of the device tree end with a zero.
        let id = id.trim_end_matches('\0').trim();
        (!id.is_empty()).then(|| format!("{kind} {id}"))
    })
}

/// Checks that the state directory belongs to this machine, and moves files of another machine
/// aside.
///
/// # Errors
/// The directory cannot be read or written.
pub fn settle(state: &StateDir, name: &PeerName, machine: Option<String>) -> io::Result<()> {
    let Some(machine) = machine else {
        return Ok(());
    };
    let state_dir = state.path();
    let before = StateFile::Machine.read(state_dir).unwrap_or_default();
    // A damaged file is ignored.
    let before = String::from_utf8(before).unwrap_or_default();
    let now = format!("{machine}\n{name}\n");
    if let [was, node] = before.lines().collect::<Vec<_>>()[..]
        && was != machine
        && was.split(' ').next() == machine.split(' ').next()
    {
        let same = node == name.as_str();
        let aside = state_dir.join(ASIDE);
        fs::create_dir_all(&aside)?;
        for entry in fs::read_dir(state_dir)? {
            let file = entry?.file_name();
            let stays = [StateFile::Machine.name(), ASIDE, Lock::STATE];
            let stays = stays.iter().any(|name| file == *name);
            if !stays && (!same || file == StateFile::Identity.name()) {
                fs::rename(state_dir.join(&file), aside.join(&file))?;
            }
        }
        tracing::warn!(
            from = node, aside = %aside.display(),
            "state directory was copied from another machine: starting with a new identity"
        );
    }
    state.store(StateFile::Machine, now.into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::identity::Identity;

    #[test]
    fn copy_gets_a_new_identity_and_no_addresses_of_another_node() {
        let dir = tempfile::tempdir().unwrap();
        let start = |machine: &str, name: &str| {
            let name = name.parse().unwrap();
            let state = StateDir::new(dir.path());
            settle(&state, &name, Some(machine.to_owned())).unwrap();
            let identity = Identity::load_or_create(&state).unwrap();
            state.settle();
            identity.id
        };
        let addresses = dir.path().join("ipam.redb");
        let first = start("uuid 1", "node1");
        fs::write(&addresses, "").unwrap();
        assert_eq!(start("uuid 1", "node1"), first);
        assert_eq!(start("uuid 1", "renamed"), first);
        assert_eq!(
            start("machine-id 1", "renamed"),
            first,
            "IDs from different sources are not compared"
        );
        assert_eq!(start("uuid 1", "node1"), first);

        let moved = start("uuid 2", "node1");
        assert!(
            moved > first,
            "of two nodes with one name, the original gives out addresses"
        );
        assert!(addresses.exists());
        let copy = start("uuid 3", "node2");
        assert!(copy != moved && copy != first);
        assert!(!addresses.exists() && dir.path().join(ASIDE).join("ipam.redb").exists());
    }
}
