//! The capabilities that an agent declares in its hello. Placement matches sandboxes against them.

use sandkeeper_agent_base::host_dirs::HostDir;
use sandkeeper_agent_base::spec::NetworkMode;
use sandkeeper_agent_base::userns::is_rootless;
use sandkeeper_agent_images::ImageLoading;
use sandkeeper_agent_settings::{AgentConfig, QEMU_CLASS, RuntimeConfig, class_names};
use sandkeeper_proto::v1;
use sandkeeper_vocabulary::capabilities::{
    ACTIVITY_CONTROLS, ALWAYS_PULL, ANY_RUNTIME_CLASS, BUILD_DISK, BUILD_OPTIONS, BUILDS, BUILDS_AMD64,
    BUILDS_ARM64, CLAIM_NAMESPACE, CLUSTER_IMAGES, COMMIT, CONTAINERS, DISKS, EGRESS_NAMES, EGRESS_RULES,
    EPHEMERAL, FREEZE, HOST_DIRS, HOST_PROGRAMS, IDLE_CPU, IDLE_TIMEOUT, IMAGE_MOUNTS, IMAGES, INDEX_IMAGES,
    JOB_CASES, JOB_LIMITS, JOB_SCORES, JOBS, KEEP_FILES, KEEP_LAYERS, NESTING, SECRETS, SETUID, SHOW_LIMITS,
    STORE_CHECK, UNPRIVILEGED_ROOT, VIRTUAL_MACHINES, VOLUMES,
};

/// The capabilities of an agent with this runtime. `has_volumes`: it has a volume manager.
pub(crate) fn capabilities(runtime: &RuntimeConfig, has_volumes: bool) -> v1::Capabilities {
    let (mut features, classes) = match runtime {
        RuntimeConfig::Containerd(containerd) => (vec![IMAGES], class_names(&containerd.classes)),
        RuntimeConfig::Oci(oci) if oci.host_programs.is_some() => {
            (vec![HOST_PROGRAMS, CONTAINERS], class_names(&oci.classes))
        }
        RuntimeConfig::Oci(oci) => (vec![IMAGES], class_names(&oci.classes)),
        RuntimeConfig::Qemu(_) => (vec![IMAGES, VIRTUAL_MACHINES], vec![QEMU_CLASS]),
        RuntimeConfig::Process(_) => (vec![HOST_PROGRAMS], Vec::new()),
        RuntimeConfig::Simulated(_) => (vec![IMAGES, HOST_PROGRAMS, ANY_RUNTIME_CLASS], Vec::new()),
    };
    if has_volumes {
        features.push(VOLUMES);
        features.extend(features.contains(&IMAGES).then_some(DISKS));
    }
    features.push(SECRETS);
    features.extend(has_volumes.then_some(STORE_CHECK));
    // The setuid programs of a process sandbox would be those of the host.
    features.extend(features.contains(&IMAGES).then_some(SETUID));
    let has_bridge = runtime.networks().contains(&NetworkMode::Bridge);
    features.extend(has_bridge.then_some(EGRESS_RULES));
    // Containers beside host programs imply the former feature, but not this one.
    features.extend((has_bridge || features.contains(&CONTAINERS)).then_some(EGRESS_NAMES));
    // The memory and the verdict of a job cannot be measured outside a virtual machine.
    features.extend(
        matches!(runtime, RuntimeConfig::Process(_) | RuntimeConfig::Containerd(_) | RuntimeConfig::Oci(_))
            .then_some(JOBS),
    );
    features.extend(features.contains(&JOBS).then_some(JOB_LIMITS));
    features.extend(matches!(runtime, RuntimeConfig::Oci(_)).then_some(JOB_CASES));
    features.extend((!matches!(runtime, RuntimeConfig::Process(_))).then_some(CLUSTER_IMAGES));
    features.extend(features.contains(&CLUSTER_IMAGES).then_some(ALWAYS_PULL));
    if matches!(runtime, RuntimeConfig::Oci(_)) {
        features.extend([BUILDS, BUILD_OPTIONS, BUILD_DISK, IMAGE_MOUNTS, COMMIT, KEEP_FILES, JOB_SCORES]);
        features.extend([HOST_DIRS, KEEP_LAYERS]);
        features.extend(cfg!(target_arch = "x86_64").then_some(BUILDS_AMD64));
        features.extend(cfg!(target_arch = "aarch64").then_some(BUILDS_ARM64));
    }
    let indexes = matches!(runtime, RuntimeConfig::Oci(oci) if oci.images.loading != ImageLoading::Whole);
    features.extend(indexes.then_some(INDEX_IMAGES));
    features.extend(features.contains(&JOBS).then_some(CLAIM_NAMESPACE));
    match runtime {
        RuntimeConfig::Oci(oci) if !oci.allow_nesting => features.push(SHOW_LIMITS),
        // A virtual machine has its own kernel, which gives it both.
        RuntimeConfig::Oci(_) | RuntimeConfig::Qemu(_) => features.extend([NESTING, SHOW_LIMITS]),
        _ => {}
    }
    let owned = |names: Vec<&str>| names.into_iter().map(str::to_owned).collect();
    v1::Capabilities { features: owned(features), runtime_classes: owned(classes) }
}

/// The features that describe the agent's machine. No placement depends on them.
pub(crate) fn machine_features(config: &AgentConfig) -> impl Iterator<Item = String> {
    let is_unprivileged = match &config.runtime {
        RuntimeConfig::Oci(oci) => (oci.userns || is_rootless()) && oci.host_programs.is_none(),
        RuntimeConfig::Containerd(containerd) => containerd.userns,
        RuntimeConfig::Qemu(_) => true,
        RuntimeConfig::Process(_) | RuntimeConfig::Simulated(_) => false,
    };
    let features = [is_unprivileged.then_some(UNPRIVILEGED_ROOT), config.ephemeral.then_some(EPHEMERAL)];
    features.into_iter().flatten().map(str::to_owned)
}

/// The directories that an agent offers, without their paths.
pub(crate) fn host_dirs(offered: &[HostDir]) -> Vec<v1::HostDir> {
    let offer = |dir: &HostDir| v1::HostDir {
        name: dir.name.clone(),
        namespaces: dir.namespaces.iter().cloned().collect(),
        writable: dir.writable,
    };
    offered.iter().map(offer).collect()
}

/// Adds freezing, which depends on the host, and the features that all runtimes have.
pub(crate) fn with_suspension(mut capabilities: v1::Capabilities, can_freeze: bool) -> v1::Capabilities {
    capabilities.features.extend(can_freeze.then(|| FREEZE.to_owned()));
    capabilities.features.extend([IDLE_TIMEOUT, IDLE_CPU, ACTIVITY_CONTROLS].map(str::to_owned));
    capabilities
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_settings::{ContainerdConfig, ProcessConfig};

    use super::*;

    #[test]
    fn containerd_declares_images_and_each_class_once() {
        let declared = |names: &[&str]| {
            let classes = names.iter().map(|name| ((*name).to_owned(), "crun".to_owned())).collect();
            capabilities(
                &RuntimeConfig::Containerd(ContainerdConfig { classes, ..ContainerdConfig::default() }),
                false,
            )
        };
        assert_eq!(
            declared(&[]).features,
            [
                "images",
                "secrets",
                "setuid",
                "egress-rules",
                "egress-names",
                "jobs",
                "job-limits",
                "cluster-images",
                "always-pull",
                "claim-namespace"
            ]
        );
        assert_eq!(declared(&[]).runtime_classes, ["runc"]);
        assert_eq!(declared(&["kata", "runc", "gvisor"]).runtime_classes, ["runc", "gvisor", "kata"]);
    }

    #[test]
    fn only_a_runtime_with_images_declares_disks() {
        let features = |runtime| capabilities(&runtime, true).features;
        assert_eq!(
            features(RuntimeConfig::Process(ProcessConfig::default()))[..3],
            ["host-programs", "volumes", "secrets"]
        );
        assert_eq!(
            features(RuntimeConfig::Containerd(ContainerdConfig::default())),
            [
                "images",
                "volumes",
                "disks",
                "secrets",
                "store-check",
                "setuid",
                "egress-rules",
                "egress-names",
                "jobs",
                "job-limits",
                "cluster-images",
                "always-pull",
                "claim-namespace"
            ]
        );
    }

    #[test]
    fn process_declares_host_programs_and_no_class() {
        let declared = capabilities(&RuntimeConfig::Process(ProcessConfig::default()), false);
        let mut expected = vec!["host-programs", "secrets"];
        // Only root can give a sandbox its own network.
        if nix::unistd::geteuid().is_root() {
            expected.extend(["egress-rules", "egress-names"]);
        }
        expected.extend(["jobs", "job-limits", "claim-namespace"]);
        assert_eq!(declared.features, expected);
        assert!(declared.runtime_classes.is_empty());
    }
}
