//! Encrypts the keys with which gateways sign what they issue.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::{DecryptError, NO_NAMESPACE, Secrets};

pub(super) const NAME: &str = "gateway signing key";

impl Secrets {
    /// A key in its stored form, which is deterministic. It is never stored as plain text, because a backup would then
    /// give access to sandboxes.
    pub fn seal_signing_key(&self, key: &[u8]) -> Result<String, String> {
        let sealed = self.keys().map(|keys| keys.seal(NO_NAMESPACE, "", NAME, &STANDARD.encode(key)));
        sealed
            .ok_or_else(|| format!("cannot store the {NAME}: control node {} has no secrets key", self.node))
    }

    /// The key, or why it cannot be decrypted.
    pub fn open_signing_key(&self, sealed: &str) -> Result<Vec<u8>, String> {
        let what = format!("the {NAME}");
        let text = self.decrypt(&what, NO_NAMESPACE, NAME, sealed).map_err(|error| error.to_string())?;
        STANDARD.decode(text).map_err(|error| DecryptError::new(what, error).to_string())
    }
}
