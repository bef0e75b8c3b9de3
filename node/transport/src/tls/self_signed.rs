//! Lets HTTPS clients trust a server whose self-signed certificate is marked as an authority, as `openssl req -x509` does.
//!
//! OpenSSL and Go accept such a certificate once it is trusted. webpki refuses every authority in a server's place.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use sandkeeper_pki::CertificateInfo;

use super::config::PROVIDER;

/// A client's settings that trust the host's authorities, and such servers among them. None: the host trusts no such
/// server, so a client's defaults do the same. Blocks while it reads the certificates.
pub fn self_signed_servers() -> Option<ClientConfig> {
    let verifier = Verifier::new(rustls_native_certs::load_native_certs().certs)?;
    let builder =
        ClientConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_safe_default_protocol_versions();
    Some(builder.ok()?.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
}

#[derive(Debug)]
struct Verifier {
    /// The trusted authorities that name a host.
    servers: Vec<(CertificateDer<'static>, CertificateInfo)>,
    others: Arc<WebPkiServerVerifier>,
}

impl Verifier {
    fn new(trusted: Vec<CertificateDer<'static>>) -> Option<Self> {
        let as_server = |der: &CertificateDer<'static>| {
            let info =
                CertificateInfo::parse(der).ok().filter(|info| info.is_ca && !info.hosts.is_empty())?;
            Some((der.clone(), info))
        };
        let servers: Vec<_> = trusted.iter().filter_map(as_server).collect();
        if servers.is_empty() {
            return None;
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted);
        let others = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&PROVIDER));
        Some(Self { servers, others: others.build().ok()? })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some((_, info)) =
            self.servers.iter().find(|(trusted, _)| trusted.as_ref() == end_entity.as_ref())
        else {
            return self.others.verify_server_cert(
                end_entity,
                intermediates,
                server_name,
                ocsp_response,
                now,
            );
        };
        let now = UNIX_EPOCH + Duration::from_secs(now.as_secs());
        if !info.is_valid_at(now) {
            let is_early = now < info.not_before;
            return Err(
                if is_early { CertificateError::NotValidYet } else { CertificateError::Expired }.into()
            );
        }
        verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.others.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.others.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.others.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    fn authority_for(host: &str) -> CertificateDer<'static> {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(2100, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn a_trusted_server_is_accepted_only_for_its_name_and_its_period() {
        let trusted = authority_for("store.test");
        let verifier = Verifier::new(vec![trusted.clone()]).unwrap();
        let accepts = |certificate: &CertificateDer<'_>, host: &'static str, now| {
            verifier.verify_server_cert(certificate, &[], &host.try_into().unwrap(), &[], now).is_ok()
        };
        assert!(accepts(&trusted, "store.test", UnixTime::now()));
        assert!(!accepts(&trusted, "other.test", UnixTime::now()));
        assert!(!accepts(
            &trusted,
            "store.test",
            UnixTime::since_unix_epoch(Duration::from_hours(200 * 365 * 24))
        ));
        assert!(!accepts(&authority_for("store.test"), "store.test", UnixTime::now()));
    }
}
