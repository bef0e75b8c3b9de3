//! SSH keys, the host key, and the commands and events about them. Variants are append-only.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::principal::Grants;
use super::quota::Quota;
use super::token::Login;
use crate::encoding::{digest_of, tags};
use crate::values::ids::{Digest, Label, Timestamp};
use crate::values::owner::Owner;

/// The first 64 bits of a key's SHA-256. It names a key, but does not authenticate one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SshKeyId(u64);

impl SshKeyId {
    /// The id of the key with this SHA-256.
    pub fn of(digest: &Digest) -> Self {
        Self(digest.0[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte)))
    }

    /// The id that the boxes of a subject carry, whichever of its keys has created them.
    pub(crate) fn of_subject(subject: &Owner) -> Self {
        Self::of(&digest_of(&("boxes", subject.id())))
    }

    /// The namespace that the key gets by signing up.
    pub(crate) fn namespace(self) -> Label {
        format!("ssh-{self}").parse().expect("hex digits are valid in a label")
    }
}

impl fmt::Display for SshKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for SshKeyId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_hex = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        u64::from_str_radix(text, 16).ok().filter(|_| is_hex).map(Self).ok_or("must be 16 hex digits")
    }
}

/// A public key, as the node that parsed it describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SshPublicKey {
    /// The SHA-256 of its wire encoding.
    pub digest: Digest,
    /// Such as `ssh-ed25519`.
    pub algorithm: SmolStr,
    /// The text after the key on its line.
    pub comment: SmolStr,
}

impl SshPublicKey {
    /// Its id.
    pub fn id(&self) -> SshKeyId {
        SshKeyId::of(&self.digest)
    }
}

/// How a key was registered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SshKeyOrigin {
    /// By an admin, or without credentials in an open cluster.
    Admin,
    /// By logging in.
    SignUp,
    /// With the token of this name. The key is removed with it.
    Token(SmolStr),
    /// With a certificate of this identity. The key is removed when that is revoked.
    Certificate(SmolStr),
    /// By a subject. The key lapses unless the subject keeps signing in, or when the rule changes.
    Login(Login),
}

/// A registered key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SshKey {
    /// The key.
    pub public: SshPublicKey,
    /// The namespace of its boxes.
    pub namespace: Label,
    /// What its boxes may do.
    pub grants: Grants,
    /// Whether it was added with a signature, or by an operator. None: [`Self::origin`] is no token or certificate, or
    /// the key was added before cluster version 11.
    #[serde(with = "tags::Verified")]
    pub verified: Option<bool>,
    /// The key whose boxes it reaches instead of having its own.
    #[serde(with = "tags::BoxesOf")]
    pub boxes_of: Option<SshKeyId>,
    /// Who owns it and its boxes. None: it was added before cluster version 19.
    #[serde(with = "tags::Owner")]
    pub owner: Option<Owner>,
    /// How it was registered.
    pub origin: SshKeyOrigin,
    /// When it was registered.
    pub created: Timestamp,
    /// When the credential that added it expires. From then on it counts as absent.
    pub expires: Option<Timestamp>,
}

impl SshKey {
    /// Whether it has not expired at `now`.
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }

    /// Who owns the boxes that it creates.
    pub fn boxes_owner(&self) -> Owner {
        self.owner.clone().unwrap_or_else(|| match &self.origin {
            SshKeyOrigin::Token(name) => Owner::token(name),
            SshKeyOrigin::Certificate(identity) => Owner::certificate(identity),
            _ => Owner::ssh_key(self.boxes_of.unwrap_or(self.public.id())),
        })
    }

    /// Whether a subject has added it, and it reaches the boxes that all of the subject's keys share.
    pub fn is_personal(&self) -> bool {
        matches!(&self.origin, SshKeyOrigin::Login(login) if self.boxes_of == Some(SshKeyId::of_subject(&login.subject)))
    }

    /// Whether a user added it without a signature, so that it may be somebody else's.
    pub fn is_unverified(&self) -> bool {
        self.verified == Some(false)
    }
}

/// The seed of the Ed25519 key that all gateways present.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SshHostKey {
    /// Created by a node without a secrets key.
    Plain([u8; 32]),
    /// Encrypted with the secrets key.
    Sealed(String),
}

impl fmt::Debug for SshHostKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SshHostKey(..)")
    }
}

/// A command about SSH keys. The outcome is [`crate::Outcome::Done`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SshCommand {
    /// Register a key.
    Add {
        /// The namespace.
        namespace: Label,
        /// The key.
        key: SshPublicKey,
        /// See [`SshKey::boxes_of`]. None: a registered key keeps its boxes.
        #[serde(with = "tags::BoxesOf")]
        boxes_of: Option<SshKeyId>,
        /// When the caller's certificate expires, which the state does not know.
        certificate_expires: Option<Timestamp>,
    },
    /// Remove a key.
    Remove {
        /// The namespace that it must belong to. None: any.
        namespace: Option<Label>,
        /// The key.
        id: SshKeyId,
    },
    /// Register an unknown key for a namespace of its own.
    SignUp {
        /// The key.
        key: SshPublicKey,
        /// The quota of the namespace, unless it has one from an earlier signup.
        quota: Quota,
    },
    /// Set the host key, if the current one is `replaces`.
    SetHostKey {
        /// The new key.
        key: SshHostKey,
        /// The current key: the seed of `key`, sealed with an older secrets key. None: there is no host key yet.
        replaces: Option<SshHostKey>,
    },
    /// Like [`Self::Add`], for a caller who has signed with the private key.
    AddSigned {
        /// The namespace.
        namespace: Label,
        /// The key.
        key: SshPublicKey,
        /// See [`SshKey::boxes_of`]. None: a registered key keeps its boxes.
        #[serde(with = "tags::BoxesOf")]
        boxes_of: Option<SshKeyId>,
        /// When the caller's certificate expires.
        certificate_expires: Option<Timestamp>,
    },
}

/// An event about SSH keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SshEvent {
    /// A key is registered. It replaces an earlier registration of the same key.
    KeyAdded(SshKey),
    /// A key is removed.
    KeyRemoved {
        /// Its namespace.
        namespace: Label,
        /// The key.
        id: SshKeyId,
    },
    /// The empty namespace of a removed key is no longer reserved for it.
    SignUpForgotten(SshKeyId),
    /// The cluster has this host key.
    HostKeySet(SshHostKey),
}

impl SshEvent {
    /// The namespace in whose history it appears.
    pub fn namespace(&self) -> Option<&Label> {
        match self {
            Self::KeyAdded(SshKey { namespace, .. }) | Self::KeyRemoved { namespace, .. } => Some(namespace),
            Self::SignUpForgotten(_) | Self::HostKeySet(_) => None,
        }
    }
}
