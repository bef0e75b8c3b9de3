//! Encrypts named secrets, and the key of the interception authority.

use sandkeeper_pki::InterceptionAuthority;
use sandkeeper_statemachine::{EgressAuthority, Label, Secret};

use super::keys::Keys;
use super::{DecryptError, NO_NAMESPACE, Secrets};

pub(super) const AUTHORITY: &str = "egress authority";

/// The name of a variable cannot contain '=', so neither can be opened as the other.
pub(super) fn qualified(name: &str) -> String {
    format!("secret={name}")
}

impl Keys {
    /// Encrypts the value of a named secret.
    pub fn seal_named(&self, namespace: &Label, request: &str, name: &str, value: &str) -> String {
        self.seal(namespace.as_str(), request, &qualified(name), value)
    }

    fn seal_authority(&self, certificate: String, key: &str) -> EgressAuthority {
        EgressAuthority { certificate, sealed_key: self.seal(NO_NAMESPACE, "", AUTHORITY, key) }
    }
}

impl Secrets {
    /// The value of a named secret, or why it cannot be decrypted.
    pub(crate) fn open_named(&self, secret: &Secret) -> Result<String, DecryptError> {
        let what = format!("the secret {}", secret.name);
        self.decrypt(&what, secret.namespace.as_str(), &qualified(&secret.name), &secret.sealed)
    }

    /// Generates an authority in its stored form.
    pub fn new_authority(&self) -> Result<EgressAuthority, String> {
        let failed = |why: String| format!("cannot create the egress authority: {why}");
        let keys =
            self.keys().ok_or_else(|| failed(format!("control node {} has no secrets key", self.node)))?;
        let issued = InterceptionAuthority::generate().map_err(|error| failed(error.to_string()))?;
        Ok(keys.seal_authority(issued.certificate, &issued.key))
    }

    /// The authority encrypted with the current key, if it is encrypted with an older one.
    pub(crate) fn reseal_authority(&self, stored: &EgressAuthority) -> Option<EgressAuthority> {
        let keys = self.keys().filter(|keys| !keys.is_current(&stored.sealed_key))?;
        let key = keys.open(NO_NAMESPACE, AUTHORITY, &stored.sealed_key).ok()?;
        Some(keys.seal_authority(stored.certificate.clone(), &key))
    }

    /// The authority, or why it cannot be decrypted.
    pub(crate) fn open_authority(
        &self,
        stored: &EgressAuthority,
    ) -> Result<InterceptionAuthority, DecryptError> {
        let what = "the egress authority";
        let key = self.decrypt(what, NO_NAMESPACE, AUTHORITY, &stored.sealed_key)?;
        InterceptionAuthority::from_pem(&stored.certificate, &key)
            .map_err(|error| DecryptError::new(what, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_secret_does_not_open_as_a_variable() {
        let secrets = Secrets::with_keys(&[1]);
        let sealed = secrets.keys().unwrap().seal_named(&Label::default_name(), "1", "KEY", "hunter2");
        assert_eq!(secrets.open("default", "KEY", &sealed), None);
        assert_eq!(secrets.open("default", &qualified("KEY"), &sealed).unwrap(), "hunter2");
    }

    #[test]
    fn the_authority_survives_a_rotation_of_the_secrets_key() {
        let stored = Secrets::with_keys(&[1]).new_authority().unwrap();
        assert_eq!(Secrets::with_keys(&[1, 2]).reseal_authority(&stored), None);
        let resealed = Secrets::with_keys(&[2, 1]).reseal_authority(&stored).unwrap();
        let rotated = Secrets::with_keys(&[2]);
        rotated.open_authority(&resealed).unwrap().issue("api.test").unwrap();
        assert!(rotated.open_authority(&stored).err().unwrap().to_string().contains("n1 lacks the key"));
        assert!(Secrets::with_keys(&[]).new_authority().unwrap_err().contains("no secrets key"));
    }
}
