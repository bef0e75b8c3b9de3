//! Sandboxes that are being created: what they wait for, and whether anybody still wants them.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use super::create::StartError;
use crate::causes::with_causes;
use crate::images::{Image, ImageError, Images};
use crate::spec::SandboxSpec;

/// By sandbox id: the image, and what says that nobody wants the sandbox any more.
#[derive(Debug, Default)]
pub(super) struct Waiting(Mutex<HashMap<String, (String, CancellationToken)>>);

/// One that is being created, until this is dropped.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    waiting: &'a Waiting,
    sandbox_id: String,
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        self.waiting.lock().remove(&self.sandbox_id);
    }
}

impl Waiting {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, (String, CancellationToken)>> {
        self.0.lock()
    }

    /// Its creation is about to begin.
    pub(super) fn announce(&self, spec: &SandboxSpec) {
        self.lock()
            .entry(spec.sandbox_id.clone())
            .or_insert_with(|| (spec.image.clone(), CancellationToken::new()));
    }

    /// Its creation begins.
    pub(super) fn enter(&self, spec: &SandboxSpec) -> Entry<'_> {
        self.announce(spec);
        Entry { waiting: self, sandbox_id: spec.sandbox_id.clone() }
    }

    /// Nobody wants it any more.
    pub(super) fn give_up(&self, sandbox_id: &str) {
        if let Some((_, given_up)) = self.lock().get(sandbox_id) {
            given_up.cancel();
        }
    }

    /// What it waits for, for people.
    pub(super) fn waits_for(&self, images: &Images, sandbox_id: &str) -> Option<String> {
        let image = self.lock().get(sandbox_id)?.0.clone();
        images.waits_for(&image)
    }

    /// What comes of a wait for a sandbox that has been entered; `None`: nobody wants the sandbox any more.
    pub(super) async fn unless_given_up<T>(
        &self,
        sandbox_id: &str,
        wait: impl Future<Output = T>,
    ) -> Option<T> {
        let entered = self.lock().get(sandbox_id).map(|(_, given_up)| given_up.clone());
        entered.unwrap_or_default().run_until_cancelled(wait).await
    }

    /// The image of a sandbox that has been entered: it may have to be pulled, which takes its time.
    ///
    /// # Errors
    /// If there is none, or nobody waits for it any more.
    pub(super) async fn image(&self, images: &Images, spec: &SandboxSpec) -> Result<Arc<Image>, StartError> {
        let Some(image) = self.unless_given_up(&spec.sandbox_id, images.ensure(&spec.image)).await else {
            let reason = format!("the start was cancelled while waiting for image {}", spec.image);
            return Err(StartError::Permanent(reason));
        };
        image.map_err(|error| start_error(&error))
    }
}

/// Whether a sandbox whose image can't be had may be started the next time, or elsewhere: another machine may have the image, more room
/// for it, or a better line to its registry.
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
    use crate::images::{ContainerdFault, ImagesConfig};

    #[test]
    fn what_is_wrong_with_this_machine_is_not_the_sandboxes_fault() {
        let fault = |message: &str| ContainerdFault::of("unpack an image")(Status::unknown(message));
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
        let image = waiting.image(&images, &spec);
        let give_up = async {
            tokio::task::yield_now().await;
            waiting.give_up(&spec.sandbox_id);
        };
        let (image, ()) = tokio::join!(image, give_up);
        let expected = "the start was cancelled while waiting for image busybox";
        assert!(matches!(image, Err(StartError::Permanent(reason)) if reason == expected));
        drop(entry);
        assert!(waiting.lock().is_empty());
        // Also before its creation has begun.
        waiting.announce(&spec);
        waiting.give_up(&spec.sandbox_id);
        let _entry = waiting.enter(&spec);
        assert!(waiting.image(&images, &spec).await.is_err());
    }
}
