//! Limits on requests, each with its rationale. All are checked before anything is decided.

mod devices;
pub(crate) mod job;
pub mod people;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::Path;

pub use sandkeeper_vocabulary::limits::{MAX_DURATION_NANOS, MAX_LABELS, MAX_SSH_COMMENT_BYTES};
use sandkeeper_vocabulary::nanos::{DAY, HOUR, MILLISECOND, SECOND};
use smol_str::SmolStr;

use crate::access::egress_rules::{EgressRules, is_network};
pub use crate::access::{MAX_JOIN_TTL_NANOS, MAX_JOIN_USES};
use crate::command::CreateSandbox;
use crate::fleet::agent_spec::AgentSpec;
use crate::job::JobNeeds;
pub use crate::spec::devices::{MAX_AGENT_DEVICES, MAX_DEVICE_KINDS, MAX_DEVICE_NAME_BYTES, is_device_name};
use crate::spec::lifecycle::{Check, Lifecycle};
use crate::spec::network::{Network, NetworkMode, PortRange};
use crate::spec::options::SandboxOptions;
use crate::spec::shared_spec::SharedSpec;
use crate::spec::{RUNTIME_CLASS_LABEL, SandboxSpec};
use crate::values::text_map::{Labels, TextMap};
use crate::volume::HOME_PATH;

/// The most environment variables of a sandbox.
pub const MAX_ENVS: usize = 128;
/// The maximum total size of the environment in bytes. It is below the execve(2) limit, and bounds the log.
pub const MAX_ENV_BYTES: usize = 64 * 1024;
/// The most bytes of a label's key or value.
pub const MAX_LABEL_TEXT_BYTES: usize = 256;
/// The most elements of command and args together.
pub const MAX_ARGS: usize = 256;
/// The most bytes of one argument, with its terminating NUL: Linux's `MAX_ARG_STRLEN`.
pub const MAX_ONE_ARG_BYTES: usize = 128 * 1024;
/// The maximum total size of a sandbox's command and args in bytes: one full argument, and its program.
pub const MAX_ARG_BYTES: usize = MAX_ONE_ARG_BYTES + 4096;
/// The most arguments of a program that runs in a sandbox. It is not stored, so it may be larger than the main command.
pub const MAX_PROGRAM_ARGS: usize = 16_384;
/// The maximum total size of those arguments in bytes. With the environment, it fits in a request.
pub const MAX_PROGRAM_BYTES: usize = 768 * 1024;
/// The most bytes of an image reference or working directory (PATH_MAX).
pub const MAX_TEXT_BYTES: usize = 4096;
/// The most ports of a sandbox.
pub const MAX_PORTS: usize = 16;
/// The images that one sandbox mounts. Each costs a mount at every start.
pub const MAX_IMAGE_MOUNTS: usize = 8;
/// The host directories that one sandbox mounts. Each costs a mount at every start.
pub const MAX_HOST_MOUNTS: usize = 8;
/// The host directories that one agent offers. Placement checks each.
pub const MAX_HOST_DIRS: usize = 32;
/// The namespaces to which one host directory is offered. They are part of the agent's record.
pub const MAX_HOST_DIR_NAMESPACES: usize = 64;
/// The most CPU of an agent or sandbox, in thousandths: 65,536 CPUs. With the limit on agents, sums stay below 2^64.
pub const MAX_CPU_MILLIS: u64 = 65_536_000;
/// The most memory of an agent or sandbox, in bytes: 64 TiB. With the limit on agents, sums stay below 2^64.
pub const MAX_MEMORY_BYTES: u64 = 1 << 46;
/// The most slots of an agent. It exceeds what one machine runs, and bounds the work of an agent's loss or removal.
pub const MAX_SLOTS: u64 = 4096;
/// The most agents.
pub const MAX_AGENTS: usize = 100_000;
/// The most sandboxes that may wait for capacity. A longer queue would not be useful.
pub const MAX_WAITING: usize = 20_000;
/// The maximum total size of all sandbox specs, as [`SandboxSpec::text_bytes`] counts it. Every control node holds them
/// in memory. About three million typical specs fit. FAILED sandboxes stay until they are terminated, so without a
/// limit they could exhaust the memory of all nodes.
pub const MAX_KEPT_BYTES: u64 = 2 << 30;
/// The memory of all remembered requests. Half of it, which one namespace may take, holds ten minutes of 10,000 typical
/// requests a second.
pub const MAX_REQUEST_TABLE_BYTES: usize = 1_536 << 20;
/// The most remembered requests before cluster version 17, whose nodes may not pack them. A batch counts once per
/// sandbox, and each unacknowledged stream response counts too.
pub const MAX_REQUESTS: usize = 1_000_000;
/// The most creates in a batch. They share one entry, and take a few milliseconds to decide.
pub const MAX_BATCH_CREATES: usize = 1_000;
/// How far a stream client may run ahead of its acknowledgements: 0.1 s of creates at 40,000 a second. It also bounds
/// the responses stored per client.
pub const STREAM_WINDOW: u64 = 4_096;
/// The most stream clients that are remembered. Each takes a few hundred bytes, plus its responses.
pub const MAX_STREAM_CLIENTS: usize = 10_000;
/// The most acknowledged responses that one create prunes. It exceeds the one that the create adds, so the backlog
/// shrinks. It is small, so an entry of thousands of creates applies in milliseconds.
pub(crate) const FORGOTTEN_PER_CREATE: usize = 16;
/// The maximum start timeout, in nanoseconds: one day. A slower start has hung.
pub const MAX_START_TIMEOUT_NANOS: i64 = DAY;
/// The maximum termination grace period, in nanoseconds: one hour. A terminating sandbox holds its allocation.
pub const MAX_GRACE_NANOS: i64 = HOUR;
/// The minimum period and timeout of a probe, in nanoseconds: 0.1 s. An agent may probe thousands of sandboxes.
pub const MIN_PROBE_NANOS: i64 = 100 * MILLISECOND;
/// The maximum of each duration in a probe, in nanoseconds: one hour.
pub const MAX_PROBE_NANOS: i64 = HOUR;
/// The maximum recovery timeout, in seconds: one day.
pub const MAX_RECOVERY_TIMEOUT_SECONDS: u32 = 24 * 3600;
/// The default recovery timeout, in seconds.
pub const DEFAULT_RECOVERY_TIMEOUT_SECONDS: u32 = 60;
/// The minimum recovery timeout, in seconds, which is also the lease length. Heartbeats are a second apart, an election
/// takes half a second, and the supervising process stops a sandbox about 0.6 s before its lease expires. A shorter
/// lease would stop healthy sandboxes.
pub const MIN_RECOVERY_TIMEOUT_SECONDS: u32 = 5;
/// The most events of one housekeeping command (expiry, agent loss, placing waiting sandboxes), so that it does not
/// delay callers' commands. The leader repeats the command until no work is left.
pub const MAX_HOUSEKEEPING_EVENTS: usize = 500;
/// The most distinct shapes of waiting sandboxes. Each release checks the head of every shape's queue.
pub const MAX_WAITING_SHAPES: usize = 1_000;
/// Extra table space beyond [`MAX_REQUESTS`] for requests other than creates. A table filled by the requests of live
/// sandboxes must not block their termination. [`MAX_REQUEST_TABLE_BYTES`] has a reserve in the same proportion.
pub const RESERVED_REQUESTS: usize = 100_000;
/// The maximum length of a reason in bytes, whatever its source. Longer ones are truncated.
pub const MAX_REASON_BYTES: usize = 1024;
/// The maximum length of a caller's name in an event, in bytes. Longer ones are truncated.
pub const MAX_ACTOR_BYTES: usize = 256;
/// The maximum length of an endpoint in bytes: an agent's host (see [`MAX_LABEL_TEXT_BYTES`]), ':' and a port. Reports
/// with longer endpoints, or with more than [`MAX_PORTS`], are cut to these limits.
pub const MAX_ENDPOINT_BYTES: usize = MAX_LABEL_TEXT_BYTES + 6;
/// The event bytes of one bulk command (an agent's loss or removal), excluding its last sandbox. It is a small part of
/// an entry, and enough for 4,096 sandboxes with typical names.
pub const MAX_BULK_BYTES: usize = 640 * 1024;
/// The maximum event bytes of any one command, including the allocations that it makes possible.
pub const MAX_DECISION_BYTES: usize = 768 * 1024;
/// The event bytes of one adoption, excluding its last sandbox. With the largest sandbox (64 KiB of environment, 132 KiB
/// of arguments, and labels), the total stays below [`MAX_DECISION_BYTES`].
pub const MAX_ADOPTION_BYTES: usize = 512 * 1024;
/// The most unmanaged sandboxes in one response: about 200 KiB.
pub const MAX_UNKNOWN_TOLD: usize = 1_000;
/// The most agents that one explanation lists. It is more than anyone reads.
pub const MAX_AGENTS_EXPLAINED: usize = 100;
/// The most pairs of a waiting shape and an agent that one housekeeping command checks: a few milliseconds.
pub const MAX_PLACEMENT_CHECKS: usize = 200_000;
/// How often a sandbox is rescheduled after agents refuse it, before it fails.
pub const MAX_REFUSALS: u64 = 8;
/// Tokens, including join tokens. One response lists them all.
pub const MAX_TOKENS: usize = 10_000;
/// Tokens that securing a cluster can keep. One event names them all.
pub const MAX_KEPT_TOKENS: usize = 1_000;
/// How long an expired token is kept at least, unless its name or its place is needed.
pub const EXPIRED_TOKEN_RETENTION_NANOS: i64 = DAY;
/// The time between scheduled backups, whose names have whole seconds.
pub const MIN_BACKUP_INTERVAL_NANOS: i64 = SECOND;
/// The scheduled backups that are kept. The leader lists them all before and after each new one.
pub const MAX_BACKUPS_KEPT: u32 = 10_000;
/// The bytes of a certificate's identity, or of the id in it.
pub const MAX_IDENTITY_BYTES: usize = 320;
/// Revoked identities. They are kept for good, because the cluster does not know when their certificates expire.
pub const MAX_REVOCATIONS: usize = 100_000;
/// Namespaces with a quota. One response lists them all.
pub const MAX_QUOTAS: usize = 100_000;
/// SSH keys, including those that have signed up.
pub const MAX_SSH_KEYS: usize = 100_000;
/// SSH keys of one namespace, so that one user cannot fill the table.
pub const MAX_SSH_KEYS_PER_NAMESPACE: usize = 256;
/// Namespaces that SSH keys have signed up for. Unknown users can take only a tenth of the keys and quotas.
pub const MAX_SSH_SIGNUPS: usize = 10_000;
/// Templates. The leader checks each of them five times a second.
pub const MAX_TEMPLATES: usize = 16_384;
/// The templates of a namespace, for callers who are limited to it. Evaluation tools build one for each task.
pub const MAX_TEMPLATES_OF_NAMESPACE: usize = 4_096;
/// The bytes of a template's name. The names of its instances have a suffix.
pub const MAX_TEMPLATE_NAME_BYTES: usize = 48;
/// The warm instances of one template.
pub const MAX_WARM_INSTANCES: u32 = 1_000;
/// The networks in one list of egress rules. Each becomes a firewall entry.
pub const MAX_EGRESS_NETWORKS: usize = 64;
/// The names in one list of egress rules. An agent compares each with every new connection.
pub const MAX_EGRESS_NAMES: usize = 256;
/// The header rules of a sandbox, and also the references to secrets in all of them. Each reference adds up to 8 KiB to the
/// message that starts the sandbox.
pub const MAX_EGRESS_HEADERS: usize = 32;
/// The bytes of all egress rules of a sandbox, or of a policy. Both fit in one message with the largest sandbox.
pub const MAX_EGRESS_BYTES: usize = 64 * 1024;
/// Namespaces with an egress policy, and likewise those that are exempt from the default. One response lists them all.
pub const MAX_EGRESS_POLICIES: usize = 10_000;
/// Replaced interception authorities that sandboxes still trust. A lookup tries each.
pub const MAX_EARLIER_AUTHORITIES: usize = 16;
/// The sandboxes of a namespace when it gets an egress policy. One event rewrites all their records.
pub const MAX_NEWLY_GOVERNED: u64 = 50_000;
/// The named secrets of a namespace. One response lists them all.
pub const MAX_SECRETS_OF_NAMESPACE: usize = 100;
/// Named secrets. Every control node holds them in memory, with up to 20 KiB each.
pub const MAX_SECRETS: usize = 20_000;
/// The labels of a named secret.
pub const MAX_SECRET_LABELS: usize = 32;
/// The bytes of all labels of a named secret.
pub const MAX_SECRET_LABEL_BYTES: usize = 8 * 1024;
/// The shortest idle timeout, in nanoseconds: one second.
pub const MIN_IDLE_NANOS: i64 = SECOND;
/// The longest idle timeout, in nanoseconds: 30 days.
pub const MAX_IDLE_NANOS: i64 = 30 * DAY;

pub use crate::volume::{
    DEFAULT_VOLUME_BYTES, MAX_BROKEN_PINS, MAX_DISK_BYTES, MAX_MOUNTS, MAX_PINNED_VOLUMES, MAX_READY_CLONES,
    MAX_READY_SNAPSHOTS, MAX_VOLUME_BYTES, MAX_VOLUME_SNAPSHOTS, MAX_VOLUMES, MIN_VOLUME_BYTES,
};

/// Truncates a text to at most `most` bytes, at a character boundary.
pub(crate) fn bounded(mut text: String, most: usize) -> String {
    text.truncate(text.floor_char_boundary(most));
    text
}

/// One field that breaks a rule.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Violation {
    /// The field, as the API names it.
    pub field: String,
    /// What is wrong, and what is allowed.
    pub description: String,
}

impl Violation {
    /// A violation of `field`.
    pub fn new(field: impl Into<String>, description: impl Into<String>) -> Self {
        Self { field: field.into(), description: description.into() }
    }
}

/// Collects every violation of a request, so that the caller can fix them all at once.
struct Checker(Vec<Violation>);

impl Checker {
    fn at_most(&mut self, field: &str, what: impl Display, value: u64, most: u64) {
        if value > most {
            self.0.push(Violation::new(field, format!("must have at most {most} {what}, has {value}")));
        }
    }

    fn recovery_timeout(&mut self, seconds: u32) {
        let least = MIN_RECOVERY_TIMEOUT_SECONDS;
        let most = MAX_RECOVERY_TIMEOUT_SECONDS;
        let description = || format!("must be {least} to {most} seconds, is {seconds}");
        if !(least..=most).contains(&seconds) {
            self.0.push(Violation::new("recovery_timeout_seconds", description()));
        }
    }

    fn require(&mut self, holds: bool, field: &str, description: &str) {
        if !holds {
            self.0.push(Violation::new(field, description));
        }
    }

    fn labels(&mut self, field: &str, labels: &Labels) {
        self.at_most(field, "entries", labels.len() as u64, MAX_LABELS as u64);
        for (key, value) in labels.iter() {
            self.require(!key.is_empty(), field, "a key must not be empty");
            let longest = key.len().max(value.len()) as u64;
            self.at_most(field, "bytes in a key or value", longest, MAX_LABEL_TEXT_BYTES as u64);
        }
    }

    fn environment<'a>(&mut self, envs: impl Iterator<Item = (&'a str, &'a str)> + Clone) {
        self.at_most("envs", "variables", envs.clone().count() as u64, MAX_ENVS as u64);
        let bytes: usize = envs.clone().map(|(key, value)| key.len() + value.len() + 2).sum();
        self.at_most("envs", "bytes in total", bytes as u64, MAX_ENV_BYTES as u64);
        for (key, value) in envs {
            let is_valid = !key.is_empty() && !key.contains(['=', '\0']) && !value.contains('\0');
            self.require(
                is_valid,
                "envs",
                "a name must not be empty or contain '=', and names and values must not contain NUL",
            );
        }
    }

    /// Secrets count towards the limits of the environment, with their encrypted size.
    fn environment_with_secrets(&mut self, envs: &TextMap, secrets: Option<&TextMap>) {
        let sealed = secrets.into_iter().flat_map(TextMap::iter);
        self.environment(envs.iter().chain(sealed.clone()));
        let both = sealed.clone().any(|(name, _)| envs.get(name).is_some());
        self.require(!both, "secret_envs", "must not name a variable that is also in envs");
        self.require(
            secrets.is_none_or(|secrets| !secrets.is_empty()),
            "secret_envs",
            "must not be empty if set",
        );
    }

    /// `what` names the fields that are counted together.
    fn arguments<'a, I: Iterator<Item = &'a String>>(
        &mut self,
        field: &str,
        what: &str,
        most: usize,
        most_bytes: usize,
        args: impl Fn() -> I,
    ) {
        self.at_most(field, format_args!("elements {what}"), args().count() as u64, most as u64);
        let bytes: usize = args().map(|arg| arg.len() + 1).sum();
        let longest = args().map(String::len).max().unwrap_or(0);
        if longest < MAX_ONE_ARG_BYTES {
            self.at_most(field, format_args!("bytes {what}"), bytes as u64, most_bytes as u64);
        } else {
            let what = "bytes in one element (the limit of Linux; pass more in a file or on standard input)";
            self.at_most(field, what, longest as u64, MAX_ONE_ARG_BYTES as u64 - 1);
        }
        self.require(!args().any(|arg| arg.contains('\0')), field, "must not contain NUL");
    }

    fn working_dir(&mut self, path: &str) {
        self.at_most("working_dir", "bytes", path.len() as u64, MAX_TEXT_BYTES as u64);
        self.require(!path.contains('\0'), "working_dir", "must not contain NUL");
        let absolute = path.is_empty() || path.starts_with('/');
        self.require(absolute, "working_dir", "must be an absolute path");
    }

    fn network(&mut self, spec: &SandboxSpec) {
        let Network { mode, host_ports } = &spec.template.network;
        let exposed = host_ports.keys().all(|port| spec.template.ports.contains(port));
        self.require(exposed, "host_ports", "each port must be listed in exposed_ports");
        let distinct: BTreeSet<_> = host_ports.values().collect();
        self.require(!distinct.contains(&0), "host_ports", "a port must be 1 to 65535");
        self.require(
            distinct.len() == host_ports.len(),
            "host_ports",
            "a host port must not be listed twice",
        );
        let same = host_ports.iter().all(|(port, host_port)| port == host_port);
        let description = "with network HOST, each host port must equal its exposed port";
        self.require(*mode != Some(NetworkMode::Host) || same, "host_ports", description);
        let reached = !spec.template.ports.is_empty();
        let description = "ports are unreachable with network NONE; omit them or choose another network";
        self.require(*mode != Some(NetworkMode::None) || !reached, "exposed_ports", description);
    }

    fn destinations(&mut self, field: &str, rules: &[SmolStr]) {
        let networks = rules.iter().filter(|rule| is_network(rule)).count();
        self.at_most(field, "networks", networks as u64, MAX_EGRESS_NETWORKS as u64);
        self.at_most(field, "names", (rules.len() - networks) as u64, MAX_EGRESS_NAMES as u64);
    }

    fn egress(&mut self, options: &SandboxOptions) {
        let rules = options.egress_rules();
        let egress = options.egress_options();
        self.destinations("egress.allow", rules.allow.as_deref().unwrap_or_default());
        self.destinations("options.egress_deny", &rules.deny);
        let field = "options.egress_headers";
        let most = MAX_EGRESS_HEADERS as u64;
        self.at_most(field, "headers", egress.headers.len() as u64, most);
        self.at_most(field, "references to secrets", egress.secrets().count() as u64, most);
        self.at_most("egress", "bytes in all rules", options.egress_bytes() as u64, MAX_EGRESS_BYTES as u64);
    }

    fn options(&mut self, template: &SharedSpec) {
        let options = template.options();
        if options.controls_egress() {
            self.egress(options);
            let description = "cannot be enforced with network HOST; choose network BRIDGE";
            self.require(template.network.mode != Some(NetworkMode::Host), "egress", description);
        }
        let is_valid =
            options.idle.is_none_or(|idle| (MIN_IDLE_NANOS..=MAX_IDLE_NANOS).contains(&idle.timeout));
        self.require(is_valid, "idle.timeout", "must be between 1 second and 30 days");
        if let Some(policy) = &options.on_expiry {
            let is_one_off = template.is_one_off();
            self.require(!is_one_off, "options.on_expiry", "cannot be set for a job or a build");
            self.expiry_policy(policy);
        }
    }

    /// Rejects what cannot be combined with nesting.
    fn nesting(&mut self, create: &CreateSandbox) {
        let spec = &create.spec.template;
        if !spec.options().has_nesting() {
            return;
        }
        let class = runtime_class(create);
        for (conflicts, description) in [
            (
                spec.network.mode == Some(NetworkMode::Host),
                "cannot be combined with network HOST; choose network BRIDGE",
            ),
            (class == Some("gvisor"), "is not supported with gVisor; choose the runtime class runc or qemu"),
            (spec.is_build(), "cannot be set for a build"),
            (
                spec.job_needs.is_some_and(JobNeeds::has_cases),
                "cannot be set for a job with cases or a compiler, or for its template",
            ),
        ] {
            self.require(!conflicts, "options.nesting", description);
        }
    }

    /// Rejects what CRIU cannot save.
    fn save_memory(&mut self, create: &CreateSandbox) {
        let spec = &create.spec.template;
        let options = spec.options();
        if !options.saves_memory() {
            return;
        }
        let class = runtime_class(create);
        for (conflicts, description) in [
            (spec.image.is_empty(), "needs an image"),
            (
                spec.network.mode == Some(NetworkMode::Host),
                "cannot be combined with network HOST; choose network BRIDGE",
            ),
            (class == Some("gvisor"), "is not supported with gVisor; choose the runtime class runc"),
            (class == Some("qemu"), "is only for containers; a virtual machine is saved if it has a volume"),
            (options.no_init, "cannot be combined with no_init"),
            (options.has_nesting(), "cannot be combined with nesting"),
            (options.shows_limits(), "cannot be combined with show_limits"),
            (spec.is_build(), "cannot be set for a build"),
            (spec.is_job(), "cannot be set for a job, or for its template"),
        ] {
            self.require(!conflicts, "options.save_memory", description);
        }
    }

    fn image_mounts(&mut self, create: &CreateSandbox) {
        const FIELD: &str = "options.mount_images";
        let Some(mounts) = &create.spec.template.options().image_mounts else { return };
        self.require(!create.spec.template.image.is_empty(), FIELD, "needs an image");
        self.at_most(FIELD, "images", mounts.len() as u64, MAX_IMAGE_MOUNTS as u64);
        let volumes = volume_paths(create);
        for (index, mount) in mounts.iter().enumerate().take(MAX_IMAGE_MOUNTS) {
            self.at_most(FIELD, "bytes in a name", mount.name.len() as u64, MAX_TEXT_BYTES as u64);
            let images = mounts.iter().enumerate().filter(|(other, _)| *other != index);
            let mut others = volumes.clone().chain(images.map(|(_, other)| &*other.path));
            let is_covered = others.any(|path| Path::new(path).starts_with(&mount.path));
            self.require(!is_covered, FIELD, "a path must not contain another image or a volume");
        }
    }

    fn host_mounts(&mut self, create: &CreateSandbox) {
        const FIELD: &str = "options.mount_hosts";
        let spec = &create.spec.template;
        let options = spec.options();
        let Some(mounts) = &options.host_mounts else { return };
        let class = runtime_class(create);
        for (conflicts, description) in [
            (spec.image.is_empty(), "needs an image"),
            (class == Some("qemu"), "is only for containers, not for virtual machines"),
            (options.has_nesting(), "cannot be combined with nesting"),
            (options.saves_memory(), "cannot be combined with save_memory"),
            (spec.is_build(), "cannot be set for a build"),
            (
                spec.job_needs.is_some_and(JobNeeds::has_cases),
                "cannot be set for a job with cases or a compiler, or for its template",
            ),
        ] {
            self.require(!conflicts, FIELD, description);
        }
        self.at_most(FIELD, "host directories", mounts.len() as u64, MAX_HOST_MOUNTS as u64);
        for (index, mount) in mounts.iter().enumerate().take(MAX_HOST_MOUNTS) {
            self.at_most(FIELD, "bytes in a subdirectory", mount.subdir.len() as u64, MAX_TEXT_BYTES as u64);
            let hosts = mounts.iter().enumerate().filter(|(other, _)| *other != index);
            let images = options.image_mounts().iter().map(|image| &*image.path);
            let mut others = volume_paths(create).chain(images).chain(hosts.map(|(_, other)| &*other.path));
            let is_covered = others.any(|path| Path::new(path).starts_with(&mount.path));
            self.require(
                !is_covered,
                FIELD,
                "a path must not contain another host directory, an image or a volume",
            );
        }
    }

    fn expiry_policy(&mut self, policy: &crate::spec::options::ExpiryPolicy) {
        let times = [
            ("options.paused_retention", policy.paused_retention),
            ("options.resume_ttl", Some(policy.resume_ttl)),
        ];
        for (field, nanos) in times {
            let is_valid = nanos.is_none_or(|nanos| (1..=MAX_DURATION_NANOS).contains(&nanos));
            self.require(is_valid, field, "must be more than 0 and at most ten years");
        }
        let is_valid = !policy.auto_resume || policy.action == crate::spec::options::IdleAction::Suspend;
        self.require(
            is_valid,
            "options.auto_resume",
            "needs on_expiry SUSPEND, because a stopped sandbox has no processes to resume",
        );
    }

    fn lifecycle(&mut self, lifecycle: &Lifecycle) {
        let within = |nanos: i64, least: i64, most: i64| (least..=most).contains(&nanos);
        let is_valid = lifecycle.start_timeout.is_none_or(|nanos| within(nanos, 1, MAX_START_TIMEOUT_NANOS));
        self.require(is_valid, "start_timeout", "must be more than 0 and at most a day");
        self.grace(lifecycle.termination_grace);
        let Some(probe) = &lifecycle.readiness else { return };
        let is_valid = within(probe.initial_delay, 0, MAX_PROBE_NANOS);
        self.require(is_valid, "readiness.initial_delay", "must be between 0 and one hour");
        for (field, nanos) in [("readiness.period", probe.period), ("readiness.timeout", probe.timeout)] {
            let is_valid = within(nanos, MIN_PROBE_NANOS, MAX_PROBE_NANOS);
            self.require(is_valid, field, "must be between 0.1 seconds and one hour");
        }
        match &probe.check {
            Check::Command(command) => {
                let field = "readiness.command";
                self.require(!command.is_empty(), field, "must name a program");
                self.at_most(field, "elements", command.len() as u64, MAX_ARGS as u64);
                let bytes: usize = command.iter().map(|arg| arg.len() + 1).sum();
                self.at_most(field, "bytes", bytes as u64, MAX_TEXT_BYTES as u64);
                self.require(!command.iter().any(|arg| arg.contains('\0')), field, "must not contain NUL");
            }
            Check::Tcp(port) => self.require(*port > 0, "readiness.tcp.port", "a port must be 1 to 65535"),
            Check::Http { port, path } => {
                self.require(*port > 0, "readiness.http.port", "a port must be 1 to 65535");
                let field = "readiness.http.path";
                self.at_most(field, "bytes", path.len() as u64, MAX_TEXT_BYTES as u64);
                let is_valid = path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic());
                self.require(
                    is_valid,
                    field,
                    "must begin with a slash and contain only ASCII characters without spaces",
                );
            }
        }
    }

    fn grace(&mut self, nanos: Option<i64>) {
        let is_valid = nanos.is_none_or(|nanos| (0..=MAX_GRACE_NANOS).contains(&nanos));
        self.require(is_valid, "termination_grace", "must be between 0 and one hour");
    }

    fn done(self) -> Result<(), Vec<Violation>> {
        if self.0.is_empty() { Ok(()) } else { Err(self.0) }
    }
}

/// The runtime class that a create names, in its spec or else in the label.
fn runtime_class(create: &CreateSandbox) -> Option<&str> {
    create.spec.template.runtime_class.as_deref().or_else(|| create.labels.get(RUNTIME_CLASS_LABEL))
}

/// The mount paths of the volumes and the home that a create asks for.
fn volume_paths(create: &CreateSandbox) -> impl Iterator<Item = &str> + Clone {
    let requests = create.volumes.iter();
    let home = requests.clone().filter_map(|volumes| volumes.home.as_ref()).map(|_| HOME_PATH);
    requests.flat_map(|volumes| &volumes.mounts).map(|volume| &*volume.path).chain(home)
}

/// Checks a create against all limits.
///
/// # Errors
/// Every violation.
pub fn check_create(create: &CreateSandbox) -> Result<(), Vec<Violation>> {
    let mut check = Checker(Vec::new());
    let spec = &create.spec;
    check.environment_with_secrets(&spec.template.envs, spec.template.secrets.as_ref());
    let args = || spec.template.command.iter().chain(&spec.template.args);
    check.arguments("args", "including command", MAX_ARGS, MAX_ARG_BYTES, args);
    check.at_most("image", "bytes", spec.template.image.len() as u64, MAX_TEXT_BYTES as u64);
    check.working_dir(&spec.template.working_dir);
    check.nesting(create);
    check.save_memory(create);
    check.image_mounts(create);
    check.host_mounts(create);
    check.requested_devices(create);
    check.at_most("exposed_ports", "ports", spec.template.ports.len() as u64, MAX_PORTS as u64);
    check.require(!spec.template.ports.contains(&0), "exposed_ports", "a port must be 1 to 65535");
    let mut ports = spec.template.ports.clone();
    ports.sort_unstable();
    let twice = ports.windows(2).any(|pair| pair[0] == pair[1]);
    check.require(!twice, "exposed_ports", "a port must not be listed twice");
    check.network(spec);
    check.options(&spec.template);
    check.lifecycle(&spec.lifecycle);
    check.at_most("resources.cpu_millis", "thousandths", spec.template.resources.cpu_millis, MAX_CPU_MILLIS);
    check.at_most("resources.memory_bytes", "bytes", spec.template.resources.memory_bytes, MAX_MEMORY_BYTES);
    let class = spec.template.runtime_class.as_deref().unwrap_or_default();
    check.at_most("runtime_class", "bytes", class.len() as u64, MAX_LABEL_TEXT_BYTES as u64);
    check.labels("labels", &create.labels);
    check.labels("agent_selector", &spec.template.agent_selector);
    check.recovery_timeout(create.recovery_timeout_seconds);
    if let Some(crate::command::Expiry::After(nanos)) = create.expiry {
        check.require(
            (1..=MAX_DURATION_NANOS).contains(&nanos),
            "ttl",
            "must be more than 0 and at most ten years",
        );
    }
    if let Some(nanos) = create.wait {
        let is_valid = (1..=MAX_DURATION_NANOS).contains(&nanos);
        check.require(is_valid, "capacity_timeout", "must be more than 0 and at most ten years");
    }
    check.done()
}

/// Checks a program that runs in a sandbox alongside the main command.
///
/// # Errors
/// Every violation.
pub fn check_program(
    command: &[String],
    envs: &BTreeMap<String, String>,
    working_dir: &str,
) -> Result<(), Vec<Violation>> {
    let mut check = Checker(Vec::new());
    check.environment(envs.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    check.arguments("command", "in total", MAX_PROGRAM_ARGS, MAX_PROGRAM_BYTES, || command.iter());
    check.working_dir(working_dir);
    check.done()
}

/// Checks the fields of an update.
///
/// # Errors
/// Every violation.
pub fn check_update(update: &crate::event::SandboxUpdate) -> Result<(), Vec<Violation>> {
    let mut check = Checker(Vec::new());
    if let Some(ttl) = update.ttl {
        check.require(
            (1..=MAX_DURATION_NANOS).contains(&ttl.nanos),
            "ttl",
            "must be more than 0 and at most ten years",
        );
        check.require(update.expire_time.is_none(), "ttl", "conflicts with expire_time");
    }
    if let Some(labels) = &update.labels {
        check.labels("labels", labels);
    }
    if let Some(change) = &update.envs {
        check.environment_with_secrets(&change.set, change.secrets.as_ref());
        check.at_most("unset_envs", "names", change.unset.len() as u64, MAX_ENVS as u64);
        let bytes: usize = change.unset.iter().map(SmolStr::len).sum();
        check.at_most("unset_envs", "bytes in total", bytes as u64, MAX_ENV_BYTES as u64);
        let both = change
            .unset
            .iter()
            .any(|name| change.set.iter().chain(change.sealed()).any(|(set, _)| set == name));
        check.require(!both, "unset_envs", "must not name a variable that is also set");
    }
    if let Some(resources) = update.resources {
        check.at_most("resources.cpu_millis", "thousandths", resources.cpu_millis, MAX_CPU_MILLIS);
        check.at_most("resources.memory_bytes", "bytes", resources.memory_bytes, MAX_MEMORY_BYTES);
    }
    if let Some(Some(policy)) = &update.on_expiry {
        check.expiry_policy(policy);
    }
    if let Some(change) = &update.egress {
        let mut options = SandboxOptions::default();
        options.change_egress(change);
        check.egress(&options);
    }
    if let Some(timeout) = update.recovery_timeout_seconds {
        check.recovery_timeout(timeout);
    }
    check.done()
}

/// Checks all egress rules of a sandbox.
pub(crate) fn check_egress(options: &SandboxOptions) -> Result<(), Vec<Violation>> {
    let mut check = Checker(Vec::new());
    check.egress(options);
    check.done()
}

/// Checks the rules of an egress policy.
pub(crate) fn check_egress_policy(rules: &EgressRules) -> Result<(), Vec<Violation>> {
    let mut check = Checker(Vec::new());
    check.destinations("rules.egress.allow", rules.allow.as_deref().unwrap_or_default());
    check.destinations("rules.deny", &rules.deny);
    check.at_most("rules", "bytes in total", rules.text_bytes() as u64, MAX_EGRESS_BYTES as u64);
    check.done()
}

/// Checks the labels of a named secret.
pub(crate) fn check_secret_labels(labels: &Labels) -> Result<(), Vec<Violation>> {
    let mut check = Checker(Vec::new());
    check.at_most("labels", "entries", labels.len() as u64, MAX_SECRET_LABELS as u64);
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    check.at_most("labels", "bytes in total", bytes as u64, MAX_SECRET_LABEL_BYTES as u64);
    check.require(labels.get("").is_none(), "labels", "a key must not be empty");
    check.done()
}

/// Checks the grace period of a terminate.
///
/// # Errors
/// If it is out of range.
pub fn check_grace(nanos: Option<i64>) -> Result<(), Vec<Violation>> {
    let mut check = Checker(Vec::new());
    check.grace(nanos);
    check.done()
}

/// Checks an agent's registration.
///
/// # Errors
/// Every violation.
pub fn check_agent(agent: &AgentSpec) -> Result<(), Vec<Violation>> {
    let mut check = Checker(Vec::new());
    check.require(agent.capacity.slots > 0, "capacity.slots", "must be at least 1");
    check.at_most("capacity.slots", "slots", agent.capacity.slots, MAX_SLOTS);
    check.at_most("capacity.cpu_millis", "thousandths", agent.capacity.cpu_millis, MAX_CPU_MILLIS);
    check.at_most("capacity.memory_bytes", "bytes", agent.capacity.memory_bytes, MAX_MEMORY_BYTES);
    check.at_most("capacity.disk_bytes", "bytes", agent.disk_bytes.unwrap_or(0), MAX_DISK_BYTES);
    check.labels("labels", &agent.labels);
    for (field, text) in [("runtime", &agent.runtime), ("version", &agent.version), ("host", &agent.host)] {
        check.at_most(field, "bytes", text.len() as u64, MAX_LABEL_TEXT_BYTES as u64);
    }
    let declared = agent.effective_capabilities();
    for (field, names) in [
        ("capabilities.features", &declared.features),
        ("capabilities.runtime_classes", &declared.runtime_classes),
    ] {
        check.at_most(field, "entries", names.len() as u64, MAX_LABELS as u64);
        let longest = names.iter().map(SmolStr::len).max().unwrap_or(0);
        check.at_most(field, "bytes in a name", longest as u64, MAX_LABEL_TEXT_BYTES as u64);
    }
    check.at_most("host_dirs", "entries", declared.host_dirs().len() as u64, MAX_HOST_DIRS as u64);
    let most = declared.host_dirs().iter().map(|dir| dir.namespaces.len()).max().unwrap_or(0);
    check.at_most("host_dirs", "namespaces in an entry", most as u64, MAX_HOST_DIR_NAMESPACES as u64);
    check.offered_devices(agent);
    let networks: BTreeSet<_> = agent.networks.iter().collect();
    let distinct = !networks.is_empty() && networks.len() == agent.networks.len();
    check.require(distinct, "networks", "must list at least one network, without duplicates");
    let PortRange { first, last } = agent.port_range;
    check.require(
        first > 0 && first <= last,
        "port_range",
        "must begin with a port above 0 and end with the same or a higher port",
    );
    check.require(agent.incarnation.start > 0, "incarnation.start", "must be at least 1");
    check.done()
}
