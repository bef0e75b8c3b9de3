//! The TLS settings of both sides of a decrypted connection.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ServerConfig};
use sandkeeper_transport::tls::{PROVIDER, system_roots};

/// Verifies servers with the host's authorities. Blocks while it reads them.
pub(crate) fn client_config() -> Result<ClientConfig, rustls::Error> {
    let builder =
        ClientConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_safe_default_protocol_versions()?;
    let mut config = builder.with_root_certificates(system_roots()).with_no_client_auth();
    // Sandboxes must not share sessions.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Presents a certificate. `None`: it or its key is not valid PEM.
pub(crate) fn server_config(certificate: &str, key: &str) -> Option<ServerConfig> {
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).ok()?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_safe_default_protocol_versions()
        .ok()?;
    builder.with_no_client_auth().with_single_cert(vec![certificate], key).ok()
}
