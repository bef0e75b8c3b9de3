//! Whether the volume store is available, according to the leader's own checks and the agents' uploads.

use std::time::Duration;

use imbl::OrdMap;
use sandkeeper_statemachine::{AgentId, StoreStatus};
use tokio::time::Instant;

/// How long a successful check counts. It outlasts the interval between checks, but not a check that hangs.
const FRESH: Duration = Duration::from_secs(2);

/// The latest reports about the store. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreHealth {
    /// When the leader's last check succeeded, or why it failed.
    check: Option<Result<Instant, String>>,
    /// The errors of the connected agents that cannot upload.
    outages: OrdMap<AgentId, String>,
}

impl StoreHealth {
    pub(super) fn set_check(&mut self, result: Option<Result<(), String>>) {
        self.check = result.map(|result| result.map(|()| Instant::now()));
    }

    pub(super) fn set_outage(&mut self, agent: &AgentId, error: Option<String>) {
        match error {
            Some(error) => self.outages.insert(agent.clone(), error),
            None => self.outages.remove(agent),
        };
    }

    pub(super) fn status(&self, agent: &AgentId) -> StoreStatus {
        match (&self.check, self.outages.get(agent)) {
            (Some(Err(error)), _) => StoreStatus::Unavailable(format!("the leader reports that {error}")),
            (_, Some(error)) => StoreStatus::Unavailable(format!("agent {agent} reports that {error}")),
            (Some(Ok(checked)), None) if checked.elapsed() < FRESH => StoreStatus::Available,
            _ => StoreStatus::Unchecked,
        }
    }
}
