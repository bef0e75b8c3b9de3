//! Issuing certificates.

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SubjectPublicKeyInfo,
};
use sandkeeper_system::unix_time;

use crate::certificate::{CertificateInfo, MAX_BACKDATING, SERIAL_PREFIX, certificates_from_pem, decode};
use crate::error::Error;
use crate::files;
use crate::identity::{Identity, Kind, SCHEME, check_cluster};
use crate::keys::{generate_key, parse_key, random, request_key};

const YEAR: Duration = Duration::from_hours(365 * 24);

/// The lifetime of a certificate unless another is chosen.
pub const DEFAULT_LIFETIME: Duration = YEAR;
const CA_LIFETIME: Duration = YEAR.saturating_mul(10);
const MAX_LIFETIME: Duration = YEAR.saturating_mul(100);
const MAX_HOSTS: usize = 64;
/// Has the certificates and the key of an issuer while [`Authority::replace`] writes their own files.
const PENDING_ISSUER: &str = "issuer.pending";
/// The limit of a common name in RFC 5280.
pub(crate) const MAX_COMMON_NAME_CHARS: usize = 64;

/// What to put into a certificate.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Profile {
    /// The holder.
    pub identity: Identity,
    /// The host names and IP addresses of a control node. Other holders have none.
    pub hosts: Vec<String>,
    /// How long the certificate is valid from now.
    pub lifetime: Duration,
    /// See [`CertificateInfo::enrolled`].
    pub enrolled: SystemTime,
}

impl Profile {
    /// A first certificate, with no hosts and the default lifetime.
    pub fn new(identity: Identity) -> Self {
        Self { identity, hosts: Vec::new(), lifetime: DEFAULT_LIFETIME, enrolled: SystemTime::now() }
    }

    /// The successor of a certificate: the same identity, hosts, lifetime and enrolment time.
    pub fn renewal_of(certificate: &CertificateInfo) -> Result<Self, Error> {
        let identity = certificate.identity.clone();
        let identity = identity.ok_or_else(|| Error::invalid("the certificate has no identity"))?;
        let hosts = if identity.kind == Kind::Node { certificate.hosts.clone() } else { Vec::new() };
        let lifetime = certificate.lifetime().min(MAX_LIFETIME);
        Ok(Self { identity, hosts, lifetime, enrolled: certificate.enrolled })
    }

    /// Sets the hosts.
    pub fn with_hosts(self, hosts: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { hosts: hosts.into_iter().map(Into::into).collect(), ..self }
    }

    /// Sets the lifetime.
    pub fn with_lifetime(self, lifetime: Duration) -> Self {
        Self { lifetime, ..self }
    }

    /// Checks that a certificate can be issued with this profile.
    pub fn validate(&self) -> Result<(), Error> {
        self.params().map(drop)
    }

    fn params(&self) -> Result<CertificateParams, Error> {
        let Self { identity, hosts, .. } = self;
        // The fields of an identity are public, so it may not have been parsed.
        if Identity::from_path(&identity.cluster, &identity.path())? != *identity {
            return Err(Error::Invalid(format!("the identity {identity} is ambiguous")));
        }
        let mut params = base_params(&identity.path(), identity.to_string(), self.lifetime, self.enrolled)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if identity.kind == Kind::Node {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        } else if !hosts.is_empty() {
            return Err(Error::invalid("only the certificate of a control node can have hosts"));
        }
        if hosts.len() > MAX_HOSTS {
            return Err(Error::Invalid(format!("a certificate can have at most {MAX_HOSTS} hosts")));
        }
        for host in hosts {
            params.subject_alt_names.push(host_name(host)?);
        }
        Ok(params)
    }
}

/// A new certificate with its key.
#[derive(Clone)]
pub struct Issued {
    /// The certificate, followed by its intermediates.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

/// A root or intermediate CA with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    info: CertificateInfo,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("subject", &self.info.subject).finish_non_exhaustive()
    }
}

impl Authority {
    /// Generates a root CA for the cluster name `cluster`, valid for ten years.
    pub fn generate(cluster: &str) -> Result<Self, Error> {
        let key = generate_key()?;
        let certificate = ca_params(cluster, "root", BasicConstraints::Unconstrained)?.self_signed(&key)?;
        Self::new(certificate.pem(), key)
    }

    /// Generates an intermediate CA below this one. It can sign certificates, but no further CAs.
    pub fn intermediate(&self) -> Result<Self, Error> {
        let cluster =
            self.info.cluster.as_ref().ok_or_else(|| Error::invalid("the CA has no cluster name"))?;
        let key = generate_key()?;
        let certificate =
            self.sign(&ca_params(cluster, "issuer", BasicConstraints::Constrained(0))?, &key)?;
        Self::new(certificate, key)
    }

    /// Reads a CA certificate, which its intermediates may follow, and its key in PKCS #8 format.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, Error> {
        Self::new(certificate.to_owned(), parse_key(key)?)
    }

    /// Reads `issuer.crt` and `issuer.key`. Returns `None` if the directory has no `issuer.key`.
    pub fn load(dir: &Path) -> Result<Option<Self>, Error> {
        Self::load_files(dir).or_else(|error| {
            // A replacement is in progress, or was interrupted between the two files.
            let Ok(Some(pending)) = files::read_optional(dir, PENDING_ISSUER) else { return Err(error) };
            let Some((key, certificate)) = pending.split_once("\n\n") else { return Err(error) };
            Self::from_pem(certificate, key).map(Some)
        })
    }

    fn load_files(dir: &Path) -> Result<Option<Self>, Error> {
        let Some(key) = files::read_optional(dir, files::ISSUER_KEY)? else { return Ok(None) };
        let key = parse_key(&key).map_err(|error| error.in_file(&dir.join(files::ISSUER_KEY)))?;
        let authority = Self::new(files::read(dir, files::ISSUER_CERTIFICATE)?, key);
        authority.map(Some).map_err(|error| error.in_file(&dir.join(files::ISSUER_CERTIFICATE)))
    }

    /// Writes `issuer.crt` and `issuer.key`.
    pub fn save(&self, dir: &Path) -> Result<(), Error> {
        files::write(dir, files::ISSUER_CERTIFICATE, &self.certificate)?;
        files::write(dir, files::ISSUER_KEY, &self.key_pem())
    }

    /// Like [`Self::save`], for a directory that is in use. [`Self::load`] finds a usable issuer even after a crash.
    pub fn replace(&self, dir: &Path) -> Result<(), Error> {
        files::write(dir, PENDING_ISSUER, &format!("{}\n\n{}", self.key_pem().trim(), self.certificate))?;
        self.save(dir)?;
        let path = dir.join(PENDING_ISSUER);
        std::fs::remove_file(&path).map_err(|error| Error::File { action: "remove", path, error })
    }

    /// Certifies another root of this crate, so that whoever trusts this CA also accepts the certificates below that one.
    pub fn cross_sign(&self, root: &Self) -> Result<String, Error> {
        let cluster =
            root.info.cluster.as_ref().ok_or_else(|| Error::invalid("the CA has no cluster name"))?;
        let mut params = ca_params(cluster, "root", BasicConstraints::Unconstrained)?;
        // Verifiers find an issuer by its name and its key, so both must be those of the root.
        let name =
            root.info.subject.strip_prefix("CN=").ok_or_else(|| Error::invalid("the root has no name"))?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        self.sign(&params, root.issuer.key())
    }

    fn new(certificate: String, key: KeyPair) -> Result<Self, Error> {
        let der = certificates_from_pem(&certificate)?.swap_remove(0);
        let info = CertificateInfo::parse(&der)?;
        if !info.is_ca {
            return Err(Error::invalid("the certificate is not a CA certificate"));
        }
        if *decode(&der)?.public_key().subject_public_key.data != *key.der_bytes() {
            return Err(Error::invalid("the CA certificate does not match its private key"));
        }
        Ok(Self { issuer: Issuer::from_ca_cert_der(&der.into(), key)?, certificate, info })
    }

    /// The CA's certificate, followed by its intermediates.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate
    }

    /// The CA's private key.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// The contents of the CA's certificate.
    pub fn info(&self) -> &CertificateInfo {
        &self.info
    }

    /// Generates a key and issues its certificate.
    pub fn issue(&self, profile: &Profile) -> Result<Issued, Error> {
        let key = generate_key()?;
        Ok(Issued { certificate: self.sign(&profile.params()?, &key)?, key: key.serialize_pem() })
    }

    /// Generates a key and a certificate that only serves HTTPS for the profile's hosts. It authenticates no client, and
    /// its identity keeps Sandkeeper's clients from taking its holder for a control node on the same host.
    pub fn issue_for_https(&self, profile: &Profile) -> Result<Issued, Error> {
        let mut params = Profile { hosts: Vec::new(), ..profile.clone() }.params()?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        for host in &profile.hosts {
            params.subject_alt_names.push(host_name(host)?);
        }
        let key = generate_key()?;
        Ok(Issued { certificate: self.sign(&params, &key)?, key: key.serialize_pem() })
    }

    /// Issues a certificate for the public key in a PKCS #10 request, and returns it with its intermediates. Everything
    /// else in the request is ignored.
    pub fn sign_request(&self, request: &str, profile: &Profile) -> Result<String, Error> {
        self.sign(&profile.params()?, &SubjectPublicKeyInfo::from_der(&request_key(request)?)?)
    }

    /// Issues the successor of a certificate for the same key. The caller must trust `certificate`.
    pub fn renew(&self, certificate: &str) -> Result<String, Error> {
        let der = certificates_from_pem(certificate)?.swap_remove(0);
        let profile = Profile::renewal_of(&CertificateInfo::parse(&der)?)?;
        self.sign(&profile.params()?, &SubjectPublicKeyInfo::from_der(decode(&der)?.public_key().raw)?)
    }

    fn sign(&self, params: &CertificateParams, key: &impl PublicKeyData) -> Result<String, Error> {
        if self.info.not_after < SystemTime::now() {
            return Err(Error::Invalid(format!("the CA {} has expired; rotate it", self.info.subject)));
        }
        let is_root = self.info.subject == self.info.issuer;
        Ok(params.signed_by(key, &self.issuer)?.pem() + if is_root { "" } else { &self.certificate })
    }
}

fn ca_params(cluster: &str, purpose: &str, depth: BasicConstraints) -> Result<CertificateParams, Error> {
    check_cluster(cluster)?;
    // Verifiers find an issuer by its name, so the old and the new CA of a rotation need different names.
    let name = format!("Sandkeeper {purpose} {} {cluster}", hex::encode(random::<4>()?));
    let mut params = base_params(&name, format!("{SCHEME}{cluster}"), CA_LIFETIME, SystemTime::now())?;
    params.is_ca = IsCa::Ca(depth);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn base_params(
    name: &str,
    uri: String,
    lifetime: Duration,
    enrolled: SystemTime,
) -> Result<CertificateParams, Error> {
    if !(Duration::from_secs(1)..=MAX_LIFETIME).contains(&lifetime) {
        return Err(Error::invalid("the lifetime of a certificate must be between 1 second and 100 years"));
    }
    let now = SystemTime::now();
    let mut params = CertificateParams::default();
    params.not_before = (now - Duration::from_secs(lifetime.as_secs() / 10).min(MAX_BACKDATING)).into();
    params.not_after = (now + Duration::from_secs(lifetime.as_secs())).into();
    let serial = [&SERIAL_PREFIX[..], &unix_time::to_nanos(enrolled).to_be_bytes(), &random::<8>()?].concat();
    params.serial_number = Some(serial.into());
    params.distinguished_name = DistinguishedName::new();
    let name: String = name.chars().take(MAX_COMMON_NAME_CHARS).collect();
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

pub(crate) fn host_name(host: &str) -> Result<SanType, Error> {
    if let Ok(ip) = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
        return Ok(SanType::IpAddress(ip));
    }
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    if name.len() > 253 || !name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label) {
        return Err(Error::Invalid(format!("{host:?} is not a host name or an IP address")));
    }
    Ok(SanType::DnsName(name.try_into()?))
}
