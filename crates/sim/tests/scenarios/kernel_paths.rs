//! Links, kernel paths and restarts together.

mod generator;
mod incidents;
mod world;

use sim::{Cluster, run};
use wire::NextHop;

use generator::{history, outage, setup};
use world::{MS, Network, S, Setup, World};

/// Starts a node with direct routes to this many others, which know only it.
fn star(cluster: &mut Cluster, leaves: usize) -> World<'_> {
    let setup = Setup {
        nodes: leaves + 1,
        hubs: Some(1),
        datapath: NextHop::Direct,
        has_password: false,
    };
    World::start(cluster, setup)
}

const fn large(nodes: usize, has_password: bool) -> Setup {
    Setup {
        nodes,
        hubs: Some(2),
        datapath: NextHop::Vxlan,
        has_password,
    }
}

fn recovers(cluster: &mut Cluster, leaves: usize) -> Result<(), String> {
    let mut world = star(cluster, leaves);
    world.add_defects();
    world.run_for(S(20));
    world.check_paths()?;
    outage(&mut world)?;
    outage(&mut world)
}

#[test]
fn paths_are_back_within_10_s_of_a_repair() {
    run(0..12, |cluster| recovers(cluster, 2));
    run(12..15, |cluster| recovers(cluster, 16));
}

#[test]
fn paths_are_back_within_10_s_for_many_seeds() {
    run(100..400, |cluster| recovers(cluster, 4));
}

#[test]
#[ignore = "slow: .ci/full"]
fn paths_are_back_within_10_s_in_large_clusters() {
    run(0..4, |cluster| recovers(cluster, 100));
    run(4..5, |cluster| recovers(cluster, 1000));
}

#[test]
#[ignore = "slow: .ci/full"]
fn a_thousand_paths_that_fail_at_once_are_back_within_10_s() {
    run(0..1, |cluster| {
        let (mut world, good) = (star(cluster, 1000), Network::default());
        world.run_for(S(20));
        for (loss, is_filtered) in [(0, true), (100, false)] {
            world.run(
                Network {
                    loss,
                    is_filtered,
                    is_flooded: true,
                    ..good
                },
                S(30),
            );
            world.check_no_paths()?;
            world.run(good, S(10));
            world.check_paths()?;
        }
        Ok(())
    });
}

/// The outage loses the offer with which one end begins its trial.
#[test]
fn trial_that_begins_during_an_outage_passes_after_it() {
    for seconds in 6..12 {
        run(seconds..seconds + 1, |cluster| {
            let (mut world, good) = (star(cluster, 12), Network::default());
            world.run_for(S(5));
            let slow = Network {
                delay: MS(300),
                loss: 10,
                is_flooded: true,
                ..good
            };
            world.run(slow, S(3));
            world.run(
                Network {
                    is_filtered: true,
                    ..slow
                },
                S(seconds),
            );
            world.run(Network { loss: 100, ..slow }, MS(1500));
            world.run(good, S(6));
            world.check_paths()
        });
    }
}

#[test]
fn loss_and_delay_end_no_path() {
    let cases = [
        (10, 0, 0),
        (30, 0, 0),
        (0, 300, 0),
        (30, 300, 0),
        (0, 0, 2000),
        (0, 0, 2500),
        (10, 0, 1500),
    ];
    for (seed, (loss, delay, queue)) in (0..).zip(cases) {
        let network = Network {
            loss,
            delay: MS(delay),
            queue: MS(queue),
            ..Network::default()
        };
        for hop in [NextHop::Vxlan, NextHop::Direct] {
            run(seed..seed + 1, |cluster| outlasts(cluster, hop, network));
        }
    }
}

/// Checks only the paths that have the traffic. An idle one cannot follow a growing queue.
fn outlasts(cluster: &mut Cluster, datapath: NextHop, network: Network) -> Result<(), String> {
    let setup = Setup {
        nodes: 5,
        hubs: Some(1),
        datapath,
        has_password: false,
    };
    let mut world = World::start(cluster, setup);
    let flooded = |network| Network {
        is_flooded: true,
        ..network
    };
    world.run(flooded(Network::default()), S(10));
    world.run(flooded(network), S(60));
    world.run(network, S(60));
    for path in world.paths().filter(|path| path.hop == datapath) {
        if world.cluster.path_log.ended.contains_key(&path) {
            return Err(world.complaint("has ended", path));
        }
        let view = world.cluster.path_view(path.hop, path.from, path.to);
        let rtt = view.and_then(|view| view.rtt).unwrap_or_default();
        let error = rtt.abs_diff(network.delay * 2 + network.queue);
        assert!(network.loss > 0 || error < MS(60), "{path:?}: {rtt:?}");
    }
    world.check_paths()
}

#[test]
fn a_restart_behind_a_queue_ends_no_path_but_encryption_does() {
    for queue in (0..=2500).step_by(500).map(MS) {
        run(0..20, |cluster| {
            let setup = Setup {
                nodes: 2,
                hubs: None,
                datapath: NextHop::Direct,
                has_password: true,
            };
            let mut world = World::start(cluster, setup);
            world.await_paths(S(10))?;
            let time = S(10) + world.cluster.rng.up_to(S(5));
            world.run(
                Network {
                    queue,
                    is_flooded: true,
                    ..Network::default()
                },
                time,
            );
            let number = world.cluster.below(2);
            world.cluster.reload(number);
            world.keep_paths(S(0), S(40))?;
            world.cluster.configure = |config| {
                config.peer_links.as_mut().expect("links").trusted.clear();
            };
            world.cluster.reload(number);
            world.run_for(S(50));
            world.check_no_paths()
        });
    }
}

#[test]
fn paths_come_up_on_a_bad_network() {
    for (loss, delay) in [(10, 0), (0, 300), (10, 300), (0, 1000)] {
        run(0..1, |cluster| {
            let (mut world, delay) = (star(cluster, 4), MS(delay));
            world.run(
                Network {
                    loss,
                    delay,
                    ..Network::default()
                },
                S(40),
            );
            world.check_paths()
        });
    }
}

#[test]
#[ignore = "slow: .ci/run"]
fn generated_histories_of_small_clusters() {
    run(0..1000, |cluster| {
        let setup = setup(cluster, &[2, 3, 5]);
        history(cluster, setup)
    });
}

#[test]
#[ignore = "slow: .ci/full"]
fn generated_histories_of_medium_clusters() {
    run(0..8, |cluster| {
        let setup = setup(cluster, &[30, 300, 1000]);
        history(cluster, setup)
    });
}

#[test]
#[ignore = "slow: .ci/full"]
fn generated_histories_of_2500_nodes_with_a_password() {
    run(0..4, |cluster| history(cluster, large(2500, true)));
}

#[test]
#[ignore = "slow: .ci/full"]
fn generated_histories_of_5000_nodes() {
    run(0..1, |cluster| history(cluster, large(5000, false)));
}

#[test]
fn overlapping_incidents_end_in_the_same_network() {
    run(0..100, incidents::incidents);
}

#[test]
#[ignore = "slow: .ci/full"]
fn overlapping_incidents_end_in_the_same_network_for_many_seeds() {
    run(0..1000, incidents::incidents);
}

/// A paused peer reports the address that a node has just lost.
#[test]
fn a_late_hello_does_not_revive_a_lost_address() {
    run(637..638, incidents::incidents);
}

/// The questions to a paused node have become rare, and then its connection is replaced.
#[test]
fn a_new_connection_repeats_an_unanswered_question() {
    run(672..673, incidents::incidents);
}

/// A node loses power during a second handshake, which its peer waits long for.
#[test]
fn a_dead_handshake_does_not_delay_the_next_dial() {
    run(772..773, incidents::incidents);
}

/// Late answers of a paused node slow its peer's handshakes, which its NAT then drops.
#[test]
fn crossing_handshakes_pass_a_nat() {
    run(9_000_965..9_000_966, incidents::incidents);
}

#[test]
fn a_link_outlives_the_uplink_of_the_default_route() {
    run(0..30, incidents::failed_uplink);
}

#[test]
fn a_direct_link_returns_after_two_nats_reboot() {
    run(0..30, incidents::two_nats_reboot);
}

#[test]
fn a_former_identity_suppresses_no_announcement() {
    run(0..50, incidents::former_identity_returns);
}

#[test]
fn a_router_that_starts_behind_a_rebooted_nat_is_soon_reached() {
    run(0..50, incidents::start_behind_a_rebooted_nat);
}

#[test]
fn labels_of_a_former_identity_end_before_its_successor_announces() {
    run(0..50, incidents::records_of_a_former_identity);
}

#[test]
fn late_answers_do_not_prolong_a_former_identity() {
    run(0..200, incidents::reinstallation_after_late_answers);
}
