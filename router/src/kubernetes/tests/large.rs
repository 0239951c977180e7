//! Clusters with more Nodes than one page.

use std::collections::BTreeMap;

use super::*;
use crate::inventory::Nodes;
use crate::kubernetes::cluster::{
    BlockTask, MOST_TARGETS, block_tasks, deleted_key, node_key, targets,
};

const NODES: usize = 130;

fn name(number: usize) -> String {
    format!("n{number:03}")
}

async fn cluster() -> ApiServer {
    let server = ApiServer::start();
    for number in 0..NODES {
        server.set_node(
            &name(number),
            &format!("uid-{number}"),
            &format!("192.0.2.{number}"),
        );
    }
    let data = [("range".to_owned(), "10.32.0.0/12".to_owned())];
    client(&server).create_record(data.into()).await.unwrap();
    server
}

fn reach(running: &Running, numbers: std::ops::Range<usize>) {
    *running.actions.reached.lock().unwrap() = numbers.map(name).collect();
}

async fn until_known(running: &Running, nodes: usize) {
    eventually("the router knows its Nodes", || {
        running.actions.nodes.load(Relaxed) == nodes
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn router_dials_few_nodes_and_none_that_it_reaches() {
    step_clock();
    let server = cluster().await;
    let running = Running::start(&server, "n000", &[]);
    eventually("it dials", || running.connected().len() == MOST_TARGETS).await;
    reach(&running, 0..NODES - 1);
    running.until_connected(&["192.0.2.129"]).await;
}

#[tokio::test(start_paused = true)]
async fn new_router_finds_the_only_other_one_beyond_the_first_page() {
    step_clock();
    let server = cluster().await;
    server.write_record(&node_key("n125"), "uid-125");
    let running = Running::start_with(&server, "n120", &[], RangeView::default());
    running.until_connected(&["192.0.2.125"]).await;
}

#[test]
fn each_unreached_node_gets_its_turn() {
    for count in 1..50 {
        let peers: BTreeMap<_, _> = (0..count)
            .map(|number| (name(number), IpAddr::from([0; 4])))
            .collect();
        let all: BTreeSet<_> = peers.keys().cloned().collect();
        let rounds =
            (0..count.div_ceil(MOST_TARGETS)).map(|round| targets(peers.clone(), &all, 77 + round));
        assert_eq!(
            BTreeSet::from_iter(rounds.flat_map(BTreeMap::into_keys)),
            all
        );
    }
}

#[tokio::test(start_paused = true)]
async fn later_names_watch_all_nodes_only_while_they_need_them() {
    step_clock();
    let server = cluster().await;
    server.write_record(&node_key("n125"), "uid-125");
    server.write_record(&node_key("n003"), "uid-3");
    let running = Running::start(&server, "n120", &["n125"]);
    reach(&running, 0..100);
    until_known(&running, 101).await;
    eventually("it registers", || server.record().contains_key("node.n120")).await;
    tokio::time::sleep(GRACE * 3).await;
    assert_eq!((running.removed(), running.connected()), (vec![], vec![]));

    running.actions.selects_nodes.store(true, Relaxed);
    until_known(&running, NODES).await;
    running.actions.selects_nodes.store(false, Relaxed);
    until_known(&running, 101).await;
    // The first Nodes have no routers.
    reach(&running, 100..NODES);
    until_known(&running, NODES).await;
}

#[tokio::test(start_paused = true)]
async fn many_deleted_nodes_need_one_takeover_and_leave_no_key() {
    step_clock();
    let server = cluster().await;
    let gone: Vec<_> = (200..250).map(name).collect();
    for name in &gone {
        server.write_record(&node_key(name), name);
    }
    // The first was deleted before it had joined the pool.
    let members: Vec<_> = gone[1..].iter().map(String::as_str).collect();
    let view = RangeView {
        range: Some(RangeId::new(1, 1)),
        blocks: members
            .iter()
            .map(|name| (name.parse().unwrap(), 1))
            .collect(),
        ..RangeView::default()
    };
    // The node with the lowest name is down.
    let running = Running::start_with(&server, "n001", &members, view);
    running.actions.admitted.store(true, Relaxed);
    reach(&running, 2..NODES);
    let keys = |prefix: &str| {
        server
            .record()
            .keys()
            .filter(|key| key.contains(prefix))
            .count()
    };
    eventually("all are taken over", || keys("deleted.") == gone.len()).await;
    for name in &gone {
        server.write_record(&deleted_key(name), "1000");
    }
    eventually("their keys are gone", || keys(".n2") == 0).await;
    assert_eq!(
        running.actions.forgotten.lock().unwrap().len(),
        members.len()
    );
    assert_eq!(running.actions.takeovers.load(Relaxed), 2);
}

#[test]
fn earlier_freed_block_does_not_hide_a_later_one() {
    let record = [("freed.b", "1"), ("deleted.b", "1000")];
    let record = record
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    let tasks = |now| {
        block_tasks(
            &record,
            &Nodes::new(),
            &[("b".parse().unwrap(), 3)].into(),
            now,
        )
    };
    assert_eq!(tasks(1000), []);
    assert_eq!(tasks(100_000), [BlockTask::Free("b".into(), 3)]);
}
