//! Private keys, certificate requests, and the keys that encrypt secrets.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use x509_parser::prelude::{FromDer as _, X509CertificationRequest};

use crate::certificate::pem_blocks;
use crate::error::Error;

/// The longest certificate request. One for an RSA key of 8192 bits takes about 3 KiB.
const MAX_REQUEST_BYTES: usize = 16 * 1024;

/// A private key and a PKCS #10 request for its certificate.
#[derive(Clone)]
pub struct KeyRequest {
    /// The private key.
    pub key: String,
    /// The request. It carries only the public key.
    pub request: String,
}

impl KeyRequest {
    /// Generates an ECDSA P-384 key.
    pub fn generate() -> Result<Self, Error> {
        Self::from_key_pair(&generate_key()?)
    }

    /// Creates a request for an existing key. A renewal that keeps the key replaces only one file, and so is atomic.
    pub fn for_key(key: &str) -> Result<Self, Error> {
        Self::from_key_pair(&parse_key(key)?)
    }

    fn from_key_pair(key: &KeyPair) -> Result<Self, Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        Ok(Self { key: key.serialize_pem(), request: params.serialize_request(key)?.pem()? })
    }
}

/// The SHA-256 digest of the public key in a request, after checking the request's signature.
pub fn request_key_digest(request: &str) -> Result<[u8; 32], Error> {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest(&SHA256, &request_key(request)?).as_ref());
    Ok(bytes)
}

/// The SubjectPublicKeyInfo in a request, after checking the request's signature.
pub(crate) fn request_key(request: &str) -> Result<Vec<u8>, Error> {
    let invalid = |why: &dyn std::fmt::Display| Error::Invalid(format!("invalid certificate request: {why}"));
    if request.len() > MAX_REQUEST_BYTES {
        return Err(invalid(&format_args!("it is longer than {MAX_REQUEST_BYTES} bytes")));
    }
    let blocks = pem_blocks(request, "CERTIFICATE REQUEST").map_err(|error| invalid(&error))?;
    let (_, request) = X509CertificationRequest::from_der(&blocks[0]).map_err(|error| invalid(&error))?;
    request.verify_signature().map_err(|error| invalid(&error))?;
    let key = request.certification_request_info.subject_pki.raw;
    rcgen::SubjectPublicKeyInfo::from_der(key).map_err(|error| invalid(&error))?;
    Ok(key.to_vec())
}

/// Generates a key of rcgen's default type, ECDSA P-384.
pub(crate) fn generate_key() -> Result<KeyPair, Error> {
    Ok(KeyPair::generate()?)
}

pub(crate) fn parse_key(pem: &str) -> Result<KeyPair, Error> {
    KeyPair::from_pem(pem).map_err(|_| {
        Error::invalid(
            "expected an unencrypted RSA, ECDSA or Ed25519 key in PKCS #8 format; convert other formats with \
             `openssl pkcs8 -topk8 -nocrypt`",
        )
    })
}

/// The contents of a new `secrets.key`: one line with 32 random bytes in base64.
pub fn generate_secrets_key() -> Result<String, Error> {
    Ok(BASE64_STANDARD.encode(random::<32>()?) + "\n")
}

/// The keys in a `secrets.key`, one a line. There is at least one. The first encrypts, and all decrypt.
pub fn parse_secrets_keys(text: &str) -> Result<Vec<[u8; 32]>, Error> {
    let lines = (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty());
    let keys = lines.map(|(number, line)| {
        let key = BASE64_STANDARD.decode(line).ok().and_then(|bytes| bytes.try_into().ok());
        key.ok_or_else(|| Error::Invalid(format!("line {number} is not a key of 32 bytes in base64")))
    });
    let keys: Vec<_> = keys.collect::<Result<_, _>>()?;
    if keys.is_empty() { Err(Error::invalid("the file has no key")) } else { Ok(keys) }
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| Error::invalid("the system has no source of randomness"))?;
    Ok(bytes)
}
