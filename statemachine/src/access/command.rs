//! Commands and events about access. Variants are append-only.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::quota::{Quota, QuotaChange};
use super::token::{Joined, TokenSpec};
use crate::ids::{Digest, Label, Timestamp};

/// What is asked about access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AccessCommand {
    /// Create a token. The same spec again changes nothing. The outcome is [`crate::Outcome::Token`].
    CreateToken {
        /// The token.
        spec: TokenSpec,
        /// Its lifetime in nanoseconds. None: it never expires, which a join token must.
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
}

/// What happened to access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AccessEvent {
    /// A token exists.
    TokenCreated {
        /// The token.
        spec: TokenSpec,
        /// When it expires.
        expires: Option<Timestamp>,
    },
    /// A token is deleted.
    TokenRevoked(Label),
    /// A join token has one use less.
    JoinTokenUsed {
        /// The token.
        token: Label,
        /// Who has used it.
        joined: Joined,
    },
    /// The certificates of an identity that were enrolled up to this event are revoked.
    CertificatesRevoked {
        /// The path of the identity.
        identity: SmolStr,
    },
    /// The cluster requires credentials.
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
}
