//! `ActivityService`, and the log of a sandbox that has stopped or ended. Both are on the agents that ran the sandbox.

use std::time::Duration;

use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, stream};
use prost::Message as _;
use sandkeeper_control_leader::sessions::{Relayed, Tunnel};
use sandkeeper_proto::v1::activity_service_server::ActivityService;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{AgentId, AgentStatus, Sandbox, State};
use sandkeeper_vocabulary::capabilities;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Response, Status};

use super::trail::Trail;
use super::tunnel::Route;
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE, RESPONSE_MARGIN};
use crate::services::convert::invalid;
use crate::services::scope::Confined;
use crate::services::status::{Problem, rejected, unavailable};

const MAX_ENTRIES: u32 = 1_000;
/// The size limit of one agent's data, and of a response. Clients accept 4 MiB by default.
const MAX_BYTES: usize = 3 << 20;
/// How many of a sandbox's last agents are read, and how many delete at once.
const MAX_AGENTS: usize = 8;
/// An agent that takes longer is left out.
const AGENT_TIMEOUT: Duration = Duration::from_secs(8);

/// Whether the agent records this sandbox's tasks, and takes the secrets that it must leave out.
pub(super) fn is_redacted(state: &State, agent: &AgentId, sandbox: &Sandbox) -> bool {
    sandbox.spec.template.options().records_activity()
        && [capabilities::ACTIVITY, capabilities::ACTIVITY_CONTROLS]
            .iter()
            .all(|feature| has_feature(state, agent, feature))
}

fn has_feature(state: &State, agent: &AgentId, feature: &str) -> bool {
    state.agent(agent).is_some_and(|agent| agent.spec.effective_capabilities().features.contains(feature))
}

#[sandkeeper_macros::service]
impl ActivityService for Api {
    async fn get_activity(
        &self,
        request: Request<v1::GetActivityRequest>,
    ) -> Result<Response<v1::GetActivityResponse>, Status> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let limit = match wire.limit {
            0 => MAX_ENTRIES,
            limit @ ..=MAX_ENTRIES => limit,
            _ => return Err(rejected(invalid("limit", format!("must be at most {MAX_ENTRIES}")))),
        };
        let mut trail = self.trail(wire.r#ref.as_ref(), &call).await?;
        self.check_reading(&trail, &call).await?;
        trail.agents.retain(|agent| wire.agent_id.is_empty() || wire.agent_id == agent.to_string());
        let mut merged = v1::GetActivityResponse {
            sandbox_id: trail.id.to_string(),
            namespace: trail.namespace.to_string(),
            truncated: trail.agents.len() > MAX_AGENTS,
            ..Default::default()
        };
        let sandbox = trail.state.sandbox(&trail.id);
        if sandbox.is_some_and(|sandbox| !sandbox.spec.template.options().records_activity()) {
            merged
                .warnings
                .push("nothing is recorded, because the sandbox has the option no_activity".to_owned());
            return Ok(Response::new(merged));
        }
        let call = with_agent_timeout(&call);
        let reads: Vec<_> = trail
            .agents
            .iter()
            .take(MAX_AGENTS)
            .map(|agent| Box::pin(self.entries_on(agent, &trail, limit, &call)))
            .collect();
        for (agent, read) in trail.agents.iter().zip(self.unless_stopped(join_all(reads)).await?) {
            match read {
                Ok(part) => {
                    merged.entries.extend(part.entries);
                    merged.warnings.extend(part.warnings);
                    merged.truncated |= part.truncated;
                }
                Err(status) => {
                    merged.warnings.push(format!("the activity on {agent} is missing: {}", status.message()))
                }
            }
        }
        // The newest entries are kept, within the limit and the size of a response.
        merged.entries.sort_by_key(|entry| entry.start_time);
        let mut bytes = 0;
        let newest = merged.entries.iter().rev().take(limit as usize);
        let kept = newest.take_while(|entry| {
            bytes += entry.encoded_len();
            bytes <= MAX_BYTES
        });
        let dropped = merged.entries.len() - kept.count();
        merged.entries.drain(..dropped);
        merged.truncated |= dropped > 0;
        Ok(Response::new(merged))
    }

    async fn delete_activity(
        &self,
        request: Request<v1::DeleteActivityRequest>,
    ) -> Result<Response<v1::DeleteActivityResponse>, Status> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let mut trail = self.trail(wire.r#ref.as_ref(), &call).await?;
        self.check_grants(&trail, &call).await?;
        trail.agents.retain(|agent| wire.agent_id.is_empty() || wire.agent_id == agent.to_string());
        let mut failures = Vec::new();
        for agents in trail.agents.chunks(MAX_AGENTS) {
            let call = with_agent_timeout(&call);
            let deletes: Vec<_> =
                agents.iter().map(|agent| Box::pin(self.delete_on(agent, &trail, &call))).collect();
            for (agent, deleted) in agents.iter().zip(self.unless_stopped(join_all(deletes)).await?) {
                match deleted {
                    Ok(()) => {}
                    // The node that has forwarded the call names the agent.
                    Err(status) if call.forwarded => return Err(status),
                    Err(status) => failures.push(format!("{agent} ({})", status.message())),
                }
            }
        }
        if !failures.is_empty() {
            let text = format!("cannot delete the activity on {}; try again", failures.join(", "));
            return Err(Problem::new(Reason::ActivityNotDeleted, text).status());
        }
        Ok(Response::new(v1::DeleteActivityResponse { sandbox_id: trail.id.to_string() }))
    }
}

impl Api {
    async fn check_reading(&self, trail: &Trail, call: &Call) -> Result<(), Status> {
        if self.parts().activity_needs_grants { self.check_grants(trail, call).await } else { Ok(()) }
    }

    async fn delete_on(&self, agent: &AgentId, trail: &Trail, call: &Call) -> Result<(), Status> {
        // Such an agent has deleted all activity at its start, or has left the cluster.
        if !has_feature(&trail.state, agent, capabilities::ACTIVITY) {
            return Ok(());
        }
        if !has_feature(&trail.state, agent, capabilities::ACTIVITY_CONTROLS) {
            return Err(Status::failed_precondition("that agent needs an upgrade"));
        }
        let request = v1::ActivityRequest { delete: true, ..Default::default() };
        match self.ask_for_activity(agent, trail, request, call).await? {
            Route::Direct(tunnel) => collect(tunnel, call.deadline).await.map(drop),
            Route::Detour(detour) => {
                let request =
                    v1::DeleteActivityRequest { r#ref: Some(trail.target()), agent_id: agent.to_string() };
                detour.delete_activity(request).await
            }
        }
    }

    /// The end of the log that a sandbox's last agent has kept. `None`: there is none, or that agent is gone.
    pub(super) async fn kept_log(
        &self,
        wire: v1::StreamLogsRequest,
        log: v1::LogsRequest,
        call: &Call,
    ) -> Result<Option<BoxStream<'static, Result<v1::StreamLogsResponse, Status>>>, Status> {
        let call = with_agent_timeout(call);
        let request = v1::ActivityRequest { log: Some(log), ..Default::default() };
        let Ok(trail) = self.trail(wire.r#ref.as_ref(), &call).await else { return Ok(None) };
        self.check_reading(&trail, &call).await?;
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

    async fn entries_on(
        &self,
        agent: &AgentId,
        trail: &Trail,
        limit: u32,
        call: &Call,
    ) -> Result<v1::GetActivityResponse, Status> {
        match self
            .ask_for_activity(agent, trail, v1::ActivityRequest { limit, ..Default::default() }, call)
            .await?
        {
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
            !found.spec.effective_capabilities().features.contains(capabilities::ACTIVITY)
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

fn with_agent_timeout(call: &Call) -> Call {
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
