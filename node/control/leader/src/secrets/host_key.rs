//! Encrypts the seed of the SSH host key.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_statemachine::SshHostKey;

use super::{DAMAGED, DecryptError, NO_NAMESPACE, Secrets};

pub(super) const NAME: &str = "ssh host key";

impl Secrets {
    /// The seed in its stored form: encrypted if this node has a key.
    pub fn seal_host_key(&self, seed: [u8; 32]) -> SshHostKey {
        self.keys().map_or(SshHostKey::Plain(seed), |keys| {
            SshHostKey::Sealed(keys.seal(NO_NAMESPACE, "", NAME, &STANDARD.encode(seed)))
        })
    }

    /// The seed encrypted with the current key, if it is encrypted with another one. Sealing is deterministic.
    pub fn reseal_host_key(&self, key: &SshHostKey) -> Option<SshHostKey> {
        let resealed = self.seal_host_key(self.open_host_key(key).ok()?);
        (matches!(key, SshHostKey::Sealed(_)) && resealed != *key).then_some(resealed)
    }

    /// The seed, or why it cannot be decrypted.
    pub fn open_host_key(&self, key: &SshHostKey) -> Result<[u8; 32], String> {
        let sealed = match key {
            SshHostKey::Plain(seed) => return Ok(*seed),
            SshHostKey::Sealed(sealed) => sealed,
        };
        let what = "the SSH host key";
        let text = self.decrypt(what, NO_NAMESPACE, NAME, sealed).map_err(|error| error.to_string())?;
        let seed = STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
        seed.ok_or_else(|| DecryptError::new(what, DAMAGED).to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_survives_a_rotation_of_the_secrets_key() {
        let seed = [0; 32];
        let sealed = Secrets::with_keys(&[1]).seal_host_key(seed);
        assert_eq!(Secrets::with_keys(&[1, 2]).reseal_host_key(&sealed), None);
        let resealed = Secrets::with_keys(&[2, 1]).reseal_host_key(&sealed).unwrap();
        assert_eq!(Secrets::with_keys(&[2]).open_host_key(&resealed), Ok(seed));
        assert!(Secrets::with_keys(&[2]).open_host_key(&sealed).unwrap_err().contains("n1 lacks the key"));
        assert_eq!(Secrets::with_keys(&[]).seal_host_key(seed), SshHostKey::Plain(seed));
    }
}
