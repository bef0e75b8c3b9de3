//! Pulls one image from a registry or the cluster into the store.

mod latest;
mod single_flight;
mod source;

use std::time::Duration;

use containerd_api::types::Descriptor;
use futures::{StreamExt, TryStreamExt, stream};
use oci_spec::image::Descriptor as Blob;
use tokio::sync::watch;
use tokio::time::Instant;
use uuid::Uuid;

pub(crate) use self::single_flight::SingleFlight;
pub(crate) use self::source::Source;
use super::disk_space::{Reservation, Urgency};
use super::manifest::Document;
use super::manifest::platform::{Machine, Search};
use super::registry::{Registry, RegistryError};
use super::store::{Committed, Expected, Opened, Store};
use super::{ImageError, ImageName, Inner, Progress, Stage, resolve};

/// The most digest mismatches of one blob. The first may be a network error.
const MISMATCHES: usize = 2;
/// The polling interval while another program writes a blob that this pull needs.
const BUSY_PAUSE: Duration = Duration::from_millis(300);
/// How long that blob may stop growing before this pull downloads it too. The other program may be suspended.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// The most concurrent downloads of one image.
const BLOBS_AT_ONCE: usize = 4;

/// What to pull, and for whom.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) namespace: &'a str,
    pub(super) name: &'a ImageName,
    pub(super) progress: &'a Progress,
    pub(super) urgency: Urgency,
    /// Replaces the cluster as the source of a namespace's image.
    pub(super) registry: Option<&'a Registry>,
}

/// One pull.
pub(super) struct Pull<'a> {
    pub(super) images: &'a Inner,
    /// The store, with a lease that protects the downloads from garbage collection.
    pub(super) store: &'a Store,
    pub(super) name: &'a ImageName,
    pub(super) source: Source<'a>,
    pub(super) urgency: Urgency,
    pub(super) progress: &'a Progress,
    /// The namespace whose download slots it uses.
    pub(super) namespace: &'a str,
}

/// Why an attempt failed.
enum AttemptError {
    RegistryError(RegistryError),
    /// The blob does not match its digest.
    Mismatch(String),
    /// Another program is writing it.
    Busy,
    Store(ImageError),
}

impl From<RegistryError> for AttemptError {
    fn from(registry_error: RegistryError) -> Self {
        Self::RegistryError(registry_error)
    }
}

impl From<ImageError> for AttemptError {
    fn from(error: ImageError) -> Self {
        Self::Store(error)
    }
}

fn expected(blob: &Blob) -> Expected {
    Expected { digest: blob.digest().to_string(), size: blob.size() }
}

impl Pull<'_> {
    /// Downloads what this host's platform needs of the image. Returns its descriptor, and the reservation for its
    /// unpacked files.
    pub(super) async fn run(&self) -> Result<(Descriptor, Reservation), ImageError> {
        self.progress.set(Stage::Resolving);
        let (target, mut document) = self.document(self.name.digest()).await?;
        let mut search = Search::new(Machine::this());
        let manifest = loop {
            if let Some(manifest) = search.visit(document).map_err(|why| self.unusable(why))? {
                break manifest;
            }
            let digest = search.next().map_err(|why| self.unusable(why))?;
            document = self.document(Some(&digest)).await?.1;
        };
        // The cache may have another variant, from an archive that lacked this one.
        self.images.known.lock().remove(&self.name.scope().key(&target.digest));
        self.keep_layers(&target, manifest.config()).await?;
        let blobs: Vec<_> = [manifest.config()].into_iter().chain(manifest.layers()).collect();
        // Sizes from a registry are untrusted.
        let mut missing = 0_u64;
        for blob in &blobs {
            if self.store.size(blob.digest().as_ref()).await?.is_none() {
                missing = missing.saturating_add(blob.size());
            }
        }
        let mut reservation = self.images.reserve_space(self.name, missing, self.urgency).await?;
        let total = blobs.iter().map(|blob| blob.size()).fold(0, u64::saturating_add);
        self.progress.set(Stage::Fetching { done: 0, total });
        let mut fetches = Vec::new();
        for blob in &blobs {
            fetches.push(self.blob(expected(blob)));
        }
        let (arrived, arrivals) = watch::channel(());
        let fetch = async move {
            stream::iter(fetches)
                .buffer_unordered(BLOBS_AT_ONCE)
                .map_ok(|()| arrived.send_replace(()))
                .try_collect::<()>()
                .await
        };
        tokio::try_join!(fetch, Box::pin(self.unpack_early(&target, arrivals)))?;
        reservation.fetched(missing);
        Ok((target, reservation))
    }

    /// Unpacks the lower layers while others are being downloaded, which lasts until `arrivals` is closed.
    async fn unpack_early(
        &self,
        target: &Descriptor,
        mut arrivals: watch::Receiver<()>,
    ) -> Result<(), ImageError> {
        let Some(image) = self.images.read(self.name, &target.digest).await? else { return Ok(()) };
        for count in 1..image.layers.len() {
            let digest = &image.layers[count - 1].blob.digest;
            while self.store.size(digest).await?.is_none() && arrivals.changed().await.is_ok() {}
            let _slot = self.images.unpacking.take(&self.images.config.snapshotter, self.namespace).await;
            let locks = &self.images.layer_locks;
            // The caller unpacks the rest, and reports a layer that cannot be unpacked.
            if arrivals.has_changed().is_err()
                || self
                    .store
                    .unpack_layers(&image.layers[..count], locks, &Progress::default())
                    .await
                    .is_err()
            {
                break;
            }
        }
        Ok(())
    }

    /// Adds layers that are already unpacked to the lease. They may be shared with an image that is removed to free
    /// space.
    async fn keep_layers(&self, target: &Descriptor, config: &Blob) -> Result<(), ImageError> {
        resolve::check_configuration(config.size()).map_err(|why| self.unusable(why))?;
        self.blob(expected(config)).await?;
        let Some(image) = self.images.read(self.name, &target.digest).await? else { return Ok(()) };
        for layer in image.layers.iter().rev() {
            if self.store.keep_layer(&layer.chain_id).await? {
                break;
            }
        }
        Ok(())
    }

    /// Downloads and stores the index or manifest with `digest`, or else the image's own.
    async fn document(&self, digest: Option<&str>) -> Result<(Descriptor, Document), ImageError> {
        let (bytes, digest) =
            self.source.document(digest).await.map_err(|error| final_error(self.name, error))?;
        let document = Document::parse(&bytes).map_err(|why| self.unusable(why))?;
        let target = self.store.keep(&document, &digest, &bytes).await?;
        Ok((target, document))
    }

    /// Downloads a blob, retrying for as long as attempts make progress.
    async fn blob(&self, expected: Expected) -> Result<(), ImageError> {
        let mut retries = self.source.retries();
        let mut mismatches = 0;
        let mut furthest = 0;
        // Pulls from one registry resume each other's partial blobs. A slow registry must not block the others.
        let mut reference =
            format!("sandkeeper-{}-{}", self.source.host(), self.name.scope().key(&expected.digest));
        // Since when the other writer has been stalled, and at which offset.
        let mut standstill: Option<(Instant, i64)> = None;
        loop {
            let before = furthest;
            let stop = match self.attempt(&expected, &reference, &mut furthest).await {
                Ok(()) => return Ok(()),
                Err(stop) => stop,
            };
            if furthest > before {
                retries = self.source.retries();
            }
            let registry_error = match stop {
                AttemptError::Busy => {
                    let written = self.store.written(&reference).await?;
                    match standstill {
                        Some((since, before)) if before == written => {
                            if since.elapsed() > BUSY_TIMEOUT {
                                reference = format!("{reference}-{}", Uuid::new_v4());
                                standstill = None;
                            }
                        }
                        _ => standstill = Some((Instant::now(), written)),
                    }
                    tokio::time::sleep(BUSY_PAUSE).await;
                    continue;
                }
                AttemptError::Store(error) => return Err(error),
                AttemptError::RegistryError(registry_error) => registry_error,
                AttemptError::Mismatch(why) => {
                    mismatches += 1;
                    let why = format!(
                        "{} sent content that does not match digest {}: {why}",
                        self.source.host(),
                        expected.digest
                    );
                    if mismatches == MISMATCHES {
                        RegistryError::Permanent(why)
                    } else {
                        RegistryError::Transient(why)
                    }
                }
            };
            retries.wait(registry_error).await.map_err(|error| final_error(self.name, error))?;
        }
    }

    /// Downloads the rest of a blob. `furthest` is the highest offset reached so far.
    async fn attempt(
        &self,
        expected: &Expected,
        reference: &str,
        furthest: &mut u64,
    ) -> Result<(), AttemptError> {
        let _slot = self.images.downloads.take(self.source.host(), self.namespace).await;
        let mut writer = match self.store.writer(reference, expected.clone()).await? {
            Opened::There => {
                self.count(expected.size, furthest);
                return Ok(());
            }
            Opened::Busy => return Err(AttemptError::Busy),
            Opened::Writer(writer) => writer,
        };
        self.count(writer.offset(), furthest);
        if writer.offset() < expected.size {
            let mut pieces = self.source.blob(&expected.digest, writer.offset()).await?;
            if !pieces.continued {
                writer.restart();
            }
            while let Some(piece) = pieces.stream.next().await {
                let piece = match piece {
                    Ok(piece) => piece,
                    Err(error) => {
                        writer.flush().await?;
                        return Err(error.into());
                    }
                };
                writer.write(&piece).await?;
                self.count(writer.offset(), furthest);
                if writer.offset() > expected.size {
                    break;
                }
            }
            if writer.offset() < expected.size {
                writer.flush().await?;
                let why = format!("{} closed the connection in the middle of a layer", self.source.host());
                return Err(RegistryError::Transient(why).into());
            }
        }
        match writer.commit().await? {
            Committed::As(_) => Ok(()),
            Committed::Mismatch(why) => {
                self.store.abort(reference).await?;
                Err(AttemptError::Mismatch(why))
            }
        }
    }

    fn count(&self, offset: u64, furthest: &mut u64) {
        self.progress.fetched(offset.saturating_sub(*furthest));
        *furthest = offset.max(*furthest);
    }

    fn unusable(&self, why: String) -> ImageError {
        ImageError::Unusable { name: self.name.to_string(), why }
    }
}

/// The error of a pull that gives up.
pub(super) fn final_error(name: &ImageName, registry_error: RegistryError) -> ImageError {
    let name = name.to_string();
    match registry_error {
        RegistryError::Permanent(why) => ImageError::Refused { name, why },
        RegistryError::Unauthorized(why) => ImageError::NoAccess { name, why },
        RegistryError::Transient(why)
        | RegistryError::Throttled(why, _)
        | RegistryError::RateLimited(why)
        | RegistryError::Local(why) => ImageError::Interrupted { name, why },
    }
}
