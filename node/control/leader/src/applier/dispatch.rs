//! Wakes the tasks that applied events affect: agent workers, and callers that wait for a sandbox.

use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use sandkeeper_control_consensus::history::History;
use sandkeeper_control_consensus::raft::LeaderTerm;
use sandkeeper_control_consensus::replica::{Replica, WaitError};
use sandkeeper_control_metrics::{Metrics, OneLabel};
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_statemachine::{
    AccessEvent, AgentId, EgressEvent, Entry, Event, EventKind, Sandbox, SandboxId, SnapshotEvent,
    VolumeEvent, VolumeId,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::pacing::{LARGE_ENTRY, Pacing, Start};
use super::unfinished::{RecentChanges, Unfinished};
use crate::sessions::{DirtyVolumes, Sessions};
use crate::waiters::Waiters;

/// How much history is read at once.
const READ_BYTES: usize = 1024 * 1024;

/// Only bounds the wait. Nothing happens when it expires.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How many sessions are woken when this node gains or loses leadership. The others notice it with their next heartbeat, or
/// when they get work. Waking thousands at once would delay the new leader's first commands.
const WOKEN_AT_ONCE: usize = 64;

/// The tasks to wake.
pub struct Wakes {
    /// The agents' workers. They exist only while this node leads, and each starts with a full reconciliation.
    pub sessions: Sessions,
    /// Whether this node leads.
    pub leads: watch::Receiver<Option<LeaderTerm>>,
    /// Callers that wait for a sandbox.
    pub waiters: Waiters,
    /// Callers that wait for a checkpoint.
    pub volume_waiters: Waiters<VolumeId>,
    /// Counts ended sandboxes, checkpoints and broken pins.
    pub metrics: Arc<Metrics>,
}

/// Follows this node's history until stopped. If a snapshot interrupts the history, wakes every task so that it rereads
/// the state.
pub async fn run(history: History, replica: Replica, wakes: Wakes, stop: CancellationToken) {
    let mut dispatched = replica.revision();
    let mut pacing = Pacing::default();
    let mut unfinished = Unfinished::default();
    let mut recent = RecentChanges::default();
    let mut leadership = wakes.leads.clone();
    loop {
        for Start { agent, id } in pacing.take_due(Instant::now()) {
            if let Some(session) = wakes.sessions.get(&agent) {
                session.dirty.mark(&id);
            }
        }
        let newer = history.wait_newer(dispatched, Instant::now() + IDLE_TIMEOUT);
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            Some(()) = OptionFuture::from(pacing.due().map(sleep_until)) => continue,
            Ok(()) = leadership.changed() => {
                let leads = leadership.borrow_and_update().is_some();
                // The previous leader may not have sent the newest changes.
                if leads {
                    recent.iter().for_each(|event| wake(event, &replica, &wakes.sessions));
                }
                wake_for_leadership(&mut unfinished, &wakes.sessions);
                continue;
            }
            result = newer => match result {
                Ok(()) => {}
                Err(WaitError::Timeout { .. }) => continue,
                Err(WaitError::Stopped) => return,
            },
        }
        dispatched = match history.read_here(dispatched + 1, READ_BYTES).await {
            Ok(entries) => {
                let own_term = wakes.leads.borrow().map(|leadership| leadership.term);
                let leads = own_term.is_some() || planted(Bug::ApplierOnFollower);
                let state = replica.state();
                for applied in &entries {
                    let events = &applied.entry.events;
                    if own_term == Some(applied.entry.decided_term) {
                        note_allocations(&applied.entry, &wakes.sessions);
                    }
                    events.iter().filter_map(end_label).for_each(|how| {
                        wakes.metrics.sandbox_ends.get_or_create(&OneLabel { name: "how", value: how }).inc();
                    });
                    if leads {
                        for event in events {
                            let is_deferred = events.len() >= LARGE_ENTRY && pacing.try_defer(event);
                            if !is_deferred {
                                wake(event, &replica, &wakes.sessions);
                            }
                        }
                    } else {
                        // If this node is elected, the agents with unfinished work go first.
                        events.iter().for_each(|event| unfinished.note(event));
                    }
                    for (id, _) in events.iter().filter_map(|event| event.header.subject.sandbox.as_ref()) {
                        wakes.waiters.wake(id);
                    }
                    for event in events {
                        recent.note(event, applied.entry.time);
                        wakes.metrics.templates.count(event, &state);
                        wakes.metrics.volumes.count(&event.kind);
                        if let Some(volume) = &event.header.subject.volume
                            && matches!(event.kind, EventKind::Volume(_))
                        {
                            wakes.volume_waiters.wake(&volume.id());
                        }
                    }
                    history.topics.announce(applied);
                    applied.count_as_work().await;
                }
                entries
                    .last()
                    .map_or(dispatched, sandkeeper_control_consensus::history::AppliedEntry::last_revision)
            }
            Err(error) => {
                debug!(%error, "the applier's event feed was interrupted; reconciling all sandboxes");
                let revision = replica.revision();
                unfinished = Unfinished::default();
                wake_all(&wakes.sessions);
                wakes.waiters.wake_all();
                wakes.volume_waiters.wake_all();
                history.topics.wake_all();
                revision
            }
        };
    }
}

fn note_allocations(entry: &Entry, sessions: &Sessions) {
    for (revision, event) in (entry.base_revision + 1..).zip(&entry.events) {
        let subject = &event.header.subject;
        if let EventKind::SandboxAllocated { generation, .. } = &event.kind
            && let Some(((id, _), agent)) = subject.sandbox.as_ref().zip(subject.agent.as_ref())
        {
            sessions.unsent.allocated(entry.decided_term, revision, agent, id, *generation);
        }
    }
}

/// The label under which the metric of ended sandboxes counts this event.
fn end_label(event: &Event) -> Option<&'static str> {
    let EventKind::SandboxFailed { exit_code, .. } = &event.kind else { return None };
    Some(match exit_code {
        Some(0) => "exit_0",
        Some(_) => "exit_other",
        None => "no_exit_code",
    })
}

fn wake_all(sessions: &Sessions) {
    for session in sessions.all() {
        session.dirty.mark_all();
    }
}

fn wake_for_leadership(unfinished: &mut Unfinished, sessions: &Sessions) {
    for (id, agent) in unfinished.take() {
        if let Some(session) = sessions.get(&agent) {
            session.dirty.mark(&id);
        }
    }
    for session in sessions.first(WOKEN_AT_ONCE) {
        session.dirty.mark_all();
    }
}

/// Wakes the workers whose volume plans an event may have changed.
fn wake_for_volumes(event: &Event, sessions: &Sessions) {
    let subject = &event.header.subject;
    let concerns_all = match &event.kind {
        EventKind::ClusterUpgraded { .. } | EventKind::VolumeStoreConfigured { .. } => true,
        // Any agent may have the data of a damaged checkpoint, or keep a copy for its sake.
        EventKind::Volume(event) => matches!(**event, VolumeEvent::HeadChanged(_)),
        // Every agent has the ready pools, and any may cache the checkpoint of a deleted snapshot.
        EventKind::VolumeSnapshot(event) => !matches!(**event, SnapshotEvent::Created { ready: 0, .. }),
        _ => false,
    };
    if concerns_all {
        sessions.all().iter().for_each(|session| session.dirty.mark_volumes(DirtyVolumes::All));
    } else if let Some(volume) = &subject.volume {
        sessions.copies.wake(volume.id());
        if let Some(session) = subject.agent.as_ref().and_then(|agent| sessions.get(agent)) {
            session.dirty.mark_volumes(DirtyVolumes::one(volume.id()));
        }
    }
}

/// Wakes the workers of the sandboxes that depend on a secret or a policy.
fn wake_for_egress(event: &EgressEvent, replica: &Replica, sessions: &Sessions) {
    let state = replica.state();
    let mark = |sandbox: &Sandbox| {
        for session in sandbox.status.held.iter().filter_map(|held| sessions.get(&held.agent)) {
            session.dirty.mark(&sandbox.id);
        }
    };
    if matches!(event, EgressEvent::DefaultPolicySet { .. } | EgressEvent::DefaultPolicyDeleted) {
        // Only a named sandbox lets its agent go first after an election.
        state.default_policy_dependents().for_each(mark);
        wake_all(sessions);
    } else if let Some(namespace) = event.namespace() {
        state.egress_dependents(namespace, event.secret_name()).for_each(mark);
    }
}

fn wake(event: &Event, replica: &Replica, sessions: &Sessions) {
    match &event.kind {
        EventKind::Access(event) if let AccessEvent::Egress(event) = &**event => {
            return wake_for_egress(event, replica, sessions);
        }
        // Agents must not terminate the sandboxes that a quota now stops.
        EventKind::Access(event) if let AccessEvent::QuotaChanged { quota, .. } = &**event => {
            if quota.as_ref().is_none_or(|quota| quota.1.stop_on_expiry.is_some()) {
                wake_all(sessions);
            }
            return;
        }
        // Sandboxes that were held back may be on any agent.
        EventKind::RestoreConfirmed => return wake_all(sessions),
        EventKind::ClusterUpgraded { .. }
        | EventKind::Volume(_)
        | EventKind::VolumeSnapshot(_)
        | EventKind::VolumeStoreConfigured { .. } => {
            return wake_for_volumes(event, sessions);
        }
        _ => {}
    }
    let subject = &event.header.subject;
    let Some((id, _)) = &subject.sandbox else {
        if let Some(agent) = &subject.agent
            && !matches!(
                event.kind,
                EventKind::AgentCordoned
                    | EventKind::AgentUncordoned
                    | EventKind::AgentPressureChanged(_)
                    | EventKind::AgentRecoveryResumed
                    | EventKind::AgentDraining { .. }
            )
            && let Some(session) = sessions.get(agent)
        {
            session.dirty.mark_all();
        }
        return;
    };
    // Either it has no agent yet, or the worker that reported it as running reconciles it again anyway.
    if matches!(event.kind, EventKind::SandboxCreated(_) | EventKind::SandboxRunning { .. }) {
        return;
    }
    let mark = |agent: &AgentId| {
        if let Some(session) = sessions.get(agent) {
            session.dirty.mark(id);
        }
    };
    subject.agent.iter().for_each(mark);
    // The first generation has no previous holder.
    if !matches!(event.kind, EventKind::SandboxAllocated { generation: 1, .. }) {
        for agent in other_holders(replica, id, subject.agent.as_ref()) {
            mark(&agent);
        }
    }
}

/// The other agents that hold a generation of the sandbox.
fn other_holders(replica: &Replica, id: &SandboxId, known: Option<&AgentId>) -> Vec<AgentId> {
    replica.look(|view| {
        let held = view.state.sandbox(id).map_or_default(|sandbox| &sandbox.status.held[..]);
        held.iter().map(|held| &held.agent).filter(|agent| Some(*agent) != known).cloned().collect()
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;
    use futures::future::BoxFuture;
    use sandkeeper_control_consensus::history::Recorder;
    use sandkeeper_control_consensus::history::fold::{LogSource, SourceError};
    use sandkeeper_control_consensus::replica::Publisher;
    use sandkeeper_control_log::raft_types::LogEntry;
    use tokio::time::timeout;

    use super::*;

    struct EmptyLog;

    impl LogSource for EmptyLog {
        fn entries_from(&self, _: u64, _: usize) -> BoxFuture<'_, Result<Vec<LogEntry>, SourceError>> {
            futures::future::ready(Ok(Vec::new())).boxed()
        }

        fn first_index(&self) -> u64 {
            0
        }
    }

    /// Otherwise the loop would spin, because every wait for events fails at once.
    #[tokio::test]
    async fn dispatch_stops_with_the_state_machine() {
        let (publisher, replica) = Publisher::new();
        let history = History::new(Recorder::new(0), replica.clone(), Arc::new(EmptyLog));
        drop(publisher);
        let leads = watch::channel(None).1;
        let wakes = Wakes {
            sessions: Sessions::default(),
            leads,
            waiters: Waiters::default(),
            volume_waiters: Waiters::default(),
            metrics: Arc::new(Metrics::new()),
        };
        let run = run(history, replica, wakes, CancellationToken::new());
        timeout(Duration::from_secs(10), run).await.expect("it ends by itself");
    }
}
