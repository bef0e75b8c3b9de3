//! The tokens that gateways issue, and the URLs that E2B's SDKs sign with them. Control nodes check such URLs too.

use aws_lc_rs::digest::{Context, SHA256, digest};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};

/// Begins the token for the commands, files and ports of one sandbox.
pub const SANDBOX_PREFIX: &str = sandkeeper_vocabulary::tokens::SANDBOX_PREFIX;

/// What a token stands for.
#[derive(Clone, Debug)]
pub struct Claims<'a> {
    prefix: &'a str,
    token_id: &'a str,
    message: String,
}

/// Encodes values of the API's `Grant`. Issued tokens depend on it.
pub fn grant_bits(grants: &[i32]) -> u8 {
    (1..=4).filter(|grant| grants.contains(grant)).map(|grant| 1_u8 << (grant - 1)).sum()
}

impl<'a> Claims<'a> {
    /// Access to `subject` for the caller with these [`grant_bits`] and this ID of a cluster token.
    pub fn new(prefix: &'a str, grants: u8, token_id: &'a str, subject: &str) -> Self {
        // The grants are one hex digit, and no signed ID or subject has a colon, so a message has only one reading.
        Self { prefix, token_id, message: format!("{prefix}{grants:x}{token_id}:{subject}") }
    }

    /// The token, which is always the same.
    pub fn sign(&self, key: &hmac::Key) -> String {
        let tag = hmac::sign(key, self.message.as_bytes());
        format!("{}{}{}", self.prefix, URL_SAFE_NO_PAD.encode(tag), self.token_id)
    }

    /// Checks a token's MAC in constant time.
    pub fn verify(&self, key: &hmac::Key, tag: &[u8]) -> bool {
        hmac::verify(key, self.message.as_bytes(), tag).is_ok()
    }
}

/// Returns a test of whether a token has made the signature of a URL: the hash of `before`, the token and `after`.
pub fn url_matcher(
    before: &str,
    after: &str,
    signature: &str,
) -> impl Fn(&str) -> bool + Clone + Send + use<> {
    let mut start = Context::new(&SHA256);
    start.update(before.as_bytes());
    let after = after.to_owned();
    // The time that a comparison of digests takes reveals nothing about the expected signature.
    let presented = digest(&SHA256, signature.as_bytes());
    move |token: &str| {
        let mut signed = start.clone();
        signed.update(token.as_bytes());
        signed.update(after.as_bytes());
        let expected = format!("v1_{}", STANDARD_NO_PAD.encode(signed.finish()));
        presented.as_ref() == digest(&SHA256, expected.as_bytes()).as_ref()
    }
}
