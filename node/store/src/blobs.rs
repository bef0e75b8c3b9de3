//! Blobs. A blob is divided into parts, and each part is one object: its bytes, and then their BLAKE3 hash.
//!
//! Parts are named like the packs of an upload that never has a manifest. [`Store::collect`] therefore keeps them for as
//! long as the blob's id is among the open uploads.

use std::num::NonZeroU64;
use std::ops::Range;

use uuid::Uuid;

use crate::backend::buffers::{BLOB_PART_BYTES, Buffer};
use crate::error::{Error, blocking_or_shutdown};
use crate::formats::names::ObjectId;
use crate::progress::Progress;
use crate::store::Store;

const HASH_BYTES: u64 = blake3::OUT_LEN as u64;

/// Where a blob is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobRef {
    /// The cluster under whose id it is stored.
    pub cluster: Uuid,
    /// Random, and never reused.
    pub id: Uuid,
}

impl BlobRef {
    /// The numbers of the parts of a blob of this size.
    pub fn parts(size: u64) -> Range<u64> {
        0..size.div_ceil(BLOB_PART_BYTES as u64)
    }

    fn name(self, part: u64) -> String {
        ObjectId { owner: self.id, sequence: 0, attempt: 0, pack: NonZeroU64::new(part + 1) }
            .name(self.cluster)
    }
}

/// The bytes of one part, in a buffer that is reused.
pub struct BlobPart(Buffer);

impl BlobPart {
    /// Appends as much as fits, and returns the rest.
    pub fn fill<'a>(&mut self, data: &'a [u8]) -> &'a [u8] {
        let (fitting, rest) = data.split_at(data.len().min(BLOB_PART_BYTES - self.0.bytes.len()));
        self.0.bytes.extend_from_slice(fitting);
        rest
    }
}

impl AsRef<[u8]> for BlobPart {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl Store {
    /// An empty part.
    pub async fn new_blob_part(&self) -> Result<BlobPart, Error> {
        self.blob_buffers.take().await.map(BlobPart)
    }

    /// Writes one part of a blob.
    pub async fn write_blob_part(&self, blob: BlobRef, number: u64, part: BlobPart) -> Result<(), Error> {
        let mut buffer = part.0;
        let object = blocking_or_shutdown(move || {
            let hash = blake3::hash(&buffer.bytes);
            buffer.bytes.extend(hash.as_bytes());
            Ok(buffer)
        });
        self.backend.put(&blob.name(number), object.await?).await
    }

    /// Reads and verifies one part of a blob that has `size` bytes.
    pub async fn read_blob_part(&self, blob: BlobRef, size: u64, number: u64) -> Result<BlobPart, Error> {
        let name = blob.name(number);
        let length = part_bytes(size, number);
        let buffer = self.blob_buffers.take().await?;
        let range = 0..length + HASH_BYTES;
        let mut buffer = self.backend.get_range_into(buffer, &name, range).await?;
        blocking_or_shutdown(move || {
            let (bytes, hash) = buffer.bytes.split_at(length as usize);
            if blake3::hash(bytes) != *hash {
                return Err(Error::damaged(&name, "its hash differs"));
            }
            buffer.bytes.truncate(length as usize);
            Ok(BlobPart(buffer))
        })
        .await
    }

    /// Fails unless all parts of a blob exist with their sizes.
    pub async fn require_blob(&self, blob: BlobRef, size: u64) -> Result<(), Error> {
        for number in BlobRef::parts(size) {
            if !self.has_part(blob, size, number).await? {
                return Err(Error::Missing { object: blob.name(number) });
            }
        }
        Ok(())
    }

    /// Reads and verifies all parts of a blob.
    pub async fn verify_blob(&self, blob: BlobRef, size: u64, progress: &Progress) -> Result<(), Error> {
        progress.extend(size);
        for number in BlobRef::parts(size) {
            self.read_blob_part(blob, size, number).await?;
            progress.advance(part_bytes(size, number));
        }
        Ok(())
    }

    /// Verifies a blob and copies it to `cluster`. It keeps its id, and a repeated call skips the parts that are copied.
    pub async fn adopt_blob(&self, blob: BlobRef, size: u64, cluster: Uuid) -> Result<(), Error> {
        let copy = BlobRef { cluster, ..blob };
        for number in BlobRef::parts(size) {
            if !self.has_part(copy, size, number).await? {
                self.write_blob_part(copy, number, self.read_blob_part(blob, size, number).await?).await?;
            }
        }
        Ok(())
    }

    async fn has_part(&self, blob: BlobRef, size: u64, number: u64) -> Result<bool, Error> {
        Ok(self.backend.size(&blob.name(number)).await? == Some(part_bytes(size, number) + HASH_BYTES))
    }
}

fn part_bytes(size: u64, number: u64) -> u64 {
    size.saturating_sub(number * BLOB_PART_BYTES as u64).min(BLOB_PART_BYTES as u64)
}
