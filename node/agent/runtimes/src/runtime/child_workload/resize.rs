//! Changes the limits and the reservation of a running sandbox.

use std::fs;
use std::io;
use std::path::PathBuf;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::cgroup::weight::{SHARES, WEIGHT};
use sandkeeper_agent_shim::cgroup::{Group, NESTED};
use sandkeeper_async::blocking;

use super::Shims;
use crate::runtime::RuntimeFault;

/// The groups, below the sandbox's own, that repeat its limits for a nesting container.
const REPEATED_IN: [&str; 2] = [NESTED, "nested/init.scope"];

/// See [`crate::runtime::Lifecycle::resize`]. `memory_bytes`: its limit on this host, which for a virtual machine is
/// above that of its spec.
pub(in crate::runtime) async fn resize(
    shims: &Shims,
    sandbox: &SandboxSpec,
    memory_bytes: u64,
) -> Result<(), RuntimeFault> {
    let dir = shims.guards.dir(&sandbox.sandbox_id);
    // The limit on processes is not part of a size, so it is not written.
    let wanted = shims.hierarchy.groups(&SandboxSpec { memory_bytes, ..sandbox.clone() }, 0);
    let generation = sandbox.generation;
    let size = sandbox.size();
    let resized = blocking(move || {
        let Some(mut spec) = dir.read_spec()?.filter(|spec| spec.sandbox.generation == generation) else {
            return Ok(());
        };
        replace_sizes(&mut spec.groups, &wanted);
        write_all(settings(&spec.groups, spec.sandbox.nesting()))?;
        spec.sandbox.set_size(size);
        dir.write_spec(&spec).map_err(|fault| fault.source)
    });
    resized.await.map_err(|error| RuntimeFault::processes(&sandbox.sandbox_id, &error))
}

fn is_size(control_file: &str) -> bool {
    control_file.starts_with("cpu.") || control_file.starts_with("memory.")
}

/// Gives the groups that a sandbox is in the sizes of `wanted`. It cannot join others while it runs.
fn replace_sizes(groups: &mut [Group], wanted: &[Group]) {
    for group in groups {
        let Some(new) = wanted.iter().find(|new| new.path == group.path) else { continue };
        group.settings.retain(|(name, _)| !is_size(name));
        group.settings.extend(new.settings.iter().filter(|(name, _)| is_size(name)).cloned());
    }
}

/// The control files for CPU and memory, with their values. Blocks.
fn settings(groups: &[Group], is_nesting: bool) -> Vec<(PathBuf, &str)> {
    let mut all = Vec::new();
    for group in groups {
        for (name, value) in group.settings.iter().filter(|(name, _)| is_size(name)) {
            // The weights inside a container are its own.
            let is_repeated = is_nesting && name != WEIGHT && name != SHARES;
            let nested =
                REPEATED_IN.iter().filter(|_| is_repeated).map(|child| group.path.join(child).join(name));
            let files = nested.filter(|path| path.exists()).chain([group.path.join(name)]);
            all.extend(files.map(|path| (path, value.as_str())));
        }
    }
    all
}

/// Version 1 refuses a limit above that of the parent or of the swap. So this repeats the failed writes while any succeeds.
fn write_all(mut settings: Vec<(PathBuf, &str)>) -> io::Result<()> {
    loop {
        let before = settings.len();
        let mut result = Ok(());
        settings.retain(|(path, value)| {
            let Err(error) = fs::write(path, value) else { return false };
            result = Err(error);
            true
        });
        if settings.is_empty() || settings.len() == before {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_base::spec::Reservation;
    use sandkeeper_agent_shim::cgroup::Hierarchy;

    use super::*;

    #[test]
    fn a_new_reservation_changes_the_weight_and_keeps_the_limit_on_processes() {
        let hierarchy = Hierarchy::V2("/c".into());
        let mut sandbox = SandboxSpec { sandbox_id: "a".into(), cpu_millis: 1_000, ..SandboxSpec::default() };
        let mut groups = hierarchy.groups(&sandbox, 7);
        sandbox.reservation = Some(Reservation { cpu_millis: 50, memory_bytes: 0 });
        replace_sizes(&mut groups, &hierarchy.groups(&sandbox, 0));
        assert_eq!(groups, hierarchy.groups(&sandbox, 7));
        let written = [("/c/a/cpu.weight".into(), "5"), ("/c/a/cpu.max".into(), "100000 100000")];
        assert_eq!(settings(&groups, false), written);
    }
}
