//! Who we are to a registry: as `docker login` has written it down.

use std::fs::File;
use std::io::{BufReader, ErrorKind};
use std::path::{Path, PathBuf};

use docker_credential::{CredentialRetrievalError, DockerCredential, get_credential_from_reader};
use oci_client::secrets::RegistryAuth;

/// What Docker's tools call their own registry.
const DOCKER_HUB: (&str, &str) = ("docker.io", "https://index.docker.io/v1/");

/// Where `docker login` writes. systemd tells services of root no `HOME`: the home is found all the same.
fn default_file() -> Option<PathBuf> {
    let dir = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    let home = || std::env::home_dir().map(|home| home.join(".docker"));
    Some(dir.or_else(home)?.join("config.json"))
}

/// The credentials for `registry`, from `file` or from where `docker login` writes. Credential helpers are asked. Blocks.
///
/// # Errors
/// For people: why what is there can't be used. Having none is no error.
pub(super) fn find(registry: &str, file: Option<&Path>) -> Result<RegistryAuth, String> {
    let Some(path) = file.map(Path::to_owned).or_else(default_file) else {
        return Ok(RegistryAuth::Anonymous);
    };
    let opened = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound && file.is_none() => {
            return Ok(RegistryAuth::Anonymous);
        }
        opened => opened.map_err(|error| format!("cannot read {}: {error}", path.display()))?,
    };
    let server = if registry == DOCKER_HUB.0 { DOCKER_HUB.1 } else { registry };
    let unusable =
        |why: String| format!("cannot use the credentials for {registry} in {}: {why}", path.display());
    match get_credential_from_reader(BufReader::new(opened), server) {
        Ok(DockerCredential::UsernamePassword(name, password)) => Ok(RegistryAuth::Basic(name, password)),
        Ok(DockerCredential::IdentityToken(_)) => Err(unusable(
            "identity tokens are not supported; log in with a user name and a password or access token"
                .into(),
        )),
        Err(CredentialRetrievalError::NoCredentialConfigured) => Ok(RegistryAuth::Anonymous),
        // How helpers say that they have none.
        Err(CredentialRetrievalError::HelperFailure { stdout, .. }) if stdout.contains("not found") => {
            Ok(RegistryAuth::Anonymous)
        }
        Err(error) => Err(unusable(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        file
    }

    #[test]
    fn logins_are_found_by_registry() {
        // "me:secret"
        let text = r#"{"auths": {
            "https://index.docker.io/v1/": {"auth": "bWU6c2VjcmV0"},
            "127.0.0.1:5000": {"auth": "bWU6c2VjcmV0"},
            "old.example.com": {"auth": "bWU6c2VjcmV0", "identitytoken": "t"}
        }}"#;
        let file = file(text);
        let login = RegistryAuth::Basic("me".into(), "secret".into());
        for registry in ["docker.io", "127.0.0.1:5000"] {
            assert_eq!(find(registry, Some(file.path())).unwrap(), login, "{registry}");
        }
        assert_eq!(find("ghcr.io", Some(file.path())).unwrap(), RegistryAuth::Anonymous);
        let error = find("old.example.com", Some(file.path())).unwrap_err();
        assert!(error.contains("identity tokens are not supported"), "{error}");
    }

    #[test]
    fn a_file_that_was_named_has_to_be_there_and_whole() {
        let error = find("ghcr.io", Some(Path::new("/nowhere/config.json"))).unwrap_err();
        assert!(error.contains("cannot read /nowhere/config.json"), "{error}");
        assert!(find("ghcr.io", Some(file("{").path())).is_err());
    }
}
