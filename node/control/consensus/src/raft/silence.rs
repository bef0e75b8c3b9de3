//! The gRPC `SilenceService`, through which a new leader asks the other voters when they last heard from agents.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use sandkeeper_proto::internal::silence_service_server::SilenceService;
use sandkeeper_proto::internal::{GetSilenceRequest, GetSilenceResponse, Silence};
use sandkeeper_statemachine::AgentId;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::node::RaftNode;

/// The most agents in one request.
pub const MAX_AGENTS: usize = 4_096;
/// The leader checks nothing else while it waits.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Knows when this node has heard from agents.
pub trait SilenceReader: Send + Sync + 'static {
    /// For how long the agent has been silent.
    fn silence(&self, agent: &AgentId) -> Silence;
}

pub(super) struct SilenceApi(pub(super) Arc<dyn SilenceReader>);

#[sandkeeper_macros::service]
impl SilenceService for SilenceApi {
    async fn get_silence(
        &self,
        request: Request<GetSilenceRequest>,
    ) -> Result<Response<GetSilenceResponse>, Status> {
        let ids = request.into_inner().agent_ids;
        if ids.len() > MAX_AGENTS {
            return Err(Status::invalid_argument(format!("a request may name at most {MAX_AGENTS} agents")));
        }
        let silences = ids.iter().map(|id| id.parse().map_or_default(|id| self.0.silence(&id)));
        Ok(Response::new(GetSilenceResponse { silences: silences.collect() }))
    }
}

impl RaftNode {
    /// Asks the other voters about the agents. Returns one list for each that responds, in the order of `agents`.
    #[doc(hidden)]
    pub async fn survey_silence(&self, agents: impl Iterator<Item = &AgentId>) -> Vec<Vec<Silence>> {
        let request = &GetSilenceRequest { agent_ids: agents.map(ToString::to_string).collect() };
        let voters = self.voters();
        let mut others = self.members();
        others.retain(|id, _| voters.contains(id) && *id != self.local().node_id);
        let calls = others.into_iter().map(|(id, member)| async move {
            let mut client = self.peers().silence_client(&member.peer_address, id).ok()?;
            let response = timeout(TIMEOUT, client.get_silence(request.clone())).await.ok()?.ok()?;
            Some(response.into_inner().silences)
        });
        join_all(calls).await.into_iter().flatten().collect()
    }
}
