//! Keeps the recent CPU and memory use of each running sandbox, in memory.
//!
//! One task samples all sandboxes. An idle one costs a read of one small file each minute.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sandkeeper_agent_base::table::{Phase, Sandbox};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1;
use sandkeeper_system::unix_time;
use tokio::sync::OnceCell;
use tokio::time::sleep;

use crate::runtime::{Counters, Measurement};

const INTERVAL: Duration = Duration::from_secs(5);
/// How many rounds a sandbox skips after a sample without CPU use, unless a caller uses it.
const IDLE_ROUNDS: u8 = 11;
/// The samples that are kept for each sandbox: at least an hour.
const MAX_SAMPLES: usize = 720;

/// The histories of an agent's running sandboxes, by sandbox id.
#[derive(Clone, Default)]
pub struct Histories(Arc<Mutex<HashMap<String, Arc<History>>>>);

/// The history of one generation.
pub struct History {
    sandbox_id: String,
    generation: u64,
    counters: OnceCell<Option<Counters>>,
    rounds_to_skip: AtomicU8,
    previous: Mutex<Option<Reading>>,
    samples: Mutex<VecDeque<v1::UsageSample>>,
}

/// A sandbox's total CPU time at one moment.
struct Reading {
    time: Instant,
    cpu_time: Duration,
}

impl Histories {
    /// Starts or ends a history, according to the sandbox's phase.
    pub fn observe(&self, sandbox: &Sandbox) {
        let sandbox_id = &sandbox.order.spec.sandbox_id;
        let generation = sandbox.order.spec.generation;
        if sandbox.phase != Phase::Running {
            self.remove(sandbox_id);
        } else if self.get(sandbox_id).is_none_or(|history| history.generation != generation) {
            let history = History {
                sandbox_id: sandbox_id.clone(),
                generation,
                counters: OnceCell::new(),
                rounds_to_skip: AtomicU8::new(0),
                previous: Mutex::default(),
                samples: Mutex::default(),
            };
            self.0.lock().insert(sandbox_id.clone(), Arc::new(history));
        }
    }

    pub fn remove(&self, sandbox_id: &str) {
        self.0.lock().remove(sandbox_id);
    }

    pub fn get(&self, sandbox_id: &str) -> Option<Arc<History>> {
        self.0.lock().get(sandbox_id).cloned()
    }

    /// Samples the sandboxes that are due, round after round.
    pub async fn record(&self, runtime: &dyn Measurement) -> ! {
        loop {
            sleep(INTERVAL).await;
            let due: Vec<_> =
                self.0.lock().values().filter(|history| history.count_round()).cloned().collect();
            for history in &due {
                history.counters.get_or_init(|| runtime.counters(&history.sandbox_id)).await;
            }
            if !due.is_empty() {
                blocking(move || {
                    for history in due {
                        history.sample();
                    }
                })
                .await;
            }
        }
    }
}

impl History {
    /// Oldest first.
    pub fn samples(&self) -> Vec<v1::UsageSample> {
        self.samples.lock().iter().copied().collect()
    }

    /// Samples the sandbox in the next round, even if it was idle.
    pub fn wake(&self) {
        self.rounds_to_skip.store(0, Ordering::Relaxed);
    }

    /// Counts one round, and returns whether the sandbox is sampled in it.
    fn count_round(&self) -> bool {
        self.rounds_to_skip
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
            .is_err()
    }

    /// The first call only starts the measurement. Blocks.
    fn sample(&self) {
        let Some(Some(counters)) = self.counters.get() else { return };
        let Some(cpu_time) = counters.cpu_time() else { return };
        let now = Instant::now();
        let previous = self.previous.lock().replace(Reading { time: now, cpu_time });
        let Some(previous) = previous else { return };
        let used = cpu_time.saturating_sub(previous.cpu_time);
        let cpu_millis = (used.div_duration_f64(now - previous.time) * 1_000.0).round() as u64;
        if cpu_millis == 0 {
            self.rounds_to_skip.store(IDLE_ROUNDS, Ordering::Relaxed);
        }
        // A sandbox that has not run has allocated nothing, and the kernel is slow to sum up its memory.
        let unchanged = self.samples.lock().back().filter(|_| used.is_zero()).map(|last| last.memory_bytes);
        let memory_bytes = unchanged.unwrap_or_else(|| counters.memory_bytes());
        let time = unix_time::now_nanos();
        let mut samples = self.samples.lock();
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(v1::UsageSample { time, cpu_millis, memory_bytes });
    }
}
