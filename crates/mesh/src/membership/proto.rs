//! Protocol Buffers (proto3) messages. Unknown fields are ignored and missing ones are zero, so
//! nodes can be upgraded one by one.
//!
//! Field numbers are never reused. The corresponding public types are in `hello`, `entry` and
//! `message`.

use std::collections::BTreeMap;

use crate::stream::Address;

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Hello {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) id: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) public_key: Vec<u8>,
    #[prost(fixed64, tag = "4")]
    pub(crate) run: u64,
    #[prost(uint32, tag = "5")]
    pub(crate) control_port: u32,
    #[prost(uint32, tag = "6")]
    pub(crate) vxlan_port: u32,
    #[prost(uint32, tag = "7")]
    pub(crate) vni: u32,
    #[prost(uint32, tag = "8")]
    pub(crate) mtu: u32,
    #[prost(string, tag = "9")]
    pub(crate) version: String,
    #[prost(uint32, tag = "10")]
    pub(crate) sleeve_port: u32,
    #[prost(message, optional, tag = "11")]
    pub(crate) seen: Option<Address>,
    #[prost(bool, tag = "12")]
    pub(crate) is_target: bool,
}

/// The part of an entry after identity, version and run ID.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Entry {
    #[prost(bool, tag = "1")]
    pub(crate) left: bool,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) public_key: Vec<u8>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) addresses: Vec<Address>,
    #[prost(uint32, tag = "5")]
    pub(crate) vxlan_port: u32,
    #[prost(uint32, tag = "6")]
    pub(crate) sleeve_port: u32,
    #[prost(message, optional, tag = "7")]
    pub(crate) sleeve_seen: Option<Address>,
    #[prost(uint32, tag = "8")]
    pub(crate) mtu: u32,
    #[prost(string, tag = "9")]
    pub(crate) software: String,
    /// Identities of eight bytes each.
    #[prost(bytes = "vec", tag = "10")]
    pub(crate) neighbours: Vec<u8>,
    /// Whether `reach` lists the reached peers. Otherwise it lists the others.
    #[prost(bool, tag = "11")]
    pub(crate) reach_only: bool,
    #[prost(bytes = "vec", tag = "12")]
    pub(crate) reach: Vec<u8>,
    /// Whether `groups` is complete. Otherwise the node receives all multicast.
    #[prost(bool, tag = "13")]
    pub(crate) groups_known: bool,
    /// MAC addresses of six bytes each.
    #[prost(bytes = "vec", tag = "14")]
    pub(crate) groups: Vec<u8>,
    /// The last field in an encoded entry, written by [`super::signature`].
    #[prost(bytes = "vec", tag = "15")]
    pub(crate) signature: Vec<u8>,
    #[prost(bytes = "vec", optional, tag = "16")]
    pub(crate) blocks: Option<Vec<u8>>,
    #[prost(message, repeated, tag = "17")]
    pub(crate) interfaces: Vec<Address>,
    #[prost(uint32, tag = "18")]
    pub(crate) kernel_port: u32,
    #[prost(bool, tag = "19")]
    pub(crate) permanent: bool,
    #[prost(bool, tag = "40")]
    pub(crate) roaming: bool,
    #[prost(message, optional, tag = "41")]
    pub(crate) access: Option<Access>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Access {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) admin: Vec<u8>,
    #[prost(fixed64, tag = "2")]
    pub(crate) list: u64,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) admission: Vec<u8>,
}

/// The signature follows as field 15.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct MemberList {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) admin_key: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(crate) serial: u64,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) invitation_key: Vec<u8>,
    /// Identities of eight bytes each.
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) members: Vec<u8>,
    /// Their names, in the same order.
    #[prost(string, repeated, tag = "5")]
    pub(crate) names: Vec<String>,
    #[prost(message, repeated, tag = "6")]
    pub(crate) removals: Vec<Removal>,
    #[prost(bool, tag = "7")]
    pub(crate) has_removals: bool,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Removal {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) id: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(fixed64, tag = "3")]
    pub(crate) list: u64,
}

/// The signature follows as field 15.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Statement {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) signer_key: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(crate) serial: u64,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) content: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Newcomer {
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(uint64, tag = "3")]
    pub(crate) since: u64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Newcomers {
    #[prost(fixed64, tag = "1")]
    pub(crate) list: u64,
    #[prost(bool, tag = "2")]
    pub(crate) is_forked: bool,
    #[prost(message, repeated, tag = "3")]
    pub(crate) hosts: Vec<Newcomer>,
    #[prost(btree_map = "fixed64, uint64", tag = "4")]
    pub(crate) ends: BTreeMap<u64, u64>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Credentials {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) list: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub(crate) admissions: Vec<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "3")]
    pub(crate) invitation: Option<Vec<u8>>,
    #[prost(btree_map = "fixed64, uint64", tag = "4")]
    pub(crate) ages: BTreeMap<u64, u64>,
    #[prost(bytes = "vec", repeated, tag = "5")]
    pub(crate) handovers: Vec<Vec<u8>>,
    /// Zeros if the sender has no policies.
    #[prost(bytes = "vec", tag = "6")]
    pub(crate) policies_signer: Vec<u8>,
    #[prost(uint64, tag = "7")]
    pub(crate) policies_serial: u64,
}

/// The form on disk.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Members {
    #[prost(bytes = "vec", optional, tag = "1")]
    pub(crate) list: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "2")]
    pub(crate) invitation: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "3")]
    pub(crate) offer: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "4")]
    pub(crate) allowed: Option<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = "5")]
    pub(crate) handovers: Vec<Vec<u8>>,
    #[prost(message, repeated, tag = "6")]
    pub(crate) missed: Vec<Removal>,
    #[prost(message, optional, tag = "7")]
    pub(crate) newcomers: Option<Newcomers>,
    /// Always present and last, so that a truncated file is noticed.
    #[prost(message, optional, tag = "14")]
    pub(crate) access: Option<Access>,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Ping {
    #[prost(fixed64, tag = "1")]
    pub(crate) nonce: u64,
}
