//! Creates, revokes and redeems tokens.

use std::fmt::Write as _;

use sandkeeper_vocabulary::nanos::DAY;
use smol_str::SmolStr;

use crate::access::{
    AccessEvent, Credential, Grants, Joined, Role, Rotation, SshKeyOrigin, Token, TokenSpec,
};
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::limits::{
    EXPIRED_TOKEN_RETENTION_NANOS, MAX_DURATION_NANOS, MAX_IDENTITY_BYTES, MAX_JOIN_TTL_NANOS, MAX_JOIN_USES,
    MAX_TOKENS, Violation,
};
use crate::rejection::Rejection;
use crate::state::State;
use crate::values::ids::{AgentId, Digest, Label, Timestamp};
use crate::values::owner::Owner;

/// The most expired tokens that one create deletes. More than one, so that the table shrinks.
const PRUNED_PER_CREATE: usize = 8;
/// An open call outlasts this many rotations of its token.
const EARLIER_SECRETS: usize = 8;
/// The most creators that a token records.
const MAX_CREATORS: usize = 16;
/// The longest overlap of a rotation, in nanoseconds: 30 days.
const MAX_OVERLAP: i64 = 30 * DAY;

impl Draft {
    pub(super) fn create_token(
        &mut self,
        cause: &mut Cause,
        spec: &TokenSpec,
        ttl: Option<i64>,
    ) -> Result<Outcome, Rejection> {
        check_token(spec, ttl)?;
        let state = self.state();
        let now = self.next_time();
        // Anybody can be an admin of an open cluster, and a certificate outlasts `cluster secure`.
        let has_certificate = self
            .principal
            .as_ref()
            .is_some_and(|caller| matches!(caller.credential, Credential::Certificate { .. }));
        if spec.join.is_some() && !state.is_secured() && !has_certificate {
            return Err(Rejection::PermissionDenied(
                "in an open cluster, only the holder of an admin certificate may create a join token; see `sandkeeper \
                 tls init`"
                    .to_owned(),
            ));
        }
        if let Some(known) = state.token_with_hash(&spec.hash) {
            let is_retry = known.spec == *spec;
            let reused = || Rejection::invalid("entropy", "was already used for a different token");
            return is_retry.then(|| Outcome::Token(Box::new(known.clone()))).ok_or_else(reused);
        }
        let expired_by =
            |token: &Token, time: Timestamp| token.expires.is_some_and(|expires| expires <= time);
        if state.token(&spec.name).is_some_and(|holder| !expired_by(holder, now)) {
            return Err(Rejection::TokenExists(spec.name.clone()));
        }
        // An expired token is kept for a while, so that its holder is told why it fails.
        let is_full = state.tokens().len() - state.login_count() >= MAX_TOKENS;
        let cutoff = if is_full { now } else { now.plus(-EXPIRED_TOKEN_RETENTION_NANOS) };
        let others = state.tokens().filter(|token| token.login.is_none() && token.spec.name != spec.name);
        let old = others.filter(|token| expired_by(token, cutoff));
        let pruned = old.take(PRUNED_PER_CREATE).chain(state.token(&spec.name));
        let pruned: Vec<_> = pruned.map(|token| token.spec.name.clone()).collect();
        if is_full && pruned.is_empty() {
            return Err(Rejection::FailedPrecondition(format!(
                "the limit of {MAX_TOKENS} tokens is reached; revoke some"
            )));
        }
        for name in pruned {
            let reason = format!("token {name} has expired");
            self.push_access(&mut Cause::leader(), AccessEvent::TokenRevoked(name), reason);
        }
        let expires = ttl.map(|ttl| now.plus(ttl));
        self.push_access(
            cause,
            AccessEvent::TokenCreated { spec: spec.clone(), creators: self.creators_with(&[]), expires },
            describe(spec, expires, self.state()),
        );
        let token = self.state().token(&spec.name).expect("the token was just created");
        Ok(Outcome::Token(Box::new(token.clone())))
    }

    pub(super) fn rotate_token(
        &mut self,
        cause: &mut Cause,
        name: &Label,
        hash: Digest,
        overlap: i64,
        ttl: Option<i64>,
    ) -> Result<Outcome, Rejection> {
        let state = self.state();
        let now = self.next_time();
        let token = state.token(name).ok_or_else(|| Rejection::TokenNotFound(name.clone()))?;
        // A retry has the hash that the first attempt has set.
        if token.spec.hash == hash && token.rotation.is_some() {
            return Ok(Outcome::Token(Box::new(token.clone())));
        }
        if token.login.is_some() {
            return Err(Rejection::FailedPrecondition(format!(
                "cannot rotate {name}: it is a login; sign in again"
            )));
        }
        if token.spec.join.is_some() || token.expires.is_some_and(|expires| expires <= now) {
            let why = if token.spec.join.is_some() { "is a join token" } else { "has expired" };
            return Err(Rejection::FailedPrecondition(format!(
                "cannot rotate {name}: it {why}; create a new one"
            )));
        }
        check_token(&token.spec, ttl)?;
        if !(0..=MAX_OVERLAP).contains(&overlap) {
            return Err(Rejection::invalid("overlap", "must be between 0 and 30 days"));
        }
        if state.token_with_hash(&hash).is_some() {
            return Err(Rejection::invalid("entropy", "was already used for another secret"));
        }
        let end = now.plus(overlap);
        let expires = ttl.map(|ttl| now.plus(ttl)).or(token.expires);
        let earlier = token.secrets().take(if overlap > 0 { EARLIER_SECRETS } else { 0 });
        let earlier = earlier.map(|(hash, until)| (hash, until.min(end))).collect();
        let rotation = Box::new(Rotation { time: now, first: *token.first_hash(), earlier });
        // After a rotation without an overlap, only the caller knows a secret that works.
        let earlier_creators = token.creators.as_deref().filter(|_| overlap > 0).unwrap_or_default();
        let creators = self.creators_with(earlier_creators);
        let described = describe(&token.spec, expires, self.state());
        let reason = format!("{described}, old secret ends {}", self.state().format_time(end));
        self.push_access(
            cause,
            AccessEvent::TokenRotated { name: name.clone(), hash, rotation, creators, expires },
            reason,
        );
        let token = self.state().token(name).expect("the token was just rotated");
        Ok(Outcome::Token(Box::new(token.clone())))
    }

    /// The creators of the caller's token, the caller, and then `others`. None if that is nobody.
    fn creators_with(&self, others: &[Owner]) -> Option<Vec<Owner>> {
        let own_token = self.principal.as_ref().and_then(|caller| match &caller.credential {
            Credential::Token(proof) => self.state().token_with_hash(&proof.hash()),
            Credential::Certificate { .. } => None,
        });
        let inherited = own_token.into_iter().flat_map(|token| token.creators.iter().flatten());
        let mut creators: Vec<Owner> = Vec::new();
        for creator in inherited.chain(&self.owner).chain(others) {
            if !creators.iter().any(|known| known.is(creator)) {
                creators.push(creator.clone());
            }
        }
        // The first ones stay, so a long chain of tokens cannot hide who began it.
        creators.truncate(MAX_CREATORS);
        (!creators.is_empty()).then_some(creators)
    }

    pub(super) fn set_signing_key(
        &mut self,
        cause: &mut Cause,
        sealed: &str,
        replaces: Option<&str>,
    ) -> Result<Outcome, Rejection> {
        let Some(Credential::Token(proof)) = self.principal.as_ref().map(|caller| &caller.credential) else {
            return Err(Rejection::Unauthenticated("storing a signing key needs a token".to_owned()));
        };
        let token = self.state().authenticate(proof, self.next_time())?;
        if token.signing_key.as_deref() == replaces {
            let name = token.spec.name.clone();
            let reason = format!("token {}", token.spec.name);
            self.push_access(cause, AccessEvent::SigningKeySet { name, sealed: sealed.to_owned() }, reason);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn revoke_token(&mut self, cause: &mut Cause, name: &Label) -> Result<Outcome, Rejection> {
        self.state().token(name).ok_or_else(|| Rejection::TokenNotFound(name.clone()))?;
        let keys = self.ssh_keys_removed_with(Some(&SshKeyOrigin::Token(name.as_str().into())));
        self.push_access(cause, AccessEvent::TokenRevoked(name.clone()), format!("token {name}{keys}"));
        Ok(Outcome::Done)
    }

    pub(super) fn join(
        &mut self,
        cause: &mut Cause,
        id: &SmolStr,
        key: Digest,
        is_member: bool,
    ) -> Result<Outcome, Rejection> {
        let state = self.state();
        let now = self.next_time();
        let no_token = || Rejection::Unauthenticated("joining needs a join token".to_owned());
        let Some(Credential::Token(proof)) = self.principal.as_ref().map(|caller| &caller.credential) else {
            return Err(no_token());
        };
        let token = state.authenticate(proof, now)?;
        let (kind, terms) = token.spec.role.joins_as().zip(token.spec.join.as_ref()).ok_or_else(no_token)?;
        if id.is_empty() || id.len() > MAX_IDENTITY_BYTES {
            return Err(Rejection::invalid("id", format!("must have 1 to {MAX_IDENTITY_BYTES} bytes")));
        }
        let name = token.spec.name.clone();
        let identity = format!("{kind}/{id}");
        let enrolled = state.enrolment_time(&identity, now);
        if state.is_revoked_since(&identity, token.created) {
            return Err(Rejection::PermissionDenied(format!(
                "{identity} was revoked after join token {name} was created; ask an admin for a new token"
            )));
        }
        let joined = Joined { id: id.clone(), key };
        if token.joined.contains(&joined) {
            return Ok(Outcome::Joined { enrolled });
        }
        if token.is_used_up() {
            return Err(Rejection::Unauthenticated(format!(
                "join token {name} has already been used; ask an admin for a new one"
            )));
        }
        let exists = match token.spec.role {
            Role::JoinAgent => id.parse::<AgentId>().is_ok_and(|agent| state.agent(&agent).is_some()),
            _ => is_member,
        };
        // The agents and nodes of an open cluster join under the ids that they have.
        let is_taken = (exists && state.is_secured()) || token.joined.iter().any(|other| other.id == *id);
        match &terms.id {
            Some(only) if only != id => {
                return Err(Rejection::PermissionDenied(format!(
                    "join token {name} is for {kind} {only}, not {id}"
                )));
            }
            None if is_taken => {
                return Err(Rejection::PermissionDenied(format!(
                    "{kind} {id} already exists; to replace its certificate, use a token from `sandkeeper token join \
                     --role {kind} --id {id}`"
                )));
            }
            _ => {}
        }
        let reason = format!("{identity} joined with token {name}");
        self.push_access(cause, AccessEvent::JoinTokenUsed { token: name, joined }, reason);
        Ok(Outcome::Joined { enrolled })
    }
}

fn check_token(spec: &TokenSpec, ttl: Option<i64>) -> Result<(), Rejection> {
    let mut violations = Vec::new();
    let mut require = |holds: bool, field: &str, rule: &str| {
        violations.extend((!holds).then(|| Violation::new(field, rule)));
    };
    let role = spec.role;
    let has_namespace = spec.namespace.is_some();
    require(has_namespace || role != Role::User, "namespace", "is required for the role user");
    let may_have_namespace = matches!(role, Role::User | Role::Viewer);
    require(
        may_have_namespace || !has_namespace,
        "namespace",
        "is allowed only for the roles user and viewer",
    );
    let may_have_grants = matches!(role, Role::Operator | Role::User | Role::Gateway);
    let rule = "are allowed only for the roles operator, user and gateway";
    require(may_have_grants || spec.grants == Grants::default(), "grants", rule);
    let rule = "max_uses and join_id are allowed only for a join token";
    require(spec.join.is_some() == role.joins_as().is_some(), "role", rule);
    if let Some(terms) = &spec.join {
        let lasts_at_most = |longest: i64| ttl.is_some_and(|ttl| (1..=longest).contains(&ttl));
        if role == Role::JoinAgent {
            require(lasts_at_most(MAX_DURATION_NANOS), "ttl", "must be more than 0 and at most ten years");
            require(terms.max_uses > 0, "max_uses", "must be at least 1");
        } else {
            let rule = "must be more than 0 and at most 24 hours for a control node's join token";
            require(lasts_at_most(MAX_JOIN_TTL_NANOS), "ttl", rule);
            let rule = format!("must be 1 to {MAX_JOIN_USES} for a control node's join token");
            require((1..=MAX_JOIN_USES).contains(&terms.max_uses), "max_uses", &rule);
        }
        let is_valid = terms.id.as_ref().is_none_or(|id| id.len() <= MAX_IDENTITY_BYTES);
        require(is_valid, "join_id", &format!("must have at most {MAX_IDENTITY_BYTES} bytes"));
    } else {
        let is_valid = ttl.is_none_or(|ttl| (1..=MAX_DURATION_NANOS).contains(&ttl));
        require(is_valid, "ttl", "must be more than 0 and at most ten years");
    }
    if violations.is_empty() { Ok(()) } else { Err(Rejection::Invalid(violations)) }
}

/// The token as its event describes it.
pub(super) fn describe(spec: &TokenSpec, expires: Option<Timestamp>, state: &State) -> String {
    let mut text = format!("token {}: role {}", spec.name, spec.role.as_str());
    let details = (spec.namespace.iter().map(|namespace| format!("namespace {namespace}")))
        .chain(spec.grants.names().map(|grant| format!("grant {grant}")))
        .chain(spec.join.iter().filter_map(|terms| Some(format!("id {}", terms.id.as_ref()?))))
        .chain(expires.map(|time| format!("expires {}", state.format_time(time))));
    for detail in details {
        let _ = write!(text, ", {detail}");
    }
    text
}
