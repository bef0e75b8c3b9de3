//! `ActivityService`, and the log of a sandbox that has stopped or ended. Both are on the agents that ran the sandbox, which
//! the history names.

use std::time::Duration;

use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, stream};
use prost::Message as _;
use sandkeeper_control_leader::sessions::{Relayed, Tunnel};
use sandkeeper_proto::v1::activity_service_server::ActivityService;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_proto::v1::{self, EventType};
use sandkeeper_statemachine::{AgentId, AgentStatus, Capabilities, Label, SandboxId, SandboxRef, State};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Response, Status};

use super::tunnel::{RESPONSE_MARGIN, Route};
use crate::api::Api;
use crate::api::call::{Call, DEFAULT_DEADLINE};
use crate::api::convert::event::Filter;
use crate::api::convert::invalid;
use crate::api::convert::target::only_sandbox_ref;
use crate::api::status::{history, rejected, unavailable};

const MAX_ENTRIES: u32 = 1_000;
/// What one agent may send, and what a response may have. Clients take 4 MiB by default.
const MAX_BYTES: usize = 3 << 20;
/// How many of a sandbox's last allocations are searched, and how many of their agents are asked.
const ALLOCATIONS: usize = 256;
const MAX_AGENTS: usize = 8;
/// An agent that takes longer is left out.
const AGENT_TIMEOUT: Duration = Duration::from_secs(8);

/// Where a sandbox has run.
struct Trail {
    state: State,
    id: SandboxId,
    namespace: Label,
    /// The last comes first.
    agents: Vec<AgentId>,
}

impl Trail {
    /// Another node trusts this one, so it gets the id of the sandbox that was checked here.
    fn target(&self) -> v1::SandboxRef {
        v1::SandboxRef { sandbox_id: self.id.to_string(), ..Default::default() }
    }
}

#[sandkeeper_macros::service]
impl ActivityService for Api {
    async fn get_activity(
        &self,
        request: Request<v1::GetActivityRequest>,
    ) -> Result<Response<v1::GetActivityResponse>, Status> {
        let (call, wire) = Call::confined(request, DEFAULT_DEADLINE)?;
        let limit = match wire.limit {
            0 => MAX_ENTRIES,
            limit @ ..=MAX_ENTRIES => limit,
            _ => return Err(rejected(invalid("limit", format!("must be at most {MAX_ENTRIES}")))),
        };
        let mut trail = self.trail(wire.r#ref.as_ref(), &call).await?;
        trail.agents.retain(|agent| wire.agent_id.is_empty() || wire.agent_id == agent.to_string());
        let mut all = v1::GetActivityResponse {
            sandbox_id: trail.id.to_string(),
            namespace: trail.namespace.to_string(),
            truncated: trail.agents.len() > MAX_AGENTS,
            ..Default::default()
        };
        let call = briefly(&call);
        let reads: Vec<_> = trail
            .agents
            .iter()
            .take(MAX_AGENTS)
            .map(|agent| Box::pin(self.entries_on(agent, &trail, limit, &call)))
            .collect();
        for (agent, read) in trail.agents.iter().zip(self.unless_stopped(join_all(reads)).await?) {
            match read {
                Ok(part) => {
                    all.entries.extend(part.entries);
                    all.warnings.extend(part.warnings);
                    all.truncated |= part.truncated;
                }
                Err(status) => {
                    all.warnings.push(format!("the activity on {agent} is missing: {}", status.message()))
                }
            }
        }
        all.entries.sort_by_key(|entry| entry.start_time);
        let (mut bytes, newest) = (0, all.entries.iter().rev().take(limit as usize));
        let kept = newest.take_while(|entry| {
            bytes += entry.encoded_len();
            bytes <= MAX_BYTES
        });
        let dropped = all.entries.len() - kept.count();
        all.truncated |= all.entries.drain(..dropped).count() > 0;
        Ok(Response::new(all))
    }
}

impl Api {
    /// The end of the log that a sandbox's last agent has kept. `None`: there is none, or that agent is gone.
    pub(super) async fn kept_log(
        &self,
        wire: v1::StreamLogsRequest,
        log: v1::LogsRequest,
        call: &Call,
    ) -> Result<Option<BoxStream<'static, Result<v1::StreamLogsResponse, Status>>>, Status> {
        let (call, request) = (briefly(call), v1::ActivityRequest { limit: 0, log: Some(log) });
        let Ok(trail) = self.trail(wire.r#ref.as_ref(), &call).await else { return Ok(None) };
        let Some(agent) = trail.agents.first() else { return Ok(None) };
        let read = async {
            match self.ask_for_activity(agent, &trail, request, &call).await? {
                Route::Direct(tunnel) => {
                    let data = collect(tunnel, call.deadline).await?;
                    let response =
                        |data: &[u8]| Ok(v1::StreamLogsResponse { data: data.into(), ..Default::default() });
                    Ok(stream::iter(data.chunks(64 << 10).map(response).collect::<Vec<_>>()).boxed())
                }
                Route::Detour(detour) => {
                    let wire = v1::StreamLogsRequest { r#ref: Some(trail.target()), ..wire };
                    detour.logs(wire, self.parts().stop.clone()).await
                }
            }
        };
        match read.await {
            Err(status) if matches!(status.code(), Code::NotFound | Code::FailedPrecondition) => Ok(None),
            read => read.map(Some),
        }
    }

    /// Finds a sandbox that the caller may see, in the state or else in the history.
    async fn trail(&self, target: Option<&v1::SandboxRef>, call: &Call) -> Result<Trail, Status> {
        let wanted = only_sandbox_ref(target).map_err(rejected)?;
        let (state, scope) = (self.read(None, call.deadline).await?.state, call.scope());
        let (id, namespace, current, generation) = match scope.find(&state, &wanted) {
            Ok(found) => (
                found.id.clone(),
                found.spec.name.namespace.clone(),
                found.status.agent.clone(),
                found.status.generation,
            ),
            Err(unknown) => {
                let past = self.last_owner(&state, wanted, call).await?;
                let visible =
                    past.filter(|(_, namespace)| scope.namespace().is_none_or(|own| own == namespace));
                let (id, namespace) = visible.ok_or_else(|| rejected(unknown))?;
                (id, namespace, None, 0)
            }
        };
        let mut agents = Vec::from_iter(current);
        if agents.is_empty() || generation > 1 {
            let filter = Filter {
                sandbox: Some(id.clone()),
                types: vec![EventType::SandboxAllocated],
                ..Filter::default()
            };
            for event in self.last_events(&state, filter, ALLOCATIONS, call).await?.iter().rev() {
                agents.extend(event.agent_id.parse().ok().filter(|agent| !agents.contains(agent)));
            }
        }
        Ok(Trail { state, id, namespace, agents })
    }

    /// A sandbox's id and its last namespace. A claim moves a warm instance, so an earlier namespace proves nothing.
    async fn last_owner(
        &self,
        state: &State,
        wanted: SandboxRef,
        call: &Call,
    ) -> Result<Option<(SandboxId, Label)>, Status> {
        let id = match wanted {
            SandboxRef::Id { id, .. } => Some(id),
            SandboxRef::Name(name) => {
                let filter =
                    Filter { namespace: Some(name.namespace), name: Some(name.name), ..Filter::default() };
                self.last_events(state, filter, 1, call)
                    .await?
                    .pop()
                    .and_then(|event| event.sandbox_id.parse().ok())
            }
        };
        let Some(id) = id else { return Ok(None) };
        if let Some(sandbox) = state.sandbox(&id) {
            return Ok(Some((id, sandbox.spec.name.namespace.clone())));
        }
        let filter =
            Filter { sandbox: Some(id.clone()), types: vec![EventType::SandboxRemoved], ..Filter::default() };
        Ok(self
            .last_events(state, filter, 1, call)
            .await?
            .pop()
            .and_then(|event| Some((id, event.namespace.parse().ok()?))))
    }

    async fn last_events(
        &self,
        state: &State,
        filter: Filter,
        count: usize,
        call: &Call,
    ) -> Result<Vec<v1::Event>, Status> {
        let (searcher, scope) = (&self.parts().searcher, call.scope());
        // A search within a namespace takes its turn by itself.
        let turn = searcher.turn(scope.namespace().filter(|_| filter.namespace.is_none()));
        let found = Box::pin(async {
            let _turn = timeout_at(call.deadline, turn.acquire()).await;
            searcher.events(state.revision(), &filter, count, call.deadline).await
        });
        Ok(self.unless_stopped(found).await?.map_err(|error| history(&error))?.events)
    }

    async fn entries_on(
        &self,
        agent: &AgentId,
        trail: &Trail,
        limit: u32,
        call: &Call,
    ) -> Result<v1::GetActivityResponse, Status> {
        match self.ask_for_activity(agent, trail, v1::ActivityRequest { limit, log: None }, call).await? {
            Route::Direct(tunnel) => v1::GetActivityResponse::decode(&*collect(tunnel, call.deadline).await?)
                .map_err(|_| unavailable("the response is malformed")),
            Route::Detour(detour) => {
                detour
                    .activity(v1::GetActivityRequest {
                        r#ref: Some(trail.target()),
                        limit,
                        agent_id: agent.to_string(),
                    })
                    .await
            }
        }
    }

    async fn ask_for_activity(
        &self,
        agent: &AgentId,
        trail: &Trail,
        request: v1::ActivityRequest,
        call: &Call,
    ) -> Result<Route, Status> {
        let found = trail.state.agent(agent);
        if found.is_some_and(|found| {
            !found.spec.effective_capabilities().features.contains(Capabilities::ACTIVITY)
        }) {
            return Err(Status::failed_precondition(
                "that agent has activity_retention 0, or needs an upgrade",
            ));
        }
        let route = || {
            let kind = Kind::Activity(request.clone());
            self.route(&trail.state, agent, (&trail.id, &trail.namespace), kind, call, "it").boxed()
        };
        // An agent that restarts is worth a wait, and a lost one is not.
        if found.is_some_and(|found| found.status == AgentStatus::Ready) {
            self.once_reachable(call, route).await
        } else {
            route().await
        }
    }
}

fn briefly(call: &Call) -> Call {
    Call { deadline: (call.deadline - RESPONSE_MARGIN).min(Instant::now() + AGENT_TIMEOUT), ..call.clone() }
}

/// The whole output of a tunnel.
async fn collect(mut tunnel: Tunnel, deadline: Instant) -> Result<Vec<u8>, Status> {
    let mut data = Vec::new();
    loop {
        match timeout_at(deadline, tunnel.up.recv()).await {
            Ok(Some(Ok(Relayed::Output(Output::Stdout(part))))) if data.len() + part.len() <= MAX_BYTES => {
                data.extend_from_slice(&part)
            }
            Ok(Some(Ok(Relayed::Output(Output::Exited(_))))) => return Ok(data),
            Ok(Some(Err(failure))) if failure.kind() == v1::TunnelFailureKind::NotFound => {
                return Err(Status::not_found(failure.reason));
            }
            Ok(Some(Err(failure))) => return Err(unavailable(&failure.reason)),
            _ => return Err(unavailable("the agent did not finish its response")),
        }
    }
}
