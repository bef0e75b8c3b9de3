//! Keeps clients' commands from outrunning the work that they cause.
//!
//! A FAST create gets its response before its sandbox starts, so callers alone do not bound the starts in progress. Those run on
//! the API's threads, beside the agents' heartbeats. With an unbounded backlog there, healthy agents would become LOST.
//!
//! After each [`WINDOW`] of clients' work, an empty task joins the run queue of those threads. Clients' commands wait if
//! another window passes before that task has run. Slow agents hold nothing back, because waiting for them takes no thread.

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The clients' work, in creates, for each pass through the run queue. Its starts take about 50 ms of CPU time.
pub(super) const WINDOW: u64 = 512;

#[derive(Debug)]
pub(super) struct Backpressure {
    runtime: Handle,
    /// The work since the last probe was queued.
    admitted: u64,
    probe: Option<JoinHandle<()>>,
}

impl Backpressure {
    pub(super) fn new(runtime: Handle) -> Self {
        Self { runtime, admitted: 0, probe: None }
    }

    /// Notes that clients' commands with this much work were taken.
    pub(super) fn admit(&mut self, work: u64) {
        self.admitted += work;
    }

    /// Whether clients' commands must wait. Starts the next window if it is due.
    pub(super) fn check_closed(&mut self) -> bool {
        if self.admitted < WINDOW {
            return false;
        }
        if self.probe.as_ref().is_some_and(|probe| !probe.is_finished()) {
            return true;
        }
        self.probe = Some(self.runtime.spawn(async {}));
        self.admitted = 0;
        false
    }

    /// Waits until the probe has run. Cancel safe.
    pub(super) async fn opened(&mut self) {
        if let Some(probe) = &mut self.probe {
            // It fails only if the runtime has shut down.
            let _ = probe.await;
            self.probe = None;
        }
    }
}
