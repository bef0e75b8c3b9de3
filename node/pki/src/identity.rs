//! Who a certificate belongs to: the URI `spiffe://CLUSTER/PATH`.

use std::fmt::{self, Write as _};
use std::str::FromStr;

use crate::error::Error;

pub(crate) const SCHEME: &str = "spiffe://";
const MAX_NAME_BYTES: usize = 63;
const MAX_NODE_NAME_BYTES: usize = 255;

/// The role in a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Kind {
    /// A control node.
    Node,
    /// An agent.
    Agent,
    /// A client with the role `admin`.
    Admin,
    /// A client with the role `operator`.
    Operator,
    /// A client with the role `viewer`, of one namespace or of all.
    Viewer,
    /// A client with the role `gateway`.
    Gateway,
    /// A client with the role `user`, of one namespace.
    User,
}

impl Kind {
    const ALL: [Self; 7] =
        [Self::Node, Self::Agent, Self::Admin, Self::Operator, Self::Viewer, Self::Gateway, Self::User];

    /// The first segment of an identity's path.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Agent => "agent",
            Self::Admin => "admin",
            Self::Operator => "operator",
            Self::Viewer => "viewer",
            Self::Gateway => "gateway",
            Self::User => "user",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Kind {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text).ok_or_else(|| {
            Error::Invalid(format!(
                "the role {text:?} is not one of {}",
                Self::ALL.map(Self::as_str).join(", ")
            ))
        })
    }
}

/// The holder of a certificate. It is displayed as its URI.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The name that was chosen for the cluster's certificates. It is not the cluster ID.
    pub cluster: String,
    /// The role.
    pub kind: Kind,
    /// The namespace of a user, or of a viewer that has one.
    pub namespace: Option<String>,
    /// The node name, the agent ID or the client's name.
    pub id: String,
}

impl Identity {
    /// Parses a path such as `node/node-1`, `agent/worker-1` or `user/NAMESPACE/NAME`.
    pub fn from_path(cluster: &str, path: &str) -> Result<Self, Error> {
        check_cluster(cluster)?;
        let invalid = |why: &str| Error::Invalid(format!("invalid identity {path:?}: {why}"));
        let (kind, rest) =
            path.split_once('/').ok_or_else(|| invalid("expected ROLE/NAME, such as agent/worker-1"))?;
        let kind = kind.parse().map_err(|error: Error| invalid(&error.to_string()))?;
        let (namespace, id) = match (kind, rest.split_once('/')) {
            (Kind::User | Kind::Viewer, Some((namespace, id))) => (Some(namespace), id),
            (Kind::User, None) => return Err(invalid("expected user/NAMESPACE/NAME")),
            _ => (None, rest),
        };
        if namespace.is_some_and(|namespace| !is_name(namespace) || namespace.contains('.')) {
            return Err(invalid("the namespace must be a DNS label"));
        }
        let valid = match (kind, id.strip_suffix('*')) {
            // A control node may have any name.
            (Kind::Node, _) => {
                (1..=MAX_NODE_NAME_BYTES).contains(&id.len()) && !id.contains(char::is_control)
            }
            (Kind::Agent, Some(prefix)) => is_name(&format!("{prefix}0")),
            _ => is_name(id),
        };
        if !valid {
            return Err(invalid(&format!("the name {NAME_RULE}")));
        }
        Ok(Self {
            cluster: cluster.to_owned(),
            kind,
            namespace: namespace.map(str::to_owned),
            id: id.to_owned(),
        })
    }

    /// Parses `spiffe://CLUSTER/PATH`. Returns `None` for any other URI.
    pub fn from_uri(uri: &str) -> Option<Self> {
        let (cluster, path) = uri.strip_prefix(SCHEME)?.split_once('/')?;
        Self::from_path(cluster, &unescape(path)?).ok()
    }

    /// The identity without its cluster, such as `agent/worker-1`. Revocations name this.
    pub fn path(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("{}/{namespace}/{}", self.kind, self.id),
            None => format!("{}/{}", self.kind, self.id),
        }
    }

    /// Whether the holder may act as the agent `agent_id`. An ID that ends in `*` covers all IDs with that prefix.
    pub fn speaks_for(&self, agent_id: &str) -> bool {
        self.kind == Kind::Agent
            && self.id.strip_suffix('*').map_or(self.id == agent_id, |prefix| agent_id.starts_with(prefix))
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/", self.cluster)?;
        self.path().bytes().try_for_each(|byte| {
            if byte.is_ascii_alphanumeric() || b"-._/*".contains(&byte) {
                f.write_char(char::from(byte))
            } else {
                write!(f, "%{byte:02X}")
            }
        })
    }
}

const NAME_RULE: &str =
    "must have 1 to 63 of a-z, 0-9, '-' and '.', and start and end with a letter or digit";

fn is_name(text: &str) -> bool {
    let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.len() <= MAX_NAME_BYTES
        && text.starts_with(alphanumeric)
        && text.ends_with(alphanumeric)
        && text.chars().all(|c| alphanumeric(c) || c == '-' || c == '.')
}

pub(crate) fn check_cluster(name: &str) -> Result<(), Error> {
    if is_name(name) { Ok(()) } else { Err(Error::Invalid(format!("the cluster name {name:?} {NAME_RULE}"))) }
}

/// Reverses percent-encoding.
fn unescape(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}
