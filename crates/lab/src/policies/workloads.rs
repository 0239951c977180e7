//! The pods that Kubernetes would create for manifests, with the ports that they serve.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use policy::Labels;
use serde_json::Value;

use super::{Identity, MAX_IDENTITIES};

/// Two replicas show whether they reach each other. A third adds nothing.
const MAX_EQUAL_REPLICAS: u64 = 2;

/// The kinds that have pods, each with the JSON pointer to its pods' manifest.
const KINDS: [(&str, &str); 8] = [
    ("Pod", ""),
    ("Deployment", "/spec/template"),
    ("StatefulSet", "/spec/template"),
    ("DaemonSet", "/spec/template"),
    ("ReplicaSet", "/spec/template"),
    ("ReplicationController", "/spec/template"),
    ("Job", "/spec/template"),
    ("CronJob", "/spec/jobTemplate/spec/template"),
];

/// The kind of a workload, and the pointer to its pods' manifest.
fn kind(manifest: &Value) -> Option<(&'static str, &'static str)> {
    let written = manifest["kind"].as_str()?.trim();
    let mut kinds = KINDS.into_iter();
    kinds.find(|(kind, _)| kind.eq_ignore_ascii_case(written))
}

pub(super) fn is_workload(manifest: &Value) -> bool {
    kind(manifest).is_some()
}

/// The pods of all workloads. Policies do not apply to those with `hostNetwork`, so they are left
/// out.
pub(super) fn pods(manifests: &[Value]) -> anyhow::Result<Vec<Identity>> {
    let mut workloads: Vec<(_, Vec<Identity>)> = Vec::new();
    for manifest in manifests {
        let Some((kind, pointer)) = kind(manifest).filter(|_| !has_owner(manifest, manifests))
        else {
            continue;
        };
        let (namespace, name) = name(manifest).with_context(|| format!("invalid {kind}"))?;
        let template = manifest
            .pointer(pointer)
            .filter(|template| template.is_object());
        let template = template.with_context(|| {
            let field = pointer.trim_start_matches('/').replace('/', ".");
            format!("{kind} {name} has no {field}: check its indentation")
        })?;
        let pods = pod(&namespace, &name, template)
            .and_then(|pod| replicas(kind, manifest, &pod))
            .with_context(|| format!("{kind} {name}"))?;
        // As in `kubectl apply`, the latter of two with one name counts.
        let key = (kind, namespace, name);
        workloads.retain(|(other, _)| *other != key);
        if !has_host_network(template) {
            workloads.push((key, pods));
        }
        let count: usize = workloads.iter().map(|(_, pods)| pods.len()).sum();
        ensure!(
            count <= MAX_IDENTITIES,
            "a lab has at most {MAX_IDENTITIES} pods: use fewer workloads"
        );
    }
    let mut pods = Vec::new();
    for pod in workloads.into_iter().flat_map(|(_, pods)| pods) {
        pod.add_to(&mut pods);
    }
    for service in manifests.iter().filter(|one| one["kind"] == "Service") {
        let (namespace, name) = name(service).context("invalid Service")?;
        serve(service, &namespace, &mut pods).with_context(|| format!("Service {name}"))?;
    }
    Ok(pods)
}

/// Whether one of the manifests has created this one, as in the output of `kubectl get all`.
fn has_owner(manifest: &Value, manifests: &[Value]) -> bool {
    let metadata = &manifest["metadata"];
    items(&metadata["ownerReferences"]).any(|owner| {
        manifests.iter().any(|other| {
            is_workload(other)
                && other["kind"] == owner["kind"]
                && other["metadata"]["name"] == owner["name"]
                && other["metadata"]["namespace"] == metadata["namespace"]
        })
    })
}

/// Says what the lab leaves out. A kind may just be misspelt.
pub(super) fn notes(manifests: &[Value]) -> Vec<String> {
    let mut notes = BTreeSet::new();
    for manifest in manifests {
        let written = manifest["kind"].as_str().unwrap_or_default();
        if let Some((kind, pointer)) = kind(manifest) {
            if manifest.pointer(pointer).is_some_and(has_host_network)
                && let Ok((_, name)) = name(manifest)
            {
                notes.insert(format!(
                    "skipping {kind} {name}: policies do not apply with hostNetwork"
                ));
            }
        } else if !["", "Service"].contains(&written) && policy::is_unrelated(manifest) {
            notes.insert(format!("skipping the kind {}", written.escape_debug()));
        }
    }
    notes.into_iter().collect()
}

fn has_host_network(template: &Value) -> bool {
    template["spec"]["hostNetwork"] == true
}

/// The namespace and the name.
fn name(manifest: &Value) -> anyhow::Result<(String, String)> {
    let metadata = &manifest["metadata"];
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-._".contains(letter);
    let text = |field: &str| match &metadata[field] {
        Value::Null => Ok(None),
        Value::String(text) if text.is_empty() => Ok(None),
        Value::String(text) if text.chars().all(is_plain) => Ok(Some(text.clone())),
        other => bail!("metadata.{field} is {other}: must be a text of letters, digits, - and ."),
    };
    let prefix = text("generateName")?.map(|prefix| prefix.trim_end_matches('-').to_owned());
    let name = text("name")?.or(prefix);
    Ok((
        text("namespace")?.unwrap_or_else(|| "default".to_owned()),
        name.context("it has no metadata.name: give it one")?,
    ))
}

fn pod(namespace: &str, name: &str, template: &Value) -> anyhow::Result<Identity> {
    let mut pod = Identity {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        labels: labels(&template["metadata"]["labels"])?,
        ports: Vec::new(),
    };
    let spec = &template["spec"];
    let sidecars = items(&spec["initContainers"]).filter(|one| one["restartPolicy"] == "Always");
    let containers = items(&spec["containers"]).chain(sidecars);
    for port in containers.flat_map(|container| items(&container["ports"])) {
        let (protocol, number) = (protocol(port)?, number(port, "containerPort")?);
        pod.serve(port["name"].as_str(), protocol, number);
    }
    Ok(pod)
}

/// The copies of a workload's pod, with the labels that its controller adds.
fn replicas(kind: &str, manifest: &Value, pod: &Identity) -> anyhow::Result<Vec<Identity>> {
    let count = match (kind, &manifest["spec"]["replicas"]) {
        ("DaemonSet", _) => MAX_EQUAL_REPLICAS,
        (_, Value::Null) => 1,
        (_, count) => count
            .as_u64()
            .with_context(|| format!("invalid replicas {count}: must be a number from 0 on"))?,
    };
    let is_stateful = kind == "StatefulSet";
    // Policies can tell the pods of a StatefulSet apart. One too many is enough to be refused.
    let limit = match is_stateful {
        true => MAX_IDENTITIES as u64 + 1,
        false => MAX_EQUAL_REPLICAS,
    };
    let first = manifest["spec"]["ordinals"]["start"].as_u64().unwrap_or(0);
    let replicas = (first..first.saturating_add(count.min(limit))).map(|index| {
        let mut pod = pod.clone();
        if is_stateful {
            pod.name += &format!("-{index}");
            pod.label("statefulset.kubernetes.io/pod-name", pod.name.clone());
            pod.label("apps.kubernetes.io/pod-index", index.to_string());
        } else if kind == "Job" {
            pod.label("job-name", pod.name.clone());
            pod.label("batch.kubernetes.io/job-name", pod.name.clone());
        }
        pod
    });
    Ok(replicas.collect())
}

/// Adds a Service's target ports to the pods that it selects, because `containerPort` is optional.
fn serve(service: &Value, namespace: &str, pods: &mut [Identity]) -> anyhow::Result<()> {
    let selector = labels(&service["spec"]["selector"])?;
    let is_selected = |pod: &Identity| {
        let mut wanted = selector.iter();
        !selector.is_empty()
            && pod.namespace == namespace
            && wanted.all(|(key, value)| pod.labels.get(key) == Some(value))
    };
    for port in items(&service["spec"]["ports"]) {
        let number = match &port["targetPort"] {
            // The name of a container's port.
            Value::String(_) => continue,
            target if target.is_null() || *target == 0 => number(port, "port")?,
            _ => number(port, "targetPort")?,
        };
        let protocol = protocol(port)?;
        for pod in pods.iter_mut().filter(|pod| is_selected(pod)) {
            pod.serve(None, protocol, number);
        }
    }
    Ok(())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn labels(labels: &Value) -> anyhow::Result<Labels> {
    let labels: Option<Labels> = serde_json::from_value(labels.clone())
        .with_context(|| format!("invalid labels {labels}: write each value in quotes"))?;
    Ok(labels.unwrap_or_default())
}

fn protocol(port: &Value) -> anyhow::Result<policy::Protocol> {
    Ok(port["protocol"].as_str().unwrap_or("TCP").parse()?)
}

fn number(port: &Value, field: &str) -> anyhow::Result<u16> {
    let written = &port[field];
    let number = written.as_u64().and_then(|number| number.try_into().ok());
    number.filter(|number| *number > 0).with_context(|| {
        format!("invalid {field} {written}: must be from 1 to 65535, without quotes")
    })
}
