//! A mount namespace without the sandboxes' networks, which the starts of a burst share.
//!
//! Each start copies a mount table, and the host's has an entry for every sandbox's network.

use std::fs::File;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use sandkeeper_agent_base::netns;
use tokio::sync::Mutex;

/// How long further starts may join a namespace. It must not keep old mounts of the host for long.
const MAX_AGE: Duration = Duration::from_millis(250);

/// The newest namespace, and when it was created.
#[derive(Debug, Default)]
pub(super) struct ShortMounts(Mutex<Option<(Weak<File>, Instant)>>);

impl ShortMounts {
    /// A namespace that may lack the host's latest mounts. It ends with the last reference.
    pub(super) async fn share(&self) -> Option<Arc<File>> {
        let mut newest = self.0.lock().await;
        let recent = newest.as_ref().filter(|(_, created)| created.elapsed() < MAX_AGE);
        if let Some(namespace) = recent.and_then(|(namespace, _)| namespace.upgrade()) {
            return Some(namespace);
        }
        let created = netns::on_a_thread(|| {
            sandkeeper_agent_base::overlay::unshare_mounts()?;
            // It is not a mount point before the first network.
            let _ = nix::mount::umount2(&netns::path(""), nix::mount::MntFlags::MNT_DETACH);
            File::open("/proc/thread-self/ns/mnt")
        });
        let namespace = Arc::new(created.await.ok()?);
        *newest = Some((Arc::downgrade(&namespace), Instant::now()));
        Some(namespace)
    }
}
