//! An agent whose disk is restored from a snapshot.

use std::path::Path;
use std::process::Command;

use cluster_tests::{Cluster, ClusterOptions};
use sandkeeper_client::v1;

use super::steps::{
    FILE, HOME, assert_contains, checkpoint, create, exec, finish, options, read, read_snapshot, sandbox,
    wait_salvaged, write,
};

fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Copies the volume directory of a running agent, as a snapshot of its disk would have it.
fn snapshot_volumes(from: &Path, to: &Path) {
    // The images have a file system of their own unless the directory has reflinks.
    let images = from.join("images.xfs").exists().then(|| from.join("images"));
    if let Some(images) = &images {
        run(Command::new("fsfreeze").arg("--freeze").arg(images));
    }
    let copied =
        Command::new("cp").args(["-a", "--one-file-system", "--sparse=always"]).args([from, to]).status();
    if let Some(images) = &images {
        run(Command::new("fsfreeze").arg("--unfreeze").arg(images));
    }
    assert!(copied.unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn a_copy_from_before_the_last_checkpoint_becomes_a_snapshot_and_never_the_head() {
    let mut cluster = Cluster::start_with(ClusterOptions { agents: 1, ..options() }).await;
    let created = create(&cluster, "dev", HOME).await;
    let monday = write(&cluster, "dev", FILE).await;
    checkpoint(&cluster, "dev.home").await;
    exec(&cluster, "dev", &format!("sync -f {FILE}")).await;
    let (volumes, snapshot) = (cluster.agents[0].data_dir.join("volumes"), cluster.folder().join("monday"));
    snapshot_volumes(&volumes, &snapshot);
    let tuesday = write(&cluster, "dev", FILE).await;
    checkpoint(&cluster, "dev.home").await;

    cluster.power_off_agent(0);
    std::fs::remove_dir_all(&volumes).unwrap();
    std::fs::rename(snapshot, volumes).unwrap();
    cluster.start_agent(0);
    cluster.wait_phase(&created.sandbox_id, v1::Phase::Failed).await;
    let salvaged = wait_salvaged(&cluster, "dev.home").await;
    assert_contains(
        &cluster.cli("history --volume dev.home").await,
        &["gone back in time", "continues from"],
    );

    cluster.cli("start dev --wait").await;
    assert_eq!(read(&cluster, "dev", FILE).await, tuesday);
    assert_eq!(sandbox(&cluster, "dev").await.phase(), v1::Phase::Running);
    assert_eq!(read_snapshot(&cluster, &salvaged.name).await, monday);
    finish(&cluster).await;
}
