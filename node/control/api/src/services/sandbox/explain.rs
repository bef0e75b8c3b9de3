//! `ExplainSandbox`: explains a sandbox's state. The leader provides the explanation. The history provides
//! when that state began, and what happened to a removed sandbox.

use std::time::Duration;

use sandkeeper_proto::v1::{self, EventType};
use sandkeeper_statemachine::{Command, Explanation, Outcome, Phase, Sandbox, SandboxRef, State};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::wait::terminating_sandbox;
use crate::services::call::Call;
use crate::services::convert::event::Filter;
use crate::services::convert::image_index::describe;
use crate::services::convert::sandbox::target::only_sandbox_ref;
use crate::services::convert::sandbox::{self as convert, never_seen};
use crate::services::status::{fault, history as history_status, rejected};
use crate::services::{Api, Read};

/// How many of the newest events are searched. A crash-looping sandbox adds several per failure.
const MAX_EVENTS: usize = 64;
/// An explanation must not wait long for an agent, whose silence may be what it explains.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

impl Api {
    pub(in crate::services) async fn explain(
        &self,
        request: v1::ExplainSandboxRequest,
        call: &Call,
    ) -> Result<v1::ExplainSandboxResponse, Status> {
        let wanted = only_sandbox_ref(request.r#ref.as_ref()).map_err(rejected)?;
        let outcome = self.submit_idempotent(Command::ExplainSandbox(wanted.clone()), call).await;
        // The read follows the command, so that this state is at least as new as the explanation.
        let read = self.read(None, call.deadline).await?;
        match outcome {
            Ok(Outcome::Explained(explained)) => self.encode_explanation(*explained, &read, call).await,
            Ok(_) => Err(fault("unexpected outcome for an explain request")),
            Err(not_found) if not_found.code() == Code::NotFound => {
                // Termination frees the name at once but may take long, so the name may refer to a
                // terminating sandbox.
                if let Some(sandbox) = terminating_sandbox(&read.state, &wanted).cloned() {
                    let wanted = SandboxRef::Id {
                        namespace: sandbox.spec.name.namespace.clone(),
                        id: sandbox.id.clone(),
                    };
                    if let Ok(Outcome::Explained(explained)) =
                        self.submit_idempotent(Command::ExplainSandbox(wanted), call).await
                    {
                        return self.encode_explanation(*explained, &read, call).await;
                    }
                }
                self.explain_gone(&wanted, &read, call).await?.ok_or(not_found)
            }
            Err(status) => Err(status),
        }
    }

    async fn encode_explanation(
        &self,
        explained: Explanation,
        read: &Read,
        call: &Call,
    ) -> Result<v1::ExplainSandboxResponse, Status> {
        let Explanation { sandbox, mut summary, agents, queue_position, pool_agents, advice } = explained;
        summary.extend(self.awaited_transfers(&read.state, &sandbox));
        summary.extend(Box::pin(self.image_loading(&read.state, &sandbox, call)).await);
        let namespace = Some(sandbox.spec.name.namespace.clone());
        let filter = Filter { sandbox: Some(sandbox.id.clone()), namespace, ..Filter::default() };
        // The events only provide the start time, which is optional.
        let events = self.newest_events(&filter, read, call).await.unwrap_or_default();
        // Several kinds of event queue a sandbox, so find the event by the sandbox's queue position.
        let queued = (sandbox.status.phase == Phase::Pending).then_some(sandbox.status.queued);
        let wire = convert::sandbox(&sandbox, &read.state);
        let began_phase = |event: &&v1::Event| match queued {
            Some(queued) => event.revision == queued,
            None => phase_after(event) == Some(wire.phase()),
        };
        let phase_event = events.iter().rev().find(began_phase);
        let since = if wire.running_timestamp != 0 && wire.phase() == v1::Phase::Running {
            wire.running_timestamp
        } else {
            phase_event.map_or(0, |event| event.time)
        };
        let agents = agents
            .into_iter()
            .map(|entry| v1::AgentExplained { agent_id: entry.agent.to_string(), lacks: entry.lacks });
        Ok(v1::ExplainSandboxResponse {
            header: Some(self.header(read)),
            sandbox: Some(wire),
            summary,
            since,
            agents: agents.collect(),
            pool_agents,
            queue_position: queue_position.unwrap_or(0),
            advice,
        })
    }

    /// How much of its cluster image the agent of a running sandbox has. `None`: it has no such image, or that is unknown.
    async fn image_loading(&self, state: &State, sandbox: &Sandbox, call: &Call) -> Option<String> {
        let image = sandbox.spec.template.root_image().filter(|_| sandbox.status.phase == Phase::Running)?;
        // Only agents with the runtime `oci` keep layers.
        if !state.agent_keeps_layers(sandbox) {
            let whole_reason = "its agent's runtime or release cannot load images on demand".to_owned();
            let stats = v1::ImageStats { whole_reason, ..v1::ImageStats::default() };
            return state.image_index(image).map(|_| describe(&stats));
        }
        let id = v1::SandboxRef { sandbox_id: sandbox.id.to_string(), ..v1::SandboxRef::default() };
        let task = v1::exec_task::Task::Stats(v1::StatsTask::default());
        let result = timeout(STATS_TIMEOUT, self.run_task(call, Some(id), task)).await.ok()?.ok()?;
        result.stats?.image.as_deref().map(describe)
    }

    /// Explains a removed sandbox from the history. Returns `None` if the history does not know it.
    async fn explain_gone(
        &self,
        wanted: &SandboxRef,
        read: &Read,
        call: &Call,
    ) -> Result<Option<v1::ExplainSandboxResponse>, Status> {
        let filter = match wanted {
            SandboxRef::Id { id, .. } => Filter {
                reach: call.reach.clone(),
                sandbox: Some(id.clone()),
                namespace: call.scope().namespace().cloned(),
                ..Filter::default()
            },
            SandboxRef::Name(name) => Filter {
                reach: call.reach.clone(),
                namespace: Some(name.namespace.clone()),
                name: Some(name.name.clone()),
                ..Filter::default()
            },
        };
        let events = self.newest_events(&filter, read, call).await?;
        let Some(last) = events.last() else { return Ok(None) };
        // A name may have belonged to several sandboxes. The newest event selects the last of them.
        let own_events = || events.iter().filter(|event| event.sandbox_id == last.sandbox_id);
        let termination = own_events().rev().find(|event| event.r#type() == EventType::SandboxTerminating);
        let cause = termination.unwrap_or(last);
        let failed = own_events().rev().find(|event| event.r#type() == EventType::SandboxFailed);
        let earlier_failure =
            failed.map_or_else(String::new, |failed| format!(" It had failed earlier: {}.", failed.reason));
        let summary = format!(
            "The sandbox no longer exists: {} (actor: {}).{earlier_failure}",
            cause.reason, cause.actor
        );
        let sandbox = v1::Sandbox {
            sandbox_id: last.sandbox_id.clone(),
            namespace: last.namespace.clone(),
            name: last.name.clone(),
            ..never_seen(wanted)
        };
        Ok(Some(v1::ExplainSandboxResponse {
            header: Some(self.header(read)),
            sandbox: Some(sandbox),
            summary,
            since: last.time,
            advice: vec![format!("view its history: sandkeeper history --id {}", last.sandbox_id)],
            ..v1::ExplainSandboxResponse::default()
        }))
    }

    /// Oldest first, without the events about volumes.
    async fn newest_events(
        &self,
        filter: &Filter,
        read: &Read,
        call: &Call,
    ) -> Result<Vec<v1::Event>, Status> {
        let found = self.parts().searcher.events(read.state.revision(), filter, MAX_EVENTS, call.deadline);
        let found = self.unless_stopped(found).await?.map_err(|error| history_status(&error))?;
        Ok(found.events.into_iter().filter(|event| event.volume.is_none()).collect())
    }
}

/// The phase that a sandbox enters with this event, except PENDING.
fn phase_after(event: &v1::Event) -> Option<v1::Phase> {
    match event.r#type() {
        EventType::SandboxAllocated => Some(v1::Phase::Allocated),
        EventType::SandboxRunning | EventType::SandboxResumed => Some(v1::Phase::Running),
        EventType::SandboxSuspended | EventType::SandboxSaved => Some(v1::Phase::Suspended),
        EventType::SandboxFailed => Some(v1::Phase::Failed),
        EventType::SandboxLost => Some(v1::Phase::Lost),
        EventType::SandboxTerminating => Some(v1::Phase::Terminating),
        EventType::SandboxStopping => Some(v1::Phase::Stopping),
        EventType::SandboxStopped => Some(v1::Phase::Stopped),
        _ => None,
    }
}
