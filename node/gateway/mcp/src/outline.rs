//! Finds the id of a message that is too large, too deeply nested or too malformed to parse.

use rmcp::model::JsonObject;
use rmcp::serde_json;

/// The most bytes that are kept of the top level of a message.
const MAX_BYTES: usize = 8 * 1024;

/// The top level of a JSON text, in which all nested objects and arrays are empty.
#[derive(Default)]
pub(crate) struct Outline {
    kept: Vec<u8>,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Outline {
    /// Adds the next part of the text.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            let before = self.depth;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = self.in_string,
                b'"' => self.in_string = !self.in_string,
                b'{' | b'[' if !self.in_string => self.depth += 1,
                b'}' | b']' if !self.in_string => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            if (before <= 1 || self.depth <= 1) && self.kept.len() < MAX_BYTES {
                self.kept.push(byte);
            }
        }
    }

    /// The top-level fields, if the text is an object.
    pub(crate) fn fields(&self) -> Option<JsonObject> {
        serde_json::from_slice(&self.kept).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_message_outlines() {
        let samples = [r#"{"params":{"id":1,"a":["}\\","\"]"]},"id":"x{","b":[[]]}"#];
        test_fuzz::fuzz_text!("outlines of messages", samples, |text: &str| {
            let mut outline = Outline::default();
            text.as_bytes().chunks(3).for_each(|part| outline.push(part));
            let Ok(mut fields) = serde_json::from_str::<JsonObject>(text) else { return false };
            for value in fields.values_mut() {
                match value {
                    serde_json::Value::Array(items) => items.clear(),
                    serde_json::Value::Object(entries) => entries.clear(),
                    _ => {}
                }
            }
            assert!(text.len() > MAX_BYTES || outline.fields() == Some(fields), "{text}");
            true
        });
    }
}
