//! `weft lab show` tests the policies as they are, however they were edited just before.

use serde_json::Value;

use super::{Turn, text, weft};

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn each_edit_is_in_force_when_the_lab_is_shown() {
    let _turn = Turn::take();
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples");
    let [app, policy] = ["app", "db-policy"].map(|name| format!("{examples}/{name}.yaml"));
    let up = weft(&["lab", "up", "--nodes", "2", "--policy", &app, &policy]);
    assert!(up.status.success(), "{}", text(&up.stderr));

    for (edit, clients) in [
        ("sed -i 's/app: api/app: web/' db-policy.yaml", &["web"][..]),
        ("mv db-policy.yaml db-policy.yaml.off", &["api", "web"]),
        (
            "mkdir team && cp -p db-policy.yaml.off team/a.yaml",
            &["web"],
        ),
        // In place, with the same length and time.
        (
            "sed 's/app: web/app: api/' team/a.yaml >.new
             touch -r team/a.yaml .new && cp -p .new team/a.yaml",
            &["api"],
        ),
    ] {
        let script = format!("cd /run/weft-lab/policies && {edit}");
        let edited = weft(&["lab", "exec", "web", "--", "sh", "-ec", &script]);
        assert!(edited.status.success(), "{}", text(&edited.stderr));

        let show = weft(&["lab", "show", "--json"]);
        assert!(show.status.success(), "{edit}: {}", text(&show.stderr));
        let matrix: Value = serde_json::from_slice(&show.stdout).unwrap();
        let connections = matrix["connections"].as_array().unwrap().iter();
        let mut reached: Vec<_> = connections
            .filter(|one| one["to"] == "default/db" && one["reached"] == true)
            .filter_map(|one| one["from"].as_str()?.strip_prefix("default/"))
            .collect();
        reached.sort_unstable();
        assert_eq!(reached, clients, "{edit}: {matrix:#}");
    }
}
