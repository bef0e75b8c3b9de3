//! Issuers and sign-ins.

use std::time::Duration;

use sandkeeper_oidc::{KeySet, check_ca, is_secure_url};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{ClaimCondition, ClaimRule, Issuer, Label, Rejection, Role};
use sandkeeper_vocabulary::tokens;

use super::{Fields, access, invalid};

pub(crate) fn decode(wire: Option<v1::Issuer>) -> Result<Issuer, Rejection> {
    let wire = wire.ok_or_else(|| invalid("issuer", "must be set"))?;
    let mut fields = Fields::default();
    let name = fields.label("name", &wire.name);
    // With pasted keys and no client, nothing is ever fetched, and the URL is only a name.
    let is_contacted = wire.keys.is_empty() || !wire.client_id.is_empty();
    let is_word = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
    let is_url = is_secure_url(&wire.url) && !wire.url.contains(['?', '#']);
    fields.require(
        !wire.url.is_empty() && is_word(&wire.url) && (is_url || !is_contacted),
        "url",
        "must be an https:// URL without a query, or an http:// URL of a loopback address",
    );
    if !wire.keys.is_empty()
        && let Err(error) = KeySet::parse(&wire.keys)
    {
        fields.refuse("keys", error.to_string());
    }
    if let Err(rule) = check_ca(&wire.ca) {
        fields.refuse("ca", rule);
    }
    let has_valid_scopes = wire.scopes.iter().all(|scope| !scope.is_empty() && is_word(scope))
        && (wire.scopes.is_empty() || wire.scopes.iter().any(|scope| scope == "openid"));
    fields.require(has_valid_scopes, "scopes", "must be single words, and include openid");
    let audience = if wire.audience.is_empty() { wire.client_id.clone() } else { wire.audience };
    let mut issuer = Issuer::new(name, wire.url, audience);
    issuer.client_id = wire.client_id;
    issuer.scopes = wire.scopes.iter().map(Into::into).collect();
    issuer.keys = wire.keys;
    issuer.ca = wire.ca;
    issuer.name_claim = wire.name_claim.into();
    issuer.login_ttl = wire.login_ttl.map(access::signed_nanos);
    issuer.ssh_key_ttl = wire.ssh_key_ttl.map(access::signed_nanos);
    issuer.rules =
        wire.rules.iter().enumerate().map(|(index, rule)| decode_rule(&mut fields, index, rule)).collect();
    fields.done().map(|()| issuer)
}

fn decode_rule(fields: &mut Fields, index: usize, wire: &v1::ClaimRule) -> ClaimRule {
    let conditions =
        wire.conditions.iter().map(|one| ClaimCondition::new(&one.claim, &one.pattern)).collect();
    let role = access::decode_role(wire.role);
    fields.require(
        role.is_some(),
        &format!("rules[{index}].role"),
        "must be admin, operator, user or viewer",
    );
    let namespace = fields.optional(&format!("rules[{index}].namespace"), &wire.namespace);
    let grants = access::decode_grants(fields, &format!("rules[{index}].grants"), &wire.grants);
    ClaimRule::new(conditions, role.unwrap_or(Role::Viewer), namespace, grants)
}

pub(crate) fn issuer(issuer: &Issuer) -> v1::Issuer {
    let v1::Provider { name, url, client_id, scopes, ca } = provider(issuer);
    v1::Issuer {
        name,
        url,
        client_id,
        scopes,
        ca,
        audience: issuer.audience.clone(),
        keys: issuer.keys.clone(),
        name_claim: issuer.name_claim.to_string(),
        login_ttl: issuer.login_ttl.and_then(duration),
        ssh_key_ttl: issuer.ssh_key_ttl.and_then(duration),
        rules: issuer.rules.iter().map(rule).collect(),
    }
}

fn rule(rule: &ClaimRule) -> v1::ClaimRule {
    let condition = |one: &ClaimCondition| v1::ClaimCondition {
        claim: one.claim.to_string(),
        pattern: one.pattern.to_string(),
    };
    v1::ClaimRule {
        conditions: rule.conditions.iter().map(condition).collect(),
        role: access::role(rule.role).into(),
        namespace: rule.namespace.as_ref().map_or_default(ToString::to_string),
        grants: access::grants(rule.grants),
    }
}

/// The part of an issuer that anybody may see.
pub(crate) fn provider(issuer: &Issuer) -> v1::Provider {
    v1::Provider {
        name: issuer.name.to_string(),
        url: issuer.url.clone(),
        client_id: issuer.client_id.clone(),
        scopes: issuer.scopes.iter().map(ToString::to_string).collect(),
        ca: issuer.ca.clone(),
    }
}

pub(crate) fn duration(nanos: i64) -> Option<prost_types::Duration> {
    Duration::from_nanos(nanos.max(0).cast_unsigned()).try_into().ok()
}

/// The fields of a sign-in other than its JWT.
pub(crate) struct SignInOptions {
    /// The secret of a new login.
    pub secret: String,
    pub namespace: Option<Label>,
    pub ttl: Option<i64>,
}

pub(crate) fn sign_in_options(wire: &v1::SignInRequest) -> Result<SignInOptions, Rejection> {
    let mut fields = Fields::default();
    let secret = access::secret(&mut fields, tokens::API_PREFIX, "login", &wire.entropy);
    let namespace = fields.optional("namespace", &wire.namespace);
    let ttl = wire.ttl.map(access::signed_nanos);
    fields.require(ttl.is_none_or(|ttl| ttl > 0), "ttl", "must be more than 0");
    fields.done().map(|()| SignInOptions { secret, namespace, ttl })
}
