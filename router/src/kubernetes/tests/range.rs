//! Starting the range, and keeping it in the cluster's record.

use super::*;

/// All routers of a new cluster start at once, and requests sometimes fail.
#[tokio::test(start_paused = true)]
async fn exactly_one_node_starts_the_range() {
    step_clock();
    let server = three_nodes();
    for kind in ["get", "create", "get"] {
        server.fail(kind, Fault::Status(500));
    }
    let names = ["a", "b", "c"];
    let running = names.map(|name| {
        let others: Vec<_> = names.into_iter().filter(|other| *other != name).collect();
        Running::start_with(&server, name, &[], without(&others))
    });
    let started = || {
        running
            .iter()
            .filter_map(|r| r.actions.range.lock().unwrap().range)
    };
    eventually("the range is started", || started().next().is_some()).await;
    tokio::time::sleep(GRACE).await;
    assert_eq!(started().count(), 1);
    let record = server.record();
    assert_eq!(record["range"], "10.32.0.0/12");
    assert_eq!(record["id"], started().next().unwrap().to_string());
}

/// The record was deleted, or names the range that lost when two met.
#[tokio::test(start_paused = true)]
async fn missing_or_outdated_record_is_written_again() {
    step_clock();
    let server = three_nodes();
    let running = Running::start(&server, "a", &[]);
    eventually("there is a record", || server.record().contains_key("id")).await;
    drop(running);
    let older = RangeId::new(0, 1);
    let view = RangeView {
        range: Some(older),
        ..RangeView::default()
    };
    let _running = Running::start_with(&server, "b", &[], view);
    eventually("it names the older range", || {
        server.record()["id"] == older.to_string()
    })
    .await;
}

/// `weft rmpeer --reset-pool`
#[tokio::test(start_paused = true)]
async fn record_follows_a_pool_reset() {
    step_clock();
    let server = three_nodes();
    let old = RangeId::new(1, 1);
    let view = RangeView {
        range: Some(old),
        ..RangeView::default()
    };
    let rarely = Duration::from_secs(3600);
    let running = Running::start_looking(&server, "a", &[], view, rarely);
    let id = || server.record().get("id").cloned();
    eventually("it names the range", || id() == Some(old.to_string())).await;
    let new = RangeId { reset: 7, ..old };
    running.actions.range.lock().unwrap().range = Some(new);
    running.actions.manual_removal.store(true, Relaxed);
    eventually("it names the new one", || id() == Some(new.to_string())).await;
}

#[tokio::test(start_paused = true)]
async fn different_range_is_refused() {
    step_clock();
    let server = three_nodes();
    let client = client(&server);
    let data = [("range", "10.64.0.0/12"), ("seeds", "b")];
    let data = data.map(|(key, value)| (key.to_owned(), value.to_owned()));
    client.create_record(data.into()).await.unwrap();
    let running = Running::start_with(&server, "a", &[], without(&["b", "c"]));
    eventually("it says why", || {
        let report = running.actions.report.lock().unwrap().clone();
        matches!(report, Some(Report::Trouble(text))
            if text.contains("10.64.0.0/12") && text.contains("--range is 10.32.0.0/12"))
    })
    .await;
    assert_eq!(running.actions.range.lock().unwrap().range, None);
}
