//! Makes text that quotes a user or a sandbox safe to show. Every interface uses these rules.

use std::borrow::Cow;

use crate::redactor::{Redactor, SEARCH_MARGIN, TextKind};

/// The longest error message, in bytes.
pub const MAX_ERROR_BYTES: usize = 1024;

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
    // The first cut bounds the search. Its margin keeps the secrets whole that the second cut would split.
    let text = shorten(message, max_bytes + SEARCH_MARGIN);
    let text = Redactor::default().redact(&text, TextKind::Message);
    shorten(&escape(&text), max_bytes).into_owned()
}
