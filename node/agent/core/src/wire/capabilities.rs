//! The capabilities that an agent declares in its hello. Placement matches sandboxes against them.

use sandkeeper_agent_base::host_dirs::HostDir;
use sandkeeper_agent_base::spec::NetworkMode;
use sandkeeper_agent_base::userns::is_rootless;
use sandkeeper_agent_runtimes::config::{AgentConfig, QEMU_CLASS, RuntimeConfig, class_names};
use sandkeeper_proto::v1;

/// The agent runs sandboxes from an image.
const IMAGES: &str = "images";
/// The agent runs programs of its host, without an image.
const HOST_PROGRAMS: &str = "host-programs";
/// Besides host programs, the agent runs sandboxes with an image, as containers.
const CONTAINERS: &str = "containers";
/// The agent may be sent any runtime class.
const ANY_RUNTIME_CLASS: &str = "any-runtime-class";
/// The agent mounts named volumes and homes.
const VOLUMES: &str = "volumes";
/// The agent puts a container's writable layer on a volume.
const DISKS: &str = "disks";
/// The agent reports whether it can read the volume store.
const STORE_CHECK: &str = "store-check";
/// The agent gives secret variables to its sandboxes, and never reports them.
const SECRETS: &str = "secrets";
/// The agent suspends sandboxes by freezing them.
const FREEZE: &str = "freeze";
/// The agent reports idle sandboxes.
const IDLE_TIMEOUT: &str = "idle-timeout";
/// The agent lets setuid programs of a container gain privileges.
const SETUID: &str = "setuid";
/// The agent enforces a sandbox's egress rules.
const EGRESS_RULES: &str = "egress-rules";
/// The agent obeys egress plans: names, denies, headers and policies, also while a sandbox runs.
const EGRESS_NAMES: &str = "egress-names";
/// The agent runs jobs, and sandboxes whose command is [`sandkeeper_supervisor::PAUSE`].
const JOBS: &str = "jobs";
/// The agent enforces a job's further limits, and transfers its blobs.
const JOB_LIMITS: &str = "job-limits";
/// The agent runs a job in the namespace that has claimed its sandbox.
const CLAIM_NAMESPACE: &str = "claim-namespace";
/// The agent runs the compilers and cases of jobs.
const JOB_CASES: &str = "job-cases";
/// The agent scores cases, and knows the styles of checkers.
const JOB_SCORES: &str = "job-scores";
/// The agent fetches images from the cluster.
const CLUSTER_IMAGES: &str = "cluster-images";
/// The agent builds images.
const BUILDS: &str = "builds";
/// The agent applies the options of a build.
const BUILD_OPTIONS: &str = "build-options";
/// The agent limits the disk space of a build.
const BUILD_DISK: &str = "build-disk";
/// The agent builds images for this architecture.
const BUILDS_AMD64: &str = "builds-amd64";
const BUILDS_ARM64: &str = "builds-arm64";
/// The agent pulls a moved tag again for a sandbox that asks for it.
const ALWAYS_PULL: &str = "always-pull";
/// The agent's sandboxes may run containers of their own.
const NESTING: &str = "nesting";
/// The agent can show a sandbox its limits in place of the host's size.
const SHOW_LIMITS: &str = "show-limits";
/// The agent counts CPU use as activity for a sandbox that asks for it.
const IDLE_CPU: &str = "idle-cpu";
/// The agent keeps secrets out of activity, deletes it on request, and applies the option `no_activity`.
const ACTIVITY_CONTROLS: &str = "activity-controls";
/// The agent mounts cluster images in containers.
const IMAGE_MOUNTS: &str = "image-mounts";
/// The agent mounts the host directories that it offers.
const HOST_DIRS: &str = "host-dirs";
/// The agent turns a running container's files into a cluster image.
const COMMIT: &str = "commit";
/// The agent's commits include nested containers, and a cold start keeps the files on a container's machine volume.
const KEEP_FILES: &str = "keep-files";
/// The agent keeps a container's writable layer for its next generation.
const KEEP_LAYERS: &str = "keep-layers";
/// No sandbox of the agent has the host's root.
const UNPRIVILEGED_ROOT: &str = "unprivileged-root";
/// The agent's machine is disposable.
const EPHEMERAL: &str = "ephemeral";
/// Each sandbox of the agent is a virtual machine.
const VIRTUAL_MACHINES: &str = "virtual-machines";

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
    use sandkeeper_agent_runtimes::config::{ContainerdConfig, ProcessConfig};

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
