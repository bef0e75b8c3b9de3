//! Reads blocks of an image, and compresses those that must be uploaded into packs.

use std::sync::Arc;

use crate::error::{Error, blocking};
use crate::image::Image;
use crate::manifest::{Block, Geometry, Manifest};
use crate::progress::Progress;

/// A pack is closed when it reaches this size.
const PACK_BYTES: usize = 4 << 20;

/// The most bytes that one blocking call reads. A cancelled upload stops at the end of that call.
const STEP_BYTES: u64 = 32 << 20;

const COMPRESSION_LEVEL: i32 = 1;

/// A pack that is not stored yet. Its blocks have no pack number.
#[derive(Default)]
pub(crate) struct NewPack {
    pub bytes: Vec<u8>,
    pub blocks: Vec<Block>,
}

/// What one step found.
#[derive(Default)]
pub(crate) struct Step {
    /// A full pack, or the last one.
    pub pack: Option<NewPack>,
    /// Blocks that equal those of the parent.
    pub unchanged: Vec<Block>,
}

pub(crate) struct Packer {
    image: Arc<Image>,
    geometry: Geometry,
    parent: Option<Arc<Manifest>>,
    remaining: std::vec::IntoIter<u32>,
    pack: NewPack,
    progress: Progress,
}

impl Packer {
    /// Prepares to pack the blocks at `indexes`, except those that are zero or equal to the parent's.
    pub fn new(
        image: Arc<Image>,
        geometry: Geometry,
        parent: Option<Arc<Manifest>>,
        indexes: Vec<u32>,
        progress: Progress,
    ) -> Self {
        Self { image, geometry, parent, remaining: indexes.into_iter(), pack: NewPack::default(), progress }
    }

    /// Takes the next step on a blocking thread. Returns `None` after the last one.
    pub async fn next(mut self) -> Result<Option<(Step, Self)>, Error> {
        if self.remaining.len() == 0 {
            return Ok(None);
        }
        blocking(move || Ok(Some((self.step()?, self)))).await
    }

    fn step(&mut self) -> Result<Step, Error> {
        let block_size = self.geometry.block_size as usize;
        let (mut buffer, zeros) = (vec![0; block_size], vec![0; block_size]);
        let mut step = Step::default();
        for _ in 0..STEP_BYTES / self.geometry.block_size {
            let Some(index) = self.remaining.next() else { break };
            let data = self.image.read(self.geometry.range(index), &mut buffer)?;
            if zeros.starts_with(data) {
                self.progress.advance(data.len() as u64);
                continue;
            }
            let hash = *blake3::hash(data).as_bytes();
            match self.parent.as_ref().and_then(|parent| parent.block(index)) {
                Some(block) if block.hash == hash => {
                    step.unchanged.push(*block);
                    self.progress.advance(data.len() as u64);
                }
                _ => self.append(index, hash, data)?,
            }
            if self.pack.bytes.len() >= PACK_BYTES {
                break;
            }
        }
        let complete = self.pack.bytes.len() >= PACK_BYTES || self.remaining.len() == 0;
        if complete && !self.pack.blocks.is_empty() {
            step.pack = Some(std::mem::take(&mut self.pack));
        }
        Ok(step)
    }

    fn append(&mut self, index: u32, hash: [u8; 32], data: &[u8]) -> Result<(), Error> {
        let frame = zstd::bulk::compress(data, COMPRESSION_LEVEL)
            .map_err(|error| Error::Invalid(format!("cannot compress a block: {error}")))?;
        let NewPack { bytes, blocks } = &mut self.pack;
        if bytes.is_empty() {
            // Growing by doubling would take twice the memory.
            bytes.reserve_exact(
                PACK_BYTES + zstd::zstd_safe::compress_bound(self.geometry.block_size as usize),
            );
        }
        blocks.push(Block { index, pack: 0, offset: bytes.len() as u32, length: frame.len() as u32, hash });
        bytes.extend_from_slice(&frame);
        Ok(())
    }
}
