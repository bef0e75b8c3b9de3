//! The TLS settings of a client.

use std::fmt;
use std::path::{Path, PathBuf};

use sandkeeper_pki::files;
use sandkeeper_transport::tls::Dialer;

use crate::error::ConfigError;

/// Certificates or a key in PEM format. `Debug` shows only where they come from.
#[derive(Clone)]
pub(crate) enum Pem {
    File(PathBuf),
    Text(String),
}

impl Pem {
    fn read(&self) -> Result<String, ConfigError> {
        match self {
            Self::File(path) => {
                files::read(Path::new(""), &path.to_string_lossy()).map_err(|error| bad(error.to_string()))
            }
            Self::Text(text) => Ok(text.clone()),
        }
    }
}

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Text(_) => f.write_str("the given text"),
        }
    }
}

/// Whom a client trusts, and its own certificate.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsSettings {
    /// `None` selects the system's roots.
    pub(crate) ca: Option<Pem>,
    pub(crate) identity: Option<Identity>,
}

/// A client certificate and its key.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) certificate: Pem,
    pub(crate) key: Pem,
}

impl TlsSettings {
    /// Reads and checks the certificates and the key. Files are read again for each connection, so that a running
    /// client follows a rotation.
    pub(crate) fn dialer(&self) -> Result<Dialer, ConfigError> {
        let dialer = self.load()?;
        let sources = self
            .ca
            .iter()
            .chain(self.identity.iter().flat_map(|Identity { certificate, key }| [certificate, key]));
        let files: Vec<_> =
            sources.filter_map(|pem| if let Pem::File(path) = pem { Some(path) } else { None }).collect();
        // A pipe can be read only once.
        if files.is_empty() || !files.iter().all(|path| path.is_file()) {
            return Ok(dialer);
        }
        let settings = self.clone();
        Ok(dialer.reloading(move || settings.load().ok()))
    }

    fn load(&self) -> Result<Dialer, ConfigError> {
        let ca = self.ca.as_ref().map(Pem::read).transpose()?;
        // The CA is checked by itself first, so that an error names the right file.
        let anonymous = Dialer::client(ca.as_deref(), None).map_err(|error| match &self.ca {
            Some(source) => bad(format!("cannot use the CA in {source:?}: {error}")),
            None => bad(error.to_string()),
        })?;
        let Some(Identity { certificate, key }) = &self.identity else { return Ok(anonymous) };
        Dialer::client(ca.as_deref(), Some((&certificate.read()?, &key.read()?))).map_err(|error| {
            bad(format!("cannot use the certificate in {certificate:?} with the key in {key:?}: {error}"))
        })
    }
}

fn bad(reason: String) -> ConfigError {
    ConfigError::BadTls { reason }
}
