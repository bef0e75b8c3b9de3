//! Principals, their roles and their grants.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::encoding::tags;
use crate::values::ids::{Digest, Label, Timestamp};
use crate::values::owner::Owner;

/// What a principal may do. Variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Role {
    /// Everything.
    Admin,
    /// The fleet, the control nodes and all namespaces, but not tokens or backups.
    Operator,
    /// The sandboxes and volumes of one namespace.
    User,
    /// Reads, without environment values.
    Viewer,
    /// Nothing by itself. It acts as a [`Role::User`] of any namespace.
    Gateway,
    /// Obtains an agent's certificate.
    JoinAgent,
    /// Obtains a control node's certificate.
    JoinNode,
}

impl Role {
    /// Its name in messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Operator => "operator",
            Self::User => "user",
            Self::Viewer => "viewer",
            Self::Gateway => "gateway",
            Self::JoinAgent => "join-agent",
            Self::JoinNode => "join-node",
        }
    }

    /// For a join token, the kind of identity that it obtains.
    pub fn joins_as(self) -> Option<&'static str> {
        match self {
            Self::JoinAgent => Some("agent"),
            Self::JoinNode => Some("node"),
            _ => None,
        }
    }
}

/// Rights that weaken the isolation from an agent's machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grants {
    /// Sandboxes may share the host's network.
    pub host_network: bool,
    /// Sandboxes may choose their host ports.
    pub host_ports: bool,
    /// Sandboxes may run containers of their own.
    #[serde(with = "tags::Nesting")]
    pub nesting: Option<()>,
    /// Sandboxes may have devices, which exposes their drivers. No other grant includes this one.
    #[serde(with = "tags::Devices")]
    pub devices: Option<()>,
    /// Sandboxes may run programs directly on the host. This includes `host_network` and `nesting`.
    pub process: bool,
}

impl Grants {
    /// An admin's grants. `nesting` is only implied, and `devices` comes with the role, so that every cluster version can store
    /// and forward them.
    pub const ALL: Self =
        Self { host_network: true, host_ports: true, nesting: None, devices: None, process: true };

    /// How sandboxes that are created with these grants must be isolated.
    pub fn isolation(self) -> Option<Isolation> {
        let isolation = if self.host_network { Isolation::Runtime } else { Isolation::RuntimeAndNetwork };
        (!self.process).then_some(isolation)
    }

    /// The grants that both `self` and `limit` give.
    #[must_use]
    pub fn limited_to(self, limit: Self) -> Self {
        let may_nest = self.allows_nesting() && limit.allows_nesting();
        Self {
            host_network: self.allows_host_network() && limit.allows_host_network(),
            host_ports: self.host_ports && limit.host_ports,
            nesting: self.nesting.or(limit.nesting).filter(|()| may_nest),
            devices: self.devices.and(limit.devices),
            process: self.process && limit.process,
        }
    }

    /// Whether these grants allow everything that `other` does.
    pub(crate) fn includes(self, other: Self) -> bool {
        (self.allows_host_network() || !other.host_network)
            && (self.host_ports || !other.host_ports)
            && (self.allows_nesting() || other.nesting.is_none())
            && (self.devices.is_some() || other.devices.is_none())
            && (self.process || !other.process)
    }

    fn allows_host_network(self) -> bool {
        self.host_network || self.process
    }

    pub(crate) fn allows_nesting(self) -> bool {
        self.nesting.is_some() || self.process
    }

    /// The names of the grants, as the command line takes them.
    pub(crate) fn names(self) -> impl Iterator<Item = &'static str> {
        let all = [
            (self.host_network, "host-network"),
            (self.host_ports, "host-ports"),
            (self.process, "process"),
            (self.nesting.is_some(), "nesting"),
            (self.devices.is_some(), "devices"),
        ];
        all.into_iter().filter_map(|(has, name)| has.then_some(name))
    }
}

/// What every placement of a sandbox must provide, because its creator lacked a grant. Variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Isolation {
    /// A runtime that hides the host's files.
    Runtime,
    /// Such a runtime, and a network other than the host's.
    RuntimeAndNetwork,
}

/// How a principal has authenticated. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Credential {
    /// With a token.
    Token(TokenProof),
    /// With a client certificate.
    Certificate {
        /// The path of its identity, such as `admin/ops`.
        identity: SmolStr,
        /// When the identity was given the first certificate of this chain of renewals.
        enrolled: Timestamp,
    },
}

/// The first half of a token's hash. Unlike a name, it does not pass to a later token. It authenticates nobody.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenId(u128);

impl TokenId {
    pub(crate) fn from_hash(hash: &Digest) -> Self {
        Self(hash.0[..16].iter().fold(0, |id, byte| id << 8 | u128::from(*byte)))
    }

    /// The lowest hash with this id.
    pub(crate) fn first_hash(self) -> [u8; 32] {
        let mut hash = [0; 32];
        hash[..16].copy_from_slice(&self.0.to_be_bytes());
        hash
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for TokenId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u128::from_str_radix(text, 16).map(Self)
    }
}

/// Shows that a node has seen a token's secret. It is the hash of the secret, and the state has the hash of the proof.
/// The state therefore yields no proof, and a proof yields no secret.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenProof([u8; 32]);

impl TokenProof {
    /// The proof of a secret. Secrets are 256 random bits, so a fast hash is enough.
    pub fn of(secret: &str) -> Self {
        Self(*blake3::hash(secret.as_bytes()).as_bytes())
    }

    /// The token's hash, which the state stores.
    pub fn hash(&self) -> Digest {
        Digest(*blake3::hash(&self.0).as_bytes())
    }

    /// The id of the token, if this is its first secret.
    pub fn token_id(&self) -> TokenId {
        TokenId::from_hash(&self.hash())
    }
}

impl fmt::Debug for TokenProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenProof(..)")
    }
}

/// An authenticated client. It travels with a forwarded command, and is never stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principal {
    /// The name of the token, or the id in the certificate.
    pub name: SmolStr,
    /// How it has authenticated.
    pub credential: Credential,
    /// Its role in this call. A gateway that acts for someone is a [`Role::User`].
    pub role: Role,
    /// The only namespace that it may see. None: all.
    pub namespace: Option<Label>,
    /// Its grants.
    pub grants: Grants,
    /// The subject whose login it uses.
    #[serde(with = "tags::Login")]
    pub subject: Option<Owner>,
    /// For a gateway that acts as a user: the owner of the token or SSH key that it has admitted.
    #[serde(with = "tags::ActsFor")]
    pub acts_for: Option<Owner>,
    /// The identity that it claims to act for.
    pub on_behalf_of: Option<SmolStr>,
}

impl Principal {
    /// Whether it may see the resources of a namespace.
    pub fn sees(&self, namespace: &Label) -> bool {
        self.namespace.as_ref().is_none_or(|own| own == namespace)
    }

    /// Whether it may create and enter sandboxes that have devices.
    pub fn may_use_devices(&self) -> bool {
        self.role == Role::Admin || self.grants.devices.is_some()
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.credential {
            _ if let Some(subject) = &self.subject => write!(f, "login {subject}")?,
            Credential::Token(_) => write!(f, "token {}", self.name)?,
            Credential::Certificate { identity, .. } => write!(f, "certificate {identity}")?,
        }
        self.on_behalf_of.as_ref().map_or(Ok(()), |other| write!(f, " for {other}"))
    }
}
