//! Commands and events about access. Variants are append-only.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::egress::{EgressCommand, EgressEvent};
use super::people::{PeopleCommand, PeopleEvent};
use super::principal::Role;
use super::protection::ProtectionChange;
use super::quota::{Quota, QuotaChange};
use super::rules::{RulesChange, SandboxRules};
use super::sealed::Reencryption;
use super::ssh::{SshCommand, SshEvent};
use super::token::{Joined, MAX_JOIN_TTL_NANOS, MAX_JOIN_USES, Rotation, TokenSpec};
use crate::encoding::tags;
use crate::values::ids::{Digest, Label, Timestamp};
use crate::values::owner::Owner;
use crate::version::{
    BOXES_SINCE, DERIVED_ACCESS_SINCE, DISPOSABLE_AGENTS_SINCE, KEY_ROTATION_SINCE, PEOPLE_SINCE,
    PROTECTION_SINCE, SECURITY_SINCE, TEAMS_SINCE,
};

/// An access control command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AccessCommand {
    /// Create a token. The same spec again changes nothing. The outcome is [`crate::Outcome::Token`].
    CreateToken {
        /// The token.
        spec: TokenSpec,
        /// Its lifetime in nanoseconds. None: it never expires. A join token must expire.
        ttl: Option<i64>,
    },
    /// Delete a token.
    RevokeToken(Label),
    /// Use the join token that is the request's principal. The outcome is [`crate::Outcome::Joined`].
    Join {
        /// The agent id or node name.
        id: SmolStr,
        /// The digest of its public key.
        key: Digest,
        /// A control node of this name is a member. The state does not know the membership.
        is_member: bool,
    },
    /// Revoke the certificates that an identity has been given so far.
    RevokeCertificates {
        /// Its path, such as `agent/worker-1`.
        identity: SmolStr,
    },
    /// Require credentials from now on. The outcome is [`crate::Outcome::TokensRevoked`].
    Secure {
        /// The tokens that are not revoked.
        keep: Vec<Label>,
    },
    /// Change the quota of a namespace. The outcome is [`crate::Outcome::Done`].
    SetQuota {
        /// The namespace.
        namespace: Label,
        /// The change.
        change: QuotaChange,
    },
    /// A command about SSH keys.
    Ssh(SshCommand),
    /// A command about secrets or egress policies.
    Egress(EgressCommand),
    /// Like [`Self::SetQuota`], also for rules and for the default quota.
    ChangeQuota {
        /// None: the default quota.
        namespace: Option<Label>,
        /// None deletes the quota.
        change: Option<Box<(QuotaChange, RulesChange)>>,
    },
    /// Give a token a new secret. The same hash again changes nothing. The outcome is [`crate::Outcome::Token`].
    RotateToken {
        /// The token.
        name: Label,
        /// See [`TokenSpec::hash`].
        hash: Digest,
        /// How long earlier secrets can start calls, in nanoseconds. 0 also ends their open calls.
        overlap: i64,
        /// Its lifetime from now on, in nanoseconds. None keeps its expiry time.
        ttl: Option<i64>,
    },
    /// Set [`crate::Token::signing_key`] for the token that is the request's principal.
    SetSigningKey {
        /// The encrypted key.
        sealed: String,
        /// Nothing changes unless the token has this key.
        replaces: Option<String>,
    },
    /// Replace encrypted values by the same values under another key. A record that has changed since is skipped.
    Reencrypt(Vec<Reencryption>),
    /// Change how the cluster is protected.
    Protect(ProtectionChange),
    /// A command about issuers, logins or owners.
    People(PeopleCommand),
}

/// What happened to access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AccessEvent {
    /// A token exists.
    TokenCreated {
        /// The token.
        spec: TokenSpec,
        /// See [`crate::Token::creators`].
        #[serde(with = "tags::Creators")]
        creators: Option<Vec<Owner>>,
        /// When it expires.
        expires: Option<Timestamp>,
    },
    /// A token is deleted, with the SSH keys that depend on it.
    TokenRevoked(Label),
    /// A join token has one use less.
    JoinTokenUsed {
        /// The token.
        token: Label,
        /// The agent or node that used it.
        joined: Joined,
    },
    /// The certificates of an identity that were enrolled up to this event are revoked, and its SSH keys removed.
    CertificatesRevoked {
        /// The path of the identity.
        identity: SmolStr,
    },
    /// The cluster requires credentials. All SSH keys and the host key are removed.
    Secured {
        /// The tokens that remain.
        kept: Vec<Label>,
    },
    /// A namespace has new limits.
    QuotaSet {
        /// The namespace.
        namespace: Label,
        /// All of its limits.
        quota: Quota,
    },
    /// An event about SSH keys.
    Ssh(SshEvent),
    /// An event about secrets or egress policies.
    Egress(EgressEvent),
    /// A quota has new limits and rules. Warm instances that would now get other defaults are outdated.
    QuotaChanged {
        /// None: the default quota.
        namespace: Option<Label>,
        /// None: it is deleted.
        quota: Option<Box<(Quota, SandboxRules)>>,
    },
    /// A token has a new secret.
    TokenRotated {
        /// The token.
        name: Label,
        /// See [`TokenSpec::hash`].
        hash: Digest,
        /// Its earlier secrets. If it keeps none, it loses its signing key too.
        rotation: Box<Rotation>,
        /// See [`crate::Token::creators`].
        #[serde(with = "tags::Creators")]
        creators: Option<Vec<Owner>>,
        /// When it expires, and with it its SSH keys.
        expires: Option<Timestamp>,
    },
    /// See [`crate::Token::signing_key`].
    SigningKeySet {
        /// The token.
        name: Label,
        /// The encrypted key.
        sealed: String,
    },
    /// Records have their values under another key. Nothing else about them changes, not even their revisions.
    Reencrypted(Vec<Reencryption>),
    /// The protection of the cluster has changed.
    ProtectionChanged(ProtectionChange),
    /// An event about issuers, logins or owners.
    People(PeopleEvent),
}

impl AccessCommand {
    /// The namespace in which the command's request id is remembered. None: among the requests about the cluster.
    pub(crate) fn namespace(&self) -> Option<&Label> {
        match self {
            Self::Ssh(SshCommand::Remove { namespace, .. }) => namespace.as_ref(),
            Self::Egress(command) => command.secret_namespace(),
            _ => None,
        }
    }

    pub(crate) fn min_cluster_version(&self) -> u32 {
        match self {
            Self::CreateToken { spec, ttl } if is_long_lived(spec, *ttl) => DISPOSABLE_AGENTS_SINCE,
            Self::ChangeQuota { .. } | Self::RotateToken { .. } | Self::SetSigningKey { .. } => TEAMS_SINCE,
            Self::Ssh(SshCommand::AddSigned { .. }) => DERIVED_ACCESS_SINCE,
            Self::Ssh(_) => BOXES_SINCE,
            Self::Reencrypt(_) => KEY_ROTATION_SINCE,
            Self::Protect(_) => PROTECTION_SINCE,
            Self::People(_) => PEOPLE_SINCE,
            Self::Egress(command) => command.min_cluster_version(),
            _ => SECURITY_SINCE,
        }
    }
}

/// Whether it is a join token for agents that exceeds the limits of one for control nodes.
fn is_long_lived(spec: &TokenSpec, ttl: Option<i64>) -> bool {
    let has_many_uses = spec.join.as_ref().is_some_and(|terms| terms.max_uses > MAX_JOIN_USES);
    spec.role == Role::JoinAgent && (has_many_uses || ttl > Some(MAX_JOIN_TTL_NANOS))
}

impl AccessEvent {
    /// Whether it takes access away or protects the cluster, which the restore of an earlier backup would undo.
    pub(crate) fn is_revocation(&self) -> bool {
        if let Self::People(event) = self {
            return event.is_revocation();
        }
        matches!(
            self,
            Self::TokenRevoked(_)
                | Self::TokenRotated { .. }
                | Self::CertificatesRevoked { .. }
                | Self::Secured { .. }
                | Self::Ssh(SshEvent::KeyRemoved { .. })
                | Self::Egress(EgressEvent::SecretDeleted { .. } | EgressEvent::AuthorityRotated(_))
                | Self::Reencrypted(_)
                | Self::ProtectionChanged(_)
        )
    }

    pub(crate) fn min_cluster_version(&self) -> u32 {
        match self {
            Self::QuotaChanged { .. } | Self::TokenRotated { .. } | Self::SigningKeySet { .. } => TEAMS_SINCE,
            Self::Ssh(_) => BOXES_SINCE,
            Self::Reencrypted(_) => KEY_ROTATION_SINCE,
            Self::ProtectionChanged(_) => PROTECTION_SINCE,
            Self::People(_) => PEOPLE_SINCE,
            Self::Egress(event) => event.min_cluster_version(),
            _ => SECURITY_SINCE,
        }
    }
}
