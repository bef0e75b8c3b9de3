//! Freezes and thaws a container through containerd, so that each runtime class uses its own mechanism.

use std::{fs, io};

use containerd_api::services::tasks::v1::{PauseTaskRequest, ResumeTaskRequest};
use containerd_api::v1::types::Status;
use sandkeeper_agent_shim::SandboxDir;
use sandkeeper_agent_shim::freezer::{self, Freezer};
use sandkeeper_async::blocking;

use super::{RuntimeFault, Shared, call, recover};

pub(super) async fn set_frozen(shared: &Shared, id: &str, frozen: bool) -> Result<(), RuntimeFault> {
    let guard_thaws = shared.guards.handle(id).is_some_and(|guard| guard.process().thaws);
    let dir = shared.guards.dir(id);
    let named = id.to_owned();
    let signalled = blocking(move || set_stopped(&dir, &named, guard_thaws, frozen)).await;
    if signalled.map_err(|error| RuntimeFault::processes(id, &error))? {
        return Ok(());
    }
    let mut tasks = shared.client.tasks();
    let container_id = id.to_owned();
    let changed = if frozen {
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

/// Freezes or thaws with signals if the container needs that, and returns whether it did. Blocks.
///
/// A guard of release 0.1.0 never thaws its container, so its SIGKILL would not work under the version 1 freezer. It
/// does work on stopped processes, and under version 2.
fn set_stopped(dir: &SandboxDir, id: &str, guard_thaws: bool, frozen: bool) -> io::Result<bool> {
    // The guard may be replaced while the processes are stopped.
    let mark = dir.path().join("stopped");
    let is_stopped = mark.exists();
    if !is_stopped && (guard_thaws || !frozen) {
        return Ok(false);
    }
    match (dir.read_task()?.and_then(|task| Freezer::of_container(task.pid, id)), frozen) {
        (Some(Freezer::V1(group)), true) => {
            fs::write(&mark, "")?;
            freezer::set_stopped(&group, true)?;
        }
        (Some(Freezer::V1(group)), false) => {
            freezer::set_stopped(&group, false)?;
            fs::remove_file(&mark)?;
        }
        (Some(Freezer::V2(_)), _) | (None, false) => return Ok(false),
        (None, true) => {
            return Err(io::Error::other("its guard could not kill it while it is frozen; reset it first"));
        }
    }
    Ok(true)
}
