//! The memory image: QEMU's migration stream or an archive of CRIU's files, compressed and encrypted. See `docs/reference/formats.md`.
//!
//! ```text
//! image = "SKMEMORY" version:u32 chunk* end
//! chunk = length:u32 AES-256-GCM(zstd(at most 1 MiB of the stream))
//! end   = length:u32 AES-256-GCM(nothing)
//! ```
//!
//! Integers are big-endian. A chunk's nonce is its position and its associated data is the header, so a chunk that is
//! changed, moved or left out is detected, and so is truncation. Positions are safe as nonces because [`write`] makes a
//! new key for every image.

#[cfg(test)]
mod tests;

use std::fmt;
use std::io::{self, ErrorKind, Read, Write};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use zstd::bulk::{Compressor, Decompressor};

const HEADER: [u8; 12] = *b"SKMEMORY\0\0\0\x01";
/// The most bytes of the stream in one chunk.
const CHUNK_BYTES: usize = 1 << 20;
/// The longest stored chunk. zstd adds less than 1% to data that it cannot compress.
const MAX_SEALED_BYTES: usize = CHUNK_BYTES + CHUNK_BYTES / 100 + MAX_TAG_LEN;
/// Compared with level 1, this is nearly twice as fast in both directions, and images are an eighth larger.
const COMPRESSION_LEVEL: i32 = -1;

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

fn nonce(position: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - 8..].copy_from_slice(&position.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Writes all of `stream` as an image, and returns the image's key.
///
/// # Errors
/// If reading or writing fails.
pub fn write(mut stream: impl Read, mut image: impl Write) -> io::Result<Key> {
    let mut key = Key([0; 32]);
    SystemRandom::new().fill(&mut key.0).map_err(|_| io::Error::other("cannot generate a key"))?;
    let cipher = key.cipher()?;
    let mut compressor = Compressor::new(COMPRESSION_LEVEL)?;
    let mut plain = Vec::with_capacity(CHUNK_BYTES);
    let mut sealed = Vec::with_capacity(MAX_SEALED_BYTES);
    image.write_all(&HEADER)?;
    for position in 0.. {
        plain.clear();
        sealed.clear();
        (&mut stream).take(CHUNK_BYTES as u64).read_to_end(&mut plain)?;
        if !plain.is_empty() {
            compressor.compress_to_buffer(&plain, &mut sealed)?;
        }
        cipher
            .seal_in_place_append_tag(nonce(position), Aad::from(HEADER), &mut sealed)
            .map_err(|_| io::Error::other("cannot encrypt"))?;
        image.write_all(&(sealed.len() as u32).to_be_bytes())?;
        image.write_all(&sealed)?;
        if plain.is_empty() {
            break;
        }
    }
    image.flush()?;
    Ok(key)
}

/// Passes the stream in `image` to `deliver`, chunk by chunk. Each chunk is authentic, but the stream is complete only
/// if the result is `Ok`.
///
/// # Errors
/// If the image is damaged, has another key, or cannot be read.
pub fn read(mut image: impl Read, key: &Key, mut deliver: impl FnMut(&[u8])) -> Result<(), ReadError> {
    let mut header = [0; HEADER.len()];
    fill(&mut image, &mut header)?;
    if header != HEADER {
        return Err(ReadError::Damaged("its header is wrong, or a newer version has written it".to_owned()));
    }
    let cipher = key.cipher()?;
    let mut decompressor = Decompressor::new()?;
    let mut buffer = vec![0; MAX_SEALED_BYTES];
    let mut plain = vec![0; CHUNK_BYTES];
    for position in 0.. {
        let damaged = |what: &str| ReadError::Damaged(format!("chunk {position} {what}"));
        let mut length = [0; 4];
        fill(&mut image, &mut length)?;
        let sealed =
            buffer.get_mut(..u32::from_be_bytes(length) as usize).ok_or_else(|| damaged("is too long"))?;
        fill(&mut image, sealed)?;
        let compressed = cipher
            .open_in_place(nonce(position), Aad::from(HEADER), sealed)
            .map_err(|_| damaged("fails authentication"))?;
        // Only the empty chunk proves that the image is not truncated.
        if compressed.is_empty() {
            break;
        }
        let length = decompressor.decompress_to_buffer(compressed, &mut plain[..]);
        deliver(&plain[..length.map_err(|_| damaged("is not valid zstd"))?]);
    }
    if image.read(&mut [0])? > 0 {
        return Err(ReadError::Damaged("it has data after its end".to_owned()));
    }
    Ok(())
}

fn fill(image: &mut impl Read, buffer: &mut [u8]) -> Result<(), ReadError> {
    image.read_exact(buffer).map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => ReadError::Damaged("it is truncated".to_owned()),
        _ => ReadError::Io(error),
    })
}
