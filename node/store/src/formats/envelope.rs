//! The framing that manifests and garbage lists share:
//!
//! ```text
//! magic (8 bytes) | version (u32) | body (bincode) | BLAKE3 of all preceding bytes (32 bytes)
//! ```

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;

/// The largest encoded object. A manifest with the most blocks, each in a pack of its own, takes 24 MiB.
pub(crate) const MAX_BYTES: usize = 32 << 20;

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

    /// Returns the body, or what is wrong with `bytes`.
    pub fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, String> {
        let truncated = "it is truncated";
        let (content, checksum) = bytes.split_last_chunk().ok_or(truncated)?;
        let rest = content.strip_prefix(&self.magic).ok_or("its magic number is wrong")?;
        let (version, body) = rest.split_first_chunk().ok_or(truncated)?;
        let version = u32::from_le_bytes(*version);
        if version != self.version {
            return Err(format!(
                "it has format version {version}, but this release reads version {}; upgrade Sandkeeper",
                self.version
            ));
        }
        if blake3::hash(content) != blake3::Hash::from_bytes(*checksum) {
            return Err("its checksum is wrong".to_owned());
        }
        // serde preallocates at most 1 MiB for a sequence, so a false length cannot exhaust memory.
        match bincode::serde::decode_from_slice(body, bincode::config::standard()) {
            Ok((value, length)) if length == body.len() => Ok(value),
            Ok(_) => Err("it has trailing bytes".to_owned()),
            Err(error) => Err(format!("it cannot be decoded: {error}")),
        }
    }
}
