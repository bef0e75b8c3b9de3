//! Tracks who uses a sandbox. This detects idle sandboxes, and holds back tunnels to frozen ones.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_network::Connection;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, sleep_until, timeout};

/// How long a new tunnel waits for a thaw. A control node may see a resume before the agent has received it.
const THAW_WAIT: Duration = Duration::from_secs(3);
/// How long the leader may still act on an idle report that is being withdrawn.
const LATE_FREEZE: Duration = Duration::from_secs(2);
/// Connections are sampled four times per idle timeout, and at least this often. The kernel remembers a closed
/// connection for a minute.
const LONGEST_SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
const SHORTEST_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

fn sample_interval(idle_timeout: Duration) -> Duration {
    (idle_timeout / 4).clamp(SHORTEST_SAMPLE_INTERVAL, LONGEST_SAMPLE_INTERVAL)
}

/// The use of one sandbox.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// The number of open tunnels that count as use.
    tunnels: watch::Sender<usize>,
    frozen: watch::Sender<bool>,
    /// When a save last became possible although the sandbox is in use.
    save_expected: watch::Sender<Option<Instant>>,
    resumes: watch::Sender<()>,
    claim_delivered: Arc<OnceCell<()>>,
}

/// An open tunnel. The sandbox is in use until this is dropped.
#[derive(Debug)]
pub struct InUse(Usage);

impl InUse {
    /// Notes whether this tunnel resumes a task. The receiver changes when a later one does.
    pub fn later_resumes(&self, is_resume: bool) -> watch::Receiver<()> {
        self.0.resumes.send_if_modified(|()| is_resume);
        self.0.resumes.subscribe()
    }

    /// Set once the sandbox's supervisor has the variables of its claim.
    pub fn claim_delivered(&self) -> &OnceCell<()> {
        &self.0.claim_delivered
    }

    /// Waits briefly for a thaw, and returns whether the sandbox can serve the tunnel.
    pub async fn is_thawed(&self) -> bool {
        let mut frozen = self.0.frozen.subscribe();
        let expected = *self.0.save_expected.borrow();
        if let Some(rest) = expected.and_then(|since| LATE_FREEZE.checked_sub(since.elapsed())) {
            let _ = timeout(rest, frozen.wait_for(|frozen| *frozen)).await;
        }
        timeout(THAW_WAIT, frozen.wait_for(|frozen| !frozen)).await.is_ok()
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.tunnels.send_modify(|open| *open -= 1);
    }
}

impl Usage {
    pub fn enter(&self) -> InUse {
        self.tunnels.send_modify(|open| *open += 1);
        InUse(self.clone())
    }

    /// Holds new tasks back for a moment, because the sandbox was reported as idle. A task that has not started is
    /// repeated after the save, whereas one that has started would end with it.
    pub fn expect_save(&self) {
        self.save_expected.send_replace(Some(Instant::now()));
    }

    pub fn set_frozen(&self, frozen: bool) {
        self.frozen.send_replace(frozen);
    }

    /// Counts the sandbox as in use until it has averaged less than `cpu_millis` between two samples. So slow samples never make
    /// a working sandbox idle.
    pub async fn watch_cpu<T>(&self, idle_timeout: Duration, cpu_millis: u32, cpu_time: impl Fn() -> T) -> !
    where
        T: Future<Output = Option<Duration>>,
    {
        let mut in_use = Some(self.enter());
        let mut last_time = Instant::now();
        let mut last_total = cpu_time().await;
        loop {
            tokio::time::sleep(sample_interval(idle_timeout)).await;
            let time = Instant::now();
            let total = cpu_time().await;
            let used = total.zip(last_total).map(|(new, old)| new.saturating_sub(old));
            if used.is_some_and(|used| used >= (time - last_time).saturating_mul(cpu_millis) / 1_000) {
                in_use.get_or_insert_with(|| self.enter());
            } else {
                in_use = None;
            }
            last_time = time;
            last_total = total;
        }
    }

    /// Calls `report` whenever the sandbox becomes idle or is used again. The count starts now. `connections` lists
    /// the connections to its published ports, if it has any.
    pub async fn watch<C, R>(
        &self,
        idle_timeout: Duration,
        connections: Option<impl Fn() -> C>,
        report: impl Fn(bool) -> R,
    ) -> !
    where
        C: Future<Output = io::Result<BTreeSet<Connection>>>,
        R: Future<Output = ()>,
    {
        let interval = sample_interval(idle_timeout);
        let mut tunnels = self.tunnels.subscribe();
        let mut last_use = Instant::now();
        let mut was_idle = false;
        let mut sampler = Sampler::default();
        loop {
            let is_open = *tunnels.borrow_and_update() > 0;
            // The decision is as of this moment, so that the sample covers the whole timeout.
            let now = Instant::now();
            if !is_open
                && let Some(connections) = &connections
                && sampler.record(connections().await)
            {
                last_use = now;
            }
            let remaining = idle_timeout.saturating_sub(now - last_use);
            let is_idle = !is_open && remaining.is_zero() && matches!(tunnels.has_changed(), Ok(false));
            if is_idle != was_idle {
                was_idle = is_idle;
                report(is_idle).await;
            }
            let pause = [(!is_idle).then_some(remaining), connections.is_some().then_some(interval)];
            let wake = pause
                .into_iter()
                .flatten()
                .min()
                .filter(|_| !is_open)
                .and_then(|pause| now.checked_add(pause));
            tokio::select! {
                biased;
                _ = tunnels.changed() => last_use = Instant::now(),
                () = sleep_until(wake.unwrap_or(now)), if wake.is_some() => {}
            }
        }
    }
}

/// Compares each list of connections with the previous one.
#[derive(Debug, Default)]
struct Sampler {
    previous: BTreeSet<Connection>,
    has_warned: bool,
}

impl Sampler {
    /// Keeps a sample, and returns whether a connection was open at any time since the previous one.
    fn record(&mut self, sample: io::Result<BTreeSet<Connection>>) -> bool {
        match sample {
            Ok(sample) => {
                let was_open = self.previous.iter().any(|connection| connection.is_open);
                let used = was_open || !sample.is_subset(&self.previous);
                self.previous = sample;
                used
            }
            Err(error) => {
                if !self.has_warned {
                    self.has_warned = true;
                    tracing::warn!(%error, "cannot list the connections of a sandbox; it counts as in use");
                }
                true
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::time::sleep;

    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Runs `script` beside a watcher with a timeout of 40 s. Returns the reports, each with its second.
    async fn reports(
        usage: &Usage,
        connections: Option<&Mutex<BTreeSet<Connection>>>,
        script: impl Future<Output = ()>,
    ) -> Vec<(u64, bool)> {
        let begun = Instant::now();
        let reports = Mutex::new(Vec::new());
        let connections = connections.map(|all| move || std::future::ready(Ok(all.lock().clone())));
        let report = |idle| {
            reports.lock().push((begun.elapsed().as_secs(), idle));
            std::future::ready(())
        };
        tokio::select! {
            never = usage.watch(seconds(40), connections, report) => match never {},
            () = script => {}
        }
        reports.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_does_not_start_just_before_an_idle_save() {
        let usage = Usage::default();
        usage.expect_save();
        let task = usage.enter();
        let freeze = async {
            sleep(LATE_FREEZE / 2).await;
            usage.set_frozen(true);
        };
        assert!(!tokio::join!(task.is_thawed(), freeze).0);
        usage.set_frozen(false);
        usage.expect_save();
        assert!(task.is_thawed().await);
    }

    #[tokio::test(start_paused = true)]
    async fn the_count_starts_when_the_last_tunnel_closes() {
        let usage = Usage::default();
        let opened_before_the_count = usage.enter();
        let script = async {
            sleep(seconds(100)).await;
            drop(opened_before_the_count);
            sleep(seconds(100)).await;
            drop(usage.enter());
            sleep(seconds(100)).await;
        };
        assert_eq!(reports(&usage, None, script).await, [(140, true), (200, false), (240, true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn open_and_short_connections_count_as_use() {
        let address = |port| std::net::SocketAddr::from(([127, 0, 0, 1], port));
        let connection = |port, is_open| Connection { local: address(80), remote: address(port), is_open };
        let connections = Mutex::new(BTreeSet::from([connection(1, true)]));
        let script = async {
            sleep(seconds(95)).await;
            connections.lock().clear();
            sleep(seconds(100)).await;
            connections.lock().insert(connection(2, false));
            sleep(seconds(100)).await;
        };
        let reports = reports(&Usage::default(), Some(&connections), script).await;
        assert_eq!(reports, [(140, true), (200, false), (240, true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_tunnel_waits_briefly_for_a_thaw() {
        let usage = Usage::default();
        usage.set_frozen(true);
        let tunnel = usage.enter();
        assert!(!tunnel.is_thawed().await);
        let thaw = async {
            sleep(seconds(1)).await;
            usage.set_frozen(false);
        };
        assert!(tokio::join!(tunnel.is_thawed(), thaw).0);
    }
}
