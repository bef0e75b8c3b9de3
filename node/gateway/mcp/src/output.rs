//! Keeps the beginning and the end of a command's output, so that a result fits a model's context.

use std::collections::VecDeque;

const HEAD_BYTES: usize = 8 * 1024;
/// Errors and summaries tend to come last.
const TAIL_BYTES: usize = 16 * 1024;

/// One output stream of a command.
#[derive(Default)]
pub(crate) struct Excerpt {
    head: Vec<u8>,
    tail: VecDeque<u8>,
    omitted: u64,
}

impl Excerpt {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        let (head, tail) = bytes.split_at(bytes.len().min(HEAD_BYTES - self.head.len()));
        self.head.extend_from_slice(head);
        self.tail.extend(tail);
        let excess = self.tail.len().saturating_sub(TAIL_BYTES);
        self.tail.drain(..excess);
        self.omitted += excess as u64;
    }

    pub(crate) fn is_truncated(&self) -> bool {
        self.omitted > 0
    }

    /// The output, with a line in place of what was omitted. Bytes that are not UTF-8 become U+FFFD.
    pub(crate) fn into_text(self) -> String {
        let mut bytes = self.head;
        if self.omitted > 0 {
            bytes.extend(format!("\n[... {} bytes omitted ...]\n", self.omitted).bytes());
        }
        bytes.extend(self.tail);
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn excerpt(text: &str) -> Excerpt {
        let mut excerpt = Excerpt::default();
        text.as_bytes().chunks(1_001).for_each(|chunk| excerpt.push(chunk));
        excerpt
    }

    #[test]
    fn output_up_to_the_limit_is_kept_whole() {
        let text = "€".repeat((HEAD_BYTES + TAIL_BYTES) / 3);
        assert!(!excerpt(&text).is_truncated());
        assert_eq!(excerpt(&text).into_text(), text);
    }

    #[test]
    fn longer_output_loses_its_middle() {
        let head = "h".repeat(HEAD_BYTES);
        let tail = "t".repeat(TAIL_BYTES);
        let kept = excerpt(&format!("{head}middle{tail}"));
        assert!(kept.is_truncated());
        assert_eq!(kept.into_text(), format!("{head}\n[... 6 bytes omitted ...]\n{tail}"));
    }
}
