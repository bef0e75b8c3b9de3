//! The removal of a sandbox: its processes, its directories, its log, its control groups.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_shim::cgroup::Group;
use sandkeeper_agent_shim::container::Flavor;
use sandkeeper_async::blocking;
use tokio::time::timeout;

use super::{RuntimeFault, Shims, leftovers};
use crate::runtime::shim_client::remove_sandbox_dir;

/// The time beyond the grace period for the shim to kill, reap and record the exit. Then it is killed too.
const SHIM_MARGIN: Duration = Duration::from_secs(5);

pub(in crate::runtime) async fn remove(
    shims: &Arc<Shims>,
    sandbox_id: &str,
    grace: Duration,
) -> Result<(), RuntimeFault> {
    if let Some(handle) = shims.guards.handle(sandbox_id) {
        handle.want(|wanted| wanted.grace = grace);
        handle.deliver(Signal::SIGTERM).await?;
        if timeout(grace.saturating_add(SHIM_MARGIN), handle.ended()).await.is_err() {
            tracing::warn!(sandbox_id, "the shim did not stop its sandbox in time; killing both");
            let killed = Arc::clone(&handle);
            blocking(move || killed.signal(Signal::SIGKILL)).await;
            // Its watcher keeps searching for leftovers. Cleanup must wait for that, or the watcher would mistake the
            // next generation for them.
            if timeout(SHIM_MARGIN + leftovers::DEADLINE, handle.ended()).await.is_err() {
                let what =
                    "some processes are still alive after SIGKILL; they are probably blocked on a device";
                return Err(RuntimeFault::processes(sandbox_id, what));
            }
        }
    }
    clear(shims, sandbox_id).await?;
    shims.guards.claims.release(sandbox_id);
    Ok(())
}

/// Removes the remains of a sandbox whose shim has exited.
pub(super) async fn clear(shims: &Arc<Shims>, sandbox_id: &str) -> Result<(), RuntimeFault> {
    let dir = shims.guards.dir(sandbox_id);
    let exit_path = dir.path().join("exit.json");
    let (exit, dir) = blocking(move || (dir.read_exit(), dir)).await;
    if exit.map_err(FileFault::of("read", &exit_path))?.is_none() {
        leftovers::kill_all(shims, sandbox_id, dir).await?;
    }
    shims.volumes.release(sandbox_id);
    shims.guards.networks.detach(sandbox_id).await?;
    let shims = Arc::clone(shims);
    let id = sandbox_id.to_owned();
    blocking(move || clear_files(&shims, &id)).await
}

fn clear_files(shims: &Shims, id: &str) -> Result<(), RuntimeFault> {
    let dir = shims.guards.dir(id);
    let spec_path = dir.spec();
    let spec = dir.read_spec().map_err(FileFault::of("read", &spec_path))?;
    if let Some(spec) = spec {
        let of_runtime = spec.container.iter().flat_map(|container| &container.other_groups);
        spec.groups.iter().chain(of_runtime).try_for_each(remove_group)?;
        shims.layers.release(&spec)?;
        if spec.container.is_some_and(|container| container.program.flavor == Flavor::Runsc) {
            // Newer versions put their socket here if the path of their state directory is too long.
            files::remove(Path::new(&format!("/var/run/runsc-{id}.sock")))?;
        }
    }
    files::remove(&shims.work(id))?;
    shims.clock.remove(&shims.guards.log(id))?;
    shims.containers.lock().remove(id);
    // The record goes last.
    Ok(remove_sandbox_dir(&dir)?)
}

/// A group stays busy for a moment after its last process has been reaped. If it stays so for longer, the caller tries
/// again later.
fn remove_group(group: &Group) -> Result<(), RuntimeFault> {
    const TRIES: u32 = 200;
    let mut tries = 0;
    loop {
        match group.remove() {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && tries < TRIES => {
                tries += 1;
                std::thread::sleep(Duration::from_millis(5));
            }
            Err(error) => return Err(FileFault::of("remove", Path::new(&group.path))(error).into()),
        }
    }
}
