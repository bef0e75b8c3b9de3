//! The start of a sandbox: directory, shim, first words.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{CreateError, Shared, remove};
use crate::blocking::blocking;
use crate::files::FileFault;
use crate::network::Attached;
use crate::runtime::guards::{self, Start, create_empty_dir};
use crate::runtime::volumes::{self, MountedVolume};
use crate::shim::{self, Bind, GENERATION_VARIABLE, ID_VARIABLE, Instructions, ShimSpec, VolumeMounts};
use crate::spec::SandboxSpec;
use crate::table::Order;

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub(super) async fn create(shared: &Arc<Shared>, order: Order) -> Result<(), CreateError> {
    let instructions = shared.guards.first_instructions(&order).await?;
    let id = order.spec.sandbox_id.clone();
    let Err(error) = start(shared, order.spec, instructions).await else { return Ok(()) };
    // Whatever came into being is taken away again, so that "nothing is left" is true.
    shared.guards.dismiss(&id).await?;
    remove::clear(shared, &id).await?;
    Err(error)
}

/// Makes everything that the sandbox needs, and starts it.
async fn start(shared: &Arc<Shared>, spec: Arc<SandboxSpec>, first: Instructions) -> Result<(), CreateError> {
    let failed = |fault: FileFault| CreateError::Here(format!("{fault}: {}", fault.source));
    let mounted = shared.volumes.mount_all(&spec, &shared.waiting).await?;
    if !mounted.is_empty() {
        // A download may take longer than the lease lasts.
        shared.guards.check_again(&first)?;
    }
    let dir = shared.guards.dir(&spec.sandbox_id);
    let work = spec.working_dir.is_empty().then(|| shared.work(&spec.sandbox_id));
    let (prepared, instructions) = (dir.clone(), first.clone());
    let prepare = move || {
        guards::prepare(&prepared, &instructions)?;
        work.map_or(Ok(()), |work| create_empty_dir(&work))
    };
    blocking(prepare).await.map_err(failed)?;
    let attached = shared.guards.attach(&spec).await.map_err(CreateError::Here)?;
    shared.guards.networks.connect(&spec).await.map_err(CreateError::Here)?;
    let id = spec.sandbox_id.clone();
    let starting = Arc::clone(shared);
    let start = move || {
        dir.write_spec(&shim_spec(&starting, &spec, attached, mounted))?;
        let spec = dir.spec();
        Start::new(&starting.guards, dir, shim::SHIM, &spec)
    };
    let mut start = blocking(start).await.map_err(failed)?;
    if let Err(reason) = start.wait_for("started").await {
        let dir = shared.guards.dir(&id);
        // The shim writes how it ended if the workload itself could not begin. Everything else is this machine's fault.
        let its_own = blocking(move || dir.read_exit()).await.is_ok_and(|exit| exit.is_some());
        return Err(if its_own { CreateError::Start(reason) } else { CreateError::Here(reason) });
    }
    start.watch(shared, &id, first).map_err(CreateError::Here)
}

/// Programs make sockets there, whose paths have at most 107 bytes.
const LONGEST_TMPDIR: usize = 70;

/// The volume mounts of a sandbox. `None`: the agent has no volumes to mount or to hide. Blocks.
fn volume_mounts(shared: &Shared, sandbox_id: &str, mounted: Vec<MountedVolume>) -> Option<VolumeMounts> {
    let hidden = shared.guards.data_dir.join(volumes::DIRECTORY);
    if mounted.is_empty() && !(shared.namespaces && hidden.is_dir()) {
        return None;
    }
    let bind = |MountedVolume { spec, source, .. }| Bind {
        source,
        target: spec.path.into(),
        read_only: spec.read_only,
    };
    let staging = shared.guards.dir(sandbox_id).path().to_owned();
    Some(VolumeMounts { hidden, staging, binds: mounted.into_iter().map(bind).collect() })
}

/// The agent's credentials, as absolute paths. A directory that contains the data directory cannot be hidden. Blocks.
fn credentials(shared: &Shared) -> Vec<PathBuf> {
    let existing = shared.credentials.iter().filter_map(|path| path.canonicalize().ok());
    existing.filter(|path| !shared.guards.data_dir.starts_with(path)).collect()
}

/// Blocks.
fn shim_spec(
    shared: &Shared,
    spec: &SandboxSpec,
    attached: Attached,
    mounted: Vec<MountedVolume>,
) -> ShimSpec {
    // A volume at /tmp, for example, may cover the agent's data directory.
    let is_visible = |work: &PathBuf| !spec.volumes.iter().any(|volume| work.starts_with(&volume.path));
    let work =
        Some(shared.work(&spec.sandbox_id)).filter(|work| spec.working_dir.is_empty() && is_visible(work));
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
        // What a killed compiler leaves there goes with the sandbox.
        envs.insert(text("TMPDIR"), work.to_string_lossy().into_owned());
    }
    envs.extend(spec.variables().map(|(name, value)| (name.clone(), value.clone())));
    // The caller's variables do not hide who the sandbox is: leftovers are found by it.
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
        boot_id: shared.guards.boot_id.clone(),
        lease_file: shared.guards.lease.path().to_owned(),
        argv: spec.command.iter().chain(&spec.args).cloned().collect(),
        envs: envs.into(),
        working_dir,
        log: shared.guards.log(&spec.sandbox_id),
        network: attached.namespace,
        resolv_conf: attached.resolv_conf,
        namespaces: shared.namespaces,
        volumes: volume_mounts(shared, &spec.sandbox_id, mounted),
        credentials: credentials(shared),
        groups: shared.hierarchy.groups(spec, shared.config.processes),
        open_files: shared.config.open_files,
        data: memory_limit.filter(|_| !shared.hierarchy.limits_memory()),
    }
}
