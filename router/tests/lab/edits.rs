//! `weft lab show` waits until the routers enforce the policies, after an edit or a restart.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixListener;
use std::process::Stdio;

use lab::probe::eventually;
use serde_json::Value;

use super::{Turn, command, kill_second_router, text, weft};

fn start_lab() {
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples");
    let [app, policy] = ["app", "db-policy"].map(|name| format!("{examples}/{name}.yaml"));
    let up = weft(&["lab", "up", "--nodes", "2", "--policy", &app, &policy]);
    assert!(up.status.success(), "{}", text(&up.stderr));
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn each_edit_is_in_force_when_the_lab_is_shown() {
    let _turn = Turn::take();
    start_lab();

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

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn restarting_router_is_waited_for() {
    let _turn = Turn::take();
    start_lab();
    let (socket, hidden) = ("/run/weft-lab/node1/weft.sock", "/run/weft-lab/hidden");
    fs::rename(socket, hidden).unwrap();
    let listener = UnixListener::bind(socket).unwrap();
    listener.set_nonblocking(true).unwrap();

    let mut show = command(&["lab", "show"]);
    let show = show.stdout(Stdio::null()).stderr(Stdio::piped());
    let show = show.spawn().unwrap();
    let mut accepted = None;
    eventually("the lab asks the router", || {
        accepted = listener.accept().ok();
        accepted.is_some()
    });
    // As a router that ends before it answers.
    let mut request = BufReader::new(accepted.unwrap().0);
    request.read_line(&mut String::new()).unwrap();
    fs::rename(hidden, socket).unwrap();
    drop((request, listener));

    let shown = show.wait_with_output().unwrap();
    assert!(shown.status.success(), "{}", text(&shown.stderr));
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn dead_router_is_not_waited_for() {
    let _turn = Turn::take();
    start_lab();
    kill_second_router();

    let show = weft(&["lab", "show"]);

    let said = text(&show.stderr);
    assert_eq!(show.status.code(), Some(1), "{said}");
    assert!(said.contains("the router of node2 has ended"), "{said}");
    assert!(said.contains("node2/router.log"), "{said}");
}
