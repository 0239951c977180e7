//! The policy files that a network's admin signs for all hosts: JSON, compressed with LZ4.
//!
//! They have only the manifests that apply on the admin. Other objects in its files, such as Secrets,
//! stay there.

use std::collections::BTreeMap;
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
    /// Whether it is from a former admin. It applies until this one has a file of that name.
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

    /// Writes the files that a directory lacks, so that a new admin can edit them. Returns their
    /// number.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write_missing(&self, directory: &Path) -> anyhow::Result<usize> {
        let mut count = 0;
        for (name, file) in &self.files {
            let mut parts = Path::new(name).components();
            let path = directory.join(name);
            if !parts.all(|part| matches!(part, Component::Normal(_))) || path.exists() {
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
        Err(error) => error.kind() != ErrorKind::NotFound,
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
        let names = ["shop/db.yaml", "db.json", "../up.yaml", &outside];
        let files = names.map(|name| (name.to_owned(), file.clone())).into();
        let published = Published { files };
        assert_eq!(published.write_missing(&inside).unwrap(), 2);
        assert_eq!(published.write_missing(&inside).unwrap(), 0);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        for name in &names[..2] {
            let (read, problems) = parse(&fs::read_to_string(inside.join(name)).unwrap()).unwrap();
            assert_eq!(problems, [""; 0]);
            assert_eq!(Vec::from_iter(read.into_iter().map(|one| one.1)), manifests);
        }
    }
}
