//! Adapts a container's OCI spec to what its shim does in place of the OCI runtime. This module does no I/O.

use std::collections::BTreeSet;
use std::path::Path;

use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_shim::cgroup::Group;
use sandkeeper_agent_shim::container::{ContainerSpec, Flavor};
use serde_json::{Value, json};

pub(super) const CGROUPS: &str = "/sys/fs/cgroup";

/// The inputs for adapting a container's OCI spec.
pub(super) struct Setup<'a> {
    pub(super) container: &'a ContainerSpec,
    pub(super) groups: &'a [Group],
    /// The path of the groups below the root of each hierarchy.
    pub(super) cgroup: &'a Path,
    pub(super) ids: IdMap,
    /// The seccomp filter, if the spec has no profile.
    pub(super) compiled_seccomp: Option<&'a String>,
}

pub(super) fn adapt(spec: &mut Value, setup: &Setup<'_>) {
    let Setup { container, groups, .. } = *setup;
    let flavor = container.program.flavor;
    spec["root"]["path"] = container.rootfs.to_string_lossy().into();
    // The OCI runtime starts inside the sandbox's network.
    if let Some(namespaces) = spec["linux"]["namespaces"].as_array_mut() {
        namespaces.retain_mut(|namespace| {
            if namespace["type"] != "network" {
                return true;
            }
            namespace["path"] = json!("/proc/self/ns/net");
            // runsc would otherwise create an empty one.
            flavor == Flavor::Runsc
        });
    }
    if let Some(filter) = setup.compiled_seccomp {
        spec["annotations"]["run.oci.seccomp_bpf_data"] = json!(filter);
        // A crun that ignored the annotation must not run the container without a filter.
        spec["linux"]["seccomp"] = json!({ "defaultAction": "SCMP_ACT_KILL" });
    }
    if setup.ids == IdMap::Rootless(1) {
        spec["process"]["user"]["additionalGids"] = json!([]);
    }
    if groups.is_empty() {
        limit_without_groups(spec);
    }
    if (flavor != Flavor::Runc || groups.is_empty())
        && let Some(linux) = spec["linux"].as_object_mut()
    {
        linux.remove("resources");
        linux.remove("cgroupsPath");
    }
    let mounts = spec["mounts"].as_array_mut().map_or_default(std::mem::take);
    let replace = |mount: Value| match (mount["type"].as_str(), &container.sysfs) {
        (Some("sysfs"), Some(sysfs)) => vec![bind(sysfs, Path::new("/sys"))],
        (Some("cgroup"), _) if flavor == Flavor::Crun || groups.is_empty() => {
            group_mounts(groups, setup.cgroup.iter().count() - 1)
        }
        _ => vec![mount],
    };
    spec["mounts"] = mounts.into_iter().flat_map(replace).collect();
}

/// Approximates the limits of control groups with those of processes.
fn limit_without_groups(spec: &mut Value) {
    for (kind, resource) in [("RLIMIT_DATA", "memory"), ("RLIMIT_NPROC", "pids")] {
        let limit = spec["linux"]["resources"][resource]["limit"].as_u64();
        if let Some(limits) = spec["process"]["rlimits"].as_array_mut()
            && let Some(limit) = limit
        {
            limits.push(json!({ "type": kind, "soft": limit, "hard": limit }));
        }
    }
}

/// Shows the container its own control groups, read-only. Language runtimes read their limits there. Each is `depth`
/// levels below the root of its hierarchy.
pub(super) fn group_mounts(groups: &[Group], depth: usize) -> Vec<Value> {
    let top = Path::new(CGROUPS);
    // Controllers that are mounted together have the same group.
    let groups: BTreeSet<&Path> = groups.iter().map(|group| &*group.path).collect();
    let options = ["ro", "nosuid", "noexec", "nodev", "mode=755", "size=4k"];
    let mut mounts =
        vec![json!({ "type": "tmpfs", "source": "tmpfs", "destination": CGROUPS, "options": options })];
    for group in groups {
        let hierarchy = group.ancestors().nth(depth).unwrap_or(top);
        if hierarchy == top {
            return vec![bind(group, top)];
        }
        let controllers = hierarchy.file_name().unwrap_or_default().to_string_lossy();
        mounts.extend(controllers.split(',').map(|controller| bind(group, &top.join(controller))));
    }
    mounts
}

fn bind(source: &Path, destination: &Path) -> Value {
    let source = source.to_string_lossy();
    let destination = destination.to_string_lossy();
    json!({ "type": "bind", "source": source, "destination": destination, "options": ["bind", "ro", "nosuid", "noexec", "nodev"] })
}
