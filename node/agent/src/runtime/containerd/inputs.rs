//! Obtains what a container is made from: its image and its volumes. Both may have to be downloaded.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::try_join_all;

use super::disk::Disk;
use super::start_error::StartError;
use super::{Shared, mount_visibility};
use crate::blocking::blocking;
use crate::causes::with_causes;
use crate::images::{Image, ImageError, Images};
use crate::runtime::volumes::{MountFailure, MountedVolume};
use crate::runtime::waiting::Waiting;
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
            None => Ok((ensure(&shared.waiting, &shared.images, &spec.sandbox_id, &spec.image).await?, None)),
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
    let (waiting, images, id) = (&shared.waiting, &shared.images, &spec.sandbox_id);
    let image = match disk.image() {
        None => ensure(waiting, images, id, &spec.image).await?,
        Some(pinned) => {
            waiting.set_image(id, pinned);
            ensure(waiting, images, id, pinned).await.map_err(|error| match error {
                // Another agent may have imported it.
                StartError::Permanent(reason) | StartError::Here(reason) => StartError::Here(format!(
                    "the disk needs image {pinned}, on which it was first started; restore that image in its \
                     registry, or import it with `sandkeeper agent image import`: {reason}"
                )),
                transient @ StartError::Transient(_) => transient,
            })?
        }
    };
    let image = images.pin(&image).await.map_err(|error| start_error(&error))?;
    let name = image.name.to_string();
    let disk = blocking(move || disk.record_image(name)).await?;
    Ok((image, Some(disk)))
}

/// The image `name`, pulled if necessary. Fails once the start is given up.
async fn ensure(
    waiting: &Waiting,
    images: &Images,
    sandbox_id: &str,
    name: &str,
) -> Result<Arc<Image>, StartError> {
    let Some(image) = waiting.unless_given_up(sandbox_id, images.ensure(name)).await else {
        return Err(StartError::Permanent(format!("the start was cancelled while waiting for image {name}")));
    };
    image.map_err(|error| start_error(&error))
}

/// Classifies an image error. Another host may have the image, more disk space, or a better connection to the registry.
fn start_error(error: &ImageError) -> StartError {
    match error {
        ImageError::Containerd(fault) => fault.into(),
        ImageError::NoRoom { .. } | ImageError::NoAccess { .. } | ImageError::Interrupted { .. } => {
            StartError::Here(with_causes(error))
        }
        error => StartError::Permanent(with_causes(error)),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use tonic::Status;

    use super::*;
    use crate::images::{ContainerdFault, ImagesConfig, UNPACK};

    #[test]
    fn what_is_wrong_with_this_machine_is_not_the_sandboxes_fault() {
        let fault = |message: &str| ContainerdFault::of(UNPACK)(Status::unknown(message));
        let (name, why) = (|| "busybox".to_owned(), || "because".to_owned());
        let lasting = |error| matches!(start_error(&error), StartError::Permanent(_));
        assert!(lasting(ImageError::Refused { name: name(), why: why() }));
        assert!(lasting(ImageError::Unusable { name: name(), why: why() }));
        assert!(
            !lasting(ImageError::NoAccess { name: name(), why: why() }),
            "another agent may have a login"
        );
        assert!(lasting(fault("no such differ").into()));
        let elsewhere = |error| matches!(start_error(&error), StartError::Here(_));
        assert!(elsewhere(ImageError::Interrupted { name: name(), why: why() }));
        assert!(elsewhere(fault("write /var/lib/x: no space left on device").into()));
        let late = ContainerdFault::late("unpack an image", Duration::from_secs(60));
        assert!(matches!(start_error(&late.into()), StartError::Transient(_)));
    }

    #[tokio::test]
    async fn who_is_given_up_waits_no_longer() {
        // Nobody answers there, so that the image never comes.
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let _silent = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let images = Images::at(Path::new(&socket), ImagesConfig::default()).unwrap();
        let (waiting, spec) =
            (Waiting::default(), SandboxSpec { image: "busybox".into(), ..SandboxSpec::default() });
        let entry = waiting.enter(&spec);
        let image = ensure(&waiting, &images, &spec.sandbox_id, &spec.image);
        let give_up = async {
            tokio::task::yield_now().await;
            waiting.give_up(&spec.sandbox_id);
        };
        let (image, ()) = tokio::join!(image, give_up);
        let expected = "the start was cancelled while waiting for image busybox";
        assert!(matches!(image, Err(StartError::Permanent(reason)) if reason == expected));
        drop(entry);
        assert_eq!(waiting.image(&spec.sandbox_id), None);
        // Also before its creation has begun.
        waiting.announce(&spec);
        waiting.give_up(&spec.sandbox_id);
        let _entry = waiting.enter(&spec);
        assert!(ensure(&waiting, &images, &spec.sandbox_id, &spec.image).await.is_err());
    }
}
