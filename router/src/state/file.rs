//! The small files of the state directory. They are read when the router starts.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::de::DeserializeOwned;

/// A small file of the state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateFile {
    /// The node's key pair.
    Identity,
    /// The machine that the directory belongs to.
    Machine,
    /// The boot ID of the last run.
    Boot,
    /// The number of the last start.
    Starts,
    /// The settings of the last start in Kubernetes.
    Settings,
    /// Those of the last start on a host.
    HostSettings,
    /// The keys derived from the passwords.
    Keys,
    /// Tells whether the password file is still the one from which these keys were derived.
    KeysOrigin,
    /// The passwords from the cluster's Secret.
    Secret,
    /// Empty. The network has the password of the host's default network.
    Inherited,
    /// The pods' records.
    Attachments,
    /// The last known policies and pods.
    Policies,
    /// Their changes since then.
    Journal,
    /// What the nodes whose routers are away know of this one's pods.
    Absences,
    /// The DNS answers that policies depend on.
    Lookups,
    /// The operator's changes of the targets.
    Targets,
    /// The node that has answered at each target.
    TargetPeers,
    /// The addresses of other nodes.
    Peers,
    /// The entries of other nodes.
    Nodes,
    /// The admin, the member list and its invitation.
    Members,
    /// The policies that the admin has signed.
    Published,
    /// See [`Defaults`](super::Defaults).
    Defaults,
    /// The addresses at which links have reached other nodes.
    Links,
    /// The interfaces and the MTU of the routes to them.
    Underlay,
    /// The router's changes in Docker.
    Docker,
    /// The services that Compose projects have had.
    Services,
    /// The failed trial of the network card's tunnel offload.
    Offload,
    /// What the machine has lost to weft.
    Displaced,
    /// The chosen egress gateways, and the nodes that pods reach over the overlay.
    Egress,
}

impl StateFile {
    /// The files that follow from the password.
    pub const OF_PASSWORD: [Self; 3] = [Self::Keys, Self::KeysOrigin, Self::Secret];

    /// All files.
    pub const ALL: [Self; 29] = [
        Self::Identity,
        Self::Machine,
        Self::Boot,
        Self::Starts,
        Self::Settings,
        Self::HostSettings,
        Self::Keys,
        Self::KeysOrigin,
        Self::Secret,
        Self::Inherited,
        Self::Attachments,
        Self::Policies,
        Self::Journal,
        Self::Absences,
        Self::Lookups,
        Self::Targets,
        Self::TargetPeers,
        Self::Peers,
        Self::Nodes,
        Self::Members,
        Self::Published,
        Self::Defaults,
        Self::Links,
        Self::Underlay,
        Self::Docker,
        Self::Services,
        Self::Offload,
        Self::Displaced,
        Self::Egress,
    ];

    /// The file's name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Identity => "identity.key",
            Self::Machine => "machine",
            Self::Boot => "boot",
            Self::Starts => "starts",
            Self::Settings => "settings.toml",
            Self::HostSettings => "host-settings.toml",
            Self::Keys => "password.keys",
            Self::KeysOrigin => "password-origin",
            Self::Secret => "password.secret",
            Self::Inherited => "inherited-password",
            Self::Attachments => "attachments.json",
            Self::Policies => "policies.json",
            Self::Journal => "policies.journal",
            Self::Absences => "absences.json",
            Self::Lookups => "lookups.json",
            Self::Targets => "targets.json",
            Self::TargetPeers => "target-peers.json",
            Self::Peers => "peers.json",
            Self::Nodes => "nodes",
            Self::Members => "members",
            Self::Published => "admin-policies",
            Self::Defaults => "defaults.json",
            Self::Links => "links.json",
            Self::Underlay => "underlay.json",
            Self::Docker => "docker.json",
            Self::Services => "services.json",
            Self::Offload => "offload.json",
            Self::Displaced => "displaced.json",
            Self::Egress => "egress.json",
        }
    }

    /// The file's path in a state directory.
    pub fn path(self, dir: &Path) -> PathBuf {
        dir.join(self.name())
    }

    /// Where the next content is written before it replaces the file. No two files share a draft.
    pub fn draft(self, dir: &Path) -> PathBuf {
        let extension = match self {
            Self::Secret => "secret.new",
            Self::Journal => "journal.new",
            _ => "new",
        };
        self.path(dir).with_extension(extension)
    }

    /// Reads the file. Logs a warning if it exists but cannot be read.
    pub fn read(self, dir: &Path) -> Option<Vec<u8>> {
        let read = fs::read(self.path(dir));
        read.inspect_err(|error| self.warn(dir, error)).ok()
    }

    /// Reads a JSON file. If it is missing or damaged, returns the default.
    pub fn load<T: DeserializeOwned + Default>(self, dir: &Path) -> T {
        let read = fs::read(self.path(dir)).and_then(|text| Ok(serde_json::from_slice(&text)?));
        read.inspect_err(|error| self.warn(dir, error))
            .unwrap_or_default()
    }

    fn warn(self, dir: &Path, error: &io::Error) {
        if error.kind() != io::ErrorKind::NotFound {
            let file = self.path(dir);
            tracing::warn!(file = %file.display(), %error, "cannot read a state file: continuing without it");
        }
    }
}
