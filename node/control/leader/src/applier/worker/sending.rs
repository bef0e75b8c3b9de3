//! What a worker sends: commands to its agent, and its agent's reports to the decider.

use std::time::Duration;

use sandkeeper_control_metrics::CallLabels;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::server_message::Body;
use sandkeeper_statemachine::{
    Actor, Capabilities, Command, Generation, Report, ReportedState, Request, Resources, Sandbox, SandboxId,
    State, Timestamp,
};
use tokio::time::Instant;
use tracing::debug;

use super::activity::{SuspensionTerms, needs_probing};
use super::pending::{Finished, MAX_REPORTS};
use super::{Retry, Worker};
use crate::applier::reconcile::{Sent, SentKind};
use crate::applier::wire;

/// A command that an agent has not responded to after this time is sent again; the wait doubles up to [`MAX_RETRY`].
pub(super) const RETRY: Duration = Duration::from_secs(2);
/// The longest wait before a command is sent again.
pub(super) const MAX_RETRY: Duration = Duration::from_secs(30);
/// How long a report may wait for the decider. The next reconciliation repeats it.
pub(super) const REPORT_DEADLINE: Duration = Duration::from_secs(10);

/// The voters have not agreed on the time yet, and a wrong clock would expire a sandbox early.
pub(super) struct NotAgreed;

/// The mutable settings of a sandbox, as last sent to its agent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SentSettings {
    pub(super) generation: Generation,
    pub(super) expire_time: Option<Timestamp>,
    pub(super) lease: Option<v1::Lease>,
    pub(super) suspension: SuspensionTerms,
    pub(super) keep_probing: bool,
    /// 0 if it has no egress plan.
    pub(super) egress_digest: u64,
    /// Unset if the agent cannot resize, or the sandbox has no limits.
    pub(super) resources: Option<v1::Resources>,
    /// See [`wire::reservation`].
    pub(super) reservation: Option<v1::Resources>,
}

impl Worker {
    /// The settings that the state wants a sandbox to have.
    pub(super) fn wanted_settings(
        &self,
        sandbox: &Sandbox,
        generation: Generation,
        egress_digest: u64,
    ) -> SentSettings {
        let limits = sandbox.spec.template.resources;
        SentSettings {
            resources: (limits != Resources::default() && self.can_resize())
                .then(|| sandkeeper_control_wire::resources(limits)),
            reservation: wire::reservation(&self.session.spec, sandbox, generation),
            generation,
            expire_time: sandbox.end_time(),
            lease: wire::lease(sandbox),
            suspension: SuspensionTerms::wanted(sandbox),
            keep_probing: needs_probing(sandbox),
            egress_digest,
        }
    }

    pub(super) fn can_resize(&self) -> bool {
        self.session.spec.effective_capabilities().features.contains(Capabilities::RESIZE)
    }

    /// Sends an update if the settings differ from those last sent.
    pub(super) fn send_update(&mut self, state: &State, sandbox: &Sandbox, settings: SentSettings) {
        let id = &sandbox.id;
        let generation = settings.generation;
        if self.settings.get(id) == Some(&settings) {
            return;
        }
        // A lease starts with an acknowledged heartbeat. Until then, its guard would treat it as expired.
        if settings.lease.is_some() && self.acknowledged == 0 {
            self.undecided.insert(id.clone());
            return;
        }
        let Ok(expires_in_nanos) = self.remaining(sandbox) else {
            self.undecided.insert(id.clone());
            return;
        };

        let SuspensionTerms { frozen, idle_timeout_millis } = settings.suspension;
        let update = v1::UpdateCommand {
            sandbox_id: id.to_string(),
            generation,
            expires_in_nanos,
            lease: settings.lease,
            expire_time: settings.expire_time.map(|time| time.0),
            frozen,
            idle_timeout_millis,
            keep_probing: settings.keep_probing,
            resources: settings.resources,
            reservation: settings.reservation,
            egress_plan: self.changed_plan(state, sandbox, settings.egress_digest),
        };
        if self.send(Body::Update(update)).is_some() {
            self.settings.insert(id.clone(), settings);
        } else {
            self.wants_outbox.insert(id.clone());
        }
    }

    pub(super) fn report(&mut self, id: &SandboxId, generation: Generation, state: ReportedState) {
        let agent = self.session.spec.agent_id.clone();
        let incarnation = self.session.spec.incarnation;
        let report = Report { agent: agent.clone(), incarnation, sandbox_id: id.clone(), generation, state };
        self.submit_for(
            id,
            Request { actor: Actor::Agent(agent), id: None, command: Command::Report(report) },
        );
    }

    /// Submits a request that a sandbox waits for, and reconciles the sandbox once that is decided.
    pub(super) fn submit_for(&mut self, id: &SandboxId, request: Request) {
        if self.pending.len() >= MAX_REPORTS {
            self.wants_report.insert(id.clone());
            return;
        }
        if !self.reporting.insert(id.clone()) {
            return; // One is in flight. The next reconciliation sends the next.
        }
        let commands = self.commands.clone();
        let term = self.term;
        let id = id.clone();
        let deadline = Instant::now() + REPORT_DEADLINE;
        let turn = self.backlog.turn();
        self.begin_task(async move {
            let decided = commands.submit_in_term(term, request, deadline).await;
            drop(turn);
            if let Err(error) = &decided {
                debug!(%id, %error, "report not decided; retrying on the next reconciliation");
            }
            Finished::Reported(id, decided.is_ok())
        });
    }

    /// Sends a command about a sandbox, and records it as sent. Returns whether it did both.
    pub(super) fn command(
        &mut self,
        id: &SandboxId,
        generation: Generation,
        what: SentKind,
        body: Body,
    ) -> bool {
        let Some(sequence) = self.send(body) else {
            self.wants_outbox.insert(id.clone());
            return false;
        };
        let Some(view) = &mut self.view else { return false };
        let again = view.sent.get(id).is_some_and(|sent| sent.what == what && sent.generation == generation);
        let delay = match self.retries.get(id) {
            Some(retry) if again => (retry.delay * 2).min(MAX_RETRY),
            _ => RETRY,
        };
        view.sent.insert(id.clone(), Sent { sequence, generation, what, overdue: false });
        self.retries.insert(id.clone(), Retry { sent: Instant::now(), delay });
        true
    }

    /// Sends a command. Returns `None` if the outbox is full or the session has ended.
    pub(super) fn send(&mut self, body: Body) -> Option<u64> {
        self.named_layer |= match &body {
            Body::Create(create) => create.layer_generation > 0,
            Body::Terminate(terminate) => terminate.layer_generation > 0,
            _ => false,
        };
        let call = match &body {
            Body::LayerPlan(_) => "layer_plan",
            Body::Create(_) => "create",
            Body::Terminate(_) => "terminate",
            Body::Update(_) => "update",
            Body::VolumePlan(_) => "volume_plan",
            Body::SummaryRequest(_) => "summary",
            _ => "inventory",
        };
        let message = v1::ServerMessage {
            term: self.term,
            sequence: self.sequence + 1,
            incarnation: Some(sandkeeper_control_wire::incarnation(self.session.spec.incarnation)),
            body: Some(body),
        };
        self.session.outbox.try_send(Ok(message)).ok()?;
        self.sequence += 1;
        self.metrics.applier_calls.get_or_create(&CallLabels { call }).inc();
        Some(self.sequence)
    }

    /// A sandbox's remaining time to live on the leader's clock, in nanoseconds; `None` if it never expires.
    pub(super) fn remaining(&self, sandbox: &Sandbox) -> Result<Option<i64>, NotAgreed> {
        let Some(time) = sandbox.end_time() else { return Ok(None) };
        if !self.clock.is_agreed() {
            return Err(NotAgreed);
        }
        Ok(Some(time.0.saturating_sub(self.clock.now().0).max(0)))
    }
}
