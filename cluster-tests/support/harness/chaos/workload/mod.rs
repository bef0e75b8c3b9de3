//! The clients that load and observe the cluster.

pub mod caller;
mod commands;
mod drains;
mod images;
mod jobs;
mod liar;
mod missing_copies;
mod mix;
mod polls;
mod sleepers;
mod streams;
mod tails;
mod templates;
mod tenants;
mod volume_calls;
mod watchers;
mod witnesses;
mod workers;
mod writers;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_client::Client;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::oracle::Oracle;
use super::violation::{Breach, Invariant};
use crate::Api;
use caller::{Caller, Stage};
pub use liar::LIAR;
pub use mix::Mix;
pub use tenants::DEVICE_KIND;

/// The pool of simulated agents with ample capacity.
pub const ROOMY: &str = "roomy";
/// The simulated pool with little capacity, and slow or failing starts.
pub const TIGHT: &str = "tight";
/// The pool of the agents that faults spare.
pub const QUIET: &str = "quiet";
/// The pool of two more agents that faults spare, except that a probe kills [`DOOMED`].
pub const PAIR: &str = "pair";
/// See [`PAIR`].
pub const DOOMED: &str = "doomed";
/// The pool of the process agents.
pub const REAL: &str = "real";

/// The pool of the mock agent.
pub const LIES: &str = "lies";

/// Clients whose sandboxes write to volumes.
const WRITERS: usize = 3;
/// The pool of each client that saves and resizes containers.
const SLEEPERS: [&str; 3] = [ROOMY, TIGHT, TIGHT];
/// The number of writes to each command, for each client of commands. Faults meet short commands as they start.
const COMMAND_WRITES: [usize; 3] = [1, 1, 40];
/// After the last fault, all pending outcomes are known within this time.
const FINISH: Duration = Duration::from_secs(30);

/// All workers and observers.
pub struct Workload {
    stage: watch::Sender<Stage>,
    workers: JoinSet<()>,
    /// These run until the workload is dropped.
    observers: JoinSet<()>,
    /// The client of the workers that multiplex.
    shared: Option<Client>,
}

/// The cluster to load.
#[derive(Clone, Debug)]
pub struct Target {
    /// Each node, with a client's credentials.
    pub apis: Vec<Api>,
    /// Each node, with the mock agent's credentials.
    pub agent_apis: Vec<Api>,
    /// The directory in which commands log their starts.
    pub command_logs: PathBuf,
    /// The directory of the liveness logs.
    pub liveness_logs: PathBuf,
    /// Where sandboxes log what they write to volumes. `None` leaves out volumes and images.
    pub write_logs: Option<PathBuf>,
    /// The names of the agents that run processes.
    pub real_agents: Vec<String>,
    /// The seed for all choices.
    pub seed: u64,
    /// The clients to run.
    pub mix: Mix,
}

impl Workload {
    /// Starts only the tasks that read the history and compare the replicas.
    pub fn observers(target: &Target, oracle: &Arc<Oracle>) -> Self {
        let mut observers = JoinSet::new();
        for (node, api) in target.apis.iter().enumerate() {
            observers.spawn(tails::tail(node, api.clone(), Arc::clone(oracle)));
            observers.spawn(polls::poll(node, api.clone(), Arc::clone(oracle), target.mix.clone()));
        }
        observers.spawn(polls::verify(target.apis.clone(), Arc::clone(oracle), target.mix.clone()));
        Self { stage: watch::Sender::new(Stage::Work), workers: JoinSet::new(), observers, shared: None }
    }

    /// Starts all tasks.
    pub fn start(target: &Target, oracle: &Arc<Oracle>) -> Self {
        let Self { stage, mut workers, mut observers, .. } = Self::observers(target, oracle);
        let shared = Api::client(&target.apis, caller::DEADLINE);
        let (mix, listener) = (&target.mix, stage.subscribe());
        let caller = |name: String, number: u64| {
            let seed = target.seed.wrapping_mul(1_000).wrapping_add(number);
            Caller::new(name, seed, &target.apis, Arc::clone(oracle), listener.clone())
        };
        for index in 0..mix.workers {
            let pool = if mix.is_tight(index) { TIGHT } else { ROOMY };
            let namespace = format!("ns{}", index / 2);
            let caller = caller(format!("w{index}"), index as u64);
            let caller = if index % 2 == 0 { caller } else { caller.multiplexing(shared.clone()) };
            workers.spawn(workers::work(caller, namespace, pool, mix.pause));
        }
        if mix.readers > 0 {
            let mut first = caller("r".to_owned(), 999);
            for index in 0..mix.readers {
                workers.spawn(workers::read(first.twin(), format!("ns{index}")));
            }
        }
        if mix.claimers > 0 {
            workers.spawn(templates::work(caller("templates".to_owned(), 600), ROOMY));
        }
        for index in 0..mix.claimers {
            let caller = caller(format!("c{index}"), 601 + index as u64);
            workers.spawn(workers::work(caller, templates::NAMESPACE.to_owned(), ROOMY, mix.pause));
        }
        for index in 0..mix.witnesses {
            let caller = caller(format!("d{index}"), 100 + index as u64);
            workers.spawn(witnesses::work(caller, target.liveness_logs.clone()));
        }
        for index in 0..mix.jobs {
            workers.spawn(jobs::work(caller(format!("j{index}"), 900 + index as u64)));
        }
        if mix.commands {
            for (index, writes) in COMMAND_WRITES.into_iter().enumerate() {
                let caller = caller(format!("e{index}"), 800 + index as u64);
                let log = target.command_logs.join(format!("commands-{index}.log"));
                workers.spawn(commands::work(caller, target.apis.clone(), log, writes));
            }
        }
        if let Some(write_logs) = &target.write_logs {
            for index in 0..WRITERS {
                let caller = caller(format!("v{index}"), 400 + index as u64);
                workers.spawn(writers::work(caller, REAL, write_logs.clone()));
            }
            if mix.containers {
                for (index, pool) in SLEEPERS.into_iter().enumerate() {
                    workers.spawn(sleepers::work(caller(format!("z{index}"), 450 + index as u64), pool));
                }
                workers.spawn(images::work(caller("images".to_owned(), 700), target.apis.clone()));
            }
            observers.spawn(missing_copies::work(caller("unpinner".to_owned(), 501), target.apis.clone()));
        }
        for index in 0..mix.idlers {
            workers.spawn(sleepers::idle(caller(format!("i{index}"), 470 + index as u64), REAL));
        }
        for (index, pool) in [TIGHT, REAL].into_iter().cycle().take(mix.tenants).enumerate() {
            workers.spawn(tenants::work(caller(format!("t{index}"), 520 + index as u64), pool));
        }
        if mix.tenants > 0 {
            workers.spawn(tenants::change_ratios(caller("ratios".to_owned(), 519)));
        }
        if mix.drains {
            let evicts = target.write_logs.is_none();
            workers.spawn(drains::work(
                caller("operator".to_owned(), 500),
                target.real_agents.clone(),
                evicts,
            ));
        }
        for index in 0..mix.streams {
            let namespace = format!("stream{index}");
            workers.spawn(streams::work(
                target.apis.clone(),
                namespace,
                Arc::clone(oracle),
                listener.clone(),
                mix.pause,
            ));
        }
        if mix.liar {
            workers.spawn(workers::work(
                caller("w-lies".to_owned(), 300),
                "lies".to_owned(),
                LIES,
                mix.pause,
            ));
            observers.spawn(liar::play(
                target.agent_apis.clone(),
                target.seed,
                Arc::clone(oracle),
                listener.clone(),
                mix.pause,
            ));
        }
        let namespaces = [None, Some("ns0".to_owned()), None, Some(format!("ns{}", mix.workers * 3 / 8))];
        for (index, namespace) in namespaces.into_iter().cycle().take(mix.watchers).enumerate() {
            let seed = target.seed.wrapping_mul(1_000).wrapping_add(200 + index as u64);
            let name = format!("watcher {index}");
            observers.spawn(watchers::watch(
                name,
                namespace,
                seed,
                target.apis.clone(),
                Arc::clone(oracle),
                index == 2,
                mix.clone(),
            ));
        }
        Self { stage, workers, observers, shared: Some(shared) }
    }

    /// The writes that have succeeded in a session. `None` without workers.
    pub fn multiplexed_writes(&self) -> Option<u64> {
        self.shared.as_ref().map(Client::multiplexed_writes)
    }

    /// Adds a task that runs until the workload is dropped.
    pub fn observe(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.observers.spawn(task);
    }

    /// Stops the workers once all outcomes are known. Observers continue.
    pub async fn finish(&mut self, oracle: &Oracle) {
        self.stage.send_replace(Stage::Finish);
        let all = async { while self.workers.join_next().await.is_some() {} };
        if timeout(FINISH, all).await.is_err() {
            let what = format!(
                "{} clients do not know {FINISH:?} after the last fault what came of a call",
                self.workers.len()
            );
            oracle.checked(Invariant::Progress, Err(Breach::of(Invariant::Progress, what)));
        }
    }

    /// Fails if a task has panicked, since it would miss violations.
    pub fn assert_sighted(&mut self) -> anyhow::Result<()> {
        for tasks in [&mut self.workers, &mut self.observers] {
            while let Some(ended) = tasks.try_join_next() {
                ended?;
            }
        }
        Ok(())
    }
}
