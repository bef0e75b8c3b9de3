//! Finds the secrets that have a known form.

use std::ops::Range;

use sandkeeper_vocabulary::tokens;

use crate::e2b_key::E2B_KEY_PREFIX;

/// A shorter word is not a token.
const MIN_TOKEN_BYTES: usize = 20;

/// Takes the text before and after a marker, and returns a range of the latter.
type Finder = fn(&str, &str) -> Option<Range<usize>>;

/// Finds tokens, the credentials in URLs, and private keys.
pub(crate) fn find(text: &str) -> Vec<Range<usize>> {
    let prefixes = tokens::PREFIXES.into_iter().chain([E2B_KEY_PREFIX]);
    let tokens = prefixes.flat_map(|prefix| after_each(text, prefix, token));
    let urls = after_each(text, "://", url_credentials);
    tokens.chain(urls).chain(after_each(text, "PRIVATE KEY-----", private_key)).collect()
}

/// Finds the value in serde's `invalid type: string "VALUE", expected a map`, which may be a variable's value.
pub(crate) fn mistyped_values(text: &str) -> Vec<Range<usize>> {
    after_each(text, "invalid type: ", |_, after| {
        let end = after.lines().next()?.rfind(", expected ")?;
        Some(after[..end].find(['"', '`'])?..end)
    })
}

pub(crate) fn after_each(text: &str, marker: &str, find: Finder) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let mut from = 0;
    while let Some(offset) = text[from..].find(marker) {
        let at = from + offset;
        from = at + marker.len();
        if let Some(secret) = find(&text[..at], &text[from..]) {
            found.push(from + secret.start..from + secret.end);
            from += secret.end;
        }
    }
    found
}

fn token(before: &str, after: &str) -> Option<Range<usize>> {
    if before.ends_with(char::is_alphanumeric) {
        return None;
    }
    let length =
        after.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte)).count();
    (length >= MIN_TOKEN_BYTES).then_some(0..length)
}

/// Finds `USER:PASSWORD` or a token before an `@`. Passwords are often pasted with an unescaped `/`.
fn url_credentials(_: &str, after: &str) -> Option<Range<usize>> {
    let until_next = after.split("://").next()?;
    let word = until_next.split(char::is_whitespace).next()?;
    // A digest follows an image's name, and the other ends are those of a quoted URL.
    let end = ["@sha256:", "\",", "',", "\"}", "\"]", "\">"].iter().filter_map(|end| word.find(end)).min();
    let (credentials, _) = word[..end.unwrap_or(word.len())].rsplit_once('@')?;
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let is_port = password.split_once('/').is_some_and(|(port, _)| port.parse::<u16>().is_ok());
    let is_secret = user.len() < credentials.len() || token("", user) == Some(0..user.len());
    (is_secret && !is_port && !user.contains(['/', '['])).then_some(0..credentials.len())
}

/// Finds the body of a PEM block.
fn private_key(before: &str, after: &str) -> Option<Range<usize>> {
    let (_, label) = before.rsplit_once("-----")?;
    label.starts_with("BEGIN").then(|| 0..after.find("-----END").unwrap_or(after.len()))
}
