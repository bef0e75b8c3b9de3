//! The removal of a container: its task, its record, its root file system, its control groups, its files.

use std::sync::Arc;
use std::time::Duration;

use containerd_api::services::containers::v1::{Container, DeleteContainerRequest};
use containerd_api::services::snapshots::v1::RemoveSnapshotRequest;
use containerd_api::services::tasks::v1::{DeleteTaskRequest, GetRequest, KillRequest};
use containerd_api::v1::types::Status;
use nix::sys::signal::Signal;
use sandkeeper_agent_base::files;
use sandkeeper_agent_images::ContainerdFault;
use sandkeeper_async::blocking;
use tokio::time::{Instant, timeout};
use tonic::Code;

use super::{RuntimeFault, Shared, call, leaked_shims, record};
use crate::runtime::shim_client::remove_sandbox_dir;

/// The time beyond the grace period for the guard to kill, fetch the exit status and record it. Then the agent
/// proceeds.
const GUARD_MARGIN: Duration = Duration::from_secs(5);
/// A container that survives SIGKILL for this long is blocked on a device.
const DEADLINE: Duration = Duration::from_secs(10);
/// The retry interval.
const RETRY_DELAY: Duration = Duration::from_millis(5);

pub(super) async fn remove(
    shared: &Arc<Shared>,
    sandbox_id: &str,
    grace: Duration,
) -> Result<(), RuntimeFault> {
    // A guard that is killed meanwhile is replaced.
    while let Some(handle) = shared.guards.handle(sandbox_id) {
        handle.want(|wanted| wanted.grace = grace);
        handle.deliver(Signal::SIGTERM).await?;
        if timeout(grace.saturating_add(GUARD_MARGIN), handle.ended()).await.is_err() {
            tracing::warn!(
                sandbox_id,
                "the guard did not stop its container in time; killing it through containerd"
            );
            delete_task(shared, sandbox_id).await?;
            let _ = timeout(GUARD_MARGIN, handle.ended()).await;
            break;
        }
    }
    clear(shared, sandbox_id).await
}

/// Removes a container's remains. The container itself stays if it has another owner.
pub(super) async fn clear(shared: &Arc<Shared>, sandbox_id: &str) -> Result<(), RuntimeFault> {
    match shared.container(sandbox_id).await? {
        Some(found) if shared.owner.has(&found.labels) => {
            leaked_shims::note_removal(shared, sandbox_id).await;
            clear_container(shared, sandbox_id).await?;
        }
        Some(found) if must_stay(shared, &found).await? => {}
        _ => clear_container(shared, sandbox_id).await?,
    }
    shared.volumes.release(sandbox_id);
    shared.guards.networks.detach(sandbox_id).await?;
    shared.labelled().remove(sandbox_id);
    shared.supervisors.forget(sandbox_id);
    let shared = Arc::clone(shared);
    let id = sandbox_id.to_owned();
    blocking(move || {
        sandkeeper_agent_base::logs::files(&shared.guards.log(&id))
            .iter()
            .try_for_each(|file| files::remove(file))?;
        Ok(remove_sandbox_dir(&shared.guards.dir(&id))?)
    })
    .await
}

/// Whether a container that is not this agent's must stay: it was never a sandbox, or another agent of this host runs
/// it. Another agent's leftovers of a sandbox that is now here must be removed.
async fn must_stay(shared: &Shared, found: &Container) -> Result<bool, ContainerdFault> {
    let request = GetRequest { container_id: found.id.clone(), ..GetRequest::default() };
    let runs = match call("look up a task", shared.client.tasks().get(request)).await {
        Ok(response) => response.process.is_some_and(|task| task.status() != Status::Stopped),
        Err(fault) if fault.code == Code::NotFound => false,
        Err(fault) => return Err(fault),
    };
    Ok(runs || !record::is_of_a_cluster(&found.labels))
}

async fn clear_container(shared: &Shared, sandbox_id: &str) -> Result<(), RuntimeFault> {
    delete_task(shared, sandbox_id).await?;
    let container = DeleteContainerRequest { id: sandbox_id.to_owned() };
    let mut containers = shared.client.containers();
    let (container, snapshot) = tokio::join!(
        call("remove a container", containers.delete(container)),
        remove_snapshot(shared, sandbox_id)
    );
    ignore_not_found(container)?;
    snapshot
}

/// See [`crate::runtime::Lifecycle::discard_files`].
pub(super) async fn discard_files(shared: &Shared, sandbox_id: &str) -> Result<(), RuntimeFault> {
    delete_task(shared, sandbox_id).await?;
    remove_snapshot(shared, sandbox_id).await
}

async fn remove_snapshot(shared: &Shared, sandbox_id: &str) -> Result<(), RuntimeFault> {
    let snapshot = RemoveSnapshotRequest {
        snapshotter: shared.config.images.snapshotter.clone(),
        key: sandbox_id.to_owned(),
    };
    Ok(ignore_not_found(call("remove a root file system", shared.client.snapshots().remove(snapshot)).await)?)
}

/// Deletes the task of a container, and kills it if it still runs.
pub(super) async fn delete_task(shared: &Shared, sandbox_id: &str) -> Result<(), RuntimeFault> {
    let begun = Instant::now();
    let mut tasks = shared.client.tasks();
    loop {
        let request = DeleteTaskRequest { container_id: sandbox_id.to_owned() };
        let fault = match call("delete a task", tasks.delete(request)).await {
            Err(fault) if fault.code != Code::NotFound => fault,
            _ => return Ok(()),
        };
        // The only temporary cause is that it still runs, and containerd's versions differ in the code for that.
        if begun.elapsed() > DEADLINE || fault.code == Code::Unavailable {
            return Err(fault.into());
        }
        let request = KillRequest {
            container_id: sandbox_id.to_owned(),
            signal: Signal::SIGKILL as u32,
            all: true,
            ..KillRequest::default()
        };
        // It may have exited meanwhile.
        let _ = call("kill a task", tasks.kill(request)).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn ignore_not_found<T>(response: Result<T, ContainerdFault>) -> Result<(), ContainerdFault> {
    match response {
        Err(fault) if fault.code != Code::NotFound => Err(fault),
        _ => Ok(()),
    }
}
