//! Taking over the addresses of deleted Nodes, and freeing their blocks.

use super::*;

#[tokio::test(start_paused = true)]
async fn deleted_node_has_exactly_one_successor() {
    step_clock();
    let server = three_nodes();
    let mut running = Vec::new();
    for name in ["a", "b", "c"] {
        let members: Vec<_> = ["a", "b", "c"].into_iter().filter(|n| *n != name).collect();
        running.push(Running::start(&server, name, &members));
    }
    let written = |name: &&str| server.record().contains_key(&format!("node.{name}"));
    eventually("all are written down", || {
        ["a", "b", "c"].iter().all(written)
    })
    .await;
    for running in &running {
        running.actions.unconfirmed.store(true, Relaxed);
    }
    drop(running.pop());
    for status in [409, 500, 429] {
        server.fail("patch", Fault::Status(status));
    }
    server.delete_node("c");
    let total = |running: &[Running]| running.iter().filter(|r| !r.removed().is_empty()).count();
    eventually("somebody takes over", || total(&running) > 0).await;
    tokio::time::sleep(2 * GRACE).await;
    assert_eq!(total(&running), 1, "exactly one");
    assert!(server.record().contains_key("heir.uid-c"));
    // After the other nodes confirm, the entries are removed.
    for running in &running {
        running.actions.members.lock().unwrap().clear();
    }
    eventually("it is signed off", || {
        !server.record().contains_key("node.c") && !server.record().contains_key("heir.uid-c")
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn deleted_successor_is_replaced() {
    step_clock();
    let server = three_nodes_with_record().await;
    server.set_node("d", "uid-d", "192.0.2.4");
    let cluster = client(&server);
    let write = [
        ("node.c".to_owned(), Some("uid-c")),
        ("heir.uid-c".to_owned(), Some("d")),
    ];
    cluster.change_record(None, &write).await.unwrap();
    let running = Running::start(&server, "a", &["c"]);
    server.delete_node("c");
    tokio::time::sleep(3 * GRACE).await;
    assert!(running.removed().is_empty(), "that is node d's");
    server.delete_node("d");
    eventually("a takes it upon itself", || running.removed() == ["c"]).await;
}

#[tokio::test(start_paused = true)]
async fn returning_node_keeps_its_addresses() {
    step_clock();
    let server = three_nodes_with_record().await;
    let running = Running::start(&server, "a", &["b", "c"]);
    let cluster = client(&server);
    let write = [("node.c".to_owned(), Some("uid-c"))];
    cluster.change_record(None, &write).await.unwrap();
    // Within the grace period, as a new Node with the same name.
    server.delete_node("c");
    tokio::time::sleep(GRACE / 2).await;
    server.set_node("c", "uid-c2", "192.0.2.3");
    tokio::time::sleep(2 * GRACE).await;
    assert!(running.removed().is_empty());
    // A member that was never a Node is not removed.
    running
        .actions
        .members
        .lock()
        .unwrap()
        .insert("outsider".parse().unwrap());
    tokio::time::sleep(2 * GRACE).await;
    assert!(running.removed().is_empty());
    assert!(!server.record().keys().any(|key| key.starts_with("heir.")));
}

/// The watch hangs, so the node seems deleted, but the server still has it.
#[tokio::test(start_paused = true)]
async fn removal_first_checks_that_the_node_is_absent() {
    step_clock();
    let server = three_nodes_with_record().await;
    let cluster = client(&server);
    let write = [("node.c".to_owned(), Some("uid-c"))];
    cluster.change_record(None, &write).await.unwrap();
    server.delete_node("c");
    for _ in 0..2 {
        server.fail("watch", Fault::Hang);
    }
    let running = Running::start(&server, "a", &["c"]);
    running.until_connected(&["192.0.2.2"]).await;
    server.set_node("c", "uid-c2", "192.0.2.3");
    eventually("it looked", || server.requests("get node") > 0).await;
    tokio::time::sleep(GRACE).await;
    assert!(running.removed().is_empty());
}

/// Without its entry in the record, a deleted node would have no successor.
#[tokio::test(start_paused = true)]
async fn nodes_register_again_after_the_record_was_deleted() {
    step_clock();
    let server = three_nodes();
    let _running = ["a", "b"].map(|name| Running::start(&server, name, &[]));
    let written = || {
        let record = server.record();
        ["node.a", "node.b"]
            .iter()
            .all(|key| record.contains_key(*key))
    };
    eventually("both are written down", written).await;
    server.delete_record();
    eventually("both are again", written).await;
}

/// The router was killed after it had taken over a deleted node's addresses.
#[tokio::test(start_paused = true)]
async fn restarted_successor_removes_finished_entries() {
    step_clock();
    let server = three_nodes_with_record().await;
    server.write_record("node.x", "uid-x");
    server.write_record("heir.uid-x", "a");
    let _running = Running::start(&server, "a", &["b", "c"]);
    eventually("it is signed off", || {
        let record = server.record();
        record.contains_key("deleted.x") && !record.contains_key("heir.uid-x")
    })
    .await;
}

/// A deleted node's block returns to the pool after a day, and a node that returns later learns
/// that.
#[tokio::test(start_paused = true)]
async fn block_of_a_deleted_node_is_freed_after_a_day() {
    step_clock();
    let server = three_nodes();
    let client = client(&server);
    let data = [("range", "10.32.0.0/12"), ("deleted.x", "1000")];
    let data = data.map(|(key, value)| (key.to_owned(), value.to_owned()));
    client.create_record(data.into()).await.unwrap();
    let view = RangeView {
        range: Some(RangeId::new(1, 1)),
        blocks: [("x".parse().unwrap(), 3)].into(),
        ..RangeView::default()
    };
    let a = Running::start_with(&server, "a", &[], view);
    let x = ["x".parse().unwrap()];
    eventually("it is freed", || *a.actions.forgotten.lock().unwrap() == x).await;
    // The record does not grow with every node that ever existed.
    eventually("the record forgets x", || {
        let record = server.record();
        !record.keys().any(|key| key.ends_with(".x"))
    })
    .await;

    server.set_node("x", "uid-x", "192.0.2.9");
    let x = Running::start_with(&server, "x", &[], RangeView::default());
    let told = || *x.actions.freed.lock().unwrap();
    eventually("x asks the others", || told() == Some(None)).await;
}

/// The block was freed shortly before.
#[tokio::test(start_paused = true)]
async fn returning_node_learns_that_its_block_was_freed() {
    step_clock();
    let server = three_nodes_with_record().await;
    server.write_record("deleted.a", "1000");
    server.write_record("freed.a", "3");
    let a = Running::start_with(&server, "a", &[], without(&["b", "c"]));
    let told = || *a.actions.freed.lock().unwrap();
    eventually("a is told", || told() == Some(Some(3))).await;
}

/// Until the record shows that the node is back, another node may free its block.
#[tokio::test(start_paused = true)]
async fn returning_node_registers_before_it_uses_its_block() {
    step_clock();
    let server = three_nodes_with_record().await;
    server.write_record("deleted.a", "1000");
    for _ in 0..3 {
        server.fail("patch", Fault::Status(500));
    }
    let view = RangeView {
        awaits_record: true,
        ..without(&["b", "c"])
    };
    let a = Running::start_with(&server, "a", &[], view);
    a.actions.disk_full.store(true, Relaxed);
    let told = || a.actions.freed.lock().unwrap().take() == Some(Some(0));
    eventually("it may use its block", told).await;
    let record = server.record();
    assert!(record.contains_key("node.a") && !record.contains_key("deleted.a"));
    eventually("it is told again", told).await;
}
