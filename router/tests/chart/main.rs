//! Renders the Helm chart in `deploy/helm` with many values. `kubernetes/helm.rs` tests what depends
//! on a running cluster.

#![expect(
    clippy::unwrap_used,
    clippy::unwrap_in_result,
    reason = "any unexpected result fails the test"
)]

mod input;
mod render;

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use ipnet::IpNet;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use router::settings::Options;
use serde_json::{Value, json};

use self::render::{
    Objects, chart, container, copy_chart, daemonset, file, helm, named, objects, pod, set, yaml,
};

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/helm");
const DIGEST: &str = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// The chart without surge, which is how the manifests update.
fn plain(mut values: Value) -> Objects {
    values["updateStrategy"] = json!({ "rollingUpdate": { "maxSurge": 0 } });
    chart(&values)
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn chart_equals_the_manifest() {
    let manifest = fs::read_to_string(format!("{DEPLOY}/weft.yaml")).unwrap();
    assert_eq!(plain(json!({})), objects(&manifest));
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn second_network_equals_its_manifest_and_shares_no_name() {
    let manifest = fs::read_to_string(format!("{DEPLOY}/second-network.yaml")).unwrap();
    let first = plain(json!({ "secondNetwork": "vms" }));
    assert_eq!(first, objects(&manifest));

    let mut ports = Vec::new();
    let mut names = Vec::new();
    for name in ["", "vms", "ROS-2", "no"] {
        let found = chart(&json!({ "secondNetwork": name, "password": "secret" }));
        let pod = pod(&found);
        let secret = &named(&pod["volumes"], "password")["secret"]["secretName"];
        assert!(found.contains_key(&format!("Secret {}", secret.as_str().unwrap())));
        ports.push(pod["containers"][0]["readinessProbe"]["httpGet"]["port"].to_string());
        names.extend(found.into_keys());
    }
    for all in [names, ports] {
        let different: std::collections::BTreeSet<_> = all.iter().collect();
        assert_eq!(different.len(), all.len(), "{all:?}");
    }
    for (value, remedy) in [
        ("secondNetwork=a_b", "choose a name"),
        ("secondNetwork=settings", "choose a name"),
        ("secondNetwork=a,monitoring.enabled=true", "pod network"),
        ("settings.WEFT_NETWORK=vms", "set secondNetwork"),
    ] {
        let error = set(&["--set", value]).unwrap_err();
        assert!(error.contains(remedy), "{error}");
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn values_change_the_manifest() {
    let mut expected = plain(json!({}));
    let daemonset = expected.get_mut("DaemonSet weft").unwrap();
    daemonset["metadata"]["annotations"] = json!({ "a": "b" });
    daemonset["spec"]["updateStrategy"]["rollingUpdate"]["maxUnavailable"] = json!("10%");
    let template = &mut daemonset["spec"]["template"];
    template["metadata"]["annotations"]["c"] = json!("d");
    let spec = &mut template["spec"];
    spec["nodeSelector"]["weft"] = json!("yes");
    spec["imagePullSecrets"] = json!([{ "name": "one" }, { "name": "two" }]);
    for containers in ["initContainers", "containers"] {
        spec[containers][0]["image"] = json!(format!("example:5000/weft:2@{DIGEST}"));
        spec[containers][0]["imagePullPolicy"] = json!("Always");
    }
    for volume in spec["volumes"].as_array_mut().unwrap() {
        if let Some(name) = volume["name"].as_str().unwrap().strip_prefix("cni-") {
            volume["hostPath"]["path"] = json!(format!("/{name}"));
        }
    }
    let found = chart(&json!({
        "annotations": { "a": "b" },
        "podAnnotations": { "c": "d" },
        "updateStrategy": { "rollingUpdate": { "maxUnavailable": "10%", "maxSurge": 0 } },
        "nodeSelector": { "weft": "yes" },
        "imagePullSecrets": [{ "name": "one" }, "two"],
        "image": {
            "repository": "example:5000/weft", "tag": 2, "digest": DIGEST, "pullPolicy": "Always",
        },
        "cni": { "binDir": "/bin", "confDir": "/conf" },
    }));
    assert_eq!(found, expected);

    let manual = chart(&json!({ "updateStrategy": { "type": "OnDelete" } }));
    let strategy = &manual["DaemonSet weft"]["spec"]["updateStrategy"];
    assert_eq!(*strategy, json!({ "type": "OnDelete" }));
    for (word, expected) in [("true", true), ("false", false), ("no", false)] {
        let found = set(&["--set-string", &format!("privileged={word}")]).unwrap();
        let privileged = &container(&found)["securityContext"]["privileged"];
        assert_eq!(*privileged == true, expected, "{word}");
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn drop_reasons_give_no_capability_to_the_router() {
    for (network, name) in [("", "DaemonSet weft"), ("vms", "DaemonSet weft-vms")] {
        let [without, with] = [false, true].map(|is_on| {
            let settings = json!({ "WEFT_RANGE": "10.80.0.0/12" });
            let values =
                json!({ "dropReasons": is_on, "secondNetwork": network, "settings": settings });
            chart(&values)[name]["spec"]["template"]["spec"]["containers"].clone()
        });
        assert_eq!((&with[0], &without[1]), (&without[0], &json!(null)));
        let (router, server) = (&with[0], &with[1]);
        assert_eq!(
            server["securityContext"]["capabilities"]["add"],
            json!(["BPF", "PERFMON"])
        );
        let mounts = router["volumeMounts"].as_array().unwrap();
        assert!(mounts.contains(&server["volumeMounts"][0]), "{server}");
        assert_eq!(server["env"].to_string().contains("vms"), network == "vms");
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn pod_follows_the_rules_of_the_cluster() {
    let term = json!({ "matchExpressions": [{ "key": "a", "operator": "Exists" }] });
    let mut values = json!({
        "podLabels": { "team": 7 },
        "priorityClassName": "network",
        "affinity": { "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [term] },
        } },
        "extraVolumes": [{ "name": "own", "secret": { "secretName": "own", "defaultMode": 256 } }],
        "extraVolumeMounts": [{ "name": "own", "mountPath": "/own/" }],
        "settings": { "WEFT_PASSWORD_FILE": "/own/password", "WEFT_CONFIG": "/own/weft.toml" },
    });
    let found = chart(&values);
    let labels = &daemonset(&found)["spec"]["template"]["metadata"]["labels"];
    assert_eq!(
        *labels,
        json!({ "app.kubernetes.io/name": "weft", "team": "7" })
    );
    for key in ["affinity", "priorityClassName"] {
        assert_eq!(pod(&found)[key], values[key]);
    }
    assert_eq!(
        *named(&pod(&found)["volumes"], "own"),
        values["extraVolumes"][0]
    );
    assert_eq!(
        *named(&container(&found)["volumeMounts"], "own"),
        values["extraVolumeMounts"][0]
    );
    values["settings"]["WEFT_CONFIG"] = json!("/owner/weft.toml");
    for (values, remedy) in [
        (&*values.to_string(), "does not mount"),
        ("podLabels: {app.kubernetes.io/name: a}", "remove it"),
        ("extraVolumes: [{name: password}]", "another name"),
        ("extraVolumeMounts: [{name: a, mountPath: /a}]", "add it"),
        ("namespace: A_b", "invalid namespace"),
    ] {
        let error = file(values).unwrap_err();
        assert!(error.contains(remedy), "{error}");
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn only_the_value_moves_the_namespace() {
    assert_eq!(set(&["--namespace", "net"]).unwrap(), chart(&json!({})));
    for values in ["monitoring.enabled=true", "secondNetwork=vms"] {
        let values = format!("{values},namespace=no,password=a,admissionPolicy=true");
        for (name, object) in set(&["--set", &values]).unwrap() {
            let stays = object.to_string().contains("kube-system");
            assert_eq!(stays, name.ends_with(" weft:pod-cidr"), "{object}");
            assert!(!object["metadata"]["namespace"].is_boolean(), "{object}");
        }
    }
}

/// `.ci/kubectl/chart` tests the policy's effect.
#[test]
#[ignore = "needs Helm: .ci/run"]
fn admission_policy_follows_the_cluster_and_its_switch() {
    let api = "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy";
    for (api, value, expected) in [
        (api, "", true),
        (api, "false", false),
        ("v1", "", false),
        ("v1", "true", true),
    ] {
        let found = set(&["-a", api, "--set", &format!("admissionPolicy={value}")]).unwrap();
        assert_eq!(
            found.contains_key("ValidatingAdmissionPolicy weft.kube-system"),
            expected,
            "{api} {value}"
        );
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn surge_equals_the_patch() {
    // The only list is that of the containers, and has one item.
    fn merge(into: &mut Value, patch: &Value) {
        match patch {
            Value::Object(fields) => fields
                .iter()
                .for_each(|(key, one)| merge(&mut into[key], one)),
            Value::Array(items) if items[0].is_object() => merge(&mut into[0], &items[0]),
            _ => *into = patch.clone(),
        }
    }
    let mut expected = plain(json!({}));
    let patch = yaml(&format!("{DEPLOY}/surge.yaml"));
    merge(expected.get_mut("DaemonSet weft").unwrap(), &patch);
    for rolling in [
        json!({}),
        json!({ "maxSurge": 1 }),
        json!({ "maxSurge": "1", "maxUnavailable": 0 }),
    ] {
        assert_eq!(
            chart(&json!({ "updateStrategy": { "rollingUpdate": rolling } })),
            expected
        );
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn each_setting_reaches_the_router() {
    let all = Options::keys().map(|key| {
        let value = match key {
            // The manifest's pod decides these.
            "name" | "kubernetes" | "network" | "cni_bin_dir" | "cni_conf_dir" => "",
            _ => "/run/weft/a:1",
        };
        (format!("WEFT_{}", key.to_uppercase()), value)
    });
    let mut all: BTreeMap<_, _> = all.collect();
    let found = chart(&json!({ "settings": all }));
    all.retain(|_, value| !value.is_empty());
    assert_eq!(found["ConfigMap weft-settings"]["data"], json!(all));

    for word in ["off", "Off", "no", "false"] {
        let keys = ["SPIN", "WORKER_NICE", "METRICS_ADDRESS", "LOG_LEVEL"];
        let values = keys.map(|key| format!("WEFT_{key}: {word}")).join(", ");
        let settings = check(&file(&format!("settings: {{{values}}}")).unwrap());
        assert!(settings.contains("spin = \"off\""), "{settings}");
    }
    let values =
        "settings: {WEFT_POLICY_MARKS: 0xff000000, WEFT_WORKER_NICE: -5, WEFT_VNI: 1000000,
        WEFT_ENCRYPTION: yes, WEFT_RANGE: [10.80.0.0/12, 'fd32::/48'], https_proxy: a}";
    let found = file(values).unwrap();
    let settings = check(&found);
    for part in ["1000000", "-5", "10.80.0.0/12", "fd32::/48"] {
        assert!(settings.contains(part), "{part}: {settings}");
    }
    let checksum = |found: &Objects| {
        found["DaemonSet weft"]["spec"]["template"]["metadata"]["annotations"].clone()
    };
    let other = file(&values.replace("-5", "-6")).unwrap();
    assert_ne!(checksum(&found), checksum(&other));
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn null_removes_an_entry() {
    let mut expected = chart(&json!({}))["ConfigMap weft-settings"].clone();
    let data = expected["data"].as_object_mut().unwrap();
    data.remove("WEFT_PASSWORD_SECRET").unwrap();
    for found in [
        file("settings: {WEFT_PASSWORD_SECRET: null, WEFT_MTU: ~, WEFT_TYPO: }"),
        set(&["--set", "settings.WEFT_PASSWORD_SECRET=null"]),
        set(&[
            "--set",
            "settings.WEFT_PASSWORD_SECRET=,settings.WEFT_TYPO=",
        ]),
    ] {
        assert_eq!(found.unwrap()["ConfigMap weft-settings"], expected);
    }
    let found = chart(&json!({
        "nodeSelector": { "kubernetes.io/os": null },
        "resources": { "requests": { "cpu": null }, "limits": null },
    }));
    assert_eq!(pod(&found)["nodeSelector"], json!({}));
    let expected = json!({ "requests": { "memory": "64Mi" } });
    assert_eq!(container(&found)["resources"], expected);
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn limits_keep_valid_requests() {
    let units = prop::sample::select(vec![("Mi", 1 << 20), ("M", 1_000_000), ("Gi", 1 << 30)]);
    for_all(12, &(1..200_u32, 1..128_u64, units), |limits| {
        let (millis, count, (unit, bytes)) = limits;
        let cpu = [json!(format!("{millis}m")), json!(f64::from(millis) / 1e3)];
        let cpu = &cpu[usize::from(millis % 2 == 0)];
        let memory = json!(format!("{count}{unit}"));
        let limits = json!({ "cpu": cpu, "memory": memory });
        let mut requests = json!({ "cpu": "100m", "memory": "64Mi" });
        if millis < 100 {
            requests["cpu"] = cpu.clone();
        }
        if count * bytes < 64 << 20 {
            requests["memory"] = memory;
        }
        let found = chart(&json!({ "resources": { "limits": limits } }));
        let expected = json!({ "limits": limits, "requests": requests });
        assert_eq!(container(&found)["resources"], expected);
    });
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn new_nodes_are_tolerated() {
    let not_ready = "node.kubernetes.io/not-ready";
    for own in [
        json!({ "key": "dedicated", "operator": "Exists" }),
        json!({ "operator": "Exists", "effect": "NoExecute" }),
        json!({ "key": not_ready, "effect": "NoExecute", "tolerationSeconds": 1_000_000 }),
    ] {
        let found = chart(&json!({ "tolerations": [own] }));
        let tolerations = pod(&found)["tolerations"].as_array().unwrap();
        assert_eq!(tolerations[0], own);
        for taint in [
            not_ready,
            "node.kubernetes.io/network-unavailable",
            "node.cloudprovider.kubernetes.io/uninitialized",
            "node-role.kubernetes.io/control-plane",
        ] {
            assert!(tolerations.contains(&json!({ "key": taint, "operator": "Exists" })));
        }
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn password_is_a_file_and_restarts_the_routers() {
    let [first, again, second] = [
        json!({ "password": "first" }),
        json!({ "settings": { "WEFT_PASSWORD": "first" } }),
        json!({ "password": "second" }),
    ]
    .map(|values| chart(&values));
    let checksum = |found: &Objects| {
        let template = &found["DaemonSet weft"]["spec"]["template"];
        template["metadata"]["annotations"]["checksum/password"].clone()
    };
    assert_eq!(checksum(&first), checksum(&again));
    assert_ne!(checksum(&first), checksum(&second));
    for (name, object) in &again {
        assert_eq!(object.to_string().contains("first"), name == "Secret weft");
    }

    let existing = chart(&json!({ "existingSecret": "own", "existingSecretKey": "key" }));
    assert!(!existing.contains_key("Secret weft"));
    for (found, name, key) in [(first, "weft", "password"), (existing, "own", "key")] {
        let secret = &named(&pod(&found)["volumes"], "password")["secret"];
        let item = &secret["items"][0];
        assert_eq!([&secret["secretName"], &item["key"]], [name, key]);
        let router = container(&found);
        let mount = named(&router["volumeMounts"], "password");
        // kubelet does not refresh a file that is mounted with subPath.
        assert!(mount["subPath"].is_null());
        let path = [&mount["mountPath"], &item["path"]].map(|part| part.as_str().unwrap());
        let variable = named(&router["env"], "WEFT_PASSWORD_FILE");
        assert_eq!(variable["value"], path.join("/"));
        assert!(named(&router["env"], "WEFT_PASSWORD").is_null());
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn pod_follows_the_settings() {
    for (address, host) in [("[::1]:7000", "::1"), ("0.0.0.0:7000", "127.0.0.1")] {
        let found = chart(&json!({
            "settings": {
                "WEFT_HEALTH_ADDRESS": address,
                "WEFT_METRICS_ADDRESS": "[::]:7001",
                "WEFT_PASSWORD_SECRET": "other",
            },
            "monitoring": { "enabled": true },
        }));
        for probe in ["livenessProbe", "readinessProbe"] {
            let get = &container(&found)[probe]["httpGet"];
            assert_eq!((&get["host"], &get["port"]), (&json!(host), &json!(7000)));
        }
        let service = &found["Service weft-metrics"];
        assert_eq!(service["spec"]["ports"][0]["port"], 7001);
        assert!(found["Role weft"].to_string().contains("\"other\""));
    }
    for (value, is_on) in [
        (json!(true), true),
        (json!("auto"), true),
        (json!("Off"), false),
        (json!(false), false),
    ] {
        let found = chart(&json!({ "settings": { "WEFT_SHORTCUT": value } }));
        let added = &container(&found)["securityContext"]["capabilities"]["add"];
        assert_eq!(added.to_string().contains("BPF"), is_on, "{value}");
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn harmful_values_are_refused_with_a_remedy() {
    let long = format!("password: {}", "a".repeat(1025));
    for (values, remedy) in [
        (r#"password: "a\nb\nc""#, "at most one other"),
        ("password: ' '", "write the password"),
        (&long, "at most 1024 bytes"),
        ("{password: a, existingSecret: b}", "remove one"),
        ("existingSecretKey: a", "set both"),
        ("image: {repository: 'a/weft:1'}", "image.tag"),
        (&format!("image: {{tag: '{DIGEST}'}}"), "image.digest"),
        ("image: {digest: abc}", "sha256:"),
        ("cni: {binDir: relative}", "binDir"),
        ("privileged: maybe", "true or false"),
        ("settings: {WEFT_CNI_BIN_DIR: /a}", "cni.binDir"),
        ("settings: {WEFT_CNI_CONF_DIR: /a}", "cni.confDir"),
        ("settings: {WEFT_NAME: a}", "remove it"),
        ("settings: {WEFT_KUBERNETES: off}", "remove it"),
        ("settings: {WEFT_STATE_DIR: /a}", "/var/lib/weft"),
        ("settings: {WEFT_SOCKET: /a}", "/run/weft"),
        ("settings: {WEFT_HEALTH_ADDRESS: off}", "127.0.0.1:6785"),
        ("settings: {WEFT_MTU: {a: b}}", "WEFT_MTU"),
        (
            "{settings: {WEFT_METRICS_ADDRESS: off}, monitoring: {enabled: true}}",
            "remove one",
        ),
        (
            "resources: {requests: {cpu: 2}, limits: {cpu: 1500m}}",
            "raise the limit",
        ),
        ("resources: {limits: {memory: 1GB}}", "memory"),
        (
            "updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 1}}",
            "set one of them to 0",
        ),
        (
            "updateStrategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 0}}",
            "maxUnavailable",
        ),
    ] {
        let error = file(values).unwrap_err();
        assert!(error.contains(remedy), "{values}: {error}");
    }
}

/// `helm upgrade --reuse-values` replaces `values.yaml` with the values of the installed chart.
#[test]
#[ignore = "needs Helm: .ci/run"]
fn values_of_the_first_chart_work() {
    let values = json!({
        "image": { "repository": "", "tag": format!("1@{DIGEST}"), "pullPolicy": "" },
        "imagePullSecrets": [],
        "password": 123_456,
        "settings": { "WEFT_MTU": 1400, "WEFT_CNI_BIN_DIR": "/opt/cni/bin", "RUST_BACKTRACE": 1 },
        "tolerations": {},
        "resources": {},
        "monitoring": { "enabled": false, "labels": {} },
        "privileged": false,
    });
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("weft");
    copy_chart(&copy);
    fs::write(copy.join("values.yaml"), values.to_string()).unwrap();
    let found = objects(&helm(&["template", "weft", copy.to_str().unwrap()]).unwrap());
    assert_eq!(found, chart(&values));
    assert_eq!(container(&found)["image"], format!("weft:1@{DIGEST}"));
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn missing_file_is_an_error() {
    for (file, value) in [
        ("weft.yaml", "secondNetwork="),
        ("second-network.yaml", "secondNetwork=vms"),
        ("monitoring/alerts.yaml", "monitoring.enabled=true"),
        ("monitoring/scrape.yaml", "monitoring.enabled=true"),
        ("monitoring/weft-dashboard.json", "monitoring.enabled=true"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let copy = dir.path().join("weft");
        copy_chart(&copy);
        fs::remove_file(copy.join(file)).unwrap();
        let error =
            helm(&["template", "weft", copy.to_str().unwrap(), "--set", value]).unwrap_err();
        assert!(error.contains(&format!("lacks its file {file}")), "{error}");
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn chart_with_crlf_line_ends_has_the_same_objects() {
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("weft");
    copy_chart(&copy);
    let convert = ["-type", "f", "-exec", "sed", "-i", r"s/$/\r/", "{}", "+"];
    assert!(
        Command::new("find")
            .arg(&copy)
            .args(convert)
            .status()
            .unwrap()
            .success()
    );
    for value in ["secondNetwork=vms", "monitoring.enabled=true"] {
        let render = |chart| {
            objects(
                &helm(&["template", "weft", chart, "--set", value])
                    .unwrap()
                    .replace('\r', ""),
            )
        };
        assert_eq!(render(copy.to_str().unwrap()), render(CHART), "{value}");
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn chart_works_as_a_subchart() {
    let dir = tempfile::tempdir().unwrap();
    let parent = dir.path();
    fs::create_dir(parent.join("charts")).unwrap();
    copy_chart(&parent.join("charts/weft"));
    let metadata = json!({
        "apiVersion": "v2", "name": "parent", "version": "1.0.0",
        "dependencies": [{ "name": "weft", "version": "*", "condition": "weft.enabled" }],
    });
    fs::write(parent.join("Chart.yaml"), metadata.to_string()).unwrap();
    let values = "{global: {a: b}, weft: {enabled: true, settings: {WEFT_MTU: 1400}}}";
    fs::write(parent.join("values.yaml"), values).unwrap();
    let found = helm(&["template", "parent", parent.to_str().unwrap()]).unwrap();
    let expected = chart(&json!({ "settings": { "WEFT_MTU": 1400 } }));
    assert_eq!(objects(&found), expected);
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn chart_adds_monitoring() {
    let read = |file| fs::read_to_string(format!("{DEPLOY}/monitoring/{file}")).unwrap();
    let mut expected = chart(&json!({}));
    for file in ["scrape.yaml", "alerts.yaml"] {
        for (name, mut object) in objects(&read(file)) {
            object["metadata"]["labels"]["release"] = json!("prometheus");
            expected.insert(name, object);
        }
    }
    let mut found = chart(&json!({
        "monitoring": { "enabled": true, "labels": { "release": "prometheus" } },
    }));
    let dashboard = found.remove("ConfigMap weft-dashboard").unwrap();
    assert_eq!(dashboard["metadata"]["labels"]["grafana_dashboard"], "1");
    let dashboard = dashboard["data"]["weft-dashboard.json"].as_str().unwrap();
    assert_eq!(dashboard.trim_end(), read("weft-dashboard.json").trim_end());
    assert_eq!(found, expected);
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn notes_say_what_to_run() {
    // `helm template` omits the notes, and `helm install --dry-run` of Helm 3 calls a cluster.
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("weft");
    copy_chart(&copy);
    let template = r#"{kind: Notes, metadata: {name: weft},
        text: {{ include "weft/templates/NOTES.txt" . | toJson }} }"#;
    fs::write(copy.join("templates/notes.yaml"), template).unwrap();
    let notes = |values: &str| {
        let printed = helm(&["template", "weft", copy.to_str().unwrap(), "--set", values]);
        let found = objects(&printed.unwrap());
        found["Notes weft"]["text"].as_str().unwrap().to_owned()
    };
    let usual = notes("password=hidden");
    assert!(usual.contains("rollout status") && usual.contains("weft test"));
    assert!(notes("secondNetwork=vms").contains("kubectl weft test --network vms"));
    assert!(!usual.contains("hidden") && !usual.contains("WARNING"));
    assert!(notes("settings.WEFT_PASSWORD_SECRET=").contains("no password"));
    // `kubectl rollout status` refuses that strategy.
    assert!(!notes("updateStrategy.type=OnDelete").contains("rollout status"));
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn platforms_have_their_documented_ranges() {
    let page = fs::read_to_string(format!("{DEPLOY}/../docs/platforms.md")).unwrap();
    let mut files = 0;
    for row in page.lines().filter(|line| line.starts_with("| [")) {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let [pods, services] = [cells[2], cells[3]].map(|net| net.parse::<IpNet>().unwrap());
        assert!(!pods.contains(&services) && !services.contains(&pods));
        let found = match cells[4].trim_matches('`') {
            // The routers take the cluster's range.
            "none" => continue,
            name => {
                files += 1;
                assert!(page.contains(&format!("-f deploy/helm/platforms/{name}")));
                set(&["-f", &format!("{CHART}/platforms/{name}")]).unwrap()
            }
        };
        assert!(check(&found).contains(&format!("\"{pods}\"")), "{row}");
    }
    let all = fs::read_dir(format!("{CHART}/platforms")).unwrap();
    assert_eq!(all.count(), files);
}

/// Runs a test with generated examples.
fn for_all<S: Strategy>(cases: u32, examples: &S, test: impl Fn(S::Value)) {
    let mut runner = TestRunner::new(Config {
        cases,
        max_shrink_iters: 20,
        failure_persistence: None,
        ..Config::default()
    });
    let result = runner.run(examples, |example| {
        test(example);
        Ok(())
    });
    result.unwrap();
}

/// What the router makes of the chart's settings. It must accept them.
fn check(found: &Objects) -> String {
    let data = found["ConfigMap weft-settings"]["data"].as_object();
    let variables = data.into_iter().flatten();
    let output = Command::new(env!("CARGO_BIN_EXE_weft"))
        .args(["run", "--check", "--kubernetes"])
        .env_clear()
        .envs(variables.map(|(name, value)| (name, value.as_str().unwrap())))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
