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
/// How long a new admin waits for the last policies of the former one, which it may have missed.
const SUCCESSION: Duration = Duration::from_secs(5);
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
            succeeds_since: None,
            followed: None,
            can_hand_over,
        });
    }
}

/// The publication, and the revision of the own files.
type Inputs = (Option<Edition>, u64);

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
    /// As the admin: what it has last compared, and why it could not publish that.
    offered: Option<(Inputs, Option<String>)>,
    differs_since: Option<Instant>,
    /// Since when this host is the admin, while it has the policies of another.
    succeeds_since: Option<Instant>,
    /// The publication that this host has had under another admin. If the role returns, it counts as a
    /// former admin's, because the directory may have been emptied.
    followed: Option<Edition>,
    /// Whether a next router would take over.
    can_hand_over: bool,
}

impl Reconciler for Sources {
    const NAME: &str = "the directory of policies";
    const ON_HANG: Option<Trouble> = Some(Trouble::PolicyFiles);
    const SOURCE: Source = Source::Files;
    const WAITS: Duration = PATIENCE;

    fn may_rest(&self) -> bool {
        self.files.is_settled() && self.differs_since.is_none() && self.succeeds_since.is_none()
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
        let mut publication = self.publication.borrow_and_update().clone();
        if !publication.is_admin {
            self.followed = publication.edition();
        }
        publication.is_signed_here &= publication.edition() != self.followed;
        let withheld = self.check_default_directory().await?;
        let default = default_directory(&self.settings, self.defaults);
        let directory = match (self.settings.policies.clone(), default) {
            (Some(path), _) => Directory::Named(path),
            // If it vanishes, all hosts keep their policies.
            (None, Some(path)) if publication.is_admin && self.files.has_own() => {
                Directory::Named(path)
            }
            (None, Some(path)) => Directory::Optional(path),
            (None, None) => Directory::None,
        };
        self.decode(&publication);
        self.files.read(directory).await;
        self.files.apply(&self.enforcement, &self.conditions);

        let publishes = publication.is_admin && self.settings.admin_policies != Some(false);
        let succeeds = publishes && publication.policies.is_some() && !publication.is_signed_here;
        self.succeeds_since = succeeds.then(|| self.succeeds_since.unwrap_or_else(Instant::now));
        let mut unpublished = None;
        if publishes
            && self
                .succeeds_since
                .is_none_or(|since| since.elapsed() >= SUCCESSION)
        {
            unpublished = self.publish(&publication).await;
            unpublished = unpublished.or(self.outdated_hosts().await);
        }
        if !self.settings.has_policies && self.files.has_any() {
            return self.restart().await;
        }
        self.enforcement.take_publication(publication.edition());
        let message = unpublished.or(withheld).or(self.align());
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
                "the files in {shown} do not apply, because this host has ignored them before its \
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
            let mut former = self.published.1.clone();
            former
                .files
                .retain(|_, file| file.is_inherited || !publication.is_signed_here);
            let next = former.replaced_by(self.files.own().collect());
            // The same content gets no new edition.
            self.followed.take_if(|_| next == self.published.1);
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

    /// Names the hosts that cannot take the policies. With `--policies`, they may have copies.
    async fn outdated_hosts(&self) -> Option<String> {
        if self.settings.policies.is_some() || self.published.1.files.is_empty() {
            return None;
        }
        let known = self.node.read(|node, now| node.mesh().known(now)).await?;
        let outdated = known
            .iter()
            .filter(|host| host.entry.software.starts_with("0.4."));
        let names = Vec::from_iter(outdated.map(|host| &host.entry.name));
        (!names.is_empty()).then(|| {
            let names = first_few(names, NAMED);
            format!("this host's policies do not apply on {names}: update weft there")
        })
    }

    /// The spoof guard and Docker's gate belong to policies, and only a start turns them on.
    async fn restart(&mut self) -> Findings {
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

    /// Begins to follow the admin if that changes nothing. Returns how the policies here differ.
    fn align(&mut self) -> Option<String> {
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
            let (older, newer): (Vec<_>, _) = replaced
                .iter()
                .partition(|name| self.files.is_outdated(name));
            let (names, winner) = match newer.is_empty() {
                true => (older, "The admin's are newer, and apply"),
                false => (newer, "They are newer, and apply here"),
            };
            format!(
                "this host's own files differ from the admin's in {}. {winner}: delete the copies \
                 here, or set admin_policies = \"off\"",
                first_few(names, NAMED)
            )
        })
    }
}
