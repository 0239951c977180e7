//! The parts of the router that do I/O: threads, sockets, files and clocks around the pure crates.

pub mod capture;
pub mod dns;
pub mod docker;
pub mod driver;
pub mod endpoint_tap;
pub mod installed_tables;
pub mod ipam_store;
pub mod kube;
pub mod names_keeper;
pub mod route_counters;
pub mod rules_keeper;
#[cfg(test)]
mod small_disk;
pub mod table_watch;
