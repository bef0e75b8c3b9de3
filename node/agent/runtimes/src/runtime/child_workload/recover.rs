//! Finds the sandboxes that exist when the agent starts.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::table::{Order, Phase};
use sandkeeper_agent_shim::{Instructions, SandboxDir, ShimProcess, ShimSpec};
use sandkeeper_async::blocking;
use sandkeeper_vm::client::Client;
use sandkeeper_vm::runner::End;
use tokio::net::unix::pipe;
use tokio::time::{Instant, timeout_at};

use super::{Guarded, Recovered, RuntimeFault, Shims, remove, saved_container, vm_record};
use crate::runtime::shim_client::{self, GuardHandle, LiveGuard};

/// How long recovery waits for all containers and virtual machines that are starting. Other leases run meanwhile.
const STARTING_WAIT: Duration = Duration::from_secs(3);

pub(in crate::runtime) async fn recover(shims: &Arc<Shims>) -> Result<Vec<Recovered>, RuntimeFault> {
    let parent = shims.guards.data_dir.join("sandboxes");
    let names = blocking(move || shim_client::names(&parent)).await?;
    let mut recovered = Vec::with_capacity(names.len());
    let deadline = Instant::now() + STARTING_WAIT;
    for id in names {
        recovered.extend(recover_one(shims, &id, deadline).await?);
    }
    shims.guards.recover_networks(&recovered).await?;
    for found in &recovered {
        shims.guards.claims.take(&found.order.spec.sandbox_id).await;
    }
    Ok(recovered)
}

/// Writes a cluster's label into the record of a sandbox that has none.
pub(in crate::runtime) async fn label(
    shims: &Arc<Shims>,
    id: &str,
    cluster_id: &str,
) -> Result<(), RuntimeFault> {
    let dir = shims.guards.dir(id);
    let cluster_id = cluster_id.to_owned();
    blocking(move || {
        let Some(mut spec) = dir.read_spec().map_err(FileFault::of("read", &dir.spec()))? else {
            return Ok(()); // It was removed meanwhile, and will be reported as absent.
        };
        spec.sandbox.generation = 1;
        spec.sandbox.cluster_id = cluster_id;
        Ok(dir.write_spec(&spec)?)
    })
    .await
}

/// Whether a virtual machine has failed or died before it started. One that is still starting at `deadline` is left to
/// continue, because killing it could lose the memory that it is restoring.
async fn never_started(dir: SandboxDir, is_alive: bool, deadline: Instant) -> Result<bool, RuntimeFault> {
    let client = Client::new(dir.path().to_owned());
    if vm_record(dir).await?.started {
        return Ok(false);
    }
    Ok(!is_alive || matches!(timeout_at(deadline, client.started()).await, Ok(Err(_))))
}

/// Whether a container's OCI runtime has not finished by `deadline`.
async fn is_still_launching(dir: &SandboxDir, shim: ShimProcess, deadline: Instant) -> bool {
    loop {
        let dir = dir.clone();
        let is_launching =
            blocking(move || matches!(dir.read_first_process(), Ok(None)) && shim.is_running()).await;
        if !is_launching || Instant::now() > deadline {
            return is_launching;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// `deadline`: see [`never_started`].
async fn recover_one(
    shims: &Arc<Shims>,
    id: &str,
    deadline: Instant,
) -> Result<Option<Recovered>, RuntimeFault> {
    let dir = shims.guards.dir(id);
    let inspected = dir.clone();
    let Some((spec, alive)) = blocking(move || inspect(&inspected)).await? else {
        let guard = dir.guard();
        if blocking(move || guard.exists()).await {
            return Err(RuntimeFault::other_runtime(id, "containerd"));
        }
        // The agent died before it started anything, or a power cut lost the record.
        remove::clear(shims, id).await?;
        return Ok(None);
    };
    if !shims.runtimes.contains(&spec.runtime()) {
        return Err(RuntimeFault::other_runtime(id, spec.runtime()));
    }
    if let Some(container) = &spec.container {
        shims.note_container(id);
        let is_launching = match &alive {
            Some(guard) => is_still_launching(&dir, guard.process, deadline).await,
            None => false,
        };
        // A restore that has consumed its memory image must complete.
        let cancelled = dir.clone();
        let is_undone = match container.restore {
            Some(_) => blocking(move || saved_container::cancel_restore(&cancelled)).await?,
            None => is_launching,
        };
        if is_undone {
            // It was never reported as running, so the leader repeats the create.
            shims.undo_start(id).await?;
            return Ok(None);
        }
    }
    if spec.machine.is_some() && never_started(dir.clone(), alive.is_some(), deadline).await? {
        // The leader repeats the create, and memory that was not consumed is still on the machine volume.
        shims.undo_start(id).await?;
        return Ok(None);
    }
    let instructions = blocking(move || shim_client::instructions(&dir)).await;
    // This precedes the watcher, which releases them when the sandbox exits.
    shims.volumes.hold(&spec.sandbox).keep();
    let is_of_this_boot = spec.boot_id == shims.guards.boot_id;
    let order = |expires_at, lease| Order {
        spec: Arc::new(spec.sandbox),
        expires_at,
        expire_time: None,
        lease,
        heard: None,
        idle_timeout: None,
    };
    let Some(LiveGuard { alive: file, process }) = alive else {
        // A power cut may have lost the instructions, which no longer matter after an exit.
        let instructions = instructions.unwrap_or_else(|_| shims.guards.instructions(None, None));
        let order = order(instructions.expires_at, instructions.lease);
        let dead = recover_dead(shims, id, is_of_this_boot, instructions).await?;
        if matches!(dead, Some(Dead::Ended(_))) {
            shims.volumes.release(id);
        }
        return Ok(dead.map(|dead| dead.into_recovered(order)));
    };
    let instructions = instructions?;
    let order = order(instructions.expires_at, instructions.lease);
    let path = shims.guards.dir(id).alive();
    let receiver = pipe::Receiver::from_file(file).map_err(FileFault::of("watch", &path))?;
    let handle = GuardHandle::new(id.to_owned(), shims.guards.dir(id), process, instructions);
    shim_client::resume(shims, handle, receiver).await;
    Ok(Some(Recovered { order, phase: Phase::Running, expired: false, lease_over: false, evicted: false }))
}

/// How a sandbox ended without an agent.
enum Dead {
    Ended(Ended),
    /// Its shim was killed, and the search for remaining processes is in progress.
    Ending,
}

impl Dead {
    fn into_recovered(self, order: Order) -> Recovered {
        match self {
            Self::Ended(ended) => Recovered::exited(order, &ended),
            Self::Ending => {
                let phase = Phase::Ending { failure: Some("vanished: the shim was killed".to_owned()) };
                Recovered { order, phase, expired: false, lease_over: false, evicted: false }
            }
        }
    }
}

/// `None`: it never started. Does not wait for processes to die, because they may be blocked on a device.
async fn recover_dead(
    shims: &Arc<Shims>,
    id: &str,
    is_of_this_boot: bool,
    instructions: Instructions,
) -> Result<Option<Dead>, RuntimeFault> {
    if !is_of_this_boot {
        // Nothing can be left.
        return Ok(shims.how_it_ended(id).await?.map(Dead::Ended));
    }
    let dir = shims.guards.dir(id);
    if let Some(ended) = shim_client::recorded_end(dir.clone()).await? {
        return Ok(Some(Dead::Ended(shims.complete(id, ended).await?)));
    }
    let path = dir.path().join("shim.json");
    let process = blocking(move || dir.read_process()).await.map_err(FileFault::of("read", &path))?;
    if process.is_none() {
        // The shim writes that before it starts anything.
        remove::clear(shims, id).await?;
        return Ok(None);
    }
    let dir = shims.guards.dir(id);
    let is_saved = if shims.runs_virtual_machines {
        matches!(vm_record(dir).await?.end, Some(End::Saved(_)))
    } else {
        blocking(move || saved_container::read(&dir)).await?.is_some()
    };
    if is_saved {
        // The planner would take a sandbox that is ending for a failed one.
        return Ok(shims.how_it_ended(id).await?.map(Dead::Ended));
    }
    shim_client::watch_orphan(shims, id, instructions);
    Ok(Some(Dead::Ending))
}

/// The spec, and the shim if it is running.
fn inspect(dir: &SandboxDir) -> Result<Option<(ShimSpec, Option<LiveGuard>)>, RuntimeFault> {
    let path = dir.spec();
    let Some(mut spec) = dir.read_spec().map_err(FileFault::of("read", &path))? else { return Ok(None) };
    if spec.sandbox.cluster_id.is_empty() {
        // It was never assigned to this agent, so adoption makes this its first generation.
        spec.sandbox.generation = 1;
    }
    let alive = shim_client::live_guard(&spec.sandbox.sandbox_id, dir)?;
    Ok(Some((spec, alive)))
}
