//! How events and records become bytes: bincode 2 `standard()`.

use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use serde::Serialize;

/// Appends the encoded form of a value.
pub(crate) fn encode_into(value: &impl Serialize, out: &mut Vec<u8>) {
    bincode::serde::encode_into_writer(value, Appending(out), bincode::config::standard())
        .expect("events and records are plain data, and a Vec never refuses bytes");
}

/// bincode's own writers go through a value twice, or through `std::io`. Most of what is written is single bytes.
struct Appending<'a>(&'a mut Vec<u8>);

impl Writer for Appending<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}
