//! Loads this node's certificate, and renews it if the node holds the issuer's key.

use std::path::Path;
use std::time::{Duration, SystemTime};

use sandkeeper_async::try_blocking;
use sandkeeper_pki::{Authority, CertificateInfo, Error, Kind, files};
use sandkeeper_transport::tls::Credentials;
use tokio::time::sleep;
use tracing::{info, warn};

/// How often the node checks whether its certificate is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reads and checks the TLS directory of the node `name`. This blocks.
pub(super) fn load(dir: &Path, name: &str) -> Result<Credentials, Error> {
    replace_future_certificate(dir)?;
    let credentials = Credentials::load(dir)?;
    let invalid = |message| Error::Invalid(message).in_file(&dir.join(files::CERTIFICATE));
    let identity = credentials.identity();
    if identity.kind != Kind::Node || identity.id != name {
        return Err(invalid(format!(
            "the certificate is for {}, but this node needs one for node/{name}; correct --tls-dir or --name",
            identity.path()
        )));
    }
    // Only the error matters: an unusable issuer is reported at the start, and not at the first renewal.
    Authority::load(dir)?;
    if credentials.expires() < SystemTime::now() && !renew_if_due(&credentials)? {
        return Err(invalid(format!(
            "the certificate or its CA expired at {}; issue a new one with `sandkeeper tls issue`",
            humantime::format_rfc3339_seconds(credentials.expires())
        )));
    }
    Ok(credentials)
}

/// Replaces a certificate that the node has issued to itself while its clock was ahead. Nobody would accept it.
fn replace_future_certificate(dir: &Path) -> Result<(), Error> {
    // Loading the directory reports these errors with more detail.
    let Ok(pem) = files::read(dir, files::CERTIFICATE) else { return Ok(()) };
    let Ok(certificate) = CertificateInfo::from_pem(&pem) else { return Ok(()) };
    let now = SystemTime::now();
    if certificate.not_before <= now || !certificate.issued_by_sandkeeper {
        return Ok(());
    }
    // If the issuer is from the future too, the clock is behind, and the certificate is right.
    let issuer = Authority::load(dir)?.filter(|issuer| issuer.info().is_valid_at(now));
    if let Some(issuer) = issuer.filter(|issuer| issuer.info().subject == certificate.issuer) {
        files::write(dir, files::CERTIFICATE, &issuer.renew(&pem)?)?;
        info!("replaced this node's certificate, which was not valid yet");
    }
    Ok(())
}

/// Renews the certificate whenever it is due. It never returns.
pub(super) async fn keep_renewing(credentials: &Credentials) {
    let mut logged = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let credentials = credentials.clone();
        let Ok(renewed) = try_blocking(move || renew_if_due(&credentials)).await else { continue };
        let error = renewed.err().map(|error| error.to_string());
        if error.is_some() && error != logged {
            warn!(error, "cannot renew this node's certificate; retrying");
        }
        logged = error;
    }
}

/// Returns whether it renewed the certificate. The key is kept, so only one file changes.
fn renew_if_due(credentials: &Credentials) -> Result<bool, Error> {
    let dir = credentials.dir();
    if SystemTime::now() < credentials.certificate().not_before {
        replace_future_certificate(dir)?;
    }
    // Somebody may be replacing the files, and the reload task reports an error that lasts.
    if credentials.reload().is_err() || !credentials.certificate().issued_by_sandkeeper {
        return Ok(false);
    }
    let current = credentials.certificate();
    let Some(issuer) = Authority::load(dir)? else { return Ok(false) };
    // A certificate that the issuer's own root signed is as good as one of the issuer.
    let same_ca = [&issuer.info().subject, &issuer.info().issuer].contains(&&current.issuer);
    if same_ca && SystemTime::now() < current.renew_at() {
        return Ok(false);
    }
    let renewed = issuer.renew(&credentials.certificate_pem())?;
    credentials.verify(&renewed).map_err(|error| {
        Error::Invalid(format!("{error}; add the root of {} to {}", files::ISSUER_CERTIFICATE, files::CA))
    })?;
    files::write(dir, files::CERTIFICATE, &renewed)?;
    credentials.reload()?;
    info!(issuer = issuer.info().subject, "renewed this node's certificate");
    Ok(true)
}

#[cfg(test)]
mod tests {
    use sandkeeper_pki::{Identity, Profile};

    use super::*;

    fn directory(root: &Authority, path: &str, lifetime: Duration) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let profile = Profile::new(Identity::from_path("prod", path).unwrap()).with_lifetime(lifetime);
        let issued = root.issue(&profile).unwrap();
        files::write_credentials(dir.path(), root.certificate_pem(), &issued.certificate, &issued.key)
            .unwrap();
        dir
    }

    #[test]
    fn a_node_needs_its_own_certificate() {
        let root = Authority::generate("prod").unwrap();
        for path in ["node/b", "agent/a"] {
            let error = load(directory(&root, path, Duration::from_hours(1)).path(), "a").unwrap_err();
            assert!(error.to_string().contains(&format!("is for {path}, but")), "{error}");
        }
    }

    #[test]
    fn an_expired_certificate_is_renewed_at_startup_only_with_the_issuer() {
        let root = Authority::generate("prod").unwrap();
        let dir = directory(&root, "node/a", Duration::from_secs(2));
        let expired = Credentials::load(dir.path()).unwrap().certificate();
        std::thread::sleep(Duration::from_secs(2));
        assert!(load(dir.path(), "a").unwrap_err().to_string().contains("expired at"));
        root.save(dir.path()).unwrap();
        let renewed = load(dir.path(), "a").unwrap().certificate();
        assert!(renewed.not_after > expired.not_after);
        assert_eq!(renewed.enrolled, expired.enrolled);
    }

    #[test]
    fn a_cross_signed_issuer_serves_those_who_trust_either_root() {
        let old = Authority::generate("prod").unwrap();
        let new = Authority::generate("prod").unwrap();
        let issuer = new.intermediate().unwrap();
        let chain = issuer.certificate_pem().to_owned() + &old.cross_sign(&new).unwrap();
        let dir = directory(&old, "node/a", Duration::from_hours(1));
        let credentials = load(dir.path(), "a").unwrap();
        Authority::from_pem(&chain, &issuer.key_pem()).unwrap().replace(dir.path()).unwrap();
        assert!(renew_if_due(&credentials).unwrap());
        assert!(!renew_if_due(&credentials).unwrap());
        assert_eq!(credentials.ca_fingerprint(), old.info().fingerprint);
        files::write(dir.path(), files::CA, new.certificate_pem()).unwrap();
        assert_eq!(load(dir.path(), "a").unwrap().ca_fingerprint(), new.info().fingerprint);
    }

    #[test]
    fn a_new_issuer_is_used_only_once_it_is_trusted() {
        let old = Authority::generate("prod").unwrap();
        let new = Authority::generate("prod").unwrap();
        let dir = directory(&old, "node/a", Duration::from_hours(1));
        old.save(dir.path()).unwrap();
        let credentials = load(dir.path(), "a").unwrap();
        assert!(!renew_if_due(&credentials).unwrap());
        new.save(dir.path()).unwrap();
        assert!(renew_if_due(&credentials).unwrap_err().to_string().contains("add the root"));
        files::write(dir.path(), files::CA, &[old.certificate_pem(), new.certificate_pem()].concat())
            .unwrap();
        assert!(renew_if_due(&credentials).unwrap());
        assert_eq!(credentials.certificate().issuer, new.info().subject);
    }
}
