//! Selects the network of new pods, by a CNI configuration that sorts before those of both.
//!
//! It is a copy of the selected one, with an entry that ends the other network's pods. The old file
//! stays, because its daemon would write it again. containerd does not notice a symbolic link.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use cni_shim::{BANDWIDTH, DELETE_FOR, PORTMAP};
use serde_json::{Value, json};

use crate::install::{
    CONFLIST, PLUGIN, SELECTED_CONFLIST, configurations, remove_selected, write_conflist,
};
use crate::old_networks::is_old_conflist;

/// The name of the old network's configuration.
pub(super) fn old_file(dir: &Path) -> anyhow::Result<Option<String>> {
    let names = configurations(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    Ok(names.into_iter().find(|name| is_old_conflist(name)))
}

/// Gives new pods to weft or to the old network. `has_pods`: weft has pods on this node.
pub(super) fn select(
    dir: &Path,
    old_file: &str,
    is_switched: bool,
    has_pods: bool,
) -> anyhow::Result<()> {
    if !is_switched && !has_pods && old_file < CONFLIST {
        return Ok(remove_selected(dir)?);
    }
    let old = read(&dir.join(old_file))?;
    let current = read(&dir.join(SELECTED_CONFLIST)).unwrap_or_default();
    let selected = match is_switched {
        true => {
            let own = with_plugins(
                read(&dir.join(CONFLIST))?,
                [deletion(old["name"].as_str().unwrap_or_default())],
            );
            // The agent of a service mesh edits the first file.
            with_chained(
                own,
                if current["name"] == "weft" {
                    &current
                } else {
                    &old
                },
            )
        }
        false => with_plugins(old, [deletion("weft")]),
    };
    if current != selected {
        write_conflist(&dir.join(SELECTED_CONFLIST), &selected.to_string())?;
        tracing::info!(network = %selected["name"], "network for new pods selected");
    }
    Ok(())
}

/// Reads a list of plugins, or the configuration of a single one as such a list.
fn read(file: &Path) -> anyhow::Result<Value> {
    let failed = || format!("cannot read {}", file.display());
    let found: Value =
        serde_json::from_slice(&fs::read(file).with_context(failed)?).with_context(failed)?;
    anyhow::ensure!(found["name"].is_string(), "{}: it has no name", failed());
    Ok(match found["plugins"].is_array() {
        true => found,
        false => {
            json!({"name": found["name"], "cniVersion": found["cniVersion"], "plugins": [found]})
        }
    })
}

/// Leaves new pods to weft's own file, which inherits the chained plugins.
pub(super) fn end_selection(dir: &Path) -> anyhow::Result<()> {
    let (selected, own) = (dir.join(SELECTED_CONFLIST), dir.join(CONFLIST));
    if selected.exists() && own.exists() {
        let before = read(&own)?;
        let after = with_chained(before.clone(), &read(&selected)?);
        if after != before {
            write_conflist(&own, &after.to_string())?;
        }
    }
    Ok(remove_selected(dir)?)
}

/// Adds the plugins that others have chained to another list, or pods would bypass their mesh.
fn with_chained(mut list: Value, old: &Value) -> Value {
    let is_missing = |plugin: &&Value| {
        let kind = &plugin["type"];
        kind != PORTMAP && kind != BANDWIDTH && plugins(&list).all(|has| has["type"] != *kind)
    };
    let chained: Vec<_> = plugins(old).skip(1).filter(is_missing).cloned().collect();
    if !chained.is_empty() {
        // They are known to support the old list's version. 0.3.1 only corrects the text of 0.3.0.
        let version = old["cniVersion"].as_str().unwrap_or_default().max("0.3.1");
        (list["cniVersion"], list["cniVersions"]) = (json!(version), json!([version]));
    }
    with_plugins(list, chained)
}

fn plugins(list: &Value) -> impl Iterator<Item = &Value> {
    list["plugins"].as_array().into_iter().flatten()
}

fn with_plugins(mut list: Value, more: impl IntoIterator<Item = Value>) -> Value {
    list["plugins"] = plugins(&list).cloned().chain(more).collect();
    list
}

fn deletion(network: &str) -> Value {
    json!({"type": PLUGIN, DELETE_FOR: network})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_file_has_the_selected_network_and_ends_the_pods_of_the_other() {
        let list = json!({"name": "old", "cniVersion": "0.3.0", "plugins": [
            {"type": "any"}, {"type": "portmap"}, {"type": "istio-cni"},
        ]});
        let single = json!({"name": "old", "cniVersion": "0.3.1", "type": "any"});
        for (name, old) in [
            ("10-weave.conflist", &list),
            ("calico.conflist", &list),
            ("10-flannel.conf", &single),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path();
            let own = json!({"name": "weft", "plugins": [{"type": PLUGIN}]});
            for (name, content) in [(name, old), (CONFLIST, &own)] {
                fs::write(dir.join(name), content.to_string()).unwrap();
            }
            for (is_switched, has_pods) in [
                (false, false),
                (true, false),
                (true, true),
                (false, true),
                (false, false),
            ] {
                select(dir, &old_file(dir).unwrap().unwrap(), is_switched, has_pods).unwrap();
                let first = read(&dir.join(&configurations(dir).unwrap()[0])).unwrap();
                let (selected, other) = if is_switched {
                    ("weft", "old")
                } else {
                    ("old", "weft")
                };
                let has = |key, value| plugins(&first).any(|plugin| plugin[key] == value);
                assert_eq!(first["name"], selected, "{name}");
                assert!(
                    has(DELETE_FOR, other) || !is_switched && !has_pods,
                    "{first}"
                );
                assert_eq!(has("type", "istio-cni"), *old == list, "{first}");
            }
            assert_eq!(fs::read_to_string(dir.join(name)).unwrap(), old.to_string());
            select(dir, name, true, true).unwrap();
            end_selection(dir).unwrap();
            let last = fs::read_to_string(dir.join(CONFLIST)).unwrap();
            assert!(
                last.contains("istio-cni") == (*old == list) && !last.contains(DELETE_FOR),
                "{last}"
            );
        }
    }
}
