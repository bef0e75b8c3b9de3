//! `FleetService`.

use sandkeeper_proto::v1;

use super::change;
use crate::client::{Client, Kind};
use crate::error::ClientError;

impl Client {
    /// Lists all agents, reading every page. The header is the first page's. The deadline applies to each page.
    pub async fn list_agents(&self, read: v1::ReadOptions) -> Result<v1::ListAgentsResponse, ClientError> {
        let request = v1::ListAgentsRequest { read: Some(read), ..Default::default() };
        self.all_pages(
            request,
            |request| (&mut request.page_token, &mut request.read),
            |page| (page.header.as_ref(), &mut page.agents, &mut page.next_page_token),
        )
        .await
    }

    /// Returns one page of agents.
    pub async fn list_agents_page(
        &self,
        request: v1::ListAgentsRequest,
    ) -> Result<v1::ListAgentsResponse, ClientError> {
        self.unary(Kind::SHORT, &request).await
    }

    /// Returns one agent.
    pub async fn get_agent(
        &self,
        agent_id: impl Into<String>,
        read: v1::ReadOptions,
    ) -> Result<v1::GetAgentResponse, ClientError> {
        let request = v1::GetAgentRequest { agent_id: agent_id.into(), read: Some(read) };
        self.unary(Kind::SHORT, &request).await
    }

    /// Returns the total, allocated and free capacity of all agents.
    pub async fn capacity(&self, read: v1::ReadOptions) -> Result<v1::GetCapacityResponse, ClientError> {
        let request = v1::GetCapacityRequest { read: Some(read), max_agents: None };
        self.unary(Kind::SHORT, &request).await
    }

    /// Like [`Self::capacity`], but with at most `max_agents` agents, the most urgent first. A node of release 0.3.0 or
    /// earlier returns as many as fit, and no `lost_agents`.
    pub async fn capacity_summary(
        &self,
        max_agents: u32,
        read: v1::ReadOptions,
    ) -> Result<v1::GetCapacityResponse, ClientError> {
        let request = v1::GetCapacityRequest { read: Some(read), max_agents: Some(max_agents) };
        self.unary(Kind::SHORT, &request).await
    }

    /// Stops placing new sandboxes on an agent.
    pub async fn cordon_agent(
        &self,
        request: v1::CordonAgentRequest,
    ) -> Result<v1::CordonAgentResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Resumes placing sandboxes on an agent.
    pub async fn uncordon_agent(
        &self,
        request: v1::UncordonAgentRequest,
    ) -> Result<v1::UncordonAgentResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Starts draining an agent: it gets no new sandboxes, and its sandboxes leave it. Returns immediately; poll
    /// [`Self::get_agent`] for progress.
    pub async fn drain_agent(
        &self,
        request: v1::DrainAgentRequest,
    ) -> Result<v1::DrainAgentResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Resumes recovery of a LOST agent's sandboxes while recovery is paused after a mass agent loss.
    pub async fn recover_agent(
        &self,
        request: v1::RecoverAgentRequest,
    ) -> Result<v1::RecoverAgentResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Removes an agent from the cluster.
    pub async fn remove_agent(
        &self,
        request: v1::RemoveAgentRequest,
    ) -> Result<v1::RemoveAgentResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Reports that an agent's machine is going away. The client needs that agent's certificate.
    pub async fn depart_agent(
        &self,
        agent_id: impl Into<String>,
        step: v1::depart_agent_request::Step,
    ) -> Result<v1::DepartAgentResponse, ClientError> {
        self.unary(Kind::SHORT, &v1::DepartAgentRequest { agent_id: agent_id.into(), step: Some(step) }).await
    }

    /// Lists sandboxes that run on an agent but are not in the cluster state. An empty `agent_id` selects all agents.
    pub async fn list_unknown(
        &self,
        agent_id: impl Into<String>,
    ) -> Result<v1::ListUnknownResponse, ClientError> {
        let request = v1::ListUnknownRequest { agent_id: agent_id.into() };
        self.unary(Kind::SHORT, &request).await
    }

    /// Adds running, unlabelled sandboxes to the cluster state without restarting them.
    pub async fn adopt_sandboxes(
        &self,
        request: v1::AdoptSandboxesRequest,
    ) -> Result<v1::AdoptSandboxesResponse, ClientError> {
        self.unary(Kind::SHORT, &request).await
    }

    /// Accepts the agents of another cluster. An empty ID selects the cluster that this one was restored from.
    pub async fn rehome_agents(
        &self,
        from_cluster_id: impl Into<String>,
    ) -> Result<v1::RehomeAgentsResponse, ClientError> {
        let request = v1::RehomeAgentsRequest { from_cluster_id: from_cluster_id.into() };
        self.unary(Kind::SHORT, &request).await
    }
}
