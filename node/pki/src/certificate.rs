//! Reading certificates. Nothing here checks whether a certificate is trusted.

use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use sandkeeper_system::unix_time;
use x509_parser::pem::Pem;
use x509_parser::prelude::{ASN1Time, FromDer as _, GeneralName, X509Certificate};

use crate::error::Error;
use crate::identity::{Identity, SCHEME};

/// Starts the serial numbers that we assign. The enrolment time in Unix nanoseconds and 8 random bytes follow.
pub(crate) const SERIAL_PREFIX: [u8; 4] = *b"SKP1";

/// A new certificate is valid from a tenth of its lifetime ago, and at most this long ago, to allow for clock skew.
pub(crate) const MAX_BACKDATING: Duration = Duration::from_mins(5);

/// The contents of one certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateInfo {
    /// The holder, if the certificate has exactly one `spiffe://` URI and that is a valid identity.
    pub identity: Option<Identity>,
    /// The cluster name in that URI. A CA's URI has only this.
    pub cluster: Option<String>,
    /// When the holder got its first certificate. Renewals inherit it. For another CA's certificate, `not_before`.
    pub enrolled: SystemTime,
    /// Whether an `Authority` of this crate assigned the serial number. Other CAs renew their own certificates.
    pub issued_by_sandkeeper: bool,
    /// The start of the validity period.
    pub not_before: SystemTime,
    /// The end of the validity period.
    pub not_after: SystemTime,
    /// The host names and IP addresses.
    pub hosts: Vec<String>,
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// Whether the certificate may sign others.
    pub is_ca: bool,
    /// See [`fingerprint`].
    pub fingerprint: String,
}

impl CertificateInfo {
    /// Parses a certificate in DER format.
    pub fn parse(der: &[u8]) -> Result<Self, Error> {
        let certificate = decode(der)?;
        let names = certificate.subject_alternative_name().map_err(malformed)?;
        let mut uris = Vec::new();
        let mut hosts = Vec::new();
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::URI(uri) if uri.starts_with(SCHEME) => uris.push(*uri),
                GeneralName::DNSName(host) => hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => hosts.extend(ip_address(bytes).map(|ip| ip.to_string())),
                _ => {}
            }
        }
        // A certificate with several identities is ambiguous, and gets none.
        let uri = if let [uri] = uris[..] { Some(uri) } else { None };
        let not_before = system_time(certificate.validity().not_before);
        let enrolled = enrolment_time(certificate.raw_serial());
        Ok(Self {
            identity: uri.and_then(Identity::from_uri),
            cluster: uri.and_then(|uri| uri[SCHEME.len()..].split('/').next()).map(str::to_owned),
            enrolled: enrolled.unwrap_or(not_before),
            issued_by_sandkeeper: enrolled.is_some(),
            not_before,
            not_after: system_time(certificate.validity().not_after),
            hosts,
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            is_ca: certificate.is_ca(),
            fingerprint: fingerprint(der),
        })
    }

    /// Parses the first certificate of a PEM text, which is the leaf of a chain.
    pub fn from_pem(pem: &str) -> Result<Self, Error> {
        Self::parse(&certificates_from_pem(pem)?[0])
    }

    /// The enrolment time in Unix nanoseconds.
    pub fn enrolled_nanos(&self) -> i64 {
        unix_time::to_nanos(self.enrolled)
    }

    /// The lifetime that the certificate was issued with: its validity period without the backdating.
    pub fn lifetime(&self) -> Duration {
        let period = self.not_after.duration_since(self.not_before).unwrap_or_default();
        period.saturating_sub(backdating_within(period))
    }

    /// Whether `time` is within the validity period.
    pub fn is_valid_at(&self, time: SystemTime) -> bool {
        (self.not_before..self.not_after).contains(&time)
    }

    /// When two thirds of the lifetime have passed.
    pub fn renew_at(&self) -> SystemTime {
        self.not_after - self.lifetime() / 3
    }
}

/// The backdating is a tenth of the lifetime, and so an eleventh of the validity period.
fn backdating_within(period: Duration) -> Duration {
    Duration::from_secs(period.as_secs() / 11).min(MAX_BACKDATING)
}

/// The SHA-256 digest of a certificate in DER format, as 64 lowercase hex digits.
pub fn fingerprint(der: &[u8]) -> String {
    hex::encode(digest(&SHA256, der))
}

/// The certificates of a PEM text in DER format. There is at least one.
pub fn certificates_from_pem(pem: &str) -> Result<Vec<Vec<u8>>, Error> {
    let certificates = pem_blocks(pem, "CERTIFICATE")?;
    certificates.iter().try_for_each(|der| decode(der).map(drop))?;
    Ok(certificates)
}

/// The certificates of a PEM text, each as a text of its own. There is at least one.
pub fn split_certificates(pem: &str) -> Result<Vec<String>, Error> {
    let encode = |der: Vec<u8>| {
        let text = BASE64_STANDARD.encode(der);
        let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
    };
    Ok(certificates_from_pem(pem)?.into_iter().map(encode).collect())
}

/// The contents of the blocks with this label. There is at least one.
pub(crate) fn pem_blocks(pem: &str, label: &str) -> Result<Vec<Vec<u8>>, Error> {
    // The parser reports only the first word of a label.
    let first_word = label.split(' ').next().unwrap_or(label);
    let mut blocks = Vec::new();
    for block in Pem::iter_from_buffer(pem.as_bytes()) {
        let block = block.map_err(|error| Error::Invalid(format!("malformed PEM text: {error}")))?;
        if block.label == label || block.label == first_word {
            blocks.push(block.contents);
        }
    }
    if blocks.is_empty() {
        return Err(Error::Invalid(format!("expected PEM text with a line -----BEGIN {label}-----")));
    }
    Ok(blocks)
}

pub(crate) fn decode(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    Ok(X509Certificate::from_der(der).map_err(malformed)?.1)
}

fn malformed(error: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("malformed certificate: {error}"))
}

fn system_time(time: ASN1Time) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}

fn enrolment_time(serial: &[u8]) -> Option<SystemTime> {
    let (nanos, random) = serial.strip_prefix(&SERIAL_PREFIX)?.split_first_chunk()?;
    (random.len() == 8).then(|| UNIX_EPOCH + Duration::from_nanos(u64::from_be_bytes(*nanos)))
}

fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}
