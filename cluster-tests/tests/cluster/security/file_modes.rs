//! Data directories and backups are private, and sandboxes keep the umask of their agent.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use cluster_tests::{Cluster, ClusterOptions};

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

/// Everything at and below `path` that the group or others can access.
fn shared(path: &Path) -> Vec<PathBuf> {
    let below = fs::read_dir(path).into_iter().flatten().flat_map(|entry| shared(&entry.unwrap().path()));
    // A temporary file may be gone by now.
    let is_shared = path.metadata().is_ok_and(|found| found.permissions().mode() & 0o077 != 0);
    below.chain(is_shared.then(|| path.to_owned())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn new_data_is_private_and_an_existing_directory_keeps_its_mode() {
    let mut cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let umask = status.lines().find_map(|line| line.strip_prefix("Umask:")).unwrap();
    cluster.cli("create web -- sleep 600").await;
    assert_eq!(cluster.cli("exec web -- umask").await.trim(), umask.trim());

    let [backup, restored] = ["backup.sk", "restored"].map(|name| cluster.folder().join(name));
    cluster.cli("cluster snapshot").await;
    cluster.cli(&format!("cluster backup {}", backup.display())).await;
    cluster
        .cli(&format!("cluster restore {} --name r --data-dir {}", backup.display(), restored.display()))
        .await;
    cluster.terminate_all().await;
    let data_dir = cluster.nodes[0].data_dir.clone();
    assert_eq!([&backup, &restored, &data_dir].map(|path| mode(path)), [0o600, 0o700, 0o700]);
    for directory in [&restored, &data_dir, &cluster.agents[0].data_dir] {
        assert_eq!(shared(directory), [""; 0].map(PathBuf::from));
    }

    // As an earlier release left it.
    cluster.stop_node(0);
    for directory in [&data_dir, &data_dir.join("snapshots")] {
        fs::set_permissions(directory, Permissions::from_mode(0o755)).unwrap();
    }
    assert!(!cluster.log_of(0).contains("chmod 700"));
    cluster.start_node(0);
    cluster.wait_ready().await;
    assert_eq!(mode(&data_dir), 0o755);
    assert!(cluster.log_of(0).contains("chmod 700"));
}
