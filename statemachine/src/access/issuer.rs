//! Issuers of JWTs, and the rules that turn their claims into rights.

use std::collections::BTreeMap;
use std::fmt;

use sandkeeper_vocabulary::nanos::{DAY, HOUR};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::principal::{Grants, Role};
use crate::encoding::digest_of;
use crate::values::ids::{Digest, Label};

/// A person's login covers a working day.
const PERSON_LOGIN_TTL_NANOS: i64 = 12 * HOUR;
/// A program has a fresh JWT at hand, so its login can be short.
const PROGRAM_LOGIN_TTL_NANOS: i64 = HOUR;
const SSH_KEY_TTL_NANOS: i64 = 30 * DAY;

/// The values of a JWT's claims as text. A list has several values, and a nested claim has its path, joined with dots.
pub type Claims = BTreeMap<SmolStr, Vec<SmolStr>>;

/// An OpenID Connect provider, or another issuer of JWTs, that the cluster trusts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Issuer {
    /// The first part of its subjects' [ids](crate::Owner::id).
    pub name: Label,
    /// The claim `iss`.
    pub url: String,
    /// A value of the claim `aud`.
    pub audience: String,
    /// The public OAuth client with which people sign in. Empty: only programs do, with a JWT that they have.
    pub client_id: String,
    /// The scopes that a sign-in asks for. Empty: the usual ones that the provider supports.
    pub scopes: Vec<SmolStr>,
    /// A JSON Web Key Set. Empty: control nodes fetch the keys from `url`.
    pub keys: String,
    /// Further CA certificates for the provider's servers, in PEM.
    pub ca: String,
    /// The claim with a subject's [name](crate::Owner::name). Empty: `email`.
    pub name_claim: SmolStr,
    /// See [`Self::login_ttl`].
    pub login_ttl: Option<i64>,
    /// See [`Self::ssh_key_ttl`].
    pub ssh_key_ttl: Option<i64>,
    /// The first one that matches applies.
    pub rules: Vec<ClaimRule>,
}

impl Issuer {
    /// An issuer with default settings, which admits nobody.
    pub fn new(name: Label, url: String, audience: String) -> Self {
        Self {
            name,
            url,
            audience,
            client_id: String::new(),
            scopes: Vec::new(),
            keys: String::new(),
            ca: String::new(),
            name_claim: SmolStr::default(),
            login_ttl: None,
            ssh_key_ttl: None,
            rules: Vec::new(),
        }
    }

    /// How long a login lasts unless it is renewed, in nanoseconds.
    pub fn login_ttl(&self) -> i64 {
        let default =
            if self.client_id.is_empty() { PROGRAM_LOGIN_TTL_NANOS } else { PERSON_LOGIN_TTL_NANOS };
        self.login_ttl.unwrap_or(default)
    }

    /// How long a subject's SSH keys work after a sign-in, in nanoseconds.
    pub fn ssh_key_ttl(&self) -> i64 {
        self.ssh_key_ttl.unwrap_or(SSH_KEY_TTL_NANOS)
    }

    /// The claim with a subject's name.
    pub fn name_claim(&self) -> &str {
        if self.name_claim.is_empty() { "email" } else { &self.name_claim }
    }

    /// Whether a decision may need this claim.
    pub fn reads_claim(&self, name: &str) -> bool {
        let mut conditions = self.rules.iter().flat_map(|rule| &rule.conditions);
        ["sub", "email_verified", self.name_claim()].contains(&name)
            || conditions.any(|condition| condition.claim == name)
    }

    /// Changes whenever the settings by which a JWT is verified do.
    pub fn verification_digest(&self) -> Digest {
        digest_of(&(&self.url, &self.audience, &self.keys, &self.ca))
    }

    /// Identifies one of its rules. It also changes with the issuer's address and audience.
    pub(crate) fn rule_id(&self, rule: &ClaimRule) -> RuleId {
        let digest = digest_of(&(&self.url, &self.audience, rule));
        RuleId(digest.0[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte)))
    }
}

/// See [`Issuer::rule_id`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RuleId(u64);

/// The rights of the subjects whose claims meet all conditions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClaimRule {
    /// At least one.
    pub conditions: Vec<ClaimCondition>,
    /// Their role.
    pub role: Role,
    /// The only namespace that they may see.
    pub namespace: Option<Label>,
    /// Their grants.
    pub grants: Grants,
}

impl ClaimRule {
    /// A rule with these fields.
    pub fn new(
        conditions: Vec<ClaimCondition>,
        role: Role,
        namespace: Option<Label>,
        grants: Grants,
    ) -> Self {
        Self { conditions, role, namespace, grants }
    }
}

/// A claim must have a value that matches a pattern.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClaimCondition {
    /// The claim's name.
    pub claim: SmolStr,
    /// The whole value. Each `*` stands for any text.
    pub pattern: SmolStr,
}

impl ClaimCondition {
    /// A condition with these fields.
    pub fn new(claim: &str, pattern: &str) -> Self {
        Self { claim: claim.into(), pattern: pattern.into() }
    }

    pub(crate) fn matches(&self, value: &str) -> bool {
        let mut literals = self.pattern.split('*');
        let Some(mut rest) = value.strip_prefix(literals.next().unwrap_or_default()) else { return false };
        let Some(last) = literals.next_back() else { return rest.is_empty() };
        for literal in literals {
            let Some((_, after)) = rest.split_once(literal) else { return false };
            rest = after;
        }
        rest.ends_with(last)
    }
}

impl fmt::Display for ClaimCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.claim, self.pattern)
    }
}
