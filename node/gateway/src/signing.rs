//! Tokens that the gateway issues itself. Each is a MAC of what it gives access to, so no gateway has to store it.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

/// What a token gives access to.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// The commands, files and ports of one sandbox.
    Sandbox,
    /// The ports of one sandbox.
    Preview,
    /// The files of one volume.
    Volume,
}

impl Purpose {
    /// Lets secret scanners and people recognize the token.
    fn prefix(self) -> &'static str {
        match self {
            Self::Sandbox => "sks_",
            Self::Preview => "skp_",
            Self::Volume => "skv_",
        }
    }
}

/// The key for the tokens that a gateway issues. Gateways accept each other's tokens if they have the same key.
#[derive(Clone)]
pub struct SigningKey(hmac::Key);

impl SigningKey {
    /// Derives the key from a secret that cannot be guessed.
    pub fn from_secret(secret: &[u8]) -> Self {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"sandkeeper gateway tokens 1");
        Self(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    /// The token for `subject`, which is always the same.
    pub(crate) fn sign(&self, purpose: Purpose, subject: &str) -> String {
        let tag = hmac::sign(&self.0, message(purpose, subject).as_bytes());
        format!("{}{}", purpose.prefix(), URL_SAFE_NO_PAD.encode(tag))
    }

    /// Checks a token in constant time.
    pub(crate) fn verify(&self, purpose: Purpose, subject: &str, token: &str) -> bool {
        let tag = token.strip_prefix(purpose.prefix()).and_then(|tag| URL_SAFE_NO_PAD.decode(tag).ok());
        tag.is_some_and(|tag| hmac::verify(&self.0, message(purpose, subject).as_bytes(), &tag).is_ok())
    }
}

fn message(purpose: Purpose, subject: &str) -> String {
    format!("{}{subject}", purpose.prefix())
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_valid_only_for_its_key_purpose_and_subject() {
        let key = SigningKey::from_secret(b"one");
        let token = key.sign(Purpose::Preview, "a");
        assert!(SigningKey::from_secret(b"one").verify(Purpose::Preview, "a", &token));
        assert!(!SigningKey::from_secret(b"two").verify(Purpose::Preview, "a", &token));
        assert!(!key.verify(Purpose::Preview, "b", &token));
        assert!(!key.verify(Purpose::Sandbox, "a", &token.replacen("skp_", "sks_", 1)));
        assert!(!key.verify(Purpose::Preview, "a", "skp_"));
    }
}
