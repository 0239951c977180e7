//! The commands of "Remove a node" in `docs/kubectl.md`.

use crate::{
    all_routers_say, await_takeover, delete_pods_of, documented_in, eventually, json,
    register_again, sh, worker,
};

pub(crate) fn removed_node_stays_out_until_it_is_let_in() {
    let (name, node) = worker();
    let run = |block| {
        let commands = documented_in("kubectl.md", ("Remove a node", block));
        let commands = commands.replace("node7", &name);
        sh(&format!("PATH=$PWD/deploy:$PATH\n{commands}"))
    };
    let register = || {
        sh(&format!(
            "printf 'apiVersion: v1\\nkind: Node\\nmetadata: {{name: {name}}}' |
            kubectl --as system:node:{name} --as-group system:nodes create --dry-run=server -f - 2>&1 || true"
        ))
    };
    let answer = sh("deploy/kubectl-weft remove misspelt 2>&1 || true");
    assert!(answer.contains("no Node or peer"), "{answer}");

    assert_eq!(run(0), format!("{name} removed."));
    let status = json("deploy/kubectl-weft status -o json");
    let mut peers = status["peers"].as_array().into_iter().flatten();
    assert!(
        peers.all(|peer| peer["name"] != name || peer["state"] != "up"),
        "{status}"
    );
    let answer = register();
    assert!(answer.contains("was removed with"), "{answer}");
    delete_pods_of(&name);
    await_takeover(&name);

    // The Secret stays, so the router has to publish its identity.
    run(1);
    eventually("the kubelet may register", || {
        register().contains("created")
    });
    register_again(node);
    eventually("health is good", || all_routers_say("health     good"));

    sh("kubectl -n kube-system delete secret weft.removed");
    eventually("the conditions are gone", || {
        !sh("kubectl get nodes -o json").contains("WeftEnforcesRemovals")
    });
}
