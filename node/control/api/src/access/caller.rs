//! The identity of a caller.

use std::fmt;
use std::sync::Arc;

use sandkeeper_pki::CertificateInfo;
use sandkeeper_statemachine::{AgentId, Principal};
use tonic::Request;

/// The identity of a caller. The authorization layer adds it to the extensions of every request that it admits.
#[derive(Clone, Debug, Default)]
pub(crate) enum Caller {
    /// A caller without credentials.
    #[default]
    Anonymous,
    /// A person or program with a token or a client certificate.
    Client(Arc<Principal>),
    /// An agent. The certificate has an identity.
    Agent(Arc<CertificateInfo>),
    /// Another control node. The certificate has an identity.
    Node(Arc<CertificateInfo>),
}

impl Caller {
    /// The caller of a request.
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        request.extensions().get::<Self>().cloned().unwrap_or_default()
    }
}

/// Whether the holder of a certificate may act as this agent.
pub(crate) fn speaks_for(certificate: &CertificateInfo, agent: &AgentId) -> bool {
    certificate.identity.as_ref().is_some_and(|identity| identity.speaks_for(agent.as_str()))
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => f.write_str("a caller without credentials"),
            Self::Client(principal) => principal.fmt(f),
            Self::Agent(certificate) | Self::Node(certificate) => match &certificate.identity {
                Some(identity) => write!(f, "certificate {}", identity.path()),
                None => f.write_str("a certificate"),
            },
        }
    }
}
