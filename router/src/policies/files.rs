//! Network policies as files in a directory, for nodes without Kubernetes.
//!
//! A file that somebody may have meant as a policy applies, or has a problem. Only hidden files and
//! the copies that editors leave are ignored without a word.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File as Opened, Metadata};
use std::io::{self, Read as _};
use std::mem::replace;
use std::path::{Path, PathBuf};

use control::policy_files::{self, Role, Stamp};
use serde_json::Value;
use tokio::task::spawn_blocking;

use wire::Trouble;

use crate::conditions::Conditions;
use crate::policies::enforcement::{Enforcement, Progress};
use crate::policies::manifests::Parsed;
use crate::policies::published::{Published, PublishedFile};
use crate::policies::unread::Scope;
use crate::policies::{Kind, Manifests, Name, parse};

/// Largest file in bytes.
const MAX_FILE: u64 = 4 << 20;
/// Most files with a condition of their own.
const MAX_CONDITIONS: usize = 16;

/// How the paths of the admin's files begin.
const OF_ADMIN: &str = "admin:";

/// Where a host's own files are.
#[derive(Debug, Clone, Default)]
pub(super) enum Directory {
    #[default]
    None,
    /// The default, which need not exist.
    Optional(PathBuf),
    /// That of the settings.
    Named(PathBuf),
}

impl Directory {
    fn path(&self) -> &Path {
        match self {
            Self::None => Path::new(""),
            Self::Optional(path) | Self::Named(path) => path,
        }
    }

    fn list(&self) -> io::Result<Listing> {
        match self {
            Self::None => Ok(Listing::new()),
            Self::Optional(path) if !path.try_exists()? && !path.is_symlink() => Ok(Listing::new()),
            Self::Optional(path) | Self::Named(path) => policy_files::list(path),
        }
    }
}

type Listing = BTreeMap<PathBuf, (Role, Option<Metadata>)>;

/// A host's own files, and the admin's.
#[derive(Debug, Default)]
pub(super) struct PolicyFiles {
    directory: Directory,
    files: BTreeMap<PathBuf, File>,
    published: BTreeMap<PathBuf, PublishedFile>,
    /// Of an own manifest and the admin's with the same name, the one that has changed last applies.
    versions: BTreeMap<Name, Version>,
    /// Grows when the own files change.
    revision: u64,
    /// Why the directory cannot be read.
    error: Option<io::Error>,
    /// Whether the manifests of all these files apply.
    is_applied: bool,
    /// Whether the policies of the directory are known, from this run or the last.
    is_known: bool,
    /// The files with a condition.
    reported: BTreeSet<String>,
}

/// What is known about one of the admin's manifests.
#[derive(Debug, Default)]
struct Version {
    /// As it was last seen. `None` at a start, if the own one has applied before.
    manifest: Option<Value>,
    /// The own one that is older.
    outdated: Option<Value>,
}

/// A file.
#[derive(Debug, Default)]
struct File {
    /// Identifies the version that was read, and the one that was last seen.
    read: Option<Stamp>,
    seen: Stamp,
    /// The manifests of its last valid version. `None` if no router has seen one.
    manifests: Option<Vec<(Name, Value)>>,
    /// Whom it may concern, while no version was valid as a whole.
    unread: Option<Scope>,
    problem: Option<String>,
    /// Whether its name is not that of manifests.
    is_other: bool,
}

impl PolicyFiles {
    /// Begins with the versions that the last run has read.
    pub(super) fn new(saved: &Manifests) -> Self {
        let mut files: BTreeMap<PathBuf, File> = BTreeMap::new();
        for (name, value, path) in saved.with_files() {
            if let Some(path) = path.filter(|path| !path.to_string_lossy().starts_with(OF_ADMIN)) {
                let manifests = &mut files.entry(path.to_owned()).or_default().manifests;
                manifests
                    .get_or_insert_default()
                    .push((name.clone(), value.clone()));
            }
        }
        let own = gathered(&files).0.into_keys();
        Self {
            versions: own.map(|name| (name.clone(), Version::default())).collect(),
            files,
            is_known: saved.with_files().next().is_some(),
            ..Self::default()
        }
    }

    /// Whether all files apply as they were last seen. One that has just changed is read next time.
    pub(super) fn is_settled(&self) -> bool {
        self.is_applied && self.files.values().all(|file| file.read == Some(file.seen))
    }

    /// Whether any file may have policies.
    pub(super) fn has_any(&self) -> bool {
        self.error.is_some() || !self.published.is_empty() || self.has_own()
    }

    fn own_files(&self) -> impl Iterator<Item = (&PathBuf, &File)> {
        self.files.iter().filter(|(_, file)| !file.is_other)
    }

    /// Identifies [`Self::own`]. `None` while the directory cannot be read.
    pub(super) fn revision(&self) -> Option<u64> {
        self.error.is_none().then_some(self.revision)
    }

    /// Whether the directory has had files when it was last read.
    pub(super) fn has_own(&self) -> bool {
        self.own_files().next().is_some()
    }

    /// Whether the admin has changed a manifest after this host.
    pub(super) fn is_outdated(&self, name: &Name) -> bool {
        self.versions
            .get(name)
            .is_some_and(|one| one.outdated.is_some())
    }

    fn note_versions(&mut self) {
        let (own, _) = gathered(&self.files);
        let mut before = std::mem::take(&mut self.versions);
        for (name, theirs) in self.published.values().flat_map(named) {
            let own = own.get(&name).map(|(_, own)| *own);
            let own = own.filter(|own| !is_same(own, theirs));
            let last = before.remove(&name);
            let unchanged = last.filter(|last| last.manifest.iter().all(|it| is_same(it, theirs)));
            let version = Version {
                manifest: Some(theirs.clone()),
                outdated: match unchanged {
                    Some(last) => last.outdated.filter(|it| Some(it) == own),
                    None => own.cloned(),
                },
            };
            self.versions.insert(name, version);
        }
    }

    /// This host's files, for the other hosts.
    pub(super) fn own(&self) -> impl Iterator<Item = (String, PublishedFile)> {
        self.own_files().map(|(path, file)| {
            let manifests = file.manifests.iter().flatten();
            let manifests = manifests.filter(|(name, _)| !self.is_outdated(name));
            let published = PublishedFile {
                manifests: manifests.map(|(_, manifest)| manifest.clone()).collect(),
                unread: file.unread.clone(),
                is_inherited: false,
            };
            let name = path.strip_prefix(self.directory.path()).unwrap_or(path);
            (name.to_string_lossy().into_owned(), published)
        })
    }

    /// The published manifests that this host's files lack, and those that they have otherwise.
    pub(super) fn compare(&self, published: &Published) -> (Vec<Name>, Vec<Name>) {
        let (own, _) = gathered(&self.files);
        let (mut missing, mut replaced) = (Vec::new(), Vec::new());
        for (name, manifest) in published.files.values().flat_map(named) {
            match own.get(&name) {
                None => missing.push(name),
                Some((_, own)) if !is_same(own, manifest) => replaced.push(name),
                Some(_) => {}
            }
        }
        (missing, replaced)
    }

    /// Replaces the admin's files.
    pub(super) fn set_published<'a>(
        &mut self,
        files: impl Iterator<Item = (&'a String, &'a PublishedFile)>,
    ) {
        let files = files.map(|(name, file)| (PathBuf::from(format!("{OF_ADMIN}{name}")), file));
        let files = BTreeMap::from_iter(files);
        if !files
            .iter()
            .map(|(path, file)| (path, *file))
            .eq(&self.published)
        {
            let files = files.into_iter().map(|(path, file)| (path, file.clone()));
            (self.published, self.is_applied) = (files.collect(), false);
        }
    }

    /// Reads own files that have changed. The manifests of an invalid file stay as they were.
    pub(super) async fn read(&mut self, directory: Directory) {
        self.directory = directory.clone();
        let mut files = std::mem::take(&mut self.files);
        let read = spawn_blocking(move || {
            let changed = directory
                .list()
                .map(|found| read_changed(found, &mut files));
            (files, changed)
        });
        let changed = read
            .await
            .map_err(io::Error::other)
            .and_then(|(files, changed)| {
                self.files = files;
                changed
            });
        if !matches!(changed, Ok(false)) || self.error.is_some() {
            (self.revision, self.is_applied) = (self.revision + 1, false);
        }
        self.is_known |= changed.is_ok();
        self.error = changed.err();
    }

    /// Passes on what has changed.
    pub(super) fn apply(&mut self, enforcement: &Enforcement, conditions: &Conditions) {
        if self.is_applied {
            return;
        }
        self.note_versions();
        let mut problems = self.replace_manifests(enforcement);
        if let Some(error) = &self.error {
            let effect = match self.is_known {
                true => "The last policies apply",
                false => "New containers wait",
            };
            problems = BTreeMap::from([(String::new(), format!("{error}. {effect}"))]);
        }
        self.report(problems, conditions);
        self.is_applied = self.error.is_none();
        if self.is_applied && !matches!(self.directory, Directory::None) {
            let files = self.files.iter();
            let read = files.filter_map(|(path, file)| Some((path, file.read?)));
            enforcement.files_read(policy_files::version(read));
        }
        enforcement.advance(Progress::Current);
    }

    /// Raises a condition for each file with a problem.
    fn report(&mut self, problems: BTreeMap<String, String>, conditions: &Conditions) {
        let more = problems.len().saturating_sub(MAX_CONDITIONS);
        let mut shown: BTreeMap<_, _> = problems.into_iter().take(MAX_CONDITIONS).collect();
        if more > 0 {
            let message = format!("{more} more files have problems: fix the named ones first");
            shown.insert(String::new(), message);
        }
        for path in self
            .reported
            .iter()
            .filter(|path| !shown.contains_key(*path))
        {
            conditions.clear_for(Trouble::PolicyFiles, path);
        }
        self.reported = shown.keys().cloned().collect();
        for (path, problem) in shown {
            conditions.raise_for(Trouble::PolicyFiles, &path, problem);
        }
    }

    /// Replaces all manifests by those of the files. Returns the problem of each file that has one.
    fn replace_manifests(&self, enforcement: &Enforcement) -> BTreeMap<String, String> {
        let of_admin = self.published.iter().flat_map(|(path, file)| {
            named(file).map(|(name, manifest)| (name, (path.as_path(), manifest)))
        });
        let of_admin = BTreeMap::from_iter(of_admin);
        let (mut manifests, mut problems) = gathered(&self.files);
        manifests.retain(|name, _| !self.is_outdated(name));
        for (name, written) in &of_admin {
            manifests.entry(name).or_insert(*written);
        }
        let mut names: BTreeSet<Name> = manifests.keys().copied().cloned().collect();
        let files = self.files.iter();
        let unread = files.filter_map(|(path, file)| Some((path.clone(), file.unread.clone()?)));
        let mut unread: BTreeMap<_, _> = unread.collect();
        for (path, file) in &self.published {
            if let Some(scope) = &file.unread {
                let shown = path.display().to_string();
                let problem = format!(
                    "{shown} is invalid, so new containers that it may concern wait: correct it \
                     on the admin, or write it there anew"
                );
                problems.insert(shown, problem);
                unread.insert(path.clone(), scope.clone());
            }
        }
        if !self.is_known {
            unread.insert(self.directory.path().to_owned(), Scope::All);
        }
        let is_complete =
            self.error.is_none() && self.files.values().all(|file| file.manifests.is_some());
        enforcement.update(|policies| {
            let mut changed = replace(&mut policies.unread, unread) != policies.unread;
            let all = policies.manifests_mut();
            // A saved manifest that names no file may be from one that is broken now.
            let unplaced = all.with_files().filter(|(.., path)| path.is_none());
            names.extend(
                unplaced
                    .filter(|_| !is_complete)
                    .map(|(name, ..)| name.clone()),
            );
            for kind in Kind::ALL {
                changed |= all.keep(kind, &names);
            }
            for (name, (path, manifest)) in manifests {
                changed |= all.apply_file(name, manifest, path);
            }
            changed
        });
        problems
    }
}

/// The manifests of one of the admin's files.
fn named(file: &PublishedFile) -> impl Iterator<Item = (Name, &Value)> {
    let all = file.manifests.iter();
    all.filter_map(|manifest| Some((Name::of(manifest).ok()?, manifest)))
}

fn is_same(one: &Value, other: &Value) -> bool {
    let mut fields = ["metadata", "spec"].into_iter();
    fields.all(|field| one[field] == other[field])
}

/// A manifest with the path of its file.
type Written<'a> = (&'a Path, &'a Value);

/// The manifests of all files, and the problem of each file that has one.
fn gathered(
    files: &BTreeMap<PathBuf, File>,
) -> (BTreeMap<&Name, Written<'_>>, BTreeMap<String, String>) {
    let (mut manifests, mut problems) = (BTreeMap::new(), BTreeMap::new());
    for (path, file) in files {
        let shown = path.display().to_string();
        if let Some(problem) = &file.problem {
            problems.insert(shown.clone(), format!("{shown}: {problem}"));
        }
        for (name, manifest) in file.manifests.iter().flatten() {
            let other = manifests.insert(name, (path.as_path(), manifest));
            // Many files begin with the namespace.
            if let Some((other, _)) = other.filter(|(_, other)| !is_same(other, manifest)) {
                let both = match other == path {
                    true => format!("{name} is twice in {shown}. The latter applies"),
                    false => format!(
                        "{name} is in {} and in {shown}. The latter applies",
                        other.display()
                    ),
                };
                problems.entry(shown.clone()).or_insert(both);
            }
        }
    }
    (manifests, problems)
}

/// Reads the files whose stamps have changed. Returns whether there were any.
fn read_changed(found: Listing, files: &mut BTreeMap<PathBuf, File>) -> bool {
    let before = files.len();
    files.retain(|path, _| found.contains_key(path));
    let mut changed = files.len() < before;
    for (path, (role, data)) in found {
        let stamp = Stamp::of(data.as_ref());
        let file = files.entry(path.clone()).or_default();
        let last = replace(&mut file.seen, stamp);
        // A file that is still being written is read when it is complete.
        let is_writing = last != stamp && file.read.is_some() && file.manifests.is_some();
        if file.read == Some(stamp) || is_writing {
            continue;
        }
        changed = true;
        file.read = Some(stamp);
        let text = read(&path, data.as_ref());
        let parsed = text.clone().and_then(|text| parse(&text));
        if role == Role::Other {
            let has_policy = |(manifests, _): &(Vec<(Name, Value)>, _)| {
                manifests.iter().any(|(name, _)| name.is_policy())
            };
            file.problem = parsed.is_ok_and(|parsed| has_policy(&parsed)).then(|| {
                "it has policies, but does not apply: let its name end in .yaml, or remove it"
                    .to_owned()
            });
            (file.manifests, file.is_other) = (Some(Vec::new()), true);
            continue;
        }
        let parsed = parsed.map(|parsed| with_renamed(parsed, file));
        let had_any = file.manifests.as_ref().is_some_and(|all| !all.is_empty());
        let was_valid = had_any && file.unread.is_none();
        let is_valid = parsed
            .as_ref()
            .is_ok_and(|(_, problems)| problems.is_empty());
        file.unread = match text {
            _ if was_valid || is_valid => None,
            Ok(text) => Scope::of(&unreadable(text)),
            Err(_) => data.is_none_or(|data| data.len() > 0).then_some(Scope::All),
        };
        file.problem = match parsed {
            // It may have been cut short.
            Ok((_, problems)) if !problems.is_empty() && file.manifests.is_some() => Some(format!(
                "{}. The last valid version of the file applies",
                problems.join("; ")
            )),
            Ok((manifests, problems)) => {
                file.manifests = Some(manifests);
                let problems = problems.join("; ");
                (!problems.is_empty()).then(|| format!("{problems}. The rest of the file applies"))
            }
            Err(error) => Some(match file.manifests {
                Some(_) => format!("{error}. The last valid version applies"),
                None => error,
            }),
        };
        if let Some(problem) = file.problem.as_mut().filter(|_| file.unread.is_some()) {
            problem.push_str(". New containers that it may concern wait");
        }
    }
    changed
}

/// Adds a problem if a manifest has vanished, and an invalid one has come. A typo in its metadata
/// would otherwise remove a policy.
fn with_renamed((manifests, mut problems): Parsed, file: &File) -> Parsed {
    let before = file.manifests.as_deref().unwrap_or_default();
    let [old, new] =
        [before, &manifests].map(|all| BTreeSet::from_iter(all.iter().map(|one| &one.0)));
    if !old.is_subset(&new) {
        let added = manifests.iter().filter(|(name, _)| !old.contains(name));
        problems.extend(added.filter_map(|(name, manifest)| name.problem(manifest)));
    }
    (manifests, problems)
}

/// The manifests of a text that cannot be read, or all of it if it is not YAML.
fn unreadable(text: String) -> String {
    let Ok(mut documents) = policy::documents(&text) else {
        return text;
    };
    documents.retain(|one| !policy::is_unrelated(one) && Name::of(one).is_err());
    Vec::from_iter(documents.iter().map(Value::to_string)).join("\n---")
}

/// The files of a directory that need not exist, as its host would publish them.
pub(super) fn read_all(directory: &Path) -> io::Result<BTreeMap<String, PublishedFile>> {
    let mut all = PolicyFiles {
        directory: Directory::Optional(directory.to_owned()),
        ..PolicyFiles::default()
    };
    read_changed(all.directory.list()?, &mut all.files);
    Ok(all.own().collect())
}

/// The problems of a directory's files, as a start would find them.
pub fn problems(directory: &Path) -> Vec<String> {
    let mut files = BTreeMap::new();
    match policy_files::list(directory) {
        Ok(found) => read_changed(found, &mut files),
        Err(error) => return vec![error.to_string()],
    };
    gathered(&files).1.into_values().collect()
}

/// The text of a file.
fn read(path: &Path, data: Option<&Metadata>) -> Result<String, String> {
    if data.is_some_and(|data| !data.is_file()) {
        return Err("it is not a regular file: replace it with one".to_owned());
    }
    let mut bytes = Vec::new();
    Opened::open(path)
        .and_then(|file| file.take(MAX_FILE + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("cannot read it: {error}"))?;
    if bytes.len() as u64 > MAX_FILE {
        return Err(format!("it has more than {} MB: split it", MAX_FILE >> 20));
    }
    // Some programs empty a file before they write it.
    match bytes.is_empty() {
        true => Err("the file is empty: delete it to remove its policies".to_owned()),
        false => Ok(policy::text(&bytes)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::policies::manifests::Manifests;

    const POLICY: &str =
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: a}\n";

    /// The policies that apply, and the files with problems.
    fn read_all(directory: &Path) -> (Vec<String>, Vec<String>) {
        let mut files = BTreeMap::new();
        read_changed(policy_files::list(directory).unwrap(), &mut files);
        let (manifests, problems) = gathered(&files);
        let names = manifests.into_keys().map(ToString::to_string);
        (names.collect(), problems.into_values().collect())
    }

    proptest! {
        /// Wherever a policy is, and whatever its file is called, it applies or is named.
        #[test]
        fn no_policy_is_ignored_without_a_word(
            folders in vec(select(&["shop", "Team A", "x.yaml", "old"][..]), 0..3),
            stem in select(&["deny", "DENY", "deny all", "deny.v2", ".deny"][..]),
            end in select(&[".yaml", ".YAML", ".yml", ".Yml", ".json", "", ".txt", ".yaml.txt", ".yaml.j2"][..]),
            is_link in any::<bool>(),
        ) {
            let is_hidden = stem.starts_with('.') && !is_manifest(end);
            prop_assume!(!is_hidden);
            let [directory, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let folder = folders.iter().fold(directory.path().to_owned(), |path, one| path.join(one));
            fs::create_dir_all(&folder).unwrap();
            let path = folder.join(format!("{stem}{end}"));
            let written = if is_link { elsewhere.path().join("file") } else { path.clone() };
            fs::write(&written, POLICY).unwrap();
            if is_link {
                symlink(written, &path).unwrap();
            }
            let (applied, problems) = read_all(directory.path());
            if is_manifest(end) {
                prop_assert_eq!(applied, ["NetworkPolicy default/a"]);
                prop_assert!(problems.is_empty(), "{:?}", problems);
            } else {
                prop_assert!(applied.is_empty());
                prop_assert!(problems[0].contains(&path.display().to_string()), "{:?}", problems);
            }
        }
    }

    /// As a full disk or an interrupted copy leaves it.
    #[test]
    fn policies_of_a_file_that_is_cut_short_still_apply() {
        for line in 0..POLICY.lines().count() {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("deny.yaml");
            let mut files = BTreeMap::new();
            fs::write(&path, POLICY).unwrap();
            read_changed(policy_files::list(directory.path()).unwrap(), &mut files);
            let rest: Vec<_> = POLICY.lines().take(line).collect();
            fs::write(&path, rest.join("\n")).unwrap();
            // The second time, the file is not being written any more.
            for _ in 0..2 {
                read_changed(policy_files::list(directory.path()).unwrap(), &mut files);
            }
            let (manifests, problems) = gathered(&files);
            assert_eq!(
                (manifests.len(), problems.len()),
                (1, 1),
                "{line} lines: {problems:?}"
            );
        }
    }

    #[test]
    fn of_two_namesakes_the_one_that_has_changed_last_applies() {
        let version = |number: usize| {
            let text = POLICY.replace("name: a", &format!("name: a, labels: {{v: v{number}}}"));
            parse(&text).unwrap().0.remove(0)
        };
        // Each bit says whether the admin makes the next change. It begins after a restore.
        for changes in 0..32 {
            let mut all = PolicyFiles::default();
            for step in 0..7 {
                let (name, manifest) = version(step);
                let is_admins = (changes << 2 | 0b10) >> step & 1 == 1;
                if is_admins {
                    all.published.entry("admin:a".into()).or_default().manifests = vec![manifest];
                } else {
                    let file = all.files.entry("a".into()).or_default();
                    file.manifests = Some(vec![(name.clone(), manifest)]);
                }
                for _ in 0..2 {
                    all.note_versions();
                    assert_eq!(all.is_outdated(&name), is_admins, "{changes:b}, {step}");
                    let (_, offered) = all.own().next().unwrap();
                    assert_eq!(offered.manifests.is_empty(), is_admins);
                }
            }
        }
    }

    fn is_manifest(end: &str) -> bool {
        [".yaml", ".yml", ".json"].contains(&end.to_lowercase().as_str())
    }

    /// Kubernetes replaces the link `..data` when a ConfigMap changes.
    #[test]
    fn mounted_config_map_is_read_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::create_dir(path("..2026_12_24")).unwrap();
        fs::write(path("..2026_12_24/deny.yaml"), POLICY).unwrap();
        symlink("..2026_12_24", path("..data")).unwrap();
        symlink("..data/deny.yaml", path("deny.yaml")).unwrap();
        symlink(".", path("loop")).unwrap();
        let (applied, problems) = read_all(directory.path());
        assert_eq!((applied.len(), problems.len()), (1, 0), "{problems:?}");
    }

    #[test]
    fn copies_and_notes_are_no_policies() {
        let directory = tempfile::tempdir().unwrap();
        for name in [
            "deny.yaml~",
            ".deny.yaml.swp",
            "#deny.yaml#",
            "deny.yaml.bak",
            "deny.yaml.disabled",
        ] {
            fs::write(directory.path().join(name), POLICY).unwrap();
        }
        // Emacs locks a file with such a link.
        symlink("me@host.1", directory.path().join(".#deny.yaml")).unwrap();
        let notes = format!("# Policies\n\nAn example:\n\n```yaml\n{POLICY}```\n");
        fs::write(directory.path().join("README.md"), notes).unwrap();
        assert_eq!(read_all(directory.path()), (Vec::new(), Vec::new()));
    }

    /// People keep the objects of an application in one file, and each file begins with its
    /// namespace.
    #[test]
    fn other_objects_beside_a_policy_are_no_problem() {
        let directory = tempfile::tempdir().unwrap();
        let namespace = "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}\n";
        let tiers = include_str!("../../../docs/examples/three-tiers.yaml");
        let others = [
            "apiVersion: v1\nkind: Service\nmetadata: {name: a}",
            "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: a}",
            "apiVersion: networking.k8s.io/v1\nkind: Ingress\nmetadata: {name: a}",
            "apiVersion: example.com/v1\nkind: Policy\nmetadata: {name: a}",
            "settings: {of: another program}",
        ];
        for (name, text) in [("a", POLICY), ("b", tiers), ("c", &others.join("\n---\n"))] {
            let path = directory.path().join(format!("{name}.yaml"));
            fs::write(path, format!("{namespace}---\n{text}")).unwrap();
        }
        let (applied, problems) = read_all(directory.path());
        assert!(problems.is_empty(), "{problems:?}");
        assert_eq!(applied.len(), 6, "{applied:?}");
    }

    #[test]
    fn problems_do_not_repeat_long_values() {
        let long = "x".repeat(200_000);
        for text in [
            POLICY.replace("NetworkPolicy", &long),
            POLICY.replace("name: a", &format!("name: {long}")),
            format!("{POLICY}? {long}\n: 1"),
            format!("{POLICY}spec: *{long}"),
            POLICY.replace(
                "name: a",
                &format!("name: a, annotations: {{weft/audit: {long}}}"),
            ),
        ] {
            let (manifests, mut problems) =
                parse(&text).unwrap_or_else(|error| (Vec::new(), vec![error]));
            let all = Manifests::default().with(manifests).problems().into_iter();
            problems.extend(all.map(|(name, problem)| name + &problem));
            let length = problems.concat().len();
            assert!(
                (1..2500).contains(&length),
                "{length} bytes for {text:.150}"
            );
        }
    }

    #[test]
    fn problems_name_the_file_and_a_remedy() {
        let directory = tempfile::tempdir().unwrap();
        for (text, expected) in [
            (
                format!("{POLICY}{POLICY}"),
                "line 4: apiVersion is there twice: write a line with ---",
            ),
            (
                format!("{POLICY}---\n{POLICY}spec: {{ingress: [{{}}]}}\n"),
                "is twice in",
            ),
            (
                POLICY.replace("networking.k8s.io/v1", "projectcalico.org/v3"),
                "weft policy import",
            ),
            (String::new(), "the file is empty"),
            (
                POLICY.replace("NetworkPolicy", "NetworkPolicies"),
                "invalid kind \"NetworkPolicies\" of a, which",
            ),
            (
                "kind: NetworkPolicies".to_owned(),
                "invalid kind \"NetworkPolicies\" of a manifest without a name, which",
            ),
            (
                POLICY.replace("NetworkPolicy", "Policy"),
                "invalid kind \"Policy\"",
            ),
            (
                "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy".to_owned(),
                "invalid kind \"CiliumNetworkPolicy\"",
            ),
            (POLICY.replace("kind: NetworkPolicy\n", ""), "invalid kind"),
        ] {
            let path = directory.path().join("deny.yaml");
            fs::write(&path, text).unwrap();
            let (_, problems) = read_all(directory.path());
            assert!(
                problems.len() == 1 && problems[0].contains(expected),
                "{problems:?}"
            );
            assert!(
                problems[0].contains(&path.display().to_string()),
                "{problems:?}"
            );
        }
    }
}
