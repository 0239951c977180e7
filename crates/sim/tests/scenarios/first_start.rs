//! The first start of a cluster whose hosts all have one list of peers, as Ansible writes it. Some
//! hosts are absent or late, routers crash, and the network falls apart. I1 and I2 always hold, and
//! more than half of the hosts are enough.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipam::{Agent, AllocationKey};
use node::{Answer, JoinRequest, RangeStart, Request, Ticket};
use sim::{Cluster, run};

const S: fn(u64) -> Duration = Duration::from_secs;
const STEPS: usize = 20;

struct Schedule<'a> {
    cluster: &'a mut Cluster,
    hosts: usize,
    /// Addresses of running containers, with their hosts.
    live: BTreeMap<u128, usize>,
    asked: BTreeMap<Ticket, usize>,
    made: usize,
}

impl<'a> Schedule<'a> {
    fn new(cluster: &'a mut Cluster, hosts: usize) -> Self {
        // In a small range, nodes that start apart choose the same block.
        let ranges = ["10.32.0.0/12", "10.32.0.0/24"];
        let range = ranges[cluster.below(2)];
        cluster.range = Some(range.parse().expect("a range"));
        cluster.configure = |config| {
            if let Some(pool) = &mut config.addresses {
                pool.start = RangeStart::IfNone { named: false };
            }
        };
        cluster.add(hosts);
        for host in 0..hosts {
            for other in 0..hosts {
                cluster.target(host, other);
            }
        }
        Self {
            cluster,
            hosts,
            live: BTreeMap::new(),
            asked: BTreeMap::new(),
            made: 0,
        }
    }

    fn is_up(&self, host: usize) -> bool {
        self.cluster.nodes()[host].router.is_some()
    }

    fn agent(&self, host: usize) -> Option<&Agent> {
        self.cluster.nodes()[host].agent()
    }

    fn crash(&mut self, host: usize) {
        self.live.retain(|_, at| *at != host);
        self.asked.retain(|_, at| *at != host);
        self.cluster.crash(host);
    }

    fn allocate(&mut self, host: usize, patience: Duration) -> Result<(), String> {
        self.made += 1;
        let key = AllocationKey::new(format!("pod-{}", self.made), "eth0");
        let request = Request::Allocate {
            key: key.map_err(|error| error.to_string())?,
            subnet: None,
            address: None,
            until: self.cluster.now() + patience,
        };
        let ticket = self.cluster.request(host, request);
        self.asked.insert(ticket, host);
        Ok(())
    }

    /// Lets time pass and checks the invariants. Returns the number of refused containers.
    fn pass(&mut self, span: Duration) -> Result<usize, String> {
        let (end, mut refused) = (self.cluster.now() + span, 0);
        while self.cluster.now() < end {
            self.cluster.run_for(Duration::from_millis(100));
            for (ticket, host) in std::mem::take(&mut self.asked) {
                match self.cluster.take_answer(host, ticket) {
                    Some(Ok(Answer::Address(net))) => {
                        let universe = self.cluster.universe().ok_or("there is a range")?;
                        let at = universe.number(net.addr()).ok_or("not in the range")?;
                        if let Some(first) = self.live.insert(at, host) {
                            let now = self.cluster.now();
                            return Err(format!("I1: at {now:?} {net} is of {first} and {host}"));
                        }
                    }
                    Some(_) => refused += 1,
                    None => drop(self.asked.insert(ticket, host)),
                }
            }
            for agent in (0..self.hosts).filter_map(|host| self.agent(host)) {
                let lost = agent.ring().ranges().any(|(_, claim)| claim.is_none());
                if agent.is_admitted() && lost {
                    return Err(format!("I2: {} has a range without an owner", agent.me()));
                }
            }
        }
        Ok(refused)
    }

    /// A container starts on each of these hosts.
    fn all_start(&mut self, hosts: &[usize]) -> Result<(), String> {
        // Earlier ones may be refused.
        self.pass(S(6))?;
        for host in hosts {
            self.allocate(*host, S(30))?;
        }
        match self.pass(S(31))? {
            0 => Ok(()),
            refused => Err(format!("{refused} of {hosts:?} have no address")),
        }
    }
}

#[test]
fn i1_i2_more_than_half_of_the_listed_hosts_are_enough() {
    run(0..150, |cluster| {
        let hosts = 2 + cluster.below(5);
        let absent: BTreeSet<usize> = (0..cluster.below(hosts.div_ceil(2)))
            .map(|_| cluster.below(hosts))
            .collect();
        let there: Vec<usize> = (0..hosts).filter(|host| !absent.contains(host)).collect();
        let mut schedule = Schedule::new(cluster, hosts);
        for _ in 0..STEPS {
            let host = schedule.cluster.pick(&there).ok_or("nobody is there")?;
            match schedule.cluster.below(10) {
                0..3 if !schedule.is_up(host) => schedule.cluster.start(host),
                3 if schedule.is_up(host) => schedule.crash(host),
                4 | 5 => {
                    let half = there.iter().copied();
                    let half = half.filter(|_| schedule.cluster.below(2) == 0).collect();
                    schedule.cluster.halve(half);
                }
                6 => schedule.cluster.heal(),
                _ if schedule.is_up(host) => schedule.allocate(host, S(5))?,
                _ => {}
            }
            let span = schedule.cluster.rng.up_to(S(6));
            schedule.pass(span)?;
        }
        schedule.cluster.heal();
        for host in &there {
            if !schedule.is_up(*host) {
                schedule.cluster.start(*host);
            }
        }
        schedule.all_start(&there)?;
        // The late hosts join the same range.
        for host in &absent {
            schedule.cluster.start(*host);
        }
        schedule.pass(S(60))?;
        let all: Vec<usize> = (0..hosts).collect();
        schedule.all_start(&all)?;
        let ranges: BTreeSet<_> = all
            .iter()
            .map(|host| schedule.agent(*host).map(Agent::range))
            .collect();
        match ranges.len() {
            1 => Ok(()),
            _ => Err(format!("several ranges: {ranges:?}")),
        }
    });
}

/// Half of the hosts could be cut off from the others. The operator knows that they are absent.
#[test]
fn half_of_the_listed_hosts_wait_until_the_others_are_forgotten() {
    run(0..20, |cluster| {
        let there = 1 + cluster.below(3);
        let mut schedule = Schedule::new(cluster, 2 * there);
        let hosts: Vec<usize> = (0..there).collect();
        for host in &hosts {
            schedule.cluster.start(*host);
        }
        schedule.pass(S(120))?;
        for host in &hosts {
            schedule.allocate(*host, S(5))?;
        }
        if schedule.pass(S(6))? != there {
            return Err("an address without a range".to_owned());
        }
        for host in &hosts {
            let absent = there..2 * there;
            let targets = absent.map(|other| schedule.cluster.nodes()[other].control().into());
            let request = JoinRequest::Forget(targets.collect());
            schedule.cluster.join(*host, request);
        }
        schedule.all_start(&hosts)
    });
}
