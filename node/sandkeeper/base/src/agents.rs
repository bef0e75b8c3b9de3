//! What several commands ask about an agent.

use sandkeeper_client::v1;

/// Whether nothing is left on an agent.
pub fn agent_is_empty(agent: &v1::Agent) -> bool {
    agent.allocated.unwrap_or_default().slots == 0 && agent.pinned_volumes == 0 && agent.pinned_layers == 0
}
