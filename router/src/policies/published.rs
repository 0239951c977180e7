//! The policy files that a network's admin signs for all hosts: JSON, compressed with LZ4.
//!
//! They have only the manifests that apply on the admin. Other objects in its files, such as Secrets,
//! stay there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use control::policy_files::{self, Role};
use mesh::{MAX_POLICIES, Statement, Topic};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::unread::Scope;
use super::{Name, files};
use crate::settings::Settings;
use crate::state::{Defaults, StateFile};

/// Largest JSON in bytes.
const MAX_JSON: usize = 16 << 20;

/// The files, by their paths below the admin's directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    pub(super) files: BTreeMap<String, PublishedFile>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PublishedFile {
    pub(super) manifests: Vec<Value>,
    /// Whom it may concern, if the admin has never read a valid version.
    pub(super) unread: Option<Scope>,
    /// Whether it is from a former admin. Each manifest applies until this one has its own.
    pub(super) is_inherited: bool,
}

impl Published {
    /// Decodes what an admin has signed. If that fails, it may concern everybody.
    pub fn of(statement: Option<&Statement>) -> Self {
        let decode = |content: &[u8]| {
            let (len, packed) = content.split_first_chunk()?;
            let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;
            let json = (len <= MAX_JSON).then(|| lz4_flex::block::decompress(packed, len))?;
            serde_json::from_slice(&json.ok()?).ok()
        };
        let unreadable = || {
            let file = PublishedFile {
                unread: Some(Scope::All),
                ..PublishedFile::default()
            };
            let files = [("unreadable.yaml".to_owned(), file)].into();
            Self { files }
        };
        statement.map_or_default(|one| decode(one.content()).unwrap_or_else(unreadable))
    }

    /// The content to sign.
    pub(super) fn encode(&self) -> anyhow::Result<Vec<u8>> {
        let json = serde_json::to_vec(self)?;
        let packed = lz4_flex::block::compress_prepend_size(&json);
        ensure!(
            json.len() <= MAX_JSON && packed.len() <= MAX_POLICIES,
            "they have {} KB, and {} KB when compressed, while the limits are {} and {}",
            json.len() >> 10,
            packed.len() >> 10,
            MAX_JSON >> 10,
            MAX_POLICIES >> 10
        );
        Ok(packed)
    }

    /// The files of a new admin, and what they lack of these.
    pub(super) fn replaced_by(mut self, mut own: BTreeMap<String, PublishedFile>) -> Self {
        let names = own.values().flat_map(|file| &file.manifests);
        let names = BTreeSet::from_iter(names.filter_map(|manifest| Name::of(manifest).ok()));
        for (mut path, mut file) in std::mem::take(&mut self.files) {
            let is_replaced = |one: &Value| Name::of(one).is_ok_and(|name| names.contains(&name));
            file.manifests.retain(|manifest| !is_replaced(manifest));
            file.unread.take_if(|_| own.contains_key(&path));
            file.is_inherited = true;
            if !file.manifests.is_empty() || file.unread.is_some() {
                while own.contains_key(&path) {
                    path.insert_str(0, "former/");
                }
                own.insert(path, file);
            }
        }
        Self { files: own }
    }

    /// Writes the manifests that a directory lacks, so that a new admin can edit them. Returns the
    /// number of files.
    ///
    /// # Errors
    /// The directory cannot be read, or a file cannot be written.
    pub fn write_missing(self, directory: &Path) -> anyhow::Result<usize> {
        let mut count = 0;
        for (name, file) in self.replaced_by(files::read_all(directory)?).files {
            let mut parts = Path::new(&name).components();
            let is_inside = parts.all(|part| matches!(part, Component::Normal(_)));
            let path = directory.join(&name);
            // In place of an invalid file, a valid one would let the waiting containers start.
            if !file.is_inherited || file.unread.is_some() || !is_inside || path.exists() {
                continue;
            }
            let mut text = "# From the former admin.\n".to_owned();
            for manifest in &file.manifests {
                text += &format!("---\n{}", serde_saphyr::to_string(manifest)?);
            }
            // The router ignores this name, so it never reads half of the file.
            let draft = path.with_added_extension("tmp");
            fs::create_dir_all(path.parent().unwrap_or(directory))
                .and_then(|()| fs::write(&draft, text))
                .and_then(|()| fs::rename(&draft, &path))
                .with_context(|| format!("cannot write {}", path.display()))?;
            count += 1;
        }
        Ok(count)
    }
}

/// What this host has last got from its admin. If the file is damaged, peers send it again.
pub fn stored(state_dir: &Path) -> Option<Arc<Statement>> {
    let bytes = StateFile::Published.read(state_dir)?;
    Statement::verify(Topic::Policies, &bytes).map(Arc::new)
}

/// Whether a directory that need not exist may have policies.
pub(super) fn has_files(directory: &Path) -> bool {
    match policy_files::list(directory) {
        Ok(files) => files.values().any(|(role, _)| *role == Role::Manifests),
        Err(error) => error.kind() != ErrorKind::NotFound || directory.is_symlink(),
    }
}

/// The directory that applies without a setting.
pub(super) fn default_directory(settings: &Settings, defaults: Defaults) -> Option<PathBuf> {
    let directory = settings.default_policies();
    directory.filter(|_| defaults.policy_directory)
}

/// Turns policies on at a start, if the default directory or the admin has any.
pub fn adopt(settings: &mut Settings) {
    if settings.kubernetes || settings.has_policies {
        return;
    }
    let defaults = Defaults::load(&settings.state_dir);
    let follows = settings.admin_policies.unwrap_or(defaults.admin_policies);
    let of_admin = stored(&settings.state_dir).filter(|_| follows);
    if !Published::of(of_admin.as_deref()).files.is_empty()
        || default_directory(settings, defaults).is_some_and(|directory| has_files(&directory))
    {
        settings.use_policies();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::policies::parse;

    #[test]
    fn new_admin_gets_files_with_the_same_manifests_and_none_outside() {
        let manifests = vec![
            json!({"apiVersion": "v1", "kind": "Namespace",
                "metadata": {"name": "no", "labels": {"a": "010", "b": "true"}}}),
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": {"name": "db"}, "spec": {"podSelector": {}, "ingress": [{}], "egress": []}}),
        ];
        let dir = tempfile::tempdir().unwrap();
        let inside = dir.path().join("policies");
        let outside = dir.path().join("absolute.yaml").display().to_string();
        let file = PublishedFile {
            manifests: manifests.clone(),
            ..PublishedFile::default()
        };
        let write = |name: &str| {
            let files = [(name.to_owned(), file.clone())].into();
            Published { files }.write_missing(&inside).unwrap()
        };
        assert_eq!([write("../up.yaml"), write(&outside)], [0, 0]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

        // The new admin has other policies in a file of the same name.
        fs::create_dir(&inside).unwrap();
        let own = "{apiVersion: v1, kind: Namespace, metadata: {name: own}}";
        fs::write(inside.join("db.json"), own).unwrap();
        assert_eq!([write("db.json"), write("db.json")], [1, 0]);
        let written = fs::read_to_string(inside.join("former/db.json")).unwrap();
        let (read, problems) = parse(&written).unwrap();
        assert_eq!(problems, [""; 0]);
        assert_eq!(Vec::from_iter(read.into_iter().map(|one| one.1)), manifests);
        assert_eq!(fs::read_to_string(inside.join("db.json")).unwrap(), own);
    }
}
