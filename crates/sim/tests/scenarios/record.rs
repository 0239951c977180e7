//! The member list as a network's one record, through random histories of what operators do.
//!
//! Two invariants hold. A member that has heard of a removal never admits that host. And no host is
//! barred that nobody has removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh::{Input, Invitation};
use sim::{Cluster, run};

use crate::members::{Outcome, all_talk, follow, join, sign, token};

const S: fn(u64) -> Duration = Duration::from_secs;
const MACHINES: usize = 7;
const EVENTS: usize = 10;
/// Clocks are wrong by up to a year, in milliseconds.
const YEAR: u64 = 1 << 35;

/// What the operator knows.
#[derive(Default)]
struct Operator {
    admin: usize,
    /// The hosts that have joined with a valid token, and that nobody has removed.
    members: Vec<usize>,
    /// The machines that have not run yet.
    spare: Vec<usize>,
    /// Each removed host, with the invitation of the list that has removed it.
    removed: BTreeMap<usize, Invitation>,
    /// The hosts that have joined with a token that had ended.
    late: Vec<usize>,
    /// The members that have had a list without a host, and that host.
    heard: BTreeSet<(usize, usize)>,
    /// The invitation of the last list.
    token: Option<Invitation>,
    is_split: bool,
    /// A second admin on the other side of a partition.
    rival: Option<usize>,
    had_rival: bool,
    policies: u8,
}

impl Operator {
    /// `weft init`, and two joins.
    fn found(cluster: &mut Cluster) -> Result<Self, String> {
        cluster.password = Some(1);
        cluster.configure = |config| config.mesh.stays_member = true;
        // Links take most of the time.
        if cluster.below(8) > 0 {
            cluster.probes_links = |_| false;
        }
        let mut own = Self {
            spare: cluster.add(MACHINES).skip(1).collect(),
            members: vec![0],
            ..Self::default()
        };
        for number in 0..MACHINES {
            let clock = cluster.rng.below(YEAR);
            cluster.set_clock(number, clock);
            cluster.node(number).needs_list = true;
        }
        let admin = cluster.node(0);
        admin.members.set_admin(admin.hello.id);
        cluster.start(0);
        own.sign(cluster, 0, &[]);
        own.add_host(cluster)?;
        own.add_host(cluster)?;
        own.wait(cluster, S(5)).map(|()| own)
    }

    fn any(&self, cluster: &mut Cluster) -> usize {
        self.members[cluster.below(self.members.len())]
    }

    /// A member that is no admin, if enough others remain.
    fn ordinary(&self, cluster: &mut Cluster) -> Option<usize> {
        let host = self.any(cluster);
        let is_admin = host == self.admin || Some(host) == self.rival;
        (!is_admin && self.members.len() > 2).then_some(host)
    }

    /// Lets time pass, and checks the first invariant.
    fn wait(&mut self, cluster: &mut Cluster, span: Duration) -> Outcome {
        let end = cluster.now() + span;
        while cluster.now() < end {
            cluster.run_for(Duration::from_millis(250));
            for (host, invitation) in &self.removed {
                let id = cluster.nodes()[*host].hello.id;
                for member in &self.members {
                    let node = &cluster.nodes()[*member];
                    let list = node.members.list();
                    if list.is_some_and(|list| list.has_invitation(invitation)) {
                        self.heard.insert((*member, *host));
                    }
                    if self.heard.contains(&(*member, *host)) && node.reachable.contains_key(&id) {
                        return Err(format!("{member} admits {host} after its removal"));
                    }
                }
            }
        }
        Ok(())
    }

    /// The command is refused while a member has another admin.
    fn sign(&mut self, cluster: &mut Cluster, admin: usize, without: &[usize]) {
        if sign(cluster, admin, without).is_ok() {
            self.token = token(cluster, admin);
            self.members.retain(|member| !without.contains(member));
            for (host, token) in without.iter().zip(&self.token) {
                self.removed.insert(*host, token.clone());
            }
        }
    }

    /// A new host joins through any member, with the token that this one prints.
    fn add_host(&mut self, cluster: &mut Cluster) -> Outcome {
        let at = self.any(cluster);
        let (Some(token), Some(host)) = (token(cluster, at), self.spare.pop()) else {
            return Ok(());
        };
        // It is on that member's side of a partition.
        for other in 0..MACHINES {
            let rule = cluster.rule_of(at, other);
            cluster.rule(host, other, |own| *own = rule);
        }
        cluster.start(host);
        let is_valid = self.token.as_ref() == Some(&token);
        join(cluster, host, at, Some(token))?;
        self.wait(cluster, S(3))?;
        match is_valid {
            true => self.members.push(host),
            false => self.late.push(host),
        }
        Ok(())
    }

    /// The settings come from a backup. The host runs for a while before anybody joins it.
    fn reinstall(&mut self, cluster: &mut Cluster, host: usize) -> Outcome {
        cluster.power_off(host);
        cluster.lose_state(host);
        self.heard.retain(|(member, _)| *member != host);
        self.members.retain(|member| *member != host);
        if host == self.admin {
            self.admin = self.members[0];
            for member in &self.members {
                follow(cluster, *member, self.admin)?;
            }
            self.wait(cluster, S(30))?;
            sign(cluster, self.admin, &[host])?;
            self.token = token(cluster, self.admin);
        }
        cluster.start(host);
        for stolen in self.removed.keys() {
            join(cluster, *stolen, host, None)?;
        }
        self.wait(cluster, S(5))?;
        if !cluster.nodes()[host].reachable.is_empty() {
            return Err(format!("{host} admits a host without a list"));
        }
        // Only its member can dial, as if that were behind NAT.
        join(cluster, host, host, self.token.clone())?;
        join(cluster, self.admin, host, None)?;
        self.members.push(host);
        self.wait(cluster, S(30))
    }

    /// Ends a partition, and returns to one admin as the conditions advise.
    fn repair(&mut self, cluster: &mut Cluster) -> Outcome {
        cluster.heal();
        self.is_split = false;
        self.wait(cluster, S(45))?;
        if self.rival.take().is_some() {
            // Either one may have given up the role already.
            follow(cluster, self.admin, self.admin)?;
            for member in &self.members {
                follow(cluster, *member, self.admin)?;
            }
            self.wait(cluster, S(45))?;
            let outsiders = Vec::from_iter(self.removed.keys().chain(&self.late).copied());
            sign(cluster, self.admin, &outsiders)?;
            self.token = token(cluster, self.admin);
            self.wait(cluster, S(45))?;
        }
        Ok(())
    }

    fn act(&mut self, cluster: &mut Cluster) -> Outcome {
        let host = self.any(cluster);
        let signer = self.rival.filter(|_| cluster.below(2) == 0);
        let signer = signer.unwrap_or(self.admin);
        match (cluster.below(9), self.is_split) {
            (0 | 1, _) => self.add_host(cluster)?,
            // The member through which a host has just joined may be the only one that knows it.
            (2, _) if let Some(stolen) = self.ordinary(cluster) => {
                let knows_all = |node: &sim::Machine| {
                    let roll = node.members.roll();
                    let mut ids = self
                        .members
                        .iter()
                        .map(|one| cluster.nodes()[*one].hello.id);
                    ids.all(|id| id == node.hello.id || roll.contains_key(&id))
                };
                if knows_all(&cluster.nodes()[signer]) {
                    self.sign(cluster, signer, &[stolen]);
                }
            }
            (3, _) => self.sign(cluster, signer, &[]),
            (4, _) => {
                self.policies += 1;
                cluster.input(self.admin, Input::Publish(vec![self.policies]));
            }
            (5, _) => {
                cluster.shut_down(host);
                // During a partition, a jump of the clock cannot be told from the time that was off.
                if !self.is_split {
                    let clock = cluster.rng.below(YEAR);
                    cluster.set_clock(host, clock);
                }
                cluster.start(host);
            }
            (6, false) => {
                follow(cluster, self.admin, host)?;
                self.admin = host;
            }
            (6, true) if host != self.admin && self.rival.is_none() => {
                follow(cluster, host, host)?;
                (self.rival, self.had_rival) = (Some(host), true);
            }
            (7, false) => self.reinstall(cluster, host)?,
            (_, false) => {
                let apart = [host, self.any(cluster)];
                cluster.partition(&apart);
                self.is_split = true;
            }
            (_, true) => self.repair(cluster)?,
        }
        let pause = S(2) + cluster.rng.up_to(S(30));
        self.wait(cluster, pause)
    }
}

#[test]
fn record_forgets_no_member_and_no_removal() {
    run(0..500, |cluster| {
        let mut operator = Operator::found(cluster)?;
        for _ in 0..EVENTS {
            operator.act(cluster)?;
        }
        operator.repair(cluster)?;
        let Operator { admin, members, .. } = &operator;
        cluster.input(*admin, Input::Publish(b"last".into()));
        cluster.run_for(S(30));
        if (cluster.probes_links)(0) {
            all_talk(cluster, members)?;
        }
        // Which of two admins' tokens has ended is a matter of view.
        let late = operator.late.iter().filter(|_| !operator.had_rival);
        let outsiders = Vec::from_iter(operator.removed.keys().chain(late));
        for member in members {
            let (node, id) = (&cluster.nodes()[*member], cluster.nodes()[*admin].hello.id);
            let reaches = |host: &usize| {
                node.reachable
                    .contains_key(&cluster.nodes()[*host].hello.id)
            };
            if let Some(host) = outsiders.iter().find(|host| reaches(host)) {
                return Err(format!("{member} admits {host}"));
            }
            if let Some(host) = members
                .iter()
                .find(|host| *host != member && !reaches(host))
            {
                return Err(format!("{member} bars {host}"));
            }
            let policies = node.policies.as_ref().map(|own| own.content());
            if node.members.admin() != Some(id) || policies != Some(b"last") {
                return Err(format!("{member} does not follow the admin {admin}"));
            }
        }
        Ok(())
    });
}
