//! The certificate of `dev --https`, and the variables that make clients trust it.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use sandkeeper_agent::SYSTEM_BUNDLES;
use sandkeeper_pki::{Authority, CertificateInfo, Error, Identity, Profile, files};

/// Clients reject a wildcard directly below a top-level domain, so `localhost` itself cannot be the domain.
pub const DOMAIN: &str = "sandkeeper.localhost";
/// The system's authorities, followed by ours.
const BUNDLE: &str = "bundle.crt";

/// Issues a certificate unless `dir` has a current one, and writes the bundle. The key of the authority is never stored,
/// so nobody can use it for other names.
pub fn prepare(dir: &Path) -> Result<(), Error> {
    let current =
        files::read_optional(dir, files::CERTIFICATE)?.and_then(|pem| CertificateInfo::from_pem(&pem).ok());
    if current.is_none_or(|certificate| certificate.renew_at() < SystemTime::now()) {
        let authority = Authority::generate("dev")?;
        let hosts = [&format!("*.{DOMAIN}"), DOMAIN, "localhost", "127.0.0.1"].map(str::to_owned);
        let issued =
            authority.issue(&Profile::new(Identity::from_path("dev", "node/gateway")?).with_hosts(hosts))?;
        files::write_credentials(dir, authority.certificate_pem(), &issued.certificate, &issued.key)?;
    }
    // A shell that has read `gateway.env` names the bundle itself.
    let chosen = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from).filter(|path| !path.starts_with(dir));
    let mut bundles = chosen.into_iter().chain(SYSTEM_BUNDLES.map(PathBuf::from));
    let system = bundles.find_map(|path| std::fs::read_to_string(path).ok()).unwrap_or_default();
    files::write(dir, BUNDLE, &format!("{system}\n{}", files::read(dir, files::CA)?))
}

/// The variables of OpenSSL, requests, curl and Node.js.
pub fn variables(dir: &Path) -> [(&'static str, String); 4] {
    ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"]
        .map(|name| (name, dir.join(BUNDLE).display().to_string()))
}
