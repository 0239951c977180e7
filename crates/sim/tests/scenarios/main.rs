//! Whole nodes in virtual time, with one file per subject.

mod announcements;
mod data;
mod first_start;
mod gossip;
mod kernel_paths;
mod members;
mod mesh;
mod plan;
mod record;
mod restart;
mod timers;
