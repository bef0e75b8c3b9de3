//! Keeps the boxes of an open connection awake.
//!
//! The agent counts idle time, so a box sleeps even if its gateway dies. Every call into the box restarts that count. The
//! gateway therefore repeats a cheap call, which unlike a stream does not count against the namespace's open streams.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use sandkeeper_client::{Client, Reason, v1};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::gateway::reference;
use crate::wake::wake;

/// A box is touched four times per idle timeout, and at least this often.
const LONGEST_INTERVAL: Duration = Duration::from_secs(30);
/// A box is also touched this soon after each use. A resume that overtakes the agent's freeze is followed by another suspend,
/// and a session that was opened in between would hang.
const LATE_CHECK: Duration = Duration::from_secs(1);
/// The deadline of one touch.
const TOUCH_DEADLINE: Duration = Duration::from_secs(5);

/// The boxes that a connection has used.
#[derive(Default)]
pub(super) struct Awake {
    /// By sandbox id.
    held: Mutex<BTreeMap<String, Held>>,
    used: Notify,
}

#[derive(Clone)]
struct Held {
    target: v1::SandboxRef,
    interval: Duration,
}

/// Restarts the idle count of a running sandbox. The error's reason says why it has failed.
pub(super) async fn touch(client: &Client, target: v1::SandboxRef) -> Result<(), Reason> {
    let listed = client.with_deadline(TOUCH_DEADLINE).list_processes(target).await;
    listed.map(drop).map_err(|error| error.known_reason())
}

impl Awake {
    pub(super) fn hold(&self, sandbox: &v1::Sandbox) {
        let timeout = sandbox.idle.and_then(|idle| Duration::try_from(idle.timeout?).ok());
        let Some(timeout) = timeout else { return };
        let held = Held { target: reference(sandbox), interval: LONGEST_INTERVAL.min(timeout / 4) };
        self.held.lock().insert(sandbox.sandbox_id.clone(), held);
        self.used.notify_one();
    }

    pub(super) fn holds(&self, sandbox: &v1::Sandbox) -> bool {
        self.held.lock().contains_key(&sandbox.sandbox_id)
    }

    /// Run this for as long as the connection is open.
    pub(super) async fn keep(&self, client: &Client) -> ! {
        loop {
            if timeout(self.interval(), self.used.notified()).await.is_ok() {
                sleep(self.interval().min(LATE_CHECK)).await;
            }
            join_all(self.held_boxes().into_iter().map(|held| self.renew(client, held.target))).await;
        }
    }

    fn interval(&self) -> Duration {
        self.held.lock().values().map(|held| held.interval).min().unwrap_or(LONGEST_INTERVAL)
    }

    /// Makes the idle timeouts count from now.
    pub(super) async fn release(&self, client: &Client) {
        join_all(self.held_boxes().into_iter().map(|held| touch(client, held.target))).await;
    }

    fn held_boxes(&self) -> Vec<Held> {
        self.held.lock().values().cloned().collect()
    }

    async fn renew(&self, client: &Client, target: v1::SandboxRef) {
        let sandbox_id = target.sandbox_id.clone();
        match touch(client, target).await {
            // A touch came too late. A box that somebody suspended or stopped is left alone.
            Err(Reason::NotRunning) => {
                if let Ok(Err(error)) = timeout(TOUCH_DEADLINE, wake(client, &sandbox_id)).await {
                    tracing::debug!(sandbox_id, %error, "cannot wake a box that has a connection");
                }
            }
            Err(Reason::SandboxNotFound) => {
                self.held.lock().remove(&sandbox_id);
            }
            _ => {}
        }
    }
}
