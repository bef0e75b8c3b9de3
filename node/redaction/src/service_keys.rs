//! Finds the keys of well-known services, by their prefixes.

use std::ops::Range;

use crate::formats::after_each;

const PREFIXES: [&str; 19] = [
    // GitHub and GitLab
    "ghp_",
    "gho_",
    "ghu_",
    "ghs_",
    "ghr_",
    "github_pat_",
    "glpat-",
    // OpenAI, Anthropic and other model APIs, Hugging Face, and Google
    "sk-",
    "hf_",
    "AIza",
    // npm, PyPI and Docker Hub
    "npm_",
    "pypi-",
    "dckr_pat_",
    // Slack and Stripe
    "xoxb-",
    "xoxp-",
    "xapp-",
    "sk_live_",
    "sk_test_",
    "rk_live_",
];
/// `{"` in base64, with which the header of a JWT begins.
const JWT_PREFIX: &str = "eyJ";
/// After the prefix. A shorter word is not a key.
const MIN_KEY_BYTES: usize = 20;
/// A key without capitals has at least this many hexadecimal digits in a row.
const MIN_HEX_DIGITS: usize = 32;

/// Finds what follows the prefix, which stays to show the kind of key.
pub(crate) fn find(text: &str) -> Vec<Range<usize>> {
    let keys = PREFIXES.into_iter().flat_map(|prefix| after_each(text, prefix, key));
    keys.chain(after_each(text, JWT_PREFIX, jwt)).collect()
}

fn key(before: &str, after: &str) -> Option<Range<usize>> {
    word(before, after, "-_", |word| {
        // Names such as `npm_config_local_prefix` have the same prefixes.
        let has_both_cases = word.contains(|c: char| c.is_ascii_uppercase())
            && word.contains(|c: char| c.is_ascii_lowercase());
        has_both_cases || word.split(|c: char| !c.is_ascii_hexdigit()).any(|run| run.len() >= MIN_HEX_DIGITS)
    })
}

fn jwt(before: &str, after: &str) -> Option<Range<usize>> {
    word(before, after, "-_.", |word| word.matches('.').count() >= 2)
}

/// The word of letters, digits and `punctuation` with which `after` begins. If it is no key, the range is empty and lies at the
/// word's end, so that the search goes on there and stays linear.
fn word(before: &str, after: &str, punctuation: &str, is_key: fn(&str) -> bool) -> Option<Range<usize>> {
    if before.ends_with(char::is_alphanumeric) {
        return None;
    }
    let end =
        after.find(|c: char| !c.is_ascii_alphanumeric() && !punctuation.contains(c)).unwrap_or(after.len());
    Some(if end >= MIN_KEY_BYTES && is_key(&after[..end]) { 0..end } else { end..end })
}
