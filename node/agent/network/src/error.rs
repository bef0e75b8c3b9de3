//! The errors of network operations.

use std::io;

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::FileFault;

/// A network operation on this host failed.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct NetworkFault {
    what: String,
    #[source]
    source: io::Error,
}

impl NetworkFault {
    /// For `map_err`: `what` says which operation has failed.
    pub(crate) fn wrap(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self { what: what.into(), source }
    }
}

impl From<FileFault> for NetworkFault {
    fn from(fault: FileFault) -> Self {
        Self { what: fault.to_string(), source: fault.source }
    }
}

/// Why this host cannot give a sandbox its network. The message is for users, and includes the cause.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SetupError(String);

impl SetupError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }

    /// The fault and its direct cause.
    pub(crate) fn with_source(fault: impl Into<NetworkFault>) -> Self {
        let NetworkFault { what, source } = fault.into();
        Self(format!("{what}: {source}"))
    }

    /// The fault and the whole chain of its causes.
    pub(crate) fn with_causes(fault: &NetworkFault) -> Self {
        Self(with_causes(fault))
    }
}
