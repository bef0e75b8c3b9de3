//! The features that an agent declares in its hello. Placement matches a sandbox's needs against them.
//!
//! The names are stored, and older nodes record those that they do not know. Never change one.

/// Expands to one constant for each feature.
///
/// It is a macro because the state machine has released the same names as constants of its type `Capabilities`.
#[macro_export]
macro_rules! capability_constants {
    () => {
        /// The agent runs sandboxes from an image.
        pub const IMAGES: &str = "images";
        /// The agent runs host programs, without an image.
        pub const HOST_PROGRAMS: &str = "host-programs";
        /// The agent may be sent any runtime class, and refuses those that it lacks.
        pub const ANY_RUNTIME_CLASS: &str = "any-runtime-class";
        /// The agent mounts named volumes and homes.
        pub const VOLUMES: &str = "volumes";
        /// The agent puts a container's writable layer on a volume.
        pub const DISKS: &str = "disks";
        /// The agent reports whether it can read the volume store.
        pub const STORE_CHECK: &str = "store-check";
        /// The agent passes secret variables to sandboxes, and never reports their values.
        pub const SECRETS: &str = "secrets";
        /// The agent lets setuid programs gain privileges in a sandbox that asks for it.
        pub const SETUID: &str = "setuid";
        /// The agent enforces a sandbox's egress rules.
        pub const EGRESS_RULES: &str = "egress-rules";
        /// Where the agent enforces egress rules, it also enforces names, headers, policies and changes of the rules.
        pub const EGRESS_NAMES: &str = "egress-names";
        /// The agent freezes and thaws sandboxes.
        pub const FREEZE: &str = "freeze";
        /// The agent reports sandboxes that nobody is connected to.
        pub const IDLE_TIMEOUT: &str = "idle-timeout";
        /// The agent records what is done in its sandboxes, and keeps the end of their logs.
        pub const ACTIVITY: &str = "activity";
        /// The agent keeps secrets out of activity, deletes activity on request, and records none for a sandbox that asks for that.
        pub const ACTIVITY_CONTROLS: &str = "activity-controls";
        /// The agent runs jobs.
        pub const JOBS: &str = "jobs";
        /// The agent enforces a job's further limits, and transfers its blobs.
        pub const JOB_LIMITS: &str = "job-limits";
        /// The agent runs a job's compiler and each of its cases in isolation from the others.
        pub const JOB_CASES: &str = "job-cases";
        /// The agent scores cases, and knows the styles of checkers and the options that problem packages need.
        pub const JOB_SCORES: &str = "job-scores";
        /// The agent fetches images from the cluster.
        pub const CLUSTER_IMAGES: &str = "cluster-images";
        /// The agent indexes the cluster images that are assigned to it.
        pub const INDEX_IMAGES: &str = "index-images";
        /// The agent builds images.
        pub const BUILDS: &str = "builds";
        /// The agent applies the options of a build, and logs in to registries with the caller's tokens.
        pub const BUILD_OPTIONS: &str = "build-options";
        /// The agent limits the disk space of a build.
        pub const BUILD_DISK: &str = "build-disk";
        /// The agent builds images for amd64.
        pub const BUILDS_AMD64: &str = "builds-amd64";
        /// The agent builds images for arm64.
        pub const BUILDS_ARM64: &str = "builds-arm64";
        /// The agent pulls a moved tag again for a sandbox that asks for it.
        pub const ALWAYS_PULL: &str = "always-pull";
        /// The agent lets a sandbox that asks for it run containers of its own.
        pub const NESTING: &str = "nesting";
        /// The agent shows a sandbox that asks for it its own CPU and memory limits.
        pub const SHOW_LIMITS: &str = "show-limits";
        /// The agent saves and restores the memory of a container that asks for it.
        pub const SAVE_MEMORY: &str = "save-memory";
        /// The agent counts CPU use as activity for a sandbox that asks for it.
        pub const IDLE_CPU: &str = "idle-cpu";
        /// The agent mounts cluster images in containers.
        pub const IMAGE_MOUNTS: &str = "image-mounts";
        /// The agent mounts the host directories that it offers.
        pub const HOST_DIRS: &str = "host-dirs";
        /// The agent changes the limits of a running container.
        pub const RESIZE: &str = "resize";
        /// The agent turns the files of a running container into a cluster image.
        pub const COMMIT: &str = "commit";
        /// The agent's commits include nested containers, and it keeps the files on a container's machine volume at a cold start.
        pub const KEEP_FILES: &str = "keep-files";
        /// The agent keeps a container's writable layer for its next generation, and reads it without a running process.
        pub const KEEP_LAYERS: &str = "keep-layers";
        /// The agent runs a job in the namespace that has claimed a warm instance.
        pub const CLAIM_NAMESPACE: &str = "claim-namespace";
        /// The agent admits sandboxes by their reservations, which may be below their limits.
        pub const RESERVATIONS: &str = "reservations";
        /// The agent's control groups give each sandbox the CPU weight of its reservation, and limit its memory.
        pub const ENFORCED_RESERVATIONS: &str = "enforced-reservations";
        /// The agent gives containers the devices that it offers.
        pub const DEVICES: &str = "devices";
        /// No sandbox of the agent has the host's root.
        pub const UNPRIVILEGED_ROOT: &str = "unprivileged-root";
        /// The agent's machine is disposable, and need not be waited for.
        pub const EPHEMERAL: &str = "ephemeral";
        /// Every sandbox of the agent is a virtual machine.
        pub const VIRTUAL_MACHINES: &str = "virtual-machines";
        /// The agent runs host programs without isolation, and sandboxes with an image as containers. Its other features
        /// and its networks describe the host programs, so a node that does not know this one never takes them for isolated.
        /// Features that only a container can have, such as `NESTING`, describe the containers.
        pub const CONTAINERS: &str = "containers";
    };
}

capability_constants!();

/// Begins the feature that names an agent's kind of machine. Saved memory resumes only on an agent with the same one.
pub const MACHINE_PREFIX: &str = "machine=";
