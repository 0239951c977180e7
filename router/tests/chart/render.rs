//! Runs `helm template`, and finds the parts of its result.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use k8s_openapi::api::apps::v1::DaemonSet;
use serde_json::Value;

use crate::CHART;

/// Kubernetes objects by kind and name.
pub(crate) type Objects = BTreeMap<String, Value>;

/// What helm installs with these values.
pub(crate) fn chart(values: &Value) -> Objects {
    file(&values.to_string()).unwrap()
}

/// What helm installs with this file of values, or its error.
pub(crate) fn file(text: &str) -> Result<Objects, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    set(&["-f", file.path().to_str().unwrap()])
}

/// What helm installs with these flags, or its error. Checks the types of the `DaemonSet`.
pub(crate) fn set(flags: &[&str]) -> Result<Objects, String> {
    let found = objects(&helm(&[&["template", "weft", CHART], flags].concat())?);
    let mut daemonset = daemonset(&found).clone();
    // The API server accepts numbers as quantities, but k8s-openapi does not.
    daemonset["spec"]["template"]["spec"]["containers"][0]["resources"].take();
    let unknown = |path: serde_ignored::Path<'_>| panic!("unknown field {path}");
    let _: DaemonSet = serde_ignored::deserialize(&daemonset, unknown).unwrap();
    Ok(found)
}

pub(crate) fn helm(arguments: &[&str]) -> Result<String, String> {
    let output = Command::new("helm").args(arguments).output();
    let output = output.expect("cannot run helm: install it, or run .ci/run");
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout).unwrap()),
        false => Err(String::from_utf8(output.stderr).unwrap()),
    }
}

pub(crate) fn copy_chart(to: &Path) {
    let copied = Command::new("cp").args(["-r", CHART]).arg(to).status();
    assert!(copied.unwrap().success());
}

pub(crate) fn yaml(path: &str) -> Value {
    serde_saphyr::from_str(&fs::read_to_string(path).unwrap()).unwrap()
}

pub(crate) fn daemonset(found: &Objects) -> &Value {
    found
        .values()
        .find(|one| one["kind"] == "DaemonSet")
        .unwrap()
}

pub(crate) fn pod(found: &Objects) -> &Value {
    &daemonset(found)["spec"]["template"]["spec"]
}

pub(crate) fn container(found: &Objects) -> &Value {
    &pod(found)["containers"][0]
}

/// The item of a list with this name, or null.
pub(crate) fn named<'a>(list: &'a Value, name: &str) -> &'a Value {
    let mut items = list.as_array().unwrap().iter();
    let found = items.find(|item| item["name"] == name);
    found.unwrap_or(&Value::Null)
}

/// The objects by kind and name.
pub(crate) fn objects(text: &str) -> Objects {
    let objects: Vec<Value> = serde_saphyr::from_multiple(text).unwrap();
    let name = |object: &Value| {
        let [kind, name] = [&object["kind"], &object["metadata"]["name"]].map(Value::as_str);
        format!("{} {}", kind.unwrap(), name.unwrap())
    };
    objects
        .into_iter()
        .map(|object| (name(&object), object))
        .collect()
}
