//! The record of a token.

use sandkeeper_vocabulary::nanos::{DAY, HOUR};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::issuer::RuleId;
use super::principal::{Credential, Grants, Principal, Role, TokenId, TokenProof};
use crate::encoding::tags;
use crate::values::ids::{Digest, Label, Timestamp};
use crate::values::owner::Owner;

/// The lifetime of a control node's join token, which is worth the whole cluster. That of agents may last ten years.
pub const MAX_JOIN_TTL_NANOS: i64 = DAY;
/// The uses of a control node's join token. The record of any join token lists this many of its latest uses.
pub const MAX_JOIN_USES: u32 = 500;

/// What a token allows. Only a rotation changes its hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSpec {
    /// Unique among the tokens.
    pub name: Label,
    /// See [`TokenProof::hash`].
    pub hash: Digest,
    /// Its role.
    pub role: Role,
    /// The only namespace that it may see.
    pub namespace: Option<Label>,
    /// Its explicit grants.
    pub grants: Grants,
    /// Set exactly for join tokens.
    pub join: Option<JoinTerms>,
}

/// Who may join with a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTerms {
    /// How many agents or nodes.
    pub max_uses: u32,
    /// The only agent id or node name. None: any new one.
    pub id: Option<SmolStr>,
}

/// One use of a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// The agent id or node name.
    pub id: SmolStr,
    /// The digest of its public key, which distinguishes a retry from another use.
    pub key: Digest,
}

/// A token in the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Token {
    /// What it allows.
    pub spec: TokenSpec,
    /// When it was created.
    pub created: Timestamp,
    /// When it expires.
    pub expires: Option<Timestamp>,
    /// Set if it has been rotated.
    #[serde(with = "tags::Rotation")]
    pub rotation: Option<Box<Rotation>>,
    /// The key with which a gateway that holds it signs, encrypted with the secrets key.
    #[serde(with = "tags::SigningKey")]
    pub signing_key: Option<String>,
    /// How many uses are no longer in `joined`.
    #[serde(with = "tags::EarlierUses")]
    pub earlier_uses: Option<u32>,
    /// Set if a subject got it by signing in.
    #[serde(with = "tags::Login")]
    pub login: Option<Login>,
    /// Who has created or rotated it, and in turn their tokens. All of them may know its secret.
    #[serde(with = "tags::Creators")]
    pub creators: Option<Vec<Owner>>,
    /// The first recorded use in the last hour in which it was used.
    #[serde(with = "tags::LastUsed")]
    pub last_used: Option<Timestamp>,
    /// The latest uses of a join token.
    pub joined: Vec<Joined>,
}

/// A subject, and the rule that has admitted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Login {
    /// The subject.
    pub subject: Owner,
    pub(crate) rule: RuleId,
}

/// What a token remembers of its earlier secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rotation {
    /// When it was last rotated.
    pub time: Timestamp,
    /// The hash of its first secret, from which its id derives.
    pub(crate) first: Digest,
    /// The hashes of the secrets whose open calls continue, newest first, each with the time until which it starts calls.
    pub(crate) earlier: Vec<(Digest, Timestamp)>,
}

/// Whether a token works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TokenState {
    /// It works.
    Active,
    /// It has expired.
    Expired,
    /// A join token has no use left. Only retries of its uses work.
    Used,
    /// It comes from a backup whose restore is not confirmed.
    Disabled,
}

impl TokenState {
    /// Its name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Expired => "expired",
            Self::Used => "used",
            Self::Disabled => "disabled",
        }
    }
}

impl Token {
    pub(crate) fn new(spec: TokenSpec, created: Timestamp, expires: Option<Timestamp>) -> Self {
        Self {
            spec,
            created,
            expires,
            rotation: None,
            signing_key: None,
            earlier_uses: None,
            login: None,
            creators: None,
            last_used: None,
            joined: Vec::new(),
        }
    }

    /// Its id.
    pub fn id(&self) -> TokenId {
        TokenId::from_hash(self.first_hash())
    }

    /// Who owns what its holder creates.
    pub fn owner(&self) -> Owner {
        self.subject().cloned().unwrap_or_else(|| Owner::token(self.spec.name.as_str()))
    }

    /// The subject, if it is a login.
    pub fn subject(&self) -> Option<&Owner> {
        self.login.as_ref().map(|login| &login.subject)
    }

    /// Whether a use at `now` would change [`Self::last_used`]. A login records only its renewals.
    pub fn lacks_use_at(&self, now: Timestamp) -> bool {
        self.login.is_none() && self.last_used.is_none_or(|used| used.0 / HOUR < now.0 / HOUR)
    }

    pub(crate) fn first_hash(&self) -> &Digest {
        self.rotation.as_ref().map_or(&self.spec.hash, |rotation| &rotation.first)
    }

    /// Until when an earlier secret can start calls.
    pub fn overlap_end(&self) -> Option<Timestamp> {
        self.secrets().nth(1).map(|(_, end)| end)
    }

    /// The hash of its secret, and then [`Rotation::earlier`].
    pub(crate) fn secrets(&self) -> impl Iterator<Item = (Digest, Timestamp)> {
        let earlier = self.rotation.iter().flat_map(|rotation| rotation.earlier.iter().copied());
        std::iter::once((self.spec.hash, Timestamp(i64::MAX))).chain(earlier)
    }

    /// The hashes by which it is found.
    pub(crate) fn hashes(&self) -> impl Iterator<Item = [u8; 32]> {
        self.secrets().map(|(hash, _)| hash.0).chain([self.first_hash().0])
    }

    /// The principal of a caller who has presented this token.
    pub fn principal(&self, proof: TokenProof) -> Principal {
        let TokenSpec { name, role, namespace, .. } = &self.spec;
        Principal {
            name: name.as_str().into(),
            credential: Credential::Token(proof),
            role: *role,
            namespace: namespace.clone(),
            grants: self.grants(),
            subject: self.subject().cloned(),
            acts_for: None,
            on_behalf_of: None,
        }
    }

    /// Whether the holder of this token can be `principal`. A gateway that acts as a user may give up grants.
    pub(crate) fn backs(&self, principal: &Principal) -> bool {
        let spec = &self.spec;
        let is_itself = principal.role == spec.role && principal.namespace == spec.namespace;
        let acts = spec.role == Role::Gateway && principal.role == Role::User;
        let is_backed = if acts {
            self.grants().includes(principal.grants)
        } else {
            is_itself && principal.grants == self.grants() && principal.acts_for.is_none()
        };
        let has_same_subject = principal.subject.as_ref().map(Owner::id) == self.subject().map(Owner::id);
        is_backed && has_same_subject && principal.name == spec.name.as_str()
    }

    /// How often a join token has been used.
    pub fn uses(&self) -> u32 {
        self.earlier_uses.unwrap_or(0) + self.joined.len() as u32
    }

    pub(crate) fn is_used_up(&self) -> bool {
        self.spec.join.as_ref().is_some_and(|terms| self.uses() >= terms.max_uses)
    }

    /// The grants of its holder.
    pub fn grants(&self) -> Grants {
        if self.spec.role == Role::Admin { Grants::ALL } else { self.spec.grants }
    }
}
