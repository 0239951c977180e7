//! Flows, captures and counters have the packets that take the shortcut.

use std::time::Instant;

use control::{Client, FlowQuery, SurveyRequest};
use socket2::Type;

use super::{Talk, fast_cluster};
use crate::capture::{capture, end, wait_for_header};
use crate::cluster::{PATIENCE, counter, eventually};

const PAYLOAD: [u8; 1000] = [0; _];

#[test]
#[ignore = "needs root: .ci/run"]
fn capture_has_every_packet() {
    let world = fast_cluster(2, "vxlan", &[]);
    let talk = Talk::between(Type::DGRAM, &world.pods[0], &world.pods[2]);
    talk.speed_up(&world.nodes);
    for is_killed in [false, true] {
        let mut capture = capture(&world, &["--port", &talk.port.to_string()]);
        wait_for_header(&mut capture);
        (0..100).for_each(|_| talk.round_trip(b"seen"));
        if is_killed {
            capture.kill().unwrap();
            capture.wait().unwrap();
        } else {
            assert_eq!(end(capture).len(), 200);
        }
        talk.speed_up(&world.nodes);
    }
}

#[test]
#[ignore = "needs root: .ci/full"]
fn links_count_every_packet() {
    const PACKETS: u64 = 3000;
    for datapath in ["vxlan", "direct", "userspace"] {
        let world = fast_cluster(2, datapath, &[]);
        let talk = Talk::between(Type::DGRAM, &world.pods[0], &world.pods[2]);
        talk.speed_up(&world.nodes);
        (0..PACKETS).for_each(|_| talk.round_trip(&PAYLOAD));
        for node in &world.nodes {
            eventually(&format!("{datapath}: the packets are counted"), || {
                let status = node.status().unwrap();
                let link = &status.peers[0];
                let bytes = [link.tx_bytes, link.rx_bytes];
                assert!(
                    bytes[0].max(bytes[1]) < PACKETS * 1500,
                    "{datapath}: {link:?}"
                );
                bytes[0].min(bytes[1]) > PACKETS * 1000
                    && link.tx_frames.min(link.rx_frames) > PACKETS
                    && counter(&status, "shortcut_packets") > PACKETS
            });
        }
    }
}

/// Conntrack alone would report one packet a second.
#[test]
#[ignore = "needs root: .ci/run"]
fn flows_have_the_bytes() {
    let world = fast_cluster(1, "vxlan", &[]);
    let talk = Talk::between(Type::STREAM, &world.pods[0], &world.pods[1]);
    talk.speed_up(&world.nodes);
    let router = Client::new(&world.nodes[0].layout.socket, PATIENCE);
    let request = SurveyRequest {
        flows: Some(FlowQuery {
            port: Some(talk.port),
            ..FlowQuery::default()
        }),
        only_flows: true,
        ..SurveyRequest::default()
    };
    let (started, mut sent) = (Instant::now(), 0);
    eventually("the rates are about those of the connection", || {
        (0..500).for_each(|_| talk.round_trip(&PAYLOAD));
        sent += 500 * 1000;
        let rate = sent / (started.elapsed().as_secs() + 1);
        let rows = router.survey(&request).unwrap().flows.rows;
        rows.iter().any(|row| row.sent.min(row.received) > rate / 2)
    });
    assert!(talk.is_fast(&world.nodes[0]));
}

/// The router does not read an idle connection, until the program says that it sends again.
#[test]
#[ignore = "needs root: .ci/run"]
fn packets_after_a_pause_are_counted() {
    let world = fast_cluster(1, "vxlan", &[]);
    let talks = [Type::STREAM, Type::DGRAM].map(|kind| {
        let talk = Talk::between(kind, &world.pods[0], &world.pods[1]);
        talk.speed_up(&world.nodes);
        talk
    });
    // Until the router has found both idle.
    std::thread::sleep(std::time::Duration::from_secs(9));
    let counted = || world.nodes[0].status().unwrap().counters["shortcut_packets"];
    for talk in talks {
        let before = counted();
        (0..500).for_each(|_| talk.round_trip(&PAYLOAD));
        eventually("most packets are counted", || counted() > before + 500);
    }
}
