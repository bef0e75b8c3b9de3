//! Agents and machines that die.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use sandkeeper_volumes::{Config, Volumes, clean_up};
use test_wait::eventually;

use crate::fixture::{CLUSTER, Fixture, VOLUME, plan_in, run};

/// Makes the test binary act as the agent that is killed, in the directory that the variable names.
const AGENT_DIR: &str = "SANDKEEPER_TEST_VOLUME_AGENT";

/// Mounts, writes and freezes without pause. Each number is written to the file "synced" once it is durable.
async fn run_agent(dir: &Path) -> anyhow::Result<()> {
    let volumes = Volumes::open(Config::new(dir.join("a"))).await?;
    volumes.recovered([(VOLUME.to_owned(), 1)]);
    let mut plan = plan_in(dir);
    volumes.apply(CLUSTER, plan.clone());
    let data = volumes.mount(VOLUME, 1).await?.path;
    // The loop ends by itself in case the test fails before it kills this process.
    for number in 1..10_000 {
        let name = format!("{}-{number}", std::process::id());
        File::create(data.join(&name))?.sync_all()?;
        fs::write(dir.join("synced.new"), name)?;
        fs::rename(dir.join("synced.new"), dir.join("synced"))?;
        plan.assignments[0].checkpoint_request = number;
        plan.assignments[0].next_sequence += 1;
        volumes.apply(CLUSTER, plan.clone());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

fn temporary_files(dir: &Path) -> Vec<PathBuf> {
    let entries = ["", "images", "copies"].into_iter().flat_map(|sub| fs::read_dir(dir.join(sub))).flatten();
    entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.extension() == Some("tmp".as_ref()))
        .collect()
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_killed_agent_leaves_nothing_frozen_and_loses_nothing() {
    if let Some(dir) = std::env::var_os(AGENT_DIR) {
        return run_agent(Path::new(&dir)).await.unwrap();
    }
    let mut fixture = Fixture::simulated().await;
    let synced = fixture.path("synced");
    for round in 0..16 {
        let mut agent = Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "a_killed_agent_leaves_nothing_frozen"])
            .env(AGENT_DIR, fixture.path(""))
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        // The first rounds kill it during the attach, and the later ones between freezes or during one.
        if round >= 8 {
            let prefix = format!("{}-", agent.id());
            eventually("a write", async || {
                fs::read_to_string(&synced).ok().filter(|name| name.starts_with(&prefix))
            })
            .await;
        }
        tokio::time::sleep(Duration::from_millis(5 + round % 8 * 9)).await;
        agent.kill().unwrap();
        agent.wait().unwrap();
        if let Ok(lock) = File::open(fixture.path("a/lock")) {
            eventually("the agent's programs to exit", async || lock.try_lock().ok()).await;
        }
        assert_eq!(fixture.leftovers().thaw(), [] as [PathBuf; 0], "round {round}");
    }

    fixture.switch_to("a").await;
    assert_eq!(temporary_files(&fixture.path("a")), [] as [PathBuf; 0]);
    assert_eq!(fixture.inventory().copies.len(), 1);
    let last = fixture.stop().await;
    assert_eq!(fixture.read(&last, &fs::read_to_string(synced).unwrap()).await, b"");
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_mount_survives_a_restart_which_thaws_it() {
    let mut fixture = Fixture::real().await;
    let dir = fixture.mount().await;
    fs::write(dir.join("file"), "before").unwrap();
    fixture.volumes.shutdown().await;
    run(Command::new("fsfreeze").arg("--freeze").arg(&dir));

    fixture.switch_to("a").await;
    assert_eq!(fixture.leftovers().thaw(), [] as [PathBuf; 0]);
    fixture.volumes.recovered([(VOLUME.to_owned(), 1)]);
    fs::write(dir.join("file"), "after").unwrap();
    assert_eq!(fixture.mount().await, dir);

    fixture.volumes.shutdown().await;
    run(Command::new("fsfreeze").arg("--freeze").arg(&dir));
    clean_up(&fixture.path("a")).unwrap();
    eventually("the loop devices to go", async || fixture.leftovers().is_empty()).await;
    fixture.switch_to("a").await;
    let last = fixture.stop().await;
    assert_eq!(fixture.read(&last, "file").await, b"after");
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn the_journal_that_a_power_cut_left_is_replayed_before_the_upload() {
    let mut fixture = Fixture::real().await;
    let dir = fixture.mount().await;
    fs::write(dir.join("file"), "synced").unwrap();
    File::open(dir.join("file")).unwrap().sync_all().unwrap();

    // Copying the files of a mounted volume gives what a power cut would leave.
    for sub in ["b/copies", "b/images"] {
        fs::create_dir_all(fixture.path(sub)).unwrap();
    }
    let has_xfs = fixture.path("a/images.xfs").exists();
    let images = if has_xfs { "a/images.xfs" } else { "a/images" };
    run(Command::new("cp").arg("-a").args(["a/copies", images, "b"].map(|name| fixture.path(name))));
    fixture.detach();
    fixture.volumes.shutdown().await;
    eventually("the loop devices to go", async || fixture.leftovers().is_empty()).await;

    fixture.switch_to("b").await;
    let last = fixture.stop().await;
    assert_eq!(fixture.read(&last, "file").await, b"synced");
    assert_eq!(fs::read(fixture.mount().await.join("file")).unwrap(), b"synced");
    fixture.stop().await;
    fixture.finish().await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn synced_data_survives_a_shutdown_of_the_file_system_for_images() {
    let mut fixture = Fixture::real().await;
    let agent = fixture.switch_to_small_disk().await;
    let file = fixture.mount().await.join("file");
    fs::write(&file, "synced").unwrap();
    File::open(&file).unwrap().sync_all().unwrap();

    run(Command::new("xfs_io").args(["-xc", "shutdown"]).arg(agent.join("images")));
    let last = fixture.stop().await;
    assert_eq!(fixture.read(&last, "file").await, b"synced");
}
