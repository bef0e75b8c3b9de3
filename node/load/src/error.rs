//! Why nothing could be measured.

use std::time::Duration;

use sandkeeper_client::ClientError;
use tokio::task::JoinError;

/// See the module. That single requests fail is a finding, not an error.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// What has to be there before and after a measurement could not be made or removed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A caller panicked.
    #[error("a benchmark task failed")]
    Caller(#[from] JoinError),
    /// A stream's creates go as fast as they are answered.
    #[error(
        "--rate cannot be used with the stream workload, which sends creates as fast as the cluster responds"
    )]
    Rate,
    /// Its agents do not answer.
    #[error(
        "{left} sandboxes still exist {after:?} after they were terminated; list them with `sandkeeper list \
         --label {label}`"
    )]
    NotGone {
        /// How many.
        left: usize,
        /// How long it was waited.
        after: Duration,
        /// What they bear.
        label: String,
    },
}
