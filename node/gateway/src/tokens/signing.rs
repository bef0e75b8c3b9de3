//! Tokens that the gateway issues itself. Each is a MAC of what it gives access to and of the caller who asked for it,
//! followed by the ID of that caller's token. No gateway has to store it.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sandkeeper_client::v1;
use sandkeeper_pki::gateway_token::{Claims, grant_bits};
use sandkeeper_vocabulary::tokens::{BUILD_FILES_PREFIX, PREVIEW_PREFIX, SANDBOX_PREFIX, VOLUME_PREFIX};

/// The position of a grant is its bit in [`Issuer`]. Issued tokens depend on it.
///
/// `devices` has no bit, because a signed message has only four. The cluster reads that grant from the issuer's token.
const GRANTS: [v1::Grant; 4] =
    [v1::Grant::HostNetwork, v1::Grant::HostPorts, v1::Grant::Process, v1::Grant::Nesting];
/// The length of an encoded MAC.
const TAG_CHARS: usize = 43;

/// The caller that a token was issued to. The token can use only this caller's grants, and ends with its cluster token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Issuer {
    grants: u8,
    /// Empty for a token from before cluster version 11, which only a new signing key ends.
    token_id: String,
}

impl Issuer {
    pub(crate) fn new(token_id: &str, grants: &[i32]) -> Self {
        Self { grants: grant_bits(grants), token_id: token_id.to_owned() }
    }

    /// One issuer for each set of grants. A token does not name its grants, so a check tries them all.
    pub(crate) fn candidates(token_id: &str) -> impl Iterator<Item = Self> {
        (0..(1_u8 << GRANTS.len())).map(move |grants| Self { grants, token_id: token_id.to_owned() })
    }

    pub(crate) fn token_id(&self) -> Option<&str> {
        Some(self.token_id.as_str()).filter(|id| !id.is_empty())
    }

    pub(crate) fn grants(&self) -> impl Iterator<Item = v1::Grant> {
        GRANTS
            .into_iter()
            .enumerate()
            .filter_map(move |(bit, grant)| (self.grants & (1_u8 << bit) != 0).then_some(grant))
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
    /// The upload of one archive for a build.
    BuildFiles,
}

impl Purpose {
    /// Lets secret scanners and people recognize the token.
    fn prefix(self) -> &'static str {
        match self {
            Self::Sandbox => SANDBOX_PREFIX,
            Self::Preview => PREVIEW_PREFIX,
            Self::Volume => VOLUME_PREFIX,
            Self::BuildFiles => BUILD_FILES_PREFIX,
        }
    }
}

/// The key for the tokens that a gateway issues. Gateways accept each other's tokens if they have the same key.
#[derive(Clone)]
pub struct SigningKey {
    key: hmac::Key,
    bytes: Arc<[u8]>,
}

impl SigningKey {
    /// Derives the key from a secret that cannot be guessed.
    pub fn from_secret(secret: &[u8]) -> Self {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"sandkeeper gateway tokens 1");
        Self::from_bytes(derived.as_ref())
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, bytes), bytes: bytes.into() }
    }

    /// The bytes of the key. They do not reveal the secret that it was derived from.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The token for `subject` and `issuer`, which is always the same.
    pub(crate) fn sign(&self, purpose: Purpose, subject: &str, issuer: &Issuer) -> String {
        claims(purpose, subject, issuer).sign(&self.key)
    }

    /// Checks a token's MAC without revealing the valid ones through timing. The cluster checks the issuer in every call
    /// of [`Gateway::acting_for`](crate::Gateway::acting_for).
    pub(crate) fn verify(&self, purpose: Purpose, subject: &str, token: &str) -> Option<Issuer> {
        let (tag, token_id) = token.strip_prefix(purpose.prefix())?.split_at_checked(TAG_CHARS)?;
        let tag = URL_SAFE_NO_PAD.decode(tag).ok()?;
        Issuer::candidates(token_id).find(|issuer| claims(purpose, subject, issuer).verify(&self.key, &tag))
    }
}

fn claims<'a>(purpose: Purpose, subject: &str, issuer: &'a Issuer) -> Claims<'a> {
    Claims::new(purpose.prefix(), issuer.grants, &issuer.token_id, subject)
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
        let issuer = Issuer::new("00ff", &[]);
        let token = key.sign(Purpose::Preview, "a", &issuer);
        assert_eq!(SigningKey::from_secret(b"one").verify(Purpose::Preview, "a", &token), Some(issuer));
        let without_id = token.strip_suffix("00ff").unwrap();
        assert_eq!(key.verify(Purpose::Preview, "a", without_id), None);
        assert_eq!(key.verify(Purpose::Preview, "a", &format!("{without_id}00fe")), None);
        assert_eq!(SigningKey::from_secret(b"two").verify(Purpose::Preview, "a", &token), None);
        assert_eq!(key.verify(Purpose::Preview, "b", &token), None);
        assert_eq!(key.verify(Purpose::Sandbox, "a", &token.replacen("skp_", "sks_", 1)), None);
        assert_eq!(key.verify(Purpose::Preview, "a", "skp_"), None);
    }

    #[test]
    fn a_token_of_the_second_release_stays_valid() {
        let token = "sks_gPa-dLXvTBLrSJMt_ql_ya15KvChKaUHipjNUSodB8E";
        let issuer = SigningKey::from_secret(b"one").verify(Purpose::Sandbox, "a", token);
        assert_eq!(issuer, Some(Issuer::new("", &[v1::Grant::Process.into()])));
    }

    #[test]
    fn the_grant_for_devices_does_not_change_a_token() {
        let process = v1::Grant::Process.into();
        assert_eq!(
            Issuer::new("00ff", &[process, v1::Grant::Devices.into()]),
            Issuer::new("00ff", &[process])
        );
    }

    #[test]
    fn a_token_has_the_grants_of_its_caller() {
        let key = SigningKey::from_secret(b"one");
        for held in [&GRANTS[..0], &GRANTS[..1], &GRANTS[1..2], &GRANTS[2..], &GRANTS[3..], &GRANTS[..]] {
            let grants: Vec<_> = held.iter().copied().map(i32::from).collect();
            let token = key.sign(Purpose::Volume, "a", &Issuer::new("00ff", &grants));
            let verified = key.verify(Purpose::Volume, "a", &token).unwrap();
            assert_eq!(verified.grants().collect::<Vec<_>>(), held);
        }
    }
}
