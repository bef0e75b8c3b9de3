//! Starts a container. containerd creates it while its network is set up and its guard starts.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use containerd_api::runc::v1::Options;
use containerd_api::services::containers::v1::container::Runtime as ContainerRuntime;
use containerd_api::services::containers::v1::{Container, CreateContainerRequest};
use containerd_api::services::snapshots::v1::PrepareSnapshotRequest;
use containerd_api::services::tasks::v1::{CreateTaskRequest, StartRequest};
use containerd_api::types::Mount;
use jiff::Timestamp;
use prost::{Message, Name};
use prost_types::Any;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_images::{Image, prepare_snapshot, writable_layer};
use sandkeeper_agent_network::Attached;
use sandkeeper_agent_settings::is_shim;
use sandkeeper_agent_shim::{self as shim, GuardSpec, Instructions, TaskRecord};
use sandkeeper_async::blocking;
use sandkeeper_supervisor::disk_reserve::DiskReserve;
use tonic::Code;

use super::supervisor::Supervision;
use super::{
    CreateError, RUNC, RuntimeFault, Shared, call, mount_visibility, record, remove, stop_signal,
    wait_for_containerd,
};
use crate::runtime::container::architecture;
use crate::runtime::container::disk::Disk;
use crate::runtime::container::home;
use crate::runtime::container::init_layer::{self, Inspection, Layers, Layout};
use crate::runtime::container::inputs::{self, Inputs, Sources, hand_over};
use crate::runtime::container::mount_points;
use crate::runtime::container::spec::{Parts, oci_spec};
use crate::runtime::container::supervisor::start::StartReport;
use crate::runtime::container::user::User;
use crate::runtime::images::{CREATE, StartError, image_volumes};
use crate::runtime::oom_score;
use crate::runtime::shim_client::{self, GuardError, Start};

/// The type URL of an OCI runtime spec.
const SPEC_TYPE: &str = "types.containerd.io/opencontainers/runtime-spec/1/Spec";
/// The action in the errors of a start.
const START: &str = "start the container";
/// Protects a snapshot from garbage collection until its container exists.
const KEEP: &str = "containerd.io/gc.root";

/// The most attempts at an interrupted start. The start itself may be what crashes containerd.
const MAX_ATTEMPTS: u32 = 3;

pub(super) async fn create(shared: &Arc<Shared>, order: Order) -> Result<(), CreateError> {
    let id = &order.spec.sandbox_id;
    let instructions = shared.guards.first_instructions(&order).await?;
    let mut attempts = 0;
    loop {
        attempts += 1;
        let starting = Box::pin(start(shared, &order, instructions.clone()));
        let Err(start_error) = shared.cgroup_lock.primed_for(starting).await else { return Ok(()) };
        // A failed start leaves nothing behind.
        shared.guards.dismiss(id).await?;
        let may_retry = match &start_error {
            StartError::Permanent(_)
            | StartError::Here(_)
            | StartError::MemoryLost(_)
            | StartError::MemoryConsumed(_) => false,
            StartError::Transient(reason) => {
                tracing::warn!(
                    sandbox_id = id,
                    reason,
                    "a transient error interrupted the start of a container"
                );
                let back = wait_for_containerd(&shared.client, &shared.config.address);
                shared.waiting.unless_given_up(id, back).await.transpose()?.is_some()
            }
        };
        clear(shared, id).await?;
        if !may_retry || attempts == MAX_ATTEMPTS {
            return Err(start_error.into());
        }
        shared.guards.check_again(&instructions)?;
    }
}

/// Removes the remains of a failed start. If containerd is down, this waits for it.
async fn clear(shared: &Arc<Shared>, id: &str) -> Result<(), RuntimeFault> {
    for _ in 1..MAX_ATTEMPTS {
        match remove::clear(shared, id).await {
            Err(RuntimeFault::Containerd(fault)) if fault.unanswered => {
                wait_for_containerd(&shared.client, &shared.config.address).await?;
            }
            cleared => return cleared,
        }
    }
    remove::clear(shared, id).await
}

async fn start(shared: &Arc<Shared>, order: &Order, instructions: Instructions) -> Result<(), StartError> {
    let id = order.spec.sandbox_id.clone();
    // Both finish before any cleanup.
    let (prepared, attached) =
        tokio::join!(prepare_container(shared, order, &instructions), shared.guards.attach(&order.spec));
    let PreparedContainer { output, mut guard, rootfs, supervision, reserve } = prepared?;
    let attached = attached.map_err(StartError::here)?;
    let report = match supervision {
        Supervision::Init => Some(StartReport::open(shared.guards.dir(&id)).await?),
        Supervision::Side | Supervision::None => None,
    };
    let connecting = shared.guards.networks.connect(&order.spec);
    let creating = create_task(shared, order, rootfs, &attached, report.as_ref());
    // runc-compatible runtimes do not inspect the network. Other shims, such as Kata Containers', may.
    let pid = if container_runtime(shared.class(&order.spec)?).name == RUNC {
        let (connected, created_task) = if shared.ids == IdMap::Shifted {
            // The container's user namespace must own the network, so the OCI runtime creates that.
            let pid = creating.await?;
            shared.guards.networks.adopt(&order.spec, pid).await.map_err(StartError::here)?;
            (connecting.await, Ok(pid))
        } else {
            tokio::join!(connecting, creating)
        };
        connected.map_err(StartError::here)?;
        let pid = created_task?;
        if supervision != Supervision::None {
            shared.supervisors.remember(&id, pid).await;
        }
        pid
    } else {
        connecting.await.map_err(StartError::here)?;
        creating.await?
    };
    if let Some(reserve) = reserve {
        blocking(move || reserve.restore()).await;
    }
    attach_guard(shared, &id, pid, &mut guard).await?;
    // The pull may have outlasted the lease.
    shared.guards.check_again(&instructions).map_err(|over| StartError::Here(with_causes(&over)))?;
    // From now on containerd's shim and the guard hold the two ends.
    drop(output);
    let request = StartRequest { container_id: id.clone(), ..StartRequest::default() };
    let mut tasks = shared.client.tasks();
    call(START, tasks.start(request))
        .await
        .map_err(|fault| StartError::of_task(&fault, &order.spec.image))?;
    if let Some(report) = report {
        report.wait(&order.spec.image).await?;
    }
    shared.labelled().insert(id.clone(), order.expires_at);
    guard.watch(shared, &id, instructions).map_err(StartError::from)
}

/// A container without a process.
struct PreparedContainer {
    /// See [`prepare_dir`].
    output: File,
    guard: Start,
    /// How its file system is mounted.
    rootfs: Vec<Mount>,
    supervision: Supervision,
    /// Its disk's reserve, which is restored once the file system is mounted.
    reserve: Option<DiskReserve>,
}

/// Performs the steps that do not need the network yet.
async fn prepare_container(
    shared: &Arc<Shared>,
    order: &Order,
    instructions: &Instructions,
) -> Result<PreparedContainer, StartError> {
    let Shared { images, volumes, waiting, ids, .. } = &**shared;
    let inputs = inputs::obtain(
        Sources { images, volumes, waiting, ids: *ids, kept_image: None, loads_on_demand: false },
        &order.spec,
    )
    .await?;
    if let Some(source) =
        inputs.disk.as_ref().map(Disk::dir).or(inputs.binds.first().map(|volume| &*volume.source))
        && let Some(reason) = mount_visibility::hidden_volume(&shared.config.address, source).await
    {
        return Err(StartError::Here(reason));
    }
    let output =
        prepare_dir(shared, &order.spec, &inputs.image, instructions).await.map_err(StartError::Here)?;
    let network = shared.guards.networks.planned(&order.spec);
    let (rootfs, guard) = tokio::join!(
        create_container(shared, order, &inputs, &network),
        start_guard(shared, &order.spec.sandbox_id)
    );
    let mut guard = guard.map_err(StartError::Here)?;
    // The guard has now recorded its process, so it can be dismissed after any failure.
    guard.wait_for("ready").await?;
    let (rootfs, Recorded { supervision, spec }) = rootfs?;
    let image_layers = lower_layers(&rootfs);
    architecture::check(&inputs.image, image_layers.clone()).await?;
    let rootfs = match &inputs.disk {
        Some(disk) => disk.overlay(rootfs)?,
        None => rootfs,
    };
    home::fill(&order.spec, &inputs, &image_layers, shared.ids).await;
    home::create_parents(&order.spec, &inputs, &spec, shared.ids).await;
    let upper = writable_layer(&rootfs).filter(|_| shared.has_local_layers);
    let layers = upper.map(|upper| Layers { upper, lower: lower_layers(&rootfs), root: ids.host(0) });
    let root: Vec<_> =
        layers.iter().flat_map(|layers| [&layers.upper].into_iter().chain(&layers.lower)).cloned().collect();
    let dir = shared.guards.dir(&order.spec.sandbox_id);
    init_layer::write(dir.path(), &order.spec, &inputs, &network, layers).await?;
    blocking(move || mount_points::check(&spec, &root, |source| vec![source.to_owned()])).await?;
    let reserve = match &inputs.disk {
        Some(disk) => Some(disk.release_reserve().await?),
        None => None,
    };
    Ok(PreparedContainer { output, guard, rootfs, supervision, reserve })
}

/// The directories of the layers below a snapshot, the uppermost first.
fn lower_layers(rootfs: &[Mount]) -> Vec<PathBuf> {
    let lower =
        rootfs.iter().flat_map(|mount| &mount.options).filter_map(|option| option.strip_prefix("lowerdir="));
    lower.flat_map(|dirs| dirs.split(':')).map(PathBuf::from).collect()
}

/// Creates the container's first process without starting it. Returns its id.
async fn create_task(
    shared: &Shared,
    order: &Order,
    rootfs: Vec<Mount>,
    attached: &Attached,
    report: Option<&StartReport>,
) -> Result<u32, StartError> {
    let id = &order.spec.sandbox_id;
    let fifo = shared.guards.dir(id).output().to_string_lossy().into_owned();
    let request = CreateTaskRequest {
        container_id: id.clone(),
        rootfs,
        stderr: report.map_or_else(|| fifo.clone(), |report| report.path.to_string_lossy().into_owned()),
        stdout: fifo,
        ..CreateTaskRequest::default()
    };
    let mut tasks = shared.client.tasks();
    match call(START, tasks.create(request)).await {
        Ok(task) => Ok(task.pid),
        Err(fault) => {
            let responded = !fault.unanswered;
            // If containerd cannot see the network, runc fails as it sometimes does under load, but no retry helps.
            Err(match (StartError::of_task(&fault, &order.spec.image), &attached.namespace) {
                (StartError::Transient(reason), Some(network)) if responded => {
                    let hidden_network =
                        mount_visibility::hidden_network(&shared.config.address, network).await;
                    hidden_network.map_or(StartError::Transient(reason), StartError::Here)
                }
                (start_error, _) => start_error,
            })
        }
    }
}

/// Sends the container's process id to the guard, and waits until it has attached.
pub(super) async fn attach_guard(
    shared: &Arc<Shared>,
    id: &str,
    pid: u32,
    guard: &mut Start,
) -> Result<(), GuardError> {
    let dir = shared.guards.dir(id);
    let record = TaskRecord { version: 1, pid: i32::try_from(pid).unwrap_or(0) };
    let written = blocking(move || dir.write_task(record)).await;
    if let Err(fault) = written {
        return Err(guard.abandon(with_causes(&fault)).await);
    }
    guard.wake().await;
    guard.wait_for("guarding").await
}

/// Creates the guard's files. The returned file holds both ends of the container's output open until the guard has it,
/// because containerd would wait for a reader.
async fn prepare_dir(
    shared: &Arc<Shared>,
    spec: &SandboxSpec,
    image: &Image,
    first: &Instructions,
) -> Result<File, String> {
    let guard = GuardSpec {
        by_containerd: container_runtime(shared.class(spec).map_err(|refusal| refusal.reason)?).name != RUNC,
        ..guard_spec(shared, &spec.sandbox_id, stop_signal(spec, &image.config))
    };
    let dir = shared.guards.dir(&spec.sandbox_id);
    let first = first.clone();
    let prepared = blocking(move || -> Result<_, FileFault> {
        shim_client::prepare(&dir, &first)?;
        shim_client::make_fifo(&dir.output())?;
        dir.write_guard(&guard)?;
        // Created early, so that followers can wait for output.
        let log = OpenOptions::new().append(true).create(true).mode(0o600).open(&guard.log);
        log.map_err(FileFault::of("create", &guard.log))?;
        let path = dir.output();
        OpenOptions::new().read(true).write(true).open(&path).map_err(FileFault::of("open", &path))
    });
    prepared.await.map_err(|fault| with_causes(&fault))
}

async fn start_guard(shared: &Arc<Shared>, id: &str) -> Result<Start, String> {
    let starting = Arc::clone(shared);
    let dir = shared.guards.dir(id);
    let started = blocking(move || {
        let spec = dir.guard();
        Start::new(&starting.guards.fork_client, dir, shim::GUARD, &spec)
    });
    started.await.map_err(|fault| with_causes(&fault))
}

pub(super) fn guard_spec(shared: &Shared, id: &str, stop_signal: i32) -> GuardSpec {
    GuardSpec {
        version: 1,
        container_id: id.to_owned(),
        boot_id: shared.guards.boot_id.clone(),
        lease_file: shared.guards.lease.path().to_owned(),
        log: shared.guards.log(id),
        log_bytes: shared.config.log_bytes,
        groups: shared.hierarchy.memory_groups(id),
        containerd: shared.config.address.clone(),
        namespace: sandkeeper_agent_images::NAMESPACE.to_owned(),
        stop_signal,
        by_containerd: false,
    }
}

/// Prepares the root file system and records the container. Returns the mounts of the file system.
async fn create_container(
    shared: &Arc<Shared>,
    order: &Order,
    inputs: &Inputs,
    attached: &Attached,
) -> Result<(Vec<Mount>, Recorded), StartError> {
    let image = &*inputs.image;
    let named = inputs.as_docker.user_name(&image.config);
    // A disk's files stay visible and read-only.
    let may_cover = order.spec.read_only_root && inputs.disk.is_none() && shared.has_local_layers;
    let volumes = if may_cover { image_volumes(&order.spec, &image.config) } else { Vec::new() };
    let known = shared.user(&image.chain_id, &named).filter(|_| volumes.is_empty());
    // Only the first container of an image has to wait for its files, to find its user.
    if let Some(user) = known {
        hand_over(&inputs.binds, &user, shared.ids).await?;
        let container = container(shared, order, inputs, &user, attached, &Layout::default())?;
        let (rootfs, created) = tokio::join!(
            prepare_rootfs(shared, order, image),
            record_container(shared, order, inputs, container)
        );
        let recorded = created?;
        return Ok((rootfs?, recorded));
    }
    let rootfs = prepare_rootfs(shared, order, image).await?;
    let copies_up = shared.class(&order.spec)? == RUNC;
    let Inspection { user, layout } =
        init_layer::inspect(&order.spec, inputs, lower_layers(&rootfs), volumes, copies_up).await?;
    if !layout.odd_etc {
        shared.users.lock().insert((image.chain_id.clone(), named), user.clone());
    }
    hand_over(&inputs.binds, &user, shared.ids).await?;
    let container = container(shared, order, inputs, &user, attached, &layout)?;
    Ok((rootfs, record_container(shared, order, inputs, container).await?))
}

async fn prepare_rootfs(shared: &Shared, order: &Order, image: &Image) -> Result<Vec<Mount>, StartError> {
    let request = PrepareSnapshotRequest {
        snapshotter: shared.config.images.snapshotter.clone(),
        key: order.spec.sandbox_id.clone(),
        parent: image.chain_id.clone(),
        labels: shared
            .owner
            .labels()
            .into_iter()
            .chain([(KEEP.to_owned(), Timestamp::now().to_string())])
            .collect(),
    };
    match call("prepare a root file system", prepare_snapshot(&shared.client, request)).await {
        Ok(response) => Ok(response.mounts),
        Err(fault) if fault.code == Code::NotFound => {
            Err(StartError::Transient(format!("image {} was removed during the start", image.name)))
        }
        Err(fault) => Err(fault.into()),
    }
}

/// A container that containerd knows.
struct Recorded {
    supervision: Supervision,
    /// Its OCI spec.
    spec: serde_json::Value,
}

async fn record_container(
    shared: &Shared,
    order: &Order,
    inputs: &Inputs,
    mut container: Container,
) -> Result<Recorded, StartError> {
    let supervision = shared.supervisors.add_to(&mut container, inputs, order.spec.no_init).await?;
    let spec = serde_json::from_slice(container.spec.as_ref().map_or(&[], |spec| &spec.value))
        .map_err(|error| format!("cannot build the container spec: {error}"))?;
    let request = CreateContainerRequest { container: Some(container) };
    call(CREATE, shared.client.containers().create(request)).await?;
    Ok(Recorded { supervision, spec })
}

fn container(
    shared: &Shared,
    order: &Order,
    inputs: &Inputs,
    user: &User,
    attached: &Attached,
    layout: &Layout,
) -> Result<Container, StartError> {
    let sandbox = &*order.spec;
    let image = &inputs.image;
    let runtime = shared.class(sandbox)?;
    let spec = oci_spec(&Parts {
        sandbox,
        image: &image.config,
        as_docker: &inputs.as_docker,
        user,
        cgroup: &shared.cgroup(&sandbox.sandbox_id),
        network: attached.namespace.clone(),
        volumes: &inputs.binds,
        files: init_layer::binds(
            shared.guards.dir(&sandbox.sandbox_id).path(),
            sandbox,
            layout.odd_etc || !shared.has_local_layers,
        ),
        scratch: &layout.scratch,
        is_filtered: attached.is_filtered,
        copies_up: runtime == RUNC,
        ids: shared.ids,
        host: &shared.host,
        open_files: shared.config.open_files,
        processes: shared.config.processes,
        limits_swap: shared.hierarchy.limits_swap(),
        oom_score: oom_score::of_workload(sandbox, &shared.hierarchy),
        seccomp: Some(&shared.seccomp),
    })?;
    let spec =
        serde_json::to_vec(&spec).map_err(|error| format!("cannot build the container spec: {error}"))?;
    Ok(Container {
        id: sandbox.sandbox_id.clone(),
        labels: record::labels(sandbox, &shared.owner, order.expires_at),
        image: image.name.to_string(),
        runtime: Some(with_pipe_owner(container_runtime(runtime), shared.ids)),
        spec: Some(Any { type_url: SPEC_TYPE.to_owned(), value: spec }),
        snapshotter: shared.config.images.snapshotter.clone(),
        snapshot_key: sandbox.sandbox_id.clone(),
        extensions: record::extensions(sandbox),
        ..Container::default()
    })
}

/// A name with dots and no slashes is a containerd shim. Anything else is a runc-compatible program.
fn container_runtime(runtime: &str) -> ContainerRuntime {
    if is_shim(runtime) {
        return ContainerRuntime { name: runtime.to_owned(), options: None };
    }
    let options = Options { binary_name: runtime.to_owned(), ..Options::default() };
    let options = Any { type_url: Options::full_name(), value: options.encode_to_vec() };
    ContainerRuntime { name: RUNC.to_owned(), options: Some(options) }
}

/// Gives the output pipes to container root, which otherwise could not open `/dev/stdout` in a user namespace.
fn with_pipe_owner(runtime: ContainerRuntime, ids: IdMap) -> ContainerRuntime {
    if ids == IdMap::Identity {
        return runtime;
    }
    let options =
        runtime.options.and_then(|options| Options::decode(&*options.value).ok()).unwrap_or_default();
    // All containers are one user of the host, who may have only 200 keys.
    let options = Options { io_uid: ids.host(0), io_gid: ids.host(0), no_new_keyring: true, ..options };
    let options = Some(Any { type_url: Options::full_name(), value: options.encode_to_vec() });
    ContainerRuntime { options, ..runtime }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_is_a_shim_or_a_program() {
        assert_eq!(container_runtime("io.containerd.runsc.v1").name, "io.containerd.runsc.v1");
        for program in ["crun", "/usr/local/bin/crun"] {
            let runtime = container_runtime(program);
            assert_eq!(runtime.name, RUNC);
            let options = Options::decode(&*runtime.options.unwrap().value).unwrap();
            assert_eq!(options.binary_name, program);
        }
    }
}
