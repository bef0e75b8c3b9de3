//! Runs blocking work without stalling a command's runtime.

use sandkeeper_async::try_blocking;

use crate::error::CliError;

/// Runs `work` on the blocking thread pool. Its error or its panic fails the command.
pub async fn blocking_or_fail<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, CliError> {
    Ok(try_blocking(work).await.map_err(anyhow::Error::new)??)
}
