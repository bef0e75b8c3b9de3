//! Boots a virtual machine, or restores one from the memory on its machine volume.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind};
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_images::Image;
use sandkeeper_agent_network::TAP;
use sandkeeper_agent_shim::{
    GENERATION_VARIABLE, ID_VARIABLE, Instructions, ShimSpec, VERSION, VolumeMounts,
};
use sandkeeper_async::blocking;
use sandkeeper_vm::memory::Key;
use sandkeeper_vm::runner::{self, Disk, End, StartError, Tap};
use sandkeeper_vm::{protocol, qemu};

use super::machine_files::{self, MEMORY_IMAGE, Manifest, PROGRAM_DISK, SCRATCH_DISK};
use super::{QemuRuntime, guest, host};
use crate::runtime::child_workload::vm_record;
use crate::runtime::shim_client::{self, Start, create_empty_dir};
use crate::runtime::volumes::{self, RawDisk, VmVolumes};
use crate::runtime::{CreateError, images};

/// The link to the root image, in the sandbox's directory.
const ROOT_IMAGE: &str = "root.img";
/// The most threads of the runner and QEMU, whose pool for disk I/O has up to 64.
const HOST_TASKS: u64 = 512;
/// The most open files of the runner, which has two for each connection to the guest.
const HOST_OPEN_FILES: u64 = 16_384;

pub(super) async fn create(runtime: &QemuRuntime, order: Order) -> Result<(), CreateError> {
    let shims = &runtime.shims;
    let id = &order.spec.sandbox_id;
    let kind = runtime.host.kind(order.spec.restore.as_ref())?;
    let instructions = shims.guards.first_instructions(&order).await?;
    let mut pinned = None;
    let (error, record) = loop {
        let started =
            Box::pin(start(runtime, &order.spec, kind, instructions.clone(), pinned.as_deref())).await;
        let Err(failure) = started else { return Ok(()) };
        // The record is final only once the runner is dead.
        shims.kill(id).await?;
        let record = vm_record(shims.guards.dir(id)).await?;
        shims.undo_start(id).await?;
        match failure {
            // Only the guest can read which image its disk belongs to.
            BootFailure::NeedsImage(image) if pinned.is_none() => pinned = Some(image),
            BootFailure::NeedsImage(image) => {
                break (CreateError::Start(format!("the disk needs image {image}")), record);
            }
            BootFailure::Other(error) => break (error, record),
        }
    };
    Err(match error {
        error if record.memory_consumed => CreateError::MemoryConsumed(error.to_string()),
        // The guest may have changed its volumes.
        CreateError::Here(reason) if record.started => CreateError::Start(reason),
        error => error,
    })
}

/// Why one boot has failed.
enum BootFailure {
    /// The disk belongs to this other image.
    NeedsImage(String),
    Other(CreateError),
}

impl<E: Into<CreateError>> From<E> for BootFailure {
    fn from(error: E) -> Self {
        Self::Other(error.into())
    }
}

fn host_fault(fault: &FileFault) -> CreateError {
    CreateError::Here(with_causes(fault))
}

fn cancelled(step: &str) -> CreateError {
    CreateError::Start(format!("the start was cancelled while {step}"))
}

/// `pinned` replaces the sandbox's image.
async fn start(
    runtime: &QemuRuntime,
    sandbox: &Arc<SandboxSpec>,
    kind: &host::Kind,
    first: Instructions,
    pinned: Option<&str>,
) -> Result<(), BootFailure> {
    let shims = &runtime.shims;
    let id = &sandbox.sandbox_id;
    let dir = shims.guards.dir(id);
    let work = shims.work(id);
    let instructions = first.clone();
    let prepared =
        blocking(move || shim_client::prepare(&dir, &instructions).and_then(|()| create_empty_dir(&work)));
    prepared.await.map_err(|fault| host_fault(&fault))?;
    let uid = blocking(host::unused_user_id).await;
    // The network is set up during the downloads. Neither is interrupted by the other's failure.
    let network = async {
        let attached = shims.guards.attach(sandbox).await?;
        shims.guards.networks.connect(sandbox).await.map_err(CreateError::here)?;
        let guest = shims.guards.networks.add_tap(sandbox, uid).await.map_err(CreateError::here)?;
        Ok::<_, CreateError>((attached.namespace, guest))
    };
    let (inputs, network) = tokio::join!(Box::pin(obtain(runtime, sandbox, pinned)), network);
    let Inputs { image, volumes, files, manifest } = inputs?;
    let (namespace, network) = network?;

    let tap = network.as_ref().map(|network| Tap { name: TAP.to_owned(), mac: network.mac });
    let trust = if sandbox.authority.is_some() {
        let sandbox = Arc::clone(sandbox);
        let of_image = images::image_variables(&image.config);
        blocking(move || sandbox.trust(&of_image)).await
    } else {
        None
    };
    let mut guest = guest::spec(sandbox, &image.config, network, trust, &runtime.config)?;
    guest.disk_image = sandbox.volume(VolumeKind::Disk).map(|_| image.name.to_string());
    let dir = shims.guards.dir(id).path().to_owned();
    let spec = runner::Spec {
        machine: kind.machine.clone(),
        kernel: runtime.host.kernel.clone(),
        initramfs: runtime.host.initramfs.clone(),
        memory_bytes: manifest.ram_bytes,
        cpus: manifest.cpus,
        disks: disks(&dir, &files, &volumes.disks, &manifest),
        tap,
        uid,
        memory_image: volumes.machine.as_ref().map(|machine| machine.join(MEMORY_IMAGE)),
        restore: sandbox.restore.as_ref().and_then(|saved| Key::from_slice(&saved.key)),
        guest,
    };
    let written = blocking(move || spec.write(&dir).map_err(FileFault::of("write to", &dir)));
    written.await.map_err(|fault| host_fault(&fault))?;
    // A download may take longer than the lease lasts.
    shims.guards.check_again(&first)?;
    let starting = Arc::clone(shims);
    let described = Arc::clone(sandbox);
    let machine = kind.feature.clone();
    let spec = blocking(move || shim_spec(&starting, &described, volumes, namespace, machine)).await;
    // The shim's workload is the runner, so its failure is never the sandbox's fault.
    let mut start = shims.start(spec).await.map_err(CreateError::here)?;
    until_started(runtime, sandbox, &mut start).await?;
    Ok(start.watch(shims, id, first).map_err(CreateError::here)?)
}

/// What a machine is made from.
struct Inputs {
    image: Arc<Image>,
    volumes: VmVolumes,
    /// The directory with the [`machine_files`].
    files: PathBuf,
    manifest: Manifest,
}

/// Attaches the volumes, obtains the image, and creates or checks the machine's files.
async fn obtain(
    runtime: &QemuRuntime,
    sandbox: &SandboxSpec,
    pinned: Option<&str>,
) -> Result<Inputs, CreateError> {
    let shims = &runtime.shims;
    let store = &runtime.images;
    let id = &sandbox.sandbox_id;
    let attaching = shims.volumes.attach_all(sandbox, &shims.waiting);
    let files_of = |volumes: &VmVolumes| volumes.machine.clone().unwrap_or_else(|| shims.work(id));
    if sandbox.restore.is_some() {
        let volumes = attaching.await?;
        let files = files_of(&volumes);
        let dir = files_of(&volumes);
        let manifest = blocking(move || Manifest::read(&dir)).await?;
        let image =
            images::ensure_pinned(&shims.waiting, store, sandbox, "the saved memory", &manifest.image)
                .await?;
        manifest.check(&describe(runtime, sandbox, &image).await?)?;
        return Ok(Inputs { image, volumes, files, manifest });
    }
    let root = async {
        let mut image = match pinned {
            Some(pinned) => images::ensure_pinned(&shims.waiting, store, sandbox, "the disk", pinned).await?,
            None => images::ensure(&shims.waiting, store, sandbox, sandbox.stored_image()).await?,
        };
        // The manifest of a machine that can be saved names its image by digest, because the tag may move.
        if sandbox.volume(VolumeKind::Machine).is_some() {
            image = images::pin(store, &image).await?;
        }
        Ok::<_, CreateError>((describe(runtime, sandbox, &image).await?, image))
    };
    let (volumes, (manifest, image)) = tokio::try_join!(attaching, root)?;
    let dir = files_of(&volumes);
    let written = manifest.clone();
    let host = Arc::clone(&runtime.host);
    blocking(move || machine_files::create(&dir, &written, &host.program_disk))
        .await
        .map_err(|fault| host_fault(&fault))?;
    Ok(Inputs { image, files: files_of(&volumes), volumes, manifest })
}

/// Links the root image into the sandbox's directory, and describes the machine that the sandbox asks for.
async fn describe(
    runtime: &QemuRuntime,
    sandbox: &SandboxSpec,
    image: &Image,
) -> Result<Manifest, CreateError> {
    const STEP: &str = "building the root image";
    let shims = &runtime.shims;
    let id = &sandbox.sandbox_id;
    let link = shims.guards.dir(id).path().join(ROOT_IMAGE);
    let linked =
        shims.waiting.during(id, STEP, runtime.root_images.link(&sandbox.namespace, image, &link)).await;
    Ok(Manifest {
        version: VERSION,
        image: image.name.to_string(),
        root_image: linked
            .ok_or_else(|| cancelled(STEP))?
            .map_err(|error| CreateError::Here(error.to_string()))?,
        ram_bytes: guest::ram_bytes(sandbox),
        cpus: qemu::cpus(sandbox.cpu_millis),
        has_disk: sandbox.volume(VolumeKind::Disk).is_some(),
        volumes: guest::volumes(sandbox),
    })
}

/// The disks in the order of their devices. `dir` is the sandbox's directory, and `files` that of the machine's files.
fn disks(dir: &Path, files: &Path, attached: &[RawDisk], manifest: &Manifest) -> Vec<Disk> {
    let disk = |serial: &str, path, read_only| Disk { path, read_only, serial: serial.to_owned() };
    let root = attached.iter().find(|raw| raw.spec.kind == VolumeKind::Disk).map(|raw| raw.image.clone());
    let mut disks = vec![
        disk(protocol::PROGRAM_DISK, files.join(PROGRAM_DISK), true),
        disk(protocol::IMAGE_DISK, dir.join(ROOT_IMAGE), true),
        disk(protocol::ROOT_DISK, root.unwrap_or_else(|| files.join(SCRATCH_DISK)), false),
    ];
    for volume in &manifest.volumes {
        let raw = attached.iter().find(|raw| Path::new(&raw.spec.path) == volume.path);
        disks.extend(raw.map(|raw| disk(&volume.serial, raw.image.clone(), volume.read_only)));
    }
    disks
}

/// Blocks.
fn shim_spec(
    shims: &super::Shims,
    sandbox: &SandboxSpec,
    attached: VmVolumes,
    network: Option<PathBuf>,
    machine: String,
) -> ShimSpec {
    let id = &sandbox.sandbox_id;
    let dir = shims.guards.dir(id).path().to_string_lossy().into_owned();
    // They identify the runner if its shim is killed.
    let marks = [(ID_VARIABLE, id.clone()), (GENERATION_VARIABLE, sandbox.generation.to_string())];
    let hidden = shims.guards.data_dir.join(volumes::DIRECTORY);
    let needed = attached.disks.into_iter().map(|disk| disk.image).chain(attached.machine).collect();
    let volumes = VolumeMounts { hidden, staging: PathBuf::new(), binds: Vec::new(), needed };
    let memory_bytes = guest::host_memory_bytes(sandbox);
    ShimSpec {
        version: VERSION,
        sandbox: sandbox.clone(),
        boot_id: shims.guards.boot_id.clone(),
        lease_file: shims.guards.lease.path().to_owned(),
        argv: vec![shims.guards.program().to_string_lossy().into_owned(), runner::COMMAND.to_owned(), dir],
        envs: BTreeMap::from(marks.map(|(name, value)| (name.to_owned(), value))).into(),
        working_dir: "/".into(),
        log: shims.guards.log(id),
        network,
        resolv_conf: None,
        namespaces: true,
        volumes: volumes.hidden.is_dir().then_some(volumes),
        credentials: shims.credentials(),
        groups: shims.hierarchy.groups(&SandboxSpec { memory_bytes, ..sandbox.clone() }, HOST_TASKS),
        open_files: HOST_OPEN_FILES,
        data: None,
        machine: Some(machine),
        container: None,
    }
}

/// Waits until the workload has started, or the restored guest has taken its new identity.
async fn until_started(
    runtime: &QemuRuntime,
    sandbox: &SandboxSpec,
    start: &mut Start,
) -> Result<(), BootFailure> {
    let shims = &runtime.shims;
    let id = &sandbox.sandbox_id;
    let step = if sandbox.restore.is_some() {
        "restoring the virtual machine"
    } else {
        "booting the virtual machine"
    };
    let client = super::runner(shims, id);
    let starting = async {
        tokio::select! {
            started = client.started() => Some(started),
            () = start.gone() => None,
        }
    };
    let reported = match shims.waiting.during(id, step, starting).await.ok_or_else(|| cancelled(step))? {
        Some(Ok(())) => return Ok(()),
        reported => reported.and_then(Result::err),
    };
    let record = vm_record(shims.guards.dir(id)).await?;
    let error = match record.end {
        // The workload has exited already, which is reported next.
        _ if record.started => return Ok(()),
        Some(End::NotStarted(error)) => Some(error),
        Some(End::Crashed { reason, .. }) => Some(StartError::Host(reason)),
        _ => reported,
    };
    if let Some(StartError::Guest(failure)) = &error
        && let Some(image) = &failure.needed_image
    {
        return Err(BootFailure::NeedsImage(image.clone()));
    }
    Err(BootFailure::Other(match error {
        Some(StartError::Guest(failure)) if failure.program_not_found => {
            CreateError::Start(format!("program not found in image {}: {failure}", sandbox.image))
        }
        Some(StartError::Guest(failure)) => {
            CreateError::Start(format!("cannot start the sandbox: {failure}"))
        }
        Some(StartError::MemoryLost(reason)) => CreateError::MemoryLost(reason),
        Some(StartError::Host(reason)) => CreateError::Here(reason),
        None => match shim_client::recorded_end(shims.guards.dir(id)).await? {
            Some(ended) if ended.expired => CreateError::Start(format!("the sandbox expired while {step}")),
            Some(ended) => CreateError::Here(format!("the runner ended while {step}: {}", ended.reason)),
            None => CreateError::Here(format!("the shim was killed while {step}")),
        },
    }))
}
