//! Compresses block bodies. Sandbox lifecycle entries are highly repetitive, and sled writes each block more than once.
//!
//! ```text
//! 0  4  length of the body, little-endian
//! 4  …  the body as an LZ4 block
//! ```

use std::cell::RefCell;

use lz4_flex::block::{
    CompressTable, compress_into_with_table, decompress, get_maximum_output_size, uncompressed_size,
};

use super::{BlockError, MAX_BODY_BYTES};

/// Shorter bodies are not compressed, because they have little redundancy.
const LEAST_BYTES: usize = 512;

thread_local! {
    /// Reused buffers. Allocating them would add a third to each compression.
    static WORKSPACE: RefCell<(CompressTable, Vec<u8>)> =
        RefCell::new((CompressTable::small(), vec![0; get_maximum_output_size(MAX_BODY_BYTES)]));
}

/// The compressed body, if that is shorter. It has [`MAX_BODY_BYTES`] at most.
pub(super) fn compressed(body: &[u8]) -> Option<Vec<u8>> {
    if body.len() < LEAST_BYTES {
        return None;
    }
    WORKSPACE.with_borrow_mut(|(table, output)| {
        // The buffer fits any body, so it does not fail.
        let length = compress_into_with_table(body, output, table).ok()?;
        let size = (body.len() as u32).to_le_bytes();
        (size.len() + length < body.len()).then(|| [&size[..], &output[..length]].concat())
    })
}

/// Decompresses a body. Never allocates more than the largest valid body, whatever length is recorded.
pub(super) fn decompressed(compressed: &[u8]) -> Result<Vec<u8>, BlockError> {
    let wrong =
        |error: &dyn std::fmt::Display| BlockError::Corrupt(format!("its body cannot be read: {error}"));
    let (length, rest) = uncompressed_size(compressed).map_err(|error| wrong(&error))?;
    if length > MAX_BODY_BYTES {
        return Err(wrong(&format_args!("invalid length of {length} bytes")));
    }
    let body = decompress(rest, length).map_err(|error| wrong(&error))?;
    if body.len() == length { Ok(body) } else { Err(wrong(&"its length differs from the recorded length")) }
}

#[cfg(test)]
mod tests {
    use super::super::tests::noise;
    use super::*;

    #[test]
    fn a_compressed_body_is_shorter_and_round_trips() {
        let body: Vec<u8> = (0..MAX_BODY_BYTES).map(|at| (at % 251) as u8).collect();
        let compressed = compressed(&body).unwrap();
        assert!(compressed.len() < body.len() / 10, "{} bytes", compressed.len());
        assert_eq!(decompressed(&compressed).unwrap(), body);
    }

    #[test]
    fn an_incompressible_body_is_left_uncompressed() {
        assert_eq!(compressed(&noise(1, MAX_BODY_BYTES)), None);
        assert_eq!(compressed(&[7; LEAST_BYTES - 1]), None);
        assert!(compressed(&[7; LEAST_BYTES]).is_some());
    }

    #[test]
    fn a_wrong_length_is_refused_before_allocation() {
        let mut forged = compressed(&[7; 4096]).unwrap();
        for length in [0, 4095, 4097, MAX_BODY_BYTES as u32 + 1, u32::MAX] {
            forged[..4].copy_from_slice(&length.to_le_bytes());
            assert!(decompressed(&forged).is_err(), "{length}");
        }
        assert!(decompressed(&forged[..3]).is_err());
    }
}
