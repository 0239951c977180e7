//! Whole routers in network namespaces, with the kernel's VXLAN device, tcpdump, containerd and
//! other CNI plugins. Needs root and /dev/net/tun.

#![expect(clippy::unwrap_used, reason = "any unexpected result fails the test")]

// Tests start in alphabetical order. Without this name, this long one would run last and alone.
mod address_plan;
#[path = "../../src/io/kube/tests/apiserver.rs"]
mod apiserver;
mod beat;
mod capture;
mod chained;
mod churn;
mod cluster;
mod cni;
mod containerd;
mod damage;
mod disk;
mod dual;
mod edges;
mod encrypted;
mod families;
mod firewalls;
mod first_password;
mod first_range;
mod flat;
mod flood;
mod flow;
mod flows;
mod forwarding;
mod frames;
mod hostile;
mod impostor;
mod in_cluster;
mod ipam;
mod kernel_path;
mod lost_records;
mod membership;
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
mod replaced;
mod resolving;
mod restart;
mod router_ports;
mod runtime;
mod six;
mod spoofing;
mod stopped;
mod stream;
mod survey;
mod trusted;
mod underlay;
mod verbs;
mod vtep;
mod weft_test;
mod wrong_password;
