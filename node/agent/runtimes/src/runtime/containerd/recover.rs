//! Finds labelled containers and their guards when the agent starts.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use containerd_api::services::containers::v1::Container;
use containerd_api::services::snapshots::v1::ListSnapshotsRequest;
use containerd_api::services::tasks::v1::{GetRequest, ListTasksRequest};
use containerd_api::v1::types::{Process, Status};
use nix::sys::signal::Signal;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::table::{Order, Phase};
use sandkeeper_agent_images::{self as images, ContainerdFault};
use sandkeeper_agent_shim::{self as shim, ExitRecord, GuardSpec, Instructions, Outcome, SandboxDir};
use sandkeeper_async::blocking;
use sandkeeper_vocabulary::labels::containerd::AGENT;
use tokio::net::unix::pipe;
use tonic::{Code, Response};

use super::create::{attach_guard, guard_spec};
use super::record::{self, Record};
use super::{Recovered, RuntimeFault, Shared, call, exec, remove};
use crate::runtime::exec::ExecError;
use crate::runtime::shim_client::{self, GuardError, GuardHandle, Guarded, LiveGuard, Start, Traces};

/// The attempts, and the delay between them, to query a task whose state is unknown.
const MAX_QUERIES: u32 = 10;
const QUERY_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn recover(shared: &Arc<Shared>) -> Result<Vec<Recovered>, RuntimeFault> {
    let containers = containers(shared).await?;
    let tasks = call("list tasks", shared.client.tasks().list(ListTasksRequest::default())).await?.tasks;
    let tasks: BTreeMap<&str, &Process> = tasks.iter().map(|task| (task.id.as_str(), task)).collect();
    let parent = shared.guards.data_dir.join("sandboxes");
    let mut without_container: BTreeSet<String> =
        blocking(move || shim_client::names(&parent)).await?.into_iter().collect();
    let mut recovered = Vec::with_capacity(containers.len());
    for container in &containers {
        let Some(found) = record::read(container, &shared.owner) else { continue };
        without_container.remove(&container.id);
        let is_ours = shared.owner.has(&container.labels);
        let found = recover_one(shared, found, is_ours, tasks.get(container.id.as_str()).copied()).await?;
        if found.as_ref().is_some_and(|found| found.phase == Phase::Running) {
            exec::end_left_over(shared, container).await;
        }
        recovered.extend(found);
    }
    // The agent died before containerd had recorded the container, or another program removed it.
    for id in without_container {
        let dir = shared.guards.dir(&id);
        if let Some(spec) = blocking(move || dir.spec().exists().then(|| dir.read_spec())).await {
            let runtime = spec.ok().flatten().map_or("process", |spec| spec.runtime());
            return Err(RuntimeFault::other_runtime(&id, runtime));
        }
        shared.guards.dismiss(&id).await?;
        remove::clear(shared, &id).await?;
    }
    Ok(recovered)
}

async fn recover_one(
    shared: &Arc<Shared>,
    found: Record,
    is_ours: bool,
    task: Option<&Process>,
) -> Result<Option<Recovered>, RuntimeFault> {
    let Record { spec, expires_at } = found;
    let id = spec.sandbox_id.clone();
    let dir = shared.guards.dir(&id);
    let records = blocking(move || read_records(&dir)).await?;
    let was_started = records.has_task_record && task.is_none_or(|task| task.status() != Status::Created);
    if !is_ours && task.is_none_or(|task| task.status() == Status::Stopped) {
        // Unmanaged containers can be adopted while they run. Stopped ones are left to their owner.
        return Ok(None);
    }
    if is_ours && !was_started && task.is_none_or(|task| task.status() == Status::Created) {
        // The agent died during the start, so it was never reported as running.
        shared.guards.dismiss(&id).await?;
        remove::clear(shared, &id).await?;
        return Ok(None);
    }
    let instructions = records.instructions.unwrap_or_else(|| shared.guards.instructions(expires_at, None));
    let expires_at = instructions.expires_at;
    let lease = instructions.lease;
    shared.labelled().insert(id.clone(), expires_at);
    // This precedes the watcher, which releases them when the container exits.
    shared.volumes.hold(&spec).keep();
    let order =
        Order { spec: Arc::new(spec), expires_at, expire_time: None, lease, heard: None, idle_timeout: None };
    let ended = match records.guard {
        Some(LiveGuard { alive, process }) => {
            let dir = shared.guards.dir(&id);
            let path = dir.alive();
            let alive = pipe::Receiver::from_file(alive).map_err(FileFault::of("watch", &path))?;
            shim_client::resume(
                shared,
                GuardHandle::new(id.clone(), dir, process, instructions.clone()),
                alive,
            )
            .await;
            None
        }
        None => match shim_client::recorded_end(shared.guards.dir(&id)).await? {
            Some(ended) => Some(ended),
            // containerd's call to its shim has just timed out.
            None if task.is_some_and(is_unclear) => {
                shim_client::watch_orphan(shared, &id, instructions.clone());
                None
            }
            None => match guard_again(shared, &id).await {
                Ok(ended) => ended,
                // One container in an unknown state must not delay the others.
                Err(fault) => {
                    tracing::error!(
                        sandbox_id = id,
                        fault = fault.with_causes(),
                        "cannot start a guard for a container; retrying"
                    );
                    shim_client::watch_orphan(shared, &id, instructions.clone());
                    None
                }
            },
        },
    };
    if let Some(ended) = ended {
        if shared.release_volumes(&id).await.is_ok() {
            return Ok(Some(Recovered::exited(order, &ended)));
        }
        // The watcher retries, logs the error, and reports the exit after the release.
        shim_client::watch_orphan(shared, &id, instructions);
    }
    Ok(Some(Recovered { order, phase: Phase::Running, expired: false, lease_over: false, evicted: false }))
}

async fn containers(shared: &Shared) -> Result<Vec<Container>, ContainerdFault> {
    let all = async { images::containers(&shared.client).await.map(Response::new) };
    call("list containers", all).await
}

/// Containers, snapshots and files of this agent.
pub(super) async fn traces(shared: &Shared) -> Result<Traces, RuntimeFault> {
    let mut traces = shared.guards.traces().await?;
    let mut found = |id: &str, labels: &HashMap<String, String>, kind| {
        if shared.owner.has(labels) {
            traces.entry(id.to_owned()).or_default().insert(kind);
        }
    };
    // List resources in the order of their removal, because a sandbox may be removed meanwhile.
    for container in containers(shared).await? {
        found(&container.id, &container.labels, "container");
    }
    let request = ListSnapshotsRequest {
        snapshotter: shared.config.images.snapshotter.clone(),
        filters: vec![format!("kind==active,labels.{:?}=={:?}", AGENT, shared.owner.agent_id)],
    };
    let mut snapshots = call("list snapshots", shared.client.snapshots().list(request)).await?;
    while let Some(part) = snapshots.message().await.map_err(ContainerdFault::of("list snapshots"))? {
        for snapshot in part.info {
            found(&snapshot.name, &snapshot.labels, "snapshot");
        }
    }
    Ok(traces)
}

/// The records in a container's directory.
struct Records {
    guard: Option<LiveGuard>,
    /// The guard was sent the container's process id, which is the last step before the start.
    has_task_record: bool,
    instructions: Option<Instructions>,
}

fn read_records(dir: &SandboxDir) -> Result<Records, RuntimeFault> {
    let id = dir.path().file_name().unwrap_or_default().to_string_lossy().into_owned();
    let task = dir.path().join("task.json");
    Ok(Records {
        guard: shim_client::live_guard(&id, dir)?,
        has_task_record: dir.read_task().map_err(FileFault::of("read", &task))?.is_some(),
        // A power cut may have lost them. The labels then apply, and the leader resends the lease.
        instructions: shim_client::instructions(dir).ok(),
    })
}

/// Replaces a container's dead guard. `Some`: the container has exited, with this result.
pub(super) async fn guard_again(shared: &Arc<Shared>, id: &str) -> Result<Option<Ended>, RuntimeFault> {
    let fault = |what: &str| RuntimeFault::processes(id, what);
    let Some(task) = task(shared, id).await? else {
        let reason =
            "vanished: the host was restarted, or the container was stopped outside Sandkeeper".to_owned();
        return Ok(Some(Ended { exit_code: None, reason, ..Ended::default() }));
    };
    if task.status() == Status::Stopped {
        let groups = shared.hierarchy.memory_groups(id);
        let out_of_memory = blocking(move || groups.iter().any(shim::cgroup::Group::ran_out_of_memory)).await;
        let outcome = Outcome::of_container(task.exit_status);
        let record = ExitRecord { out_of_memory, ..ExitRecord::now(outcome) };
        let ended = shim_client::describe(&record);
        let dir = shared.guards.dir(id);
        // The exit status goes with the task, which is deleted when the container's volumes are released.
        if shared.volumes.are_held_by(id)
            && let Err(fault) = blocking(move || dir.write_exit(&record)).await
        {
            tracing::warn!(sandbox_id = id, %fault, source = %fault.source, "cannot record an exit status");
        }
        return Ok(Some(ended));
    }
    if is_unclear(&task) {
        return Err(fault("the container's status is unknown: its containerd shim is not responding"));
    }
    tracing::warn!(sandbox_id = id, "starting a new guard for a container that has none");
    let starting = Arc::clone(shared);
    let named = id.to_owned();
    let by_containerd = match exec::container(shared, id).await {
        Ok(container) => !exec::is_run_by_runc(&container),
        // A missing container has no processes.
        Err(ExecError::NotRunning) => false,
        Err(error) => return Err(fault(&error.to_string())),
    };
    // An earlier attempt may have left an abandoned guard.
    shared.guards.dismiss(id).await?;
    let (mut guard, instructions) = blocking(move || start_guard(&starting, &named, by_containerd)).await?;
    let guard_fault = |error: GuardError| fault(&error.reason);
    guard.wait_for("ready").await.map_err(guard_fault)?;
    attach_guard(shared, id, task.pid, &mut guard).await.map_err(guard_fault)?;
    // Include instructions that arrived while there was no guard, or while this one started.
    let instructions = shared.guards.handle(id).map_or(instructions, |before| before.wanted());
    guard.watch(shared, id, instructions).map_err(guard_fault)?;
    Ok(None)
}

/// The container's task, or `None` if it has none. Waits for a shim that is slow to respond.
pub(super) async fn task(shared: &Shared, id: &str) -> Result<Option<Process>, ContainerdFault> {
    let mut queries = 0;
    loop {
        queries += 1;
        let request = GetRequest { container_id: id.to_owned(), ..GetRequest::default() };
        match call("look up a task", shared.client.tasks().get(request)).await {
            Ok(response) if queries < MAX_QUERIES && response.process.as_ref().is_some_and(is_unclear) => {
                tokio::time::sleep(QUERY_DELAY).await;
            }
            Ok(response) => return Ok(response.process),
            Err(fault) if fault.code == Code::NotFound => return Ok(None),
            Err(fault) => return Err(fault),
        }
    }
}

/// containerd reports this status when a shim has not responded for two seconds. The container may be running.
fn is_unclear(task: &Process) -> bool {
    task.status() == Status::Unknown
}

/// Starts a guard in its predecessor's directory, or in a new one if the data directory was lost.
fn start_guard(
    shared: &Arc<Shared>,
    id: &str,
    by_containerd: bool,
) -> Result<(Start, Instructions), FileFault> {
    let dir = shared.guards.dir(id);
    let instructions = if let Ok(instructions) = shim_client::instructions(&dir) {
        instructions
    } else {
        let first = shared.guards.instructions(shared.labelled().get(id).copied().flatten(), None);
        shim_client::prepare(&dir, &first)?;
        first
    };
    for old in ["shim.json", "task.json"] {
        files::remove(&dir.path().join(old))?;
    }
    if dir.read_guard().ok().flatten().is_none() {
        let spec = GuardSpec { by_containerd, ..guard_spec(shared, id, Signal::SIGTERM as i32) };
        dir.write_guard(&spec)?;
    }
    let spec = dir.guard();
    Ok((Start::new(&shared.guards.fork_client, dir, shim::GUARD, Path::new(&spec))?, instructions))
}
