//! A sandbox's record: its spec and its mutable status.

pub(super) mod interner;

use std::num::NonZeroU32;
use std::ops::Deref;
use std::sync::Arc;

use sandkeeper_vocabulary::nanos::SECOND;
use serde::{Deserialize, Deserializer, Serialize};
use smallvec::SmallVec;
use smol_str::SmolStr;

use crate::encoding::{digest_of, tags};
use crate::spec::network::{Connection, NetworkMode};
use crate::spec::options::{ExpiryPolicy, IdlePolicy};
use crate::spec::{FailurePolicy, SandboxSpec};
use crate::state::Hashed;
use crate::status::cause::{CauseKind, SaveState, StatusCause};
use crate::status::legacy_reasons;
use crate::status::wait::{Need, Undo, Wait};
use crate::values::allotment::Allotment;
use crate::values::ids::{AgentId, Digest, Generation, Revision, SandboxId, Timestamp};
use crate::values::owner::Owner;
use crate::values::resources::Resources;
use crate::values::text_map::Labels;

/// The lifecycle phase of a sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// Waits for capacity or quota.
    Pending,
    /// Has an agent, and is not yet known to run.
    Allocated,
    /// Reported running by its agent.
    Running,
    /// Is being terminated; its name is free.
    Terminating,
    /// Exited, could not start, or vanished from a live agent.
    Failed,
    /// Its agent is lost; the allocation is kept.
    Lost,
    /// Is being stopped; an allocation is not yet released.
    Stopping,
    /// Has no allocation, and keeps its name and volumes until it is started.
    Stopped,
}

impl Phase {
    /// Every phase, in the order of the encoding. A new one goes at the end.
    pub const ALL: &[Self] = &[
        Self::Pending,
        Self::Allocated,
        Self::Running,
        Self::Terminating,
        Self::Failed,
        Self::Lost,
        Self::Stopping,
        Self::Stopped,
    ];

    /// The name that people and the API use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "PENDING",
            Self::Allocated => "ALLOCATED",
            Self::Running => "RUNNING",
            Self::Terminating => "TERMINATING",
            Self::Failed => "FAILED",
            Self::Lost => "LOST",
            Self::Stopping => "STOPPING",
            Self::Stopped => "STOPPED",
        }
    }
}

/// How a suspended sandbox is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Suspension {
    /// Its processes are frozen, and it keeps its allocation.
    Frozen,
    /// Its memory is on its machine volume, and it has no allocation. Since version 10.
    Saved,
    /// It was resumed while its memory was being saved, and is restored once that is done. Since version 10.
    Resuming,
}

/// A sandbox at some revision. Clones share the record, so a tree of sandboxes moves and copies only pointers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sandbox(Arc<SandboxRecord>);

impl Deref for Sandbox {
    type Target = SandboxRecord;

    fn deref(&self) -> &SandboxRecord {
        &self.0
    }
}

impl Sandbox {
    /// Its owner. None: it is open to its namespace.
    pub fn owner(&self) -> Option<&Owner> {
        self.spec.template.owner.as_ref()
    }
}

/// How long a provisional sandbox runs.
const CONFIRMATION_TIMEOUT: i64 = 30 * SECOND;

// Includes the two `Arc` counters. The next allocator size class is 640 bytes, times a million sandboxes.
const _: () = assert!(size_of::<SandboxRecord>() + 16 <= 512);

/// The record of a sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxRecord {
    /// Its id.
    pub id: SandboxId,
    /// The time of the event that created it.
    pub created: Timestamp,
    /// Its spec.
    pub spec: Hashed<SandboxSpec>,
    /// Its status.
    pub status: Status,
}

/// An allocation of a sandbox that no event has released yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// The generation that holds it.
    pub generation: Generation,
    /// The agent.
    pub agent: AgentId,
    /// Never the default. Read it through [`Self::reservation`] and [`Self::devices`].
    #[serde(with = "tags::Allotment")]
    pub allotment: Option<Box<Allotment>>,
    /// Its network mode and host ports.
    pub connection: Connection,
}

impl Held {
    /// What it takes of its agent's CPU and memory. None: the sandbox's limits.
    pub fn reservation(&self) -> Option<Resources> {
        self.allotment.as_ref()?.reservation
    }

    /// The CDI names of its devices.
    pub fn devices(&self) -> &[SmolStr] {
        self.allotment.as_ref().map_or(&[], |allotment| &allotment.devices)
    }
}

/// The part of a sandbox that changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Its lifecycle phase.
    pub phase: Phase,
    /// The last generation that was allocated. 0: none yet.
    pub generation: Generation,
    /// The agent of that generation. It may hold the allocation, or the log of a failed sandbox.
    pub agent: Option<AgentId>,
    /// Unreleased allocations: of the current generation, and of older ones that are not known to be gone.
    #[serde(deserialize_with = "read_held")]
    pub held: SmallVec<Held, 1>,
    /// The `host:port` addresses of its exposed ports.
    pub endpoints: Box<[String]>,
    /// Labels.
    pub labels: Labels,
    /// When it expires.
    pub expire_time: Option<Timestamp>,
    /// What happens when it is LOST or FAILED.
    pub failure_policy: FailurePolicy,
    /// Seconds.
    pub recovery_timeout_seconds: u32,
    /// The end of its capacity timeout, until it first runs. A FAILED sandbox has it only if that is why it failed.
    pub wait_until: Option<Timestamp>,
    /// While it waits for capacity: its place in the queue.
    pub queued: Revision,
    /// A human-readable reason for its phase.
    pub reason: String,
    /// Set if the workload of the current generation has exited.
    pub exit_code: Option<i32>,
    /// When the current generation was first reported running.
    pub running_since: Option<Timestamp>,
    /// Whether any generation was ever reported running: a STRONG create that never ran is rolled back.
    pub ever_ran: bool,
    /// The current generation stops at most this many seconds after its agent's last acknowledged heartbeat. None: it
    /// may run indefinitely. A weaker policy applies at once; a stronger one applies when the agent has confirmed it.
    pub lease: Option<u32>,
    /// The revision of the event that set the wanted lease.
    pub lease_revision: Revision,
    /// The number of refusals by agents since it last ran or was reset.
    pub refusals: u64,
    /// The number of restarts. Rescheduling after a refusal does not count.
    pub restarts: u32,
    /// The grace period that a stop or terminate gave it instead of its own, in nanoseconds.
    pub termination_grace: Option<i64>,
    /// Set while the current generation is to be suspended. Its phase stays RUNNING or LOST, because it keeps its
    /// allocation, expiry and lease. A saved sandbox is STOPPED, or PENDING once it is resumed.
    #[serde(with = "tags::Suspension")]
    pub suspension: Option<Suspension>,
    /// When this generation was last resumed, in Unix seconds, rounded up. A [`Timestamp`] would not fit in the record.
    #[serde(with = "tags::Resumed")]
    pub resumed: Option<NonZeroU32>,
    /// Set while it waits for its quota, or under a queue timeout, or is provisional.
    #[serde(with = "tags::Wait")]
    pub wait: Option<Box<Wait>>,
    /// None if its reason is from before cluster version 18. Read it through [`Self::cause`].
    #[serde(with = "tags::Cause")]
    pub recorded_cause: Option<StatusCause>,
    /// The revision of the last change.
    pub revision: Revision,
}

/// Decodes through a `Vec`, because a `SmallVec` would allocate whatever length corrupt input declares.
fn read_held<'de, D: Deserializer<'de>>(from: D) -> Result<SmallVec<Held, 1>, D::Error> {
    Vec::deserialize(from).map(SmallVec::from_vec)
}

impl Status {
    /// Why it is in its phase. The cause of a suspension outlasts the loss of its agent.
    pub fn cause(&self) -> StatusCause {
        self.recorded_cause.unwrap_or_else(|| match self.phase {
            Phase::Failed => legacy_reasons::cause_of_failure(&self.reason),
            _ => legacy_reasons::cause_of(&self.reason),
        })
    }

    /// Whether the cluster itself ends the suspension or stop, if it has one.
    fn rests_temporarily(&self) -> bool {
        matches!(
            self.cause().kind,
            CauseKind::Idle | CauseKind::Fork | CauseKind::KeepingFiles | CauseKind::Drain
        )
    }

    pub(crate) fn record_resume(&mut self, time: Timestamp) {
        self.resumed = u32::try_from(time.0 / SECOND + 1).ok().and_then(NonZeroU32::new);
    }

    /// What it needs of its namespace's quota, if it waits for that.
    pub(crate) fn quota_need(&self) -> Option<Need> {
        self.wait.as_ref()?.quota
    }

    pub(crate) fn undo(&self) -> Option<Undo> {
        self.wait.as_ref()?.undo
    }

    /// Whether its create had to wait under a queue timeout. Its caller may be gone by the time that it runs, so it is
    /// terminated unless an update then sets its expiry time.
    pub fn is_provisional(&self) -> bool {
        self.undo() == Some(Undo::Remove)
    }

    /// Whether it is provisional, and has failed because its queue timeout has passed.
    pub(crate) fn has_queue_timed_out(&self) -> bool {
        self.is_provisional() && self.phase == Phase::Failed && self.wait_until.is_some()
    }

    /// When it stops waiting for capacity, quota or its caller's confirmation.
    pub(crate) fn wait_end(&self) -> Option<Timestamp> {
        match self.phase {
            Phase::Pending => self.wait_until,
            Phase::Terminating => None,
            _ => self
                .running_since
                .filter(|_| self.is_provisional())
                .map(|since| since.plus(CONFIRMATION_TIMEOUT)),
        }
    }

    /// Whether it is to be frozen on its agent. The API shows it as SUSPENDED.
    pub fn is_suspended(&self) -> bool {
        self.suspension.is_some() && self.phase == Phase::Running
    }

    /// Whether it is stopped with its memory saved. The API shows it as SUSPENDED.
    pub fn is_saved(&self) -> bool {
        self.suspension == Some(Suspension::Saved) && self.phase == Phase::Stopped
    }

    /// Whether the API shows it as STOPPING or STOPPED.
    pub(crate) fn is_stopped(&self) -> bool {
        matches!(self.phase, Phase::Stopping | Phase::Stopped) && !self.is_saved()
    }

    /// Whether it is LOST, and its current generation was never reported running.
    pub fn is_lost_while_starting(&self) -> bool {
        self.phase == Phase::Lost && self.running_since.is_none()
    }

    /// Whether its idle policy has suspended or stopped it.
    pub fn idle_timed_out(&self) -> bool {
        let is_asleep = self.is_suspended() || matches!(self.phase, Phase::Stopping | Phase::Stopped);
        is_asleep && self.cause().kind == CauseKind::Idle
    }

    /// Whether it was suspended until its processes ended.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.is_stopped() && self.cause().kind == CauseKind::Interrupted
    }

    /// Whether it was running until a fork suspended it.
    pub fn is_suspended_for_fork(&self) -> bool {
        (self.is_suspended() || self.is_saved()) && self.cause().kind == CauseKind::Fork
    }

    /// Whether a caller has suspended it, so that nothing wakes it but a resume.
    pub(crate) fn stays_suspended(&self) -> bool {
        matches!(self.suspension, Some(Suspension::Frozen | Suspension::Saved)) && !self.rests_temporarily()
    }

    /// Whether a caller or its expiry has suspended or stopped it. An idle timeout, a copy or a drain does not pause a sandbox.
    pub fn is_paused(&self) -> bool {
        let is_down = match self.phase {
            Phase::Running | Phase::Lost => self.suspension == Some(Suspension::Frozen),
            Phase::Stopping | Phase::Stopped => true,
            Phase::Pending | Phase::Allocated | Phase::Terminating | Phase::Failed => false,
        };
        is_down && !self.rests_temporarily()
    }

    /// The name of the phase that the API shows.
    pub fn phase_name(&self) -> &'static str {
        if self.is_suspended() || self.is_saved() { "SUSPENDED" } else { self.phase.as_str() }
    }

    /// The lease that the policy requires, in seconds.
    pub fn wanted_lease(&self) -> Option<u32> {
        (self.failure_policy == FailurePolicy::AutoRecreate).then_some(self.recovery_timeout_seconds)
    }

    /// Whether the leader must recreate it. That excludes a workload that has succeeded, and a sandbox that waited too long
    /// for capacity or was evicted.
    pub(crate) fn is_recoverable(&self) -> bool {
        let down = match self.phase {
            Phase::Lost => true,
            Phase::Failed if self.cause().kind == CauseKind::Evicted => false,
            Phase::Failed => self.generation > 0 && self.exit_code != Some(0) && self.wait_until.is_none(),
            _ => false,
        };
        down && self.failure_policy == FailurePolicy::AutoRecreate
    }
}

impl Sandbox {
    pub(crate) fn new(record: SandboxRecord) -> Self {
        Self(Arc::new(record))
    }

    /// Mutable access to its record, which is copied first if it is shared.
    pub(crate) fn record_mut(&mut self) -> &mut SandboxRecord {
        Arc::make_mut(&mut self.0)
    }

    /// The agent that holds the current generation.
    pub fn holder(&self) -> Option<&AgentId> {
        self.holder_of(self.status.generation)
    }

    /// Its agent, if it is ALLOCATED or RUNNING.
    pub(crate) fn live_on(&self) -> Option<&AgentId> {
        let live = matches!(self.status.phase, Phase::Allocated | Phase::Running);
        if live { self.status.agent.as_ref() } else { None }
    }

    /// The agent that holds this generation; None: it is not held.
    pub(crate) fn holder_of(&self, generation: Generation) -> Option<&AgentId> {
        self.allocation(generation).map(|held| &held.agent)
    }

    /// The allocation of this generation, if it is held.
    pub fn allocation(&self, generation: Generation) -> Option<&Held> {
        self.status.held.iter().find(|held| held.generation == generation)
    }

    /// What its current generation reserves. None: its limits, or that generation is not held.
    pub fn reservation(&self) -> Option<Resources> {
        self.allocation(self.status.generation)?.reservation()
    }

    /// Replaces the reservation of its current generation, if that is held.
    pub(crate) fn set_reservation(&mut self, reservation: Option<Resources>) {
        let status = &mut self.record_mut().status;
        if let Some(held) = status.held.iter_mut().find(|held| held.generation == status.generation) {
            held.allotment = Allotment { reservation, devices: held.devices().to_vec() }.stored();
        }
    }

    /// The devices that its current generation holds.
    pub fn assigned_devices(&self) -> &[SmolStr] {
        self.allocation(self.status.generation).map_or(&[], Held::devices)
    }

    /// The network mode of its current generation, if that is held.
    pub fn network_mode(&self) -> Option<NetworkMode> {
        self.allocation(self.status.generation).map(|held| held.connection.mode)
    }

    /// The mode that it keeps from the time when it gets egress rules, unless its spec names one.
    pub(crate) fn mode_for_egress(&self) -> NetworkMode {
        self.network_mode().unwrap_or(NetworkMode::Bridge)
    }

    /// Whether its agent is to save its memory, and has not failed to.
    pub fn is_saving(&self) -> bool {
        self.status.is_suspended()
            && self.spec.template.machine_mount().is_some()
            && self.status.cause().save != SaveState::Failed
    }

    /// The idle policy in force. That of a warm instance begins with its claim.
    pub fn idle_policy(&self) -> Option<IdlePolicy> {
        self.spec.template.options().idle.filter(|_| !self.spec.template.is_warm())
    }

    /// The expiry policy in force. That of a warm instance begins with its claim.
    pub fn expiry_policy(&self) -> Option<ExpiryPolicy> {
        self.spec.template.options().on_expiry.filter(|_| !self.spec.template.is_warm())
    }

    /// The expiry policy, if it has yet to pause the sandbox. Of a FAILED one, only volumes and kept files remain.
    fn pending_pause(&self) -> Option<ExpiryPolicy> {
        let is_useless = self.status.phase == Phase::Failed && !self.spec.template.has_stored_files();
        self.expiry_policy().filter(|_| !self.status.is_paused() && !is_useless)
    }

    /// The expiry policy, if it could pause the sandbox now. One that is starting or LOST is paused once it runs.
    pub(crate) fn possible_pause(&self) -> Option<ExpiryPolicy> {
        use Phase::{Failed, Running, Stopped, Stopping};
        self.pending_pause().filter(|_| matches!(self.status.phase, Running | Stopping | Stopped | Failed))
    }

    /// When it is terminated, also by its agent alone. That is its expiry time, plus the retention of a pause that is still to
    /// come, or the end of its lifetime.
    pub fn end_time(&self) -> Option<Timestamp> {
        let retention = self.pending_pause().map_or(Some(0), |policy| policy.paused_retention);
        let expired = self.status.expire_time.zip(retention).map(|(time, retention)| time.plus(retention));
        expired.into_iter().chain(self.spec.template.lifetime_end).min()
    }

    /// When its [run limit](crate::RunLimit) stops the generation that runs.
    pub fn stop_time(&self) -> Option<Timestamp> {
        let limit = self.spec.template.run_limit.filter(|_| self.status.phase == Phase::Running)?;
        Some(self.status.running_since?.max(limit.since).plus(limit.duration))
    }

    /// When housekeeping pauses or terminates it.
    pub(crate) fn next_expiry(&self) -> Option<Timestamp> {
        self.possible_pause()
            .and(self.status.expire_time)
            .into_iter()
            .chain(self.end_time())
            .chain(self.stop_time())
            .min()
    }

    /// Whether a command, file call or connection resumes or starts it.
    pub fn wakes_on_use(&self) -> bool {
        let status = &self.status;
        let resumes = self.expiry_policy().is_some_and(|policy| policy.auto_resume);
        let can_resume = status.is_suspended() || status.is_saved() || status.is_interrupted();
        status.idle_timed_out() || (resumes && status.is_paused() && can_resume)
    }

    /// Whether it was resumed less than its idle timeout ago. Its agent may report it as idle all the same: the report may be
    /// older than the resume, or the agent may never have received the suspend.
    pub fn is_recently_resumed(&self, now: Timestamp) -> bool {
        let resumed = self.status.resumed.map(|seconds| Timestamp(i64::from(seconds.get()) * SECOND));
        resumed.zip(self.idle_policy()).is_some_and(|(resumed, idle)| now < resumed.plus(idle.timeout))
    }

    /// Whether an older generation is not known to be gone.
    pub fn holds_older_generation(&self) -> bool {
        self.status.held.iter().any(|held| held.generation < self.status.generation)
    }

    /// Whether this grace period shortens the one in force. A longer one cannot apply: it may be killed already.
    pub(crate) fn is_shorter_grace(&self, grace: Option<i64>) -> bool {
        let known = self.status.termination_grace.or(self.spec.lifecycle.termination_grace);
        grace.is_some_and(|grace| known.is_none_or(|known| grace < known))
    }

    /// About how many events one change of its allocations produces. Bulk decisions count this against their budget.
    pub(crate) fn event_weight(&self) -> usize {
        let template = &self.spec.template;
        // The failure of a job repeats the reason. A machine volume may lose its memory, and be emptied.
        let extras = usize::from(template.is_one_off()) + usize::from(template.machine_mount().is_some());
        let has_layer = template.layer.is_some()
            || template.options().keeps_files()
            || template.kept_files.is_some()
            || self.status.suspension.is_some();
        // An allocation names its devices, and four of the longest names are as large as an event.
        let devices = template.options().devices().iter().map(|request| request.count.div_ceil(4) as usize);
        1 + template.mounts().len() + 2 * extras + 2 * usize::from(has_layer) + devices.sum::<usize>()
    }

    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("sandbox", &self.id, self.created, self.spec.digest(), &self.status))
    }
}
