//! Lists the tokens and sandboxes that a gateway checks a signed URL against.

use std::cmp::Reverse;

use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Label, Role, Sandbox, State, Token, TokenState};

use crate::api::convert::access;

/// With all tokens, this many fit into one response.
const MAX_SANDBOXES: usize = 20_000;

/// The working tokens that may use the sandboxes of one namespace, or of any.
pub(super) fn tokens(state: &State, namespace: Option<&Label>) -> Vec<v1::SandboxToken> {
    let now = wall();
    let may_use = |token: &&Token| match token.spec.role {
        Role::Admin | Role::Operator => true,
        role => role == Role::User && (namespace.is_none() || token.spec.namespace.as_ref() == namespace),
    };
    (state.tokens().filter(may_use))
        .filter(|token| state.token_state(token, now) == TokenState::Active)
        .map(|token| v1::SandboxToken {
            token_id: token.id().to_string(),
            grants: access::grants(token.grants()),
            namespace: token.spec.namespace.as_ref().map(ToString::to_string).unwrap_or_default(),
        })
        .collect()
}

/// The newest sandboxes, without warm instances and those of jobs. Reads every sandbox.
pub(super) fn sandboxes(state: &State) -> Vec<v1::UrlSandbox> {
    let is_listed =
        |sandbox: &&Sandbox| !sandbox.spec.template.is_warm() && sandbox.spec.template.job.is_none();
    let mut found: Vec<_> = state.sandboxes().filter(is_listed).collect();
    found.sort_by_cached_key(|sandbox| Reverse(sandbox.created));
    let encode = |sandbox: &Sandbox| v1::UrlSandbox {
        sandbox_id: sandbox.id.to_string(),
        namespace: sandbox.spec.name.namespace.to_string(),
    };
    found.into_iter().take(MAX_SANDBOXES).map(encode).collect()
}
