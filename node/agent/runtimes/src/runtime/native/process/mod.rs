//! Starts a process sandbox: creates its directory and its shim.

mod supervisor;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec, VolumeKind, bundle_in};
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_shim::{Bind, GENERATION_VARIABLE, ID_VARIABLE, Instructions, ShimSpec, VolumeMounts};
use sandkeeper_async::blocking;
use sandkeeper_supervisor::trust::SYSTEM_BUNDLES;

pub(super) use self::supervisor::connect;
use super::{CreateError, Shims};
use crate::runtime::shim_client::{self, create_empty_dir};
use crate::runtime::volumes::{self, MountedVolume};
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_network::Attached;
use sandkeeper_agent_settings::ProcessConfig;

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Rejects what a host process cannot have.
pub(super) fn admit(shims: &Shims, spec: &SandboxSpec) -> Result<(), SpecRefusal> {
    if spec.command.is_empty() && spec.args.is_empty() {
        return Err("the process runtime requires a command; it does not read images".into());
    }
    if !spec.image.is_empty() {
        return Err(format!(
            "the process runtime runs host programs and cannot run image {}; omit the image, or \
                 use an agent with the oci runtime",
            spec.image
        )
        .into());
    }
    if spec.read_only_root {
        return Err("the process runtime does not support a read-only root file system".into());
    }
    if spec.network != NetworkMode::Host && !shims.namespaces {
        return Err("this agent cannot create namespaces, so it supports only host networking".into());
    }
    if spec.volume(VolumeKind::Disk).is_some() {
        return Err("the process runtime has no writable layer to put on a disk; use a home".into());
    }
    if spec.authority.is_some()
        && let dir = shims.guards.dir(&spec.sandbox_id)
        && let Some(volume) = spec.volumes.iter().find(|volume| dir.path().starts_with(&volume.path))
    {
        return Err(format!(
            "{volume} would hide the agent's data directory, which has the authorities that egress headers need; \
             mount it at another path"
        ).into());
    }
    Ok(())
}

pub(super) async fn create(
    shims: &Arc<Shims>,
    config: &ProcessConfig,
    order: Order,
) -> Result<(), CreateError> {
    let instructions = shims.guards.first_instructions(&order).await?;
    let id = order.spec.sandbox_id.clone();
    let Err(error) = start(shims, config, order.spec, instructions).await else { return Ok(()) };
    shims.undo_start(&id).await?;
    Err(error)
}

/// Creates everything that the sandbox needs, and starts it.
async fn start(
    shims: &Arc<Shims>,
    config: &ProcessConfig,
    spec: Arc<SandboxSpec>,
    first: Instructions,
) -> Result<(), CreateError> {
    let failed = |fault: FileFault| CreateError::Here(format!("{fault}: {}", fault.source));
    let mounted = shims.volumes.mount_all(&spec, &shims.waiting).await?;
    if !mounted.is_empty() {
        // A download may take longer than the lease lasts.
        shims.guards.check_again(&first)?;
    }
    let dir = shims.guards.dir(&spec.sandbox_id);
    let work = spec.working_dir.is_empty().then(|| shims.work(&spec.sandbox_id));
    let instructions = first.clone();
    let sandbox = Arc::clone(&spec);
    let prepare = move || {
        shim_client::prepare(&dir, &instructions)?;
        // The agent has already chosen among the host's bundles.
        let read = |path: &str| {
            if SYSTEM_BUNDLES.contains(&path) { Vec::new() } else { std::fs::read(path).unwrap_or_default() }
        };
        sandbox.write_trust(dir.path(), &bundle_in(dir.path()).to_string_lossy(), &[], read)?;
        work.map_or(Ok(()), |work| create_empty_dir(&work))
    };
    blocking(prepare).await.map_err(failed)?;
    let attached = shims.guards.attach(&spec).await?;
    shims.guards.networks.connect(&spec).await.map_err(CreateError::here)?;
    let id = spec.sandbox_id.clone();
    let starting = Arc::clone(shims);
    let config = config.clone();
    let spec = blocking(move || shim_spec(&starting, &config, &spec, attached, mounted)).await;
    shims.start(spec).await?.watch(shims, &id, first).map_err(CreateError::here)
}

/// Programs create sockets there, and a socket path has at most 107 bytes.
const LONGEST_TMPDIR: usize = 70;

/// The volume mounts of a sandbox. `None`: the agent has no volumes to mount or to hide. Blocks.
fn volume_mounts(shims: &Shims, sandbox_id: &str, mounted: Vec<MountedVolume>) -> Option<VolumeMounts> {
    let hidden = shims.guards.data_dir.join(volumes::DIRECTORY);
    if mounted.is_empty() && !(shims.namespaces && hidden.is_dir()) {
        return None;
    }
    let bind = |MountedVolume { spec, source, .. }| Bind {
        source,
        target: spec.path.into(),
        read_only: spec.read_only,
    };
    let staging = shims.guards.dir(sandbox_id).path().to_owned();
    Some(VolumeMounts { hidden, staging, binds: mounted.into_iter().map(bind).collect(), needed: Vec::new() })
}

/// Blocks.
fn shim_spec(
    shims: &Shims,
    config: &ProcessConfig,
    spec: &SandboxSpec,
    attached: Attached,
    mounted: Vec<MountedVolume>,
) -> ShimSpec {
    // A volume at /tmp, for example, may cover the agent's data directory.
    let is_visible = |work: &PathBuf| !spec.volumes.iter().any(|volume| work.starts_with(&volume.path));
    let work =
        Some(shims.work(&spec.sandbox_id)).filter(|work| spec.working_dir.is_empty() && is_visible(work));
    let working_dir = match spec.working_dir.as_str() {
        "" => spec.home().map(Path::new).or(work.as_deref()).unwrap_or(Path::new("/")).to_owned(),
        given => given.into(),
    };
    let text = |text: &str| text.to_owned();
    let mut envs = BTreeMap::from([
        (text("PATH"), text(PATH)),
        (text("HOME"), spec.home().map_or_else(|| working_dir.to_string_lossy().into_owned(), text)),
        (text("LANG"), text("C.UTF-8")),
    ]);
    if let Some(work) = work.filter(|work| work.as_os_str().len() <= LONGEST_TMPDIR) {
        // Temporary files, such as a killed compiler's, are removed with the sandbox.
        envs.insert(text("TMPDIR"), work.to_string_lossy().into_owned());
    }
    envs.extend(spec.variables().map(|(name, value)| (name.clone(), value.clone())));
    // The host's `/dev` has no place for the bundle.
    let bundle = bundle_in(shims.guards.dir(&spec.sandbox_id).path());
    envs.extend(spec.trust_environment(&bundle.to_string_lossy(), &[]));
    // The caller must not override the sandbox's identity, by which leftovers are found.
    envs.extend([
        (text(ID_VARIABLE), spec.sandbox_id.clone()),
        (text(GENERATION_VARIABLE), spec.generation.to_string()),
        (text("SANDKEEPER_SANDBOX_NAMESPACE"), spec.namespace.clone()),
        (text("SANDKEEPER_SANDBOX_NAME"), spec.name.clone()),
    ]);
    let memory_limit = (spec.memory_bytes > 0).then_some(spec.memory_bytes);
    ShimSpec {
        version: 1,
        sandbox: spec.clone(),
        boot_id: shims.guards.boot_id.clone(),
        lease_file: shims.guards.lease.path().to_owned(),
        argv: spec.command.iter().chain(&spec.args).cloned().collect(),
        envs: envs.into(),
        working_dir,
        log: shims.guards.log(&spec.sandbox_id),
        network: attached.namespace,
        resolv_conf: attached.resolv_conf,
        namespaces: shims.namespaces,
        volumes: volume_mounts(shims, &spec.sandbox_id, mounted),
        credentials: shims.credentials(),
        machine: None,
        container: None,
        groups: shims.hierarchy.groups(spec, config.processes),
        open_files: config.open_files,
        data: memory_limit.filter(|_| !shims.hierarchy.limits_memory()),
    }
}
