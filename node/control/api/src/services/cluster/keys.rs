//! Writes the keys of a rotation to this node's TLS directory. Each step is checked first, and can be repeated.

use std::path::Path;

use parking_lot::Mutex;
use sandkeeper_async::try_blocking;
use sandkeeper_control_leader::secrets::Keys;
use sandkeeper_pki::{Authority, Error, files};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::Rejection;
use sandkeeper_transport::tls::Credentials;
use tonic::Status;

use crate::services::Api;
use crate::services::call::Call;
use crate::services::status::{fault, rejected};

/// The files that a rotation replaces.
const ROTATED: [&str; 4] = [files::CA, files::ISSUER_CERTIFICATE, files::ISSUER_KEY, files::SECRETS_KEY];

/// Keeps two rotations from losing each other's line of the secrets key file.
static WRITING: Mutex<()> = Mutex::new(());

impl Api {
    pub(super) async fn install_rotated_keys(
        &self,
        call: &Call,
        request: v1::InstallKeysRequest,
    ) -> Result<(), Status> {
        let refused = |why: &dyn std::fmt::Display| {
            rejected(Rejection::FailedPrecondition(format!(
                "node {} cannot take new keys: {why}",
                self.node_name()
            )))
        };
        let credentials = self.own_credentials()?.clone();
        let secrets = &self.parts().secrets;
        if secrets.file() != Some(&credentials.dir().join(files::SECRETS_KEY)) {
            return Err(refused(&"it has its own --secrets-key-file; rotate the keys by hand"));
        }
        // This also records which CA is the saved one, before a rotation changes that.
        if !self.escrow(call.actor.clone(), call.deadline).await? {
            return Err(refused(
                &"that needs a secured cluster with a CA from `sandkeeper tls init`; rotate the keys by hand",
            ));
        }
        let written = try_blocking(move || write(&credentials, &request)).await;
        written.map_err(|error| fault(&error.to_string()))?.map_err(|error| refused(&error))?;
        secrets.refresh().await.map_err(|error| refused(&error))?;
        self.parts().raft.local().set_secrets_key_id(secrets.key_id());
        // No value may be encrypted with a key that a backup would lack.
        self.escrow(call.actor.clone(), call.deadline).await.map(drop)
    }
}

/// Blocks.
fn write(credentials: &Credentials, request: &v1::InstallKeysRequest) -> Result<(), Error> {
    let _alone = WRITING.lock();
    let dir = credentials.dir();
    require_own_files(dir)?;
    if !request.ca.is_empty() {
        credentials.replace_ca(&request.ca)?;
    }
    if !request.issuer_certificate.is_empty() || !request.issuer_key.is_empty() {
        let issuer = Authority::from_pem(&request.issuer_certificate, &request.issuer_key)?;
        credentials.verify(&issuer.renew(&credentials.certificate_pem())?)?;
        issuer.replace(dir)?;
    }
    if !request.secrets_key.is_empty() {
        let file = files::read(dir, files::SECRETS_KEY)?;
        let file = with_key(&file, &request.secrets_key, request.encrypt_with_secrets_key)?;
        files::write(dir, files::SECRETS_KEY, &file)?;
    }
    Ok(())
}

/// A link leads to a file that somebody else manages, such as a Kubernetes Secret. The next start would undo the rotation.
fn require_own_files(dir: &Path) -> Result<(), Error> {
    if let Some(name) = ROTATED.into_iter().find(|name| dir.join(name).is_symlink()) {
        return Err(
            Error::invalid("it is a link, so rotate the keys where they come from").in_file(&dir.join(name))
        );
    }
    if Authority::load(dir)?.is_none() {
        return Err(Error::invalid("the file is missing, so rotate the keys by hand")
            .in_file(&dir.join(files::ISSUER_KEY)));
    }
    // The probe has the contents that the file has already.
    files::write(dir, files::SECRETS_KEY, &files::read(dir, files::SECRETS_KEY)?)
}

/// The text of a key file that has `key`. No key is ever dropped, because earlier backups may need it.
fn with_key(file: &str, key: &str, encrypts: bool) -> Result<String, Error> {
    let keys: Keys =
        key.parse().map_err(|why| Error::Invalid(format!("the secrets key is invalid: {why}")))?;
    let key = keys.lines().next().unwrap_or_default();
    let mut lines: Vec<&str> = file.trim_start_matches('\u{feff}').lines().map(str::trim).collect();
    if encrypts {
        lines.retain(|line| *line != key);
        lines.insert(0, key);
    } else if !lines.contains(&key) {
        lines.push(key);
    }
    Ok(lines.join("\n") + "\n")
}

#[cfg(test)]
mod tests {
    use sandkeeper_pki::generate_secrets_key;

    use super::*;

    #[test]
    fn a_key_is_added_last_and_then_moved_first() {
        let [old, new] = [(); 2].map(|()| generate_secrets_key().unwrap());
        let added = with_key(&format!("# ours\n{old}"), &new, false).unwrap();
        assert_eq!(added, format!("# ours\n{old}{new}"));
        let promoted = with_key(&added, &new, true).unwrap();
        assert_eq!(promoted, format!("{new}# ours\n{old}"));
        for encrypts in [false, true] {
            assert_eq!(with_key(&promoted, &new, encrypts).unwrap(), promoted);
        }
        assert!(with_key(&old, "short", false).is_err());
    }
}
