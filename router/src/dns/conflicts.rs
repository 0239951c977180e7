//! Finds the names for which Docker may give the wrong container. It answers for the containers of
//! its own host, so those queries never reach weft.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use policy::Pod;
use wire::Trouble;

use super::directory::{Directory, project};
use crate::reconcile::Finding;

/// The label of a container that runs on several hosts on purpose.
const REPLICATED: &str = "weft/replicated";
/// Most findings of each kind.
pub(super) const SHOWN: usize = 8;

/// The projects and names of the last findings. A conflict lasts when the project's own container
/// stops, because it does most harm then.
#[derive(Debug, Default)]
pub(super) struct Conflicts(BTreeSet<(String, String)>);

impl Conflicts {
    /// `of_docker` are the addresses of this host's Docker containers.
    pub(super) fn find(&mut self, names: &Directory, of_docker: &BTreeSet<IpAddr>) -> Vec<Finding> {
        let is_docker = |pod: &Pod| pod.addresses.iter().any(|one| of_docker.contains(one));
        let local = || names.own.iter().filter(|(_, pod)| is_docker(pod));
        let mut members = BTreeMap::<_, BTreeSet<_>>::new();
        for (project, pod) in local().filter_map(|(_, pod)| Some((project(pod)?, pod))) {
            members.entry(project).or_default().insert(&pod.name);
        }
        let before = std::mem::take(&mut self.0);
        let mut findings = Vec::new();
        for (name, foreign) in local() {
            let owners = names.find(name).filter_map(project);
            let earlier = before.iter().filter(|(_, earlier)| earlier == name);
            let owners: BTreeSet<_> = owners.chain(earlier.map(|(owner, _)| &**owner)).collect();
            for owner in owners {
                // A service does not look for itself.
                let has_name = |client| names.own.find(name).any(|pod| pod.name == client);
                let mut clients = members.get(owner).into_iter().flatten();
                let client = clients.find(|client| !has_name(client.as_str()));
                let Some(client) = client.filter(|_| project(foreign) != Some(owner)) else {
                    continue;
                };
                if self.0.insert((owner.to_owned(), name.to_owned())) && findings.len() < SHOWN {
                    findings.push(Finding {
                        kind: Trouble::NameAmbiguous,
                        subject: format!("{owner}/{name}"),
                        message: format!(
                            "if {client} looks up {name}, it may get {}, because Docker mixes the \
                            projects on one host: use {}, or give each project its own network",
                            foreign.name,
                            names.full_name(name, owner)
                        ),
                    });
                }
            }
        }
        findings.extend(twice(names).take(SHOWN));
        findings
    }
}

/// The Compose containers of this node that another node runs too.
fn twice(names: &Directory) -> impl Iterator<Item = Finding> {
    names.own.iter().filter_map(|(name, own)| {
        let is_single = project(own).is_some() && !own.labels.contains_key(REPLICATED);
        if !is_single || !own.name.eq_ignore_ascii_case(name) {
            return None;
        }
        let mut others = names.others.iter().flat_map(|node| node.find(name));
        let other = others.find(|other| {
            (&other.name, project(other)) == (&own.name, project(own))
                && !names.away.contains(&*other.node)
        })?;
        Some(Finding {
            kind: Trouble::ContainerTwice,
            subject: own.to_string(),
            message: format!(
                "the container {} runs on {} and on {}, and each host uses its own. Remove one, and \
                start services with `docker compose up --no-deps`. If both are wanted, give the \
                service the label {REPLICATED}",
                own.name, own.node, other.node
            ),
        })
    })
}
