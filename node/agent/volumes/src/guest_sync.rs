//! Lets a virtual machine write out its caches before its disk is checkpointed.

use std::pin::Pin;
use std::sync::OnceLock;
use std::time::Duration;

/// How long a checkpoint waits for a guest. After that it has only what the guest has already written.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

type Hook = Box<dyn Fn(&str, i64) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// The hook that makes the user of an attachment sync.
#[derive(Default)]
pub(crate) struct GuestSync(OnceLock<Hook>);

impl GuestSync {
    /// Only the first call has an effect.
    pub(crate) fn set(&self, hook: Hook) {
        self.0.get_or_init(|| hook);
    }

    pub(crate) async fn run(&self, volume_id: &str, attachment: i64) {
        let Some(hook) = self.0.get() else { return };
        if tokio::time::timeout(SYNC_TIMEOUT, hook(volume_id, attachment)).await.is_err() {
            tracing::warn!(volume_id, "the guest did not sync in time; checkpointing what it has written");
        }
    }
}
