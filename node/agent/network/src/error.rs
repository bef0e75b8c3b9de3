//! The errors of network operations.

use std::io;

use sandkeeper_agent_base::files::FileFault;

/// A network operation on this host failed.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct NetworkFault {
    what: String,
    #[source]
    pub(crate) source: io::Error,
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
