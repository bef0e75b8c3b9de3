//! Makes text that quotes a user or a sandbox safe to show. Every interface uses these rules.

use std::borrow::Cow;

pub use crate::redaction::{E2B_KEY_PREFIX, REDACTED};
use crate::redaction::{Redactor, SEARCH_MARGIN, TextKind};

/// The longest error message, in bytes.
pub const MAX_ERROR_BYTES: usize = 1024;

/// Spells a token as `e2b_` and hexadecimal digits, which is the only form that E2B's older SDKs accept.
pub fn to_e2b_key(token: &str) -> String {
    let digits = token.bytes().flat_map(|byte| [byte >> 4, byte & 0xf]);
    "e2b_".chars().chain(digits.filter_map(|digit| char::from_digit(digit.into(), 16))).collect()
}

/// The inverse of [`to_e2b_key`]. `None`: the text is not a token in that spelling.
pub fn from_e2b_key(key: &str) -> Option<String> {
    let digits = key.strip_prefix("e2b_").filter(|_| key.starts_with(E2B_KEY_PREFIX))?;
    let digit = |byte: Option<&u8>| char::from(*byte?).to_digit(16);
    let byte = |pair: &[u8]| char::from_u32(digit(pair.first())? << 4 | digit(pair.get(1))?);
    digits.as_bytes().chunks(2).map(byte).collect()
}

/// Whether a character can move a cursor, start an escape sequence, break a line or reorder the text around it.
pub fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes [control characters](is_control), except line feeds and tabs.
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_where(text, |c| is_control(c) && c != '\n' && c != '\t')
}

/// Escapes all [control characters](is_control), so that the text stays on one line.
pub fn escape_line(text: &str) -> Cow<'_, str> {
    escape_where(text, is_control)
}

fn escape_where(text: &str, needs_escape: fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return text.into();
    }
    let mut plain = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) { plain.extend(c.escape_default()) } else { plain.push(c) }
    }
    plain.into()
}

/// Quotes `text` as one word of a POSIX shell.
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:,=+@%".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// Keeps `max_bytes` of a text, and replaces its middle with `…`. An error has its advice at the end.
pub fn shorten(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return text.into();
    }
    let half = max_bytes.saturating_sub('…'.len_utf8()) / 2;
    let head = text.floor_char_boundary(half);
    let tail = text.ceil_char_boundary(text.len() - half);
    format!("{}…{}", &text[..head], &text[tail..]).into()
}

/// An error message without secrets and control characters, of at most [`MAX_ERROR_BYTES`].
pub fn error(message: &str) -> String {
    error_within(message, MAX_ERROR_BYTES)
}

/// Like [`error`], with another limit.
pub fn error_within(message: &str, max_bytes: usize) -> String {
    let text = shorten(message, max_bytes + SEARCH_MARGIN);
    let text = Redactor::default().redact(&text, TextKind::Message);
    shorten(&escape(&text), max_bytes).into_owned()
}
