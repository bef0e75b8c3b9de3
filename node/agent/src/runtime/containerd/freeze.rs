//! Freezes and thaws a container through containerd, so that each runtime class uses its own mechanism.

use std::sync::Arc;
use std::time::Duration;

use containerd_api::services::tasks::v1::{PauseTaskRequest, ResumeTaskRequest};
use containerd_api::v1::types::Status;
use nix::sys::signal::Signal;
use tokio::time::timeout;

use super::{RuntimeFault, Shared, call, recover};
use crate::blocking::blocking;

/// How long the replacement of a guard may take.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn set_frozen(shared: &Shared, id: &str, frozen: bool) -> Result<(), RuntimeFault> {
    shared.guards.announce_frozen(id, frozen);
    let (mut tasks, container_id) = (shared.client.tasks(), id.to_owned());
    let changed = if frozen {
        ensure_guard_thaws(shared, id).await?;
        call("pause a container", tasks.pause(PauseTaskRequest { container_id })).await
    } else {
        call("resume a container", tasks.resume(ResumeTaskRequest { container_id })).await
    };
    let Err(fault) = changed else { return Ok(()) };
    // containerd rejects the call if the task is already in the wanted state.
    match (recover::task(shared, id).await?.map(|task| task.status()), frozen) {
        (Some(Status::Paused), true) | (None | Some(Status::Running | Status::Stopped), false) => Ok(()),
        _ => Err(fault.into()),
    }
}

/// Replaces a guard of release 0.1.0, which could not kill a frozen container on cgroup v1.
async fn ensure_guard_thaws(shared: &Shared, id: &str) -> Result<(), RuntimeFault> {
    if let Some(old) = shared.guards.handle(id).filter(|guard| !guard.process().thaws) {
        let killed = Arc::clone(&old);
        blocking(move || killed.signal(Signal::SIGKILL)).await;
        // Its watcher starts the new guard. The result is checked below.
        let _ = timeout(REPLACEMENT_TIMEOUT, old.ended()).await;
    }
    if shared.guards.handle(id).is_some_and(|guard| guard.process().thaws) {
        return Ok(());
    }
    let what = "it has no guard that could stop it while it is frozen".to_owned();
    Err(RuntimeFault::Processes { sandbox_id: id.to_owned(), what })
}
