//! Pulls one image from a registry or the cluster into the store.

mod latest;
mod single_flight;
mod source;

use std::time::Duration;

use containerd_api::types::Descriptor;
use futures::{StreamExt, TryStreamExt, stream};
use oci_spec::image::{Descriptor as Blob, ImageManifest};
use sandkeeper_image_format::configuration::check_configuration;
use sandkeeper_image_format::manifest::Document;
use sandkeeper_image_format::manifest::platform::{Machine, Search};
use tokio::sync::watch;
use tokio::time::Instant;
use uuid::Uuid;

pub(crate) use self::single_flight::SingleFlight;
pub(crate) use self::source::Source;
use super::disk_space::{Reservation, Urgency};
use super::scope::Scope;
use super::store::{Committed, Expected, Opened, Store};
use super::{ImageError, ImageName, Inner, Progress, Stage};
use sandkeeper_registry::{RawDocument, Registry, RegistryError};

/// The most digest mismatches of one blob. The first may be a network error.
const MAX_MISMATCHES: usize = 2;
/// The polling interval while another program writes a blob that this pull needs.
const BUSY_PAUSE: Duration = Duration::from_millis(300);
/// How long that blob may stop growing before this pull downloads it too. The other program may be suspended.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// The most concurrent downloads of one image.
const MAX_PARALLEL_BLOBS: usize = 4;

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

/// The documents of an image that are in the store.
pub(super) struct Documents {
    /// Its index or manifest.
    pub(super) target: Descriptor,
    manifest: ImageManifest,
}

/// An image whose blobs are all in the store.
pub(super) struct Downloaded {
    /// Its index or manifest.
    pub(super) target: Descriptor,
    /// The disk space for its unpacked files.
    pub(super) reservation: Reservation,
}

/// Why an attempt failed.
enum AttemptError {
    Registry(RegistryError),
    /// The blob does not match its digest.
    Mismatch(String),
    /// Another program is writing it.
    Busy,
    Store(ImageError),
}

impl From<RegistryError> for AttemptError {
    fn from(registry_error: RegistryError) -> Self {
        Self::Registry(registry_error)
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
    /// Downloads the image's documents for this host's platform, including its configuration.
    pub(super) async fn documents(&self) -> Result<Documents, ImageError> {
        self.progress.set(Stage::Resolving);
        let (target, mut document) = self.document(self.name.digest()).await?;
        let mut search = Search::new(Machine::this());
        let manifest = loop {
            if let Some(manifest) = search.visit(document).map_err(|error| error.in_image(self.name))? {
                break manifest;
            }
            let digest = search.next_digest().map_err(|error| error.in_image(self.name))?;
            (_, document) = self.document(Some(&digest)).await?;
        };
        // The cache may have another variant, from an archive that lacked this one.
        self.images.resolved.lock().remove(&Scope::for_image(self.name).key(&target.digest));
        self.lease_layers(&target, manifest.config()).await?;
        Ok(Documents { target, manifest })
    }

    /// Downloads what this host's platform needs of the image.
    pub(super) async fn run(&self) -> Result<Downloaded, ImageError> {
        let Documents { target, manifest } = self.documents().await?;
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
                .buffer_unordered(MAX_PARALLEL_BLOBS)
                .map_ok(|()| arrived.send_replace(()))
                .try_collect::<()>()
                .await
        };
        tokio::try_join!(fetch, Box::pin(self.unpack_early(&target, arrivals)))?;
        reservation.fetched(missing);
        Ok(Downloaded { target, reservation })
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
            if arrivals.has_changed().is_err() {
                break;
            }
            let unpacked =
                self.store.unpack_layers(&image.layers[..count], locks, &Progress::default()).await;
            if unpacked.is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Adds layers that are already unpacked to the lease. They may be shared with an image that is removed to free
    /// space.
    async fn lease_layers(&self, target: &Descriptor, config: &Blob) -> Result<(), ImageError> {
        check_configuration(config.size()).map_err(|error| error.in_image(self.name))?;
        self.blob(expected(config)).await?;
        let Some(image) = self.images.read(self.name, &target.digest).await? else { return Ok(()) };
        for layer in image.layers.iter().rev() {
            if self.store.lease_layer(&layer.chain_id).await? {
                break;
            }
        }
        Ok(())
    }

    /// Downloads and stores the index or manifest with `digest`, or else the image's own.
    async fn document(&self, digest: Option<&str>) -> Result<(Descriptor, Document), ImageError> {
        let RawDocument { bytes, digest } =
            self.source.document(digest).await.map_err(|error| final_error(self.name, error))?;
        let document = Document::parse(&bytes).map_err(|error| error.in_image(self.name))?;
        let target = self.store.write_document(&document, &digest, &bytes).await?;
        Ok((target, document))
    }

    /// Downloads a blob, retrying for as long as attempts make progress.
    async fn blob(&self, expected: Expected) -> Result<(), ImageError> {
        let mut retries = self.source.retries();
        let mut mismatches = 0;
        let mut furthest = 0;
        // Pulls from one registry resume each other's partial blobs. A slow registry must not block the others.
        let mut reference = format!(
            "sandkeeper-{}-{}",
            self.source.host(),
            Scope::for_image(self.name).key(&expected.digest)
        );
        // Since when the other writer has been stalled, and at which offset.
        let mut stalled: Option<(Instant, i64)> = None;
        loop {
            let before = furthest;
            let error = match self.attempt(&expected, &reference, &mut furthest).await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            if furthest > before {
                retries = self.source.retries();
            }
            let registry_error = match error {
                AttemptError::Busy => {
                    let written = self.store.written(&reference).await?;
                    match stalled {
                        Some((since, before)) if before == written => {
                            if since.elapsed() > BUSY_TIMEOUT {
                                reference = format!("{reference}-{}", Uuid::new_v4());
                                stalled = None;
                            }
                        }
                        _ => stalled = Some((Instant::now(), written)),
                    }
                    tokio::time::sleep(BUSY_PAUSE).await;
                    continue;
                }
                AttemptError::Store(error) => return Err(error),
                AttemptError::Registry(registry_error) => registry_error,
                AttemptError::Mismatch(why) => {
                    mismatches += 1;
                    let why = format!(
                        "{} sent content that does not match digest {}: {why}",
                        self.source.host(),
                        expected.digest
                    );
                    if mismatches == MAX_MISMATCHES {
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
            Opened::Exists => {
                self.report_progress(expected.size, furthest);
                return Ok(());
            }
            Opened::Busy => return Err(AttemptError::Busy),
            Opened::Writer(writer) => writer,
        };
        self.report_progress(writer.offset(), furthest);
        if writer.offset() < expected.size {
            let mut chunks = self.source.blob(&expected.digest, writer.offset()).await?;
            if !chunks.starts_at_offset {
                writer.restart();
            }
            while let Some(chunk) = chunks.stream.next().await {
                let chunk = match chunk {
                    Ok(chunk) => chunk,
                    Err(error) => {
                        // The next attempt resumes after what is flushed.
                        writer.flush().await?;
                        return Err(error.into());
                    }
                };
                writer.write(&chunk).await?;
                self.report_progress(writer.offset(), furthest);
                // The source is sending more than it announced. The commit rejects the blob.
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

    /// Reports the bytes beyond `furthest`, so that a repeated download does not count twice.
    fn report_progress(&self, offset: u64, furthest: &mut u64) {
        self.progress.fetched(offset.saturating_sub(*furthest));
        *furthest = offset.max(*furthest);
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
