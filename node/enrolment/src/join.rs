//! Exchanges a join token for a certificate.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use sandkeeper_async::{Backoff, blocking};
use sandkeeper_pki::{CertificateInfo, Error, KeyRequest, Kind, files};
use sandkeeper_proto::v1;
use sandkeeper_transport::tls::Credentials;
use tokio::time::sleep;
use tonic::Request;
use tracing::{info, warn};

use crate::call::{Cause, Failure, client};
use crate::error::EnrolmentError;
use crate::token::{JoinToken, TokenSource};

/// The key of an unfinished join. The cluster lets the same key use a token again.
const PENDING_KEY: &str = "join.key";
/// The files that a control node receives beside its certificate.
const NODE_FILES: [&str; 4] =
    [files::ISSUER_CERTIFICATE, files::ISSUER_KEY, files::SECRETS_KEY, files::SIGNING_KEY];
/// The pause after the first round of attempts. It doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
/// A refusal is final when it has ended this many rounds, because a follower may not have a new token yet.
const MAX_REFUSALS: u32 = 3;

/// The holder of a TLS directory, and its means to fill it.
#[derive(Clone, Debug)]
pub struct Enrolment {
    pub(crate) dir: PathBuf,
    pub(crate) kind: Kind,
    id: String,
    hosts: Vec<String>,
    pub(crate) token: Option<TokenSource>,
}

impl Enrolment {
    /// For the agent with this ID.
    pub fn agent(dir: PathBuf, id: String, token: Option<TokenSource>) -> Self {
        Self { dir, kind: Kind::Agent, id, hosts: Vec::new(), token }
    }

    /// For the control node with this name, which clients reach at `hosts`.
    pub fn node(dir: PathBuf, name: String, hosts: Vec<String>, token: Option<TokenSource>) -> Self {
        Self { dir, kind: Kind::Node, id: name, hosts, token }
    }

    /// Loads the TLS directory. If it has no certificate, joins through `servers` first, and waits for as long as they
    /// are unreachable. An expired certificate is returned if the token cannot replace it at once.
    pub async fn credentials(&self, servers: &[String]) -> Result<Credentials, EnrolmentError> {
        let credentials = match self.load().await {
            Ok(credentials) => credentials,
            Err(error) => {
                let Some(source) = self.token.clone() else { return Err(error.into()) };
                info!(reason = %error, "there is no usable certificate; joining with the token");
                self.join(&blocking(move || source.read()).await?, servers, true).await?;
                self.load().await?
            }
        };
        self.check_holder(&credentials)?;
        let Some(source) = self.token.clone().filter(|_| credentials.expires() <= SystemTime::now()) else {
            return Ok(credentials);
        };
        let joined = async { self.join(&blocking(move || source.read()).await?, servers, false).await };
        if let Err(error) = joined.await {
            warn!(%error, "the certificate has expired, and the join token did not replace it");
        }
        Ok(self.load().await?)
    }

    async fn load(&self) -> Result<Credentials, Error> {
        let dir = self.dir.clone();
        blocking(move || Credentials::load(&dir)).await
    }

    fn check_holder(&self, credentials: &Credentials) -> Result<(), Error> {
        let Self { kind, id, .. } = self;
        let holder = credentials.identity();
        let is_this_process = holder.kind == *kind && holder.id == *id;
        if is_this_process || (*kind == Kind::Agent && holder.speaks_for(id)) {
            return Ok(());
        }
        let problem = format!("the certificate is for {}, but this process is {kind}/{id}", holder.path());
        Err(Error::Invalid(format!("{problem}; correct the name, or use another --tls-dir"))
            .in_file(&self.dir))
    }

    /// Joins and fills the TLS directory. `waits`: keeps trying while the cluster is unreachable.
    async fn join(&self, token: &JoinToken, servers: &[String], waits: bool) -> Result<(), EnrolmentError> {
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        let mut refusals = 0;
        let mut logged = String::new();
        loop {
            let Err(failures) = self.try_join(token, servers).await? else { return Ok(()) };
            let is_final = is_final(&failures);
            refusals += u32::from(is_final);
            let failure = Failure::most_informative(failures);
            if refusals == MAX_REFUSALS || !waits {
                let advice = match failure.cause {
                    Cause::Untrusted => "; the token may be for another cluster, so check --servers",
                    _ => "",
                };
                return Err(EnrolmentError::Refused(format!("{failure}{advice}")));
            }
            if !is_final && logged != failure.to_string() {
                logged = failure.to_string();
                warn!(error = logged, "cannot join the cluster yet; retrying");
            }
            sleep(backoff.advance().mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }

    /// Asks each node once, until one issues the certificate. The inner error has the failure of each node.
    pub(crate) async fn try_join(
        &self,
        token: &JoinToken,
        servers: &[String],
    ) -> Result<Result<(), Vec<Failure>>, EnrolmentError> {
        let dir = self.dir.clone();
        let KeyRequest { key, request } = blocking(move || pending_key(&dir)).await?;
        let message =
            v1::JoinRequest { id: self.id.clone(), certificate_request: request, hosts: self.hosts.clone() };
        let mut failures = Vec::new();
        for server in servers {
            let mut request = Request::new(message.clone());
            request.metadata_mut().insert("authorization", token.bearer.clone());
            let call = async { Ok::<_, Failure>(client(server, &token.dialer)?.join(request).await?) };
            match call.await {
                Ok(response) => {
                    let this = self.clone();
                    blocking(move || this.store(response.get_ref(), &key)).await?;
                    info!(server, dir = %self.dir.display(), "joined the cluster and received a certificate");
                    return Ok(Ok(()));
                }
                Err(failure) => failures.push(failure.at(server)),
            }
        }
        Ok(Err(failures))
    }

    /// Writes the certificate last, and then removes the pending key. Blocks.
    fn store(&self, response: &v1::JoinResponse, key: &str) -> Result<(), Error> {
        if CertificateInfo::from_pem(&response.certificate)?
            .identity
            .is_none_or(|found| found.kind != self.kind)
        {
            return Err(Error::Invalid(format!(
                "the cluster sent a certificate without the role {}",
                self.kind
            )));
        }
        for name in NODE_FILES {
            if let Some(contents) = response.files.get(name) {
                files::write(&self.dir, name, contents)?;
            }
        }
        files::write_credentials(&self.dir, &response.ca, &response.certificate, key)?;
        let path = self.dir.join(PENDING_KEY);
        std::fs::remove_file(&path).map_err(|error| Error::File { action: "remove", path, error })
    }
}

/// Whether the failures of one round show that the token cannot work.
pub(crate) fn is_final(failures: &[Failure]) -> bool {
    failures.iter().any(|failure| failure.cause == Cause::Rejected)
        || (!failures.is_empty() && failures.iter().all(|failure| failure.cause != Cause::Transient))
}

/// The key of an earlier attempt, or else a new one, which is stored before it is used. Blocks.
fn pending_key(dir: &Path) -> Result<KeyRequest, Error> {
    let stored = files::read_optional(dir, PENDING_KEY)?;
    // A crash may have left the key of a finished join. That key must not outlive a revocation.
    let is_finished = Credentials::load(dir).is_ok() && stored == files::read_optional(dir, files::KEY)?;
    if let Some(key) = stored.filter(|_| !is_finished) {
        return KeyRequest::for_key(&key).map_err(|error| error.in_file(&dir.join(PENDING_KEY)));
    }
    let new = KeyRequest::generate()?;
    files::write(dir, PENDING_KEY, &new.key)?;
    Ok(new)
}
