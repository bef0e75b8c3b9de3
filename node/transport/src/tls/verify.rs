//! Which certificates are accepted. rustls checks chains and signatures, and this adds roles and the cluster name.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use sandkeeper_pki::{CertificateInfo, Kind, fingerprint};

use super::config::PROVIDER;

const DENIED: Error = Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure);

/// The end of a connection that presented a chain.
#[derive(Clone, Copy, Debug)]
pub(super) enum Side {
    Client,
    Server,
}

/// Checks that a chain leads to one of `roots`, is valid at `time`, and may be used by `side`.
pub(super) fn verify_chain(
    roots: &Arc<RootCertStore>,
    side: Side,
    (leaf, intermediates): (&CertificateDer<'_>, &[CertificateDer<'_>]),
    time: UnixTime,
) -> Result<(), Error> {
    match side {
        Side::Client => WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(&PROVIDER))
            .build()
            .map_err(|error| Error::General(error.to_string()))?
            .verify_client_cert(leaf, intermediates, time)
            .map(drop),
        Side::Server => verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(leaf)?,
            roots,
            intermediates,
            time,
            PROVIDER.signature_verification_algorithms.all,
        ),
    }
}

fn parse(leaf: &CertificateDer<'_>) -> Result<CertificateInfo, Error> {
    CertificateInfo::parse(leaf).map_err(|_| CertificateError::BadEncoding.into())
}

/// The three methods that both verifier traits have in common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

/// The servers that a dialer accepts.
#[derive(Debug)]
pub(super) enum Servers {
    /// Control nodes of this cluster.
    Nodes { roots: Arc<RootCertStore>, cluster: String },
    /// Control nodes of `cluster`. If it is unknown, and for proxies, the host name must match.
    NodesOrHost { roots: Arc<RootCertStore>, cluster: Option<String> },
    /// Servers whose certificate has the host name that was dialed.
    Host { roots: Arc<RootCertStore> },
    /// Control nodes below the CA with this fingerprint, which the server must send along.
    Pinned { fingerprint: String },
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = match self {
            Self::Nodes { roots, .. } | Self::NodesOrHost { roots, .. } | Self::Host { roots } => {
                Arc::clone(roots)
            }
            Self::Pinned { fingerprint: pin } => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(
                    intermediates.iter().filter(|ca| fingerprint(ca) == *pin).cloned(),
                );
                Arc::new(roots)
            }
        };
        verify_chain(&roots, Side::Server, (leaf, intermediates), now)?;
        let identity = parse(leaf)?.identity;
        let is_node_of = |cluster: Option<&String>| {
            let of_cluster = |name| cluster.is_none_or(|cluster| cluster == name);
            let node = identity.as_ref().filter(|node| node.kind == Kind::Node && of_cluster(&node.cluster));
            node.map(drop).ok_or(DENIED)
        };
        match self {
            Self::Nodes { cluster, .. } => is_node_of(Some(cluster))?,
            Self::Pinned { .. } => is_node_of(None)?,
            Self::NodesOrHost { cluster: Some(cluster), .. } if identity.is_some() => {
                is_node_of(Some(cluster))?
            }
            // A CA that names no cluster may serve several.
            Self::NodesOrHost { .. } if identity.is_some() => {
                is_node_of(None)?;
                verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
            }
            Self::NodesOrHost { .. } | Self::Host { .. } => {
                verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// The clients that an acceptor accepts.
pub(super) struct Clients<F> {
    pub roots: Arc<RootCertStore>,
    pub cluster: String,
    pub certificate_required: bool,
    /// A further check of a trusted certificate.
    pub admits: F,
}

impl<F> std::fmt::Debug for Clients<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clients").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl<F: Fn(CertificateInfo) -> bool + Send + Sync> ClientCertVerifier for Clients<F> {
    fn client_auth_mandatory(&self) -> bool {
        self.certificate_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        verify_chain(&self.roots, Side::Client, (leaf, intermediates), now)?;
        let info = parse(leaf)?;
        let foreign = info.cluster.as_ref().is_some_and(|cluster| *cluster != self.cluster);
        if foreign || !(self.admits)(info) { Err(DENIED) } else { Ok(ClientCertVerified::assertion()) }
    }

    verify_signatures!();
}
