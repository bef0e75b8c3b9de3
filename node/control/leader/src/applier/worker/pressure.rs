//! Records the pressure that an agent reports in its heartbeats.

use sandkeeper_statemachine::{Actor, Command, PRESSURE_SINCE, Request, State};
use tokio::time::Instant;

use super::sending::REPORT_DEADLINE;
use super::{Finished, Worker};

impl Worker {
    /// Submits the pressure of the registered agent, if the state has another.
    pub(super) fn report_pressure(&mut self, state: &State) {
        let spec = &self.session.spec;
        let pressure = self.pressure;
        let is_news =
            self.heartbeat > 0 && state.agent(&spec.agent_id).is_some_and(|agent| agent.pressure != pressure);
        if !is_news || self.reporting_pressure || state.cluster_version() < PRESSURE_SINCE {
            return;
        }
        self.reporting_pressure = true;
        let command =
            Command::ReportPressure { agent: spec.agent_id.clone(), incarnation: spec.incarnation, pressure };
        let request = Request { actor: Actor::Agent(spec.agent_id.clone()), id: None, command };
        let commands = self.commands.clone();
        let term = self.term;
        self.begin_task(async move {
            let decided = commands.submit_in_term(term, request, Instant::now() + REPORT_DEADLINE).await;
            Finished::PressureReported(decided.is_ok())
        });
    }
}
