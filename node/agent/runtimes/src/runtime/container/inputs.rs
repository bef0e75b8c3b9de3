//! Obtains what a container is made from: its image and its volumes. Both may have to be downloaded.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::try_join_all;
use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind, VolumeSpec};
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_images::images::{Image, Images};
use sandkeeper_async::blocking;

use super::disk::Disk;
use super::user::User;
use crate::runtime::images::{StartError, ensure, ensure_pinned, pin};
use crate::runtime::volumes::{MountFailure, MountedVolume, SandboxVolumes};
use crate::runtime::waiting::Waiting;

/// What a container is made from.
#[derive(Debug)]
pub(in crate::runtime) struct Inputs {
    pub(in crate::runtime) image: Arc<Image>,
    pub(in crate::runtime) disk: Option<Disk>,
    /// The other volumes, in mount order.
    pub(in crate::runtime) binds: Vec<MountedVolume>,
}

/// Where an agent gets the inputs.
#[derive(Clone, Copy)]
pub(in crate::runtime) struct Sources<'a> {
    pub(in crate::runtime) images: &'a Images,
    pub(in crate::runtime) volumes: &'a SandboxVolumes,
    pub(in crate::runtime) waiting: &'a Waiting,
    pub(in crate::runtime) ids: IdMap,
}

/// Pulls the image and mounts the volumes concurrently. After a failure, no volume is held.
pub(in crate::runtime) async fn obtain(
    sources: Sources<'_>,
    spec: &SandboxSpec,
) -> Result<Inputs, StartError> {
    let hold = sources.volumes.hold(spec);
    let binds = spec.volumes.iter().filter(|volume| volume.kind != VolumeKind::Disk);
    let binds = try_join_all(binds.map(|volume| mount(sources, spec, volume)));
    let root = async {
        match spec.volume(VolumeKind::Disk) {
            Some(disk) => Box::pin(image_of_disk(sources, spec, disk)).await,
            None if spec.build => Ok((Arc::new(Image::scratch()), None)),
            None => Ok((ensure(sources.waiting, sources.images, spec, spec.stored_image()).await?, None)),
        }
    };
    let ((image, disk), binds) = tokio::try_join!(root, binds)?;
    hold.keep();
    Ok(Inputs { image, disk, binds })
}

async fn mount(
    sources: Sources<'_>,
    spec: &SandboxSpec,
    volume: &VolumeSpec,
) -> Result<MountedVolume, StartError> {
    let mounted = sources.volumes.mount(&spec.sandbox_id, volume, sources.waiting).await;
    let mounted =
        mounted.map_err(
            |MountFailure { reason, elsewhere }| {
                if elsewhere { StartError::Here(reason) } else { StartError::Permanent(reason) }
            },
        )?;
    if !volume.read_only && volume.kind != VolumeKind::Disk {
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

/// Mounts a disk, and then obtains the image that the disk names. The first start records that name.
async fn image_of_disk(
    sources: Sources<'_>,
    spec: &SandboxSpec,
    volume: &VolumeSpec,
) -> Result<(Arc<Image>, Option<Disk>), StartError> {
    let dir = mount(sources, spec, volume).await?.source;
    let disk = blocking(move || Disk::open(dir)).await?;
    adopt(sources.ids.of(spec), volume, disk.upper()).await?;
    let (waiting, images) = (sources.waiting, sources.images);
    let image = match disk.image() {
        None => ensure(waiting, images, spec, spec.stored_image()).await?,
        Some(pinned) => ensure_pinned(waiting, images, spec, "the disk", pinned).await?,
    };
    let image = pin(images, &image).await?;
    let name = image.name.to_string();
    let disk = blocking(move || disk.record_image(name)).await?;
    Ok((image, Some(disk)))
}

/// Makes `user` the owner of the top directory of a home, and of each writable volume that is still empty.
pub(in crate::runtime) async fn hand_over(
    binds: &[MountedVolume],
    user: &User,
    ids: IdMap,
) -> Result<(), StartError> {
    for volume in binds {
        if volume.spec.read_only || !(volume.is_new || volume.spec.kind == VolumeKind::Home) {
            continue;
        }
        let (dir, uid, gid) = (volume.source.clone(), ids.host(user.uid), ids.host(user.gid));
        let changed = blocking(move || match fs::symlink_metadata(&dir)? {
            // Any write would cause another checkpoint.
            found if (found.uid(), found.gid()) == (uid, gid) => Ok(()),
            _ => lchown(&dir, Some(uid), Some(gid)),
        });
        changed
            .await
            .map_err(|error| StartError::Here(format!("cannot set the owner of {}: {error}", volume.spec)))?;
    }
    Ok(())
}
