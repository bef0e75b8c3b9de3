//! Finds where a sandbox has run, also after it has ended. The history names its agents.

use sandkeeper_proto::v1::{self, EventType};
use sandkeeper_statemachine::{AgentId, HostAccess, Label, SandboxId, SandboxRef, State};
use sandkeeper_vocabulary::capabilities;
use tokio::time::timeout_at;
use tonic::Status;

use crate::services::Api;
use crate::services::call::Call;
use crate::services::convert::event::Filter;
use crate::services::convert::sandbox::target::only_sandbox_ref;
use crate::services::status::{history, rejected};

/// How many of a sandbox's last allocations are searched.
const MAX_ALLOCATIONS: usize = 256;

/// Where a sandbox has run.
pub(super) struct Trail {
    pub state: State,
    pub id: SandboxId,
    pub namespace: Label,
    /// The last comes first.
    pub agents: Vec<AgentId>,
    /// One of its earlier allocations had the host's network.
    had_host_network: bool,
}

/// Whose a sandbox was at its end.
struct Past {
    id: SandboxId,
    namespace: Label,
    /// The id of its owner.
    owner: Option<String>,
}

impl Trail {
    /// Another node trusts this one, so it gets the id of the sandbox that was checked here.
    pub(super) fn target(&self) -> v1::SandboxRef {
        v1::SandboxRef { sandbox_id: self.id.to_string(), ..Default::default() }
    }
}

impl Api {
    /// Checks that the caller has the grants with which it could have entered the sandbox.
    pub(super) async fn check_grants(&self, trail: &Trail, call: &Call) -> Result<(), Status> {
        let Some(principal) = call.actor.principal() else { return Ok(()) };
        if principal.grants.isolation().is_none() && principal.may_use_devices() {
            return Ok(());
        }
        let mut access = match trail.state.sandbox(&trail.id) {
            Some(sandbox) => trail.state.host_access(sandbox),
            None => self.past_access(trail, call).await?,
        };
        access.network |= trail.had_host_network;
        access.check(principal, &format!("sandbox {}", trail.id)).map_err(rejected)
    }

    /// The host access that a removed sandbox had. If its create is no longer in the history, assumes all that its agents
    /// could have given it.
    async fn past_access(&self, trail: &Trail, call: &Call) -> Result<HostAccess, Status> {
        let types = vec![EventType::SandboxCreated, EventType::SandboxClaimed];
        let filter = Filter { sandbox: Some(trail.id.clone()), types, ..Filter::default() };
        let created = self.last_events(&trail.state, filter, 1, call).await?.pop();
        let Some(sandbox) = created.and_then(|event| event.sandbox) else {
            let mut agents = trail.agents.iter().filter_map(|id| trail.state.agent(id));
            let mut access = HostAccess::ALL;
            access.devices = agents
                .any(|agent| agent.spec.effective_capabilities().features.contains(capabilities::DEVICES));
            return Ok(access);
        };
        let mut access = HostAccess::default();
        access.process =
            sandbox.image.is_empty() && !trail.agents.iter().all(|agent| trail.state.isolates(agent));
        let options = sandbox.options.unwrap_or_default();
        access.nesting = options.nesting;
        access.devices = !options.devices.is_empty();
        Ok(access)
    }

    /// Finds a sandbox that the caller may see, in the state or else in the history.
    pub(super) async fn trail(&self, target: Option<&v1::SandboxRef>, call: &Call) -> Result<Trail, Status> {
        let wanted = only_sandbox_ref(target).map_err(rejected)?;
        let state = self.read(None, call.deadline).await?.state;
        let scope = call.scope();
        let mut agents = Vec::new();
        let mut generation = 0;
        let (id, namespace) = match scope.find(&state, &wanted) {
            Ok(sandbox) => {
                agents.extend(sandbox.status.agent.clone());
                generation = sandbox.status.generation;
                (sandbox.id.clone(), sandbox.spec.name.namespace.clone())
            }
            Err(unknown) => {
                let is_visible = |past: &Past| {
                    scope.namespace().is_none_or(|own| *own == past.namespace)
                        && call.reach.includes_id(past.owner.as_deref())
                };
                let past = self.last_seen(&state, wanted, call).await?.filter(is_visible);
                let past = past.ok_or_else(|| rejected(unknown))?;
                (past.id, past.namespace)
            }
        };

        let mut had_host_network = false;
        // A sandbox in its first generation has had no other agent.
        if agents.is_empty() || generation > 1 {
            let filter = Filter {
                sandbox: Some(id.clone()),
                types: vec![EventType::SandboxAllocated],
                ..Filter::default()
            };
            for event in self.last_events(&state, filter, MAX_ALLOCATIONS, call).await?.iter().rev() {
                had_host_network |= event.network() == v1::NetworkMode::Host;
                if let Ok(agent) = event.agent_id.parse()
                    && !agents.contains(&agent)
                {
                    agents.push(agent);
                }
            }
        }
        Ok(Trail { state, id, namespace, agents, had_host_network })
    }

    /// A claim moves a warm instance, and a transfer any sandbox, so an earlier namespace or owner proves nothing.
    async fn last_seen(
        &self,
        state: &State,
        wanted: SandboxRef,
        call: &Call,
    ) -> Result<Option<Past>, Status> {
        let id = match wanted {
            SandboxRef::Id { id, .. } => Some(id),
            SandboxRef::Name(name) => {
                let reach = call.reach.clone();
                let filter = Filter {
                    namespace: Some(name.namespace),
                    name: Some(name.name),
                    reach,
                    ..Filter::default()
                };
                self.last_events(state, filter, 1, call)
                    .await?
                    .pop()
                    .and_then(|event| event.sandbox_id.parse().ok())
            }
        };
        let Some(id) = id else { return Ok(None) };
        if let Some(sandbox) = state.sandbox(&id) {
            let owner = sandbox.owner().map(|owner| owner.id().to_owned());
            return Ok(Some(Past { id, namespace: sandbox.spec.name.namespace.clone(), owner }));
        }
        let filter =
            Filter { sandbox: Some(id.clone()), types: vec![EventType::SandboxRemoved], ..Filter::default() };
        Ok(self.last_events(state, filter, 1, call).await?.pop().and_then(|event| {
            Some(Past {
                id,
                namespace: event.namespace.parse().ok()?,
                owner: event.owner.map(|owner| owner.id),
            })
        }))
    }

    async fn last_events(
        &self,
        state: &State,
        filter: Filter,
        count: usize,
        call: &Call,
    ) -> Result<Vec<v1::Event>, Status> {
        let searcher = &self.parts().searcher;
        let scope = call.scope();
        // A search within a namespace takes its turn by itself.
        let turn = searcher.turn(scope.namespace().filter(|_| filter.namespace.is_none()));
        let found = Box::pin(async {
            let _turn = timeout_at(call.deadline, turn.acquire()).await;
            searcher.events(state.revision(), &filter, count, call.deadline).await
        });
        Ok(self.unless_stopped(found).await?.map_err(|error| history(&error))?.events)
    }
}
