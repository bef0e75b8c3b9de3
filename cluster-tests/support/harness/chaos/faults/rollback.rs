//! An agent's machine is restored from a snapshot of its disk, so its data directory goes back in time.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rand::RngExt;
use test_disks::Leftovers;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::Fault;
use crate::chaos::rig::{Rig, empty_directory};
use crate::chaos::volumes::notes::Rollback;
use crate::chaos::volumes::write_log::Runs;
use crate::{Process, liveness_log};

/// How long the kernel may take to release the loop devices of an agent that is powered off.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an agent runs between two restarts, which lets it register.
const BETWEEN_RESTARTS: Duration = Duration::from_secs(1);

/// An agent exits with this error if the start counter in its ledger is below the registered one.
const OLD_COUNTER: &str = "a newer process of agent";

/// Takes the snapshot at the start of the fault, and restores it at the end.
#[derive(Default)]
pub(super) struct RollBack {
    snapshot: Option<Snapshot>,
    /// How often the agent was restarted after the snapshot.
    restarts: u32,
}

/// Times are in hundredths of a second since boot.
struct Snapshot {
    agent: usize,
    directory: PathBuf,
    began: u64,
    ended: u64,
}

impl Snapshot {
    /// Copies the data directory while its disk is frozen. The copy is what a power cut would have left.
    fn take(rig: &Rig, agent: usize) -> anyhow::Result<Self> {
        let disk = &rig.agent_disks[agent];
        let (directory, began) = (disk.path().with_extension("snapshot"), liveness_log::now());
        let _frozen = disk.freeze();
        copy(&rig.cluster.agents[agent].data_dir, &directory)?;
        Ok(Self { agent, directory, began, ended: liveness_log::now() })
    }

    /// Powers the agent off, and starts it from the snapshot. Returns whether that undid a synced record.
    async fn restore(&self, rig: &mut Rig) -> anyhow::Result<bool> {
        let process = &rig.cluster.agents[self.agent];
        let (agent, data_dir) = (process.name.clone(), process.data_dir.clone());
        rig.sweep();
        block_in_place(|| rig.cluster.power_off_agent(self.agent));
        let is_released = async |_: &mut Rig| Leftovers::under(&data_dir).is_empty();
        ensure!(rig.wait(RELEASE_TIMEOUT, is_released).await, "{:?} remains", Leftovers::under(&data_dir));
        if rig.containers {
            block_in_place(|| remove_control_groups(&agent))?;
        }
        let powered_off_at = liveness_log::now();
        block_in_place(|| {
            // The names of the agent's control groups depend on the inode of the directory, so that stays.
            empty_directory(&data_dir)?;
            copy(&self.directory, &data_dir)?;
            fs::remove_dir_all(&self.directory).context("cannot remove the snapshot")
        })?;
        let revision = rig.catch_up().await?;
        let undone = block_in_place(|| has_synced_since(rig, &agent, self.ended));
        rig.oracle.remark(&format!("{agent} starts from its snapshot at revision {revision}"));
        rig.oracle.notes().rollbacks.push(Rollback { agent, saved_at: self.began, powered_off_at, revision });
        rig.cluster.start_agent(self.agent);
        Ok(undone)
    }
}

/// Does what a reboot does. The restored agent has no record of its newer sandboxes, and would leave their groups.
fn remove_control_groups(agent: &str) -> anyhow::Result<()> {
    let mut find = Command::new("find");
    find.args(["/sys/fs/cgroup", "-type", "d", "-path", &format!("*/sandkeeper/{agent}-*/*"), "-delete"]);
    // It also fails when another group disappears during the search.
    find.output().map(drop).context("cannot run find")
}

/// Does what a service manager does. Each start increases the counter, until the cluster accepts it.
async fn restart_if_refused(rig: &mut Rig, agent: usize) {
    let has_ended =
        async |rig: &mut Rig| rig.cluster.agents[agent].process.as_mut().is_some_and(Process::has_ended);
    if rig.wait(rig.within, has_ended).await
        && rig.cluster.agent_log(agent).lines().last().is_some_and(|line| line.contains(OLD_COUNTER))
    {
        rig.cluster.start_agent(agent);
    }
}

/// Copies the content of a directory, without the file systems that are mounted in it.
fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let mut command = Command::new("cp");
    command.args(["--archive", "--one-file-system", "--sparse=always"]).arg(from.join(".")).arg(to);
    let output = command.output().context("cannot run cp")?;
    ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Whether a sandbox on the agent has synced a record after `time`.
fn has_synced_since(rig: &Rig, agent: &str, time: u64) -> bool {
    let mut runs = Runs::default();
    rig.write_logs().inspect(|directory| runs.refresh(directory));
    let mut later = runs.by_name.values().filter(|run| !run.wrote.is_empty() && run.ended() > time);
    rig.oracle.with_fold(|fold| later.any(|run| fold.volumes().ran_on(run, agent)))
}

impl Fault for RollBack {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let agent = rig.some_agent_with_volumes();
            self.snapshot = Some(block_in_place(|| Snapshot::take(rig, agent))?);
            // After a restart, the snapshot also has an old start counter in its ledger.
            self.restarts = rig.rng.random_range(0..=2);
            for _ in 0..self.restarts {
                block_in_place(|| rig.cluster.kill_agent(agent));
                rig.cluster.start_agent(agent);
                sleep(BETWEEN_RESTARTS).await;
            }
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        async move {
            let Some(snapshot) = self.snapshot.take() else { return Ok(false) };
            let undone = snapshot.restore(rig).await?;
            for _ in 1..self.restarts {
                restart_if_refused(rig, snapshot.agent).await;
            }
            Ok(undone)
        }
        .boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        500..8_000
    }
}
