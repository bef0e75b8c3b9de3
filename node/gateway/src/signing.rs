//! Tokens that the gateway issues itself. Each is a MAC of what it gives access to and of the grants of the caller
//! who asked for it, so no gateway has to store it.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use sandkeeper_client::v1;

/// The position of a grant is its bit in [`Grants`]. Issued tokens depend on it.
const GRANTS: [v1::Grant; 3] = [v1::Grant::HostNetwork, v1::Grant::HostPorts, v1::Grant::Process];

/// The most grants that a token may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grants(u8);

impl Grants {
    /// Leaves the gateway all of its own grants.
    pub(crate) const ALL: Self = Self((1 << GRANTS.len()) - 1);

    pub(crate) fn of(identity: &v1::WhoAmIResponse) -> Self {
        let held =
            GRANTS.into_iter().enumerate().filter(|(_, grant)| identity.grants().any(|own| own == *grant));
        Self(held.map(|(bit, _)| 1_u8 << bit).sum())
    }

    /// Every possible value. Neither a token nor a URL that is signed with one names its grants, so a check tries them all.
    pub(crate) fn combinations() -> impl Iterator<Item = Self> {
        (0..=Self::ALL.0).map(Self)
    }

    pub(crate) fn listed(self) -> impl Iterator<Item = v1::Grant> {
        GRANTS
            .into_iter()
            .enumerate()
            .filter_map(move |(bit, grant)| (self.0 & (1_u8 << bit) != 0).then_some(grant))
    }
}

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

    /// The token for `subject` and `grants`, which is always the same.
    pub(crate) fn sign(&self, purpose: Purpose, subject: &str, grants: Grants) -> String {
        let tag = hmac::sign(&self.0, message(purpose, subject, grants).as_bytes());
        format!("{}{}", purpose.prefix(), URL_SAFE_NO_PAD.encode(tag))
    }

    /// Checks a token without revealing the valid ones through timing, and returns its grants.
    pub(crate) fn verify(&self, purpose: Purpose, subject: &str, token: &str) -> Option<Grants> {
        let tag = token.strip_prefix(purpose.prefix()).and_then(|tag| URL_SAFE_NO_PAD.decode(tag).ok())?;
        Grants::combinations()
            .find(|grants| hmac::verify(&self.0, message(purpose, subject, *grants).as_bytes(), &tag).is_ok())
    }
}

fn message(purpose: Purpose, subject: &str, grants: Grants) -> String {
    format!("{}{}:{subject}", purpose.prefix(), grants.0)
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
        let token = key.sign(Purpose::Preview, "a", Grants::ALL);
        assert_eq!(SigningKey::from_secret(b"one").verify(Purpose::Preview, "a", &token), Some(Grants::ALL));
        assert_eq!(SigningKey::from_secret(b"two").verify(Purpose::Preview, "a", &token), None);
        assert_eq!(key.verify(Purpose::Preview, "b", &token), None);
        assert_eq!(key.verify(Purpose::Sandbox, "a", &token.replacen("skp_", "sks_", 1)), None);
        assert_eq!(key.verify(Purpose::Preview, "a", "skp_"), None);
    }

    #[test]
    fn a_token_has_the_grants_of_its_caller() {
        let key = SigningKey::from_secret(b"one");
        for held in [&GRANTS[..0], &GRANTS[..1], &GRANTS[1..2], &GRANTS[2..], &GRANTS[..]] {
            let grants = held.iter().copied().map(i32::from).collect();
            let caller = v1::WhoAmIResponse { grants, ..Default::default() };
            let token = key.sign(Purpose::Volume, "a", Grants::of(&caller));
            let verified = key.verify(Purpose::Volume, "a", &token).unwrap();
            assert_eq!(verified.listed().collect::<Vec<_>>(), held);
        }
    }
}
