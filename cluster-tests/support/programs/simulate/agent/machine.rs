//! A host's kernel: it runs the processes that outlive the agent, and records when each workload ran.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::chaos::oracle::Oracle;
use cluster_tests::chaos::violation::{Breach, Invariant};
use cluster_tests::liveness_log::Life;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_core::essential::supervise;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::kernel::Kernel;
use crate::world;

#[derive(Default)]
pub(super) struct Machine {
    pub(super) kernel: Arc<Kernel>,
    state: Mutex<State>,
    spawned: Notify,
}

#[derive(Default)]
struct State {
    boot: u64,
    /// Cancelled when this boot ends.
    power: CancellationToken,
    /// The processes that have not been scheduled yet.
    pending: Vec<BoxFuture<'static, ()>>,
    runs: Vec<Run>,
    /// The runs that began or ended since the last report.
    changed: Vec<usize>,
    /// The last run that has had each device.
    device_users: BTreeMap<String, usize>,
    /// The starts with a device that was in use, since the last report.
    breaches: Vec<Breach>,
}

/// One run of a workload, in true time.
struct Run {
    sandbox_id: String,
    generation: u64,
    start: Duration,
    end: Option<Duration>,
}

impl Machine {
    pub(super) fn boot_id(&self) -> String {
        self.state.lock().boot.to_string()
    }

    /// A new token that the next power cut cancels.
    pub(super) fn until_power_cut(&self) -> CancellationToken {
        self.state.lock().power.child_token()
    }

    /// Starts a process that only a power cut kills.
    pub(super) fn spawn(&self, process: BoxFuture<'static, ()>) {
        let power = self.until_power_cut();
        self.state.lock().pending.push(Box::pin(async move {
            tokio::select! {
                biased;
                () = power.cancelled() => {}
                () = process => {}
            }
        }));
        self.spawned.notify_one();
    }

    /// Runs the processes on the caller's async runtime. Never returns.
    pub(super) async fn run(&self) {
        let mut processes = JoinSet::new();
        loop {
            let pending = std::mem::take(&mut self.state.lock().pending);
            for process in pending {
                processes.spawn(process);
            }
            supervise(&mut processes, self.spawned.notified()).await;
        }
    }

    pub(super) fn cut_power(&self) {
        self.kernel.cut_power();
        let mut state = self.state.lock();
        state.boot += 1;
        std::mem::take(&mut state.power).cancel();
        let State { runs, changed, .. } = &mut *state;
        for (number, run) in runs.iter_mut().enumerate().filter(|(_, run)| run.end.is_none()) {
            run.end = Some(world::now());
            changed.push(number);
        }
    }

    /// Returns the number of the run.
    pub(super) fn begin_run(&self, spec: &SandboxSpec) -> usize {
        let (sandbox_id, generation) = (spec.sandbox_id.clone(), spec.generation);
        let mut state = self.state.lock();
        state.runs.push(Run { sandbox_id, generation, start: world::now(), end: None });
        let number = state.runs.len() - 1;
        // Unlike the runtime `oci`, the model starts such a sandbox, so that no guard hides a mistake of the leader.
        for device in &spec.devices {
            let last = state.device_users.insert(device.clone(), number);
            if let Some(user) = last.map(|run| &state.runs[run]).filter(|run| run.end.is_none()) {
                let what =
                    format!("{} starts with {device}, which {} uses", spec.sandbox_id, user.sandbox_id);
                state.breaches.push(Breach::of(Invariant::Capacity, what).about(&spec.sandbox_id));
            }
        }
        state.changed.push(number);
        number
    }

    pub(super) fn end_run(&self, number: usize) {
        let mut state = self.state.lock();
        state.runs[number].end = Some(world::now());
        state.changed.push(number);
    }

    pub(super) fn report(&self, oracle: &Oracle) {
        let mut state = self.state.lock();
        for number in std::mem::take(&mut state.changed) {
            let run = &state.runs[number];
            oracle.lives(&run.sandbox_id, run.generation, run.end.is_none());
        }
        for breach in state.breaches.drain(..) {
            oracle.checked(Invariant::Capacity, Err(breach));
        }
    }

    pub(super) fn running(&self) -> BTreeSet<String> {
        self.state
            .lock()
            .runs
            .iter()
            .filter(|run| run.end.is_none())
            .map(|run| run.sandbox_id.clone())
            .collect()
    }

    /// A life has the ticks of 10 ms at which the workload ran, so consecutive runs never share one. A run between two
    /// ticks has an empty range: `last` is `first - 1`.
    pub(super) fn lives(&self, place: &str) -> Vec<(String, Life)> {
        let next_tick = |time: Duration| time.as_nanos().div_ceil(10_000_000) as u64;
        let life = |run: &Run| Life {
            name: format!("generation {}", run.generation),
            place: place.to_owned(),
            first: next_tick(run.start),
            last: next_tick(run.end.unwrap_or_else(world::now)).saturating_sub(1),
        };
        self.state.lock().runs.iter().map(|run| (run.sandbox_id.clone(), life(run))).collect()
    }
}
