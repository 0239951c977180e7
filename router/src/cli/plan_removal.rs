//! `weft plan-removal`: the decisions of `kubectl weft remove`.
//!
//! It only reads, and prints a patch for the [`Removals`]. The plugin applies that with the user's
//! permissions.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use control::{PeerKind, PeerStatus, Status};
use tokio::runtime::Builder;
use wire::PeerName;

use super::print_error;
use super::router::RouterArgs;
use crate::inventory::Nodes;
use crate::kube::Cluster;
use crate::kube::removals::Removals;
use crate::shared::random;

/// Flags of `weft plan-removal`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Names of the nodes
    #[arg(required = true, value_name = "NAME")]
    names: Vec<PeerName>,

    /// Also accept names that the cluster does not know
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    router: RouterArgs,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (last, nodes) = runtime.block_on(async {
        let cluster = Cluster::infer(&args.router.network).await?;
        tokio::try_join!(cluster.removals(), cluster.all_nodes())
    })?;
    let (last, status) = (last.unwrap_or_default(), args.router.client().status()?);
    for name in &args.names {
        let owner = status.ipam.peers.iter().find(|peer| peer.name == *name);
        let name = name.as_str();
        ensure!(
            args.force
                || owner.is_some()
                || nodes.contains_key(name)
                || last.removed.contains(name)
                || members(&status).any(|peer| peer.name == name),
            "no Node or peer is named {name}: check the name, or add --force if it is long gone"
        );
        if !nodes.contains_key(name) && owner.is_some_and(|owner| !owner.gone) {
            // Only in Kubernetes.
            print_error(format_args!(
                "{name} is no Node: free its addresses with kubectl weft rmpeer {name}"
            ));
        }
    }
    let mut next = plan(&last, &args.names, &nodes, &status)?;
    next.revision = format!("{:016x}", random::number()?);
    for name in next.hosts.keys() {
        print_error(format_args!(
            "{name} is no Node and stays a member: remove it too if it is not yours. It does not \
             learn of removals, so set --allow-identity there"
        ));
    }
    println!("{}", next.patch());
    Ok(())
}

/// The peers, also roaming hosts that are off.
fn members(status: &Status) -> impl Iterator<Item = &PeerStatus> {
    status.peers.iter().chain(&status.off)
}

/// Lists all members except the removed ones.
fn plan(
    last: &Removals,
    names: &[PeerName],
    nodes: &Nodes,
    status: &Status,
) -> anyhow::Result<Removals> {
    ensure!(
        status.overlay.password_required,
        "without a password, any machine can join under any name: see \
         docs/install.md#the-first-password-of-a-running-cluster"
    );
    let mut next = Removals {
        removed: names.iter().map(ToString::to_string).collect(),
        hosts: last.hosts.clone(),
        ..Removals::default()
    };
    for (name, node) in nodes {
        let id = last.published(node).or(last.nodes.get(name).copied());
        next.nodes.extend(id.map(|id| (name.clone(), id)));
    }

    let gone = status.ipam.peers.iter().filter(|peer| peer.gone);
    let gone = BTreeSet::from_iter(gone.map(|peer| peer.name.as_str()));
    let is_removed = |name: &str| last.removed.contains(name) || next.removed.contains(name);
    let mut named = BTreeMap::<_, Vec<_>>::new();
    for peer in members(status) {
        if let (PeerKind::Peer, Some(id), false) = (peer.kind, peer.id, is_removed(&peer.name)) {
            let same_name = named.entry(&peer.name).or_default();
            same_name.push(id);
        }
    }
    for (name, peers) in named {
        // One of two peers with the same name may be the removed node. A Node publishes its own.
        let [id] = peers[..] else {
            continue;
        };
        if nodes.contains_key(name) {
            next.nodes.insert(name.clone(), id);
        } else if !gone.contains(name.as_str()) {
            next.hosts.insert(name.clone(), id);
        }
    }
    next.nodes
        .insert(status.node.name.to_string(), status.node.id);
    for members in [&mut next.nodes, &mut next.hosts] {
        members.retain(|name, _| !is_removed(name));
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::ByteString;
    use k8s_openapi::api::core::v1::Secret;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;
    use wire::PeerId;

    use super::*;
    use crate::kube::api::facts;

    /// A cluster in which `node-1` plans.
    struct Model {
        secret: Secret,
        nodes: Nodes,
        status: Status,
        peer: PeerStatus,
    }

    impl Model {
        fn new() -> Self {
            let mut status = crate::status::sample::status();
            let peers = std::mem::take(&mut status.peers);
            let peer = peers.into_iter().find(|peer| peer.kind == PeerKind::Peer);
            status.overlay.password_required = true;
            Self {
                secret: Secret::default(),
                nodes: Nodes::new(),
                status,
                peer: peer.unwrap(),
            }
        }

        fn removals(&self) -> Removals {
            self.secret.clone().into()
        }

        /// Registers a Node whose router has answered the current revision.
        fn publish(&mut self, name: &str, id: PeerId) {
            let node = json!({"metadata": {"name": name}});
            let (name, mut node) = facts(&serde_json::from_value(node).unwrap()).unwrap();
            Arc::make_mut(&mut node).membership = Some(self.removals().confirmation(id));
            self.nodes.insert(name, node);
        }

        fn connect(&mut self, name: &str, id: PeerId) {
            let mut peer = self.peer.clone();
            (peer.name, peer.id) = (name.to_owned(), Some(id));
            self.status.peers.push(peer);
        }

        fn set(&mut self, key: &str, value: &str) {
            let data = self.secret.data.get_or_insert_default();
            data.insert(key.to_owned(), ByteString(value.into()));
        }

        fn remove(&mut self, name: &str) -> anyhow::Result<()> {
            let (last, names) = (self.removals(), [name.parse()?]);
            let mut next = plan(&last, &names, &self.nodes, &self.status)?;
            next.revision = format!("{}0", last.revision);
            for (key, value) in next.patch()["stringData"].as_object().unwrap() {
                self.set(key, value.as_str().unwrap());
            }
            Ok(())
        }

        fn admitted(&self) -> BTreeSet<PeerId> {
            self.removals().admitted(&self.nodes)
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(79), ..Default::default() })]

        /// Nodes and hosts join, are forgotten by the mesh, and are removed. Removed ones register
        /// again with new keys.
        #[test]
        fn exactly_the_members_are_admitted(steps in vec((0..4, 0..6_u8), 0..40)) {
            let mut model = Model::new();
            model.remove("first").unwrap();
            let mut members = BTreeMap::from([("node-1".to_owned(), model.status.node.id)]);
            let mut removed = BTreeSet::new();
            for (key, (step, number)) in (10..).zip(steps) {
                let (name, id, is_node) = (format!("m{number}"), PeerId([key; 8]), number < 4);
                match step {
                    0 | 1 if !members.contains_key(&name) => {
                        match is_node {
                            true => model.publish(&name, id),
                            false => model.set(&format!("host.{name}"), &id.to_string()),
                        }
                        model.connect(&name, id);
                        if !removed.contains(&name) {
                            members.insert(name, id);
                        }
                    }
                    2 => model.status.peers.retain(|peer| peer.name != name),
                    3 => {
                        model.remove(&name).unwrap();
                        members.remove(&name);
                        removed.insert(name);
                    }
                    _ => {}
                }
                prop_assert_eq!(model.admitted(), BTreeSet::from_iter(members.values().copied()));
                prop_assert_eq!(model.removals().error, None);
            }
        }

        #[test]
        fn invalid_entry_changes_no_other(
            key in "nodes|host\\.[a-z]{0,3}",
            value in "[a-z \n\u{e4}]{0,20}[g-z]",
        ) {
            let mut model = Model::new();
            model.set("host.server", "0202020202020202\n");
            model.set(&key, &value);
            prop_assert!(model.removals().error.unwrap().contains(&key));
            prop_assert_eq!(model.admitted(), [PeerId([2; 8])].into());
        }
    }

    #[test]
    fn key_from_before_the_removal_counts_only_for_the_one_peer_with_its_name() {
        let mut model = Model::new();
        let [a, b, other] = [2, 3, 4].map(|key| PeerId([key; 8]));
        for (name, id) in [("a", a), ("b", b)] {
            model.publish(name, other);
            model.connect(name, id);
        }
        model.publish("off", other);
        model.connect("b", other);
        model.set("revision", "1");
        model.remove("stolen").unwrap();
        assert_eq!(model.admitted(), [model.status.node.id, a].into());
        model.publish("b", b);
        model.nodes.remove("a");
        assert_eq!(model.admitted(), [model.status.node.id, a, b].into());
    }

    #[test]
    fn removal_needs_a_password() {
        let mut model = Model::new();
        model.status.overlay.password_required = false;
        let error = model.remove("a").unwrap_err().to_string();
        assert!(error.contains("without a password"), "{error}");
    }
}
