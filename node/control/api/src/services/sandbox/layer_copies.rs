//! The leader's copies of writable layers: those that a stop or an exit has left, and those that a drain waits for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use sandkeeper_control_consensus::raft::while_leading;
use sandkeeper_statemachine::{Actor, Reach, Revision, Sandbox, SandboxId, State};
use tokio::time::{Instant, sleep};

use crate::services::Api;
use crate::services::call::{Call, DEFAULT_CHECKPOINT_DEADLINE};

/// How often the leader checks for work.
const INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a failure. It doubles, because each attempt reads the files again.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_mins(5);
/// The most copies at once, and the most on one agent.
const CONCURRENT_COPIES: usize = 32;
const COPIES_PER_AGENT: usize = 4;

/// When a copy that has failed is tried again. Any change of its sandbox ends the pause.
struct Retry {
    revision: Revision,
    pause: Duration,
    at: Instant,
}

fn waiting(state: &State) -> impl Iterator<Item = &Sandbox> {
    state.commits_for_drains().chain(state.layers_to_copy())
}

impl Api {
    /// Makes the copies in each term in which this node leads, until it stops.
    pub(in crate::services) async fn copy_layers(self) {
        let parts = self.parts();
        while_leading(parts.raft.leadership(), &parts.stop, |_| self.copy_layers_in_term()).await;
    }

    async fn copy_layers_in_term(&self) {
        let mut copies = FuturesUnordered::new();
        let mut in_progress = BTreeMap::<SandboxId, Sandbox>::new();
        let mut retries = BTreeMap::<SandboxId, Retry>::new();
        loop {
            self.parts().raft.replica().look(|view| {
                retries.retain(|id, retry| {
                    view.state.sandbox(id).is_some_and(|now| now.status.revision == retry.revision)
                });
                let mut busy_agents = BTreeSet::new();
                for sandbox in waiting(&view.state) {
                    let agent = &sandbox.status.agent;
                    if in_progress.len() >= CONCURRENT_COPIES {
                        break;
                    }
                    let is_due = retries.get(&sandbox.id).is_none_or(|retry| retry.at <= Instant::now());
                    if !is_due || in_progress.contains_key(&sandbox.id) || busy_agents.contains(agent) {
                        continue;
                    }
                    if in_progress.values().filter(|other| other.status.agent == *agent).count()
                        >= COPIES_PER_AGENT
                    {
                        busy_agents.insert(agent);
                        continue;
                    }
                    in_progress.insert(sandbox.id.clone(), sandbox.clone());
                    copies.push(Box::pin(self.copy_layer(sandbox.clone())));
                }
            });
            let (sandbox, has_failed) = tokio::select! {
                Some(finished) = copies.next() => finished,
                () = sleep(INTERVAL) => continue,
            };
            in_progress.remove(&sandbox.id);
            // After a success, this node's state may be a moment behind.
            let earlier = retries.get(&sandbox.id).filter(|_| has_failed);
            let pause = earlier.map_or(FIRST_PAUSE, |retry| (retry.pause * 2).min(LONGEST_PAUSE));
            retries.insert(
                sandbox.id.clone(),
                Retry { revision: sandbox.status.revision, pause, at: Instant::now() + pause },
            );
        }
    }

    /// Also returns whether the copy has failed.
    async fn copy_layer(&self, sandbox: Sandbox) -> (Sandbox, bool) {
        let deadline = Instant::now() + DEFAULT_CHECKPOINT_DEADLINE;
        let call = Call {
            deadline,
            actor: Actor::Leader,
            reach: Reach::default(),
            forwarded: false,
            forwarded_for_user: false,
        };
        let result = self.keep_files(&sandbox, &call).await;
        // A start or a reset interrupts it.
        if let Err(status) = &result
            && self.parts().raft.replica().look(|view| view.state.sandbox(&sandbox.id) == Some(&sandbox))
        {
            tracing::warn!(id = %sandbox.id, error = status.message(), "cannot copy a container's files to the volume store");
        }
        (sandbox, result.is_err())
    }
}
