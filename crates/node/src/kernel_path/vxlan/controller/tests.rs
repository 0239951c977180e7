//! The events that the simulator does not produce, and the order of actions.

use wire::{Link, Mac, NextHop};

use super::*;
use crate::kernel_path::Fault;
use crate::kernel_path::vxlan::Vtep;

const MS: fn(u64) -> Duration = Duration::from_millis;
const PEER: PeerId = PeerId([2; 8]);

fn link() -> Link {
    Link::vxlan(Some(PEER), ([192, 0, 2, 2], 6784).into(), 1450)
}

/// A controller after its first pass, with an adopted path.
fn running() -> VxlanController {
    let router = link().endpoint;
    let sources = Arc::new([router.ip()].into());
    let adopted = [(PEER, Vtep { router, sources })].into();
    let paths = VxlanPaths::new(PeerId([1; 8]), 6786, adopted);
    let mut controller = VxlanController::new(paths, MS(700), MS(0));
    pass(&mut controller, MS(0));
    controller
}

/// Answers the controller's questions, and returns all its actions.
fn pass(controller: &mut VxlanController, now: Duration) -> Vec<Action> {
    let mut actions = Vec::new();
    while let Some(action) = controller.poll_action(now) {
        if let Some(event) = answer(&action) {
            controller.handle(event, now);
        }
        actions.push(action);
    }
    actions
}

fn answer(action: &Action) -> Option<Event> {
    let links = [(PEER, ("peer".parse().ok()?, link()))].into();
    Some(match action {
        Action::ReadHost { .. } => Event::Host(HostState {
            datapath: Some(NextHop::Vxlan),
            has_devices: true,
            has_rules: true,
            mtu: 1450,
            ..HostState::default()
        }),
        Action::ReadChanges(_) => Event::Changes(ChangedPeers::default()),
        Action::ReadPeers { .. } => Event::Peers(
            LinkedPeers {
                links,
                ..LinkedPeers::default()
            },
            Vec::new(),
        ),
        _ => return None,
    })
}

fn reason(controller: &VxlanController) -> Option<Reason> {
    controller
        .paths()
        .views(MS(0))
        .find_map(|(_, view)| view.reason)
}

#[test]
fn i8_the_kernel_learns_of_an_ended_path_before_status_and_the_peer() {
    let cases = [
        (
            Event::ChecksFailed(vec![PEER]),
            Reason::Failed(Fault::CheckFailed),
        ),
        (
            Event::Suspended(Some("card".into())),
            Reason::Host("card".into()),
        ),
    ];
    for (event, expected) in cases {
        let mut controller = running();
        assert_eq!(reason(&controller), None);
        controller.handle(event, MS(700));
        let actions = pass(&mut controller, MS(700));
        let [
            ..,
            Action::ReadCounters,
            Action::ReadProbes,
            Action::Install(members),
            Action::Publish,
            Action::Send(transmit),
        ] = &actions[..]
        else {
            panic!("{actions:?}");
        };
        assert!(members.used.is_empty() && !transmit.offer.uses);
        assert_eq!(reason(&controller), Some(expected));
    }
}

#[test]
fn refused_rules_are_tried_again_at_the_next_tick() {
    let mut controller = running();
    controller.handle(Event::RulesRefused, MS(0));
    assert_eq!(reason(&controller), Some(Reason::NoRules));
    let admits = |action: &_| matches!(action, Action::Install(new) if !new.admitted.is_empty());
    let tries = [MS(600), MS(700)].map(|now| pass(&mut controller, now).iter().any(admits));
    assert_eq!(tries, [false, true]);
}

#[test]
fn an_early_tick_does_not_shift_the_regular_ones() {
    let stranger = Event::Probe {
        peer: None,
        source: [192, 0, 2, 9].into(),
        probe: KernelProbe::Answer(Mac::ZERO),
    };
    for event in [Event::RoutesChanged, stranger] {
        let (mut controller, mut ticks) = (running(), Vec::new());
        controller.handle(event, MS(1));
        while let now = controller.poll_timeout()
            && now < MS(2000)
        {
            if let [Action::ReadHost { .. }, ..] = pass(&mut controller, now)[..] {
                ticks.push(now);
            }
        }
        assert_eq!(ticks, [MIN_TICK_INTERVAL, MS(700), MS(1700)]);
    }
}

#[test]
fn a_pass_ends_although_each_action_outlasts_a_tick() {
    let mut controller = running();
    assert!((1..20).any(|step| controller.poll_action(TICK_INTERVAL * step).is_none()));
}
