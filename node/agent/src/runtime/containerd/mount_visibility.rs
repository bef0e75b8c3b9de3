//! Checks whether containerd can see the agent's mounts. A container joins its network by path. If containerd's mount
//! namespace lacks `/run/netns`, runc reports only that a helper process died.

use std::path::{Path, PathBuf};

use tokio::net::UnixStream;

use crate::netns;

/// The reason why containers cannot join the namespace at `network`. `None`: containerd can see it, or that is
/// unknown.
pub(super) async fn hidden_network(address: &Path, network: &Path) -> Option<String> {
    let pid = UnixStream::connect(address).await.ok()?.peer_cred().ok()?.pid()?;
    let root = PathBuf::from(format!("/proc/{pid}/root"));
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
