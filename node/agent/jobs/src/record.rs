//! The stored result of a job or a build. It need not survive a reboot, because no sandbox does.

use std::path::PathBuf;

use prost::Message;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::{self, Durability};
use sandkeeper_agent_runtimes::runtime::JobError;
use sandkeeper_async::blocking;

/// A file in the sandbox's directory.
pub(super) struct Record(pub(super) PathBuf);

impl Record {
    /// A file that a power cut has damaged reads as the default.
    pub(super) async fn load<T: Message + Default>(&self) -> Result<Option<T>, JobError> {
        let path = self.0.clone();
        let content =
            blocking(move || files::read_if_there(&path)).await.map_err(|fault| with_causes(&fault))?;
        Ok(content.map(|content| T::decode(content.as_slice()).unwrap_or_default()))
    }

    pub(super) async fn store(&self, result: &impl Message) -> Result<(), JobError> {
        let path = self.0.clone();
        let content = result.encode_to_vec();
        let stored = blocking(move || files::replace(&path, &content, Durability::UntilReboot)).await;
        stored.map_err(|fault| with_causes(&fault).into())
    }

    /// Stores the final result, which is reported even if that fails.
    pub(super) async fn finish(&self, result: &impl Message) {
        if let Err(error) = self.store(result).await {
            tracing::warn!(
                error = error.reason,
                "the result of a job or build will not survive a restart of the agent"
            );
        }
    }
}
