//! Updates weft's parts of the network configuration, and keeps every other byte.
//!
//! Service meshes and operators add their plugins to the file. Their agents watch it, so a text that
//! is right already must stay as it is, in any formatting.
//!
//! weft's parts are `name`, the versions, the `socket` of `weft-cni`, and its capabilities and those
//! of the [`CHAINED`] plugins. It also adds these plugins, and removes those that it has added.
//! `weft-cni` publishes ports unless another plugin does.

use std::collections::BTreeMap;
use std::ops::Range;

use cni_shim::PORT_MAPPINGS;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::PLUGIN;
use super::chained::CHAINED;

/// The text of a configuration that a runtime can parse, with at least one plugin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Conflist(String);

/// The bytes of a JSON value in the text.
type Span = Range<usize>;

impl Conflist {
    /// The configuration before weft has updated it for the first time.
    pub(super) fn new() -> Self {
        Self(json!({ "plugins": [{ "type": PLUGIN }] }).to_string() + "\n")
    }

    /// Drops a byte order mark, which runtimes refuse.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
        let text = text.trim_start_matches('\u{feff}');
        let list: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let plugins = list["plugins"].as_array().filter(|all| !all.is_empty());
        let plugins = plugins.ok_or("it has no list of plugins")?;
        match plugins.iter().all(|plugin| plugin["type"].is_string()) {
            true => Ok(Self(text.to_owned())),
            false => Err("a plugin has no type".to_owned()),
        }
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// The names of the plugins, in order.
    pub(super) fn types(&self) -> Vec<String> {
        let name = |plugin: Span| Some(self.value(plugin)["type"].as_str()?.to_owned());
        self.plugins().into_iter().filter_map(name).collect()
    }

    /// Updates all but the versions. `is_installed` tells whether a plugin's executable exists.
    pub(super) fn update_plugins(&mut self, socket: &str, is_installed: impl Fn(&str) -> bool) {
        self.set(self.root(), "name", &json!("weft"));
        let ours = self.find(PLUGIN).unwrap_or_else(|| {
            let start = self.plugins()[0].start;
            let entry = json!({ "type": PLUGIN });
            self.0.insert_str(start, &format!("{entry},"));
            0
        });
        let entry = self.plugins().swap_remove(ours);
        if socket != control::DEFAULT_SOCKET || self.member(entry.clone(), "socket").is_some() {
            self.set(entry, "socket", &json!(socket));
        }
        self.set_capability(ours, cni_shim::POD_ANNOTATIONS, true);
        // `weft-cni` takes the runtime's limits for the only ones.
        let is_limit = |plugin| cni_shim::limits_egress(&self.value(plugin));
        let limits_all_pods = self.plugins().into_iter().any(is_limit);
        self.set_capability(ours, cni_shim::BANDWIDTH, !limits_all_pods);
        let mut previous = PLUGIN;
        for (name, capability) in CHAINED {
            let entry = json!({ "type": name, "capabilities": { capability: true } });
            let plugins = self.plugins();
            match (self.find(name), is_installed(name)) {
                (None, true) => {
                    let after = self.find(previous).unwrap_or(0);
                    self.0.insert_str(plugins[after].end, &format!(",{entry}"));
                }
                (Some(at), true) => self.set_capability(at, capability, true),
                (Some(at), false) if self.value(plugins[at].clone()) == entry => {
                    let with_comma = match at {
                        0 => plugins[0].start..plugins[1].start,
                        _ => plugins[at - 1].end..plugins[at].end,
                    };
                    self.0.replace_range(with_comma, "");
                    continue;
                }
                // An entry with an operator's settings stays, although its plugin is missing.
                (_, false) => continue,
            }
            previous = name;
        }
        let maps_ports = |plugin| {
            let plugin = self.value(plugin);
            plugin["type"] != PLUGIN && plugin["capabilities"][PORT_MAPPINGS] == true
        };
        let is_taken = self.plugins().into_iter().any(maps_ports);
        self.set_capability(self.find(PLUGIN).unwrap_or(ours), PORT_MAPPINGS, !is_taken);
    }

    /// Offers these CNI versions, oldest first.
    pub(super) fn update_versions(&mut self, versions: &[&str]) {
        let is_ours = |name: &String| name == PLUGIN || CHAINED.iter().any(|(own, _)| own == name);
        let is_shared = !self.types().iter().all(is_ours);
        // An agent that does not know `cniVersions` would drop it again each time.
        if !is_shared || self.member(self.root(), "cniVersions").is_some() {
            self.set(self.root(), "cniVersions", &json!(versions));
        }
        let current = &self.value(self.root())["cniVersion"];
        // Runtimes without support for `cniVersions` read `cniVersion`, and support 1.0.0 at most.
        let mut old = versions.iter().filter(|version| **version <= "1.0.0");
        if !(is_shared && old.clone().any(|version| current == version)) {
            self.set(self.root(), "cniVersion", &json!(old.next_back()));
        }
    }

    fn set_capability(&mut self, at: usize, capability: &str, is_on: bool) {
        let plugin = self.plugins().swap_remove(at);
        match self.member(plugin.clone(), "capabilities") {
            Some(all) if self.value(all.clone()).is_object() => {
                self.set(all, capability, &json!(is_on));
            }
            _ => self.set(plugin, "capabilities", &json!({ capability: is_on })),
        }
    }

    fn find(&self, name: &str) -> Option<usize> {
        self.types().iter().position(|other| other == name)
    }

    fn root(&self) -> Span {
        self.0.len() - self.0.trim_start().len()..self.0.len()
    }

    fn plugins(&self) -> Vec<Span> {
        let list = self.member(self.root(), "plugins");
        let list: Vec<&RawValue> = list.map(|list| self.read(list)).unwrap_or_default();
        list.into_iter().map(|entry| self.span(entry)).collect()
    }

    /// Of repeated keys the last one counts, as in Go.
    fn member(&self, object: Span, key: &str) -> Option<Span> {
        let members: BTreeMap<String, &RawValue> = self.read(object);
        members.get(key).map(|value| self.span(value))
    }

    fn set(&mut self, object: Span, key: &str, value: &Value) {
        match self.member(object.clone(), key) {
            Some(old) if self.value(old.clone()) == *value => {}
            Some(old) => self.0.replace_range(old, &value.to_string()),
            None => {
                let is_empty = self.value(object.clone()) == json!({});
                let comma = if is_empty { "" } else { "," };
                let member = format!("\"{key}\":{value}{comma}");
                self.0.insert_str(object.start + 1, &member);
            }
        }
    }

    fn value(&self, span: Span) -> Value {
        self.read(span)
    }

    fn read<'a, T: Deserialize<'a> + Default>(&'a self, span: Span) -> T {
        serde_json::from_str(&self.0[span]).unwrap_or_default()
    }

    /// A raw value borrows from the text.
    fn span(&self, part: &RawValue) -> Span {
        let start = part.get().as_ptr().addr() - self.0.as_ptr().addr();
        start..start + part.get().len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::{select, subsequence};

    use super::*;

    /// Entries of other programs, as they write them.
    const THEIRS: [&str; 5] = [
        "{\n  \"name\": \"istio-cni\",\n  \"type\": \"istio-cni\",\n  \"ipam\": {}\n}",
        r#"{"type":"linkerd-cni","linkerd":{"ports":["4191"],"uid":2102,"socket":"x"}}"#,
        r#"{ "type" : "tuning", "sysctl": { "z": "1", "a": "]}," }, "n": 1.50e1 }"#,
        r#"{"type":"caf\u00e9","plugins":[{"type":"weft-cni"}],"big":12345678901234567890123}"#,
        r#"{"type":"portmap","type":"firewall","über":null}"#,
    ];
    const OURS: [&str; 3] = [
        r#"{ "mtu": 1400, "type": "weft-cni", "socket": "/old" }"#,
        r#"{"capabilities": {"portMappings": true}, "type": "portmap"}"#,
        r#"{"type": "bandwidth", "capabilities": {}, "ingressRate": 8}"#,
    ];
    const HEADS: [&str; 3] = [
        r#""name": "weft", "cniVersion": "1.0.0", "cniVersions": ["0.4.0", "1.0.0", "1.1.0"],"#,
        r#""cniVersion": "0.3.1", "name": 7,"#,
        "",
    ];
    const UNKNOWN: &str = r#""disableCheck" :true"#;

    fn updated(text: &str, socket: &str, installed: &[&str], versions: &[&str]) -> String {
        let mut list = Conflist::parse(text.as_bytes()).unwrap();
        list.update_plugins(socket, |name| installed.contains(&name));
        list.update_versions(versions);
        list.0
    }

    proptest! {
        #[test]
        fn only_own_parts_change_and_only_once(
            entries in subsequence([&THEIRS[..], &OURS].concat(), 1..=8).prop_shuffle(),
            head in select(&HEADS[..]),
            space in select(&["", " ", "\n\t", "\r\n  "][..]),
            socket in select(&[control::DEFAULT_SOCKET, "/run/\"other\""][..]),
            installed in subsequence(vec!["portmap", "bandwidth"], 0..=2),
            newest in 1..=3usize,
        ) {
            let versions = &["0.4.0", "1.0.0", "1.1.0"][..newest];
            let update = |text: &str| updated(text, socket, &installed, versions);
            let plugins = entries.join(&format!("{space},{space}"));
            let text = update(&format!(
                "{space}{{{space}{head}\"plugins\":{space}[{space}{plugins}],{UNKNOWN}}}{space}"
            ));

            let theirs = entries.iter().filter(|entry| THEIRS.contains(entry));
            let places: Vec<_> = theirs.chain([&UNKNOWN]).map(|part| text.find(part)).collect();
            prop_assert!(places[0].is_some() && places.is_sorted(), "{text}");

            let list: Value = serde_json::from_str(&text).unwrap();
            let of = |name: &str| {
                let plugins = list["plugins"].as_array().unwrap().iter();
                plugins.filter(|plugin| plugin["type"] == name).collect::<Vec<_>>()
            };
            prop_assert_eq!(&list["name"], "weft");
            prop_assert!(versions.iter().any(|version| list["cniVersion"] == *version));
            prop_assert!(list.get("cniVersions").is_none_or(|all| *all == json!(versions)));
            let ours = of(PLUGIN);
            prop_assert_eq!(ours.len(), 1);
            prop_assert_eq!(ours[0]["socket"].as_str().unwrap_or(control::DEFAULT_SOCKET), socket);
            prop_assert_eq!(ours[0]["mtu"] == 1400, entries.contains(&OURS[0]));
            prop_assert_eq!(&ours[0]["capabilities"][PORT_MAPPINGS], !installed.contains(&"portmap"));
            for (name, capability) in CHAINED {
                let has_settings = name == "bandwidth" && entries.contains(&OURS[2]);
                let is_installed = installed.contains(&name);
                prop_assert_eq!(of(name).len(), usize::from(is_installed || has_settings));
                prop_assert!(!is_installed || of(name)[0]["capabilities"][capability] == true);
            }

            // An agent writes the file again in its own style.
            for again in [text, list.to_string(), format!("{list:#}")] {
                prop_assert_eq!(update(&again), again);
            }
        }

        #[test]
        fn damaged_text_is_refused_or_stays_valid(
            at in any::<prop::sample::Index>(),
            len in 0..40usize,
            filler in select(&["", "[", "]", "{}", "null", ",", "\""][..]),
        ) {
            let mut text = format!("{{{}\"plugins\":[{}]}}", HEADS[0], OURS.join(","));
            let at = at.index(text.len());
            prop_assert!(Conflist::parse(&text.as_bytes()[..at]).is_err(), "half written");
            text.replace_range(at..text.len().min(at + len), filler);
            if Conflist::parse(text.as_bytes()).is_ok() {
                let text = updated(&text, "/socket", &["portmap"], &["1.0.0"]);
                prop_assert_eq!(updated(&text, "/socket", &["portmap"], &["1.0.0"]), text);
            }
        }
    }

    #[test]
    fn egress_limit_for_all_pods_withdraws_the_capability() {
        for (key, is_declared) in [("ingressRate", true), ("egressRate", false)] {
            let ours = json!({ "type": PLUGIN, "capabilities": { "bandwidth": !is_declared } });
            let list = json!({ "plugins": [ours, { "type": "bandwidth", key: 8 }] });
            let text = updated(&list.to_string(), "/socket", &["bandwidth"], &["1.0.0"]);
            let list: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(list["plugins"][0]["capabilities"]["bandwidth"], is_declared);
        }
    }

    #[test]
    fn new_plugins_come_before_those_of_others() {
        let text = "\u{feff}{\"plugins\":[{\"type\":\"weft-cni\"},{\"type\":\"istio-cni\"}]}";
        let text = updated(text, "/socket", &["bandwidth"], &["1.0.0"]);
        let text = updated(&text, "/socket", &["portmap", "bandwidth"], &["1.0.0"]);
        assert!(text.starts_with('{'), "{text}");
        let types = Conflist(text).types();
        assert_eq!(types, [PLUGIN, "portmap", "bandwidth", "istio-cni"]);
    }
}
