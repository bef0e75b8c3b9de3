//! The framing that manifests, labels and garbage lists share:
//!
//! ```text
//! magic (8 bytes) | version (u32) | body (bincode) | BLAKE3 of all preceding bytes (32 bytes)
//! ```

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;

/// The largest encoded object. A manifest with the most blocks, each in a pack of its own, takes 24 MiB.
pub(crate) const MAX_BYTES: usize = 32 << 20;

/// What is wrong with the bytes of an object.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct DecodeError(String);

impl DecodeError {
    pub fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}

/// A stored format.
pub(crate) struct Format {
    pub magic: [u8; 8],
    pub version: u32,
}

impl Format {
    pub fn encode(&self, body: &impl Serialize) -> Result<Vec<u8>, Error> {
        let mut bytes = [&self.magic[..], &self.version.to_le_bytes()].concat();
        bincode::serde::encode_into_std_write(body, &mut bytes, bincode::config::standard())
            .map_err(|error| Error::Invalid(format!("cannot encode an object: {error}")))?;
        let checksum = blake3::hash(&bytes);
        bytes.extend(checksum.as_bytes());
        Ok(bytes)
    }

    pub fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, DecodeError> {
        let truncated = || DecodeError::new("it is truncated");
        let (content, checksum) = bytes.split_last_chunk().ok_or_else(truncated)?;
        let rest =
            content.strip_prefix(&self.magic).ok_or_else(|| DecodeError::new("its magic number is wrong"))?;
        let (version, body) = rest.split_first_chunk().ok_or_else(truncated)?;
        let version = u32::from_le_bytes(*version);
        if version != self.version {
            return Err(DecodeError::new(format!(
                "it has format version {version}, but this release reads version {}; upgrade Sandkeeper",
                self.version
            )));
        }
        if blake3::hash(content) != blake3::Hash::from_bytes(*checksum) {
            return Err(DecodeError::new("its checksum is wrong"));
        }
        // serde preallocates at most 1 MiB for a sequence, so a false length cannot exhaust memory.
        match bincode::serde::decode_from_slice(body, bincode::config::standard()) {
            Ok((value, length)) if length == body.len() => Ok(value),
            Ok(_) => Err(DecodeError::new("it has trailing bytes")),
            Err(error) => Err(DecodeError::new(format!("it cannot be decoded: {error}"))),
        }
    }
}
