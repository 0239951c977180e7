//! Stores who is a member, and lets the operator change it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use control::{ApiError, Member, MembersRequest, Network, first_few};
use hostnet::errors::ResultExt as _;
use mesh::{Invitation, KnownNode, MemberChange, MemberError, Members, Mesh};
use node::Node;
use wire::PeerName;

use super::NodeHandle;
use crate::settings::{self, Settings};
use crate::shared::random;
use crate::state::StateFile;

/// Reads the stored members. If the file is damaged, peers send their list again.
pub(crate) fn load(state_dir: &Path) -> Members {
    let Some(bytes) = StateFile::Members.read(state_dir) else {
        return Members::default();
    };
    Members::decode(&bytes).unwrap_or_else(|| {
        let file = StateFile::Members.path(state_dir);
        tracing::warn!(file = %file.display(), "damaged state file: continuing without it");
        Members::default()
    })
}

/// The file that says that a network has a member list. The list itself is in the state directory,
/// which is not backed up. So after a restore, this file keeps the password alone from admitting a host.
pub(crate) fn mark(network: &Network) -> PathBuf {
    settings::beside_file(network, "members")
}

/// The content of the [`mark`].
pub(crate) const MARK: &str = "\
# This network has a member list, so the password alone admits no host. Back up this file with the
# password. After a restore, run weft join with a member's token.
";

/// Writes the [`mark`] if this host's service has a list.
pub(crate) fn keep_mark(network: &Network) -> anyhow::Result<()> {
    let file = mark(network);
    let settings = settings::of_service(network).filter(|_| network.file().exists());
    if !file.exists() && settings.is_some_and(|all| load(&all.state_dir).list().is_some()) {
        fs::write(&file, MARK).with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(())
}

/// Writes a missing [`mark`], unless the service's sandbox forbids it.
pub(crate) fn try_to_mark(file: &Path) {
    if !file.exists() {
        fs::write(file, MARK).ignore("the service's next start or reload writes it");
    }
}

/// The members as this node knows them.
pub(crate) async fn report(node: &NodeHandle) -> Result<control::Members, ApiError> {
    node.ask_node(|node, now| describe(node.mesh(), now)).await
}

fn describe(mesh: &Mesh, now: Duration) -> control::Members {
    let (admin, known) = (mesh.members().admin(), mesh.known(now));
    let list = mesh.members().access().list;
    let own = mesh.entries().next();
    let mut entries = known.iter().map(|known| &known.entry).chain(own);
    let named = entries.find(|entry| Some(entry.id) == admin);
    let member = |KnownNode { entry, .. }: &KnownNode| {
        let same_admin = admin.is_some() && entry.admin() == admin;
        Member {
            name: entry.name.clone(),
            reachable: (mesh.peer(entry.id, now)).is_some_and(|peer| peer.hops.is_some()),
            same_admin,
            confirmed: same_admin && entry.access.list == list,
        }
    };
    let mut others: Vec<_> = known.iter().map(member).collect();
    others.sort_by(|a, b| a.name.cmp(&b.name));
    let mut absent = BTreeSet::from_iter(mesh.members().roll().into_values().flatten());
    for entry in known.iter().map(|known| &known.entry).chain(own) {
        absent.remove(&entry.name);
    }
    control::Members {
        has_list: list != 0,
        absent: Vec::from_iter(absent),
        admin: named
            .map(|entry| entry.name.to_string())
            .or(admin.map(|id| id.to_string())),
        is_admin: own.is_some_and(|own| Some(own.id) == admin),
        others,
    }
}

/// Carries out a request. Its result is on disk when this returns.
pub(crate) async fn change(
    node: &NodeHandle,
    settings: &Settings,
    request: MembersRequest,
) -> Result<control::Members, ApiError> {
    check_mode(node, settings).await?;
    let before = report(node).await?;
    let change = match request {
        MembersRequest::Remove { names } => {
            if before.is_admin {
                // Hosts may have joined while this one was off. The list must have them.
                node.await_members().await;
                check_names(node, names.clone()).await?;
            }
            let no_key = |error: std::io::Error| ApiError::internal(error.to_string(), "try again");
            MemberChange::Sign {
                without: names,
                private: random::bytes().map_err(no_key)?,
            }
        }
        MembersRequest::Admin { name } => MemberChange::Admin(name),
        MembersRequest::Join { invitation } => {
            let invalid = || ApiError::bad_request("invalid invitation", "use weft join");
            MemberChange::Join(Invitation::from_bytes(&invitation).ok_or_else(invalid)?)
        }
    };
    let changed = node.change_members(change).await?;
    changed.map_err(|error| explain(error, &before, &settings.network.flag()))?;
    report(node).await
}

/// Refuses networks in which a member list cannot hold.
async fn check_mode(node: &NodeHandle, settings: &Settings) -> Result<(), ApiError> {
    let has_password = node.ask_node(|node, _| node.sessions().is_some()).await?;
    let (message, remedy) = if settings.kubernetes {
        (
            "in Kubernetes, the Nodes are the members",
            // Only in Kubernetes.
            "run kubectl weft remove NODE",
        )
    } else if !has_password || settings.password_transition {
        (
            "this network admits hosts without a password",
            "encrypt it first (docs/hosts.md#encrypt). weft rmpeer only frees a host's addresses",
        )
    } else {
        return Ok(());
    };
    Err(ApiError::conflict(message, remedy))
}

/// Fails for a name that no host has had.
async fn check_names(node: &NodeHandle, names: Vec<PeerName>) -> Result<(), ApiError> {
    let find_unknown = |node: &Node, now| {
        let members = node.mesh().known(now).into_iter();
        let members = members.map(|known| known.entry.name.clone());
        let members = members.chain(node.mesh().members().roll().into_values().flatten());
        // After a removal, only the address pool has the name.
        let owners = node.addresses().map(|pool| pool.view().agent.peers);
        let owners = owners.into_iter().flatten().map(|owner| owner.name);
        let known: BTreeSet<_> = members.chain(owners).collect();
        names.into_iter().find(|name| !known.contains(name))
    };
    match node.ask_node(find_unknown).await? {
        Some(name) => Err(ApiError::not_found(
            format!("no member has the name {name}"),
            "check the name in weft status peers",
        )),
        None => Ok(()),
    }
}

/// `flag` selects the network in commands.
fn explain(error: MemberError, members: &control::Members, flag: &str) -> ApiError {
    let replace = format!("run weft admin{flag} NAME on each host to choose another one");
    let admin = members.admin.as_deref().unwrap_or_default();
    let (message, remedy) = match error {
        MemberError::NotAdmin if admin.is_empty() => (
            "this host knows no admin, the one host that may remove others".to_owned(),
            format!("choose an admin, and run weft admin{flag} NAME on each host"),
        ),
        MemberError::NotAdmin => (
            format!("only the admin {admin} can remove hosts and replace the token"),
            format!("run this command there. If that host is lost, {replace}"),
        ),
        MemberError::Myself(name) => (
            format!("{name} is this host, the admin"),
            format!("first hand over with weft admin{flag} NAME, then remove {name} there"),
        ),
        MemberError::Name { .. } => (error.to_string(), "check the name in weft status".into()),
        MemberError::Full => (
            "nothing was changed, because the member list has no room for more removals".to_owned(),
            "start a new network with weft init, and join each host again".to_owned(),
        ),
        MemberError::OtherAdmin(names) => (
            format!(
                "nothing was changed, because {admin} is not the admin of {}",
                first_few(&names, 8)
            ),
            format!("run weft admin{flag} {admin} there, and repeat this command"),
        ),
    };
    ApiError::conflict(message, remedy)
}
