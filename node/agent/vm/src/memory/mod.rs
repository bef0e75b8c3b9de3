//! The memory image: QEMU's migration stream or an archive of CRIU's files, compressed and encrypted. See `docs/reference/formats.md`.
//!
//! ```text
//! image = "SKMEMORY" version:u32 chunk* end
//! chunk = length:u32 AES-256-GCM(zstd(at most 1 MiB of the stream))
//! end   = length:u32 AES-256-GCM(nothing)
//! ```
//!
//! Integers are big-endian. A chunk's nonce is its position and its associated data is the header, so a chunk that is
//! changed, moved or left out is detected, and so is truncation. Positions are safe as nonces because a [`Writer`] makes a
//! new key for every image.

mod reader;
#[cfg(test)]
mod tests;
mod writer;

use std::fmt;
use std::io::{self, BufRead as _, Read, Write};

use aws_lc_rs::aead::{AES_256_GCM, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

pub use self::reader::Reader;
pub use self::writer::{RESERVED_BYTES, Reserved, Writer};

const HEADER: [u8; 12] = *b"SKMEMORY\0\0\0\x01";
/// The most bytes of the stream in one chunk.
const CHUNK_BYTES: usize = 1 << 20;
/// The longest stored chunk. zstd adds less than 1% to data that it cannot compress.
const MAX_SEALED_BYTES: usize = CHUNK_BYTES + CHUNK_BYTES / 100 + MAX_TAG_LEN;
/// The size of a chunk's length.
const LENGTH_BYTES: usize = 4;

/// The key of one memory image.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key([u8; 32]);

impl Key {
    /// Returns `None` unless `bytes` has 32 bytes.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// The secret bytes.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    fn cipher(&self) -> io::Result<LessSafeKey> {
        let key = UnboundKey::new(&AES_256_GCM, &self.0).map_err(|_| io::Error::other("invalid key"))?;
        Ok(LessSafeKey::new(key))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

/// Why an image cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// Reading it again would not help.
    #[error("the memory image is damaged: {0}")]
    Damaged(String),
    /// The file cannot be read now.
    #[error("cannot read the memory image: {0}")]
    Io(#[from] io::Error),
}

impl ReadError {
    /// Recovers the cause of an error of a [`Reader`].
    pub fn from_reader(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Io)
    }
}

fn nonce(position: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - 8..].copy_from_slice(&position.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Writes all of `stream` as an image, and returns the image's key.
///
/// # Errors
/// If reading or writing fails.
pub fn write(stream: impl Read, image: impl Write) -> io::Result<Key> {
    let mut writer = Writer::new(image)?;
    writer.copy(stream, |_| ())?;
    writer.finish()
}

/// Passes the stream in `image` to `deliver`, chunk by chunk. Each chunk is authentic, but the stream is complete only
/// if the result is `Ok`.
///
/// # Errors
/// If the image is damaged, has another key, or cannot be read.
pub fn read(image: impl Read, key: &Key, mut deliver: impl FnMut(&[u8])) -> Result<(), ReadError> {
    let mut reader = Reader::new(image, key).map_err(ReadError::from_reader)?;
    loop {
        let chunk = reader.fill_buf().map_err(ReadError::from_reader)?;
        let length = chunk.len();
        if length == 0 {
            return Ok(());
        }
        deliver(chunk);
        reader.consume(length);
    }
}
