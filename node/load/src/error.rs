//! Why nothing could be measured.

use std::time::Duration;

use sandkeeper_client::ClientError;
use tokio::task::JoinError;

/// See the module. That single requests fail is a finding, not an error.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// Setup or cleanup failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A caller panicked.
    #[error("a benchmark task failed")]
    Caller(#[from] JoinError),
    /// A rate was set for the stream workload.
    #[error(
        "--rate cannot be used with the stream workload, which sends creates as fast as the cluster responds"
    )]
    Rate,
    /// Terminated sandboxes still exist, because their agents do not respond.
    #[error(
        "{left} sandboxes still exist {after:?} after they were terminated; list them with `sandkeeper list \
         --label {label}`"
    )]
    NotGone {
        /// How many.
        left: usize,
        /// How long it was waited.
        after: Duration,
        /// The label that they have.
        label: String,
    },
}
