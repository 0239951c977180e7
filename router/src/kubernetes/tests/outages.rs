//! Nodes that are off, and nodes that return.

use serde_json::json;

use super::*;

fn set_off(server: &ApiServer, name: &str, taint: &str, ready: &str) {
    let mut node = server.node(name);
    let key = format!("node.kubernetes.io/{taint}");
    node["spec"] = json!({"taints": [{"key": key, "effect": "NoExecute"}]});
    node["status"]["conditions"] = json!([{"type": "Ready", "status": ready}]);
    server.set("nodes", node);
}

/// Starts the reconciler of a node that a peer admits.
async fn admitted(server: &ApiServer, name: &str, members: &[&str]) -> Running {
    let running = Running::start(server, name, members);
    running.actions.admitted.store(true, Relaxed);
    let key = format!("admitted.{name}");
    eventually("the admission is recorded", || {
        server
            .record()
            .get(&key)
            .is_some_and(|value| value == "yes")
    })
    .await;
    running
}

#[tokio::test(start_paused = true)]
async fn i1_only_a_silent_node_that_is_out_of_service_is_taken_over() {
    step_clock();
    let server = three_nodes_with_record().await;
    drop(admitted(&server, "c", &[]).await);
    let running = admitted(&server, "a", &["c"]).await;
    for (taint, ready) in [("unreachable", "Unknown"), ("out-of-service", "True")] {
        set_off(&server, "c", taint, ready);
        tokio::time::sleep(3 * GRACE).await;
        assert!(running.removed().is_empty(), "{taint}");
    }
    // Nor does a successor count that is off itself.
    server.write_record("heir.uid-c", "b");
    set_off(&server, "b", "out-of-service", "False");
    set_off(&server, "c", "out-of-service", "Unknown");
    eventually("a takes over", || running.removed() == ["c"]).await;
}

#[tokio::test(start_paused = true)]
async fn i1_record_admits_a_returning_node_unless_it_was_removed() {
    step_clock();
    let returns = async |event| {
        let server = three_nodes();
        drop(admitted(&server, "c", &[]).await);
        let peer = admitted(&server, "a", &["c"]).await;
        match event {
            "rmpeer" => drop(peer.actions.remove(vec!["c".parse().unwrap()]).await),
            "taint" => set_off(&server, "c", "out-of-service", "Unknown"),
            "deletion" => server.delete_node("c"),
            "lost record" => server.delete_record(),
            _ => {}
        }
        eventually("the event is recorded", || {
            event == "none"
                || server
                    .record()
                    .get("admitted.c")
                    .is_none_or(|value| value == "no")
        })
        .await;
        drop(peer);
        server.set_node("c", "uid-c", "192.0.2.3");
        let rarely = Duration::from_secs(600);
        let view = RangeView {
            range: Some(RangeId::new(1, 1)),
            ..RangeView::default()
        };
        let running = Running::start_looking(&server, "c", &[], view, rarely);
        tokio::time::sleep(Duration::from_secs(6)).await;
        eventually(event, || {
            running.actions.admitted.load(Relaxed) == (event == "none")
        })
        .await;
    };
    let events = ["none", "rmpeer", "taint", "deletion", "lost record"];
    futures::future::join_all(events.map(returns)).await;
}

/// As after `kubeadm reset`, if the store still has pods of the earlier range.
#[tokio::test(start_paused = true)]
async fn node_with_an_earlier_range_reads_the_record_again() {
    step_clock();
    let server = three_nodes();
    let view = |is_foreign, time| RangeView {
        range: Some(RangeId::new(time, 1)),
        awaits_record: true,
        is_foreign,
        ..RangeView::default()
    };
    let running = Running::start_looking(&server, "a", &[], view(true, 1), 10 * TIMEOUT);
    eventually("the record is read twice", || server.requests("get") > 3).await;
    assert!(server.record().is_empty(), "the earlier range is recorded");
    *running.actions.range.lock().unwrap() = view(false, 2);
    eventually("the node may get a block", || {
        !running.actions.range.lock().unwrap().awaits_record
    })
    .await;
}

/// The node is cut off from its peers, but not from the API server.
#[tokio::test(start_paused = true)]
async fn i1_running_node_leaves_the_trace_of_its_removal() {
    step_clock();
    for is_deleted in [false, true] {
        let server = three_nodes();
        let _running = admitted(&server, "c", &[]).await;
        match is_deleted {
            true => server.set_node("c", "uid-c2", "192.0.2.3"),
            false => server.write_record("admitted.c", "no"),
        }
        eventually("it is revoked", || server.record()["admitted.c"] == "no").await;
        let reads = server.requests("get");
        eventually("it is read", || server.requests("get") > reads + 3).await;
        assert_eq!(server.record()["admitted.c"], "no");
    }
}

#[tokio::test(start_paused = true)]
async fn router_on_trial_records_neither_its_ranges_nor_its_admission() {
    step_clock();
    trial(None, Some("no")).await;
    trial(Some(403), None).await;
}

async fn trial(refusal: Option<u16>, on_trial: Option<&str>) {
    let server = three_nodes();
    server.refuse_registrations(refusal);
    drop(admitted(&server, "a", &[]).await);
    server.write_record("ranges", "former");
    let running = Running::start(&server, "c", &[]);
    running.actions.on_trial.store(true, Relaxed);
    running.actions.admitted.store(true, Relaxed);
    let reads = server.requests("get");
    eventually("it is read", || server.requests("get") > reads + 6).await;
    let written = || {
        [
            server.record()["ranges"] == "dual",
            server.record().get("admitted.c").map(String::as_str) != on_trial,
        ]
    };
    assert_eq!(written(), [false; 2]);
    running.actions.on_trial.store(false, Relaxed);
    eventually("both follow", || written() == [true; 2]).await;
}
