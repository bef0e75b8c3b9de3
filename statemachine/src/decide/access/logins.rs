//! Turns the claims of a verified JWT into a login, and deletes logins that have expired.

use std::collections::BTreeSet;

use sandkeeper_vocabulary::nanos::DAY;

use crate::access::actor::Actor;
use crate::access::{
    ClaimCondition, ClaimRule, Claims, Issuer, Login, PeopleEvent, SignIn, Token, TokenSpec,
};
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::limits::people::{MAX_LOGINS, MAX_LOGINS_PER_SUBJECT, MAX_SUBJECT_BYTES};
use crate::limits::{MAX_ACTOR_BYTES, bounded};
use crate::rejection::Rejection;
use crate::values::ids::{Digest, Label, Timestamp};
use crate::values::owner::Owner;

/// A login is renewed for this long. The next sign-in then gets a new secret, so a stolen one does not work for ever.
const RENEWABLE_NANOS: i64 = 30 * DAY;
/// The most logins that one event deletes: a few milliseconds of work on every replica.
const DELETED_AT_ONCE: u32 = 1_000;

impl Draft {
    pub(super) fn sign_in(&mut self, request: &SignIn) -> Result<Outcome, Rejection> {
        let issuer = self.issuer_named(&request.issuer)?;
        if issuer.verification_digest() != request.verified_with {
            return Err(refusal(&issuer, "it was changed at the same time; try again"));
        }
        // The issuer may have been deleted, or the subject blocked, after the backup.
        if self.state().unconfirmed_restore().is_some() {
            let why =
                "it comes from a backup, and is disabled until `sandkeeper cluster confirm-restore` is run";
            return Err(refusal(&issuer, why));
        }
        let subject = subject_of(&issuer, &request.claims)?;
        if self.state().blocked_since(&subject).is_some() {
            return Err(refusal(&issuer, &format!("{subject} was offboarded; ask an admin")));
        }
        let rule = matching_rule(&issuer, request, &subject)?;
        let login = Login { subject, rule: issuer.rule_id(rule) };
        let now = self.next_time();
        let ttl = request.ttl.filter(|asked| *asked > 0).unwrap_or(i64::MAX).min(issuer.login_ttl());
        let mut expires = now.plus(ttl);
        // A retry has the hash that the first attempt has recorded.
        let mut hashes = request.renews.iter().chain([&request.hash]);
        let spec = match hashes.find_map(|hash| self.renewable(hash, &login, now)) {
            Some(renewed) => {
                expires = expires.max(renewed.expires.unwrap_or(expires));
                renewed.spec.clone()
            }
            None => self.new_login(request.hash, rule, &login.subject)?,
        };
        let actor = bounded(format!("login {}", login.subject), MAX_ACTOR_BYTES);
        let cause = &mut Cause { actor: Actor::Authenticated(actor.into()), request: None };
        let reason = super::tokens::describe(&spec, Some(expires), self.state());
        let name = spec.name.clone();
        self.push_people(cause, PeopleEvent::SignedIn { spec, login, expires }, reason);
        let token = self.state().token(&name).expect("the login was just recorded").clone();
        self.extend_ssh_keys(cause, &token, issuer.ssh_key_ttl());
        Ok(Outcome::Token(Box::new(token)))
    }

    /// The login with this hash, if it may be extended for the same subject and rule.
    fn renewable(&self, hash: &Digest, wanted: &Login, now: Timestamp) -> Option<&Token> {
        let token = self.state().token_with_hash(hash)?;
        let login = token.login.as_ref()?;
        let is_same = login.subject.is(&wanted.subject) && login.rule == wanted.rule;
        (is_same && token.expires > Some(now) && now < token.created.plus(RENEWABLE_NANOS)).then_some(token)
    }

    fn new_login(&self, hash: Digest, rule: &ClaimRule, subject: &Owner) -> Result<TokenSpec, Rejection> {
        let state = self.state();
        let name: Label =
            format!("login-{}", hex::encode(&hash.0[..8])).parse().expect("hex digits are valid in a label");
        if state.token_with_hash(&hash).is_some() || state.token(&name).is_some() {
            return Err(Rejection::invalid("entropy", "was already used for a different token"));
        }
        if state.login_count_of(subject) >= MAX_LOGINS_PER_SUBJECT {
            return Err(Rejection::FailedPrecondition(format!(
                "{subject} has reached the limit of {MAX_LOGINS_PER_SUBJECT} logins; reuse one with `sandkeeper login`, \
                 or wait until some expire"
            )));
        }
        if state.login_count() >= MAX_LOGINS {
            return Err(Rejection::FailedPrecondition(format!(
                "the limit of {MAX_LOGINS} logins is reached; ask an admin to shorten the issuers' --login-ttl"
            )));
        }
        Ok(TokenSpec {
            name,
            hash,
            role: rule.role,
            namespace: rule.namespace.clone(),
            grants: rule.grants,
            join: None,
        })
    }

    pub(in crate::decide) fn delete_expired_logins(&mut self, now: Timestamp) {
        if self.state().next_login_expiry().is_some_and(|due| due <= now) {
            let event = PeopleEvent::LoginsExpired { limit: DELETED_AT_ONCE };
            self.push_people(&mut Cause::leader(), event, String::new());
        }
    }

    pub(super) fn record_uses(&mut self, names: &[Label]) {
        let now = self.next_time();
        let is_new = |name: &&Label| self.state().token(name).is_some_and(|token| token.lacks_use_at(now));
        let names: BTreeSet<_> = names.iter().filter(is_new).cloned().collect();
        if !names.is_empty() {
            let reason = format!("tokens: {}", names.len());
            self.push_people(&mut Cause::leader(), PeopleEvent::TokensUsed(Vec::from_iter(names)), reason);
        }
    }
}

fn refusal(issuer: &Issuer, why: &str) -> Rejection {
    Rejection::PermissionDenied(format!("cannot sign in with issuer {}: {why}", issuer.name))
}

/// The values of a claim. Anybody may enter any address at some providers, so only a verified one counts.
fn values<'a>(claims: &'a Claims, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let is_verified = || claims.get("email_verified").is_some_and(|values| *values == ["true"]);
    let counts = name != "email" || is_verified();
    claims.get(name).filter(|_| counts).into_iter().flatten().map(AsRef::as_ref)
}

fn subject_of(issuer: &Issuer, claims: &Claims) -> Result<Owner, Rejection> {
    if values(claims, "email_verified").any(|value| value == "false") {
        return Err(refusal(issuer, "the provider has not verified the email address"));
    }
    let is_usable =
        |text: &&str| (1..=MAX_SUBJECT_BYTES).contains(&text.len()) && !text.contains(char::is_control);
    let sub = values(claims, "sub").next().filter(is_usable).ok_or_else(|| {
        refusal(issuer, &format!("the claim sub must have 1 to {MAX_SUBJECT_BYTES} bytes of printable text"))
    })?;
    let name = values(claims, issuer.name_claim()).next().filter(is_usable).filter(|name| *name != sub);
    Ok(Owner::subject(&issuer.name, sub, name.unwrap_or_default()))
}

fn matching_rule<'a>(
    issuer: &'a Issuer,
    request: &SignIn,
    subject: &Owner,
) -> Result<&'a ClaimRule, Rejection> {
    let claims = &request.claims;
    let holds =
        |condition: &ClaimCondition| values(claims, &condition.claim).any(|value| condition.matches(value));
    let is_wanted = |rule: &&ClaimRule| {
        rule.namespace.as_ref().zip(request.namespace.as_ref()).is_none_or(|(own, wanted)| own == wanted)
    };
    if let Some(rule) = issuer.rules.iter().filter(is_wanted).find(|rule| rule.conditions.iter().all(holds)) {
        return Ok(rule);
    }
    // The names of claims help an admin. The patterns would tell the caller whom to imitate.
    let read =
        issuer.rules.iter().flat_map(|rule| &rule.conditions).map(|condition| condition.claim.as_str());
    let missing: BTreeSet<_> = read.filter(|claim| values(claims, claim).next().is_none()).collect();
    let missing = missing.into_iter().map(|claim| if claim == "email" { "a verified email" } else { claim });
    let missing = Vec::from_iter(missing).join(", ");
    let place = request.namespace.as_ref().map_or_default(|namespace| format!(" to namespace {namespace}"));
    let hint = if missing.is_empty() { missing } else { format!(", and the JWT lacks {missing}") };
    Err(refusal(issuer, &format!("no rule admits {subject}{place}{hint}; ask an admin")))
}
