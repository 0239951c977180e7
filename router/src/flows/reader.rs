//! Reads the tracked connections while somebody asks for flows.

use std::sync::Arc;
use std::time::{Duration, Instant};

use control::{DeniedConnection, FlowQuery, Flows};
use hostnet::nft::{Nft, NftError};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep_until, timeout};

use super::{Sums, Table};
use crate::policies::Policies;
use crate::policies::enforcement::Enforcement;
use crate::shared::Shared;

/// After this time without a question, rates are not those of the last seconds. The memory is freed
/// then.
pub const COLD: Duration = Duration::from_secs(10);
/// Shortest time between the first two readings, which give the first rates.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// Shortest time between two readings.
const PAUSE: Duration = Duration::from_secs(2);
/// A pause is this many times as long as the reading before it. So readings and answers take less
/// than 5 % of a processor.
const PAUSE_FACTOR: u32 = 30;
/// How long a question waits for a reading. After that, it gets the last one.
const PATIENCE: Duration = Duration::from_millis(500);

/// Answers questions about the flows of this node. Clones share the state.
#[derive(Debug, Clone)]
pub struct FlowReader {
    enforcement: Enforcement,
    /// `None` while nobody asks.
    running: Shared<Option<Running>>,
}

/// The task that reads.
#[derive(Debug)]
struct Running {
    /// When the last question came.
    asked: watch::Sender<Instant>,
    latest: watch::Receiver<Arc<Latest>>,
}

/// The result of the last reading.
#[derive(Debug)]
struct Latest {
    sums: Sums,
    /// Why it failed.
    problem: Option<String>,
    /// Zero of the clock of `sums`.
    started: Instant,
    /// When the next reading may begin.
    next: Instant,
}

impl FlowReader {
    /// Reads nothing until the first question.
    pub fn new(enforcement: Enforcement) -> Self {
        Self {
            enforcement,
            running: Shared::default(),
        }
    }

    /// The flows that this node reports. `denied` are the connections that policies have denied,
    /// with their age. After a pause without questions, the first answer has no rates: ask again
    /// after a second.
    pub async fn answer(&self, query: FlowQuery, denied: Vec<DeniedConnection>) -> Flows {
        let (now, mut latest) = self.ask();
        // A long reading must not make this node miss the survey.
        drop(timeout(PATIENCE, latest.wait_for(|latest| latest.next > now)).await);
        let latest = Arc::clone(&latest.borrow());
        let answered = spawn_blocking(move || {
            let flows = latest
                .sums
                .answer(&query, &denied, latest.started.elapsed());
            Flows {
                problem: latest.problem.clone().or(flows.problem),
                ..flows
            }
        });
        answered.await.unwrap_or_else(|error| Flows {
            problem: Some(error.to_string()),
            ..Flows::default()
        })
    }

    /// Tells the task of a question, or starts it.
    fn ask(&self) -> (Instant, watch::Receiver<Arc<Latest>>) {
        let now = Instant::now();
        let mut running = self.running.lock();
        let running = running.get_or_insert_with(|| {
            let node = self.enforcement.read(|policies| policies.node().clone());
            let table = Table::new(node.as_str());
            let (publish, latest) = watch::channel(Arc::new(Latest {
                sums: table.sums().clone(),
                problem: None,
                started: now,
                next: now,
            }));
            let (asked, questions) = watch::channel(now);
            tokio::spawn(self.clone().follow(table, questions, publish));
            Running { asked, latest }
        });
        running.asked.send_replace(now);
        (now, running.latest.clone())
    }

    /// Reads when a question finds the last reading too old, until nobody asks any more.
    async fn follow(
        self,
        table: Table,
        mut questions: watch::Receiver<Instant>,
        publish: watch::Sender<Arc<Latest>>,
    ) {
        let table = Shared::new(table);
        loop {
            let asked = *questions.borrow_and_update();
            let (started, next) = (publish.borrow().started, publish.borrow().next);
            if asked >= next {
                let enforcement = self.enforcement.clone();
                match table
                    .blocking(move |table| read(table, &enforcement, started))
                    .await
                {
                    Ok(latest) => drop(publish.send_replace(Arc::new(latest))),
                    Err(_) => return drop(self.running.lock().take()),
                }
            }
            tokio::select! {
                _ = questions.changed() => {}
                () = sleep_until((asked + COLD).into()) => {
                    // Locked, so that no question comes in between.
                    let mut running = self.running.lock();
                    if *questions.borrow() == asked {
                        return drop(running.take());
                    }
                }
            }
        }
    }
}

fn read(table: &mut Table, enforcement: &Enforcement, started: Instant) -> Latest {
    let begun = Instant::now();
    let (node, cluster) =
        enforcement.read(|policies| (policies.node().clone(), Policies::cluster(policies)));
    let is_first = !table.has_read();
    let mut reading = table.read(&cluster, begun - started);
    let listed: Result<(), NftError> =
        Nft::open().and_then(|mut nft| nft.connections(|connection| reading.add(connection)));
    reading.end();
    let problem = listed.err().map(|error| {
        *table = Table::new(node.as_str());
        format!("{node}: {:#}", anyhow::Error::from(error))
    });
    let sums = table.sums().clone();
    let ended = Instant::now();
    let next = match is_first {
        true => ended + FIRST_PAUSE,
        false => (begun + PAUSE).max(ended + PAUSE_FACTOR * (ended - begun)),
    };
    Latest {
        sums,
        problem,
        started,
        next,
    }
}
