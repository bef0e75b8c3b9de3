//! Makes text that quotes a user or a sandbox safe to show. Every interface uses these rules.

use std::borrow::Cow;
use std::ops::Range;

/// The longest error message, in bytes.
pub const MAX_ERROR_BYTES: usize = 1024;

/// Stands in for a secret.
pub const REDACTED: &str = "[redacted]";

/// The prefixes of all tokens that control nodes and gateways issue.
const TOKEN_PREFIXES: [&str; 6] = ["skt_", "skj_", "sks_", "skp_", "skv_", E2B_KEY_PREFIX];
/// How every result of [`to_e2b_key`] begins: `e2b_`, and `skt_` in hexadecimal.
pub const E2B_KEY_PREFIX: &str = "e2b_736b745f";
/// A shorter word with such a prefix is not a token.
const MIN_TOKEN_BYTES: usize = 20;
/// How much of a URL is searched for a password.
const MAX_URL_BYTES: usize = 512;
/// How much more of a long error is searched for secrets than is shown. A private key fits into half of it.
const SEARCH_MARGIN: usize = 16 * 1024;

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
    let (head, tail) = (text.floor_char_boundary(half), text.ceil_char_boundary(text.len() - half));
    format!("{}…{}", &text[..head], &text[tail..]).into()
}

/// An error message without secrets and control characters, of at most [`MAX_ERROR_BYTES`].
pub fn error(message: &str) -> String {
    error_within(message, MAX_ERROR_BYTES)
}

/// Like [`error`], with another limit.
pub fn error_within(message: &str, max_bytes: usize) -> String {
    let mut text = shorten(message, max_bytes + SEARCH_MARGIN).into_owned();
    for prefix in TOKEN_PREFIXES {
        redact(&mut text, prefix, token);
    }
    redact(&mut text, "://", url_credentials);
    redact(&mut text, "PRIVATE KEY-----", private_key);
    redact(&mut text, "invalid type: ", mistyped_value);
    shorten(&escape(&text), max_bytes).into_owned()
}

/// Calls `find` with the text before and after each `marker`, and replaces the range of the latter that it returns.
fn redact(text: &mut String, marker: &str, find: fn(&str, &str) -> Option<Range<usize>>) {
    let mut from = 0;
    while let Some(offset) = text[from..].find(marker) {
        let at = from + offset;
        from = at + marker.len();
        if let Some(secret) = find(&text[..at], &text[from..]) {
            text.replace_range(from + secret.start..from + secret.end, REDACTED);
        }
    }
}

fn token(before: &str, after: &str) -> Option<Range<usize>> {
    let length =
        after.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte)).count();
    (length >= MIN_TOKEN_BYTES && !before.ends_with(char::is_alphanumeric)).then_some(0..length)
}

/// Finds `USER:PASSWORD` before an `@`. Passwords are often pasted with an unescaped `/`.
fn url_credentials(_: &str, after: &str) -> Option<Range<usize>> {
    let url = after[..after.floor_char_boundary(MAX_URL_BYTES)].split(char::is_whitespace).next()?;
    let (credentials, host) = url.rsplit_once('@')?;
    let (user, password) = credentials.split_once(':')?;
    let is_port = password.split_once('/').is_some_and(|(port, _)| port.parse::<u16>().is_ok());
    (!is_port && !user.contains(['/', '[']) && !host.starts_with("sha256:")).then_some(0..credentials.len())
}

/// Finds the body of a PEM block.
fn private_key(before: &str, after: &str) -> Option<Range<usize>> {
    let (_, label) = before.rsplit_once("-----")?;
    label.starts_with("BEGIN").then(|| 0..after.find("-----END").unwrap_or(after.len()))
}

/// Finds the value in serde's `invalid type: string "VALUE", expected a map`, which may be a variable's value.
fn mistyped_value(_: &str, after: &str) -> Option<Range<usize>> {
    let end = after.lines().next()?.rfind(", expected ")?;
    Some(after[..end].find(['"', '`'])?..end)
}
