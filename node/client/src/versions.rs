//! The first cluster version in which every control node supports each feature.
//!
//! A call that uses a feature of a later version than the cluster's is not sent. It fails with FAILED_PRECONDITION, or for
//! secrets with UNIMPLEMENTED and the reason `UPGRADE_REQUIRED`.

/// The field `runtime_class`.
pub const RUNTIME_CLASSES: u64 = 4;
/// Volumes, stop, start, fork and changes of the environment.
pub const VOLUMES: u64 = 5;
/// Tokens, quotas, secrets and secured clusters.
pub const SECURITY: u64 = 7;
/// Templates, suspension, idle timeouts, egress rules, `no_init` and `allow_setuid`.
pub const TEMPLATES: u64 = 8;
/// Processes, ports, statistics, and the owners of copied files.
pub const TASKS: u64 = 8;
/// SSH keys and sessions, saved memory, and templates of other namespaces.
pub const BOXES: u64 = 10;
/// The main command `:pause` also on agents of the first release, which are sent `sleep` in its place.
pub const PAUSE_ON_ALL_AGENTS: u64 = 11;
/// Blobs, cluster images and builds.
pub const IMAGES: u64 = 12;
/// Expiry policies, and forks that are stopped or have variables of their own.
pub const EXPIRY_POLICIES: u64 = 13;
/// Egress rules by name, deny lists, headers, changes of egress rules, named secrets and egress policies.
pub const EGRESS_NAMES: u64 = 14;
/// Jobs with cases, compilers, blobs, tags and limits on CPU time, and lists of jobs.
pub const JUDGE: u64 = 15;
/// Rules for sandboxes, the default quota, shared templates, usage, lists of namespaces, and the rotation of tokens.
pub const TEAMS: u64 = 16;
/// The options of builds, and their registry logins with tokens.
pub const BUILD_OPTIONS: u64 = 17;
/// The field `queue_timeout`, and jobs and builds that wait for their quota.
pub const QUEUE_TIMEOUTS: u64 = 17;
/// The callbacks of jobs.
pub const CALLBACKS: u64 = 17;
/// Quotas that stop sandboxes instead of terminating them.
pub const STOP_ON_EXPIRY: u64 = 17;
/// Quotas that limit the disk space of builds.
pub const BUILD_DISK: u64 = 17;
/// The default egress policy.
pub const DEFAULT_POLICY: u64 = 17;
/// The rotation of the secrets key and of the interception authority.
pub const KEY_ROTATION: u64 = 17;
/// The grant `nesting`, and the options `nesting` and `show_limits`.
pub const NESTING: u64 = 17;
/// Resizing a sandbox, and forking a container without volumes.
pub const RESIZES_AND_COMMITS: u64 = 17;
/// The points and groups of cases, the styles of checkers, `ignore_case`, and named input and output files.
pub const SCORES: u64 = 17;
/// The activity of sandboxes.
pub const ACTIVITY: u64 = 17;
/// The deletion of activity.
pub const ACTIVITY_CONTROLS: u64 = 18;
/// A stop that keeps the files of a container without a disk.
pub const KEPT_FILES: u64 = 18;
/// The cluster's schedule of backups.
pub const BACKUP_SCHEDULE: u64 = 18;
/// Changing the image of a sandbox, and SSH keys that share their boxes.
pub const PERSONAL_BOXES: u64 = 18;
/// Processes that start with their sandbox.
pub const AUTOSTART: u64 = 18;
/// Listeners and Unix sockets in a sandbox, and the permission for reverse forwarding.
pub const SOCKETS: u64 = 18;
/// Cases that share one run, and validators that must write a score.
pub const LINKED_TESTS: u64 = 18;
/// An update with a `ttl`. For an older cluster, the client converts it to a time by its own clock.
pub const TTL_UPDATES: u64 = 19;
/// The option `keep_files`.
pub const KEEP_FILES_OPTION: u64 = 19;
/// A quota's defaults for the templates and the ports of E2B's SDKs.
pub const SDK_DEFAULTS: u64 = 19;
/// Linked cases without data of their own, and an output limit that leaves out standard error.
pub const PACKAGE_RULES: u64 = 19;
/// Hardening as a setting of the cluster, and rotations of keys with one command.
pub const PROTECTION: u64 = 19;
/// The overcommit ratios of a quota.
pub const RESERVATIONS: u64 = 19;
/// The option `devices`, the grant `devices`, and a quota's limit on devices.
pub const DEVICES: u64 = 19;
/// Issuers, logins, owners and private namespaces.
pub const PEOPLE: u64 = 19;
