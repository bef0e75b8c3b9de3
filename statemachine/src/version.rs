//! Cluster versions: what a history may contain.
//!
//! A cluster stays at its version until every member can read a newer one. Until then nothing that came with the newer
//! version is proposed or forwarded, so old and new nodes can run side by side.

/// The newest cluster version that this program reads. A new cluster starts with it.
pub const CLUSTER_VERSION: u32 = 19;

/// The first version that has drains.
pub(crate) const DRAINS_SINCE: u32 = 2;

/// The first version that has tagged fields: capabilities and the runtime class.
pub const TAGGED_FIELDS_SINCE: u32 = 4;

/// The first version that has volumes, stop and start, and changes of the environment.
pub const VOLUMES_SINCE: u32 = 5;

/// The first version in which a capacity timeout outlasts an allocation, and a cordon's reason outlasts a restart.
pub const KEPT_SETTINGS_SINCE: u32 = 6;

/// The first version that has principals, tokens, quotas and secrets.
pub const SECURITY_SINCE: u32 = 7;

/// The first version that has templates, suspension and [`crate::SandboxOptions`].
pub const TEMPLATES_SINCE: u32 = 8;

/// The first version that has jobs, and in which a STOPPED sandbox can be stopped again.
pub const JOBS_SINCE: u32 = 9;

/// The first version that has virtual machines with volumes, SSH keys, and creates from another namespace's template.
pub const BOXES_SINCE: u32 = 10;

/// The first version that records damaged checkpoints and their repairs, and unusable copies of volumes.
pub const REPAIRS_SINCE: u32 = 11;

/// The first version that records when a sandbox was resumed.
pub(crate) const RESUME_TIME_SINCE: u32 = 11;

/// The first version in which a sandbox's command may exceed 64 KiB.
pub(crate) const LARGE_COMMANDS_SINCE: u32 = 11;

/// The first version that records whether an SSH key is verified, and in which a gateway's call can depend on a token.
pub const DERIVED_ACCESS_SINCE: u32 = 11;

/// The first version in which a rejection names the capability that agents lack.
pub(crate) const MISSING_CAPABILITY_SINCE: u32 = 11;

/// The first version that has blobs, cluster images and builds.
pub const IMAGES_SINCE: u32 = 12;

/// The first version that has egress rules by name, changes of egress rules, named secrets and egress policies.
pub(crate) const EGRESS_NAMES_SINCE: u32 = 14;

/// The first version in which jobs have cases, further limits, blobs and signals.
pub const JUDGE_SINCE: u32 = 15;

/// The first version in which the cases of a job may link to the data of an earlier one.
pub const CASE_LINKS_SINCE: u32 = 19;

/// The first version that has turns for capacity, rules for sandboxes, a default quota, shared templates, usage records and
/// the rotation of tokens.
pub const TEAMS_SINCE: u32 = 16;

/// The first version in which jobs have callbacks.
pub(crate) const CALLBACKS_SINCE: u32 = 17;

/// The first version that records the pressure on agents.
pub const PRESSURE_SINCE: u32 = 17;

/// The first version in which the request table is limited by its bytes.
pub(crate) const REQUEST_BYTES_SINCE: u32 = 17;

/// The first version in which the records of finished jobs are limited by their number.
pub(crate) const JOB_COUNT_SINCE: u32 = 17;

/// The first version that has a default egress policy.
pub(crate) const DEFAULT_POLICY_SINCE: u32 = 17;

/// The first version in which the interception authority can be replaced, and secrets can be encrypted again.
pub(crate) const KEY_ROTATION_SINCE: u32 = 17;

/// The first version in which work waits for its quota, and a large sandbox holds capacity while it waits.
pub(crate) const WAITS_SINCE: u32 = 17;

/// The first version in which a container without volumes can be forked.
pub(crate) const COMMITS_SINCE: u32 = 17;

/// The first version that records causes as types.
pub(crate) const CAUSES_SINCE: u32 = 18;

/// The first version in which a container without a disk keeps its files from one generation to the next.
pub const KEPT_FILES_SINCE: u32 = 18;

/// The first version that records scheduled backups.
pub const BACKUPS_SINCE: u32 = 18;

/// The first version in which machines can leave by themselves, and the join tokens of agents may be long-lived.
pub(crate) const DISPOSABLE_AGENTS_SINCE: u32 = 18;

/// The first version that records the host directories that agents offer.
pub(crate) const HOST_DIRS_SINCE: u32 = 18;

/// The first version that records corrections of cluster time, and in which an update can carry a TTL.
pub const TIME_CORRECTIONS_SINCE: u32 = 19;

/// The first version in which a container's writable layer outlasts its generation, and a commit shares a shared image.
pub const LAYERS_SINCE: u32 = 19;

/// The first version that records hardening, escrowed keys and the latest revocation.
pub const PROTECTION_SINCE: u32 = 19;

/// The first version in which outdated warm instances outlast the failure of a new one.
pub(crate) const KEPT_POOLS_SINCE: u32 = 19;

/// The first version in which an allocation may reserve less than its limits.
pub const RESERVATIONS_SINCE: u32 = 19;

/// The first version in which agents offer devices, and sandboxes hold them.
pub const DEVICES_SINCE: u32 = 19;

/// The first version that has issuers, logins, owners and private namespaces, and records the use of tokens.
pub const PEOPLE_SINCE: u32 = 19;

/// The first version in which images have indexes.
pub const INDEXES_SINCE: u32 = 19;
