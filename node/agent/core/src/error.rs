//! The errors that stop an agent.

use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::ledger::LedgerError;
use sandkeeper_agent_runtimes::runtime::RuntimeFault;

/// Why an agent could not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The ledger is in use, belongs to another agent, is damaged, or is not writable.
    #[error("cannot use the agent's ledger")]
    Ledger(#[from] LedgerError),
    /// An operation in the data directory failed.
    #[error("cannot use the agent's data directory")]
    Files(#[from] FileFault),
    /// The agent has no usable certificate.
    #[error(transparent)]
    Certificate(#[from] sandkeeper_enrolment::EnrolmentError),
    /// The runtime failed.
    #[error("the runtime failed")]
    Runtime(#[from] RuntimeFault),
    /// A control node rejected this agent permanently.
    #[error("control node {server} rejected this agent: {reason}")]
    SentAway {
        /// The control node's address.
        server: String,
        /// The reason that it gave.
        reason: String,
    },
}
