//! The authority with which agents decrypt the requests of sandboxes. It is unrelated to the cluster's own CA, and its
//! certificates carry no identity.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};

use crate::authority::{Issued, MAX_COMMON_NAME_CHARS, host_name};
use crate::certificate::{CertificateInfo, certificates_from_pem};
use crate::error::Error;
use crate::keys::{generate_key, parse_key, random};

/// The lifetime of the authority, which cannot be replaced while a sandbox trusts it.
const LIFETIME: Duration = Duration::from_hours(20 * 365 * 24);
/// The clock of a sandbox may be behind.
const BACKDATING: Duration = Duration::from_hours(24);

/// Issues certificates for the servers whose requests get headers.
pub struct InterceptionAuthority {
    issuer: Issuer<'static, KeyPair>,
    info: CertificateInfo,
}

impl InterceptionAuthority {
    /// Generates the certificate and the key of a new authority.
    pub fn generate() -> Result<Issued, Error> {
        let key = generate_key()?;
        let now = SystemTime::now();
        let name = format!("Sandkeeper egress proxy {}", hex::encode(random::<4>()?));
        let mut params = params(&name, now - BACKDATING, now + LIFETIME)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Issued { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
    }

    /// Reads what [`Self::generate`] has returned.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, Error> {
        let der = certificates_from_pem(certificate)?.swap_remove(0);
        let info = CertificateInfo::parse(&der)?;
        Ok(Self { issuer: Issuer::from_ca_cert_der(&der.into(), parse_key(key)?)?, info })
    }

    /// Generates a key, and a server certificate for `host` that is valid as long as the authority.
    pub fn issue(&self, host: &str) -> Result<Issued, Error> {
        let key = generate_key()?;
        let mut params = params(host, self.info.not_before, self.info.not_after)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.subject_alt_names = vec![host_name(host)?];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        Ok(Issued { certificate: params.signed_by(&key, &self.issuer)?.pem(), key: key.serialize_pem() })
    }
}

fn params(name: &str, not_before: SystemTime, not_after: SystemTime) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::default();
    params.not_before = not_before.into();
    params.not_after = not_after.into();
    // The first byte keeps the number positive.
    params.serial_number = Some([&[1][..], &random::<15>()?].concat().into());
    params.distinguished_name = DistinguishedName::new();
    let name: String = name.chars().take(MAX_COMMON_NAME_CHARS).collect();
    params.distinguished_name.push(DnType::CommonName, name);
    // OpenSSL's strict mode, which is the default of Python 3.13, requires it.
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificate::decode;

    #[test]
    fn a_server_certificate_is_signed_for_its_host_and_has_no_identity() {
        let root = InterceptionAuthority::generate().unwrap();
        let authority = InterceptionAuthority::from_pem(&root.certificate, &root.key).unwrap();
        let leaf = authority.issue("api.example.com").unwrap();
        let [root, leaf] =
            [root, leaf].map(|issued| certificates_from_pem(&issued.certificate).unwrap().remove(0));
        decode(&leaf).unwrap().verify_signature(Some(decode(&root).unwrap().public_key())).unwrap();
        let info = CertificateInfo::parse(&leaf).unwrap();
        assert_eq!(
            (info.hosts, info.is_ca, info.identity),
            (vec!["api.example.com".to_owned()], false, None)
        );
        assert_eq!(info.not_after, authority.info.not_after);
    }
}
