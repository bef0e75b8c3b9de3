//! Encrypts the seed of the SSH host key.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_statemachine::SshHostKey;

use super::Secrets;
use super::keys::OpenError;

/// No sandbox has this namespace, so the seed cannot be opened as one of its variables.
const NAMESPACE: &str = "";
pub(super) const NAME: &str = "ssh host key";

impl Secrets {
    /// The seed in its stored form: encrypted if this node has a key.
    pub fn seal_host_key(&self, seed: [u8; 32]) -> SshHostKey {
        self.keys().map_or(SshHostKey::Plain(seed), |keys| {
            SshHostKey::Sealed(keys.seal(NAMESPACE, "", NAME, &STANDARD.encode(seed)))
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
        let lacks = |key: &str| {
            format!(
                "cannot decrypt the SSH host key: control node {} lacks {key}; add it to the secrets key file of every \
                 control node",
                self.node
            )
        };
        let opened = match self.keys().ok_or_else(|| lacks("its key"))?.open(NAMESPACE, NAME, sealed) {
            Err(OpenError::UnknownKey(id)) => return Err(lacks(&format!("the key {id}"))),
            opened => opened.ok(),
        };
        let seed = opened.and_then(|text| STANDARD.decode(text).ok()?.try_into().ok());
        seed.ok_or_else(|| "cannot decrypt the SSH host key: it is damaged".to_owned())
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
