//! How events change a sandbox's status.

use super::subject_agent;
use crate::event::{EventKind, Header, SandboxUpdate};
use crate::state::{Held, Phase, Sandbox, Status, Suspension};
use crate::status::cause::{SaveState, StatusCause};
use crate::status::wait::{Undo, Wait};
use crate::values::ids::{Generation, Revision, Timestamp};
use crate::version::{CAUSES_SINCE, KEPT_SETTINGS_SINCE, RESUME_TIME_SINCE};

/// Applies an event to a sandbox's status, as the cluster version `version` does.
pub(super) fn change_status(
    status: &mut Status,
    header: &Header,
    kind: &EventKind,
    revision: Revision,
    time: Timestamp,
    version: u32,
) {
    let old_cause = status.cause();
    let has_new_reason = replaces_reason(status, kind);
    change_fields(status, header, kind, revision, time, version);
    // A suspension and the terms of a wait end when the sandbox leaves the phases in which they apply.
    status.suspension = status.suspension.filter(|suspension| match suspension {
        Suspension::Frozen | Suspension::Resuming => matches!(status.phase, Phase::Running | Phase::Lost),
        Suspension::Saved => matches!(status.phase, Phase::Stopped | Phase::Pending),
    });
    if let Some(wait) = status.wait.take() {
        status.wait = remaining_wait(*wait, status, kind).stored();
    }
    if has_new_reason {
        status.reason.clone_from(&header.reason);
        status.recorded_cause = (version >= CAUSES_SINCE).then(|| next_cause(old_cause, header, kind));
    }
    status.revision = revision;
}

/// Whether an event's reason and cause become those of a sandbox that has this status before it.
fn replaces_reason(status: &Status, kind: &EventKind) -> bool {
    match kind {
        EventKind::SandboxUpdated(_)
        | EventKind::SandboxLeaseConfirmed { .. }
        | EventKind::SandboxResuming
        | EventKind::SandboxFilesKept(_)
        | EventKind::SandboxLayerChanged { .. } => false,
        EventKind::AllocationReleased { generation } => needs_generation(status, *generation),
        _ => true,
    }
}

/// Whether the sandbox needs a new allocation once this generation is released, because it was refused or is proven gone
/// with its agent. Older generations are released in any phase and do not affect the current one.
fn needs_generation(status: &Status, generation: Generation) -> bool {
    matches!(status.phase, Phase::Allocated | Phase::Running | Phase::Lost) && generation == status.generation
}

/// Changes the fields that only some kinds of event concern.
fn change_fields(
    status: &mut Status,
    header: &Header,
    kind: &EventKind,
    revision: Revision,
    time: Timestamp,
    version: u32,
) {
    let kept_wait = status.wait_until.filter(|_| version >= KEPT_SETTINGS_SINCE);
    match kind {
        EventKind::SandboxAllocated { generation, allotment, connection } => {
            let agent = subject_agent(header).clone();
            let connection = connection.clone();
            allocate(
                status,
                Held { generation: *generation, agent, allotment: allotment.clone(), connection },
            );
            // The agent may refuse it, and it then waits again.
            status.wait_until = kept_wait;
            status.lease = status.wanted_lease();
            status.lease_revision = revision;
        }
        EventKind::SandboxRunning { generation, endpoints } => {
            assert_eq!(*generation, status.generation, "only the current generation is announced");
            status.phase = Phase::Running;
            status.endpoints = endpoints.as_slice().into();
            status.running_since = status.running_since.or(Some(time));
            status.ever_ran = true;
            status.wait_until = None;
            status.refusals = 0;
        }
        EventKind::SandboxFailed { released, exit_code } => {
            if let Some(generation) = released {
                release(status, *generation);
            }
            status.phase = Phase::Failed;
            status.exit_code = *exit_code;
            // A timeout that has passed stays, so that AUTO_RECREATE does not start another wait.
            status.wait_until = kept_wait.filter(|end| released.is_none() && *end <= time);
            status.endpoints = Box::default();
        }
        EventKind::SandboxQueued { wait, until } => {
            status.wait = wait.stored();
            status.wait_until = *until;
        }
        EventKind::SandboxLost => {
            status.phase = Phase::Lost;
            status.wait_until = None;
        }
        EventKind::SandboxUpdated(update) => apply_update(status, update, revision),
        EventKind::SandboxLeaseConfirmed { generation } => {
            assert_eq!(*generation, status.generation, "only the current generation is leased");
            status.lease = status.wanted_lease();
        }
        EventKind::SandboxReset | EventKind::SandboxStarted => {
            status.termination_grace = None;
            status.phase = Phase::Pending;
            status.queued = revision;
            status.wait_until = None;
            status.endpoints = Box::default();
            status.refusals = 0;
        }
        EventKind::SandboxStopping { grace } => {
            status.phase = Phase::Stopping;
            status.termination_grace = *grace;
            status.wait_until = None;
            status.endpoints = Box::default();
        }
        EventKind::SandboxStopped => {
            assert!(status.held.is_empty(), "a stopped sandbox holds no allocation");
            status.phase = Phase::Stopped;
            status.termination_grace = None;
        }
        EventKind::SandboxTerminating { grace } => {
            status.phase = Phase::Terminating;
            status.termination_grace = *grace;
        }
        EventKind::AllocationReleased { generation } => {
            release(status, *generation);
            if needs_generation(status, *generation) {
                status.endpoints = Box::default();
                status.refusals += u64::from(status.phase == Phase::Allocated);
                status.phase = Phase::Pending;
                status.queued = revision;
            }
        }
        EventKind::SandboxSuspended if status.phase == Phase::Stopped => {
            status.suspension = Some(Suspension::Saved)
        }
        EventKind::SandboxSuspended => status.suspension = Some(Suspension::Frozen),
        EventKind::SandboxResuming => status.suspension = Some(Suspension::Resuming),
        EventKind::SandboxSaved { generation } => {
            release(status, *generation);
            assert!(status.held.is_empty(), "a saved sandbox holds no allocation");
            status.phase = Phase::Stopped;
            status.suspension = Some(Suspension::Saved);
            status.endpoints = Box::default();
        }
        EventKind::SandboxFilesKept(image) => {
            let save = if image.is_some() { SaveState::FilesKept } else { SaveState::Unsaved };
            status.recorded_cause = Some(StatusCause { save, ..status.cause() });
        }
        EventKind::SandboxLayerChanged { .. } => {}
        EventKind::SandboxResumed => {
            status.suspension = None;
            if version >= RESUME_TIME_SINCE {
                status.record_resume(time);
            }
        }
        _ => unreachable!("apply_event passes only sandbox events here"),
    }
}

/// The cause after an event that replaces the reason.
fn next_cause(old: StatusCause, header: &Header, kind: &EventKind) -> StatusCause {
    match kind {
        // The agent reports a failed save again, and a commit is repeated.
        EventKind::SandboxLost | EventKind::SandboxRunning { .. } => old.kind.into(),
        EventKind::SandboxStopped | EventKind::SandboxQueued { .. } => old,
        _ => header.cause.unwrap_or_default(),
    }
}

/// The terms that still apply after an event has led to this status.
fn remaining_wait(wait: Wait, status: &Status, kind: &EventKind) -> Wait {
    let undo = wait.undo.filter(|undo| match (undo, kind) {
        (_, EventKind::SandboxStarted) => false,
        (Undo::Remove, EventKind::SandboxUpdated(update)) => update.expire_time.is_none() || !status.ever_ran,
        (Undo::Remove, _) => true,
        (Undo::Stop | Undo::Idle, _) => matches!(status.phase, Phase::Pending | Phase::Allocated),
    });
    Wait { quota: wait.quota.filter(|_| status.phase == Phase::Pending), undo }
}

/// Gives a sandbox with an expiry policy its next expiry time, if an event at `time` has paused, resumed or restarted it.
pub(super) fn follow_pause(sandbox: &mut Sandbox, old_phase: Phase, was_paused: bool, time: Timestamp) {
    let Some(policy) = sandbox.expiry_policy() else { return };
    let status = &mut sandbox.record_mut().status;
    let next_pause = time.plus(policy.resume_ttl);
    status.expire_time = match (was_paused, status.is_paused()) {
        _ if matches!(status.phase, Phase::Failed | Phase::Terminating) => return,
        (false, true) => policy.paused_retention.map(|nanos| time.plus(nanos)),
        (true, false) => Some(next_pause),
        // It may have failed while it was paused, and then still has the end of its retention.
        _ if (old_phase, status.phase) == (Phase::Failed, Phase::Pending) => {
            Some(status.expire_time.map_or(next_pause, |time| time.min(next_pause)))
        }
        _ => return,
    };
}

/// Checks that the event is valid in the sandbox's phase. An invalid one means a corrupt history.
pub(super) fn check_transition(sandbox: &Sandbox, kind: &EventKind, revision: Revision) {
    use Phase::{Allocated, Failed, Lost, Pending, Running, Stopped, Stopping, Terminating};
    let from: &[Phase] = match kind {
        EventKind::SandboxAllocated { .. } => &[Pending],
        // From version 11 on, a generation that its agent still has fails with its volume. From version 19 on, a
        // stopped sandbox fails with its layer.
        EventKind::SandboxFailed { released: None, .. } => &[Pending, Allocated, Running, Stopped],
        EventKind::SandboxRunning { .. }
        | EventKind::SandboxFailed { .. }
        | EventKind::SandboxSaved { .. }
        | EventKind::SandboxLeaseConfirmed { .. } => &[Allocated, Running, Lost],
        EventKind::SandboxLost => &[Allocated, Running],
        EventKind::SandboxReset => &[Allocated, Running, Failed],
        EventKind::SandboxUpdated(_) | EventKind::SandboxStopping { .. } => {
            &[Pending, Allocated, Running, Failed, Lost, Stopping, Stopped]
        }
        EventKind::SandboxStopped => &[Stopping],
        EventKind::SandboxSuspended if sandbox.spec.template.machine_mount().is_some() => &[Running, Stopped],
        EventKind::SandboxSuspended
        | EventKind::SandboxResuming
        | EventKind::SandboxResumed
        | EventKind::SandboxClaimed(_) => &[Running],
        EventKind::SandboxStarted => &[Stopping, Stopped, Failed],
        _ => &[Pending, Allocated, Running, Terminating, Failed, Lost, Stopping, Stopped],
    };
    let phase = sandbox.status.phase;
    let id = &sandbox.id;
    assert!(from.contains(&phase), "event {} is not valid for {} sandbox {id}", revision, phase.as_str());
}

fn apply_update(status: &mut Status, update: &SandboxUpdate, revision: Revision) {
    let wanted_before = status.wanted_lease();
    if let Some(labels) = &update.labels {
        status.labels.clone_from(labels);
    }
    status.expire_time = update.expire_time.unwrap_or(status.expire_time);
    status.failure_policy = update.failure_policy.unwrap_or(status.failure_policy);
    status.recovery_timeout_seconds =
        update.recovery_timeout_seconds.unwrap_or(status.recovery_timeout_seconds);
    let wanted = status.wanted_lease();
    if wanted != wanted_before {
        // Until the agent confirms the new lease, either the old or the new one may be in force.
        status.lease = status.lease.zip(wanted).map(|(old, new)| old.max(new));
        status.lease_revision = revision;
    }
}

fn allocate(status: &mut Status, allocation: Held) {
    assert_eq!(allocation.generation, status.generation + 1, "generations increase by one");
    // Neither a refused generation nor a resume is a restart.
    let resumes = status.suspension == Some(Suspension::Saved);
    status.restarts += u32::from(status.generation > 0 && status.refusals == 0 && !resumes);
    status.phase = Phase::Allocated;
    status.generation = allocation.generation;
    status.agent = Some(allocation.agent.clone());
    status.held.push(allocation);
    status.endpoints = Box::default();
    status.exit_code = None;
    status.running_since = None;
    status.resumed = None;
}

fn release(status: &mut Status, generation: Generation) {
    let at = status.held.iter().position(|held| held.generation == generation);
    status.held.remove(at.expect("only an allocation that is held is released"));
}
