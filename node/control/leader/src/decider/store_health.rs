//! Whether the volume store is available, according to the leader's own checks and the agents' reports.

use std::time::Duration;

use imbl::OrdMap;
use sandkeeper_statemachine::{AgentId, StoreStatus};
use tokio::time::Instant;
use uuid::Uuid;

/// How long a successful check counts. It outlasts the interval between checks, but not a check that hangs.
const FRESH: Duration = Duration::from_secs(2);

/// The latest reports about the store. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreHealth {
    /// When the leader's last check succeeded, or why it failed.
    check: Option<Result<Instant, String>>,
    /// The reports of the connected agents.
    agents: OrdMap<AgentId, StoreReport>,
}

/// What an agent reports about the store.
#[derive(Clone, Debug)]
pub struct StoreReport {
    /// Why its last check has failed. Empty if it has succeeded, and `None` if there was none.
    pub check_error: Option<String>,
    /// The error of an upload that has found the store unavailable.
    pub upload_error: Option<String>,
    /// The snapshots that it can clone without the store.
    pub prepared: Vec<Uuid>,
}

impl StoreHealth {
    pub(super) fn set_check(&mut self, status: StoreStatus) {
        self.check = match status {
            StoreStatus::Available => Some(Ok(Instant::now())),
            StoreStatus::Unavailable(error) => Some(Err(error)),
            _ => None,
        };
    }

    pub(super) fn set_report(&mut self, agent: &AgentId, report: Option<StoreReport>) {
        match report {
            Some(report) => self.agents.insert(agent.clone(), report),
            None => self.agents.remove(agent),
        };
    }

    pub(super) fn access(&self, agent: &AgentId) -> StoreStatus {
        match self.agents.get(agent).and_then(|report| report.check_error.as_deref()) {
            None => StoreStatus::Unchecked,
            Some("") => StoreStatus::Available,
            Some(error) => StoreStatus::Unavailable(error.to_owned()),
        }
    }

    pub(super) fn has_clones(&self, agent: &AgentId, snapshot: Uuid) -> bool {
        self.agents.get(agent).is_some_and(|report| report.prepared.contains(&snapshot))
    }

    pub(super) fn status(&self, agent: &AgentId) -> StoreStatus {
        let outage = self.agents.get(agent).and_then(|report| {
            report.upload_error.iter().chain(&report.check_error).find(|error| !error.is_empty())
        });
        match (&self.check, outage) {
            (Some(Err(error)), _) => StoreStatus::Unavailable(format!("the leader reports that {error}")),
            (_, Some(error)) => StoreStatus::Unavailable(format!("agent {agent} reports that {error}")),
            (Some(Ok(checked)), None) if checked.elapsed() < FRESH => StoreStatus::Available,
            _ => StoreStatus::Unchecked,
        }
    }
}
