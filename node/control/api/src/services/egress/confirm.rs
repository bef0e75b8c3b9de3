//! Waits until agents enforce what the state says about the egress of sandboxes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, stream};
use sandkeeper_async::Backoff;
use sandkeeper_proto::Reason;
use sandkeeper_statemachine::{
    AgentId, AgentStatus, Held, Label, NetworkMode, Phase, RequestId, Revision, SandboxId, State,
};
use sandkeeper_vocabulary::capabilities;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::services::Api;
use crate::services::status::{Problem, wait};

/// The longest time that a call waits for agents.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A silent agent delays the pings of others at most this long.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two rounds of pings doubles from the first to the last of these.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LAST_PAUSE: Duration = Duration::from_millis(200);
/// The most pings of one call that await a response.
const CONCURRENT_PINGS: usize = 256;
/// The most agents that a warning names.
const MAX_NAMED_AGENTS: usize = 10;

/// What one agent must confirm about a sandbox.
struct Expectation {
    agent: AgentId,
    digest: u64,
    /// A create with older rules may be on its way to the agent.
    may_start: bool,
}

/// One expectation for each allocation of a sandbox that has a network to filter.
fn expectations(state: &State, id: &SandboxId) -> Vec<Expectation> {
    let Some(sandbox) = state.sandbox(id) else { return Vec::new() };
    let digest = state.egress_digest(&sandbox.spec.name.namespace, &sandbox.spec.template);
    // No create is sent while an older generation is held.
    let may_start = sandbox.status.phase == Phase::Allocated && !sandbox.holds_older_generation();
    // An older agent enforces allowed networks from the start, and they cannot change there.
    let needs_plan = sandbox.spec.template.options().egress_options.is_some();
    let takes_plan = |held: &&Held| {
        let features = state.agent(&held.agent).map(|agent| &agent.spec.effective_capabilities().features);
        held.connection.mode == NetworkMode::Bridge
            && (needs_plan || features.is_some_and(|features| features.contains(capabilities::EGRESS_NAMES)))
    };
    sandbox
        .status
        .held
        .iter()
        .filter(takes_plan)
        .map(|held| Expectation { agent: held.agent.clone(), digest, may_start })
        .collect()
}

impl Api {
    /// Waits until a sandbox's agent enforces its egress rules as of `revision`. `request` has changed them.
    pub(in crate::services) async fn confirm_egress(
        &self,
        id: &SandboxId,
        revision: Revision,
        request: Option<&RequestId>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let reached = self.parts().raft.replica().reach_revision(revision, deadline).await;
        reached.map_err(|error| wait(error, revision).with_request_id(request).status())?;
        let Some(agent) = self.unconfirmed_agents(vec![id.clone()], deadline).await.pop_first() else {
            return Ok(());
        };
        let text = format!(
            "the egress rules of sandbox {id} are recorded but not yet enforced, because agent {agent} has not \
             confirmed them; until it does, the previous rules may apply; repeat the request to wait again"
        );
        let problem = Problem::new(Reason::EgressNotEnforced, text);
        Err(problem.with("sandbox_id", id).with("agent_id", &agent).with_request_id(request).status())
    }

    /// Waits for the sandboxes that use a secret, or else the policy, of a namespace. Without a namespace, it is the
    /// default policy. Returns a warning, or nothing.
    pub(super) async fn confirm_dependents(
        &self,
        state: State,
        namespace: Option<&Label>,
        secret: Option<&str>,
        deadline: Instant,
    ) -> String {
        let ids = match namespace {
            Some(namespace) => {
                state.egress_dependents(namespace, secret).map(|sandbox| sandbox.id.clone()).collect()
            }
            None => state.default_policy_dependents().map(|sandbox| sandbox.id.clone()).collect(),
        };
        // Holding a state forces copy-on-write.
        drop(state);
        let agents = self.unconfirmed_agents(ids, deadline).await;
        if agents.is_empty() {
            return String::new();
        }
        let named: Vec<_> = agents.iter().take(MAX_NAMED_AGENTS).map(AgentId::as_str).collect();
        format!(
            "the change is recorded, but these agents have not confirmed it: {}{}; until they do, their sandboxes \
             may use the previous {}",
            named.join(", "),
            if agents.len() > MAX_NAMED_AGENTS { " and more" } else { "" },
            if secret.is_some() { "value" } else { "policy" }
        )
    }

    /// Pings until all of these sandboxes are confirmed. Returns the agents that have not done so in time, or are lost.
    async fn unconfirmed_agents(&self, mut ids: Vec<SandboxId>, deadline: Instant) -> BTreeSet<AgentId> {
        let now = Instant::now();
        // The response must still reach the caller.
        let deadline = now + TIMEOUT.min(deadline.saturating_duration_since(now) * 3 / 4);
        let mut backoff = Backoff::new(FIRST_PAUSE, LAST_PAUSE);
        loop {
            let pings = stream::iter(ids).map(|id| self.unconfirmed_agent(id, deadline));
            let results: Vec<_> = pings.buffer_unordered(CONCURRENT_PINGS).collect().await;
            let (unconfirmed, agents): (_, BTreeSet<AgentId>) = results.into_iter().flatten().unzip();
            ids = unconfirmed;
            let may_respond = self.parts().raft.replica().look(|view| {
                agents
                    .iter()
                    .filter_map(|id| view.state.agent(id))
                    .any(|agent| agent.status == AgentStatus::Ready)
            });
            if !may_respond || Instant::now() + backoff.peek() >= deadline || self.parts().stop.is_cancelled()
            {
                return agents;
            }
            sleep(backoff.advance()).await;
        }
    }

    /// The sandbox with an agent that does not confirm its rules now. None: they are enforced wherever it runs.
    async fn unconfirmed_agent(&self, id: SandboxId, deadline: Instant) -> Option<(SandboxId, AgentId)> {
        let expected = self.parts().raft.replica().look(|view| expectations(&view.state, &id));
        for Expectation { agent, digest, may_start } in expected {
            let session = self.parts().sessions.get(&agent).filter(|_| Instant::now() < deadline);
            let pong = match &session {
                Some(session) => {
                    session.ping(id.to_string(), deadline.min(Instant::now() + PING_TIMEOUT)).await
                }
                None => None,
            };
            // An agent without the sandbox has nothing to enforce, unless a create may still reach it.
            let is_confirmed =
                pong.is_some_and(|pong| pong.terms.map_or(!may_start, |terms| terms.egress_digest == digest));
            if !is_confirmed {
                if let Some(session) = session {
                    session.hurry(&id);
                }
                return Some((id, agent));
            }
        }
        None
    }
}
