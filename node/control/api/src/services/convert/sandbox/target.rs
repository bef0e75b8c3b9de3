//! Decodes references to sandboxes and agents.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::{AgentId, Label, Rejection, Sandbox, SandboxName, SandboxRef, State, Target};

use crate::services::convert::{Fields, invalid, non_zero};

/// Decodes a reference. If it is invalid, records a violation and returns `None`.
pub(crate) fn sandbox_ref(fields: &mut Fields, wire: Option<&v1::SandboxRef>) -> Option<SandboxRef> {
    let Some(wire) = wire else {
        fields.refuse("ref", "must name a sandbox: by sandbox_id, or by namespace and name");
        return None;
    };
    let namespace = if wire.namespace.is_empty() {
        Some(Label::default_name())
    } else {
        fields.parsed("ref.namespace", &wire.namespace)
    };
    match (wire.sandbox_id.is_empty(), wire.name.is_empty()) {
        (true, true) => {
            fields.refuse("ref", "must name a sandbox: by sandbox_id, or by namespace and name");
            None
        }
        (false, false) => {
            fields.refuse("ref", "must name a sandbox either by sandbox_id or by name, not by both");
            None
        }
        (false, true) => {
            let id = fields.parsed("ref.sandbox_id", &wire.sandbox_id);
            Some(SandboxRef::Id { namespace: namespace?, id: id? })
        }
        (true, false) => {
            let name = fields.parsed("ref.name", &wire.name);
            Some(SandboxRef::Name(SandboxName { namespace: namespace?, name: name? }))
        }
    }
}

/// Decodes a request that has only a reference.
///
/// # Errors
/// If the reference is invalid.
pub(crate) fn only_sandbox_ref(wire: Option<&v1::SandboxRef>) -> Result<SandboxRef, Rejection> {
    let mut fields = Fields::default();
    let found = sandbox_ref(&mut fields, wire);
    fields.done()?;
    found.ok_or_else(|| invalid("ref", "must name a sandbox"))
}

/// Decodes a reference and its expected revision.
pub(crate) fn target(
    fields: &mut Fields,
    wire: Option<&v1::SandboxRef>,
    expected_revision: u64,
) -> Option<Target> {
    let sandbox = sandbox_ref(fields, wire)?;
    Some(Target { sandbox, expected_revision: non_zero(expected_revision) })
}

/// Decodes an agent ID.
pub(crate) fn agent_id(fields: &mut Fields, text: &str) -> Option<AgentId> {
    fields.parsed("agent_id", text)
}

/// Finds the referenced sandbox.
///
/// # Errors
/// If it is not in the state.
pub(crate) fn find<'a>(state: &'a State, wanted: &SandboxRef) -> Result<&'a Sandbox, Rejection> {
    let found = match wanted {
        SandboxRef::Id { id, .. } => state.sandbox(id),
        SandboxRef::Name(name) => state.sandbox_named(name),
    };
    found.ok_or_else(|| not_found(wanted))
}

/// The error for a sandbox that does not exist. It repeats only what the caller has sent.
pub(crate) fn not_found(wanted: &SandboxRef) -> Rejection {
    Rejection::SandboxNotFound(match wanted {
        SandboxRef::Id { id, .. } => id.to_string(),
        SandboxRef::Name(name) => name.to_string(),
    })
}
