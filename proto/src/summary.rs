//! The input of an inventory summary's digest, which agents and leaders must build alike.

use prost::Message as _;

use crate::v1;

/// The bytes whose hash is [`v1::InventorySummary::steady_digest`]. They do not depend on the order of `sandboxes`.
pub fn canonical_bytes(mut sandboxes: Vec<v1::SteadySandbox>) -> Vec<u8> {
    sandboxes.sort_unstable_by(|a, b| a.sandbox_id.cmp(&b.sandbox_id));
    let mut bytes = Vec::new();
    for sandbox in &sandboxes {
        // Encoding fails only if the buffer is full, and a vector grows.
        let _ = sandbox.encode_length_delimited(&mut bytes);
    }
    bytes
}
