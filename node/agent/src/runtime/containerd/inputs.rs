//! Obtains what a container is made from: its image and its volumes. Both may have to be downloaded.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::try_join_all;

use super::disk::Disk;
use super::{Shared, mount_visibility};
use crate::blocking::blocking;
use crate::images::Image;
use crate::runtime::images::{StartError, ensure, ensure_pinned, pin};
use crate::runtime::volumes::{MountFailure, MountedVolume};
use crate::spec::{SandboxSpec, VolumeKind, VolumeSpec};

/// What a container is made from.
#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) image: Arc<Image>,
    pub(super) disk: Option<Disk>,
    /// The other volumes, in mount order.
    pub(super) binds: Vec<MountedVolume>,
}

/// Pulls the image and mounts the volumes concurrently. After a failure, no volume is held.
pub(super) async fn obtain(shared: &Shared, spec: &SandboxSpec) -> Result<Inputs, StartError> {
    let hold = shared.volumes.hold(spec);
    let binds = spec.volumes.iter().filter(|volume| volume.kind != VolumeKind::Disk);
    let binds = try_join_all(binds.map(|volume| mount(shared, spec, volume)));
    let root = async {
        match spec.volume(VolumeKind::Disk) {
            Some(disk) => Box::pin(image_of_disk(shared, spec, disk)).await,
            None => Ok((ensure(&shared.waiting, &shared.images, spec, &spec.image).await?, None)),
        }
    };
    let ((image, disk), binds) = tokio::try_join!(root, binds)?;
    hold.keep();
    Ok(Inputs { image, disk, binds })
}

async fn mount(
    shared: &Shared,
    spec: &SandboxSpec,
    volume: &VolumeSpec,
) -> Result<MountedVolume, StartError> {
    let mounted = shared.volumes.mount(&spec.sandbox_id, volume, &shared.waiting).await;
    let mounted =
        mounted.map_err(
            |MountFailure { reason, elsewhere }| {
                if elsewhere { StartError::Here(reason) } else { StartError::Permanent(reason) }
            },
        )?;
    if let Some(reason) = mount_visibility::hidden_volume(&shared.config.address, &mounted.source).await {
        return Err(StartError::Here(reason));
    }
    if !volume.read_only && volume.kind != VolumeKind::Disk {
        adopt(shared, volume, mounted.source.clone()).await?;
    }
    Ok(mounted)
}

/// Converts the owners of a volume's files if it was last used with the other setting of `--userns`.
async fn adopt(shared: &Shared, volume: &VolumeSpec, top: PathBuf) -> Result<(), StartError> {
    let ids = shared.ids;
    let adopted = blocking(move || ids.adopt(&top)).await;
    adopted.map_err(|error| {
        StartError::Here(format!(
            "cannot adapt the file owners of {volume} to this agent's --userns setting: {error}"
        ))
    })
}

/// Mounts a disk, and then obtains the image that the disk names. The first start records that name.
async fn image_of_disk(
    shared: &Shared,
    spec: &SandboxSpec,
    volume: &VolumeSpec,
) -> Result<(Arc<Image>, Option<Disk>), StartError> {
    let dir = mount(shared, spec, volume).await?.source;
    let disk = blocking(move || Disk::open(dir)).await?;
    adopt(shared, volume, disk.upper()).await?;
    let (waiting, images) = (&shared.waiting, &shared.images);
    let image = match disk.image() {
        None => ensure(waiting, images, spec, &spec.image).await?,
        Some(pinned) => ensure_pinned(waiting, images, spec, "the disk", pinned).await?,
    };
    let image = pin(images, &image).await?;
    let name = image.name.to_string();
    let disk = blocking(move || disk.record_image(name)).await?;
    Ok((image, Some(disk)))
}
