//! Empties the warm pools while `dev` is down. The templates stay in its data directory.

use sandkeeper_client::{Client, ClientError, v1};

/// Marks the cordons that the next start removes.
const REASON: &str = "sandkeeper dev was stopped";

/// Cordons the agents if there are templates. The leader then terminates their instances, and starts no new ones.
pub(super) async fn empty(client: &Client) -> Result<(), ClientError> {
    if client.list_templates(v1::ListTemplatesRequest::default()).await?.templates.is_empty() {
        return Ok(());
    }
    for agent in agents(client).await?.into_iter().filter(|agent| !agent.cordoned) {
        let reason = REASON.to_owned();
        client
            .cordon_agent(v1::CordonAgentRequest { agent_id: agent.agent_id, reason, ..Default::default() })
            .await?;
    }
    Ok(())
}

/// Undoes [`empty`].
pub(super) async fn refill(client: &Client) -> Result<(), ClientError> {
    for agent in agents(client).await?.into_iter().filter(|agent| agent.cordoned && agent.reason == REASON) {
        client
            .uncordon_agent(v1::UncordonAgentRequest { agent_id: agent.agent_id, ..Default::default() })
            .await?;
    }
    Ok(())
}

async fn agents(client: &Client) -> Result<Vec<v1::Agent>, ClientError> {
    Ok(client.list_agents(v1::ReadOptions::default()).await?.agents)
}
