//! The member list: removed nodes stay out, and all others stay in.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh::{FULL_MESH, Input, Invitation, MemberChange};
use sim::check::{arrived, no_link_lost};
use sim::{Cluster, run};
use wire::NextHop;

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;
const ADMIN: usize = 0;

pub(crate) type Outcome = Result<(), String>;

/// Starts 4 to 11 nodes with a password and any data path. Each joins through an earlier one.
fn start(cluster: &mut Cluster) -> Result<Vec<usize>, String> {
    cluster.password = Some(1);
    cluster.datapath = [None, Some(NextHop::Vxlan), Some(NextHop::Direct)][cluster.below(3)];
    cluster.is_encryption_off = cluster.datapath.is_some() || cluster.below(2) == 0;
    cluster.configure = |config| {
        config.mesh.stays_member = true;
        config.mesh.first_target = config.targets.all().pop_first();
    };
    let count = 4 + cluster.below(8);
    let nodes: Vec<usize> = cluster.add(count).collect();
    let admin = cluster.node(ADMIN);
    admin.members.set_admin(admin.hello.id);
    for number in 1..count {
        let earlier = cluster.below(number);
        cluster.target(number, earlier);
    }
    nodes.iter().for_each(|number| cluster.start(*number));
    cluster.run_for(S(30));
    all_talk(cluster, &nodes).map(|()| nodes)
}

/// A node other than the admin, which is taken from the list.
fn take_one(cluster: &mut Cluster, nodes: &mut Vec<usize>) -> usize {
    nodes.remove(1 + cluster.below(nodes.len() - 1))
}

pub(crate) fn sign(cluster: &mut Cluster, admin: usize, without: &[usize]) -> Outcome {
    let name = |number: &usize| cluster.nodes()[*number].hello.name.clone();
    let without = without.iter().map(name).collect();
    let private = std::array::from_fn(|_| cluster.rng.next_u64().to_le_bytes()[0]);
    cluster.change_members(admin, MemberChange::Sign { without, private })
}

pub(crate) fn follow(cluster: &mut Cluster, number: usize, admin: usize) -> Outcome {
    let name = cluster.nodes()[admin].hello.name.clone();
    cluster.change_members(number, MemberChange::Admin(name))
}

pub(crate) fn token(cluster: &Cluster, number: usize) -> Option<Invitation> {
    cluster.nodes()[number].members.invitation().cloned()
}

pub(crate) fn join(
    cluster: &mut Cluster,
    number: usize,
    at: usize,
    token: Option<Invitation>,
) -> Outcome {
    let target = cluster.nodes()[at].control().into();
    cluster.input(number, Input::Connect(target));
    let join = |token| cluster.change_members(number, MemberChange::Join(token));
    token.map_or(Ok(()), join)
}

/// Sends a frame from each node of one group to each of the other, and back.
fn talk(cluster: &mut Cluster, these: &[usize], those: &[usize]) -> Vec<u64> {
    let pairs = these
        .iter()
        .flat_map(|a| those.iter().map(move |b| (*a, *b)));
    let pairs = pairs.filter(|(a, b)| a != b);
    let pairs: BTreeSet<_> = pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect();
    Vec::from_iter(pairs.into_iter().map(|(a, b)| cluster.unicast(a, b)))
}

pub(crate) fn all_talk(cluster: &mut Cluster, members: &[usize]) -> Outcome {
    let frames = talk(cluster, members, members);
    cluster.run_for(S(1));
    arrived(cluster, &frames)
}

/// For this time, neither frames nor gossip pass between an outsider and the members.
fn stays_out(cluster: &mut Cluster, outsider: usize, members: &[usize], span: Duration) -> Outcome {
    let (end, mut frames) = (cluster.now() + span, Vec::new());
    while cluster.now() < end {
        frames.extend(talk(cluster, &[outsider], members));
        cluster.run_for(MS(200));
        let id = cluster.nodes()[outsider].hello.id;
        let knows = |member: &&usize| cluster.nodes()[**member].reachable.contains_key(&id);
        if let Some(member) = members.iter().find(knows) {
            return Err(format!("{member} takes gossip from {outsider}"));
        }
    }
    let mut frames = frames.iter().filter_map(|one| cluster.frames.get(*one));
    match frames.find(|frame| frame.copies.values().any(Option::is_some)) {
        Some(frame) => Err(format!("{outsider} is not kept out: {frame:?}")),
        None => Ok(()),
    }
}

#[test]
fn removal_ends_all_paths_within_5_s_and_others_lose_nothing() {
    run(0..200, |cluster| {
        let mut members = start(cluster)?;
        let stolen = take_one(cluster, &mut members);
        // It ignores the list.
        follow(cluster, stolen, stolen)?;
        all_talk(cluster, &[&members[..], &[stolen]].concat())?;
        match cluster.below(4) {
            // Its kernel goes on.
            0 => cluster.crash(stolen),
            // Links and keys are inherited. Routes to a peer that the router never sees end by
            // IPAM, which is not simulated.
            1 if cluster.datapath != Some(NextHop::Direct) => cluster.reload(members[1]),
            _ => {}
        }
        let (since, mut frames) = (cluster.now(), Vec::new());
        sign(cluster, ADMIN, &[stolen])?;
        for _ in 0..20 {
            frames.extend(talk(cluster, &members, &members));
            cluster.run_for(MS(250));
        }
        stays_out(cluster, stolen, &members, S(10))?;
        arrived(cluster, &frames)?;
        no_link_lost(cluster, &members, since)?;
        let target = cluster.nodes()[stolen].control().into();
        let routers = members.iter().flat_map(|one| &cluster.nodes()[*one].router);
        match routers
            .clone()
            .any(|one| one.targets().all().contains(&target))
        {
            true => Err("the target is not forgotten".to_owned()),
            false => Ok(()),
        }
    });
}

#[test]
fn removed_node_returns_only_with_a_new_token() {
    run(0..100, |cluster| {
        let mut members = start(cluster)?;
        let stolen = take_one(cluster, &mut members);
        if cluster.below(2) == 0 {
            sign(cluster, ADMIN, &[])?;
            cluster.run_for(S(2));
        }
        let (disk, old_token) = (
            cluster.nodes()[stolen].members.clone(),
            token(cluster, stolen),
        );
        sign(cluster, ADMIN, &[stolen])?;
        cluster.run_for(S(5));
        for has_new_key in [false, true] {
            cluster.power_off(stolen);
            if has_new_key {
                cluster.lose_state(stolen);
                cluster.rename(stolen, "another");
            }
            cluster.node(stolen).members = disk.clone();
            cluster.start(stolen);
            for member in &members {
                join(cluster, stolen, *member, old_token.clone())?;
            }
            stays_out(cluster, stolen, &members, S(15))?;
        }
        // Any member lets it in, also while the admin is off.
        cluster.power_off(members.remove(ADMIN));
        let at = members[cluster.below(members.len())];
        join(cluster, stolen, at, token(cluster, members[0]))?;
        cluster.run_for(S(20));
        members.push(stolen);
        all_talk(cluster, &members)?;
        cluster.start(ADMIN);
        cluster.run_for(S(60));
        members.push(ADMIN);
        all_talk(cluster, &members)
    });
}

/// The members have dropped its sessions, and cannot begin new ones through its NAT.
#[test]
fn removed_node_behind_a_nat_returns_without_a_restart() {
    run(0..40, |cluster| {
        let mut members = start(cluster)?;
        let laptop = take_one(cluster, &mut members);
        let is_symmetric = cluster.below(4) > 0;
        cluster.translate(&[laptop], is_symmetric);
        cluster.run_for(S(60));
        let all = [&members[..], &[laptop]].concat();
        all_talk(cluster, &all)?;
        sign(cluster, ADMIN, &[laptop])?;
        cluster.run_for(S(5));
        let absence = MS(cluster.below(30_000) as u64);
        stays_out(cluster, laptop, &members, absence)?;
        join(cluster, laptop, ADMIN, token(cluster, ADMIN))?;
        cluster.run_for(S(25));
        all_talk(cluster, &all)
    });
}

#[test]
fn member_that_was_off_learns_of_the_removal_first() {
    run(0..200, |cluster| {
        let mut members = start(cluster)?;
        let stolen = take_one(cluster, &mut members);
        let absent = take_one(cluster, &mut members);
        follow(cluster, stolen, stolen)?;
        cluster.shut_down(absent);
        cluster.power_off(absent);
        sign(cluster, ADMIN, &[stolen])?;
        for _ in 0..cluster.below(3) {
            cluster.run_for(S(1));
            sign(cluster, ADMIN, &[])?;
        }
        cluster.run_for(S(20));
        if cluster.below(2) == 0 {
            cluster.power_off(members.remove(ADMIN));
        }
        // The stolen node is the nearest, and the only target.
        for member in &members {
            cluster.rule(absent, *member, |rule| rule.delay = MS(100));
        }
        cluster.node(absent).targets.clear();
        cluster.target(absent, stolen);
        cluster.start(absent);
        stays_out(cluster, stolen, &[absent], S(20))?;
        members.push(absent);
        all_talk(cluster, &members)?;
        match token(cluster, absent) == token(cluster, members[0]) {
            true => Ok(()),
            false => Err(format!("{absent} has not got the new token")),
        }
    });
}

#[test]
fn stolen_member_cannot_remove_others() {
    run(0..50, |cluster| {
        let mut members = start(cluster)?;
        let stolen = take_one(cluster, &mut members);
        let since = cluster.now();
        if sign(cluster, stolen, &[ADMIN]).is_ok() {
            return Err("a member has signed a list".to_owned());
        }
        follow(cluster, stolen, stolen)?;
        for _ in 0..3 {
            sign(cluster, stolen, &members)?;
        }
        cluster.run_for(S(20));
        all_talk(cluster, &members)?;
        sign(cluster, ADMIN, &[stolen])?;
        cluster.run_for(S(5));
        stays_out(cluster, stolen, &members, S(5))?;
        no_link_lost(cluster, &members, since)
    });
}

/// The former admin signs further lists, which its successor ignores.
fn outbid(cluster: &mut Cluster, next: usize) -> Outcome {
    cluster.partition(&[next]);
    cluster.run_for(S(30));
    for _ in 0..cluster.below(4) {
        sign(cluster, ADMIN, &[])?;
        cluster.run_for(S(1));
    }
    cluster.heal();
    cluster.run_for(S(90));
    Ok(())
}

#[test]
fn lost_admin_is_replaced_and_removed() {
    run(0..50, |cluster| {
        let mut members = start(cluster)?;
        members.remove(ADMIN);
        let (next, has_struck) = (members[0], cluster.below(2) == 0);
        // A thief may have removed all others first.
        sign(cluster, ADMIN, if has_struck { &members } else { &[] })?;
        cluster.run_for(S(5));
        follow(cluster, next, next)?;
        if has_struck {
            let others = cluster.nodes()[next].mesh().map(|mesh| mesh.size());
            if others != Some(1) {
                return Err(format!("{others:?} nodes remain"));
            }
        } else {
            if sign(cluster, next, &[ADMIN]).is_ok() {
                return Err("members with another admin go unnoticed".to_owned());
            }
            // The thief raises the number of the list on the nodes that still follow it. In a
            // larger mesh, some have no connection with the next admin.
            if members.len() < FULL_MESH {
                outbid(cluster, next)?;
            }
            for member in &members {
                follow(cluster, *member, next)?;
            }
            cluster.run_for(S(2));
        }
        sign(cluster, next, &[ADMIN])?;
        for member in members[1..].iter().filter(|_| has_struck) {
            join(cluster, *member, next, token(cluster, next))?;
        }
        cluster.run_for(S(60));
        stays_out(cluster, ADMIN, &members, S(5))?;
        all_talk(cluster, &members)
    });
}

#[test]
fn allowed_identities_hold_across_restarts() {
    run(0..50, |cluster| {
        let mut members = start(cluster)?;
        let barred = take_one(cluster, &mut members);
        let ids = members.iter().map(|one| cluster.nodes()[*one].hello.id);
        let ids: BTreeSet<_> = ids.collect();
        for member in &members {
            cluster.input(*member, Input::Admit(Some(ids.clone())));
        }
        cluster.run_for(S(5));
        cluster.reload(members[1]);
        stays_out(cluster, barred, &members, S(10))?;
        all_talk(cluster, &members)?;
        for member in &members {
            cluster.input(*member, Input::Admit(None));
        }
        cluster.run_for(S(90));
        members.push(barred);
        all_talk(cluster, &members)
    });
}

/// Lists are signed amid partitions, restarts, reinstallations and wrong clocks. After the last
/// repair, no removed node is in, and none that has kept its disk needs the operator.
#[test]
fn members_agree_after_random_faults() {
    run(0..150, |cluster| {
        let mut members = start(cluster)?;
        let (mut removed, mut reinstalled) = (Vec::new(), BTreeSet::new());
        for _ in 0..12 {
            let node = members[cluster.below(members.len())];
            match cluster.below(8) {
                0 if members.len() > 3 => {
                    let stolen = take_one(cluster, &mut members);
                    match sign(cluster, ADMIN, &[stolen]) {
                        Ok(()) => removed.push(stolen),
                        Err(_) => members.push(stolen),
                    }
                }
                // It fails while a reinstalled node has yet to learn of the admin.
                1 => drop(sign(cluster, ADMIN, &[])),
                2 => cluster.partition(&[node, members[0]]),
                3 => cluster.partition(&[node]),
                4 => cluster.heal(),
                5 => cluster.reload(node),
                6 if node != ADMIN => {
                    cluster.power_off(node);
                    cluster.lose_state(node);
                    cluster.start(node);
                    let at = members[cluster.below(members.len())];
                    join(cluster, node, at, token(cluster, at))?;
                    reinstalled.insert(node);
                }
                _ => {
                    cluster.shut_down(node);
                    let clock = cluster.rng.below(1 << 30);
                    cluster.set_clock(node, clock);
                    cluster.start(node);
                }
            }
            let pause = cluster.rng.up_to(S(10));
            cluster.run_for(pause);
        }
        cluster.heal();
        for node in members.iter().filter(|node| reinstalled.contains(node)) {
            join(cluster, *node, ADMIN, token(cluster, ADMIN))?;
        }
        cluster.run_for(S(150));
        for stolen in removed {
            stays_out(cluster, stolen, &members, S(1))?;
        }
        all_talk(cluster, &members)
    });
}
