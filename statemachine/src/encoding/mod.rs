//! How events, records and commands become bytes: bincode 2 `standard()`, plus [tagged fields](tags).

mod decoder;
mod encoder;
pub(crate) mod tags;
#[cfg(test)]
mod tests;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use self::decoder::Decoder;
pub use self::decoder::EncodingError;
use self::encoder::Encoder;
use crate::values::ids::Digest;

/// A typical record is shorter than this, in bytes.
const TYPICAL_BYTES: usize = 512;

/// Appends the encoded form of a value.
pub(crate) fn encode_into(value: &impl Serialize, out: &mut Vec<u8>) {
    value.serialize(&mut Encoder(out)).expect("encoding plain data into a Vec cannot fail");
}

/// The encoded form of a value.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(TYPICAL_BYTES);
    encode_into(value, &mut encoded);
    encoded
}

/// Decodes exactly one value. Use this instead of bincode's decoder for whatever contains a type of this crate: only this
/// one reads tagged fields.
///
/// # Errors
/// See [`EncodingError`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, EncodingError> {
    let mut decoder = Decoder::new(bytes);
    let value = T::deserialize(&mut decoder)?;
    match decoder.remaining() {
        0 => Ok(value),
        trailing => Err(EncodingError::Trailing(trailing)),
    }
}

/// The cluster version that the tagged fields of a value need; 0 if it has none. The value is encoded and read back, so
/// that no field can be forgotten.
pub(crate) fn version_of_tags<T: Serialize + DeserializeOwned>(value: &T) -> u32 {
    let encoded = encode(value);
    let mut decoder = Decoder::new(&encoded);
    T::deserialize(&mut decoder).expect("a value decodes from its own encoding");
    decoder.newest_tag()
}

/// The BLAKE3 hash of a value's encoding. It is hashed in one piece, which is twice as fast as in many.
pub(crate) fn digest_of<T: Serialize>(value: &T) -> Digest {
    Digest(blake3::hash(&encode(value)).into())
}
