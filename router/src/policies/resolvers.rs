//! Finds the resolvers whose answers count for policies by DNS name, unless the settings list them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use wire::{Trouble, kernel_probe};

use super::enforcement::Enforcement;
use crate::host::local::{is_link_local, local_networks};
use crate::kube::Services;
use crate::reconcile::{Finding, Findings, RARELY, Reconciler, Tasks, changed};
use crate::settings::Settings;
use crate::state::named_file;

/// Containers get the servers of the second if the first names systemd-resolved's stub.
const FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
const INTERVAL: Duration = Duration::from_secs(5);
/// A Service keeps its address, so one that is known is read less often.
const SERVICE_INTERVAL: Duration = Duration::from_secs(300);

/// The resolvers until the task has run. `saved` are those of the last run.
pub(super) fn at_start(settings: &Settings, saved: BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
    match &settings.policy_resolvers[..] {
        [] if settings.kubernetes => saved,
        [] => configured(),
        listed => listed.iter().copied().collect(),
    }
}

/// Starts the task.
pub(crate) fn follow(
    tasks: &mut Tasks,
    settings: &Settings,
    enforcement: &Enforcement,
    services: &Services,
) {
    if enforcement.is_on() && settings.policy_resolvers.is_empty() {
        tasks.keep(Resolvers {
            enforcement: enforcement.clone(),
            changes: enforcement.changes(),
            services: settings.kubernetes.then(|| services.clone()),
            of_cluster: BTreeSet::new(),
            next_listing: Instant::now(),
            next_reading: None,
            problem: None,
        });
    }
}

fn configured() -> BTreeSet<IpAddr> {
    let texts = FILES.map(|path| named_file::read_optional(path.as_ref()));
    texts
        .iter()
        .flat_map(|text| name_servers(&String::from_utf8_lossy(text)))
        .collect()
}

/// The servers in a resolv.conf(5).
fn name_servers(text: &str) -> Vec<IpAddr> {
    let servers = named_file::without_mark(text).lines().filter_map(|line| {
        let mut words = line
            .split([' ', '\t', '%', '#', ';'])
            .filter(|word| !word.is_empty());
        let is_server =
            line.trim_start().starts_with("nameserver") && words.next() == Some("nameserver");
        words.next().filter(|_| is_server)?.parse().ok()
    });
    servers.collect()
}

struct Resolvers {
    enforcement: Enforcement,
    changes: watch::Receiver<u64>,
    /// `None` without Kubernetes.
    services: Option<Services>,
    of_cluster: BTreeSet<IpAddr>,
    next_listing: Instant,
    /// `None` while no policy needs resolvers.
    next_reading: Option<Instant>,
    /// Why the cluster's resolver is not known.
    problem: Option<String>,
}

impl Reconciler for Resolvers {
    const NAME: &str = "the search for resolvers";
    const ON_HANG: Option<Trouble> = Some(Trouble::PolicyLookups);

    fn interval(&self) -> Duration {
        self.next_reading.map_or(RARELY, |_| INTERVAL)
    }

    async fn woken(&mut self) {
        changed(&mut self.changes).await;
    }

    async fn run(&mut self) -> Findings {
        // Also for the pods of other nodes: the next one here asks as soon as it starts.
        let (has_names, has_audits) = self.enforcement.read(|policies| {
            (
                !policies.manifests().domains().is_empty(),
                policies.manifests().has_audited(),
            )
        });
        let now = Instant::now();
        if !has_names && !has_audits {
            self.next_reading = None;
        } else if self.next_reading.is_none_or(|next| now >= next) {
            self.next_reading = Some(now + INTERVAL / 2);
            self.read(now).await?;
        }
        let problem = self.problem.iter().filter(|_| has_names);
        let finding = |message: &String| Finding {
            kind: Trouble::PolicyLookups,
            subject: "resolvers".to_owned(),
            message: message.clone(),
        };
        Ok(problem.map(finding).collect())
    }
}

impl Resolvers {
    async fn read(&mut self, now: Instant) -> anyhow::Result<()> {
        if let Some(services) = self.services.as_ref().filter(|_| now >= self.next_listing) {
            self.next_listing = now + 6 * INTERVAL;
            let failure = match services.resolvers().await {
                Ok(found) if found.is_empty() => {
                    Some("kube-system has no Service kube-dns".to_owned())
                }
                Ok(found) => {
                    (self.of_cluster, self.next_listing) = (found, now + SERVICE_INTERVAL);
                    None
                }
                // Those of the last run or the last listing still count.
                Err(_) if !self.enforcement.resolvers().is_empty() && self.problem.is_none() => {
                    self.of_cluster = self.enforcement.resolvers();
                    None
                }
                Err(error) => Some(error.to_string()),
            };
            self.problem = failure.map(|why| {
                format!("the cluster's resolver is not known: {why}. Set --policy-resolvers")
            });
        }
        let mut all = spawn_blocking(|| {
            // NodeLocal DNS has a link-local address.
            let caches = local_networks().into_iter().filter(is_link_local);
            configured()
                .into_iter()
                .chain(
                    caches
                        .map(|one| one.addr())
                        .filter(|one| *one != kernel_probe::ADDRESS),
                )
                .collect::<BTreeSet<_>>()
        })
        .await?;
        all.extend(&self.of_cluster);
        self.enforcement.set_resolvers(&all);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_found_however_the_file_is_written() {
        let text = "\u{feff}nameserver 192.0.2.1\r\n#nameserver 192.0.2.2\n; nameserver 192.0.2.3\n\
            nameserver\tfe80::1%eth0\nnameserver  192.0.2.4 # office\nnameserver\nsearch 192.0.2.5";
        let found = Vec::from_iter(name_servers(text).iter().map(ToString::to_string));
        assert_eq!(found, ["192.0.2.1", "fe80::1", "192.0.2.4"]);
    }
}
