//! Gives each pinned run a CPU that no other pinned run of this agent has.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

/// The CPUs that the kernel parameter `isolcpus` keeps free of other work.
const ISOLATED: &str = "/sys/devices/system/cpu/isolated";
/// A run that lasts longer shares its CPU with the next one, so that sleepers cannot stall the others.
const EXCLUSIVE_FOR: Duration = Duration::from_secs(20);

pub(super) struct Cpus {
    free: Arc<Mutex<Vec<usize>>>,
    turns: Arc<Semaphore>,
    /// Only the first waiter of each namespace waits for a turn, so namespaces alternate.
    queues: Mutex<HashMap<String, Arc<Semaphore>>>,
    runtime: Handle,
}

/// A CPU, until this is dropped.
pub(super) struct Cpu {
    pub(super) number: usize,
    _release: oneshot::Sender<()>,
}

impl Cpus {
    /// Takes the isolated CPUs that the agent's cpuset allows, or else the agent's own. Blocks.
    pub(super) fn find() -> Self {
        let this = Pid::from_raw(0);
        let mut isolated = CpuSet::new();
        let own = sched_getaffinity(this);
        let listed = parse_list(&std::fs::read_to_string(ISOLATED).unwrap_or_default());
        // The kernel keeps only the allowed ones, and fails if there are none.
        let moved = listed
            .into_iter()
            .try_for_each(|cpu| isolated.set(cpu))
            .and_then(|()| sched_setaffinity(this, &isolated));
        let usable = moved.and_then(|()| sched_getaffinity(this)).or(own);
        if let Err(error) = moved.map_or(Ok(()), |()| sched_setaffinity(this, &own?)) {
            tracing::warn!(%error, "a thread of the agent stays on the isolated CPUs");
        }
        let is_usable = |cpu: &usize| usable.map_or(*cpu == 0, |usable| usable.is_set(*cpu) == Ok(true));
        let mut cpus: Vec<_> = (0..CpuSet::count()).filter(is_usable).collect();
        // Several agents of one host should not all begin with the same.
        cpus.shuffle(&mut rand::rng());
        Self::new(cpus)
    }

    fn new(cpus: Vec<usize>) -> Self {
        let turns = Arc::new(Semaphore::new(cpus.len()));
        Self { turns, free: Arc::new(Mutex::new(cpus)), queues: Mutex::default(), runtime: Handle::current() }
    }

    /// The expiry of the job's sandbox bounds the wait.
    pub(super) async fn take_if(&self, is_pinned: bool, namespace: &str) -> Option<Cpu> {
        let queue = is_pinned.then(|| {
            let mut queues = self.queues.lock();
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
            Arc::clone(queues.entry(namespace.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(1))))
        })?;
        let _first = queue.acquire().await.ok()?;
        let turn = Arc::clone(&self.turns).acquire_owned().await.ok()?;
        let number = self.free.lock().pop()?;
        let free = Arc::clone(&self.free);
        let (release, released) = oneshot::channel();
        self.runtime.spawn(async move {
            let _ = tokio::time::timeout(EXCLUSIVE_FOR, released).await;
            free.lock().push(number);
            drop(turn);
        });
        Some(Cpu { number, _release: release })
    }
}

/// Parses a list such as `1,4-7`.
fn parse_list(text: &str) -> Vec<usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    text.trim().split(',').filter_map(range).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sleepers_delay_another_namespace_by_one_turn() {
        assert_eq!((parse_list("1,4-6\n"), parse_list("\n")), (vec![1, 4, 5, 6], vec![]));
        let cpus = &Cpus::new(vec![7]);
        let began = tokio::time::Instant::now();
        let take = |namespace| async move {
            (cpus.take_if(true, namespace).await.unwrap(), began.elapsed().as_secs())
        };
        let taken = futures::future::join_all(["a", "a", "a", "a", "b"].map(take)).await;
        assert_eq!(taken.iter().map(|(_, waited)| *waited).collect::<Vec<_>>(), [0, 20, 60, 80, 40]);
    }
}
