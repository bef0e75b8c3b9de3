//! Unmanaged sandboxes, their adoption, and the agents of another cluster.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::MAX_SLOTS;
use sandkeeper_statemachine::{Adoption, Command, Origin, Outcome, UnknownSandbox};
use tonic::Status;
use uuid::Uuid;

use crate::services::Api;
use crate::services::call::Call;
use crate::services::convert::{Fields, fleet};
use crate::services::status::{fault, rejected};

impl Api {
    pub(in crate::services) async fn describe_unknown(
        &self,
        request: v1::ListUnknownRequest,
        call: Call,
    ) -> Result<v1::ListUnknownResponse, Status> {
        let agent = match request.agent_id.as_str() {
            "" => None,
            id => Some(fleet::only_agent_id(id).map_err(rejected)?),
        };
        let command = Command::ListUnknown { agent };
        let Outcome::Unknown { sandboxes, more, unheard } = self.submit_idempotent(command, &call).await?
        else {
            return Err(fault("unexpected outcome for a list of unmanaged sandboxes"));
        };
        let read = self.read(None, call.deadline).await?;
        let sandboxes = sandboxes.iter().map(unknown).collect();
        Ok(v1::ListUnknownResponse {
            header: Some(self.header(&read)),
            sandboxes,
            more,
            unheard_agents: unheard as u64,
            restore_unconfirmed: read.state.unconfirmed_restore().is_some(),
        })
    }

    pub(in crate::services) async fn adopt_unknown(
        &self,
        request: v1::AdoptSandboxesRequest,
        call: Call,
    ) -> Result<v1::AdoptSandboxesResponse, Status> {
        let command = adopt_command(&request).map_err(rejected)?;
        let Outcome::Adopted(adoptions) = self.submit_idempotent(command, &call).await? else {
            return Err(fault("unexpected outcome for an adoption"));
        };
        let read = self.read(None, call.deadline).await?;
        let adoption = |Adoption { id, refused }: Adoption| v1::adopt_sandboxes_response::Adoption {
            sandbox_id: id.to_string(),
            refused: refused.unwrap_or_default(),
        };
        let adoptions = adoptions.into_iter().map(adoption).collect();
        Ok(v1::AdoptSandboxesResponse { header: Some(self.header(&read)), adoptions })
    }

    pub(in crate::services) async fn rehome(
        &self,
        request: v1::RehomeAgentsRequest,
        call: Call,
    ) -> Result<v1::RehomeAgentsResponse, Status> {
        let mut fields = Fields::default();
        let from: Option<Uuid> = fields.optional("from_cluster_id", &request.from_cluster_id);
        fields.done().map_err(rejected)?;
        self.submit_idempotent(Command::RehomeAgents { from }, &call).await?;
        let read = self.read(None, call.deadline).await?;
        let predecessor = read.state.cluster().and_then(|cluster| cluster.predecessor);
        Ok(v1::RehomeAgentsResponse {
            header: Some(self.header(&read)),
            from_cluster_id: predecessor.map_or_default(|id| id.to_string()),
        })
    }
}

fn adopt_command(request: &v1::AdoptSandboxesRequest) -> Result<Command, sandkeeper_statemachine::Rejection> {
    let agent = fleet::only_agent_id(&request.agent_id)?;
    let mut fields = Fields::default();
    let namespace = fields.label_or_default("namespace", &request.namespace);
    // An agent cannot run more sandboxes than this.
    let count = request.sandbox_ids.len();
    let most = MAX_SLOTS as usize;
    fields.require(count <= most, "sandbox_ids", format!("must have at most {most} ids, has {count}"));
    let ids =
        request.sandbox_ids.iter().take(most).filter_map(|id| fields.parsed("sandbox_ids", id)).collect();
    fields.done()?;

    Ok(Command::AdoptSandboxes { agent, namespace, ids })
}

fn unknown(unknown: &UnknownSandbox) -> v1::UnknownSandbox {
    let origin = match unknown.origin {
        Origin::Ours => v1::SandboxOrigin::Ours,
        Origin::Unlabelled => v1::SandboxOrigin::Unlabelled,
        Origin::Other => v1::SandboxOrigin::Other,
    };
    v1::UnknownSandbox {
        agent_id: unknown.agent.to_string(),
        sandbox_id: unknown.id.to_string(),
        generation: unknown.generation,
        origin: origin.into(),
    }
}
