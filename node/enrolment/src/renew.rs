//! Renews a certificate, follows the cluster's CA, and joins again if the certificate is rejected.

use std::path::Path;
use std::time::{Duration, SystemTime};

use humantime::format_rfc3339_seconds;
use rustix::fs::{Access, access};
use sandkeeper_async::blocking;
use sandkeeper_pki::{CertificateInfo, Error, KeyRequest, Kind, certificates_from_pem, files};
use sandkeeper_proto::v1;
use sandkeeper_transport::tls::{Credentials, Dialer};
use tokio::time::sleep;
use tonic::metadata::AsciiMetadataValue;
use tracing::{info, warn};

use crate::call::{Cause, Failure, client};
use crate::join::{Enrolment, is_final};

/// The time between two checks is a tenth of the certificate's lifetime, within these bounds.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(200);
const LONGEST_INTERVAL: Duration = Duration::from_mins(1);
/// The longest pause after a failed check.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A renewal is early by up to this share of the lifetime, so that a fleet does not renew all at once.
const JITTER: f64 = 0.05;
/// How long a server may take to show its certificate.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the certificate in a TLS directory current.
#[derive(Debug)]
pub struct Renewal {
    enrolment: Enrolment,
    credentials: Credentials,
    /// The share of the lifetime by which this process renews early.
    early_share: f64,
    /// Selects the node that is asked first. It stays while that node responds, because nodes differ during a rotation.
    first_server: usize,
    /// The last token that was used or refused.
    spent_token: Option<AsciiMetadataValue>,
    /// The warnings that were logged since the last success. Each is logged once.
    logged: Vec<&'static str>,
}

impl Renewal {
    /// For the credentials that `enrolment` has returned.
    pub fn new(enrolment: Enrolment, credentials: Credentials) -> Self {
        let early_share = rand::random_range(0.0..JITTER);
        let first_server = rand::random::<u16>().into();
        Self { enrolment, credentials, early_share, first_server, spent_token: None, logged: Vec::new() }
    }

    /// Never returns. `servers` gives the API addresses of the control nodes.
    pub async fn run(mut self, servers: impl Fn() -> Vec<String>) {
        loop {
            let is_healthy = self.check(&servers()).await;
            let interval =
                (self.credentials.certificate().lifetime() / 10).clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL);
            sleep(if is_healthy { interval } else { interval.min(RETRY_INTERVAL) }).await;
        }
    }

    /// Does the work that is due. Returns whether it succeeded.
    async fn check(&mut self, servers: &[String]) -> bool {
        let credentials = self.credentials.clone();
        // If the files cannot be loaded, somebody may be replacing them.
        let renews_here = blocking(move || credentials.reload().is_ok() && is_renewable(&credentials)).await;
        if !renews_here && self.enrolment.kind == Kind::Agent && self.is_due() {
            let reason = "it is from another CA, or its directory is read-only or inconsistent";
            self.warn_once("the certificate must be replaced by hand", reason);
        }
        if !renews_here && self.enrolment.token.is_none() {
            return true;
        }
        let servers = &self.without_itself(servers).await;
        let mut failures = Vec::new();
        for _ in servers {
            let server = &servers[self.first_server % servers.len()];
            match self.check_with(server, renews_here).await {
                Ok(()) if !renews_here => return true,
                Ok(()) => {
                    self.logged.clear();
                    return true;
                }
                Err(failure) => failures.push(failure.at(server)),
            }
            self.first_server = self.first_server.wrapping_add(1);
        }
        let failure = Failure::most_informative(failures);
        if renews_here && self.is_due() {
            self.warn_once("cannot renew the certificate", &failure.to_string());
        }
        if failure.cause >= Cause::Untrusted || self.credentials.expires() <= SystemTime::now() {
            self.join_again(servers).await;
        }
        false
    }

    /// A control node accepts its own certificate even if the others do not, so it asks them if there are any.
    async fn without_itself(&self, servers: &[String]) -> Vec<String> {
        let mut others = Vec::new();
        if self.enrolment.kind == Kind::Node {
            let dialer = Dialer::member(self.credentials.clone());
            let own = self.credentials.certificate();
            for server in servers {
                let found = dialer.probe(server, PROBE_TIMEOUT).await.ok().and_then(|info| info.certificate);
                if found.is_none_or(|found| found.identity != own.identity) {
                    others.push(server.clone());
                }
            }
        }
        if others.is_empty() { servers.to_vec() } else { others }
    }

    fn is_due(&self) -> bool {
        let certificate = self.credentials.certificate();
        certificate.renew_at() <= SystemTime::now() + certificate.lifetime().mul_f64(self.early_share)
    }

    /// Checks that `server` accepts the certificate. If `renews_here`, also updates the directory.
    async fn check_with(&self, server: &str, renews_here: bool) -> Result<(), Failure> {
        let mut client = client(server, &Dialer::member(self.credentials.clone()))?;
        let trust = client.get_trust(v1::GetTrustRequest {}).await?.into_inner();
        if !renews_here {
            return Ok(());
        }
        // The control nodes are the source of the CA bundle, so theirs is left to the operator.
        if self.enrolment.kind == Kind::Agent && trust.ca != self.credentials.ca_pem() {
            let credentials = self.credentials.clone();
            blocking(move || replace(&credentials, files::CA, &credentials.ca_pem(), &trust.ca)).await?;
            info!(server, "updated the CA certificates");
        }
        if !self.is_due() && !self.has_old_issuer(&trust.issuer)? {
            return Ok(());
        }
        let credentials = self.credentials.clone();
        let old = self.credentials.certificate_pem();
        let dir = self.enrolment.dir.clone();
        let key = blocking(move || KeyRequest::for_key(&files::read(&dir, files::KEY)?)).await?;
        let request = v1::RenewCertificateRequest { certificate_request: key.request };
        let new = client.renew_certificate(request).await?.into_inner().certificate;
        credentials.verify(&new)?;
        blocking(move || replace(&credentials, files::CERTIFICATE, &old, &new)).await?;
        info!(server, expires = %format_rfc3339_seconds(self.credentials.expires()), "renewed the certificate");
        Ok(())
    }

    /// Whether the cluster has moved to another root, or away from an intermediate that expires before the certificate.
    fn has_old_issuer(&self, issuer: &str) -> Result<bool, Error> {
        let certificate = self.credentials.certificate();
        if issuer.is_empty() || CertificateInfo::from_pem(issuer)?.subject == certificate.issuer {
            return Ok(false);
        }
        Ok(root_name(issuer)? != root_name(&self.credentials.certificate_pem())?
            || self.credentials.expires() < certificate.not_after)
    }

    /// Joins with the token, unless it has been tried.
    async fn join_again(&mut self, servers: &[String]) {
        let Some(source) = self.enrolment.token.clone() else { return };
        let token = match blocking(move || source.read()).await {
            Ok(token) if self.spent_token.as_ref() == Some(&token.bearer) => return,
            Ok(token) => token,
            Err(error) => return self.warn_once("cannot join the cluster again", &error.to_string()),
        };
        match self.enrolment.try_join(&token, servers).await {
            Ok(Ok(())) => self.spent_token = Some(token.bearer),
            Ok(Err(failures)) if is_final(&failures) => {
                self.spent_token = Some(token.bearer);
                let error = Failure::most_informative(failures).to_string();
                warn!(error, "the join token cannot replace the certificate; provide a new token");
            }
            Ok(Err(failures)) => {
                self.warn_once(
                    "cannot join the cluster yet; retrying",
                    &Failure::most_informative(failures).to_string(),
                );
            }
            Err(error) => self.warn_once("cannot store a new certificate", &error.to_string()),
        }
    }

    fn warn_once(&mut self, message: &'static str, reason: &str) {
        if !self.logged.contains(&message) {
            self.logged.push(message);
            warn!(reason, expires = %format_rfc3339_seconds(self.credentials.expires()), "{message}");
        }
    }
}

/// Whether the certificate is renewed here. A control node with the issuer's key signs its own. Blocks.
fn is_renewable(credentials: &Credentials) -> bool {
    let dir = credentials.dir();
    let signs_its_own = credentials.identity().kind == Kind::Node && dir.join(files::ISSUER_KEY).exists();
    credentials.certificate().issued_by_sandkeeper && is_writable(dir) && !signs_its_own
}

/// The mode counts for root too, so that an operator can opt out. Blocks.
fn is_writable(dir: &Path) -> bool {
    access(dir, Access::WRITE_OK).is_ok() && dir.metadata().is_ok_and(|found| !found.permissions().readonly())
}

/// Replaces one file and loads it. The old contents come back if the new ones cannot be used. Blocks.
fn replace(credentials: &Credentials, name: &str, old: &str, new: &str) -> Result<(), Error> {
    let dir = credentials.dir();
    let has_changed = credentials.reload()?;
    if has_changed || files::read(dir, name)? != old {
        return Err(Error::invalid("somebody else is changing the files").in_file(dir));
    }
    files::write(dir, name, new)?;
    credentials.reload().map(drop).or_else(|error| files::write(dir, name, old).and(Err(error)))
}

/// The name of the root that a chain leads to.
fn root_name(chain: &str) -> Result<String, Error> {
    let top = certificates_from_pem(chain)?.pop().unwrap_or_default();
    Ok(CertificateInfo::parse(&top)?.issuer)
}
