//! Whole routers in network namespaces, with the kernel's VXLAN device, tcpdump, containerd and
//! other CNI plugins.

#![expect(clippy::unwrap_used, reason = "any unexpected result fails the test")]

mod address_plan;
#[path = "../../src/kubernetes/tests/apiserver.rs"]
mod apiserver;
mod away;
mod capture;
mod chained;
mod churn;
mod cluster;
mod cluster_range;
mod cni;
mod confined;
mod containerd;
mod damage;
#[path = "../common/datagrams.rs"]
mod datagrams;
mod diagnosis;
mod direct;
mod disk;
#[path = "../common/dns.rs"]
mod dns;
mod dns_policy;
mod dual;
mod edges;
mod egress;
mod encrypted;
mod families;
mod firewalls;
mod first_password;
mod first_range;
mod fixed;
mod flat;
mod flood;
mod flow;
mod flows;
#[path = "../common/forbidden.rs"]
mod forbidden;
mod foreign_nat;
mod forwarding;
mod frames;
mod handover;
mod healing;
mod hostile;
mod impostor;
mod in_cluster;
mod ipam;
mod join;
mod kernel_features;
mod kernel_path;
mod lanes;
mod loss;
mod lost_records;
mod membership;
mod migration;
mod multicast;
mod names;
mod network_policy;
mod networks;
mod order;
mod outside;
mod peers;
mod range_theft;
mod readiness;
mod relay;
mod removed_node;
mod replaced;
mod report;
mod resolving;
mod rest;
mod restart;
mod roaming;
mod routed;
mod router_ports;
mod runtime;
mod saved_rules;
mod second_network;
mod shortcut;
mod six;
mod spoofing;
mod starvation;
mod stopped;
mod stream;
#[path = "../common/successor.rs"]
mod successor;
mod survey;
mod trace;
mod trial;
mod trusted;
mod underlay;
mod verbs;
mod vtep;
mod weft_test;
mod wrong_password;
#[path = "../common/zone.rs"]
mod zone;
