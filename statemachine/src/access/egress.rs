//! Named secrets, egress policies and the interception authority, and the commands and events about them. Variants are
//! append-only.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use uuid::Uuid;

use crate::access::egress_rules::EgressRules;
use crate::values::ids::{Label, Timestamp};
use crate::values::text_map::Labels;
use crate::version::{DEFAULT_POLICY_SINCE, EGRESS_NAMES_SINCE, KEY_ROTATION_SINCE};

/// A value that agents add to the requests of a namespace's sandboxes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Secret {
    /// Its namespace.
    pub namespace: Label,
    /// Its name.
    pub name: SmolStr,
    /// A secret that is deleted and created again has another.
    pub id: Uuid,
    /// Counts its values, starting at 1.
    pub version: u64,
    /// When it was created.
    pub created: Timestamp,
    /// When its value was set.
    pub updated: Timestamp,
    /// Notes that are not secret.
    pub labels: Labels,
    /// Its value, which a control node has encrypted.
    pub sealed: String,
}

/// See [`EgressCommand::SetSecret`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSecret {
    /// Its namespace.
    pub namespace: Label,
    /// Its name.
    pub name: SmolStr,
    /// See [`Secret::sealed`].
    pub sealed: String,
    /// Its labels.
    pub labels: Labels,
    /// The labels also replace those of an existing secret.
    pub replaces_labels: bool,
    /// No secret of this name may exist.
    pub must_be_new: bool,
    /// The secret must exist, with this id.
    pub expected_id: Option<Uuid>,
}

/// The certificate authority with which agents decrypt the requests that get headers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressAuthority {
    /// Its certificate, in PEM.
    pub certificate: String,
    /// Its private key, which a control node has encrypted.
    pub sealed_key: String,
}

/// A command about secrets, policies or the authority. The outcome is [`crate::Outcome::Done`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum EgressCommand {
    /// Create or replace a secret.
    SetSecret(NewSecret),
    /// Delete a secret, even if it is in use.
    DeleteSecret {
        /// Its namespace.
        namespace: Label,
        /// Its name.
        name: SmolStr,
    },
    /// Set the policy of a namespace.
    SetPolicy {
        /// The namespace.
        namespace: Label,
        /// None removes its policy or its exemption.
        rules: Option<EgressRules>,
    },
    /// From the leader: store the authority, unless the cluster has one with another certificate.
    SetAuthority(EgressAuthority),
    /// Set or remove the policy of namespaces that have none of their own. A first one exempts those that exist.
    SetDefaultPolicy(Option<EgressRules>),
    /// Leave a namespace without any policy, although there is a default.
    Exempt(Label),
    /// Replace the authority for sandboxes that boot from now on.
    RotateAuthority(EgressAuthority),
}

/// An event about secrets, policies or the authority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum EgressEvent {
    /// A secret is created or replaced.
    SecretSet(Arc<Secret>),
    /// A secret is deleted.
    SecretDeleted {
        /// Its namespace.
        namespace: Label,
        /// Its name.
        name: SmolStr,
    },
    /// A namespace has this policy.
    PolicySet {
        /// The namespace.
        namespace: Label,
        /// The rules.
        rules: Arc<EgressRules>,
        /// The namespace had sandboxes and no policy. They become [governed](crate::EgressOptions::governed).
        governs_existing: bool,
    },
    /// A namespace has no policy any more.
    PolicyDeleted(Label),
    /// The cluster has this authority.
    AuthoritySet(Arc<EgressAuthority>),
    /// The cluster has this default policy.
    DefaultPolicySet {
        /// The rules.
        rules: Arc<EgressRules>,
        /// The namespaces that become exempt from it.
        exempt: Vec<Label>,
    },
    /// The cluster has no default policy and no exemptions any more.
    DefaultPolicyDeleted,
    /// A namespace has neither a policy of its own nor the default.
    Exempted(Label),
    /// A namespace is subject to the default policy, and its sandboxes become governed.
    ExemptionEnded(Label),
    /// The cluster has a new authority. Sandboxes that have booted keep theirs, and warm instances are outdated.
    AuthorityRotated(Arc<EgressAuthority>),
}

impl EgressCommand {
    pub(crate) fn min_cluster_version(&self) -> u32 {
        match self {
            Self::RotateAuthority(_) => KEY_ROTATION_SINCE,
            Self::SetDefaultPolicy(_) | Self::Exempt(_) => DEFAULT_POLICY_SINCE,
            _ => EGRESS_NAMES_SINCE,
        }
    }

    /// The namespace of a command about a secret.
    pub(crate) fn secret_namespace(&self) -> Option<&Label> {
        match self {
            Self::SetSecret(NewSecret { namespace, .. }) | Self::DeleteSecret { namespace, .. } => {
                Some(namespace)
            }
            _ => None,
        }
    }
}

impl EgressEvent {
    pub(crate) fn min_cluster_version(&self) -> u32 {
        match self {
            Self::AuthorityRotated(_) => KEY_ROTATION_SINCE,
            Self::DefaultPolicySet { .. }
            | Self::DefaultPolicyDeleted
            | Self::Exempted(_)
            | Self::ExemptionEnded(_) => DEFAULT_POLICY_SINCE,
            _ => EGRESS_NAMES_SINCE,
        }
    }

    /// The namespace in whose history it appears.
    pub fn namespace(&self) -> Option<&Label> {
        match self {
            Self::SecretSet(secret) => Some(&secret.namespace),
            Self::SecretDeleted { namespace, .. }
            | Self::PolicySet { namespace, .. }
            | Self::Exempted(namespace)
            | Self::ExemptionEnded(namespace)
            | Self::PolicyDeleted(namespace) => Some(namespace),
            Self::AuthoritySet(_)
            | Self::AuthorityRotated(_)
            | Self::DefaultPolicySet { .. }
            | Self::DefaultPolicyDeleted => None,
        }
    }

    /// The name of the secret that it is about.
    pub fn secret_name(&self) -> Option<&str> {
        match self {
            Self::SecretSet(secret) => Some(&secret.name),
            Self::SecretDeleted { name, .. } => Some(name),
            _ => None,
        }
    }
}
