//! Lists unmanaged sandboxes (those that agents run but the state lacks), and adopts unlabelled ones.
//!
//! An adopted sandbox keeps its name as its id. It is created and allocated in one entry, on the agent that runs it.
//! The applier then has the agent label it, without a restart.

use serde::{Deserialize, Serialize};

use crate::command::CreateSandbox;
use crate::context::DecisionContext;
use crate::context::unknown::{Adoptable, Origin, UnknownSandbox};
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, SandboxCreated, Subject};
use crate::limits::{DEFAULT_RECOVERY_TIMEOUT_SECONDS, MAX_ADOPTION_BYTES, MAX_UNKNOWN_TOLD, check_create};
use crate::placement::lack_of_capacity;
use crate::rejection::Rejection;
use crate::spec::shared_spec::SharedSpec;
use crate::spec::{FailurePolicy, SandboxSpec};
use crate::state::{Agent, AgentStatus};
use crate::values::ids::{AgentId, Label, RequestId, SandboxId, SandboxName};
use crate::values::text_map::Labels;

/// The result of adopting one sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adoption {
    /// The sandbox.
    pub id: SandboxId,
    /// Why it was not adopted. None: it was adopted.
    pub refused: Option<String>,
}

impl Draft {
    /// Lists the unmanaged sandboxes of one agent or of all, at most [`MAX_UNKNOWN_TOLD`].
    pub(in crate::decide) fn list_unknown(
        &self,
        agent: Option<&AgentId>,
        context: &dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        if let Some(id) = agent {
            self.agent_named(id)?;
        }
        let is_selected = |unknown: &&UnknownSandbox| agent.is_none_or(|agent| unknown.agent == *agent);
        // The inventory may be older than an adoption.
        let is_unmanaged = |unknown: &&UnknownSandbox| {
            self.state().is_unknown(&unknown.agent, &unknown.id, unknown.generation, unknown.origin)
        };
        let reported = context.unknown();
        let asked = |record: &&Agent| agent.is_none_or(|agent| record.spec.agent_id == *agent);
        let silent = |record: &&Agent| !reported.contains_key(&record.spec.agent_id);
        let unheard = self.state().agents().filter(asked).filter(silent).count();
        let found = reported.values().flat_map(|of_agent| of_agent.iter());
        let mut listed: Vec<UnknownSandbox> = Vec::new();
        let mut more = false;
        for unknown in found.filter(is_selected).filter(is_unmanaged) {
            more = listed.len() == MAX_UNKNOWN_TOLD;
            if more {
                break;
            }
            let UnknownSandbox { agent, id, generation, origin, adoptable: _ } = unknown;
            let agent = agent.clone();
            let id = id.clone();
            listed.push(UnknownSandbox {
                agent,
                id,
                generation: *generation,
                origin: *origin,
                adoptable: None,
            });
        }
        Ok(Outcome::Unknown { sandboxes: listed, more, unheard })
    }

    /// Adopts these sandboxes of an agent, or all adoptable ones, into `namespace`.
    pub(in crate::decide) fn adopt_sandboxes(
        &mut self,
        cause: &mut Cause,
        agent: &AgentId,
        namespace: &Label,
        ids: &[SandboxId],
        context: &dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        if self.agent_named(agent)?.status != AgentStatus::Ready {
            return Err(Rejection::FailedPrecondition(format!(
                "agent {agent} is lost; wait until it reconnects, then try again"
            )));
        }
        if self.state().egress_policy(namespace).is_some() {
            return Err(Rejection::FailedPrecondition(format!(
                "namespace {namespace} has an egress policy, and these sandboxes were started without it; adopt them \
                 into another namespace that has none"
            )));
        }
        let Some(reported) = context.unknown().get(agent).cloned() else {
            return Err(Rejection::FailedPrecondition(format!(
                "agent {agent} has not reported its sandboxes yet; try again shortly"
            )));
        };
        let adoptable: Vec<_>;
        let ids = if ids.is_empty() {
            let unlabelled = reported.iter().filter(|unknown| unknown.adoptable.is_some());
            // Skip sandboxes that are already adopted but not labelled yet.
            let unknown = unlabelled.filter(|unknown| {
                self.state().is_unknown(agent, &unknown.id, unknown.generation, unknown.origin)
            });
            adoptable = unknown.map(|unknown| unknown.id.clone()).collect();
            &adoptable[..]
        } else {
            ids
        };
        let end = self.encoded_bytes() + MAX_ADOPTION_BYTES;
        let mut adoptions = Vec::new();
        for id in ids {
            let refused = if self.encoded_bytes() >= end {
                Some("too many sandboxes for one request; run the command again".to_owned())
            } else {
                let found = reported.iter().find(|unknown| unknown.id == *id);
                self.adopt(cause, agent, namespace, id, found).err()
            };
            adoptions.push(Adoption { id: id.clone(), refused });
        }
        Ok(Outcome::Adopted(adoptions))
    }

    /// Creates and allocates one sandbox on the agent that runs it. The error is the text of [`Adoption::refused`].
    fn adopt(
        &mut self,
        cause: &mut Cause,
        agent: &AgentId,
        namespace: &Label,
        id: &SandboxId,
        found: Option<&UnknownSandbox>,
    ) -> Result<(), String> {
        if let Some(known) = self.state().sandbox(id) {
            let where_it_is = match known.holder() {
                Some(holder) if holder == agent => "on this agent".to_owned(),
                Some(holder) => format!("on agent {holder}"),
                None => "without an agent".to_owned(),
            };
            return Err(format!("{id} is already managed as {} {where_it_is}", known.spec.name));
        }
        let found = found.ok_or_else(|| {
            format!("agent {agent} has no unmanaged sandbox {id}; see `agents unknown {agent}`")
        })?;
        let Some(adoptable) = &found.adoptable else {
            return Err(match found.origin {
                Origin::Other => format!("{id} is labelled as belonging to another cluster"),
                Origin::Ours | Origin::Unlabelled => {
                    format!(
                        "{id} is an orphan and will be removed: this cluster created it but has no record of it"
                    )
                }
            });
        };
        let SandboxId::Adopted(name) = id else {
            return Err(format!("{id} is not a valid name; an adopted sandbox uses its name as its id"));
        };
        let name = SandboxName { namespace: namespace.clone(), name: name.clone() };
        if let Some(holder) = self.state().sandbox_named(&name) {
            return Err(Rejection::NameTaken { name, holder: holder.id.clone() }.to_string());
        }
        let pool = self.state().agent(agent).map(|agent| agent.spec.pool.clone());
        let pool = pool.ok_or_else(|| Rejection::AgentNotFound(agent.clone()).to_string())?;
        // It must pass the limits of a create, although it runs already.
        let create = equivalent_create(adoptable, name, pool);
        check_create(&create).map_err(|violations| Rejection::Invalid(violations).to_string())?;
        let CreateSandbox { spec, labels, .. } = create;
        let mut spec = self.state().resolve_runtime_class(&spec, &labels).map_err(|why| why.to_string())?;
        spec.bind_host_mounts();
        let record = self.state().agent(agent);
        let shape = self.state().shape_of(&spec);
        if let Some(lack) = record.and_then(|record| lack_of_capacity(record, &shape)) {
            return Err(format!(
                "agent {agent} has {lack}; terminate some of its sandboxes or increase its capacity"
            ));
        }
        let subject = Subject::of_sandbox(id, &spec.name, None);
        let kind = EventKind::SandboxCreated(Box::new(SandboxCreated {
            spec,
            labels,
            expire_time: None,
            failure_policy: FailurePolicy::Manual,
            recovery_timeout_seconds: DEFAULT_RECOVERY_TIMEOUT_SECONDS,
            reservation: None,
            wait_until: None,
        }));
        self.push(cause, subject, 0, kind, format!("adopted: already running on agent {agent}"));
        self.allocate(cause, id, agent.clone(), "");
        Ok(())
    }
}

/// The create that would have started an adoptable sandbox, so that the same limits can be checked.
fn equivalent_create(adoptable: &Adoptable, name: SandboxName, pool: Label) -> CreateSandbox {
    let template =
        SharedSpec { pool, agent_selector: Labels::new(), ..SharedSpec::clone(&adoptable.spec.template) };
    let spec = SandboxSpec {
        name,
        template: template.into(),
        request_id: RequestId::Text("adopted".into()),
        ..adoptable.spec.clone()
    };
    CreateSandbox {
        spec,
        volumes: None,
        from_template: None,
        labels: adoptable.labels.clone(),
        expiry: None,
        failure_policy: FailurePolicy::Manual,
        recovery_timeout_seconds: DEFAULT_RECOVERY_TIMEOUT_SECONDS,
        wait: None,
        queue: None,
    }
}
