//! Computes the steps that bring one agent in line with the state. Pure.
//!
//! Level-triggered: it compares the state with what the agent is known to have, and ignores past events. It runs again
//! whenever either side may have changed, and when a command gets no response.

use std::collections::{BTreeMap, HashMap};

use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_statemachine::{
    Adoptable, AgentId, Generation, Origin, Phase, ReportedState, Revision, Sandbox, SandboxId, SavedMemory,
    State,
};

/// The status of one generation, as its agent reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Actual {
    /// A placeholder, before the runtime is called.
    Creating,
    /// It is running.
    Running {
        /// The addresses of its ports, as `host:port`.
        endpoints: Vec<String>,
        /// The revision of its lease; 0 if it has none.
        lease_revision: Revision,
    },
    /// It is being stopped.
    Stopping,
    /// The workload has ended; the record is kept.
    Exited {
        /// The exit code, if known.
        exit_code: Option<i32>,
        /// A human-readable reason.
        reason: String,
        /// The agent terminated it because it expired.
        expired: bool,
        /// It was terminated because its lease expired.
        lease_over: bool,
    },
    /// The virtual machine has saved its memory and ended; the record is kept. The key is not sealed yet.
    Saved(SavedMemory),
    /// It was killed for a shortage, or could not be restored; the record is kept.
    Ended(ReportedState),
    /// It could not be started; the record is kept.
    Failed {
        /// A human-readable reason.
        reason: String,
        /// The agent's machine is at fault: another one may start it.
        elsewhere: bool,
    },
}

/// An unmanaged sandbox: one that does not carry this cluster's label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unmanaged {
    /// Its generation.
    pub generation: Generation,
    /// The origin, according to its label.
    pub origin: Origin,
    /// Its spec, if it may be adopted.
    pub adoptable: Option<Box<Adoptable>>,
}

/// An agent's report about one sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
    /// A sandbox of this cluster; `None` if it is absent.
    Ours(Option<Actual>),
    /// An unmanaged sandbox.
    Unmanaged(Unmanaged),
}

/// The last command that was sent about a sandbox, in this session and term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sent {
    /// The sequence number.
    pub sequence: u64,
    /// The target generation.
    pub generation: Generation,
    /// The kind of command.
    pub what: SentKind,
    /// The response is overdue, so the command may be sent again.
    pub overdue: bool,
}

/// Which command was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SentKind {
    /// Create.
    Create,
    /// Terminate.
    Terminate {
        /// The grace period in nanoseconds; `None` means the sandbox's own.
        grace: Option<i64>,
    },
    /// Adopt.
    Adopt,
}

/// What the leader knows of one agent in this session and term: a whole inventory, and all reports since.
#[derive(Clone, Debug, Default)]
pub struct AgentView {
    /// Its sandboxes. Each has one generation, because an agent stops the old one before it starts the new.
    pub actual: HashMap<SandboxId, (Generation, Actual)>,
    /// Its unmanaged sandboxes.
    pub strangers: BTreeMap<SandboxId, Unmanaged>,
    /// The last command that the agent had processed as of its latest message.
    pub processed: u64,
    /// The newest command about each sandbox that is not settled yet.
    pub sent: BTreeMap<SandboxId, Sent>,
}

impl AgentView {
    /// Records a report about one generation. A report about an older generation than the known one does not affect the
    /// known one.
    pub fn note(&mut self, id: &SandboxId, generation: Generation, heard: Heard) {
        let actual = match heard {
            Heard::Unmanaged(unmanaged) => {
                self.actual.remove(id);
                self.strangers.insert(id.clone(), unmanaged);
                return;
            }
            Heard::Ours(actual) => actual,
        };
        self.strangers.remove(id);
        let known = self.actual.get(id).map(|(generation, _)| *generation);
        match actual {
            Some(actual) if known.is_none_or(|known| known <= generation) => {
                self.actual.insert(id.clone(), (generation, actual));
            }
            None if known.is_some_and(|known| known <= generation) => {
                self.actual.remove(id);
            }
            _ => {}
        }
    }

    /// Whether this view is newer than an inventory taken after `processed` commands. Such an inventory may lack
    /// sandboxes whose create commands are already settled.
    pub fn is_newer_than(&self, processed: u64) -> bool {
        processed < self.processed
    }

    /// Whether absence from `actual` is conclusive: the agent has reported since it processed the last command.
    fn proves_absence(&self, id: &SandboxId) -> bool {
        planted(Bug::OldInventoryAsProof)
            || self.sent.get(id).is_none_or(|sent| sent.sequence <= self.processed)
    }
}

/// One thing to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Tell the agent to create this generation.
    Create(Generation),
    /// Tell the agent to terminate this generation.
    Terminate(Generation),
    /// Pass the agent's report about this generation to the decider.
    Report(Generation, ReportedState),
    /// The state does not know this sandbox. Terminate it after the grace period.
    Orphan(Generation),
    /// Tell the agent to label it as ours: it was adopted.
    Adopt(Generation),
}

/// The steps for one sandbox on one agent.
pub fn reconcile(state: &State, agent: &AgentId, view: &AgentView, id: &SandboxId) -> Vec<Step> {
    let sandbox = state.sandbox(id);
    let actual = view.actual.get(id);
    let held = held_by(sandbox, agent);
    let mut steps = Vec::new();
    if let Some(unmanaged) = view.strangers.get(id)
        && unmanaged.origin == Origin::Unlabelled
        && held.contains(&unmanaged.generation)
    {
        // No other command is sent until it has our label.
        let generation = unmanaged.generation;
        let due = must_send(view, id, generation, SentKind::Adopt);
        return due.then_some(Step::Adopt(generation)).into_iter().collect();
    }
    if let Some(sandbox) = sandbox
        && let Some(newest) = held.last()
    {
        // Older generations first: a new one is not created while an old one may be there.
        for generation in &held {
            // A terminate stops all generations of a sandbox up to the named one.
            let is_about_it = |(reported, actual): &&(Generation, Actual)| {
                reported == generation || (reported > generation && *actual == Actual::Stopping)
            };
            let here = actual.filter(is_about_it).map(|(_, actual)| actual);
            let newest_here = generation == newest;
            // A sandbox from a backup may be running elsewhere, so it starts only once an operator confirms the
            // restore.
            let startable = newest_here && !sandbox.holds_older_generation() && !state.is_held_back(sandbox);
            steps.extend(reconcile_held(sandbox, *generation, startable, here, view));
        }
    }
    if let Some((generation, actual)) = actual
        && !held.contains(generation)
        // A backup may be out of date, so nothing is terminated until the restore is confirmed.
        && state.unconfirmed_restore().is_none()
    {
        steps.extend(reconcile_unheld(sandbox, agent, *generation, actual, view));
    }
    steps
}

/// The generations that the agent holds, oldest first.
fn held_by(sandbox: Option<&Sandbox>, agent: &AgentId) -> Vec<Generation> {
    let held = sandbox.map_or(&[][..], |sandbox| &sandbox.status.held);
    let mut held: Vec<_> =
        held.iter().filter(|held| held.agent == *agent).map(|held| held.generation).collect();
    held.sort_unstable();
    held
}

fn reconcile_held(
    sandbox: &Sandbox,
    generation: Generation,
    startable: bool,
    actual: Option<&Actual>,
    view: &AgentView,
) -> Option<Step> {
    let status = &sandbox.status;
    let wanted = generation == status.generation
        && matches!(status.phase, Phase::Allocated | Phase::Running | Phase::Lost);
    let absent = actual.is_none() && view.proves_absence(&sandbox.id);
    match actual {
        _ if !wanted && absent => Some(Step::Report(generation, ReportedState::Absent)),
        Some(Actual::Stopping) if wanted => None,
        Some(Actual::Stopping) => terminate_with_new_grace(view, sandbox, generation),
        _ if !wanted => terminate_once(view, &sandbox.id, generation, status.termination_grace),
        None if status.phase == Phase::Allocated => {
            if startable {
                create_once(view, &sandbox.id, generation)
            } else {
                None
            }
        }
        None if absent => Some(Step::Report(generation, ReportedState::Absent)),
        None | Some(Actual::Creating) => None,
        Some(Actual::Running { endpoints, lease_revision }) => {
            let confirms = *lease_revision == status.lease_revision && status.lease != status.wanted_lease();
            let known = status.phase == Phase::Running && *status.endpoints == **endpoints && !confirms;
            let running =
                ReportedState::Running { endpoints: endpoints.clone(), lease_revision: *lease_revision };
            (!known).then_some(Step::Report(generation, running))
        }
        Some(Actual::Exited { exit_code, reason, expired, lease_over }) => {
            let exited = ReportedState::Exited {
                exit_code: *exit_code,
                reason: reason.clone(),
                expired: *expired,
                lease_over: *lease_over,
            };
            Some(Step::Report(generation, exited))
        }
        Some(Actual::Saved(memory)) => Some(Step::Report(generation, ReportedState::Saved(memory.clone()))),
        Some(Actual::Ended(state)) => Some(Step::Report(generation, state.clone())),
        // It never ran, so it can be placed elsewhere.
        Some(Actual::Failed { reason, elsewhere: true })
            if status.phase == Phase::Allocated || status.is_lost_while_starting() =>
        {
            Some(Step::Report(generation, ReportedState::AdmissionRefused { reason: reason.clone() }))
        }
        Some(Actual::Failed { reason, .. }) => {
            Some(Step::Report(generation, ReportedState::StartFailed { reason: reason.clone() }))
        }
    }
}

/// Reconciles a sandbox that the agent has without an allocation.
fn reconcile_unheld(
    sandbox: Option<&Sandbox>,
    agent: &AgentId,
    generation: Generation,
    actual: &Actual,
    view: &AgentView,
) -> Option<Step> {
    match (sandbox, actual) {
        (_, Actual::Stopping) => None,
        // The log and exit code of a failed sandbox are kept until it is terminated or reset.
        (Some(sandbox), Actual::Exited { .. } | Actual::Failed { .. } | Actual::Ended(_))
            if sandbox.status.phase == Phase::Failed
                && sandbox.status.generation == generation
                && sandbox.status.agent.as_ref() == Some(agent) =>
        {
            None
        }
        (Some(sandbox), _) => terminate_once(view, &sandbox.id, generation, sandbox.status.termination_grace),
        // It is neither running nor known, so it is safe to remove.
        (None, Actual::Exited { .. } | Actual::Failed { .. } | Actual::Saved(_) | Actual::Ended(_)) => {
            Some(Step::Terminate(generation))
        }
        (None, _) => Some(Step::Orphan(generation)),
    }
}

fn create_once(view: &AgentView, id: &SandboxId, generation: Generation) -> Option<Step> {
    must_send(view, id, generation, SentKind::Create).then_some(Step::Create(generation))
}

fn terminate_once(
    view: &AgentView,
    id: &SandboxId,
    generation: Generation,
    grace: Option<i64>,
) -> Option<Step> {
    must_send(view, id, generation, SentKind::Terminate { grace }).then_some(Step::Terminate(generation))
}

/// Repeats the terminate if the grace period has changed since it was sent.
fn terminate_with_new_grace(view: &AgentView, sandbox: &Sandbox, generation: Generation) -> Option<Step> {
    let grace = Some(sandbox.status.termination_grace?);
    let sent = view.sent.get(&sandbox.id);
    let is_sent =
        sent.is_some_and(|sent| sent.generation == generation && sent.what == SentKind::Terminate { grace });
    (!is_sent).then_some(Step::Terminate(generation))
}

/// Whether the command must be sent: it has not been sent yet, or its response is overdue.
fn must_send(view: &AgentView, id: &SandboxId, generation: Generation, what: SentKind) -> bool {
    let sent = view.sent.get(id);
    !sent.is_some_and(|sent| sent.generation == generation && sent.what == what && !sent.overdue)
}
