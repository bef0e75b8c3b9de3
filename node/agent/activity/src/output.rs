//! Keeps the end of a task's output, and turns it into text without secrets.

use std::sync::LazyLock;

use regex::bytes::Regex;
use sandkeeper_redaction::{Redactor, SEARCH_MARGIN, TextKind};

/// The most bytes of a subject, and of the output.
pub(super) const TEXT_BYTES: usize = 4 << 10;
/// How much is searched for secrets, which may begin before the part that is kept.
const WINDOW_BYTES: usize = TEXT_BYTES + SEARCH_MARGIN;

/// Colours, cursor movements, titles and carriage returns.
static CONTROL: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?-u)\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*\x07?|[ -/]*[0-~])|\r+(?<end>\n)")
        .expect("it is valid")
});

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stream {
    Stdout,
    Stderr,
}

/// The streams are merged by whole lines, so that neither divides a secret in the other.
#[derive(Clone, Default)]
pub(super) struct OutputTail {
    lines: Vec<u8>,
    /// The unfinished line of each stream.
    unfinished: [Vec<u8>; 2],
    /// The end of standard error alone.
    errors: Vec<u8>,
    omits_stdout: bool,
    is_truncated: bool,
}

/// What is stored of an output.
pub(super) struct Text {
    pub(super) text: String,
    pub(super) is_truncated: bool,
}

impl OutputTail {
    pub(super) fn push(&mut self, stream: Stream, data: &[u8]) {
        if stream == Stream::Stderr {
            extend(&mut self.errors, data);
        } else if self.omits_stdout {
            self.is_truncated = true;
            return;
        }
        let data = end_of(data);
        let unfinished = &mut self.unfinished[stream as usize];
        let (whole, rest) =
            data.split_at(data.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1));
        if !whole.is_empty() {
            extend(&mut self.lines, &std::mem::take(unfinished));
            extend(&mut self.lines, whole);
        }
        extend(unfinished, rest);
    }

    /// Forgets standard output, and records none from now on.
    pub(super) fn omit_stdout(&mut self) {
        self.omits_stdout = true;
    }

    pub(super) fn finish(self, redactor: &Redactor) -> Text {
        let Self { lines, unfinished: [stdout, stderr], errors, omits_stdout, is_truncated } = self;
        let bytes = if omits_stdout { errors } else { [lines, stdout, stderr].concat() };
        let text = String::from_utf8_lossy(&CONTROL.replace_all(&bytes, b"$end")).replace('\r', "\n");
        let start = text.len().saturating_sub(TEXT_BYTES);
        let mut text = redactor.redact_from(&text, start, TextKind::Output);
        // The replacement of a short secret is longer than it.
        let excess = text.ceil_char_boundary(text.len().saturating_sub(TEXT_BYTES));
        text.drain(..excess);
        Text { text, is_truncated: is_truncated || start + excess > 0 || bytes.len() >= WINDOW_BYTES }
    }
}

fn end_of(data: &[u8]) -> &[u8] {
    &data[data.len().saturating_sub(WINDOW_BYTES)..]
}

/// Keeps between one and two windows, so that a small write rarely moves the others.
fn extend(buffer: &mut Vec<u8>, data: &[u8]) {
    if data.len() >= WINDOW_BYTES {
        buffer.clear();
    } else if buffer.len() + data.len() > 2 * WINDOW_BYTES {
        buffer.drain(..buffer.len() - WINDOW_BYTES);
    }
    buffer.extend_from_slice(end_of(data));
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "first line of the secret\nsecond line of it";

    fn kept(chunks: impl IntoIterator<Item = (Stream, Vec<u8>)>) -> String {
        let mut redactor = Redactor::default();
        redactor.add_secrets(&[SECRET.to_owned(), "hunter2".to_owned()]);
        let mut tail = OutputTail::default();
        for (stream, data) in chunks {
            tail.push(stream, &data);
        }
        tail.finish(&redactor).text
    }

    #[test]
    fn a_secret_is_hidden_across_chunks_streams_and_colours() {
        let printed = format!("a \x1b[1mhun\x1b[0mter2 b {}\r\n", SECRET.replace('\n', "\r\n"));
        let noise = (Stream::Stderr, b"!\n".to_vec());
        let chunks = printed.bytes().flat_map(|byte| [(Stream::Stdout, vec![byte]), noise.clone()]);
        assert_eq!(kept(chunks).replace(['!', '\n'], ""), "a [redacted] b [redacted][redacted]");
    }

    #[test]
    fn no_part_of_a_secret_survives_the_cut() {
        let secrets = format!("hunter2 skt_{} {SECRET}", "t".repeat(40));
        for filler in TEXT_BYTES - secrets.len()..TEXT_BYTES {
            let parts = [".".repeat(3 * WINDOW_BYTES), secrets.clone(), ".".repeat(filler)];
            let text = kept(parts.map(|part| (Stream::Stdout, part.into_bytes())));
            assert!(
                text.len() <= TEXT_BYTES && ["2", "tt", "line", "it"].iter().all(|part| !text.contains(part))
            );
        }
    }
}
