//! Reads blocks of an image, and compresses those that must be uploaded into packs.

use std::sync::Arc;

use crate::backend::buffers::{Buffer, Pool};
use crate::error::{Error, blocking_or_shutdown};
use crate::formats::manifest::{Block, Geometry, Manifest};
use crate::image::Image;
use crate::progress::Progress;

/// A step ends when its pack reaches this size.
const PACK_BYTES: usize = 4 << 20;

/// A step also ends when it has read this much, so that it does not hold a buffer or delay a cancellation for long.
const STEP_BYTES: u64 = 64 << 20;

const COMPRESSION_LEVEL: i32 = 1;

/// The result of one step.
pub(crate) struct Step {
    /// A pack that is not stored yet. It may be empty.
    pub pack: Buffer,
    /// The blocks in `pack`. They have no pack number yet.
    pub packed: Vec<Block>,
    /// The blocks that equal those of the parent.
    pub unchanged: Vec<Block>,
}

/// Packs the `remaining` blocks, except those that are zero or equal to the parent's.
pub(crate) struct Packer {
    pub image: Arc<Image>,
    pub geometry: Geometry,
    pub parent: Option<Arc<Manifest>>,
    pub remaining: std::vec::IntoIter<u32>,
    pub buffers: Pool,
    pub progress: Progress,
}

impl Packer {
    /// Takes the next step on a blocking thread. Returns `None` after the last one.
    pub async fn next(mut self) -> Result<Option<(Step, Self)>, Error> {
        if self.remaining.len() == 0 {
            return Ok(None);
        }
        let pack = self.buffers.take().await?;
        blocking_or_shutdown(move || Ok(Some((self.step(pack)?, self)))).await
    }

    fn step(&mut self, pack: Buffer) -> Result<Step, Error> {
        let mut buffer = vec![0; self.geometry.block_size as usize];
        let mut step = Step { pack, packed: Vec::new(), unchanged: Vec::new() };
        for index in self.remaining.by_ref().take((STEP_BYTES / self.geometry.block_size) as usize) {
            let data = self.image.read(self.geometry.range(index), &mut buffer)?;
            if is_zero(data) {
                self.progress.advance(data.len() as u64);
                continue;
            }
            let hash = *blake3::hash(data).as_bytes();
            let old = self.parent.as_ref().and_then(|parent| parent.block(index));
            if let Some(block) = old.filter(|block| block.hash == hash) {
                step.unchanged.push(*block);
                self.progress.advance(data.len() as u64);
                continue;
            }
            let frame = zstd::bulk::compress(data, COMPRESSION_LEVEL)
                .map_err(|error| Error::Invalid(format!("cannot compress a block: {error}")))?;
            let offset = step.pack.bytes.len() as u32;
            let length = frame.len() as u32;
            step.packed.push(Block { index, pack: 0, offset, length, hash });
            step.pack.bytes.extend_from_slice(&frame);
            if step.pack.bytes.len() >= PACK_BYTES {
                break;
            }
        }
        Ok(step)
    }
}

fn is_zero(data: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    data.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk))
}
