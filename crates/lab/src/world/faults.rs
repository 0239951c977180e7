//! Fault injection: stops and restarts routers, and partitions the underlay.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;

use anyhow::Context as _;
use hostnet::nft::{
    Base, Chain, ChainKind, Element, Expr, Family, Field, Hook, HookPoint, Meta, Nft, Operator,
    Register, Rule, Set, Step, Table, Verdict,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::World;

/// Name of the table that partitions a node.
const PARTED: &str = "parted";
/// Before connection tracking (`NF_IP_PRI_RAW`), so that no other rule sees the packets.
const RAW: i32 = -300;
/// `NFPROTO_IPV4`.
const IPV4: u8 = 2;

impl World {
    /// Stops a node's router with a signal and waits until it ends. `node` is an index into
    /// [`World::nodes`].
    ///
    /// # Errors
    /// The router is not running, or does not end.
    pub fn end_router(&mut self, node: usize, signal: Signal) -> anyhow::Result<()> {
        let name = self.nodes[node].layout.name.clone();
        let mut router = self.nodes[node]
            .router
            .take()
            .context("the router is not running")?;
        let pid = i32::try_from(router.id()).context("PID out of range")?;
        kill(Pid::from_raw(pid), signal)?;
        router.wait()?;
        self.state.routers.retain(|(of, _)| *of != name);
        self.save()
    }

    /// Sends a signal that does not end a node's router, such as SIGSTOP or SIGCONT. `node` is an
    /// index into [`World::nodes`].
    ///
    /// # Errors
    /// The router is not running.
    pub fn signal_router(&self, node: usize, signal: Signal) -> anyhow::Result<()> {
        let router = self.nodes[node].router.as_ref();
        let router = router.context("the router is not running")?;
        let pid = i32::try_from(router.id()).context("PID out of range")?;
        Ok(kill(Pid::from_raw(pid), signal)?)
    }

    /// Restarts a router that [`World::end_router`] has stopped, with the same arguments and these
    /// additional ones.
    ///
    /// # Errors
    /// This process did not build the world, or the router cannot be executed.
    pub fn start_router_again(&mut self, node: usize, further: &[&str]) -> anyhow::Result<()> {
        let mut options = self
            .options
            .clone()
            .context("this process did not build the world")?;
        options
            .router_args
            .extend(further.iter().map(OsString::from));
        self.start_router(node, &options)
    }

    /// Restarts a router that [`World::end_router`] has stopped, from this executable. `args` replace
    /// [`WorldOptions::router_args`](super::WorldOptions::router_args).
    ///
    /// # Errors
    /// This process did not build the world, or the router cannot be executed.
    pub fn start_router_as(
        &mut self,
        node: usize,
        weft: &Path,
        args: Vec<OsString>,
    ) -> anyhow::Result<()> {
        let mut options = self
            .options
            .clone()
            .context("this process did not build the world")?;
        (options.weft, options.router_args) = (weft.to_owned(), args);
        self.start_router(node, &options)
    }

    /// Partitions the underlay: these nodes reach each other, but no others. On each node, nftables
    /// silently drops packets from the other side. Replaces an earlier partition.
    ///
    /// # Errors
    /// The kernel refuses. Rules that are already installed stay until [`World::heal`].
    pub fn part(&self, apart: &BTreeSet<usize>) -> anyhow::Result<()> {
        for (number, node) in self.nodes.iter().enumerate() {
            let others = self.nodes.iter().enumerate();
            let beyond = others
                .filter(|(other, _)| apart.contains(other) != apart.contains(&number))
                .map(|(_, other)| other.layout.address.octets().to_vec());
            let steps = [Step::Replace(parted(beyond.collect()))];
            Nft::open_in(&node.netns)?.apply(&steps)?;
        }
        Ok(())
    }

    /// Ends the partition, if there is one.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn heal(&self) -> anyhow::Result<()> {
        for node in &self.nodes {
            let steps = [Step::Delete(Family::Inet, PARTED.to_owned())];
            Nft::open_in(&node.netns)?.apply(&steps)?;
        }
        Ok(())
    }
}

/// A table that drops packets from these IPv4 addresses.
fn parted(addresses: BTreeSet<Vec<u8>>) -> Table {
    let set = "beyond".to_owned();
    Table {
        family: Family::Inet,
        name: PARTED.to_owned(),
        counters: Vec::new(),
        sets: vec![Set {
            name: set.clone(),
            key: vec![Field::Ipv4],
            value: Vec::new(),
            ranges: false,
            counts: false,
            timeout: None,
            elements: addresses.into_iter().map(Element::from).collect(),
        }],
        chains: vec![Chain {
            name: "prerouting".to_owned(),
            hook: Some(Hook {
                kind: ChainKind::Filter,
                at: HookPoint::PreRouting,
                priority: RAW,
            }),
            rules: vec![Rule(vec![
                Expr::Meta(Meta::NfProto),
                Expr::Compare(Operator::Is, vec![IPV4]),
                // The source (RFC 791 §3.1).
                Expr::Payload {
                    base: Base::Network,
                    offset: 12,
                    len: 4,
                    to: Register::FIRST,
                },
                Expr::Lookup {
                    set,
                    key: Register::FIRST,
                    absent: false,
                },
                Expr::Verdict(Verdict::Drop),
            ])],
        }],
    }
}
