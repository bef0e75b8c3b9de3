//! Commands and events about issuers, logins and owners. Variants are append-only.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::issuer::{Claims, Issuer};
use super::token::{Login, TokenSpec};
use crate::values::ids::{Digest, Label, SandboxId, Timestamp};
use crate::values::owner::Owner;
use crate::volume::{SnapshotName, VolumeName};

/// A command about issuers, logins or owners. Unless noted, the outcome is [`crate::Outcome::Done`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PeopleCommand {
    /// Add an issuer. The same one again changes nothing.
    AddIssuer(Arc<Issuer>),
    /// Replace an issuer.
    UpdateIssuer(Arc<Issuer>),
    /// Delete an issuer.
    DeleteIssuer(Label),
    /// From a control node: issue or renew a login. The outcome is [`crate::Outcome::Token`].
    SignIn(Box<SignIn>),
    /// Revoke the credentials that [`crate::State::credentials_of`] finds, and block a subject's sign-in.
    Offboard {
        /// Whose.
        owner: Owner,
        /// The tokens that stay.
        keep: Vec<Label>,
    },
    /// Let an offboarded subject sign in again.
    Unblock(Owner),
    /// Change the owner of a resource.
    Transfer {
        /// The resource.
        resource: Resource,
        /// None opens it to its namespace.
        owner: Option<Owner>,
    },
    /// Choose whether the users of a namespace reach only what they own.
    SetPrivate {
        /// The namespace.
        namespace: Label,
        /// Whether they do.
        is_private: bool,
    },
    /// From a control node: these tokens were just used.
    RecordUses(Vec<Label>),
}

/// Something that can change its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Resource {
    /// A sandbox, with all of its volumes.
    Sandbox(SandboxId),
    /// A volume that no sandbox holds.
    Volume(VolumeName),
    /// A volume snapshot.
    Snapshot(SnapshotName),
}

/// A JWT whose signature, issuer, audience and times a control node has checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SignIn {
    /// The issuer's name.
    pub issuer: Label,
    /// The [settings](Issuer::verification_digest) with which it was checked.
    pub verified_with: Digest,
    /// The claims that the issuer [reads](Issuer::reads_claim).
    pub claims: Claims,
    /// Only the rules that give access to this namespace count.
    pub namespace: Option<Label>,
    /// The hash of a new token. See [`TokenSpec::hash`].
    pub hash: Digest,
    /// The hash of a login to extend instead, if it has the same subject and rule.
    pub renews: Option<Digest>,
    /// A shorter lifetime than the issuer's, in nanoseconds.
    pub ttl: Option<i64>,
}

impl SignIn {
    /// A request for a new login with this hash.
    pub fn new(issuer: &Issuer, claims: Claims, hash: Digest) -> Self {
        Self {
            issuer: issuer.name.clone(),
            verified_with: issuer.verification_digest(),
            claims,
            namespace: None,
            hash,
            renews: None,
            ttl: None,
        }
    }
}

/// What happened to issuers, logins or owners.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PeopleEvent {
    /// An issuer has these settings. The logins of rules that it no longer has are revoked, and their SSH keys lapse.
    IssuerSet(Arc<Issuer>),
    /// An issuer is deleted. Its logins are revoked, and their SSH keys lapse.
    IssuerDeleted(Label),
    /// A login exists until this time. If it existed before, it keeps its creation time.
    SignedIn {
        /// Its token.
        spec: TokenSpec,
        /// Its subject.
        login: Login,
        /// When it expires.
        expires: Timestamp,
    },
    /// The logins that have expired by this event are deleted, the oldest first.
    LoginsExpired {
        /// The most that are deleted.
        limit: u32,
    },
    /// See [`PeopleCommand::Offboard`].
    Offboarded {
        /// Whose credentials are revoked.
        owner: Owner,
        /// The tokens that stay.
        kept: Vec<Label>,
    },
    /// A subject may sign in again.
    Unblocked(Owner),
    /// See [`PeopleCommand::SetPrivate`].
    PrivacySet {
        /// The namespace.
        namespace: Label,
        /// Whether it is private.
        is_private: bool,
    },
    /// These tokens were used in the hour of this event.
    TokensUsed(Vec<Label>),
}

impl PeopleEvent {
    /// Whether it may take access away.
    pub(super) fn is_revocation(&self) -> bool {
        matches!(
            self,
            Self::IssuerSet(_)
                | Self::IssuerDeleted(_)
                | Self::Offboarded { .. }
                | Self::PrivacySet { is_private: true, .. }
        )
    }
}
