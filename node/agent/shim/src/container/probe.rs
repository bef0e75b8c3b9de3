//! Checks that the kernel lets this user run containers.

use std::path::Path;
use std::{fs, io};

use nix::sched::{CloneFlags, unshare};
use sandkeeper_agent_base::files;
use sandkeeper_agent_base::overlay::{Overlay, with_own_directory};
use sandkeeper_agent_base::userns::{ROOTLESS_IDS, is_rootless};

use crate::StageError;
use crate::cgroup::Hierarchy;
use crate::container::rootless;

/// Tries the namespaces, and an overlay below `dir`. Blocks.
pub fn check_host(dir: &Path) -> io::Result<()> {
    with_own_directory(|| Ok(unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET)?)).map_err(
        |error| {
            io::Error::other(format!(
                "cannot create namespaces: {error}; inside a container, that needs privileged mode"
            ))
        },
    )?;
    let scratch = dir.join(".probe");
    let remove = || files::remove(&scratch).map_err(|fault| fault.source);
    remove()?;
    let [lower, upper, work] = ["lower", "upper", "work"].map(|name| scratch.join(name));
    [&lower, &upper, &work].into_iter().try_for_each(fs::create_dir_all)?;
    let overlay = Overlay {
        lower: vec![lower],
        upper,
        work,
        volatile: true,
        rootless: is_rootless(),
        no_redirects: false,
        redirects: false,
        one_device: false,
    };
    overlay.open_detached().map(drop).and(remove())
}

/// Runs the check as an agent would. Prints the number of ids without root, and whether there are control groups.
pub(crate) fn probe(dir: &Path) -> Result<(), StageError> {
    rootless::enter_new()?;
    check_host(dir).map_err(StageError::context(format!("the check in {} failed", dir.display())))?;
    let hierarchy = Hierarchy::find(&format!("probe-{}", std::process::id()));
    hierarchy.leave();
    serde_json::to_writer(io::stdout(), &(ROOTLESS_IDS.get(), hierarchy.limits_memory()))
        .map_err(StageError::context("cannot print the result"))
}
