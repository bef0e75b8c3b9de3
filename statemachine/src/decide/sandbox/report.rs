//! Handles agents' sandbox reports. None is rejected; late ones and those from another incarnation are ignored.

use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_vocabulary::nanos::SECOND;

use crate::command::{Report, ReportedState};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::decide::sandbox::suspend::idle_reason;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::limits::{MAX_ENDPOINT_BYTES, MAX_PORTS, MAX_REFUSALS};
use crate::placement::{Preference, place};
use crate::spec::Mode;
use crate::state::{AgentStatus, Phase, Sandbox};
use crate::status::cause::{CauseKind, Reason};
use crate::status::legacy_reasons::{EXPIRED, NOT_RECREATED};
use crate::values::ids::{Generation, Revision, SandboxId};
use crate::version::PRESSURE_SINCE;

/// How early an agent may expire a sandbox by its own clock, in nanoseconds. Seconds per hour exceed the drift of any
/// clock.
const CLOCK_TOLERANCE: i64 = 5 * SECOND;

impl Draft {
    pub(in crate::decide) fn handle_report(
        &mut self,
        cause: &mut Cause,
        report: &Report,
        context: &mut dyn DecisionContext,
    ) -> Outcome {
        let Some(sandbox) = self.state().sandbox(&report.sandbox_id).cloned() else { return Outcome::Done };
        let agent = self.state().agent(&report.agent);
        let is_same_incarnation = agent.is_some_and(|agent| agent.spec.incarnation == report.incarnation);
        // A lost agent's reports of past events still hold, but a running report may predate the loss.
        let is_agent_ready = agent.is_some_and(|agent| agent.status == AgentStatus::Ready);
        let unchecked = planted(Bug::GenerationNotChecked);
        let generation = if unchecked { sandbox.status.generation } else { report.generation };
        let holds = |held: &crate::state::Held| {
            held.generation == generation && (held.agent == report.agent || unchecked)
        };
        // A copy may miss a layer while the sandbox holds no allocation.
        if is_same_incarnation && let ReportedState::LayerLost { reason } = &report.state {
            self.handle_layer_lost(cause, &sandbox, report, reason, context);
            return Outcome::Done;
        }
        if !is_same_incarnation || !sandbox.status.held.iter().any(holds) {
            return Outcome::Done;
        }
        let phase = sandbox.status.phase;
        let current = generation == sandbox.status.generation;
        let is_live = current && matches!(phase, Phase::Allocated | Phase::Running | Phase::Lost);
        match &report.state {
            ReportedState::Running { endpoints, lease_revision } if is_live && is_agent_ready => {
                self.handle_running(cause, &sandbox, endpoints);
                self.handle_lease(cause, &sandbox, *lease_revision);
            }
            ReportedState::Exited { exit_code, reason, expired, lease_over } if is_live => {
                self.discard_memory(cause, &sandbox, "the sandbox has run");
                // The expiry may have been removed or extended while the agent stopped the sandbox.
                let latest = self.next_time().plus(CLOCK_TOLERANCE);
                if *expired && sandbox.end_time().is_some_and(|end| end <= latest) {
                    self.push_sandbox(
                        cause,
                        &sandbox,
                        EventKind::SandboxTerminating { grace: None },
                        CauseKind::Expired.with(EXPIRED),
                    );
                } else if *lease_over && sandbox.status.wanted_lease().is_some() {
                    self.keep_layer_if_wanted(cause, &sandbox);
                    self.push_sandbox(cause, &sandbox, EventKind::AllocationReleased { generation }, reason);
                    // Avoid this agent: the lease renewal did not reach it in time, and may fail to again.
                    self.place_again(cause, &sandbox, Some(&report.agent), context);
                } else {
                    if exit_code.is_some() {
                        self.catch_up_running(cause, &sandbox);
                    }
                    let late = "expired before its agent learned of the new expiry time";
                    let reason = if *expired { late } else { reason };
                    self.fail_with_files(cause, &sandbox, *exit_code, reason);
                }
            }
            ReportedState::Evicted { reason } if is_live => self.handle_evicted(cause, &sandbox, reason),
            ReportedState::OutOfMemory { exit_code, reason } if is_live => {
                self.discard_memory(cause, &sandbox, "the sandbox has run");
                self.catch_up_running(cause, &sandbox);
                self.fail_with_files(cause, &sandbox, *exit_code, CauseKind::OutOfMemory.with(reason));
            }
            ReportedState::MemoryConsumed { reason } if is_live => {
                self.fail_without_memory(cause, &sandbox, reason)
            }
            ReportedState::StartFailed { reason } if is_live => {
                self.fail(cause, &sandbox, Some(generation), None, reason);
            }
            ReportedState::Saved(memory) if is_live => self.handle_saved(cause, &sandbox, memory, context),
            ReportedState::SaveFailed { reason } if is_live && sandbox.is_saving() => {
                self.handle_save_failed(cause, &sandbox, reason)
            }
            ReportedState::MemoryLost { reason } if is_live => {
                self.handle_memory_lost(cause, &sandbox, reason)
            }
            ReportedState::AdmissionRefused { reason } if current && phase == Phase::Allocated => {
                self.reschedule_refused(cause, &sandbox, reason, context);
            }
            // The outage itself may have failed the start, so this does not count as a refusal.
            ReportedState::AdmissionRefused { .. } if current && sandbox.status.is_lost_while_starting() => {
                self.handle_absent(cause, &sandbox, generation, context);
            }
            ReportedState::Idle if is_live && is_agent_ready => self.handle_idle(cause, &sandbox),
            ReportedState::NotReady { reason } if is_live => self.handle_not_ready(&sandbox, reason),
            ReportedState::Absent => self.handle_absent(cause, &sandbox, generation, context),
            _ => {}
        }
        Outcome::Done
    }

    fn handle_evicted(&mut self, cause: &mut Cause, sandbox: &Sandbox, reason: &str) {
        let is_exempted =
            sandbox.status.wanted_lease().is_some() && self.state().cluster_version() >= PRESSURE_SINCE;
        let reason = format!("{reason}{}", if is_exempted { NOT_RECREATED } else { "" });
        self.discard_memory(cause, sandbox, "the sandbox has run");
        self.fail_with_files(cause, sandbox, None, CauseKind::Evicted.with(reason));
    }

    fn handle_running(&mut self, cause: &mut Cause, sandbox: &Sandbox, endpoints: &[String]) {
        let status = &sandbox.status;
        let short_enough = endpoints.iter().filter(|endpoint| endpoint.len() <= MAX_ENDPOINT_BYTES);
        let endpoints: Vec<_> = short_enough.take(MAX_PORTS).cloned().collect();
        if status.phase == Phase::Running && *status.endpoints == *endpoints {
            return;
        }
        let loss = if status.running_since.is_none() { self.begin_with_layer(cause, sandbox) } else { None };
        let reason = match status.phase {
            _ if let Some(loss) = loss => {
                let of_volumes = self.describe_older_files(sandbox);
                if of_volumes.is_empty() { loss } else { format!("{loss}; {of_volumes}") }
            }
            _ if status.cause().kind == CauseKind::Idle => idle_reason(sandbox),
            Phase::Lost => "its agent reconnected and it is still running".to_owned(),
            _ => self.describe_older_files(sandbox),
        };
        let kind = EventKind::SandboxRunning { generation: status.generation, endpoints };
        self.push_sandbox(cause, sandbox, kind, reason);
        // The stop has failed, and could not resume a LOST sandbox.
        if status.phase == Phase::Lost && status.cause().kind == CauseKind::KeepingFiles {
            self.push_sandbox(cause, sandbox, EventKind::SandboxResumed, "");
        }
        if sandbox.spec.template.is_golden() && status.suspension.is_none() {
            self.push_sandbox(
                cause,
                sandbox,
                EventKind::SandboxSuspended,
                "it is its template's golden memory snapshot",
            );
        }
    }

    /// Agents report only the current state, so a short program may exit before it is reported running. It still counts
    /// as having run, unless it has a readiness probe.
    fn catch_up_running(&mut self, cause: &mut Cause, sandbox: &Sandbox) {
        let status = &sandbox.status;
        if status.running_since.is_none() && sandbox.spec.lifecycle.readiness.is_none() {
            self.begin_with_layer(cause, sandbox);
            let kind = EventKind::SandboxRunning { generation: status.generation, endpoints: Vec::new() };
            self.push_sandbox(cause, sandbox, kind, "");
        }
    }

    /// Records the lease under which the agent runs the current generation. Only a report of the newest terms shortens
    /// a lease, because older terms may be superseded by ones still in flight.
    fn handle_lease(&mut self, cause: &mut Cause, sandbox: &Sandbox, revision: Revision) {
        let status = &sandbox.status;
        if revision == status.lease_revision && status.lease != status.wanted_lease() {
            let kind = EventKind::SandboxLeaseConfirmed { generation: status.generation };
            self.push_sandbox(cause, sandbox, kind, "");
        }
    }

    /// Fails a sandbox that has exited or never started. A STRONG create that never ran is rolled back.
    pub(in crate::decide) fn fail(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        released: Option<Generation>,
        exit_code: Option<i32>,
        reason: impl Into<Reason>,
    ) {
        let reason = reason.into();
        self.push_sandbox(cause, sandbox, EventKind::SandboxFailed { released, exit_code }, reason.clone());
        self.roll_back(cause, &sandbox.id);
        self.back_off(sandbox, &reason.text);
    }

    /// Removes a failed STRONG sandbox that never ran, once it holds no allocation.
    pub(in crate::decide) fn roll_back(&mut self, cause: &mut Cause, id: &SandboxId) {
        let Some(sandbox) = self.state().sandbox(id).cloned() else { return };
        let status = &sandbox.status;
        let failed = status.phase == Phase::Failed && !status.ever_ran;
        if (sandbox.spec.mode == Mode::Strong || status.has_queue_timed_out())
            && failed
            && status.held.is_empty()
        {
            let reason = status.reason.clone();
            self.push_sandbox(cause, &sandbox, EventKind::SandboxRemoved { released: None }, reason);
        }
    }

    /// Handles the proof that an agent does not have a generation.
    fn handle_absent(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        generation: Generation,
        context: &mut dyn DecisionContext,
    ) {
        let status = &sandbox.status;
        let current = generation == status.generation;
        match status.phase {
            Phase::Terminating if status.held.len() == 1 => {
                let kind = EventKind::SandboxRemoved { released: Some(generation) };
                self.push_release(cause, sandbox, generation, kind, status.reason.clone());
            }
            // It was lost before it started, and is proven not to have started since. Reschedule it.
            _ if current && status.is_lost_while_starting() => {
                let kind = EventKind::AllocationReleased { generation };
                self.push_release(cause, sandbox, generation, kind, "never started by its agent".to_owned());
                self.place_again(cause, sandbox, None, context);
            }
            Phase::Running | Phase::Lost if current => {
                self.fail_with_files(cause, sandbox, None, "no longer present on its agent");
            }
            // It has not been started yet. The applier will start it.
            Phase::Allocated if current => {}
            _ => {
                let kind = EventKind::AllocationReleased { generation };
                self.push_release(
                    cause,
                    sandbox,
                    generation,
                    kind,
                    format!("generation {generation} is gone"),
                );
                self.roll_back(cause, &sandbox.id);
            }
        }
    }

    /// Reschedules a sandbox that its agent refused. Nothing was started, so it may move at once.
    fn reschedule_refused(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        reason: &str,
        context: &mut dyn DecisionContext,
    ) {
        let generation = sandbox.status.generation;
        let reason = format!("refused by its agent: {reason}");
        if sandbox.status.refusals + 1 >= MAX_REFUSALS {
            self.fail(cause, sandbox, Some(generation), None, &reason);
            return;
        }
        // The pins of its volumes decide where it can go, so they have to end first.
        let has_volumes = sandbox.spec.template.volumes.is_some();
        if has_volumes {
            self.push_sandbox(cause, sandbox, EventKind::AllocationReleased { generation }, &reason);
            self.unpin_unused(cause, sandbox, "its agent refused the sandbox");
        }
        let unreleased = (!has_volumes).then_some(generation);
        let preferred = Preference::new(context, &sandbox.spec.template).after(sandbox.status.refusals);
        let refused_by = sandbox.status.agent.as_ref();
        let elsewhere = place(self.state(), &self.state().shape_of(&sandbox.spec), preferred, refused_by);
        let elsewhere = elsewhere.map(|agent| agent.spec.agent_id.clone());
        // Only a STRONG create that never ran has a caller waiting for it.
        if elsewhere.is_none() && sandbox.spec.mode == Mode::Strong && !sandbox.status.ever_ran {
            self.fail(cause, sandbox, unreleased, None, &reason);
            return;
        }
        if let Some(generation) = unreleased {
            self.push_sandbox(cause, sandbox, EventKind::AllocationReleased { generation }, reason);
        }
        if let Some(agent) = elsewhere {
            self.allocate(cause, &sandbox.id, agent, "");
        }
    }
}
