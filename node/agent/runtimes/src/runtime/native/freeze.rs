//! Freezes and thaws a process sandbox or a container.

use sandkeeper_agent_shim::shim::freezer;
use sandkeeper_async::blocking;

use super::{RuntimeFault, Shims};

/// A shim of release 0.1.0 never thaws its sandbox. It has no version 1 freezer either, so its SIGKILL still works.
pub(super) async fn set_frozen(shims: &Shims, sandbox_id: &str, frozen: bool) -> Result<(), RuntimeFault> {
    let dir = shims.guards.dir(sandbox_id);
    let changed = blocking(move || match (dir.read_spec()?, dir.read_process()?) {
        (Some(spec), Some(shim)) if frozen => freezer::freeze(&spec, shim),
        (Some(spec), Some(shim)) => freezer::thaw(&dir, &spec, shim),
        // It has been removed meanwhile.
        _ => Ok(()),
    });
    changed.await.map_err(|error| RuntimeFault::Processes {
        sandbox_id: sandbox_id.to_owned(),
        what: error.to_string(),
    })
}
