//! Who is a member of a network of hosts, and who may change that.

use std::fmt;

use serde::{Deserialize, Serialize};
use wire::PeerName;

/// A change of the members.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum MembersRequest {
    /// Bars these nodes, and ends all tokens. Only the admin can.
    Remove {
        /// Their names. With none, only the tokens end.
        names: Vec<PeerName>,
    },
    /// Makes a member the admin: for all members if this node is the admin, otherwise for itself.
    Admin {
        /// Its name.
        name: PeerName,
    },
    /// Joins a network that has a member list.
    Join {
        /// The secret from the token.
        invitation: Vec<u8>,
    },
}

impl fmt::Debug for MembersRequest {
    /// Omits the invitation.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MembersRequest").finish_non_exhaustive()
    }
}

/// The members as one node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The name of the node that may remove others, or its ID if that node is unknown.
    pub admin: Option<String>,
    /// Whether that is this node.
    pub is_admin: bool,
    /// The other members, ordered by name.
    pub others: Vec<Member>,
    /// Further members, which have left or were off for long. They may return.
    #[serde(default)]
    pub absent: Vec<PeerName>,
    /// Whether there is a member list. Otherwise the password alone admits a host.
    #[serde(default)]
    pub has_list: bool,
}

impl Members {
    /// Whether another member has this name.
    pub fn has(&self, name: &PeerName) -> bool {
        self.absent.contains(name) || self.others.iter().any(|member| member.name == *name)
    }
}

/// Another member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its name.
    pub name: PeerName,
    /// Whether control messages reach it.
    pub reachable: bool,
    /// Whether it has the same admin.
    pub same_admin: bool,
    /// Whether it enforces the same member list.
    pub confirmed: bool,
}
