//! TLS for browsers and HTTP clients, with a certificate from any CA.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::ServerConfig;
use rustls::sign::SingleCertAndKey;
use sandkeeper_pki::{CertificateInfo, Error, files};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::config::{PROVIDER, certified_key, parse_chain};

/// How often the files are read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The certificate and key of an HTTPS server. Clones share them.
#[derive(Clone, Debug)]
pub struct HttpsCertificate {
    certificate: PathBuf,
    key: PathBuf,
    current: watch::Sender<Loaded>,
}

struct Loaded {
    /// The contents of the certificate file. A new key is of no use without a new certificate.
    chain: String,
    config: Arc<ServerConfig>,
}

impl std::fmt::Debug for Loaded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Loaded")
    }
}

impl Loaded {
    fn new(chain: String, certificate: &Path, key: &Path) -> Result<Self, Error> {
        let parsed = parse_chain(&chain).map_err(|error| error.in_file(certificate))?;
        let certified = certified_key(parsed, &read(key)?).map_err(|error| error.in_file(key))?;
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::invalid(error.to_string()))?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Self { chain, config: Arc::new(config) })
    }
}

impl HttpsCertificate {
    /// Reads a certificate with its intermediates, and its key, from PEM files. This blocks.
    ///
    /// # Errors
    /// If a file is missing or malformed, or the key does not match.
    pub fn load(certificate: &Path, key: &Path) -> Result<Self, Error> {
        let current = watch::Sender::new(Loaded::new(read(certificate)?, certificate, key)?);
        Ok(Self { certificate: certificate.to_owned(), key: key.to_owned(), current })
    }

    /// When the certificate that is in use expires. `None`: its validity cannot be parsed.
    pub fn expires(&self) -> Option<SystemTime> {
        let parsed = CertificateInfo::from_pem(&self.current.borrow().chain);
        parsed.ok().map(|info| info.not_after)
    }

    /// Makes the server's handshake, which offers HTTP/2 and HTTP/1.1. The caller bounds the wait.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        let config = Arc::clone(&self.current.borrow().config);
        TlsAcceptor::from(config).accept(stream).await
    }

    /// Reloads the files within a second of each change, and logs the outcome. It never returns.
    pub async fn keep_reloading(self) {
        let mut failures = 0_u64;
        loop {
            sleep(RELOAD_INTERVAL).await;
            let this = self.clone();
            let Ok(reloaded) = spawn_blocking(move || this.reload()).await else { continue };
            failures = if reloaded.is_ok() { 0 } else { failures + 1 };
            match reloaded {
                Ok(true) => {
                    tracing::info!(file = %self.certificate.display(), "reloaded the HTTPS certificate")
                }
                // A key and its certificate are replaced one after the other, so an error counts only if it lasts.
                Err(error) if failures == 2 => {
                    tracing::warn!(%error, "cannot reload the HTTPS certificate; the previous one stays in use");
                }
                _ => {}
            }
        }
    }

    /// Returns whether the certificate has changed.
    fn reload(&self) -> Result<bool, Error> {
        let chain = read(&self.certificate)?;
        if chain == self.current.borrow().chain {
            return Ok(false);
        }
        self.current.send_replace(Loaded::new(chain, &self.certificate, &self.key)?);
        Ok(true)
    }
}

fn read(path: &Path) -> Result<String, Error> {
    files::read(Path::new(""), &path.to_string_lossy())
}
