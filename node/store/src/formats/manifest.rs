//! The manifest: the complete list of an image's blocks. This is a stored format.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::envelope::{DecodeError, Format};
use super::names::ObjectId;
use crate::error::Error;

const FORMAT: Format = Format { magic: *b"SKVOLMAN", version: 1 };

/// The size of the largest image: 1 TiB.
pub const MAX_IMAGE_BYTES: u64 = 1 << 40;

/// The most blocks in an image. This bounds the size of a manifest, in the store and in memory.
const MAX_BLOCKS: u64 = 1 << 18;
const MIN_BLOCK_BYTES: u64 = 256 << 10;
const MAX_BLOCK_BYTES: u64 = MAX_IMAGE_BYTES / MAX_BLOCKS;

/// The size of the largest pack that is read.
const MAX_PACK_BYTES: u32 = 16 << 20;

/// How an image is divided into blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Geometry {
    pub size: u64,
    pub block_size: u64,
}

impl Geometry {
    /// Chooses the smallest block size that keeps the image within [`MAX_BLOCKS`].
    pub fn new(size: u64) -> Result<Self, Error> {
        if size > MAX_IMAGE_BYTES {
            return Err(Error::Invalid(format!("cannot store an image of {size} bytes: the limit is 1 TiB")));
        }
        Ok(Self { size, block_size: size.div_ceil(MAX_BLOCKS).next_power_of_two().max(MIN_BLOCK_BYTES) })
    }

    pub fn block_count(self) -> u64 {
        self.size.div_ceil(self.block_size)
    }

    /// The bytes of a block. Only the last block of an image can be shorter than the block size.
    pub fn range(self, index: u32) -> Range<u64> {
        let start = u64::from(index) * self.block_size;
        start..self.size.min(start + self.block_size)
    }

    pub fn length(self, index: u32) -> u64 {
        let range = self.range(index);
        range.end - range.start
    }

    /// The blocks that overlap `bytes`.
    pub fn overlapping(self, bytes: &Range<u64>) -> Range<u32> {
        let end = bytes.end.min(self.size);
        if bytes.start >= end {
            return 0..0;
        }
        (bytes.start / self.block_size) as u32..end.div_ceil(self.block_size) as u32
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub geometry: Geometry,
    pub packs: Vec<Pack>,
    /// The non-zero blocks, by ascending index.
    pub blocks: Vec<Block>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pack {
    pub id: ObjectId,
    /// The size of the object, including blocks that this manifest does not use.
    pub length: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Block {
    /// The position in the image, in blocks.
    pub index: u32,
    /// An index into [`Manifest::packs`].
    pub pack: u32,
    /// The position of the block's zstd frame in the pack.
    pub offset: u32,
    /// The length of that frame.
    pub length: u32,
    /// The BLAKE3 hash of the uncompressed block.
    pub hash: [u8; 32],
}

impl Manifest {
    /// The manifest of an image of zeros.
    pub fn blank(geometry: Geometry) -> Self {
        Self { geometry, packs: Vec::new(), blocks: Vec::new() }
    }

    pub fn block(&self, index: u32) -> Option<&Block> {
        self.blocks.binary_search_by_key(&index, |block| block.index).ok().map(|found| &self.blocks[found])
    }

    pub fn data_bytes(&self) -> u64 {
        self.blocks.iter().map(|block| self.geometry.length(block.index)).sum()
    }

    /// For each pack, the bytes that this manifest uses.
    pub fn live_bytes(&self) -> Vec<u64> {
        let mut live = vec![0; self.packs.len()];
        for block in &self.blocks {
            live[block.pack as usize] += u64::from(block.length);
        }
        live
    }

    /// For each pack, the blocks that this manifest uses, by ascending offset.
    pub fn blocks_by_pack(&self) -> Vec<Vec<Block>> {
        let mut by_pack = vec![Vec::new(); self.packs.len()];
        for block in &self.blocks {
            by_pack[block.pack as usize].push(*block);
        }
        for blocks in &mut by_pack {
            blocks.sort_by_key(|block| block.offset);
        }
        by_pack
    }

    /// Removes the packs that no block uses.
    pub fn drop_unused_packs(&mut self) {
        let old = std::mem::take(&mut self.packs);
        let mut renumbered = vec![None; old.len()];
        for block in &mut self.blocks {
            let position = block.pack as usize;
            block.pack = *renumbered[position].get_or_insert_with(|| {
                self.packs.push(old[position]);
                self.packs.len() as u32 - 1
            });
        }
    }

    pub fn encode(&self) -> Result<Vec<u8>, Error> {
        FORMAT.encode(self)
    }

    /// Decodes a manifest, and checks every bound that its readers rely on.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let manifest: Self = FORMAT.decode(bytes)?;
        let Self { geometry, packs, blocks } = &manifest;
        if !(1..=MAX_BLOCK_BYTES).contains(&geometry.block_size) || geometry.block_count() > MAX_BLOCKS {
            return Err(DecodeError::new("its image size or block size is out of range"));
        }
        if packs.iter().any(|pack| pack.id.pack.is_none() || pack.length > MAX_PACK_BYTES) {
            return Err(DecodeError::new("it lists an invalid pack"));
        }
        let in_bounds = |block: &Block| {
            let end = u64::from(block.offset) + u64::from(block.length);
            u64::from(block.index) < geometry.block_count()
                && block.length > 0
                && packs.get(block.pack as usize).is_some_and(|pack| end <= u64::from(pack.length))
        };
        if !blocks.iter().all(in_bounds) || !blocks.is_sorted_by(|a, b| a.index < b.index) {
            return Err(DecodeError::new("it lists an invalid block"));
        }
        Ok(manifest)
    }
}
