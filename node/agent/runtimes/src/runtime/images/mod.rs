//! What the runtimes with images share: obtaining a sandbox's image, and deriving its workload from it.

mod connection;
mod start_error;
mod stop_signal;
mod workload;

use std::sync::Arc;

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_images::{Image, ImageError, ImageName, Images};
use sandkeeper_telemetry::trace::{Span, SpanKind};

pub(super) use self::connection::{call, connect, wait_for_containerd};
pub(super) use self::start_error::{CREATE, StartError};
pub(super) use self::workload::{
    command_line, environment, has_own_init, hosts, image_variables, image_volumes, stop_signal, user_name,
    working_dir,
};
use super::SandboxVolumes;
use super::waiting::Waiting;

/// The image `name`, pulled if necessary. Fails once the start is given up.
pub(super) async fn ensure(
    waiting: &Waiting,
    images: &Images,
    sandbox: &SandboxSpec,
    name: &str,
) -> Result<Arc<Image>, StartError> {
    obtain(waiting, images, sandbox, name).await?.map_err(|error| start_error(&error))
}

/// The outer error: the start was given up.
async fn obtain(
    waiting: &Waiting,
    images: &Images,
    sandbox: &SandboxSpec,
    name: &str,
) -> Result<Result<Arc<Image>, Arc<ImageError>>, StartError> {
    let span = Span::current().child(SpanKind::Internal, "prepare image");
    span.set("container.image.name", name);
    let obtained = Box::pin(async {
        let pulls = sandbox.options.as_ref().is_some_and(|options| options.always_pull);
        let tag = pulls.then(|| ImageName::parse(name)).transpose()?;
        let Some(tag) = tag.filter(|tag| tag.digest().is_none()) else {
            return images.ensure_for(&sandbox.namespace, name).await;
        };
        let latest = images.latest(&tag).await?.to_string();
        waiting.set_image(&sandbox.sandbox_id, &latest);
        let image = images.ensure_for(&sandbox.namespace, &latest).await?;
        images.move_tag(&tag, &image).await?;
        Ok(image)
    });
    let Some(image) = waiting.unless_given_up(&sandbox.sandbox_id, obtained).await else {
        return Err(StartError::Permanent(format!("the start was cancelled while waiting for image {name}")));
    };
    Ok(image.inspect_err(|_| span.fail("image_unavailable")))
}

/// Like [`ensure`], for the image that `user`, such as "the disk", was first started on.
pub(super) async fn ensure_pinned(
    waiting: &Waiting,
    images: &Images,
    sandbox: &SandboxSpec,
    user: &str,
    pinned: &str,
) -> Result<Arc<Image>, StartError> {
    // Only the leader grants access to a cluster image. A volume's record does not.
    if let Some(name) = ImageName::parse(pinned).ok().filter(|name| name.owner().is_some()) {
        let digest = name.digest().unwrap_or(pinned);
        let granted = sandbox.cluster_image.as_ref().filter(|granted| granted.ends_with(digest));
        let granted = granted.ok_or_else(|| {
            format!("{user} needs the cluster image {digest}, on which it was first started; give that image as NAME@{digest}")
        })?;
        return ensure(waiting, images, sandbox, granted).await;
    }
    waiting.set_image(&sandbox.sandbox_id, pinned);
    obtain(waiting, images, sandbox, pinned).await?.map_err(|error| match &*error {
        // Another agent may have imported it.
        ImageError::Refused { .. } | ImageError::NoAccess { .. } | ImageError::Interrupted { .. } => StartError::Here(format!(
            "{user} needs image {pinned}, on which it was first started; restore that image in its registry, or \
             import it with `sandkeeper agent image import`: {error}"
        )),
        other => match start_error(other) {
            StartError::Permanent(reason) | StartError::Here(reason) => {
                StartError::Here(format!("{user} needs image {pinned}: {reason}"))
            }
            other => other,
        },
    })
}

/// Names an image by its digest, so that it outlives a change of its tag.
pub(super) async fn pin(images: &Images, image: &Image) -> Result<Arc<Image>, StartError> {
    images.pin(image).await.map_err(|error| start_error(&error))
}

/// The progress of the volumes and the image that a start is waiting for.
pub(super) fn waits_for(
    volumes: &SandboxVolumes,
    waiting: &Waiting,
    images: &Images,
    sandbox_id: &str,
) -> Option<String> {
    let image = waiting.image(sandbox_id).and_then(|image| images.waits_for(&image));
    volumes
        .waits_for(sandbox_id)
        .into_iter()
        .chain(image)
        .reduce(|volume, image| format!("{volume}; {image}"))
}

/// Classifies an image error. Another host may have the image, more disk space, or a better connection to the registry.
pub(super) fn start_error(error: &ImageError) -> StartError {
    match error {
        ImageError::Containerd(fault) => fault.into(),
        ImageError::Store(_)
        | ImageError::NoRoom { .. }
        | ImageError::NoAccess { .. }
        | ImageError::Interrupted { .. } => StartError::Here(with_causes(error)),
        error => StartError::Permanent(with_causes(error)),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use sandkeeper_agent_base::spec::SandboxSpec;
    use sandkeeper_agent_images::{ContainerdFault, ImagesConfig, UNPACK};
    use tonic::Status;

    use super::*;

    #[test]
    fn host_errors_are_not_attributed_to_the_sandbox() {
        let fault = |message: &str| ContainerdFault::of(UNPACK)(Status::unknown(message));
        let name = || "busybox".to_owned();
        let why = || "because".to_owned();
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
    async fn a_cancelled_start_stops_waiting_for_its_image() {
        // Nothing responds there, so the image never arrives.
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let _silent = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let images = Images::at(Path::new(&socket), ImagesConfig::default()).unwrap();
        let waiting = Waiting::default();
        let spec = SandboxSpec { image: "busybox".into(), ..SandboxSpec::default() };
        let entry = waiting.enter(&spec);
        let image = ensure(&waiting, &images, &spec, &spec.image);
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
        assert!(ensure(&waiting, &images, &spec, &spec.image).await.is_err());
    }
}
