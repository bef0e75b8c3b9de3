//! Turns a command's output into text, because a Windows console takes nothing else. It is pure, so its tests run on every
//! system.

pub(super) struct ConsoleText {
    /// The start of a character whose end has not arrived.
    incomplete: Vec<u8>,
}

impl ConsoleText {
    pub const fn new() -> Self {
        Self { incomplete: Vec::new() }
    }

    /// Bytes that are not UTF-8 become U+FFFD.
    pub fn decode(&mut self, bytes: &[u8]) -> String {
        let mut all = std::mem::take(&mut self.incomplete);
        all.extend(bytes);
        let last = all.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
        if str::from_utf8(last).is_err_and(|error| error.error_len().is_none()) {
            self.incomplete = all.split_off(all.len() - last.len());
        }
        String::from_utf8_lossy(&all).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_character_may_span_writes_and_other_bytes_are_replaced() {
        let mut text = ConsoleText::new();
        let writes: [&[u8]; 5] = [b"a\xe2", b"\x82", b"\xac\xff", b"\xe2", b"b"];
        assert_eq!(writes.map(|bytes| text.decode(bytes)), ["a", "", "€\u{fffd}", "", "\u{fffd}b"]);
    }
}
