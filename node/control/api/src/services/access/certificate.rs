//! `CertificateService`: joins, renewals, and the CA bundle.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use sandkeeper_async::try_blocking;
use sandkeeper_control_settings::Config;
use sandkeeper_pki::{
    Authority, CertificateInfo, Identity, Kind, Profile, files, request_key_digest, split_certificates,
};
use sandkeeper_proto::v1::certificate_service_server::CertificateService;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{AccessCommand, AgentId, Command, Digest, Outcome, Rejection, Role, Timestamp};
use sandkeeper_system::unix_time;
use sandkeeper_transport::ConnectionInfo;
use sandkeeper_transport::tls::Credentials;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};
use tracing::info;

use crate::access::Caller;
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::convert::invalid;
use crate::services::status::{RpcResult, fault, rejected};

/// The most calls that read the issuer's files at once. Anybody may call `GetTrust`.
const CONCURRENT_READS: usize = 4;

/// A node's settings for issuing certificates.
#[derive(Debug)]
pub struct Issuing {
    lifetime: Duration,
    secrets_key_file: Option<PathBuf>,
    reads: Semaphore,
}

impl Issuing {
    pub fn new(config: &Config) -> Self {
        let secrets_key_file = config.secrets_key_file.clone();
        Self { lifetime: config.certificate_ttl, secrets_key_file, reads: Semaphore::new(CONCURRENT_READS) }
    }
}

#[sandkeeper_macros::service]
impl CertificateService for Api {
    async fn get_trust(&self, request: Request<v1::GetTrustRequest>) -> RpcResult<v1::GetTrustResponse> {
        let credentials = self.own_credentials()?;
        // This is how the holder of a revoked certificate learns that it must join again.
        if let Some(certificate) =
            request.extensions().get().and_then(|it: &ConnectionInfo| it.certificate.as_ref())
        {
            self.check_not_revoked(certificate)?;
        }
        // A damaged issuer must not hold up the CA bundle. Joins and renewals report it.
        let issuer = self.read_tls_dir(Authority::load).await.ok().flatten();
        let issuer = issuer.as_ref().map_or_default(without_cross_certificate);
        Ok(Response::new(v1::GetTrustResponse { ca: credentials.ca_pem(), issuer }))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> RpcResult<v1::JoinResponse> {
        let Call { actor, deadline, .. } = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let kind = self.joining_kind(&request)?;
        let credentials = self.own_credentials()?;
        let v1::JoinRequest { id, certificate_request, hosts } = request.into_inner();
        let mut profile = join_profile(&credentials.identity().cluster, kind, &id, hosts)?;
        profile.lifetime = self.parts().issuing.lifetime;
        let key = request_digest(&certificate_request)?;
        // Everything that can fail comes before the command, which uses the token up.
        let authority = self.authority().await?;
        self.sign(&authority, &certificate_request, &profile)?;
        let files = if kind == Kind::Node { self.node_files(&authority).await? } else { BTreeMap::new() };
        let membership = self.parts().raft.replica().membership();
        let is_member = membership.nodes().any(|(_, member)| member.name == id);
        let command = Command::Access(Box::new(AccessCommand::Join { id: id.into(), key, is_member }));
        let outcome =
            self.submit(sandkeeper_statemachine::Request { actor, id: None, command }, deadline).await?;
        let Outcome::Joined { enrolled } = outcome else {
            return Err(fault("a join had an unexpected outcome"));
        };
        profile.enrolled = unix_time::from_nanos(enrolled.0);
        let certificate = self.sign(&authority, &certificate_request, &profile)?;
        info!(identity = profile.identity.path(), "issued a certificate for a join token");
        Ok(Response::new(v1::JoinResponse { certificate, ca: credentials.ca_pem(), files }))
    }

    async fn renew_certificate(
        &self,
        request: Request<v1::RenewCertificateRequest>,
    ) -> RpcResult<v1::RenewCertificateResponse> {
        let (Caller::Agent(current) | Caller::Node(current)) = Caller::from_request(&request) else {
            return Err(unauthenticated("a renewal needs the certificate of an agent or a control node"));
        };
        // The connection may be older than the expiry.
        if current.not_after <= SystemTime::now() {
            return Err(unauthenticated("the certificate has expired; join again with a new token"));
        }
        // A renewal inherits the enrolment time, so a revocation that this node has not seen yet covers it too.
        self.check_not_revoked(&current)?;
        if !current.issued_by_sandkeeper {
            return Err(precondition("the certificate is from another CA; renew it there".to_owned()));
        }
        let request = request.into_inner().certificate_request;
        request_digest(&request)?;
        let profile = Profile::renewal_of(&current).map_err(|error| self.cannot_issue(&error))?;
        let profile = profile.with_lifetime(self.parts().issuing.lifetime);
        let certificate = self.sign(&self.authority().await?, &request, &profile)?;
        info!(identity = profile.identity.path(), "renewed a certificate");
        Ok(Response::new(v1::RenewCertificateResponse { certificate, ca: self.own_credentials()?.ca_pem() }))
    }
}

impl Api {
    pub(in crate::services) fn own_credentials(&self) -> Result<&Credentials, Status> {
        self.parts().raft.security().credentials().ok_or_else(|| {
            precondition(format!("node {} has no certificates; restart it with --tls-dir", self.node_name()))
        })
    }

    /// What the caller may join as.
    fn joining_kind<T>(&self, request: &Request<T>) -> Result<Kind, Status> {
        if !request.extensions().get().is_some_and(|connection: &ConnectionInfo| connection.tls) {
            return Err(unauthenticated("joining requires TLS"));
        }
        let role = if let Caller::Client(principal) = Caller::from_request(request) {
            Some(principal.role)
        } else {
            None
        };
        match role {
            Some(Role::JoinAgent) => Ok(Kind::Agent),
            Some(Role::JoinNode) if self.parts().raft.security().is_secured() => Ok(Kind::Node),
            Some(Role::JoinNode) => Err(precondition(
                "a control node receives the cluster's keys, so it can join with a token only after `sandkeeper cluster \
                 secure`; until then, use `sandkeeper tls issue`"
                    .to_owned(),
            )),
            _ => Err(unauthenticated("joining needs a token from `sandkeeper token join`")),
        }
    }

    fn check_not_revoked(&self, certificate: &CertificateInfo) -> Result<(), Status> {
        let Some(identity) = certificate.identity.as_ref().map(Identity::path) else { return Ok(()) };
        let enrolled = Timestamp(certificate.enrolled_nanos());
        if self.parts().raft.replica().look(|view| view.state.is_revoked(&identity, enrolled)) {
            return Err(unauthenticated(&format!("the certificate of {identity} was revoked")));
        }
        Ok(())
    }

    async fn authority(&self) -> Result<Authority, Status> {
        let loaded = self.read_tls_dir(Authority::load).await?;
        loaded.ok_or_else(|| self.cannot_issue(&"its TLS directory has no issuer.key"))
    }

    /// Signs a request, and checks that this node would accept the result.
    fn sign(&self, authority: &Authority, request: &str, profile: &Profile) -> Result<String, Status> {
        let certificate =
            authority.sign_request(request, profile).map_err(|error| self.cannot_issue(&error))?;
        self.own_credentials()?.verify(&certificate).map_err(|error| self.cannot_issue(&error))?;
        Ok(certificate)
    }

    /// The files that a joining control node needs beside its certificate.
    async fn node_files(&self, authority: &Authority) -> Result<BTreeMap<String, String>, Status> {
        let chosen = self.parts().issuing.secrets_key_file.clone();
        let signing_key = self.read_tls_dir(|dir| files::read_optional(dir, files::SIGNING_KEY));
        let secrets = self.read_tls_dir(move |dir| match chosen {
            Some(path) => files::read(Path::new(""), &path.to_string_lossy()).map(Some),
            None => files::read_optional(dir, files::SECRETS_KEY),
        });
        let all = [
            (files::ISSUER_CERTIFICATE, Some(authority.certificate_pem().to_owned())),
            (files::ISSUER_KEY, Some(authority.key_pem())),
            (files::SECRETS_KEY, secrets.await?),
            (files::SIGNING_KEY, signing_key.await?),
        ];
        Ok(all.into_iter().filter_map(|(name, contents)| Some((name.to_owned(), contents?))).collect())
    }

    /// The files are read for each call, so that a new issuer needs no restart.
    async fn read_tls_dir<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Path) -> Result<T, sandkeeper_pki::Error> + Send + 'static,
    ) -> Result<T, Status> {
        let dir = self.own_credentials()?.dir().to_owned();
        let _turn = self.unless_stopped(self.parts().issuing.reads.acquire()).await?;
        let found = try_blocking(move || read(&dir)).await.map_err(|error| fault(&error.to_string()))?;
        found.map_err(|error| self.cannot_issue(&error))
    }

    fn cannot_issue(&self, why: &dyn std::fmt::Display) -> Status {
        precondition(format!("node {} cannot issue certificates: {why}", self.node_name()))
    }
}

/// The issuer's chain. Agents take the name of the root from its end, where a cross-certificate would name the old root.
fn without_cross_certificate(issuer: &Authority) -> String {
    let chain = issuer.certificate_pem();
    // An issuer of ours is directly below its root.
    let own = split_certificates(chain).ok().filter(|_| issuer.info().issued_by_sandkeeper);
    own.map_or_else(|| chain.to_owned(), |mut certificates| certificates.swap_remove(0))
}

/// Validates the fields of a join.
fn join_profile(cluster: &str, kind: Kind, id: &str, hosts: Vec<String>) -> Result<Profile, Status> {
    // Only a control node sends hosts, and it always does. So a token of the wrong role is noticed before it is used.
    if hosts.is_empty() == (kind == Kind::Node) {
        let (is, other) = if kind == Kind::Node { ("control nodes", "agent") } else { ("agents", "node") };
        return Err(rejected(Rejection::PermissionDenied(format!(
            "this join token is for {is}; create one with `sandkeeper token join --role {other}`"
        ))));
    }
    let bad = |field, why: &dyn std::fmt::Display| rejected(invalid(field, why.to_string()));
    if kind == Kind::Agent {
        // An identity may end in a wildcard, but an agent ID may not.
        id.parse::<AgentId>().map_err(|error| bad("id", &error))?;
    }
    let identity =
        Identity::from_path(cluster, &format!("{kind}/{id}")).map_err(|error| bad("id", &error))?;
    let profile = Profile::new(identity).with_hosts(hosts);
    profile.validate().map_err(|error| bad("hosts", &error))?;
    Ok(profile)
}

/// Validates a certificate request, and returns the digest of its key.
fn request_digest(request: &str) -> Result<Digest, Status> {
    request_key_digest(request)
        .map(Digest)
        .map_err(|error| rejected(invalid("certificate_request", error.to_string())))
}

fn unauthenticated(why: &str) -> Status {
    rejected(Rejection::Unauthenticated(why.to_owned()))
}

fn precondition(why: String) -> Status {
    rejected(Rejection::FailedPrecondition(why))
}
