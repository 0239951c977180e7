//! Checks `deploy/` against the types of the Kubernetes API, the router's settings and its API
//! requests, and tests the image script.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

#[path = "kubernetes/pages.rs"]
mod pages;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{ConfigMap, PodSpec, Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde::de::DeserializeOwned;
use serde_json::Value;

const VERSION: &str = env!("CARGO_PKG_VERSION");

fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy")
}

/// The content of a file. A relative path begins in `deploy`.
fn content(file: impl AsRef<Path>) -> String {
    let path = deploy().join(file);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"))
}

/// All files and symbolic links below a directory.
fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = dir.read_dir().unwrap().map(Result::unwrap);
    entries
        .flat_map(|entry| match entry.file_type().unwrap().is_dir() {
            true => files(&entry.path()),
            false => vec![entry.path()],
        })
        .collect()
}

/// The objects of a manifest.
fn objects(file: &str) -> Vec<Value> {
    let text = content(file);
    serde_saphyr::from_multiple(&text).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// Parses an object as its type. Unknown fields are errors, because they are probably misspelt.
fn read<T: DeserializeOwned>(object: &Value) -> T {
    let mut unknown = Vec::new();
    let read = serde_ignored::deserialize(object, |path| unknown.push(path.to_string()));
    let read = read.unwrap_or_else(|error| panic!("{error} in {object}"));
    assert!(unknown.is_empty(), "unknown fields {unknown:?} in {object}");
    read
}

fn one(kind: &str) -> Value {
    let mut found = objects("weft.yaml")
        .into_iter()
        .filter(|object| object["kind"] == kind);
    let object = found.next().unwrap_or_else(|| panic!("no {kind}"));
    assert!(found.next().is_none(), "more than one {kind}");
    object
}

fn pod(object: &Value) -> PodSpec {
    read::<DaemonSet>(object)
        .spec
        .unwrap()
        .template
        .spec
        .unwrap()
}

#[test]
fn every_object_is_valid() {
    let mut kinds = BTreeSet::new();
    for file in [
        "weft.yaml",
        "second-network.yaml",
        "uninstall.yaml",
        "admission.yaml",
    ] {
        for object in objects(file) {
            let kind = object["kind"].as_str().unwrap().to_owned();
            match kind.as_str() {
                "ServiceAccount" => drop(read::<ServiceAccount>(&object)),
                "ClusterRole" => drop(read::<ClusterRole>(&object)),
                "ClusterRoleBinding" => drop(read::<ClusterRoleBinding>(&object)),
                "Role" => drop(read::<Role>(&object)),
                "RoleBinding" => drop(read::<RoleBinding>(&object)),
                "ConfigMap" => drop(read::<ConfigMap>(&object)),
                "CustomResourceDefinition" => drop(read::<CustomResourceDefinition>(&object)),
                "DaemonSet" => drop(read::<DaemonSet>(&object)),
                "NetworkAttachmentDefinition" => {
                    let config = object["spec"]["config"].as_str().unwrap();
                    let config: Value = serde_json::from_str(config).unwrap();
                    assert_eq!(config["name"], object["metadata"]["name"]);
                }
                "Secret" => {
                    // Applying the manifest again must not overwrite the password.
                    let secret = read::<Secret>(&object);
                    assert_eq!((secret.data, secret.string_data), (None, None));
                }
                "ValidatingAdmissionPolicy" => drop(read::<ValidatingAdmissionPolicy>(&object)),
                "ValidatingAdmissionPolicyBinding" => {
                    drop(read::<ValidatingAdmissionPolicyBinding>(&object));
                }
                kind => panic!("{kind} is not checked"),
            }
            kinds.insert(kind);
        }
    }
    assert_eq!(kinds.len(), 12);
    let listed = objects("kustomization.yaml");
    assert_eq!(
        listed[0]["resources"],
        serde_json::json!(["weft.yaml", "admission.yaml"])
    );
}

#[test]
#[should_panic(expected = "unknown fields")]
fn misspelt_field_is_found() {
    let mut object = one("DaemonSet");
    object["spec"]["template"]["spec"]["hostNetwrok"] = Value::Bool(true);
    read::<DaemonSet>(&object);
}

/// Each verb is used in `router::kube`.
#[test]
fn rbac_only_allows_what_is_used() {
    let rules = |rules: Option<Vec<PolicyRule>>| -> BTreeSet<String> {
        let each = |rule: PolicyRule| {
            let names = rule.resource_names.unwrap_or_default().join(",");
            let resources = rule.resources.unwrap_or_default().join(",");
            rule.verbs
                .into_iter()
                .map(move |verb| format!("{verb} {resources} {names}").trim().to_owned())
        };
        rules.unwrap().into_iter().flat_map(each).collect()
    };
    assert_eq!(
        rules(read::<ClusterRole>(&one("ClusterRole")).rules),
        BTreeSet::from(
            [
                "get nodes",
                "get replicasets,statefulsets",
                "list nodes",
                "watch nodes",
                "patch nodes/status",
                "create events",
                "patch events",
                "list services",
                "list pods,namespaces",
                "watch pods,namespaces",
                "list networkpolicies",
                "watch networkpolicies",
                "list clusternetworkpolicies,adminnetworkpolicies,baselineadminnetworkpolicies",
                "watch clusternetworkpolicies,adminnetworkpolicies,baselineadminnetworkpolicies",
            ]
            .map(str::to_owned)
        )
    );
    assert_eq!(
        rules(read::<Role>(&one("Role")).rules),
        BTreeSet::from(
            [
                "create configmaps",
                "get configmaps weft",
                "get configmaps kube-proxy,kubeadm-config",
                "patch configmaps weft",
                "get registrations",
                "list registrations",
                "create registrations",
                "patch registrations",
                "delete registrations",
                "get secrets weft-password",
                "patch secrets weft-password",
                "get secrets weft.removed",
                "list secrets weft.removed",
                "watch secrets weft.removed",
            ]
            .map(str::to_owned)
        )
    );
    assert_eq!(router::kube::record_of(&Default::default()), "weft");
}

#[test]
fn second_network_cannot_change_nodes_or_the_cni_configuration() {
    for object in objects("second-network.yaml") {
        if object["kind"] == "ClusterRole" {
            let rules = read::<ClusterRole>(&object).rules.unwrap().into_iter();
            let rules = rules.map(|rule| [rule.resources.unwrap(), rule.verbs].concat().join(" "));
            let rules: Vec<_> = rules.collect();
            assert_eq!(rules, ["nodes get list watch", "events create patch"]);
        }
        assert!(!object.to_string().contains("/etc/cni"), "{object}");
    }
}

/// Otherwise `kubectl exec` and `kubectl logs` print which container they selected.
#[test]
fn kubectl_selects_the_container_of_the_router() {
    let object = one("DaemonSet");
    let annotations = &object["spec"]["template"]["metadata"]["annotations"];
    let default = &annotations["kubectl.kubernetes.io/default-container"];
    assert_eq!(*default, pod(&object).containers[0].name);
}

#[test]
fn kubectl_describe_shows_why_a_container_ended() {
    let all = ["weft.yaml", "second-network.yaml", "uninstall.yaml"]
        .map(objects)
        .concat();
    for pod in all.iter().filter(|one| one["kind"] == "DaemonSet").map(pod) {
        for container in pod.init_containers.iter().flatten().chain(&pod.containers) {
            let policy = container.termination_message_policy.as_deref();
            assert_eq!(policy, Some("FallbackToLogsOnError"), "{}", container.name);
        }
    }
}

#[test]
fn pod_has_least_privilege_and_highest_priority() {
    let pod = pod(&one("DaemonSet"));
    assert_eq!(pod.host_network, Some(true));
    assert_eq!((pod.host_pid, pod.host_ipc), (None, None));
    assert_eq!(
        pod.priority_class_name.as_deref(),
        Some("system-node-critical")
    );
    for container in &pod.containers {
        let security = container.security_context.clone().unwrap();
        assert_eq!(security.privileged, None);
        assert_eq!(security.allow_privilege_escalation, Some(false));
        assert_eq!(security.read_only_root_filesystem, Some(true));
        let capabilities = security.capabilities.unwrap();
        assert_eq!(capabilities.drop, Some(vec!["ALL".to_owned()]));
        let add = ["NET_ADMIN", "SYS_NICE", "DAC_OVERRIDE", "BPF"].map(str::to_owned);
        assert_eq!(capabilities.add, Some(add.to_vec()));
        let resources = container.resources.clone().unwrap();
        assert!(resources.requests.is_some() && resources.limits.is_none());
        let mounts = container.volume_mounts.clone().unwrap();
        let programs = mounts.iter().find(|mount| mount.name == "cni-bin");
        assert_eq!(programs.unwrap().read_only, Some(true));
    }
}

#[test]
fn manifest_for_krew_matches_its_archive() {
    let dir = tempfile::tempdir().unwrap();
    let mut pack = Command::new(deploy().join("krew"));
    pack.arg(dir.path()).arg("https://example.org/team/weft");
    assert!(pack.status().unwrap().success());
    let manifest: Value = serde_saphyr::from_str(&content(dir.path().join("krew.yaml"))).unwrap();
    let [uri, sum, bin] =
        ["uri", "sha256", "bin"].map(|key| manifest["spec"]["platforms"][0][key].as_str().unwrap());
    let release = format!("https://example.org/team/weft/releases/download/v{VERSION}/");
    let file = uri.strip_prefix(&release).unwrap();
    let script =
        format!("echo '{sum}  {file}' | sha256sum -c; tar -xzf {file}; ls LICENSE; ./{bin} -h");
    let installed = Command::new("sh")
        .args(["-ec", &script])
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(installed.status.success(), "{installed:?}");
}

/// Kubespray gives the directories to the user `kube`.
#[test]
fn exactly_the_containers_that_write_cni_directories_ignore_their_owner() {
    let all = ["weft.yaml", "second-network.yaml", "uninstall.yaml"]
        .map(objects)
        .concat();
    for pod in all
        .iter()
        .filter(|object| object["kind"] == "DaemonSet")
        .map(pod)
    {
        for container in pod
            .init_containers
            .into_iter()
            .flatten()
            .chain(pod.containers)
        {
            let mut mounts = container.volume_mounts.iter().flatten();
            let writes =
                mounts.any(|one| one.name.starts_with("cni-") && one.read_only != Some(true));
            let added = container
                .security_context
                .unwrap()
                .capabilities
                .unwrap()
                .add;
            let overrides = added.iter().flatten().any(|name| name == "DAC_OVERRIDE");
            assert_eq!(overrides, writes, "{}", container.name);
        }
    }
}

/// The API server may be given by name, and the cluster's DNS server waits for weft.
#[test]
fn router_uses_the_resolver_of_the_node() {
    let policy = pod(&one("DaemonSet")).dns_policy;
    assert_eq!(policy.as_deref(), Some("Default"));
}

/// A node with a wrong new password still seems ready for its first seconds.
#[test]
fn rolling_update_waits_for_stable_readiness() {
    let text = one("DaemonSet");
    let updated = read::<DaemonSet>(&text).spec.unwrap();
    let container = &pod(&text).containers[0];
    let probe = container.readiness_probe.clone().unwrap();
    assert_eq!(probe.failure_threshold, Some(1));
    assert!(updated.min_ready_seconds > probe.period_seconds.map(|period| 2 * period));
}

/// All variables are valid settings, and together they make a router start.
#[test]
fn settings_in_the_manifest_are_valid() {
    let pod = pod(&one("DaemonSet"));
    let container = &pod.containers[0];
    let mut env: BTreeMap<String, String> = read::<ConfigMap>(&one("ConfigMap")).data.unwrap();
    for variable in container.env.clone().unwrap() {
        env.insert(
            variable.name,
            variable.value.unwrap_or_else(|| "node-1".to_owned()),
        );
    }
    // These are not settings.
    for name in ["WEFT_PASSWORD", "POD_NAME", "POD_NAMESPACE"] {
        env.remove(name);
    }
    let keys: Vec<_> = router::settings::Options::keys().collect();
    for name in env.keys() {
        let key = name.strip_prefix("WEFT_").unwrap().to_lowercase();
        assert!(keys.contains(&key.as_str()), "{name} is no setting");
    }
    let output = Command::new(env!("CARGO_BIN_EXE_weft"))
        .args(["run", "--check"])
        .env_clear()
        .envs(&env)
        .output()
        .unwrap();
    let words = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{words}");

    // The probes must match the router's ports, and the volumes its directories.
    let settings = String::from_utf8(output.stdout).unwrap();
    for probe in [&container.liveness_probe, &container.readiness_probe] {
        let get = probe.clone().unwrap().http_get.unwrap();
        let (host, port) = (get.host.unwrap(), serde_json::to_string(&get.port).unwrap());
        assert!(settings.contains(&format!("health_address = \"{host}:{port}\"")));
    }
    let mounts = container.volume_mounts.clone().unwrap();
    let mounts: BTreeSet<_> = mounts.into_iter().map(|mount| mount.mount_path).collect();
    for (key, path) in [
        ("state_dir", "/var/lib/weft"),
        ("socket", "/run/weft/weft.sock"),
        ("cni_bin_dir", "/opt/cni/bin"),
        ("cni_conf_dir", "/etc/cni/net.d"),
    ] {
        assert!(
            settings.contains(&format!("{key} = \"{path}\"")),
            "{settings}"
        );
        assert!(
            mounts.iter().any(|mount| path.starts_with(mount.as_str())),
            "{path} is not mounted"
        );
    }
}

#[test]
fn settings_in_the_packages_are_valid() {
    let mut weft = Command::new(env!("CARGO_BIN_EXE_weft"));
    let weft = weft
        .args(["run", "--check", "--allow-anyone", "--config"])
        .env_clear();
    let output = weft.arg(deploy().join("weft.toml")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let settings = String::from_utf8(output.stdout).unwrap();
    assert!(settings.contains("cni_conf_dir = \"/etc/cni/net.d\""));
}

/// The image only contains two stripped binaries and their licences. `.ci/release` tests the image
/// for two architectures.
#[test]
fn image_is_reproducible_and_has_binaries_and_licences() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("main.rs");
    std::fs::write(&source, "fn main() {}").unwrap();
    for name in ["weft", "weft-cni"] {
        let mut rustc = Command::new("rustc");
        let rustc = rustc.arg("-g").arg(&source).arg("-o");
        let built = rustc.arg(dir.path().join(name)).status().unwrap();
        assert!(built.success());
    }
    let build = |out: &str| {
        let out = dir.path().join(out);
        let output = Command::new(deploy().join("image"))
            .arg("-b")
            .arg(dir.path())
            .arg("-o")
            .arg(&out)
            .args(["-t", "weft:test"])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        std::fs::read(out).unwrap()
    };
    assert_eq!(build("one.tar"), build("two.tar"));

    let tar = |args: &[&str]| {
        let output = Command::new("tar")
            .args(args)
            .current_dir(dir.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    let manifest: Value =
        serde_json::from_slice(&tar(&["-xOf", "one.tar", "./manifest.json"])).unwrap();
    let manifest = &manifest[0];
    assert_eq!(manifest["RepoTags"][0], "docker.io/library/weft:test");
    let config = format!("./{}", manifest["Config"].as_str().unwrap());
    let config: Value = serde_json::from_slice(&tar(&["-xOf", "one.tar", &config])).unwrap();
    let layer = manifest["Layers"][0].as_str().unwrap();
    assert_eq!(
        config["rootfs"]["diff_ids"][0],
        format!("sha256:{}", layer.strip_prefix("blobs/sha256/").unwrap())
    );
    tar(&["-xf", "one.tar", &format!("./{layer}")]);
    let listing = String::from_utf8(tar(&["-tf", layer])).unwrap();
    let files: Vec<_> = listing
        .lines()
        .filter(|line| !line.ends_with('/'))
        .collect();
    let expected = [
        "usr/local/bin/weft",
        "usr/local/bin/weft-cni",
        "usr/share/doc/weft/copyright",
        "usr/share/doc/weft/third-party-notices",
    ];
    assert_eq!(files, expected);
    tar(&["-xf", layer]);
    let text = |file: &str| std::fs::read_to_string(dir.path().join(file)).unwrap();
    assert!(text(expected[2]).contains("END OF TERMS AND CONDITIONS"));
    let notices = text(expected[3]);
    for linked in [
        "\n======== ring ",
        "\nkube ",
        "Chris Pettitt",
        "Rust standard",
        "glibc",
    ] {
        assert!(notices.contains(linked), "{linked}");
    }
    for not_linked in ["\nproptest ", "\nserde_derive ", "\nhostnet "] {
        assert!(!notices.contains(not_linked), "{not_linked}");
    }
    // Debuggers find the separate symbols by the name of the file.
    tar(&["-xf", "one-debug.tar"]);
    for name in ["weft", "weft-cni"] {
        let sections = |file: &str| {
            let output = Command::new("objdump")
                .args(["-h", file])
                .current_dir(dir.path())
                .output()
                .unwrap();
            String::from_utf8(output.stdout).unwrap()
        };
        let stripped = sections(&format!("usr/local/bin/{name}"));
        assert!(!stripped.contains(".debug_line"), "{stripped}");
        assert!(stripped.contains(".gnu_debuglink"), "{stripped}");
        let symbols = sections(&format!("{name}.debug"));
        assert!(symbols.contains(".debug_line"), "{symbols}");
    }
    // The manifest names the image that the script builds.
    let pod = pod(&one("DaemonSet"));
    assert_eq!(pod.containers[0].image, Some(format!("weft:{VERSION}")));
}

#[test]
fn units_of_all_networks_are_alike() {
    let settings = |unit: &str| -> Vec<String> {
        let lines = unit
            .lines()
            .filter(|line| !line.starts_with('#') && !line.starts_with("Description"));
        lines.map(str::to_owned).collect()
    };
    let further = include_str!("../../deploy/weft@.service");
    let further = further
        .replace("@%i", "")
        .replace("%i.", "")
        .replace(" --network %i", "");
    assert_eq!(
        settings(&further),
        settings(include_str!("../../deploy/weft.service"))
    );
}

/// Flux leaves them out of its archive of a repository.
#[test]
fn no_file_is_a_symbolic_link() {
    for file in files(&deploy()) {
        assert!(!file.is_symlink(), "{file:?}");
    }
}

/// Helm reads no file outside the chart.
#[test]
fn copies_in_the_chart_are_current() {
    for file in [
        "weft.yaml",
        "second-network.yaml",
        "admission.yaml",
        "monitoring/alerts.yaml",
        "monitoring/scrape.yaml",
        "monitoring/weft-dashboard.json",
    ] {
        assert!(
            content(file) == content(format!("helm/{file}")),
            "the copy differs: cp deploy/{file} deploy/helm/{file}"
        );
    }
}

/// With an equal version, package managers skip the update and nodes keep the old image.
#[test]
fn version_differs_from_the_last_release() {
    let script = content("../.ci/last-release");
    let last = script
        .lines()
        .find_map(|line| line.strip_prefix("version="));
    let last = last
        .expect("no line version= in .ci/last-release")
        .trim_matches(['"', '\'']);
    assert_ne!(last, VERSION, "raise the version in Cargo.toml");
}

#[test]
fn all_places_name_this_version() {
    let chart = &objects("helm/Chart.yaml")[0];
    assert_eq!([&chart["version"], &chart["appVersion"]], [VERSION; 2]);
    let changelog = content("../CHANGELOG.md");
    let newest = changelog.lines().find_map(|line| line.strip_prefix("## "));
    assert_eq!(newest.unwrap().split(',').next(), Some(VERSION));

    // The names of images, packages and archives.
    let mut pages = files(&deploy().join("../docs"));
    pages.retain(|file| file.extension().is_some_and(|end| end == "md"));
    pages.push("../README.md".into());
    let mut count = 0;
    for file in [pages, files(&deploy())].concat() {
        let text = content(&file);
        for start in ["weft:", "weft-", "weft_", "newTag: "] {
            for rest in text.split(start).skip(1) {
                if rest
                    .split('.')
                    .take(2)
                    .all(|number| number.parse::<u32>().is_ok())
                {
                    // Packages write a pre-release with a tilde.
                    let found = rest.lines().next().unwrap().replace('~', "-");
                    assert!(found.starts_with(VERSION), "{file:?}: {start}{found}");
                    count += 1;
                }
            }
        }
    }
    assert_ne!(count, 0);
}
