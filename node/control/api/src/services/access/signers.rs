//! Helps a gateway to find who has signed a URL.

use std::collections::HashMap;

use aws_lc_rs::hmac;
use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_control_leader::secrets::Secrets;
use sandkeeper_pki::gateway_token::{Claims, SANDBOX_PREFIX, grant_bits, url_matcher};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Actor, Credential, Label, Role, Sandbox, State, Token, TokenState};

use crate::services::convert::access;

/// With all tokens, this many fit into one response.
const MAX_SANDBOXES: usize = 20_000;
/// The most access tokens that one search derives, and the most text that it hashes after each.
const MAX_CANDIDATES: usize = 250_000;
const MAX_AFTER_BYTES: usize = 32;

/// The working tokens that may use the sandboxes of one namespace, or of any.
pub(super) fn tokens(state: &State, namespace: Option<&Label>) -> Vec<v1::SandboxToken> {
    let now = state.now(wall());
    let may_use = |token: &&Token| match token.spec.role {
        Role::Admin | Role::Operator => true,
        role => role == Role::User && (namespace.is_none() || token.spec.namespace.as_ref() == namespace),
    };
    (state.tokens().filter(may_use))
        .filter(|token| state.token_state(token, now) == TokenState::Active)
        .map(|token| v1::SandboxToken {
            token_id: token.id().to_string(),
            grants: access::grants(token.grants()),
            namespace: token.spec.namespace.as_ref().map_or_default(ToString::to_string),
        })
        .collect()
}

/// The newest sandboxes, without warm instances and those of jobs.
pub(super) fn sandboxes(state: &State) -> Vec<v1::UrlSandbox> {
    let is_listed = |sandbox: &&Sandbox| !sandbox.spec.template.is_warm() && !sandbox.spec.template.is_job();
    let listing = state.listing();
    let encode = |sandbox: &Sandbox| v1::UrlSandbox {
        sandbox_id: sandbox.id.to_string(),
        namespace: sandbox.spec.name.namespace.to_string(),
    };
    listing.newest().filter(is_listed).take(MAX_SANDBOXES).map(encode).collect()
}

/// Tries the stored signing keys of the working tokens other than the caller's. Gateways do not get each other's keys,
/// because one that is revoked would keep them.
pub(super) fn find(
    state: &State,
    secrets: &Secrets,
    caller: &Actor,
    url: &v1::FindUrlSignerRequest,
) -> Option<v1::FindUrlSignerResponse> {
    let own = caller.principal().filter(|caller| matches!(caller.credential, Credential::Token(_)));
    let key_of = |token: &Token| {
        let is_other = own.is_none_or(|own| own.name != token.spec.name.as_str());
        let sealed = token
            .signing_key
            .as_ref()
            .filter(|_| is_other && state.token_state(token, state.now(wall())) == TokenState::Active)?;
        Some((hmac::Key::new(hmac::HMAC_SHA256, &secrets.open_signing_key(sealed).ok()?), token.grants()))
    };
    let keys: Vec<_> = state.tokens().filter_map(key_of).collect();
    if keys.is_empty() || url.after.len() > MAX_AFTER_BYTES {
        return None;
    }
    let (sandboxes, namespace) = if url.sandbox_id.is_empty() {
        (sandboxes(state), None)
    } else {
        let namespace = &state.sandbox(&url.sandbox_id.parse().ok()?)?.spec.name.namespace;
        (
            vec![v1::UrlSandbox { sandbox_id: url.sandbox_id.clone(), namespace: namespace.to_string() }],
            Some(namespace),
        )
    };
    let mut callers = HashMap::<_, Vec<_>>::new();
    for token in tokens(state, namespace) {
        callers.entry(token.namespace.clone()).or_default().push(token);
    }
    let candidates = sandboxes.iter().flat_map(|sandbox| {
        // The tokens of admins and operators have no namespace, and may sign for any sandbox.
        let callers = callers.get(&sandbox.namespace).into_iter().chain(callers.get("")).flatten();
        callers.map(move |caller| (&sandbox.sandbox_id, caller))
    });
    let matches = url_matcher(&url.before, &url.after, &url.signature);
    candidates.take(MAX_CANDIDATES / keys.len()).find_map(|(sandbox_id, caller)| {
        let claims = Claims::new(SANDBOX_PREFIX, grant_bits(&caller.grants), &caller.token_id, sandbox_id);
        let (_, of_gateway) = keys.iter().find(|(key, _)| matches(&claims.sign(key)))?;
        let of_caller = state.token_with_id(caller.token_id.parse().ok()?)?.grants();
        let token =
            v1::SandboxToken { grants: access::grants(of_caller.limited_to(*of_gateway)), ..caller.clone() };
        Some(v1::FindUrlSignerResponse { header: None, sandbox_id: sandbox_id.clone(), token: Some(token) })
    })
}
