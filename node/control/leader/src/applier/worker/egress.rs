//! When a worker sends egress plans, and its care for the interception authority.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    AccessCommand, Actor, Capabilities, Command, EgressAuthority, EgressCommand, Generation, NetworkMode,
    ReportedState, Request, Sandbox, State,
};
use tokio::time::Instant;

use super::Worker;
use super::pending::Finished;
use super::sending::REPORT_DEADLINE;

impl Worker {
    /// Whether the agent obeys plans, and the sandbox has a network to filter.
    fn takes_plan(&self, sandbox: &Sandbox) -> bool {
        let mut here = sandbox.status.held.iter().filter(|held| held.agent == self.session.spec.agent_id);
        self.obeys_plans && here.any(|held| held.connection.mode == NetworkMode::Bridge)
    }

    /// The digest of the plan that the agent must have. 0: none, or the empty one.
    pub(super) fn wanted_egress(&self, state: &State, sandbox: &Sandbox) -> u64 {
        let spec = &sandbox.spec;
        if self.takes_plan(sandbox) { state.egress_digest(&spec.name.namespace, &spec.template) } else { 0 }
    }

    /// Whether the agent has reported the plan that the state wants.
    pub(super) fn has_egress(&self, sandbox: &Sandbox, wanted: u64) -> bool {
        wanted == self.activity.egress_digest(&sandbox.id) || !self.takes_plan(sandbox)
    }

    /// The plan for a create, unless it would be empty.
    pub(super) fn first_plan(&mut self, state: &State, sandbox: &Sandbox) -> Option<Box<v1::EgressPlan>> {
        let is_needed =
            self.takes_plan(sandbox) && (self.wanted_egress(state, sandbox) != 0 || intercepts(sandbox));
        is_needed.then(|| Box::new(self.planner.plan(state, &sandbox.id, &sandbox.spec)))
    }

    /// The plan for an update, unless the agent is known to have it.
    pub(super) fn changed_plan(
        &mut self,
        state: &State,
        sandbox: &Sandbox,
        wanted: u64,
    ) -> Option<Box<v1::EgressPlan>> {
        let is_needed = self.takes_plan(sandbox)
            && (wanted != self.sent_egress(sandbox) || !self.has_egress(sandbox, wanted));
        is_needed.then(|| Box::new(self.planner.plan(state, &sandbox.id, &sandbox.spec)))
    }

    fn sent_egress(&self, sandbox: &Sandbox) -> u64 {
        self.settings.get(&sandbox.id).map_or(0, |sent| sent.egress_digest)
    }

    /// Sends a changed plan to a generation that is being stopped. Its grace period may last an hour.
    pub(super) fn update_stopping(&mut self, state: &State, sandbox: &Sandbox, generation: Generation) {
        let wanted = self.wanted_egress(state, sandbox);
        if wanted != self.sent_egress(sandbox) {
            self.send_update(state, sandbox, self.wanted_settings(sandbox, generation, wanted));
        }
    }

    /// The capability that the agent lacks to enforce the egress policy of the sandbox's namespace, if any. Placement
    /// has already ruled this out.
    pub(super) fn missing_for_policy(&self, state: &State, sandbox: &Sandbox) -> Option<&'static str> {
        state.egress_policy(&sandbox.spec.name.namespace)?;
        let is_safe = self.takes_plan(sandbox) || sandbox.network_mode() == Some(NetworkMode::None);
        (!is_safe).then_some(Capabilities::EGRESS_NAMES)
    }

    /// Creates the authority if the sandbox needs it and the cluster has none. Returns whether the sandbox must wait for that.
    /// It is reconciled again afterwards.
    pub(super) fn wait_for_authority(
        &mut self,
        state: &State,
        sandbox: &Sandbox,
        generation: Generation,
    ) -> bool {
        if !intercepts(sandbox) || state.egress_authority().is_some() {
            return false;
        }
        match self.secrets.new_authority() {
            Ok(authority) => self.submit_for(&sandbox.id, store_request(authority)),
            Err(reason) => self.report(&sandbox.id, generation, ReportedState::StartFailed { reason }),
        }
        true
    }

    /// Encrypts the authority's key again after a rotation, so that the old secrets key can be removed.
    pub(super) fn reseal_authority(&mut self, state: &State) {
        let stored = state.egress_authority().filter(|_| !self.resealing);
        let Some(resealed) = stored.and_then(|stored| self.secrets.reseal_authority(stored)) else { return };
        self.resealing = true;
        let commands = self.commands.clone();
        let term = self.term;
        let deadline = Instant::now() + REPORT_DEADLINE;
        self.begin_task(async move {
            // The next heartbeat repeats it if it has failed.
            let _ = commands.submit_in_term(term, store_request(resealed), deadline).await;
            Finished::Resealed
        });
    }
}

fn intercepts(sandbox: &Sandbox) -> bool {
    sandbox.spec.template.options().egress_options().intercept
}

fn store_request(authority: EgressAuthority) -> Request {
    let command = Command::Access(Box::new(AccessCommand::Egress(EgressCommand::SetAuthority(authority))));
    Request { actor: Actor::Leader, id: None, command }
}
