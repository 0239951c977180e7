//! The policies of a host without Kubernetes: its own files, and those that the admin publishes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::first_few;
use mesh::Edition;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use wire::Trouble;

use super::Name;
use super::enforcement::{Enforcement, Progress};
use super::files::{Directory, PolicyFiles};
use super::published::{Published, default_directory, has_files};
use crate::conditions::Conditions;
use crate::driver::NodeHandle;
use crate::inventory::Publication;
use crate::reconcile::{Ended, Findings, Reconciler, Source, Tasks, changed, found};
use crate::settings::Settings;
use crate::state::{Defaults, PATIENCE, StateDir, StateFile};

const INTERVAL: Duration = Duration::from_secs(1);
/// How long a host's own file may differ from the admin's. A tool may be copying it to all hosts.
const ROLLOUT: Duration = Duration::from_secs(60);
/// Most policies that a condition names.
const NAMED: usize = 3;

/// Starts the task.
pub(crate) fn follow(
    tasks: &mut Tasks,
    (settings, conditions): (&Arc<Settings>, &Conditions),
    enforcement: &Enforcement,
    node: &NodeHandle,
    (state, can_hand_over): (&StateDir, bool),
) {
    if !settings.is_pod_network() && !settings.has_policies {
        enforcement.advance(Progress::Current);
    }
    if !settings.kubernetes {
        tasks.keep(Sources {
            settings: Arc::clone(settings),
            state: state.clone(),
            defaults: Defaults::load(&settings.state_dir),
            files: enforcement.read(|all| PolicyFiles::new(all.manifests())),
            enforcement: enforcement.clone(),
            conditions: conditions.clone(),
            node: node.clone(),
            publication: enforcement.publication(),
            published: (None, Published::default()),
            offered: None,
            differs_since: None,
            can_hand_over,
        });
    }
}

struct Sources {
    settings: Arc<Settings>,
    state: StateDir,
    defaults: Defaults,
    files: PolicyFiles,
    enforcement: Enforcement,
    conditions: Conditions,
    node: NodeHandle,
    publication: watch::Receiver<Publication>,
    /// The last publication, decoded.
    published: (Option<Edition>, Published),
    /// As the admin: the publication and the version of the files that it has last compared, and why
    /// it could not publish them.
    offered: Option<((Option<Edition>, u64), Option<String>)>,
    differs_since: Option<Instant>,
    /// Whether a next router would take over.
    can_hand_over: bool,
}

impl Reconciler for Sources {
    const NAME: &str = "the directory of policies";
    const ON_HANG: Option<Trouble> = Some(Trouble::PolicyFiles);
    const SOURCE: Source = Source::Files;
    const WAITS: Duration = PATIENCE;

    fn may_rest(&self) -> bool {
        self.files.is_settled() && self.differs_since.is_none()
    }

    fn files(&self) -> Vec<PathBuf> {
        let named = self.settings.policies.clone();
        Vec::from_iter(named.or_else(|| self.settings.default_policies()))
    }

    fn interval(&self) -> Duration {
        INTERVAL
    }

    async fn woken(&mut self) {
        changed(&mut self.publication).await;
    }

    async fn run(&mut self) -> Findings {
        let publication = self.publication.borrow_and_update().clone();
        let withheld = self.check_default_directory().await?;
        let directory = match self.settings.policies.clone() {
            Some(path) => Directory::Named(path),
            None => default_directory(&self.settings, self.defaults)
                .map_or(Directory::None, Directory::Optional),
        };
        self.decode(&publication);
        self.files.read(directory).await;
        self.files.apply(&self.enforcement, &self.conditions);

        let mut unpublished = None;
        if publication.is_admin && self.settings.admin_policies != Some(false) {
            unpublished = self.publish(&publication).await;
        }
        if !self.settings.has_policies && self.files.has_any() {
            return self.hand_over().await;
        }
        self.enforcement.take_publication(publication.edition());
        let message = unpublished.or(withheld).or(self.compare());
        Ok(found([(Trouble::PoliciesDiffer, message)]))
    }
}

impl Sources {
    fn follows_admin(&self) -> bool {
        let given = self.settings.admin_policies;
        given.unwrap_or(self.defaults.admin_policies)
    }

    /// Says which of the admin's files apply besides this host's own.
    fn decode(&mut self, publication: &Publication) {
        if self.published.0 != publication.edition() {
            let decoded = Published::of(publication.policies.as_deref());
            self.published = (publication.edition(), decoded);
        }
        let is_own = publication.is_admin && publication.is_signed_here;
        let all = self.published.1.files.iter();
        let applying = all.filter(|(_, file)| !is_own || file.is_inherited);
        let follows = self.follows_admin();
        self.files.set_published(applying.filter(|_| follows));
    }

    /// Returns why the files in the default directory do not apply.
    async fn check_default_directory(&mut self) -> anyhow::Result<Option<String>> {
        let directory = self.settings.default_policies();
        let Some(directory) = directory.filter(|_| !self.defaults.policy_directory) else {
            return Ok(None);
        };
        let shown = directory.display().to_string();
        if spawn_blocking(move || has_files(&directory)).await? {
            return Ok(Some(format!(
                "the files in {shown} do not apply, because they have not before this host's \
                 update: set policies = {shown:?} in {}, or move them away",
                self.settings.network.file().display()
            )));
        }
        self.defaults.policy_directory = true;
        self.defaults.store(&self.state);
        Ok(None)
    }

    /// Publishes this host's files, and those of former admins that it has not replaced. Returns why
    /// it cannot.
    async fn publish(&mut self, publication: &Publication) -> Option<String> {
        let inputs = (publication.edition(), self.files.revision()?);
        if self
            .offered
            .as_ref()
            .is_none_or(|(last, _)| *last != inputs)
        {
            let mut next = self.published.1.clone();
            next.files.retain(|_, file| {
                file.is_inherited |= !publication.is_signed_here;
                file.is_inherited
            });
            next.files.extend(self.files.own());
            let error = match next.encode() {
                Ok(content) => {
                    self.node.publish(content).await;
                    None
                }
                Err(error) => Some(format!(
                    "the other hosts keep their last policies, because this host cannot publish its \
                     files: {error}. Remove some"
                )),
            };
            self.offered = Some((inputs, error));
        }
        self.offered.as_ref()?.1.clone()
    }

    /// The spoof guard and Docker's gate belong to policies, and only a start turns them on.
    async fn hand_over(&mut self) -> Findings {
        let mut is_saved = true;
        for file in [StateFile::Published, StateFile::Defaults] {
            is_saved &= self.state.saved(file, PATIENCE).await.is_ok();
        }
        if self.can_hand_over && is_saved {
            tracing::info!("restarting to enforce the first policies");
            return Err(Ended::Policies.into());
        }
        let message = "this host has got its first policies. They apply once the router has saved \
            them and is restarted";
        Ok(found([(Trouble::PolicyFiles, Some(message.to_owned()))]))
    }

    /// Returns how the policies here differ from the admin's.
    fn compare(&mut self) -> Option<String> {
        let (edition, published) = &self.published;
        if edition.is_none() || self.settings.admin_policies == Some(false) {
            return None;
        }
        let (missing, replaced) = self.files.compare(published);
        if !self.follows_admin() {
            if !missing.is_empty() || !replaced.is_empty() {
                return Some(format!(
                    "the admin's policies do not apply here, because that would change what has \
                     applied before this host's update: {}. Set admin_policies = \"on\" in {}, or \
                     \"off\" to keep it so",
                    first_few(missing.iter().chain(&replaced), NAMED),
                    self.settings.network.file().display()
                ));
            }
            self.defaults.admin_policies = true;
            self.defaults.store(&self.state);
        }
        if !self.settings.network_policy && missing.iter().any(Name::is_policy) {
            return Some(
                "the admin's policies do not apply here, because network_policy is off: remove that \
                 setting, or set admin_policies = \"off\" too"
                    .to_owned(),
            );
        }
        let since = self.differs_since.take().unwrap_or_else(Instant::now);
        self.differs_since = (!replaced.is_empty()).then_some(since);
        (self.differs_since?.elapsed() >= ROLLOUT).then(|| {
            format!(
                "this host's own files replace the admin's {}: delete the copies here, or set \
                 admin_policies = \"off\"",
                first_few(&replaced, NAMED)
            )
        })
    }
}
