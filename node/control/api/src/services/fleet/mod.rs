//! `FleetService`: the agents and what they can hold.

pub(super) mod unknown;

use prost::Message as _;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::fleet_service_server::FleetService;
use sandkeeper_statemachine::{
    Actor, Agent, AgentId, AgentStatus, Command, Departure, Outcome, Rejection, Request as CoreRequest, State,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::Api;
use super::call::{Call, DEFAULT_DEADLINE};
use super::convert::{Page, fleet as convert, invalid};
use super::sandbox::scan::MAX_PAGE_BYTES;
use super::status::{self, RpcResult, fault, rejected};
use crate::access::{Caller, speaks_for};

impl Api {
    /// Encodes agents of this state, with their sessions with this node.
    fn describe_agents<'a>(
        &'a self,
        state: &'a State,
        agents: impl IntoIterator<Item = &'a Agent>,
    ) -> impl Iterator<Item = v1::Agent> {
        convert::agents(state, agents, |id| self.parts().sessions.get(id))
    }

    /// Encodes an agent after a command. Whether its recovery is paused depends on other agents, so that
    /// needs a state that includes the command. This node may apply it later than the leader.
    async fn describe_changed(&self, agent: &Agent, deadline: Instant) -> Result<Option<v1::Agent>, Status> {
        let reached = self.parts().raft.replica().wait_revision(agent.revision, deadline);
        let reached = self.unless_stopped(reached).await?;
        let view = reached.map_err(|error| status::wait(error, agent.revision).status())?;
        Ok(self.describe_agents(&view.state, [agent]).next())
    }

    /// Submits a command about an agent. Returns the header and the agent of its response.
    async fn change_agent(
        &self,
        request: CoreRequest,
        deadline: Instant,
    ) -> Result<(Option<v1::ResponseHeader>, Option<v1::Agent>), Status> {
        match self.submit(request, deadline).await? {
            Outcome::Agent(agent) => Ok((
                Some(self.header_written(agent.revision)),
                self.describe_changed(&agent, deadline).await?,
            )),
            // The request was carried out once, and the agent was removed since.
            Outcome::AgentRemoved { .. } => {
                let text = "the request was already applied, and its agent has since been removed";
                Err(rejected(Rejection::FailedPrecondition(text.to_owned())))
            }
            _ => Err(fault("unexpected outcome for an agent command")),
        }
    }
}

/// Returns at most `size` agents that fit into one response.
fn page(agents: impl Iterator<Item = v1::Agent>, size: usize) -> Page<v1::Agent> {
    let mut page = Vec::<v1::Agent>::new();
    let mut bytes = 0;
    for agent in agents {
        if let Some(last) = page.last().filter(|_| page.len() >= size || bytes >= MAX_PAGE_BYTES) {
            let next_token = last.agent_id.clone();
            return Page { items: page, next_token };
        }
        bytes += agent.encoded_len();
        page.push(agent);
    }
    Page { items: page, next_token: String::new() }
}

/// The first agents in this order: LOST, unschedulable, and the rest, each by id.
fn most_urgent(state: &State, count: u32) -> Vec<&Agent> {
    let mut ranks: [Vec<&Agent>; 3] = Default::default();
    for agent in state.agents() {
        let rank = usize::from(agent.status == AgentStatus::Ready) + usize::from(agent.schedulable());
        ranks[rank].push(agent);
    }
    ranks.into_iter().flatten().take(count as usize).collect()
}

#[sandkeeper_macros::service]
impl FleetService for Api {
    async fn list_agents(
        &self,
        request: Request<v1::ListAgentsRequest>,
    ) -> RpcResult<v1::ListAgentsResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::ListAgentsRequest { read, page_size, page_token } = request.into_inner();
        let after = (!page_token.is_empty()).then(|| page_token.parse()).transpose();
        let after: Option<AgentId> =
            after.map_err(|_| rejected(invalid("page_token", "is not a token returned by a list call")))?;
        let size = if page_size == 0 { usize::MAX } else { page_size as usize };
        let read = self.read(read, call.deadline).await?;
        let Page { items: agents, next_token: next_page_token } =
            page(self.describe_agents(&read.state, read.state.agents_after(after.as_ref())), size);
        Ok(Response::new(v1::ListAgentsResponse {
            header: Some(self.header(&read)),
            agents,
            next_page_token,
        }))
    }

    async fn get_agent(&self, request: Request<v1::GetAgentRequest>) -> RpcResult<v1::GetAgentResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let request = request.into_inner();
        let id = convert::only_agent_id(&request.agent_id).map_err(rejected)?;
        let read = self.read(request.read, call.deadline).await?;
        let Some(agent) = read.state.agent(&id) else { return Err(rejected(Rejection::AgentNotFound(id))) };
        let agent = self.describe_agents(&read.state, [agent]).next();
        Ok(Response::new(v1::GetAgentResponse { header: Some(self.header(&read)), agent }))
    }

    async fn get_capacity(
        &self,
        request: Request<v1::GetCapacityRequest>,
    ) -> RpcResult<v1::GetCapacityResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::GetCapacityRequest { read, max_agents } = request.into_inner();
        let read = self.read(read, call.deadline).await?;
        let state = &read.state;
        let shown = max_agents.map_or_else(|| state.agents().collect(), |count| most_urgent(state, count));
        let agents = page(self.describe_agents(state, shown), usize::MAX).items;
        let lost = state.agents().filter(|agent| agent.status == AgentStatus::Lost);
        Ok(Response::new(v1::GetCapacityResponse {
            header: Some(self.header(&read)),
            more_agents: (read.state.agent_count() - agents.len()) as u64,
            lost_agents: max_agents.map(|_| lost.count() as u64),
            agents,
            ..convert::fleet(&read.state)
        }))
    }

    async fn cordon_agent(
        &self,
        request: Request<v1::CordonAgentRequest>,
    ) -> RpcResult<v1::CordonAgentResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let command = convert::cordon(request.into_inner(), call.actor, &self.parts().retention);
        let (header, agent) = self.change_agent(command.map_err(rejected)?, call.deadline).await?;
        Ok(Response::new(v1::CordonAgentResponse { header, agent }))
    }

    async fn uncordon_agent(
        &self,
        request: Request<v1::UncordonAgentRequest>,
    ) -> RpcResult<v1::UncordonAgentResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let command = convert::uncordon(&request.into_inner(), call.actor, &self.parts().retention);
        let (header, agent) = self.change_agent(command.map_err(rejected)?, call.deadline).await?;
        Ok(Response::new(v1::UncordonAgentResponse { header, agent }))
    }

    async fn drain_agent(
        &self,
        request: Request<v1::DrainAgentRequest>,
    ) -> RpcResult<v1::DrainAgentResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let command = convert::drain(request.into_inner(), call.actor, &self.parts().retention);
        let (header, agent) = self.change_agent(command.map_err(rejected)?, call.deadline).await?;
        Ok(Response::new(v1::DrainAgentResponse { header, agent }))
    }

    async fn recover_agent(
        &self,
        request: Request<v1::RecoverAgentRequest>,
    ) -> RpcResult<v1::RecoverAgentResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let command = convert::recover(&request.into_inner(), call.actor, &self.parts().retention);
        let (header, agent) = self.change_agent(command.map_err(rejected)?, call.deadline).await?;
        Ok(Response::new(v1::RecoverAgentResponse { header, agent }))
    }

    async fn remove_agent(
        &self,
        request: Request<v1::RemoveAgentRequest>,
    ) -> RpcResult<v1::RemoveAgentResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let command = convert::remove(&request.into_inner(), call.actor, &self.parts().retention);
        let command = command.map_err(rejected)?;
        let released = loop {
            match self.submit(command.clone(), call.deadline).await? {
                Outcome::AgentRemoved { released } => break released,
                // The agent holds more than one entry can release. A part was released, so repeat the command.
                Outcome::Agent(_) => {}
                _ => return Err(fault("unexpected outcome for an agent removal")),
            }
        };
        // The outcome names no revision, and this replica may not have applied the removal yet.
        let read = self.read(None, call.deadline).await?;
        Ok(Response::new(v1::RemoveAgentResponse { header: Some(self.header(&read)), released }))
    }

    async fn depart_agent(
        &self,
        request: Request<v1::DepartAgentRequest>,
    ) -> RpcResult<v1::DepartAgentResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let agent = convert::only_agent_id(&request.get_ref().agent_id).map_err(rejected)?;
        // An open cluster admits anonymous callers too.
        if !matches!(Caller::from_request(&request), Caller::Agent(certificate) if speaks_for(&certificate, &agent))
        {
            let text = format!("only the holder of the certificate agent/{agent} may report its departure");
            return Err(rejected(Rejection::PermissionDenied(text)));
        }
        let step = convert::departure(request.into_inner().step).map_err(rejected)?;
        let command = CoreRequest {
            actor: Actor::Agent(agent.clone()),
            id: None,
            command: Command::Depart { agent, step },
        };
        if matches!(step, Departure::Drain { .. }) {
            let (header, agent) = self.change_agent(command, call.deadline).await?;
            return Ok(Response::new(v1::DepartAgentResponse { header, agent }));
        }
        // The agent may hold more than one entry can release.
        while let Outcome::Agent(_) = self.submit(command.clone(), call.deadline).await? {}
        let read = self.read(None, call.deadline).await?;
        Ok(Response::new(v1::DepartAgentResponse { header: Some(self.header(&read)), agent: None }))
    }

    async fn list_unknown(
        &self,
        request: Request<v1::ListUnknownRequest>,
    ) -> RpcResult<v1::ListUnknownResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        self.describe_unknown(request.into_inner(), call).await.map(Response::new)
    }

    async fn adopt_sandboxes(
        &self,
        request: Request<v1::AdoptSandboxesRequest>,
    ) -> RpcResult<v1::AdoptSandboxesResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        self.adopt_unknown(request.into_inner(), call).await.map(Response::new)
    }

    async fn rehome_agents(
        &self,
        request: Request<v1::RehomeAgentsRequest>,
    ) -> RpcResult<v1::RehomeAgentsResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        self.rehome(request.into_inner(), call).await.map(Response::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_pages_fit_the_client_message_limit() {
        let agent = |number: u32| v1::Agent { agent_id: format!("{number:0>200}"), ..v1::Agent::default() };
        let of = |range: std::ops::Range<u32>, size| page(range.map(agent), size);
        assert_eq!(of(0..3, 3), Page { items: (0..3).map(agent).collect(), next_token: String::new() });
        assert_eq!(of(0..3, 2), Page { items: (0..2).map(agent).collect(), next_token: agent(1).agent_id });
        let Page { items: full, next_token: token } = of(0..20_000, usize::MAX);
        let bytes: usize = full.iter().map(prost::Message::encoded_len).sum();
        assert!((MAX_PAGE_BYTES..MAX_PAGE_BYTES + 1_000).contains(&bytes), "{bytes}");
        assert_eq!(token, full.last().unwrap().agent_id);
    }
}
