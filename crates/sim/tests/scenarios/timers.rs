//! A router that is flooded with inputs never waits, so it reports no timeout.

use std::time::Duration;

use node::{Config, Input, Node};

#[test]
fn any_input_runs_the_timers_that_are_due() {
    let config = Config {
        announces: true,
        ..mesh::Config::new(sim::hello(0, 1), sim::signer(1, 0), 1).into()
    };
    let mut node = Node::start(config, Duration::ZERO).expect("a node without a range");
    for now in (0..300).map(Duration::from_secs) {
        node.handle(Input::GroupMessages(Vec::new()), now);
        assert!(node.poll_timeout() > Some(now), "a timer waits at {now:?}");
    }
}
