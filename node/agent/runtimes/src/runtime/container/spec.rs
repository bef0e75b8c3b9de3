//! Builds a container's OCI runtime spec. Pure.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use nix::sys::resource::{Resource, getrlimit};
use oci_spec::OciSpecError;
use oci_spec::image::ImageConfiguration;
use oci_spec::runtime::{
    Capability, LinuxBuilder, LinuxCapabilities, LinuxCapabilitiesBuilder, LinuxCpuBuilder,
    LinuxDeviceCgroupBuilder, LinuxIdMappingBuilder, LinuxMemoryBuilder, LinuxNamespaceBuilder,
    LinuxNamespaceType, LinuxPidsBuilder, LinuxResources, LinuxResourcesBuilder, LinuxSeccomp, Mount,
    PosixRlimitBuilder, PosixRlimitType, Process, ProcessBuilder, RootBuilder, Spec, SpecBuilder,
    get_default_maskedpaths, get_default_namespaces, get_default_readonly_paths,
};
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::userns::{FIRST_HOST_ID, IdMap, MAPPED_IDS};
use sandkeeper_agent_shim::cgroup::CpuQuota;

use super::docker::AsDocker;
use super::init_layer::BoundFile;
use super::mounts;
use super::user::User;
use crate::runtime::images::{command_line, working_dir};
use crate::runtime::volumes::MountedVolume;

/// The capabilities of container root: Docker's default, without CAP_MKNOD (creating devices) and CAP_NET_RAW (forging
/// packets).
const CAPABILITIES: [Capability; 12] = [
    Capability::AuditWrite,
    Capability::Chown,
    Capability::DacOverride,
    Capability::Fowner,
    Capability::Fsetid,
    Capability::Kill,
    Capability::NetBindService,
    Capability::Setfcap,
    Capability::Setgid,
    Capability::Setpcap,
    Capability::Setuid,
    Capability::SysChroot,
];

/// The hard limit on open files, as under Docker and systemd.
const MAX_OPEN_FILES: u64 = 524_288;

/// What the spec needs to know about the host.
#[derive(Debug, Default)]
pub(in crate::runtime) struct Host {
    /// The hard limit on open files. Raising it above the agent's own may need a capability that the host lacks.
    max_open_files: u64,
    /// The directories that count the thermal throttling of each CPU.
    thermal: Vec<String>,
}

impl Host {
    /// Blocks.
    pub(in crate::runtime) fn find() -> Self {
        let cpus = std::fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
        let thermal = cpus.map(|cpu| cpu.path().join("thermal_throttle")).filter(|path| path.exists());
        Self {
            max_open_files: getrlimit(Resource::RLIMIT_NOFILE)
                .map_or(0, |(_, hard)| hard.min(MAX_OPEN_FILES)),
            thermal: thermal.map(|path| path.to_string_lossy().into_owned()).collect(),
        }
    }
}

/// What a container's spec is made of.
#[derive(Debug)]
pub(in crate::runtime) struct Parts<'a> {
    pub(in crate::runtime) sandbox: &'a SandboxSpec,
    pub(in crate::runtime) image: &'a ImageConfiguration,
    pub(in crate::runtime) as_docker: &'a AsDocker,
    pub(in crate::runtime) user: &'a User,
    /// A path below the root of each control group hierarchy.
    pub(in crate::runtime) cgroup: &'a Path,
    /// An existing network namespace. `None`: the host's, or a new unconnected one.
    pub(in crate::runtime) network: Option<PathBuf>,
    /// The volumes to bind, in mount order.
    pub(in crate::runtime) volumes: &'a [MountedVolume],
    pub(in crate::runtime) files: Vec<BoundFile>,
    /// Forged packets from its network are dropped.
    pub(in crate::runtime) is_filtered: bool,
    /// The `VOLUME` paths that get a tmpfs.
    pub(in crate::runtime) scratch: &'a [PathBuf],
    /// Its runtime can fill a tmpfs with the image's files.
    pub(in crate::runtime) copies_up: bool,
    pub(in crate::runtime) ids: IdMap,
    pub(in crate::runtime) host: &'a Host,
    /// The soft limit.
    pub(in crate::runtime) open_files: u64,
    pub(in crate::runtime) processes: u64,
    /// Whether this host can limit swap. Otherwise swap does not count towards the memory limit.
    pub(in crate::runtime) limits_swap: bool,
    /// The workload's `oom_score_adj`.
    pub(in crate::runtime) oom_score: i32,
    /// `None`: its runtime gets a compiled filter, or passes no system call to the host's kernel.
    pub(in crate::runtime) seccomp: Option<&'a LinuxSeccomp>,
}

pub(in crate::runtime) fn oci_spec(parts: &Parts<'_>) -> Result<Spec, SpecRefusal> {
    parts.as_docker.check()?;
    let command = command_line(parts.sandbox, parts.image)?;
    build(parts, command).map_err(|error| format!("cannot build the container spec: {error}").into())
}

fn build(parts: &Parts<'_>, command: Vec<String>) -> Result<Spec, OciSpecError> {
    let sandbox = parts.sandbox;
    let mut namespaces = get_default_namespaces();
    // Only a sandbox on the host's network has no network namespace. Others join a prepared one, or get a new one.
    namespaces.retain(|namespace| namespace.typ() != LinuxNamespaceType::Network);
    if let Some(path) = &parts.network {
        let network = LinuxNamespaceBuilder::default().typ(LinuxNamespaceType::Network).path(path.clone());
        namespaces.push(network.build()?);
    } else if sandbox.network != NetworkMode::Host {
        namespaces.push(LinuxNamespaceBuilder::default().typ(LinuxNamespaceType::Network).build()?);
    }
    let mut linux = LinuxBuilder::default()
        .resources(resources(parts)?)
        .cgroups_path(parts.cgroup)
        .masked_paths(masked_paths(parts))
        .readonly_paths(get_default_readonly_paths());
    if parts.ids == IdMap::Shifted {
        namespaces.push(LinuxNamespaceBuilder::default().typ(LinuxNamespaceType::User).build()?);
        let map =
            LinuxIdMappingBuilder::default().container_id(0_u32).host_id(FIRST_HOST_ID).size(MAPPED_IDS);
        let map = vec![map.build()?];
        linux = linux.uid_mappings(map.clone()).gid_mappings(map);
    }
    if let Some(seccomp) = parts.seccomp {
        linux = linux.seccomp(seccomp.clone());
    }
    SpecBuilder::default()
        .version("1.0.2")
        .root(RootBuilder::default().path("rootfs").readonly(sandbox.read_only_root).build()?)
        .hostname(parts.as_docker.hostname(sandbox))
        .process(process(parts, command)?)
        .mounts(all_mounts(parts)?)
        .linux(linux.namespaces(namespaces).build()?)
        .build()
}

fn masked_paths(parts: &Parts<'_>) -> Vec<String> {
    let mut masked = get_default_maskedpaths();
    // Power use, interrupts and temperature reveal what others compute.
    masked.extend(["/sys/devices/virtual/powercap", "/proc/interrupts"].map(str::to_owned));
    masked.extend(parts.host.thermal.iter().cloned());
    masked
}

fn all_mounts(parts: &Parts<'_>) -> Result<Vec<Mount>, OciSpecError> {
    let sandbox = parts.sandbox;
    let mut all = mounts::standard(sandbox, parts.as_docker, parts.ids)?;
    let size = mounts::scratch_size(sandbox, parts.scratch.len());
    for path in parts.scratch {
        all.push(mounts::scratch(path, size, parts.user, parts.copies_up)?);
    }
    for volume in parts.volumes {
        all.push(mounts::volume(volume)?);
    }
    // These come last, so that a volume at /etc does not hide them.
    for BoundFile { source, destination } in &parts.files {
        all.push(mounts::file(source, destination)?);
    }
    Ok(all)
}

fn process(parts: &Parts<'_>, command: Vec<String>) -> Result<Process, OciSpecError> {
    let sandbox = parts.sandbox;
    let user = parts.user;
    let limit = |kind, soft: u64| PosixRlimitBuilder::default().typ(kind).soft(soft).hard(soft);
    let max_open_files = parts.host.max_open_files.max(parts.open_files);
    let mut capabilities = capabilities(user)?;
    if may_list_raw_sockets(parts) {
        let bounding = CAPABILITIES.into_iter().chain([Capability::NetRaw]).collect();
        capabilities.set_bounding(Some(bounding));
    }
    ProcessBuilder::default()
        .terminal(false)
        .user(user.oci()?)
        .args(command)
        .env(parts.as_docker.environment(sandbox, parts.image, &user.home))
        .cwd(working_dir(sandbox, parts.image))
        .capabilities(capabilities)
        .rlimits([
            limit(PosixRlimitType::RlimitNofile, parts.open_files).hard(max_open_files).build()?,
            limit(PosixRlimitType::RlimitCore, 0).build()?,
            limit(PosixRlimitType::RlimitSigpending, sandkeeper_agent_shim::timers_of_sandboxes()).build()?,
        ])
        .oom_score_adj(parts.oom_score)
        .no_new_privileges(!sandbox.allow_setuid)
        .build()
}

/// Whether CAP_NET_RAW is in the bounding set. Without it, the kernel refuses to run a `ping` that has it as a file
/// capability. A process can obtain it only with `allow_setuid`, and then forged packets must reach nobody.
fn may_list_raw_sockets(parts: &Parts<'_>) -> bool {
    match parts.sandbox.network {
        NetworkMode::None => true,
        NetworkMode::Bridge => parts.is_filtered || !parts.sandbox.allow_setuid,
        NetworkMode::Host => false,
    }
}

/// Only root keeps capabilities across exec. No user can gain one outside the bounding set.
pub(in crate::runtime) fn capabilities(user: &User) -> Result<LinuxCapabilities, OciSpecError> {
    let bounding = CAPABILITIES.into_iter().collect::<HashSet<_>>();
    let own = if user.uid == 0 { bounding.clone() } else { HashSet::new() };
    LinuxCapabilitiesBuilder::default()
        .bounding(bounding)
        .effective(own.clone())
        .permitted(own)
        .inheritable(HashSet::new())
        .ambient(HashSet::new())
        .build()
}

fn resources(parts: &Parts<'_>) -> Result<LinuxResources, OciSpecError> {
    let sandbox = parts.sandbox;
    let limit = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let no_device = LinuxDeviceCgroupBuilder::default().allow(false).access("rwm").build()?;
    let mut resources = LinuxResourcesBuilder::default()
        // The OCI runtime allows the standard devices again: null, zero, random and terminals.
        .devices([no_device])
        .pids(LinuxPidsBuilder::default().limit(limit(parts.processes)).build()?);
    if sandbox.cpu_millis > 0 {
        let CpuQuota { quota_micros, period_micros } = CpuQuota::new(sandbox.cpu_millis);
        let cpu = LinuxCpuBuilder::default().quota(limit(quota_micros)).period(period_micros).build()?;
        resources = resources.cpu(cpu);
    }
    if sandbox.memory_bytes > 0 {
        let bytes = limit(sandbox.memory_bytes);
        let mut memory = LinuxMemoryBuilder::default().limit(bytes);
        if parts.limits_swap {
            // This limits memory plus swap, so it allows no swap.
            memory = memory.swap(bytes);
        }
        resources = resources.memory(memory.build()?);
    }
    resources.build()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;

    #[expect(clippy::needless_pass_by_value, reason = "it is made where it is given")]
    fn image(config: Value) -> ImageConfiguration {
        let whole = json!({
            "architecture": "amd64", "os": "linux", "config": config, "rootfs": { "type": "layers", "diff_ids": [] }
        });
        serde_json::from_value(whole).unwrap()
    }

    fn spec(sandbox: &SandboxSpec, image: &ImageConfiguration, user: &User) -> Result<Value, SpecRefusal> {
        let parts = Parts {
            sandbox,
            image,
            as_docker: &AsDocker::new(sandbox),
            user,
            cgroup: Path::new("/sandkeeper/a/s"),
            network: None,
            volumes: &[],
            files: Vec::new(),
            is_filtered: false,
            scratch: &[],
            copies_up: true,
            ids: IdMap::Identity,
            host: &Host::default(),
            open_files: 7,
            processes: 9,
            limits_swap: true,
            oom_score: 200,
            seccomp: None,
        };
        oci_spec(&parts).map(|spec| serde_json::to_value(spec).unwrap())
    }

    #[test]
    fn the_callers_settings_override_the_images() {
        let image = image(json!({ "Entrypoint": ["serve"], "Cmd": ["--all"] }));
        let words = |command: &[&str], args: &[&str]| {
            let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
            let sandbox =
                SandboxSpec { command: words(command), args: words(args), ..SandboxSpec::default() };
            command_line(&sandbox, &image).unwrap().join(" ")
        };
        assert_eq!(words(&[], &[]), "serve --all");
        assert_eq!(words(&[], &["--one"]), "serve --one");
        assert_eq!(words(&["sh"], &[]), "sh");
        assert_eq!(words(&["sh"], &["-c"]), "sh -c");
        let error = command_line(&SandboxSpec::default(), &self::image(json!({}))).unwrap_err().reason;
        assert!(error.contains("no entrypoint or command"), "{error}");
    }

    #[test]
    fn the_spec_has_the_requested_limits_and_settings() {
        let image =
            image(json!({ "Cmd": ["x"], "Env": ["PATH=/bin", "A=image", "B=image"], "WorkingDir": "/srv" }));
        let sandbox = SandboxSpec {
            sandbox_id: "s".to_owned(),
            name: "web".to_owned(),
            envs: BTreeMap::from([("A".to_owned(), "caller".to_owned())]),
            secret_envs: BTreeMap::from([("TOKEN".to_owned(), "secret".to_owned())]).into(),
            cpu_millis: 1_500,
            memory_bytes: 64 << 20,
            read_only_root: true,
            network: NetworkMode::None,
            ..SandboxSpec::default()
        };
        let spec = spec(&sandbox, &image, &User::root()).unwrap();
        assert_eq!(spec["linux"]["resources"]["cpu"], json!({ "quota": 150_000, "period": 100_000 }));
        let memory = &spec["linux"]["resources"]["memory"];
        assert_eq!(
            (&memory["limit"], &memory["swap"]),
            (&json!(64 << 20), &json!(64 << 20)),
            "of both together"
        );
        assert_eq!(spec["linux"]["resources"]["pids"]["limit"], 9);
        assert_eq!(spec["linux"]["resources"]["devices"][0]["allow"], false);
        assert_eq!(spec["root"]["readonly"], true);
        assert_eq!(spec["process"]["noNewPrivileges"], true);
        assert_eq!(spec["process"]["oomScoreAdj"], 200);
        assert_eq!(spec["process"]["cwd"], "/srv");
        let variables: Vec<&str> =
            spec["process"]["env"].as_array().unwrap().iter().map(|one| one.as_str().unwrap()).collect();
        assert_eq!(variables[..5], ["HOME=/root", "HOSTNAME=web", "PATH=/bin", "B=image", "A=caller"]);
        assert!(variables.contains(&"SANDKEEPER_SANDBOX_ID=s") && variables.contains(&"TOKEN=secret"));
        let kinds = |spec: &Value| {
            let all = spec["linux"]["namespaces"].as_array().unwrap().clone();
            all.iter().map(|one| one["type"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert!(kinds(&spec).contains(&"network".to_owned()), "its own, without a way out");
        let host = SandboxSpec { network: NetworkMode::Host, ..sandbox };
        assert!(!kinds(&self::spec(&host, &image, &User::root()).unwrap()).contains(&"network".to_owned()));
    }

    #[test]
    fn only_root_has_capabilities_and_none_over_the_host() {
        let image = image(json!({ "Cmd": ["x"] }));
        let capabilities = |user: &User| {
            spec(&SandboxSpec::default(), &image, user).unwrap()["process"]["capabilities"].clone()
        };
        let root = capabilities(&User::root());
        assert_eq!(root["effective"].as_array().unwrap().len(), CAPABILITIES.len());
        for never in ["CAP_SYS_ADMIN", "CAP_NET_ADMIN", "CAP_NET_RAW", "CAP_MKNOD", "CAP_SYS_PTRACE"] {
            assert!(!root["bounding"].as_array().unwrap().contains(&json!(never)), "{never}");
        }
        let other = User { uid: 1000, ..User::root() };
        assert_eq!(capabilities(&other)["effective"], json!([]));
    }
}
