//! Downloads and verifies checkpoints.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use sandkeeper_async::Backoff;
use sandkeeper_failpoints::{Mark, mark};
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::backend::buffers::Buffer;
use crate::checkpoint::{Checkpoint, CheckpointRef};
use crate::error::{Error, blocking_or_shutdown};
use crate::formats::manifest::{Block, Geometry, Manifest};
use crate::image::Image;
use crate::progress::Progress;
use crate::store::{Store, locate, summary};

/// The most range reads of one download. Each covers at most one pack.
const CONCURRENT_READS: usize = 4;

/// The most blocks that one blocking call handles. A cancelled download stops at the end of that call.
const STEP_BLOCKS: usize = 64;

/// A range is retried for this long after its first failure. A download that fails loses everything it has fetched.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const FIRST_RETRY: Duration = Duration::from_millis(100);
const MAX_RETRY: Duration = Duration::from_secs(2);

impl Store {
    /// Writes a checkpoint to the sparse file `destination`, and verifies every block. The file appears, or is
    /// replaced, only when it is complete and synced.
    ///
    /// Blocks that the local image `base` has at the same position are not fetched. They are verified too, so any
    /// image is a safe base, including `destination`. It must not change during the call.
    ///
    /// Once it has read the manifest, a download waits up to a minute at a time for an unavailable store.
    ///
    /// Besides the store's buffers, a download holds about 150 bytes for each block.
    pub async fn download(
        &self,
        checkpoint: &CheckpointRef,
        destination: &Path,
        base: Option<&Path>,
        progress: &Progress,
    ) -> Result<Checkpoint, Error> {
        self.assemble(checkpoint, destination, base.as_slice(), progress).await
    }

    /// Like [`Self::download`], with any number of bases. It succeeds with a damaged checkpoint if they have the
    /// damaged blocks.
    pub async fn assemble(
        &self,
        checkpoint: &CheckpointRef,
        destination: &Path,
        bases: &[&Path],
        progress: &Progress,
    ) -> Result<Checkpoint, Error> {
        let mut manifest = self.read_manifest(checkpoint).await?;
        let described = summary(checkpoint.clone(), &manifest, 0);
        progress.start(described.data_bytes);
        let path = destination.to_owned();
        let image =
            Arc::new(blocking_or_shutdown(move || Image::create_unnamed(&path, described.size)).await?);
        for base in bases {
            manifest.blocks = reuse(base, &manifest, &image, progress).await?;
        }
        self.fetch(checkpoint, manifest, Some(&image), progress).await?;
        // The sync can take long. It is a separate step, so that a download cancelled meanwhile publishes nothing.
        let image = blocking_or_shutdown(move || image.sync().map(|()| image)).await?;
        blocking_or_shutdown(move || image.publish()).await?;
        Ok(described)
    }

    /// Fetches and verifies every block of a checkpoint, without writing it anywhere.
    pub async fn verify(&self, checkpoint: &CheckpointRef) -> Result<Checkpoint, Error> {
        let manifest = self.read_manifest(checkpoint).await?;
        let described = summary(checkpoint.clone(), &manifest, 0);
        self.fetch(checkpoint, manifest, None, &Progress::default()).await?;
        Ok(described)
    }

    /// Fetches the manifest's blocks, with one request for each run of adjacent blocks in a pack.
    async fn fetch(
        &self,
        checkpoint: &CheckpointRef,
        Manifest { geometry, packs, mut blocks }: Manifest,
        image: Option<&Arc<Image>>,
        progress: &Progress,
    ) -> Result<(), Error> {
        let cluster = locate(checkpoint)?.cluster;
        blocks.sort_by_key(|block| (block.pack, block.offset));
        let runs: Vec<_> = blocks
            .chunk_by(|a, b| a.pack == b.pack && a.offset + a.length == b.offset)
            .flat_map(|run| run.chunks(STEP_BLOCKS))
            .map(<[Block]>::to_vec)
            .collect();
        drop(blocks);
        let fetch_run = |run: Vec<Block>| {
            let name = packs[run[0].pack as usize].id.name(cluster);
            let image = image.cloned();
            let progress = progress.clone();
            async move {
                let start = u64::from(run[0].offset);
                let length: u64 = run.iter().map(|block| u64::from(block.length)).sum();
                let frames = self.fetch_range(&name, start..start + length).await?;
                blocking_or_shutdown(move || {
                    unpack(&name, &frames.bytes, &run, geometry, image.as_deref(), &progress)
                })
                .await
            }
        };
        stream::iter(runs).map(fetch_run).buffer_unordered(CONCURRENT_READS).try_collect().await
    }

    async fn fetch_range(&self, pack: &str, range: Range<u64>) -> Result<Buffer, Error> {
        let mut failed_at = None;
        let mut backoff = Backoff::new(FIRST_RETRY, MAX_RETRY);
        loop {
            let error = match self.backend.get_range(pack, range.clone()).await {
                Err(error @ Error::Unavailable { .. }) => error,
                result => return result,
            };
            let failed_at = failed_at.get_or_insert_with(|| {
                mark(Mark::DownloadResumed);
                warn!(%error, "a download is interrupted; retrying");
                Instant::now()
            });
            if failed_at.elapsed() >= RETRY_TIMEOUT {
                return Err(error);
            }
            sleep(backoff.advance()).await;
        }
    }
}

/// Decompresses and verifies the consecutive `frames` of `blocks`, and writes the blocks to `image`.
pub(crate) fn unpack(
    pack: &str,
    mut frames: &[u8],
    blocks: &[Block],
    geometry: Geometry,
    image: Option<&Image>,
    progress: &Progress,
) -> Result<(), Error> {
    let mut buffer = vec![0; geometry.block_size as usize];
    for block in blocks {
        let (frame, rest) = frames.split_at(block.length as usize);
        frames = rest;
        let data = &mut buffer[..geometry.length(block.index) as usize];
        let complete = zstd::bulk::decompress_to_buffer(frame, data).is_ok_and(|length| length == data.len());
        if !complete || blake3::hash(data) != block.hash {
            return Err(Error::damaged(
                pack,
                format!("the block at byte {} fails verification", block.offset),
            ));
        }
        if let Some(image) = image {
            image.write(geometry.range(block.index).start, data)?;
        }
        progress.advance(data.len() as u64);
    }
    Ok(())
}

/// Copies the manifest's blocks that `base` has into `image`. Returns the other blocks.
async fn reuse(
    base: &Path,
    manifest: &Manifest,
    image: &Arc<Image>,
    progress: &Progress,
) -> Result<Vec<Block>, Error> {
    let path = base.to_owned();
    let base = match blocking_or_shutdown(move || Image::open(&path)).await {
        Ok(base) => Arc::new(base),
        Err(error) => {
            warn!(%error, "cannot open the base image; downloading all blocks");
            return Ok(manifest.blocks.clone());
        }
    };
    let geometry = manifest.geometry;
    let mut missing = Vec::new();
    for blocks in manifest.blocks.chunks(STEP_BLOCKS) {
        let blocks = blocks.to_vec();
        let base = base.clone();
        let image = image.clone();
        let progress = progress.clone();
        missing = blocking_or_shutdown(move || {
            let mut buffer = vec![0; geometry.block_size as usize];
            for block in blocks {
                let range = geometry.range(block.index);
                match base.read(range.clone(), &mut buffer) {
                    Ok(data) if blake3::hash(data) == block.hash => {
                        image.share(&base, range.start, data)?;
                        progress.advance(data.len() as u64);
                    }
                    // A base that is short or unreadable is no error, because the store has the block.
                    _ => missing.push(block),
                }
            }
            Ok(missing)
        })
        .await?;
    }
    Ok(missing)
}
