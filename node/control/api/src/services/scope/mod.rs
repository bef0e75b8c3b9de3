//! What a principal may see: its own namespace if it has one, only its own resources if that is private, and no
//! environment values if it is a viewer.
//!
//! Every handler of a namespaced request starts with [`Call::confined`] or [`Namespaced::confine`].
//! The decider confines commands once more.

mod requests;
#[cfg(test)]
mod tests;

use std::time::Duration;

use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{Actor, Label, Principal, Reach, Rejection, Role, Sandbox, SandboxRef, State};
use sandkeeper_telemetry::trace::Span;
use sandkeeper_transport::shares::Claim;
use tonic::{Request, Status};

pub(super) use self::requests::Namespaced;
use super::call::Call;
use super::convert::sandbox::target::{find, not_found};
use super::status::Problem;
use crate::access::{Caller, audit};

/// The part of the cluster that a caller may see. The default is all of it.
#[derive(Clone, Debug, Default)]
pub(super) struct Scope {
    namespace: Option<Label>,
    reach: Reach,
    is_viewer: bool,
}

/// A call whose message names no namespace but its caller's.
pub(super) struct Confined<T> {
    pub call: Call,
    pub wire: T,
}

impl Call {
    /// Reads a call, and confines its message to the caller's namespace.
    pub(super) fn confined<T: Namespaced>(
        request: Request<T>,
        default: Duration,
    ) -> Result<Confined<T>, Status> {
        let call = Self::from_request(&request, default)?;
        let mut wire = request.into_inner();
        wire.confine(&call.scope())?;
        Ok(Confined { call, wire })
    }

    /// The share that pays for this call's work in `namespace`.
    pub(super) fn share_in(&self, namespace: &Label) -> Claim {
        if self.scope().share().is_operator() && !self.forwarded_for_user {
            Claim::operator(Some(namespace.as_str()))
        } else {
            Claim::namespace(namespace.as_str())
        }
    }

    pub(super) fn scope(&self) -> Scope {
        Scope { reach: self.reach.clone(), ..Scope::for_actor(&self.actor) }
    }
}

impl Scope {
    /// For commands. It reaches every owner, because the decider checks that.
    pub(super) fn for_actor(actor: &Actor) -> Self {
        actor.principal().map_or_else(Self::default, |principal| Self::for_principal(principal))
    }

    /// For the handlers that need no [`Call`].
    pub(super) fn from_request<T>(request: &Request<T>) -> Self {
        match Caller::from_request(request) {
            Caller::Client(principal) => Self {
                reach: request.extensions().get().cloned().unwrap_or_default(),
                ..Self::for_principal(&principal)
            },
            Caller::Anonymous | Caller::Agent(_) | Caller::Node(_) => Self::default(),
        }
    }

    fn for_principal(principal: &Principal) -> Self {
        // A gateway that names a namespace has the role `user`.
        let is_viewer = matches!(principal.role, Role::Viewer | Role::Gateway);
        Self { namespace: principal.namespace.clone(), reach: Reach::default(), is_viewer }
    }

    /// The only namespace that the caller may see, if there is such a limit.
    pub(super) fn namespace(&self) -> Option<&Label> {
        self.namespace.as_ref()
    }

    /// Whose resources the caller reaches there.
    pub(super) fn reach(&self) -> &Reach {
        &self.reach
    }

    /// The share that pays for the caller's streams. In an open cluster, callers without credentials are operators.
    pub(super) fn share(&self) -> Claim {
        match &self.namespace {
            Some(namespace) => Claim::namespace(namespace.as_str()),
            None if self.is_viewer => Claim::namespace(""),
            None => Claim::operator(None),
        }
    }

    /// Sets an empty namespace field to the caller's namespace, and rejects any other namespace.
    pub(super) fn claim(&self, field: &mut String) -> Result<(), Status> {
        let Some(own) = &self.namespace else { return Ok(()) };
        if field.is_empty() {
            field.push_str(own.as_str());
        }
        if field == own.as_str() {
            return Ok(());
        }
        audit::note(|subject| subject.namespace(field));
        let text = format!(
            "the request names another namespace, but its credentials are limited to namespace {own}; name {own}, or \
             no namespace"
        );
        Err(Problem::new(Reason::PermissionDenied, text).with("namespace", own).status())
    }

    /// Finds a sandbox. Another namespace's or owner's gives the error of one that never existed.
    pub(super) fn find<'a>(&self, state: &'a State, wanted: &SandboxRef) -> Result<&'a Sandbox, Rejection> {
        let found = find(state, wanted)?;
        audit::note(|subject| subject.sandbox(&found.id, &found.spec.name));
        if self.namespace().is_some_and(|own| *own != found.spec.name.namespace)
            || !self.reach.includes(found.owner())
        {
            audit::note(|subject| subject.is_hidden = true);
            return Err(not_found(wanted));
        }
        sandkeeper_control_leader::traces::set_sandbox(&Span::current(), found);
        Ok(found)
    }

    /// Whether the caller must not see environment values.
    pub(super) fn hides_values(&self) -> bool {
        self.is_viewer
    }

    /// Removes the values of variables and headers from these sandboxes if the caller must not see them.
    pub(super) fn redact<'a>(&self, sandboxes: impl IntoIterator<Item = &'a mut v1::Sandbox>) {
        if !self.hides_values() {
            return;
        }
        for sandbox in sandboxes {
            sandbox.envs.values_mut().for_each(String::clear);
            sandbox.envs_redacted = !sandbox.envs.is_empty();
            redact_headers(sandbox.options.as_deref_mut());
        }
    }

    /// Like [`Self::redact`], for templates.
    pub(super) fn redact_templates<'a>(&self, templates: impl IntoIterator<Item = &'a mut v1::Template>) {
        for template in templates.into_iter().filter(|_| self.hides_values()) {
            let spec = template.spec.get_or_insert_default();
            spec.envs.values_mut().for_each(String::clear);
            redact_headers(spec.options.as_deref_mut());
            template.envs_redacted = !spec.envs.is_empty();
        }
    }

    /// Removes the messages of failed builds if the caller must not read logs.
    pub(super) fn redact_builds<'a>(&self, builds: impl IntoIterator<Item = &'a mut v1::Build>) {
        for failure in
            builds.into_iter().filter_map(|build| build.failure.as_mut()).filter(|_| self.hides_values())
        {
            failure.message.clear();
        }
    }

    /// Removes the length of the queue from a rejection, because it counts the sandboxes of all namespaces.
    pub(super) fn redact_rejection(&self, rejection: &mut Rejection) {
        match rejection {
            Rejection::NoCapacity(shortage) if self.namespace.is_some() => shortage.waiting = 0,
            Rejection::InBatch { why, .. } => self.redact_rejection(why),
            _ => {}
        }
    }

    /// The part of a node's status that the caller may see.
    pub(super) fn status(&self, status: v1::GetStatusResponse) -> v1::GetStatusResponse {
        if self.namespace.is_none() {
            return status;
        }
        v1::GetStatusResponse {
            header: status.header,
            cluster_id: status.cluster_id,
            version: status.version,
            state: status.state,
            leader: status.leader,
            leader_address: status.leader_address,
            oldest_revision: status.oldest_revision,
            cluster_version: status.cluster_version,
            reads_cluster_version: status.reads_cluster_version,
            secured: status.secured,
            ready: status.ready,
            ..v1::GetStatusResponse::default()
        }
    }
}

/// Masks the value of each header rule, because a literal one may be a credential.
fn redact_headers(options: Option<&mut v1::SandboxOptions>) {
    for rule in options.into_iter().flat_map(|options| &mut options.egress_headers) {
        // In the normal form, the value follows the first space.
        rule.replace_range(rule.find(' ').unwrap_or(0).., " ***");
    }
}
