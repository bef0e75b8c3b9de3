//! The progress display of a campaign.

use std::sync::Arc;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::oracle::Oracle;

/// The refresh interval.
const LINE: Duration = Duration::from_millis(250);

/// A line on the terminal.
pub struct Progress {
    bar: ProgressBar,
    faults: Arc<std::sync::atomic::AtomicU64>,
    now: Arc<Mutex<String>>,
    /// Aborted on drop.
    _task: JoinSet<()>,
}

impl Progress {
    /// Starts showing progress.
    pub fn start(oracle: &Arc<Oracle>, duration: Duration, quiet: bool) -> Self {
        let style = ProgressStyle::with_template("{bar:20} {elapsed} {msg}");
        let style = style.expect("the template is a constant that is well-formed");
        let target = if quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let bar = ProgressBar::with_draw_target(Some(duration.as_secs()), target).with_style(style);
        let faults = Arc::new(std::sync::atomic::AtomicU64::new(0));
        let now = Arc::new(Mutex::new(String::new()));
        let mut task = JoinSet::new();
        task.spawn(show(bar.clone(), Arc::clone(oracle), Arc::clone(&faults), Arc::clone(&now)));
        Self { bar, faults, now, _task: task }
    }

    /// Sets the current step.
    pub fn now(&self, what: &str) {
        what.clone_into(&mut self.now.lock());
    }

    /// Sets the number of faults so far.
    pub fn count(&self, faults: u64) {
        self.faults.store(faults, std::sync::atomic::Ordering::Relaxed);
    }

    /// Stops showing progress.
    pub fn end(&self) {
        self.bar.finish_and_clear();
    }
}

async fn show(
    bar: ProgressBar,
    oracle: Arc<Oracle>,
    faults: Arc<std::sync::atomic::AtomicU64>,
    now: Arc<Mutex<String>>,
) {
    loop {
        let counts = oracle.counts();
        let checks: u64 = oracle.checks().values().sum();
        let violations = oracle.violations().len();
        let what = now.lock().clone();
        let faults = faults.load(std::sync::atomic::Ordering::Relaxed);
        bar.set_position(oracle.now().as_secs());
        bar.set_message(format!(
            "{} acknowledged, {} read, {} refused, {} unknown; {checks} checks, {violations} violations; {faults} faults, now {what}",
            counts.acknowledged, counts.read, counts.refused, counts.unknown
        ));
        sleep(LINE).await;
    }
}
