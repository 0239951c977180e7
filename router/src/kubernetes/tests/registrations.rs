//! Registrations beside the keys of the ConfigMap.
//!
//! A limited router has no access to Registrations.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::apiserver::LIMITED_TOKEN;
use super::*;

const LOOK: Duration = Duration::from_millis(200);
const RARELY: Duration = Duration::from_secs(3600);

fn in_range() -> RangeView {
    RangeView {
        range: Some(RangeId::new(1, 1)),
        ..RangeView::default()
    }
}

fn has(keys: &BTreeMap<String, String>, key: &str, name: &str) -> bool {
    keys.contains_key(&format!("{key}.{name}"))
}

fn is_admitted(keys: &BTreeMap<String, String>, name: &str) -> bool {
    keys.get(&format!("admitted.{name}"))
        .is_some_and(|value| value == "yes")
}

async fn join(server: &ApiServer, name: &str, look: Duration) -> Running {
    let running = Running::start_looking(server, name, &[], in_range(), look);
    running.actions.admitted.store(true, Relaxed);
    running.actions.ready.store(true, Relaxed);
    eventually("it is admitted", || is_admitted(&server.record(), name)).await;
    running
}

/// The bytes of the record that the last node's join stores and reads. Nobody watches the record.
async fn bytes_of_a_join(nodes: usize, has_registrations: bool) -> [usize; 2] {
    let server = ApiServer::start();
    let (cluster, id) = (client(&server), RangeId::new(1, 1).to_string());
    let data = [("range", "10.32.0.0/12"), ("ranges", "dual"), ("id", &id)];
    let data = data.map(|(key, value)| (key.to_owned(), value.to_owned()));
    cluster.create_record(data.into()).await.unwrap();
    let record = cluster.record().await.unwrap().unwrap().uid;
    let names: Vec<_> = (1..nodes).map(|number| format!("n{number:04}")).collect();
    for name in &names {
        server.set_node(name, name, "192.0.2.1");
        match has_registrations {
            true => assert!(
                cluster
                    .register(name, [&record, name, "yes"])
                    .await
                    .unwrap()
            ),
            false => server.write_record(&format!("node.{name}"), name),
        }
    }
    server.refuse_registrations((!has_registrations).then_some(403));
    server.set_node("new", "uid-new", "192.0.2.2");
    server.take_bytes();
    let running = Running::start_looking(&server, "new", &[], in_range(), RARELY);
    running.actions.admitted.store(true, Relaxed);
    *running.actions.reached.lock().unwrap() = names.into_iter().collect();
    eventually("it is admitted", || is_admitted(&server.record(), "new")).await;
    let turns = running.actions.turns.load(Relaxed);
    eventually("it goes on", || {
        running.actions.turns.load(Relaxed) > turns + 3
    })
    .await;
    server.take_bytes()
}

#[tokio::test(start_paused = true)]
async fn join_costs_the_same_in_a_large_cluster() {
    step_clock();
    let small = bytes_of_a_join(10, true).await;
    assert_eq!(bytes_of_a_join(1000, true).await, small);
    let former = bytes_of_a_join(1000, false).await;
    assert!(
        small[0] > 0 && former[0] > 50 * small[0] && former[1] > 20 * small[1],
        "{former:?}"
    );
}

/// In a new cluster, another node creates the record after any number of this node's reads.
#[tokio::test(start_paused = true)]
async fn node_gets_a_registration_whenever_the_record_appears() {
    step_clock();
    for reads_before in 0..12 {
        let server = three_nodes_with_record().await;
        for _ in 0..reads_before {
            server.fail("get", Fault::Status(404));
        }
        let _b = join(&server, "b", RARELY).await;
        assert_eq!(server.registrations(), ["b"], "after {reads_before} reads");
        assert!(!has(&server.config_map(), "node", "b"));
    }
}

/// The API server serves a new manifest's Registrations only after a moment.
#[tokio::test(start_paused = true)]
async fn keys_move_at_admission_whenever_the_record_appears() {
    step_clock();
    for reads_before in 0..12 {
        let server = three_nodes_with_record().await;
        server.refuse_registrations(Some(404));
        for _ in 0..reads_before {
            server.fail("get", Fault::Status(404));
        }
        let b = Running::start_looking(&server, "b", &[], in_range(), RARELY);
        b.actions.ready.store(true, Relaxed);
        let is_listed = || has(&server.config_map(), "node", "b");
        eventually("it is in the ConfigMap", is_listed).await;

        server.refuse_registrations(None);
        b.actions.admitted.store(true, Relaxed);

        let what = format!("it has moved, after {reads_before} reads");
        eventually(&what, || !is_listed()).await;
        assert!(is_admitted(&server.record(), "b") && server.registrations() == ["b"]);
    }
}

/// Only the image is updated at first.
#[tokio::test(start_paused = true)]
async fn keys_move_once_the_manifest_is_updated() {
    step_clock();
    for status in [403, 404] {
        let server = three_nodes();
        server.refuse_registrations(Some(status));
        let _b = join(&server, "b", RARELY).await;
        let a = join(&server, "a", LOOK).await;
        eventually("nothing is wrong", || {
            *a.actions.report.lock().unwrap() == Some(Report::Well)
        })
        .await;
        server.refuse_registrations(None);
        eventually("a has moved", || !has(&server.config_map(), "node", "a")).await;
        assert!(
            is_admitted(&server.record(), "a") && server.registrations().contains(&"a".to_owned())
        );

        // A rollback begins with the manifest.
        server.refuse_registrations(Some(status));
        eventually("a is back", || has(&server.config_map(), "node", "a")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn brief_refusal_does_not_lose_a_removal() {
    step_clock();
    let server = three_nodes_with_record().await;
    drop(join(&server, "c", RARELY).await);
    let running = join(&server, "b", RARELY).await;
    server.refuse_registrations(Some(403));
    let removed = "c".parse::<PeerName>();
    running.actions.removed.lock().unwrap().extend(removed);
    running.actions.changed.notify_one();
    eventually("the refusal is reported", || {
        matches!(
            *running.actions.report.lock().unwrap(),
            Some(Report::Trouble(_))
        )
    })
    .await;
    server.refuse_registrations(None);
    eventually("c is not admitted", || !is_admitted(&server.record(), "c")).await;
}

#[tokio::test(start_paused = true)]
async fn router_at_rest_has_few_turns_and_fewer_comparisons() {
    step_clock();
    let server = three_nodes();
    let running = join(&server, "a", RARELY).await;
    let actions = &running.actions;
    let counts = || [&actions.turns, &actions.comparisons].map(|count| count.load(Relaxed));
    let (start, first) = (tokio::time::Instant::now(), counts());
    eventually("turns go on", || counts()[0] >= first[0] + 20).await;
    assert!(start.elapsed() > Duration::from_millis(20) * 100);
    let (elapsed, before) = (start.elapsed(), counts()[1]);
    assert!(GRACE * 2 * u32::try_from(before - first[1]).unwrap() < elapsed + GRACE * 10);

    // Only a wake-up makes consecutive turns compare.
    let mut last = counts();
    eventually("a change is compared at once", || {
        actions.changed.notify_one();
        let now = counts();
        if now[0] - last[0] > now[1] - last[1] + 1 {
            last = now;
        }
        now[1] > last[1] + 5
    })
    .await;
}

#[derive(Default)]
struct Machine {
    /// UID of its Node.
    node: Option<String>,
    router: Option<Running>,
    is_limited: bool,
    is_member: bool,
    /// It was removed, and has not heard of it.
    is_removed: bool,
    /// The number of the block on its disk.
    block: u32,
    /// Whether the pool has that block.
    has_block: bool,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Start {
        is_limited: bool,
    },
    Stop,
    Delete,
    RemoveByHand,
    /// A day passes after the takeover.
    Expire,
}

/// Machines with one address pool. The router of `a` runs at all times.
struct World {
    server: ApiServer,
    machines: BTreeMap<&'static str, Machine>,
}

impl World {
    fn routers(&self) -> impl Iterator<Item = &Recorder> {
        let routers = self.machines.values().filter_map(|one| one.router.as_ref());
        routers.map(|running| &*running.actions)
    }

    fn machine(&mut self, name: &'static str) -> &mut Machine {
        self.machines.entry(name).or_default()
    }

    fn names<T: std::str::FromStr, All: FromIterator<T>>(
        &self,
        is_wanted: fn(&Machine) -> bool,
    ) -> All {
        let wanted = self.machines.iter().filter(|(_, one)| is_wanted(one));
        wanted.filter_map(|(name, _)| name.parse().ok()).collect()
    }

    /// Tells all routers the state of the mesh and the pool.
    fn gossip(&self) {
        for router in self.routers() {
            router.unconfirmed.store(true, Relaxed);
            *router.members.lock().unwrap() = self.names(|one| one.is_member);
            *router.removed.lock().unwrap() = self.names(|one| one.is_removed);
            *router.reached.lock().unwrap() = self.names(|one| one.router.is_some());
            let blocks = self.machines.iter().filter(|(_, one)| one.has_block);
            let blocks = blocks.map(|(name, one)| (name.parse().unwrap(), one.block));
            router.range.lock().unwrap().blocks = blocks.collect();
            router.changed.notify_one();
        }
    }

    /// Whether a running router can read the node's registration.
    fn is_visible(&self, name: &str) -> bool {
        let has_access = |one: &Machine| one.router.is_some() && !one.is_limited;
        has(&self.server.config_map(), "node", name) || self.machines.values().any(has_access)
    }

    async fn start(&mut self, name: &'static str, is_limited: bool) {
        if self.machine(name).node.is_none() {
            let uid = format!("{name}-{}", self.server.requests("list"));
            self.server.set_node(name, &uid, "192.0.2.1");
            self.machine(name).node = Some(uid);
        }
        let cluster = client_with(&self.server, is_limited.then_some(LIMITED_TOKEN));
        let running = Running::start_as(cluster, name, &[], in_range(), LOOK);
        let actions = Arc::clone(&running.actions);
        let one = self.machine(name);
        (one.router, one.is_limited) = (Some(running), is_limited);
        self.gossip();
        let freed = || *actions.freed.lock().unwrap();
        eventually("the record is read", || freed().is_some()).await;
        let one = self.machine(name);
        if !one.has_block {
            let is_told = freed().flatten().is_none_or(|freed| freed >= one.block);
            assert!(is_told, "{name} keeps a freed block");
            (one.block, one.has_block) = (one.block + 2, true);
        }
        if one.is_removed {
            // It gets no answer from a peer.
            tokio::time::sleep(Duration::from_secs(6)).await;
            assert!(
                !actions.admitted.load(Relaxed),
                "{name} is admitted after its removal"
            );
        }
        (one.is_member, one.is_removed) = (true, false);
        self.gossip();
        self.turns().await;
        actions.admitted.store(true, Relaxed);
        let uid = self.machine(name).node.clone();
        eventually("it is registered", || {
            let record = if is_limited {
                self.server.config_map()
            } else {
                self.server.record()
            };
            record.get(&format!("node.{name}")) == uid.as_ref() && is_admitted(&record, name)
        })
        .await;
    }

    /// Waits until no router acts on an earlier state.
    async fn turns(&self) {
        let turns = || self.routers().map(|router| router.turns.load(Relaxed));
        let before: Vec<_> = turns().collect();
        eventually("all have had a turn", || {
            turns().zip(&before).all(|(now, before)| now > before + 1)
        })
        .await;
    }

    async fn step(&mut self, name: &'static str, step: Step) {
        let one = self.machine(name);
        match step {
            Step::Start { is_limited } => self.start(name, is_limited).await,
            _ if name == "a" => {}
            Step::Stop => one.router = None,
            Step::Delete if one.node.is_some() => {
                (one.router, one.node) = (None, None);
                self.server.delete_node(name);
            }
            Step::RemoveByHand if one.is_member && one.node.is_some() => {
                (one.router, one.is_member, one.is_removed) = (None, false, true);
                self.gossip();
                self.routers()
                    .next()
                    .unwrap()
                    .manual_removal
                    .store(true, Relaxed);
                eventually("the admission ends", || {
                    !self.is_visible(name) || !is_admitted(&self.server.record(), name)
                })
                .await;
            }
            Step::Expire if one.node.is_none() && one.has_block => self.expire(name).await,
            Step::Delete | Step::RemoveByHand | Step::Expire => {}
        }
        self.gossip();
        self.turns().await;
        let departed: Vec<String> = self.names(|one| one.is_member && one.node.is_none());
        for name in self.machines.keys().copied().collect::<Vec<_>>() {
            let name_in = |router: &&Recorder| {
                router
                    .removed
                    .lock()
                    .unwrap()
                    .contains(&name.parse().unwrap())
            };
            let successors = || self.routers().filter(name_in).count();
            if departed.iter().any(|gone| gone == name) && self.is_visible(name) {
                eventually("it is taken over", || successors() > 0).await;
                tokio::time::sleep(GRACE * 3).await;
                assert_eq!(successors(), 1, "{name}");
                let one = self.machine(name);
                (one.is_member, one.is_removed) = (false, true);
                self.gossip();
                eventually("the takeover ends", || {
                    has(&self.server.record(), "deleted", name)
                })
                .await;
            } else if self.machines[name].is_member {
                assert_eq!(successors(), 0, "{name}");
            }
        }
    }

    async fn expire(&mut self, name: &'static str) {
        if !has(&self.server.record(), "deleted", name) {
            return;
        }
        eventually("the block is freed", || {
            if has(&self.server.record(), "deleted", name) {
                self.server.write_record(&format!("deleted.{name}"), "1000");
            }
            let lacks = |router: &Recorder| {
                !router
                    .range
                    .lock()
                    .unwrap()
                    .blocks
                    .contains_key(&name.parse::<PeerName>().unwrap())
            };
            self.routers().any(lacks)
        })
        .await;
        self.machine(name).has_block = false;
        self.gossip();
        eventually("the keys are gone", || {
            if has(&self.server.record(), "deleted", name) {
                self.server.write_record(&format!("deleted.{name}"), "1000");
            }
            !self
                .server
                .config_map()
                .keys()
                .any(|key| key.ends_with(&format!(".{name}")))
        })
        .await;
    }
}

const NAMES: [&str; 3] = ["a", "b", "c"];
const FULL: Step = Step::Start { is_limited: false };
const LIMITED: Step = Step::Start { is_limited: true };

async fn check(steps: &[(&'static str, Step)]) {
    let mut world = World {
        server: ApiServer::start(),
        machines: BTreeMap::new(),
    };
    for (name, step) in NAMES.map(|name| (name, FULL)).iter().chain(steps) {
        world.step(name, *step).await;
    }
    // After a complete update, the ConfigMap lists no node, and only Nodes have a Registration.
    let nodes: Vec<String> = world.names(|one| one.node.is_some());
    for name in NAMES
        .into_iter()
        .filter(|name| nodes.iter().any(|node| node == name))
    {
        world.step(name, FULL).await;
    }
    eventually("nothing is left", || {
        let record = world.server.config_map();
        world.server.registrations() == nodes
            && !NAMES.iter().any(|name| has(&record, "node", name))
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/run"]
async fn i1_removal_by_a_limited_router_ends_the_admission_through_its_update() {
    step_clock();
    let removal = [("c", Step::Stop), ("a", LIMITED), ("b", Step::RemoveByHand)];
    let ends = [&[("b", FULL)][..], &[("a", FULL), ("b", FULL)]];
    let [first, second] = ends.map(|end| [&removal, end].concat());
    tokio::join!(check(&first), check(&second));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/run"]
async fn i1_registration_from_before_a_refusal_confirms_no_freed_block() {
    step_clock();
    let rollback = [
        ("a", LIMITED),
        ("b", LIMITED),
        ("c", LIMITED),
        ("b", Step::Delete),
        ("b", Step::Expire),
    ];
    let ends = [&[("b", FULL)][..], &[("a", FULL), ("b", FULL)]];
    let [first, second] = ends.map(|end| [&rollback, end].concat());
    tokio::join!(check(&first), check(&second));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/run"]
async fn i1_schedules_with_limited_routers_keep_the_guarantees() {
    step_clock();
    let steps = [
        FULL,
        FULL,
        LIMITED,
        LIMITED,
        Step::Stop,
        Step::Delete,
        Step::Delete,
        Step::RemoveByHand,
        Step::Expire,
        Step::Expire,
    ];
    let step = (
        prop::sample::select(NAMES.to_vec()),
        prop::sample::select(steps.to_vec()),
    );
    let (schedules, mut runner) = (prop::collection::vec(step, 14), TestRunner::deterministic());
    let all = (0..12).map(|_| schedules.new_tree(&mut runner).unwrap().current());
    let all = all.map(async |steps| {
        let checked = AssertUnwindSafe(check(&steps)).catch_unwind().await;
        assert!(checked.is_ok(), "{steps:?}");
    });
    futures::future::join_all(all).await;
}
