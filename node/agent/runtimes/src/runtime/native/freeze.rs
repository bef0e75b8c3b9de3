//! Freezes and thaws a process sandbox or a container.

use std::sync::Arc;

use sandkeeper_agent_shim::freezer::{self, Suspension};
use sandkeeper_async::blocking;

use super::{RuntimeFault, Shims};
use crate::runtime::oci::FreezerLock;
use crate::runtime::saved_container;

/// Waits until no commit or save uses a container's freezer. One that is thawed then no longer counts as saved.
pub(super) async fn take_turn(
    shims: &Shims,
    sandbox_id: &str,
    frozen: bool,
) -> Result<Option<FreezerLock>, RuntimeFault> {
    if !shims.is_container(sandbox_id) || shims.guards.handle(sandbox_id).is_none() {
        return Ok(None);
    }
    let dir = shims.guards.dir(sandbox_id);
    blocking(move || {
        let lock = FreezerLock::take(&dir)?;
        if !frozen && dir.read_exit().is_ok_and(|exit| exit.is_none()) {
            saved_container::forget(&dir)?;
        }
        Ok(Some(lock))
    })
    .await
}

/// A shim of release 0.1.0 never thaws its sandbox. It has no version 1 freezer either, so its SIGKILL still works.
pub(super) async fn set_frozen(shims: &Shims, sandbox_id: &str, frozen: bool) -> Result<(), RuntimeFault> {
    let dir = shims.guards.dir(sandbox_id);
    let layers = Arc::clone(&shims.layers);
    let changed = blocking(move || match (dir.read_spec()?, dir.read_process()?) {
        (Some(spec), Some(shim)) if frozen => freezer::suspend(&spec, shim).map(|suspension| {
            if suspension == Suspension::Frozen {
                layers.seal(&spec);
            }
        }),
        (Some(spec), Some(shim)) => freezer::thaw(&dir, &spec, shim),
        // It has been removed meanwhile.
        _ => Ok(()),
    });
    changed.await.map_err(|error| RuntimeFault::processes(sandbox_id, &error))
}
