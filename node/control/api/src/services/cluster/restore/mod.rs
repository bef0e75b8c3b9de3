//! `ReviewRestore` and `ConfirmRestore`.
//!
//! A backup lacks every later change. Agents still enforce some of them, because the leader sends them no settings
//! before the confirmation. This node asks for those, and `compare` turns each difference into an ordinary command, which
//! is decided before the confirmation. `access` lists what no agent knows about.

mod access;
mod compare;
mod findings;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use sandkeeper_async::blocking;
use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{AgentId, AgentStatus, Command, Origin, Outcome, Rejection, SandboxId, State};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use self::compare::Comparison;
use self::findings::{Change, Findings, Page, is_reviewed};
use crate::services::Api;
use crate::services::call::Call;
use crate::services::convert::invalid;
use crate::services::status::{rejected, unavailable};

/// How long a call waits for rehomed agents. A rejected agent pauses for up to 10 s, and then connects twice.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(100);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The most pings, and the most commands, that await a response.
const CONCURRENT: usize = 128;

impl Api {
    pub(super) async fn review_findings(
        &self,
        mode: i32,
        call: &Call,
    ) -> Result<v1::ReviewRestoreResponse, Status> {
        let Some(found) = Box::pin(self.examine_restore(mode, call)).await? else {
            let text = "this cluster has no unconfirmed restore, so there is nothing to review";
            return Err(rejected(Rejection::FailedPrecondition(text.to_owned())));
        };
        let Page { findings, omitted } = found.into_page();
        let read = self.read(None, call.deadline).await?;
        Ok(v1::ReviewRestoreResponse { header: Some(self.header(&read)), findings, omitted })
    }

    pub(super) async fn correct_and_confirm(
        &self,
        mode: i32,
        call: &Call,
    ) -> Result<v1::ConfirmRestoreResponse, Status> {
        let mut found = Box::pin(self.examine_restore(mode, call)).await?.unwrap_or_default();
        let changes = stream::iter(found.take_changes()).map(|change| self.correct_backup(change, call));
        changes.buffer_unordered(CONCURRENT).try_collect::<()>().await?;
        self.submit_idempotent(Command::ConfirmRestore, call).await?;
        let Page { findings, omitted } = found.into_page();
        let read = self.read(None, call.deadline).await?;
        Ok(v1::ConfirmRestoreResponse { header: Some(self.header(&read)), findings, omitted })
    }

    async fn correct_backup(&self, Change { text, command }: Change, call: &Call) -> Result<(), Status> {
        let Err(status) = self.submit_idempotent(command, call).await else { return Ok(()) };
        match status.code() {
            // What is gone needs no correction.
            Code::NotFound => Ok(()),
            Code::Unavailable | Code::DeadlineExceeded | Code::Unauthenticated => Err(status),
            _ => Err(rejected(Rejection::FailedPrecondition(format!(
                "the restore is not confirmed, because a change was rejected ({text}): {}; resolve that and try again, or \
                 skip the remaining changes with --trust-backup",
                status.message()
            )))),
        }
    }

    /// `None` unless a restore is unconfirmed.
    async fn examine_restore(&self, mode: i32, call: &Call) -> Result<Option<Findings>, Status> {
        let mode = v1::RestoreMode::try_from(mode).map_err(|_| rejected(invalid("mode", "is unknown")))?;
        let state = self.read(None, call.deadline).await?.state;
        let Some(restored) = state.unconfirmed_restore() else { return Ok(None) };
        let sandboxes = self.sandboxes_on_agents(state, call).await?;
        let state = self.read(None, call.deadline).await?.state;
        let mut comparison =
            Comparison::new(state.clone(), restored.time, state.now(wall()), Findings::new(mode));
        let ask = |(id, agent): (SandboxId, AgentId)| async move {
            let ping = v1::Ping { id: 0, sandbox_id: id.to_string(), egress: true };
            let deadline = call.deadline.min(Instant::now() + PING_TIMEOUT);
            let response = match self.parts().sessions.get(&agent) {
                Some(session) if session.responds_to_pings() => session.exchange(ping, deadline).await,
                Some(_) => Some(v1::EgressPong::default()),
                None => None,
            };
            (id, agent, response)
        };
        let mut responses = stream::iter(sandboxes).map(ask).buffer_unordered(CONCURRENT);
        while let Some((id, agent, response)) = responses.next().await {
            let has_joined = state.agent(&agent).is_some_and(|agent| agent.status == AgentStatus::Ready);
            if response.is_none() && has_joined && mode != v1::RestoreMode::TrustBackup {
                return Err(unavailable(&format!(
                    "cannot compare the backup with agent {agent}, which does not respond; try again when it does, or is LOST"
                )));
            }
            if let Some(v1::EgressPong { pong: Some(v1::Pong { terms: Some(terms), .. }), plan }) = response {
                comparison.add_report(&id, terms, plan);
            }
        }
        let has_certificate = self.parts().raft.security().credentials().is_some();
        let finish = move || {
            let mut findings = comparison.finish();
            access::list(&state, restored.time, has_certificate, &mut findings);
            findings
        };
        Ok(Some(blocking(finish).await))
    }

    /// The backup's sandboxes with their last agents, and those that the agents have got since. Gives rehomed agents
    /// some time to report.
    async fn sandboxes_on_agents(
        &self,
        state: State,
        call: &Call,
    ) -> Result<BTreeSet<(SandboxId, AgentId)>, Status> {
        let is_rehomed = state.cluster().is_some_and(|cluster| cluster.predecessor.is_some());
        let until = Instant::now()
            + JOIN_TIMEOUT.min(call.deadline.saturating_duration_since(Instant::now()) * 2 / 3);
        let mut all: BTreeSet<_> = blocking(move || {
            let reviewed = state.sandboxes().filter(|sandbox| is_reviewed(&state, sandbox));
            reviewed.filter_map(|sandbox| Some((sandbox.id.clone(), sandbox.status.agent.clone()?))).collect()
        })
        .await;
        loop {
            // An agent has its session before it is registered, and counts as unheard only from then on.
            let state = self.parts().raft.replica().look(|view| view.state.clone());
            let are_registered = state.agents().all(|agent| agent.status != AgentStatus::Lost);
            let Outcome::Unknown { sandboxes, unheard, .. } =
                self.submit_idempotent(Command::ListUnknown { agent: None }, call).await?
            else {
                break;
            };
            let have_joined =
                are_registered && unheard == 0 && self.parts().sessions.count() >= state.agent_count();
            // A new leader asks connected agents in turns.
            let connected = state.agents().filter(|agent| {
                agent.status == AgentStatus::Ready
                    && self.parts().sessions.get(&agent.spec.agent_id).is_some()
            });
            let have_reported = connected.count() + unheard <= state.agent_count();
            if have_joined || (!is_rehomed && have_reported) || Instant::now() >= until {
                let ours = sandboxes.into_iter().filter(|unknown| unknown.origin == Origin::Ours);
                all.extend(ours.map(|unknown| (unknown.id, unknown.agent)));
                break;
            }
            sleep(POLL).await;
        }
        Ok(all)
    }
}
