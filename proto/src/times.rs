//! Rewrites the cluster times in an encoded response. `sandkeeper/v1/annotations.proto` defines the option that marks them.
//!
//! Working on bytes covers every RPC in one place, including events that are encoded once for all watchers.

use prost::DecodeError;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};

/// The fields of a message that are times or contain some, by number.
#[derive(Debug)]
pub struct Layout(&'static [(u32, Field)]);

#[derive(Debug)]
enum Field {
    Time,
    Message(&'static Layout),
}

include!(concat!(env!("OUT_DIR"), "/times.rs"));

impl Layout {
    /// Returns a message in which `translate` has replaced every time but 0, which means that there is none.
    ///
    /// # Errors
    /// If the message is malformed.
    pub fn rewrite(
        &self,
        mut message: &[u8],
        translate: &dyn Fn(i64) -> i64,
    ) -> Result<Vec<u8>, DecodeError> {
        let mut rewritten = Vec::with_capacity(message.len());
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message)?;
            encode_key(number, wire_type, &mut rewritten);
            let rest = message;
            skip_field(wire_type, number, &mut message, DecodeContext::default())?;
            let mut value = &rest[..rest.len() - message.len()];
            let field = self.0.iter().find(|(known, _)| *known == number).map(|(_, field)| field);
            match (field, wire_type) {
                (Some(Field::Time), WireType::Varint) => {
                    let time = decode_varint(&mut value)?.cast_signed();
                    let time = if time == 0 { 0 } else { translate(time) };
                    encode_varint(time.cast_unsigned(), &mut rewritten);
                }
                (Some(Field::Message(layout)), WireType::LengthDelimited) => {
                    // What follows the length is the whole nested message.
                    decode_varint(&mut value)?;
                    let nested = layout.rewrite(value, translate)?;
                    encode_varint(nested.len() as u64, &mut rewritten);
                    rewritten.extend(nested);
                }
                _ => rewritten.extend_from_slice(value),
            }
        }
        Ok(rewritten)
    }
}
