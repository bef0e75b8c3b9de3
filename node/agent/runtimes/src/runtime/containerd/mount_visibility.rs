//! Checks whether containerd can see the agent's mounts. A container gets its network and its volumes by path. If
//! containerd's mount namespace lacks them, runc reports only that a helper process died or that a file is missing.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sandkeeper_agent_base::netns;
use sandkeeper_async::blocking;
use tokio::net::UnixStream;

/// containerd's process id, and its root directory as the agent sees it.
async fn containerd_root(address: &Path) -> Option<(i32, PathBuf)> {
    let pid = UnixStream::connect(address).await.ok()?.peer_cred().ok()?.pid()?;
    Some((pid, PathBuf::from(format!("/proc/{pid}/root"))))
}

/// The reason why containers cannot join the namespace at `network`. `None`: containerd can see it, or that is
/// unknown.
pub(super) async fn hidden_network(address: &Path, network: &Path) -> Option<String> {
    let (pid, root) = containerd_root(address).await?;
    let is_seen = netns::exists(&root.join(network.strip_prefix("/").ok()?)).ok()?;
    let dir = network.parent()?.display();
    // A containerd that has just exited sees nothing.
    (!is_seen && root.exists()).then(|| {
        format!(
            "containerd (process {pid}) runs in its own mount namespace and cannot see the sandbox's \
             network; share {dir} between containerd and the agent, or restart containerd"
        )
    })
}

/// The reason why containers cannot use the volume at `source`. `None`: containerd can see it, or that is unknown.
pub(super) async fn hidden_volume(address: &Path, source: &Path) -> Option<String> {
    let (pid, root) = containerd_root(address).await?;
    let theirs = root.join(source.strip_prefix("/").ok()?);
    let ours = source.to_owned();
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    blocking(move || device(&theirs) != device(&ours) && root.exists()).await.then(|| {
        format!(
            "containerd (process {pid}) runs in another mount namespace and cannot see the sandbox's volumes; \
             run both in one namespace, or make the agent's data directory a shared mount and restart containerd"
        )
    })
}
