//! Who owns a sandbox, a volume, a snapshot, a job or an SSH key.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};

use crate::values::ids::Label;

const TOKEN: &str = "token";
const CERTIFICATE: &str = "certificate";
const SSH_KEY: &str = "key";
/// The longest part of an id after its kind. OpenID Connect allows 255 bytes for a subject.
const MAX_LOCAL_ID_BYTES: usize = 320;

/// A subject of an issuer, or the holder of a token, a certificate or an SSH key. Cheap to clone.
///
/// A person's name may change, so compare owners with [`Self::is`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Owner(Arc<Names>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Names {
    id: SmolStr,
    name: SmolStr,
}

impl Owner {
    /// The kinds of ids that are no issuer's name.
    pub(crate) const RESERVED_KINDS: [&str; 3] = [TOKEN, CERTIFICATE, SSH_KEY];

    fn new(kind: &str, local_id: impl fmt::Display, name: &str) -> Self {
        Self(Arc::new(Names { id: format_smolstr!("{kind}:{local_id}"), name: name.into() }))
    }

    /// The holder of the token with this name. A rotation does not change it.
    pub fn token(name: &str) -> Self {
        Self::new(TOKEN, name, "")
    }

    /// The holder of the certificates of an identity, such as `admin/ops`.
    pub fn certificate(identity: &str) -> Self {
        Self::new(CERTIFICATE, identity, "")
    }

    /// The holder of an SSH key that belongs to no other credential.
    pub(crate) fn ssh_key(id: impl fmt::Display) -> Self {
        Self::new(SSH_KEY, id, "")
    }

    /// The subject `sub` of an issuer. `name` may be empty.
    pub fn subject(issuer: &Label, sub: &str, name: &str) -> Self {
        Self::new(issuer.as_str(), sub, name)
    }

    /// `ISSUER:SUBJECT`, `token:NAME`, `certificate:IDENTITY` or `key:ID`.
    pub fn id(&self) -> &str {
        &self.0.id
    }

    /// What its issuer called it at the time, usually an email address. It may be empty, and identifies nobody.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The same owner with another name.
    #[must_use]
    pub fn named(&self, name: &str) -> Self {
        Self(Arc::new(Names { id: self.0.id.clone(), name: name.into() }))
    }

    /// Whether both have the same id.
    pub fn is(&self, other: &Self) -> bool {
        self.0.id == other.0.id
    }

    fn local_id(&self, kind: &str) -> Option<&str> {
        self.id().strip_prefix(kind)?.strip_prefix(':')
    }

    /// The name of its issuer, if it is a subject.
    pub fn issuer(&self) -> Option<&str> {
        self.id().split(':').next().filter(|kind| !Self::RESERVED_KINDS.contains(kind))
    }

    /// The identity of its certificates, if it is their holder.
    pub fn certificate_identity(&self) -> Option<&str> {
        self.local_id(CERTIFICATE)
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            "" => f.write_str(self.id()),
            name => write!(f, "{name} ({})", self.id()),
        }
    }
}

impl FromStr for Owner {
    type Err = &'static str;

    /// Parses an id.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_valid = |(kind, local_id): &(&str, &str)| {
            kind.parse::<Label>().is_ok()
                && (1..=MAX_LOCAL_ID_BYTES).contains(&local_id.len())
                && !local_id.contains(char::is_control)
        };
        let parts = text.split_once(':').filter(is_valid);
        let (kind, local_id) =
            parts.ok_or("must be ISSUER:SUBJECT, token:NAME, certificate:IDENTITY or key:ID")?;
        Ok(Self::new(kind, local_id, ""))
    }
}

/// Whose resources a caller reaches within the namespaces that it may see. The default is everybody's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach(Option<Owner>);

impl Reach {
    /// The resources of this owner, and those without one.
    pub fn only(owner: Owner) -> Self {
        Self(Some(owner))
    }

    /// The only owner that it includes, if there is such a limit.
    pub fn limit(&self) -> Option<&Owner> {
        self.0.as_ref()
    }

    /// Whether it includes a resource with this owner.
    pub fn includes(&self, owner: Option<&Owner>) -> bool {
        self.includes_id(owner.map(Owner::id))
    }

    /// Like [`Self::includes`], for the id of an owner.
    pub fn includes_id(&self, id: Option<&str>) -> bool {
        self.0.as_ref().zip(id).is_none_or(|(own, id)| own.id() == id)
    }
}
