//! Obtains what a container is made from: its image and its volumes. Both may have to be downloaded.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::try_join_all;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind, VolumeSpec};
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_images::{Image, Images};
use sandkeeper_async::blocking;
use sandkeeper_supervisor::home_owner::{self, Owner};

use super::disk::{self, Disk};
use super::docker::AsDocker;
use super::on_demand::{self, Obtained};
use super::user::User;
use crate::runtime::images::{StartError, ensure, ensure_pinned, pin};
use crate::runtime::volumes::{MountFailure, MountedVolume, SandboxVolumes};
use crate::runtime::waiting::Waiting;

/// The directory of a machine volume that has the writable layer of a container without a disk.
const ROOT: &str = "root";

/// What a container is made from.
#[derive(Debug)]
pub(in crate::runtime) struct Inputs {
    pub(in crate::runtime) image: Arc<Image>,
    /// Its disk, or else the directory of its machine volume that serves as one.
    pub(in crate::runtime) disk: Option<Disk>,
    /// The top directory of its machine volume.
    pub(in crate::runtime) machine: Option<PathBuf>,
    /// The other volumes, in mount order.
    pub(in crate::runtime) binds: Vec<MountedVolume>,
    pub(in crate::runtime) as_docker: AsDocker,
    /// Why its cluster image is not loaded on demand, if the runtime has asked for that.
    pub(in crate::runtime) whole_reason: Option<String>,
}

/// Where an agent gets the inputs.
#[derive(Clone, Copy)]
pub(in crate::runtime) struct Sources<'a> {
    pub(in crate::runtime) images: &'a Images,
    pub(in crate::runtime) volumes: &'a SandboxVolumes,
    pub(in crate::runtime) waiting: &'a Waiting,
    pub(in crate::runtime) ids: IdMap,
    /// The image of the writable layer that the container continues with.
    pub(in crate::runtime) kept_image: Option<&'a Arc<Image>>,
    /// The runtime can mount an image that is loaded on demand.
    pub(in crate::runtime) loads_on_demand: bool,
}

/// Pulls the image and mounts the volumes concurrently. After a failure, no volume is held.
pub(in crate::runtime) async fn obtain(
    sources: Sources<'_>,
    spec: &SandboxSpec,
) -> Result<Inputs, StartError> {
    let hold = sources.volumes.hold(spec);
    let binds =
        spec.volumes.iter().filter(|volume| !matches!(volume.kind, VolumeKind::Disk | VolumeKind::Machine));
    let binds = try_join_all(binds.map(|volume| mount(sources, spec, volume)));
    let root = async {
        let machine = match spec.volume(VolumeKind::Machine) {
            Some(volume) => Some((volume, Box::pin(open_machine(sources, spec, volume)).await?)),
            None => None,
        };
        // A writable layer belongs to the image of its first start, whatever the spec's tag names now.
        let (image, disk) = match (spec.volume(VolumeKind::Disk), &machine) {
            (Some(disk), _) => {
                let dir = mount(sources, spec, disk).await?.source;
                Box::pin(image_of_disk(sources, spec, disk, dir)).await?
            }
            (None, Some((volume, dir))) => {
                Box::pin(image_of_disk(sources, spec, volume, dir.join(ROOT))).await?
            }
            (None, None) if let Some(image) = sources.kept_image => {
                (Obtained::whole(Arc::clone(image), "it continues with kept files"), None)
            }
            (None, None) if spec.build => (Obtained::from(Arc::new(Image::scratch())), None),
            (None, None) => (obtain_image(sources, spec).await?, None),
        };
        Ok((image, disk, machine.map(|(_, dir)| dir)))
    };
    let ((image, disk, machine), binds) = tokio::try_join!(root, binds)?;
    hold.keep();
    let Obtained { image, whole_reason } = image;
    let whole_reason = whole_reason.filter(|_| image.name.owner().is_some());
    Ok(Inputs { image, disk, machine, binds, as_docker: AsDocker::new(spec), whole_reason })
}

/// The image that the spec names.
async fn obtain_image(sources: Sources<'_>, spec: &SandboxSpec) -> Result<Obtained, StartError> {
    if sources.loads_on_demand && spec.cluster_image.is_some() {
        return Box::pin(on_demand::obtain(sources.waiting, sources.images, spec)).await;
    }
    ensure(sources.waiting, sources.images, spec, spec.stored_image()).await.map(Obtained::from)
}

/// Mounts a machine volume. Unless the container is restored, this removes the memory of an earlier generation. The files
/// stay: for a fresh start, the leader empties the volume.
async fn open_machine(
    sources: Sources<'_>,
    spec: &SandboxSpec,
    volume: &VolumeSpec,
) -> Result<PathBuf, StartError> {
    let dir = mount(sources, spec, volume).await?.source;
    let is_restored = spec.restore.is_some();
    let opened = blocking(move || {
        if !is_restored {
            for entry in fs::read_dir(&dir).map_err(FileFault::of("read", &dir))?.flatten() {
                if entry.file_name() != ROOT {
                    files::remove(&entry.path())?;
                }
            }
        }
        disk::create_dir(&dir, ROOT).map_err(FileFault::of("create a directory in", &dir))?;
        Ok::<_, FileFault>(dir)
    });
    Ok(opened.await?)
}

async fn mount(
    sources: Sources<'_>,
    spec: &SandboxSpec,
    volume: &VolumeSpec,
) -> Result<MountedVolume, StartError> {
    let mounted = sources.volumes.mount(&spec.sandbox_id, volume, sources.waiting).await;
    let mounted = mounted.map_err(|failure| match failure {
        MountFailure::Volume(why) if volume.kind == VolumeKind::Machine && spec.restore.is_some() => {
            StartError::MemoryLost(format!("the saved memory is damaged or missing: {why}"))
        }
        MountFailure::Volume(reason) | MountFailure::Cancelled(reason) => StartError::Permanent(reason),
        MountFailure::Host(reason) => StartError::Here(reason),
    })?;
    if !volume.read_only && !matches!(volume.kind, VolumeKind::Disk | VolumeKind::Machine) {
        adopt(sources.ids, volume, mounted.source.clone()).await?;
    }
    Ok(mounted)
}

/// Converts the owners of a volume's files if it was last used with the other setting of `--userns`.
async fn adopt(ids: IdMap, volume: &VolumeSpec, top: PathBuf) -> Result<(), StartError> {
    let adopted = blocking(move || ids.adopt(&top)).await;
    adopted.map_err(|error| {
        StartError::Here(format!(
            "cannot adapt the file owners of {volume} to this agent's --userns setting: {error}"
        ))
    })
}

/// Obtains the image that the disk at `dir` names. The first start records that name.
async fn image_of_disk(
    sources: Sources<'_>,
    spec: &SandboxSpec,
    volume: &VolumeSpec,
    dir: PathBuf,
) -> Result<(Obtained, Option<Disk>), StartError> {
    let disk = blocking(move || Disk::open(dir)).await?;
    adopt(sources.ids.for_sandbox(spec), volume, disk.upper()).await?;
    let waiting = sources.waiting;
    let images = sources.images;
    let is_of_spec = |pinned: &str| spec.cluster_image.as_deref() == Some(pinned);
    let obtained = match disk.image().filter(|pinned| !is_of_spec(pinned)) {
        None => obtain_image(sources, spec).await?,
        Some(pinned) => {
            let image = ensure_pinned(waiting, images, spec, "the disk", pinned).await?;
            Obtained::whole(image, "its disk was first started on another image")
        }
    };
    let image = pin(images, &obtained.image).await?;
    let name = image.name.to_string();
    let disk = blocking(move || disk.record_image(name)).await?;
    Ok((Obtained { image, ..obtained }, Some(disk)))
}

/// Makes `user` the owner of a home, and of each writable volume that is still empty.
pub(in crate::runtime) async fn hand_over(
    binds: &[MountedVolume],
    user: &User,
    ids: IdMap,
) -> Result<(), StartError> {
    for volume in binds {
        if volume.spec.read_only || !(volume.is_new || volume.spec.kind == VolumeKind::Home) {
            continue;
        }
        let dir = volume.source.clone();
        let owner = Owner::new(ids.host(user.uid), ids.host(user.gid));
        // A new home has just got the image's files, which keep their owners.
        let change = if volume.is_new { home_owner::claim } else { home_owner::hand_over };
        blocking(move || change(&dir, owner))
            .await
            .map_err(|error| StartError::Here(format!("cannot set the owner of {}: {error}", volume.spec)))?;
    }
    Ok(())
}
