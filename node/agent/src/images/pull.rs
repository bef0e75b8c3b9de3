//! Pulls one image from a registry into containerd's content store.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use containerd_api::types::Descriptor;
use futures::{StreamExt, TryStreamExt, stream};
use oci_spec::image::Descriptor as Blob;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use uuid::Uuid;

use super::disk_space::Reservation;
use super::manifest::{self, Document};
use super::registry::{Registry, RegistryError};
use super::resolve;
use super::store::{Lease, Store};
use super::writer::{Committed, Expected, Opened, Writer};
use super::{ContainerdFault, ImageError, ImageName, Inner, Progress, Stage};

/// The most consecutive attempts without progress. With backoff, a registry that refuses connections gets about ten
/// seconds.
const ATTEMPTS: usize = 6;
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
/// The most digest mismatches of one blob. The first may be a network error.
const MISMATCHES: usize = 2;
/// How many authorization failures count as final.
const MAX_UNAUTHORIZED: usize = 3;
/// The polling interval while another program writes a blob that this pull needs.
const BUSY_PAUSE: Duration = Duration::from_millis(300);
/// How long that blob may stop growing before this pull downloads it too. The other program may be suspended.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// The most concurrent downloads of one image.
const BLOBS_AT_ONCE: usize = 4;

/// One pull.
pub(super) struct Pull<'a> {
    pub(super) images: &'a Inner,
    /// The store, scoped to `lease`.
    pub(super) store: &'a Store,
    /// Protects the downloads from garbage collection.
    pub(super) lease: &'a Lease,
    pub(super) name: &'a ImageName,
    pub(super) progress: &'a Progress,
    /// The registry's download limit.
    pub(super) download_limit: &'a Semaphore,
}

/// Why an attempt failed.
enum AttemptError {
    RegistryError(RegistryError),
    /// The blob does not match its digest.
    Mismatch(String),
    /// Another program is writing it.
    Busy,
    Containerd(ContainerdFault),
}

impl From<RegistryError> for AttemptError {
    fn from(registry_error: RegistryError) -> Self {
        Self::RegistryError(registry_error)
    }
}

impl From<ContainerdFault> for AttemptError {
    fn from(fault: ContainerdFault) -> Self {
        Self::Containerd(fault)
    }
}

fn expected(blob: &Blob) -> Expected {
    Expected { digest: blob.digest().to_string(), size: blob.size() }
}

/// The remaining retries of one request.
struct Retries {
    pauses: ExponentialBackoff,
    /// The number of authorization failures so far.
    unauthorized: usize,
}

impl Retries {
    fn new() -> Self {
        let pauses = ExponentialBuilder::default()
            .with_jitter()
            .with_min_delay(FIRST_PAUSE)
            .with_max_delay(LONGEST_PAUSE)
            .with_max_times(ATTEMPTS - 1);
        Self { pauses: pauses.build(), unauthorized: 0 }
    }

    /// The reason for and delay before the next attempt, or the final error.
    fn after(&mut self, registry_error: RegistryError) -> Result<(String, Duration), RegistryError> {
        if matches!(registry_error, RegistryError::Unauthorized(_)) {
            self.unauthorized += 1;
        }
        match registry_error {
            RegistryError::Transient(why) | RegistryError::Unauthorized(why)
                if self.unauthorized < MAX_UNAUTHORIZED =>
            {
                self.pauses.next().map(|pause| (why.clone(), pause)).ok_or(RegistryError::Transient(why))
            }
            registry_error => Err(registry_error),
        }
    }
}

impl Pull<'_> {
    /// Downloads what this host's platform needs of the image. Returns its descriptor, and the reservation for its
    /// unpacked files.
    pub(super) async fn run(&self) -> Result<(Descriptor, Reservation), ImageError> {
        self.progress.set(Stage::Resolving);
        let registry = Registry::new(self.name, &self.images.config.registries).await;
        let registry = registry.map_err(|registry_error| self.gives_up(registry_error))?;
        let (target, document) = self.document(&registry, self.name).await?;
        let manifest = match document {
            Document::Manifest(manifest) => manifest,
            Document::Index(index) => {
                let chosen = manifest::choose(&index).map_err(|why| self.unusable(why))?;
                let pinned = self.name.pinned(chosen.digest().as_ref());
                match self.document(&registry, &pinned).await?.1 {
                    Document::Manifest(manifest) => manifest,
                    Document::Index(_) => {
                        return Err(self.unusable("nested image indexes are not supported".to_owned()));
                    }
                }
            }
        };
        self.keep_layers(&registry, &target, manifest.config()).await?;
        let blobs: Vec<_> = [manifest.config()].into_iter().chain(manifest.layers()).collect();
        // Sizes from a registry are untrusted.
        let mut missing = 0_u64;
        for blob in &blobs {
            if self.store.size(blob.digest().as_ref()).await?.is_none() {
                missing = missing.saturating_add(blob.size());
            }
        }
        let mut reservation = self.images.reserve_space(self.name, missing).await?;
        let total = blobs.iter().map(|blob| blob.size()).fold(0, u64::saturating_add);
        self.progress.set(Stage::Fetching { done: 0, total });
        let mut fetches = Vec::new();
        for blob in &blobs {
            fetches.push(self.blob(&registry, expected(blob)));
        }
        stream::iter(fetches).buffer_unordered(BLOBS_AT_ONCE).try_collect::<()>().await?;
        reservation.fetched(missing);
        Ok((target, reservation))
    }

    /// Adds layers that are already unpacked to the lease. They may be shared with an image that is removed to free
    /// space.
    async fn keep_layers(
        &self,
        registry: &Registry,
        target: &Descriptor,
        config: &Blob,
    ) -> Result<(), ImageError> {
        resolve::check_configuration(config.size()).map_err(|why| self.unusable(why))?;
        self.blob(registry, expected(config)).await?;
        let Some(image) = self.images.read(self.name, &target.digest).await? else { return Ok(()) };
        for layer in image.layers.iter().rev() {
            if self.store.is_unpacked(&layer.chain_id).await?
                && self.lease.keep_layer(&layer.chain_id).await?
            {
                break;
            }
        }
        Ok(())
    }

    /// Downloads and stores an index or manifest.
    async fn document(
        &self,
        registry: &Registry,
        name: &ImageName,
    ) -> Result<(Descriptor, Document), ImageError> {
        let mut retries = Retries::new();
        let (bytes, digest) = loop {
            match registry.document(name).await {
                Ok(found) => break found,
                Err(registry_error) => self.pause(retries.after(registry_error)).await?,
            }
        };
        let document = Document::parse(&bytes).map_err(|why| self.unusable(why))?;
        let target = self.store.keep(&document, &digest, &bytes).await?;
        Ok((target, document))
    }

    /// Downloads a blob, retrying for as long as attempts make progress.
    async fn blob(&self, registry: &Registry, expected: Expected) -> Result<(), ImageError> {
        let mut retries = Retries::new();
        let mut mismatches = 0;
        let mut furthest = 0;
        // Pulls from one registry resume each other's partial blobs. A slow registry must not block the others.
        let mut reference = format!("sandkeeper-{}-{}", self.name.registry(), expected.digest);
        // Since when the other writer has been stalled, and at which offset.
        let mut standstill: Option<(Instant, i64)> = None;
        loop {
            let before = furthest;
            let stop = match self.attempt(registry, &expected, &reference, &mut furthest).await {
                Ok(()) => return Ok(()),
                Err(stop) => stop,
            };
            if furthest > before {
                retries = Retries::new();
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
                AttemptError::Containerd(fault) => return Err(fault.into()),
                AttemptError::RegistryError(registry_error) => registry_error,
                AttemptError::Mismatch(why) => {
                    mismatches += 1;
                    let why = format!(
                        "{} sent content that does not match digest {}: {why}",
                        self.name.registry(),
                        expected.digest
                    );
                    if mismatches == MISMATCHES {
                        RegistryError::Permanent(why)
                    } else {
                        RegistryError::Transient(why)
                    }
                }
            };
            self.pause(retries.after(registry_error)).await?;
        }
    }

    /// Downloads the rest of a blob. `furthest` is the highest offset reached so far.
    async fn attempt(
        &self,
        registry: &Registry,
        expected: &Expected,
        reference: &str,
        furthest: &mut u64,
    ) -> Result<(), AttemptError> {
        let _permit = self.download_limit.acquire().await.expect("the semaphore is never closed");
        let mut writer = match Writer::open(&self.store.client, reference, expected.clone()).await? {
            Opened::There => {
                self.count(expected.size, furthest);
                return Ok(());
            }
            Opened::Busy => return Err(AttemptError::Busy),
            Opened::Writer(writer) => writer,
        };
        self.count(writer.offset(), furthest);
        if writer.offset() < expected.size {
            let mut pieces = registry.blob(&expected.digest, writer.offset()).await?;
            if !pieces.continued {
                writer.restart();
            }
            while let Some(piece) = pieces.stream.next().await {
                let piece = match piece {
                    Ok(piece) => piece,
                    Err(error) => {
                        writer.flush().await?;
                        let why =
                            format!("the download from {} was interrupted: {error}", self.name.registry());
                        return Err(RegistryError::Transient(why).into());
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
                let why = format!("{} closed the connection in the middle of a layer", self.name.registry());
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

    /// Waits for the next attempt, or returns the final error.
    async fn pause(&self, next: Result<(String, Duration), RegistryError>) -> Result<(), ImageError> {
        let (why, pause) = next.map_err(|registry_error| self.gives_up(registry_error))?;
        tracing::warn!(image = %self.name, why, "retrying the pull in {pause:?}");
        tokio::time::sleep(pause).await;
        Ok(())
    }

    fn unusable(&self, why: String) -> ImageError {
        ImageError::Unusable { name: self.name.to_string(), why }
    }

    fn gives_up(&self, registry_error: RegistryError) -> ImageError {
        let name = self.name.to_string();
        match registry_error {
            RegistryError::Permanent(why) => ImageError::Refused { name, why },
            RegistryError::Unauthorized(why) => ImageError::NoAccess { name, why },
            RegistryError::Transient(why) | RegistryError::Local(why) => {
                ImageError::Interrupted { name, why }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_turned_away_asks_again_before_it_gives_up() {
        let unauthorized = || RegistryError::Unauthorized("wants a login".to_owned());
        let mut retries = Retries::new();
        for _ in 1..MAX_UNAUTHORIZED {
            assert!(retries.after(unauthorized()).is_ok());
        }
        assert!(matches!(retries.after(unauthorized()), Err(RegistryError::Unauthorized(_))));
        let passing = || RegistryError::Transient("no connection".to_owned());
        let mut retries = Retries::new();
        for _ in 1..ATTEMPTS {
            assert!(retries.after(passing()).is_ok());
        }
        assert!(matches!(retries.after(passing()), Err(RegistryError::Transient(_))));
        assert!(Retries::new().after(RegistryError::Permanent("no such image".to_owned())).is_err());
        assert!(Retries::new().after(RegistryError::Local("no such machine".to_owned())).is_err());
    }
}
