//! What a container is, whichever runtime starts it: its OCI spec, user, files, volumes and supervisor.

pub(super) mod architecture;
pub(super) mod cgroup_lock;
pub(super) mod disk;
pub(super) mod docker;
pub(super) mod home;
pub(super) mod init_layer;
pub(super) mod inputs;
pub(super) mod mount_points;
mod mounts;
mod on_demand;
pub(super) mod seccomp;
pub(super) mod spec;
pub(super) mod supervisor;
#[cfg(test)]
pub(super) mod testing;
pub(super) mod user;

use std::collections::BTreeMap;

use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_settings::{DEFAULT_CLASS, class_names};
pub(super) use sandkeeper_supervisor::layers;

/// The sandbox label that selects its runtime class.
pub(super) const RUNTIME_CLASS: &str = "runtime-class";

/// The entry of the sandbox's runtime class.
pub(super) fn class_of<'a, V>(
    spec: &SandboxSpec,
    classes: &'a BTreeMap<String, V>,
) -> Result<&'a V, SpecRefusal> {
    let class = spec.labels.get(RUNTIME_CLASS).map_or(DEFAULT_CLASS, String::as_str);
    let unknown = || {
        format!("this agent has no runtime class {class:?} (available: {})", class_names(classes).join(", "))
    };
    Ok(classes.get(class).ok_or_else(unknown)?)
}
