//! SIGKILL of an agent in the middle of a volume operation.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::RngExt;
use sandkeeper_client::v1::Phase;
use test_disks::Leftovers;
use tokio::task::block_in_place;

use super::Fault;
use crate::chaos::rig::Rig;
use crate::chaos::volumes::objects::uploads;

/// How long the fault waits for its trigger.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval. A freeze lasts only a few milliseconds.
const POLL: Duration = Duration::from_micros(500);

/// The name in the command line of the process that an agent starts for a freeze.
const FREEZE_HELPER: &str = "sandkeeper-freeze";

/// The offset of `s_feature_incompat` on an ext4 device, and its flag `needs_recovery`.
const INCOMPATIBLE_FEATURES: u64 = 1024 + 0x60;
const NEEDS_RECOVERY: u8 = 0x4;

/// What the agent is doing when it is killed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Moment {
    /// A new loop device exists, and a sandbox with a volume is starting.
    Attach,
    /// A mounted volume is frozen.
    Freeze,
    /// A new upload has no manifest yet.
    Upload,
}

/// Kills an agent at a moment, and restarts it.
pub(super) struct AimedKill {
    moment: Moment,
    killed: Option<usize>,
    /// The loop devices' files, or the uploads, that existed before the fault.
    old: BTreeSet<PathBuf>,
}

impl AimedKill {
    pub(super) fn at(moment: Moment) -> Self {
        Self { moment, killed: None, old: BTreeSet::new() }
    }

    /// The index of an agent that is at the moment now.
    fn target(&mut self, rig: &Rig) -> Option<usize> {
        let agents = &rig.cluster.agents;
        let owner = |path: &Path| agents.iter().position(|agent| path.starts_with(&agent.data_dir));
        match self.moment {
            Moment::Attach => {
                let files = loop_files(rig);
                self.old.retain(|file| files.contains(file));
                let starting = |agent: &usize| is_starting_a_writer(rig, &agents[*agent].name);
                files.difference(&self.old).filter_map(|file| owner(file)).find(starting)
            }
            Moment::Freeze => {
                let mut mounts = Leftovers::under(rig.cluster.folder()).mounts.into_iter();
                owner(&mounts.find(|mount| mount.kind == "ext4" && is_frozen(&mount.source))?.target)
            }
            Moment::Upload => {
                let all = uploads(&rig.cluster.store_dir());
                // The uploads of blobs never have a manifest, and belong to no volume.
                let mut unfinished =
                    all.difference(&self.old).filter(|upload| !upload.join("manifest").exists());
                let pin = unfinished.find_map(|upload| {
                    let volume_id = upload.parent()?.file_name()?.to_str()?;
                    rig.oracle.with_fold(|fold| fold.volumes().volumes.get(volume_id)?.pin.clone())
                })?;
                agents.iter().position(|agent| agent.name == pin)
            }
        }
    }

    /// Waits for the moment. The agent is stopped first, and continues if the moment has passed by then.
    fn kill(&mut self, rig: &mut Rig) -> anyhow::Result<()> {
        self.old = loop_files(rig).into_iter().chain(uploads(&rig.cluster.store_dir())).collect();
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if let Some(agent) = self.target(rig) {
                let process =
                    rig.cluster.agents[agent].process.as_ref().context("the agent is not running")?;
                process.signal(Signal::SIGSTOP);
                std::thread::sleep(POLL);
                if self.target(rig) == Some(agent) {
                    // The helper would thaw the volume. Without it, the restarted agent has to.
                    if rig.rng.random_bool(0.5) {
                        kill_freeze_helpers(process.pid());
                    }
                    rig.cluster.kill_agent(agent);
                    self.killed = Some(agent);
                    return Ok(());
                }
                process.signal(Signal::SIGCONT);
            }
            std::thread::sleep(POLL);
        }
        anyhow::bail!("no agent was caught within {TIMEOUT:?}")
    }
}

/// Kills the agent's children that freeze and thaw volumes. The agent is stopped, so their ids are not reused.
fn kill_freeze_helpers(agent: u32) {
    for thread in fs::read_dir(format!("/proc/{agent}/task")).into_iter().flatten().flatten() {
        let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace().filter_map(|child| child.parse().ok()) {
            if fs::read_to_string(format!("/proc/{child}/cmdline"))
                .is_ok_and(|line| line.contains(FREEZE_HELPER))
            {
                // It may have exited.
                let _ = kill(Pid::from_raw(child), Signal::SIGKILL);
            }
        }
    }
}

fn loop_files(rig: &Rig) -> BTreeSet<PathBuf> {
    Leftovers::under(rig.cluster.folder()).loop_devices.into_iter().map(|found| found.file).collect()
}

fn is_starting_a_writer(rig: &Rig, agent: &str) -> bool {
    rig.oracle.with_fold(|fold| {
        let mut writers = fold.live().map(|record| &record.seen).filter(|seen| !seen.volumes.is_empty());
        writers.any(|seen| seen.phase() == Phase::Allocated && seen.agent_id == agent)
    })
}

/// A mounted ext4 clears `needs_recovery` only while it is frozen.
fn is_frozen(device: &Path) -> bool {
    let mut features = [0];
    let read = File::open(device).and_then(|file| file.read_exact_at(&mut features, INCOMPATIBLE_FEATURES));
    read.is_ok() && features[0] & NEEDS_RECOVERY == 0
}

impl Fault for AimedKill {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        futures::future::ready(block_in_place(|| self.kill(rig))).boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        if let Some(agent) = self.killed {
            rig.cluster.start_agent(agent);
        }
        futures::future::ready(Ok(self.killed.is_some())).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        100..9_000
    }
}
