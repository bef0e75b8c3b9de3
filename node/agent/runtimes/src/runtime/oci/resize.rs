//! Changes the limits of a running container.

use std::fs;
use std::io;
use std::path::PathBuf;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::cgroup::{Group, NESTED};
use sandkeeper_async::blocking;

use super::Containers;
use crate::runtime::RuntimeFault;

/// The groups, below the sandbox's own, that repeat its limits for a nesting container.
const REPEATED_IN: [&str; 2] = [NESTED, "nested/init.scope"];

impl Containers {
    /// See [`crate::runtime::Lifecycle::resize`].
    pub(in crate::runtime) async fn resize(&self, sandbox: &SandboxSpec) -> Result<(), RuntimeFault> {
        let dir = self.shims.guards.dir(&sandbox.sandbox_id);
        let groups = self.shims.hierarchy.container_groups(sandbox, self.config.processes);
        let generation = sandbox.generation;
        let limits = sandbox.needs();
        let resized = blocking(move || {
            let Some(mut spec) = dir.read_spec()?.filter(|spec| spec.sandbox.generation == generation) else {
                return Ok(());
            };
            write_all(settings(&groups, spec.sandbox.nesting()))?;
            spec.sandbox.cpu_millis = limits.cpu_millis;
            spec.sandbox.memory_bytes = limits.memory_bytes;
            spec.groups = groups;
            dir.write_spec(&spec).map_err(|fault| fault.source)
        });
        resized.await.map_err(|error| RuntimeFault::processes(&sandbox.sandbox_id, &error))
    }
}

/// The control files for CPU and memory, with their values. Blocks.
fn settings(groups: &[Group], is_nesting: bool) -> Vec<(PathBuf, &str)> {
    let mut all = Vec::new();
    for group in groups {
        for (name, value) in
            group.settings.iter().filter(|(name, _)| name.starts_with("cpu.") || name.starts_with("memory."))
        {
            let nested =
                REPEATED_IN.iter().filter(|_| is_nesting).map(|child| group.path.join(child).join(name));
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
