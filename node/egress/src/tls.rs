//! The TLS settings of both sides of a decrypted connection.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

#[expect(deprecated, reason = "the post-quantum provider needs cmake and takes minutes to build")]
fn provider() -> Arc<CryptoProvider> {
    use rustls::crypto::ring::{default_provider, kx_group};
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    Arc::new(CryptoProvider { kx_groups, ..default_provider() })
}

/// Verifies servers with the host's authorities. Blocks while it reads them.
pub(crate) fn client_config() -> Result<ClientConfig, rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    // Sandboxes must not share sessions.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Presents a certificate. `None`: it or its key is not valid PEM.
pub(crate) fn server_config(certificate: &str, key: &str) -> Option<ServerConfig> {
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).ok()?;
    let builder =
        ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().ok()?;
    builder.with_no_client_auth().with_single_cert(vec![certificate], key).ok()
}
