//! Encrypts named secrets, and the key of the interception authority.

use sandkeeper_pki::InterceptionAuthority;
use sandkeeper_statemachine::{EgressAuthority, Label, Secret};

use super::Secrets;
use super::keys::{Keys, OpenError};

/// No sandbox has this namespace, so the key cannot be opened as one of its variables.
const NO_NAMESPACE: &str = "";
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
    pub(crate) fn open_named(&self, secret: &Secret) -> Result<String, String> {
        let opened =
            self.open_or_explain(secret.namespace.as_str(), &qualified(&secret.name), &secret.sealed);
        opened.map_err(|why| format!("cannot decrypt the secret {}: {why}", secret.name))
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
    pub(crate) fn open_authority(&self, stored: &EgressAuthority) -> Result<InterceptionAuthority, String> {
        let key = self.open_or_explain(NO_NAMESPACE, AUTHORITY, &stored.sealed_key);
        key.and_then(|key| {
            InterceptionAuthority::from_pem(&stored.certificate, &key).map_err(|error| error.to_string())
        })
        .map_err(|why| format!("cannot decrypt the egress authority: {why}"))
    }

    pub(super) fn open_or_explain(
        &self,
        namespace: &str,
        name: &str,
        sealed: &str,
    ) -> Result<String, String> {
        let key = match self.keys().map(|keys| keys.open(namespace, name, sealed)) {
            Some(Ok(value)) => return Ok(value),
            Some(Err(OpenError::Invalid)) => return Err("it is damaged".to_owned()),
            Some(Err(OpenError::UnknownKey(id))) => format!("the key {id}"),
            None => "its key".to_owned(),
        };
        Err(format!(
            "control node {} lacks {key}; add it to the secrets key file of every control node",
            self.node
        ))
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
        assert!(rotated.open_authority(&stored).err().unwrap().contains("n1 lacks the key"));
        assert!(Secrets::with_keys(&[]).new_authority().unwrap_err().contains("no secrets key"));
    }
}
