//! Values as people type them: empty, misspelt, or special in YAML.

use serde_json::{Value, json};

use crate::render::{Objects, chart, container, file, pod, set, yaml};
use crate::{CHART, for_all};

/// Each value of `values.yaml`, with its path for `--set`.
fn defaults() -> Vec<(String, Value)> {
    let mut found = Vec::new();
    for (key, value) in yaml(&format!("{CHART}/values.yaml")).as_object().unwrap() {
        found.push((key.clone(), value.clone()));
        let inner = value.as_object().into_iter().flatten();
        found.extend(inner.map(|(inner, value)| (format!("{key}.{inner}"), value.clone())));
    }
    found
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn empty_values_change_nothing() {
    let expected = chart(&json!({}));
    for (path, default) in defaults() {
        let found = set(&["--set", &format!("{path}=null")]);
        assert_eq!(found.unwrap(), expected, "{path}");
        if !default.is_object() {
            let found = set(&["--set", &format!("{path}=")]);
            assert_eq!(found.unwrap(), expected, "{path}");
        }
    }
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn unknown_keys_are_refused() {
    let inner = [
        "imagePullSecrets[0].name",
        "tolerations[0].key",
        "resources.limits",
        "resources.limits.cpu",
        "updateStrategy.type",
        "updateStrategy.rollingUpdate.maxUnavailable",
        "settings.WEFT_MTU",
    ];
    let paths = defaults().into_iter().map(|(path, _)| path);
    for path in paths.chain(inner.map(str::to_owned)) {
        let error = set(&["--set", &format!("{path}X=1")]).unwrap_err();
        let key = path.rsplit('.').next().unwrap();
        assert!(error.contains(&format!("{key}X")), "{error}");
    }
    for key in ["mtu", "MTU", "weft_mtu", "weftMtu", "WEFT-MTU"] {
        let error = set(&["--set", &format!("settings.{key}=1400")]).unwrap_err();
        assert!(error.contains("write settings.WEFT_MTU"), "{error}");
    }
}

/// The values that take text, as YAML around `$`.
const TEXTS: [&str; 9] = [
    "password: $",
    "settings: {WEFT_TAP: $}",
    "annotations: {a: $}",
    "podAnnotations: {a: $}",
    "nodeSelector: {a: $}",
    "tolerations: [{key: a, value: $}]",
    "imagePullSecrets: [{name: $}]",
    "monitoring: {enabled: true, labels: {a: $}}",
    "image: {tag: $}",
];

/// The results of [`TEXTS`], in its order.
fn texts(found: &Objects) -> [Value; 9] {
    let of = |name: &str| found.get(name).unwrap_or(&Value::Null);
    let daemonset = of("DaemonSet weft");
    let image = container(found)["image"].as_str().unwrap();
    [
        &of("Secret weft")["stringData"]["password"],
        &of("ConfigMap weft-settings")["data"]["WEFT_TAP"],
        &daemonset["metadata"]["annotations"]["a"],
        &daemonset["spec"]["template"]["metadata"]["annotations"]["a"],
        &pod(found)["nodeSelector"]["a"],
        &pod(found)["tolerations"][0]["value"],
        &pod(found)["imagePullSecrets"][0]["name"],
        &of("ServiceMonitor weft")["metadata"]["labels"]["a"],
        &json!(image.strip_prefix("weft:")),
    ]
    .map(Value::clone)
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn any_text_arrives_as_written() {
    // What YAML, templates and Helm's splitting of documents treat specially.
    let word = r#"(off|y|null|~|007|1e3|1\.10|---|\{\{ \. \}\}|: | #|[-!&*|>%@'"\\,\[{é\t ]|a)"#;
    let text = format!("{word}{{0,3}}(off|0x1|---|'){word}{{0,2}}(\r?\n{word}{{1,3}})?\n?");
    for_all(
        16,
        &proptest::string::string_regex(&text).unwrap(),
        |text| {
            let values = TEXTS[..8].join("\n").replace('$', &json!(text).to_string());
            let found = texts(&file(&values).unwrap());
            assert_eq!(found[..8], vec![json!(text); 8]);
        },
    );
}

#[test]
#[ignore = "needs Helm: .ci/run"]
fn bare_words_arrive_as_written_or_are_refused() {
    for_all(4, &"[1-9][0-9]{6,14}", |digits| {
        let values = TEXTS.join("\n").replace('$', &digits);
        assert_eq!(texts(&file(&values).unwrap())[..], vec![json!(digits); 9]);
        let flags = format!("password={digits},image.tag={digits}");
        let [password, .., tag] = texts(&set(&["--set", &flags]).unwrap());
        assert_eq!([password, tag], [json!(digits), json!(digits)]);
    });
    for (place, values) in TEXTS.iter().enumerate() {
        for word in ["0", "1.10", "12345678901234567890", "off", "on"] {
            match file(&values.replace('$', word)) {
                Ok(found) => assert_eq!(texts(&found)[place], word, "{values}"),
                Err(error) => assert!(error.contains("put it in quotes"), "{error}"),
            }
        }
    }
}
