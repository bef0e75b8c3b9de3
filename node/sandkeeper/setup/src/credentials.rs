//! The certificates, keys and tokens of a machine.
//!
//! Every control node has the issuer's key. It therefore issues the credentials of its admin and its gateway itself, and
//! depends on no other machine for them.

use std::fs::{self, Permissions};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, ensure};
use aws_lc_rs::hmac;
use sandkeeper_agent::SYSTEM_BUNDLES;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{note, warning};
use sandkeeper_client::{Client, Code, v1, versions};
use sandkeeper_control::internal::backup_contents::{RestoredNode, restored_node};
use sandkeeper_enrolment::{Enrolment, EnrolmentError, TokenSource};
use sandkeeper_pki::{
    Authority, CertificateInfo, Identity, KeyRequest, Kind, Profile, certificates_from_pem, files,
    fingerprint,
};
use tempfile::TempDir;
use tokio::time::timeout;
use uuid::Uuid;

use crate::args::MAX_NAME;
use crate::ca_directory::CaDirectory;
use crate::choices::{Choices, Role};
use crate::facts::{Facts, has_certificate};
use crate::kept_token::{kept_token, new_token, working_token};
use crate::layout::{ADMIN, AGENT_TLS, API_KEY, CONFIG, GATEWAY, NODE_DATA, NODE_TLS, PKI, Service};
use crate::{cluster, install, systemd};

const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest that Apple's systems accept from a private CA is 825 days.
const HTTPS_LIFETIME: Duration = Duration::from_hours(820 * 24);
const HTTPS_CERTIFICATE: &str = "fullchain.pem";
const HTTPS_KEY: &str = "privkey.pem";
const GATEWAY_TOKEN: &str = "gateway.token";

/// The directory with the certificate by which the machine has joined.
pub fn tls_dir(choices: &Choices) -> &'static str {
    if choices.role == Role::Worker { AGENT_TLS } else { NODE_TLS }
}

fn hosts(choices: &Choices) -> Vec<String> {
    [choices.host.as_str(), "localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec()
}

/// Fails if the machine has a certificate from another CA than the one that the join token names.
pub fn check_same_cluster(choices: &Choices, token: &str) -> Result<()> {
    if let Some(dir) = [tls_dir(choices), AGENT_TLS].into_iter().find(|dir| has_certificate(dir)) {
        let roots = certificates_from_pem(&files::read(Path::new(dir), files::CA)?)?;
        ensure!(
            roots.iter().any(|root| token.trim().ends_with(&fingerprint(root))),
            "this machine already belongs to a cluster, and the token is not from that one; to stay in it, run \
             `sandkeeper setup` without a token"
        );
    }
    Ok(())
}

/// Whether a certificate has expired, or was issued by a clock that was ahead.
fn is_out_of_date(dir: &str) -> bool {
    let pem = files::read(Path::new(dir), files::CERTIFICATE).unwrap_or_default();
    CertificateInfo::from_pem(&pem).is_ok_and(|info| !info.is_valid_at(SystemTime::now()))
}

/// Gets the machine's certificate unless it has one. systemd gives the directory to the service's user.
pub async fn enrol(choices: &Choices, facts: &Facts, token: Option<String>) -> Result<(), CliError> {
    let dir = tls_dir(choices);
    if !has_certificate(dir) && choices.role.is_first() {
        return Ok(issue_first_node(choices, facts)?);
    }
    if !has_certificate(dir) {
        return Ok(join(choices, Path::new(dir), token).await?);
    }
    if choices.role == Role::Worker
        && (is_out_of_date(dir) || (token.is_some() && is_rejected(choices).await?))
    {
        return Ok(join_again(choices, token).await?);
    }
    Ok(())
}

/// Whether the cluster refuses this worker's certificate.
async fn is_rejected(choices: &Choices) -> Result<bool, CliError> {
    let status = cluster::client(Path::new(AGENT_TLS), choices.servers())?.status().await;
    Ok(status.is_err_and(|error| error.code() == Some(Code::Unauthenticated)))
}

/// Replaces a worker's certificate. It keeps the old one until it has the new one.
async fn join_again(choices: &Choices, token: Option<String>) -> Result<()> {
    ensure!(
        token.is_some(),
        "this worker's certificate has expired or is not valid yet; correct its clock, or run `sandkeeper token join --role agent --id {}` on a control node, \
         and repeat this command with that token in SANDKEEPER_JOIN_TOKEN",
        choices.name
    );
    let new = Path::new(AGENT_TLS).join("joining");
    join(choices, &new, token).await?;
    systemd::require_restart(Service::AGENT)?;
    copy_files(&new, AGENT_TLS, &[files::CA, files::KEY, files::CERTIFICATE])?;
    Ok(fs::remove_dir_all(new)?)
}

/// Copies files in this order, and gives them to the owner of `to`.
fn copy_files(from: &Path, to: &str, names: &[&str]) -> Result<()> {
    names.iter().try_for_each(|name| write_for_owner(to, name, &files::read(from, name)?))
}

fn write_for_owner(dir: &str, name: &str, contents: &str) -> Result<()> {
    let dir = Path::new(dir);
    files::write(dir, name, contents)?;
    let owner = dir.metadata()?;
    Ok(lchown(dir.join(name), Some(owner.uid()), Some(owner.gid()))?)
}

async fn join(choices: &Choices, dir: &Path, token: Option<String>) -> Result<()> {
    let name = choices.name.clone();
    let token = token.map(TokenSource::Text);
    let servers = choices.join.join(",");
    let enrolment = if choices.role == Role::Worker {
        Enrolment::agent(dir.into(), name, token)
    } else {
        Enrolment::node(dir.into(), name, hosts(choices), token)
    };
    note(format!("Joining the cluster at {servers}"));
    match timeout(JOIN_TIMEOUT, enrolment.credentials(&choices.join)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error @ EnrolmentError::Refused(_))) => Err(anyhow!(
            "{}\nFor a new token, run `sandkeeper setup` on a control node.",
            error.to_string().replace("--servers", "--join")
        )),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(anyhow!(
            "cannot join the cluster: {servers} is unreachable or has no leader; check --join and the firewall"
        )),
    }
}

fn issue_first_node(choices: &Choices, facts: &Facts) -> Result<()> {
    let pki = Path::new(PKI);
    if !pki.exists() {
        ensure!(
            choices.members.is_empty() && !facts.has_node_data,
            "{NODE_TLS} has no certificate; put the cluster's saved keys into {PKI}. If they are lost, `sandkeeper tls \
             init {PKI}` creates new ones, with which no secret can be read"
        );
        note(format!("Creating the CA in {PKI}"));
        create_whole(pki, |dir| CaDirectory::create(dir, "sandkeeper").map(drop))?;
    }
    let ca = CaDirectory::open(pki)?;
    let keys = NodeKeys::issue(&ca, choices)?;
    let restored = if facts.restored.is_some() { restored_node(Path::new(NODE_DATA))? } else { None };
    if let Some(RestoredNode { contents, .. }) = restored {
        files::write(keys.path(), files::SECRETS_KEY, &ca.secrets_keys_for(&contents)?)?;
    } else if facts.has_node_data && !Path::new(NODE_TLS).join(files::SECRETS_KEY).exists() {
        warning(&format!(
            "if you have rotated the key for secrets, copy {NODE_TLS}/secrets.key from another control node; \
             `sandkeeper secret key list` shows whether one is missing"
        ));
    }
    install_node(&keys)
}

/// A control node's new TLS directory, in a temporary place.
pub struct NodeKeys(TempDir);

impl NodeKeys {
    pub fn issue(ca: &CaDirectory, choices: &Choices) -> Result<Self> {
        let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
        let profile =
            Profile::new(ca.identity(&format!("node/{}", choices.name))?).with_hosts(hosts(choices));
        ca.issue(&profile, Some(dir.path()))?;
        Ok(Self(dir))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

/// Makes these the node's keys.
pub fn install_node(keys: &NodeKeys) -> Result<()> {
    // The keys for secrets may have been rotated since.
    if !Path::new(NODE_TLS).join(files::SECRETS_KEY).exists() {
        copy_files(keys.path(), NODE_TLS, &[files::SECRETS_KEY])?;
    }
    let names = [files::ISSUER_CERTIFICATE, files::ISSUER_KEY, files::CA, files::KEY, files::CERTIFICATE];
    copy_files(keys.path(), NODE_TLS, &names)
}

/// Gives a directory its name only when it is complete.
fn create_whole(dir: &Path, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let scratch = tempfile::tempdir_in(CONFIG)?;
    let unfinished = scratch.path().join("unfinished");
    fill(&unfinished)?;
    fs::rename(unfinished, dir).with_context(|| format!("cannot create {}", dir.display()))
}

/// Whether the admin's certificate is unusable, past half of its lifetime, or behind a rotation of the CA. That for HTTPS is
/// issued with it, and lasts longer.
pub fn is_renewal_due() -> bool {
    let read = |dir: &str, name| files::read(Path::new(dir), name).unwrap_or_default();
    let Ok(info) = CertificateInfo::from_pem(&read(ADMIN, files::CERTIFICATE)) else { return true };
    let issuer = CertificateInfo::from_pem(&read(NODE_TLS, files::ISSUER_CERTIFICATE));
    let is_rotated = issuer.is_ok_and(|issuer| {
        issuer.subject != info.issuer || read(ADMIN, files::CA) != read(NODE_TLS, files::CA)
    });
    let now = SystemTime::now();
    is_rotated || !info.is_valid_at(now) || now + info.lifetime() / 2 >= info.not_after
}

/// Gives the control node a copy of its gateway's signing key, which it passes on to the nodes that join through it.
pub fn share_signing_key() -> Result<()> {
    // An operator's own key may be binary, and is then the operator's to copy.
    let Ok(key) = files::read(Path::new(GATEWAY), files::SIGNING_KEY) else { return Ok(()) };
    if files::read_optional(Path::new(NODE_TLS), files::SIGNING_KEY)?.as_ref() == Some(&key) {
        return Ok(());
    }
    write_for_owner(NODE_TLS, files::SIGNING_KEY, &key)
}

/// This control node's issuer.
pub struct Issuer {
    authority: Authority,
    ca: String,
    node: Identity,
}

impl Issuer {
    pub fn load() -> Result<Self> {
        let dir = Path::new(NODE_TLS);
        let node = CertificateInfo::from_pem(&files::read(dir, files::CERTIFICATE)?)?.identity;
        Ok(Self {
            authority: Authority::load(dir)?.with_context(|| format!("setup needs {NODE_TLS}/issuer.key"))?,
            ca: files::read(dir, files::CA)?,
            node: node.context("the control node's certificate has no identity")?,
        })
    }

    fn profile(&self, kind: Kind) -> Profile {
        Profile::new(Identity { kind, ..self.node.clone() })
    }

    fn issue(&self, kind: Kind, dir: &str) -> Result<()> {
        let issued = self.authority.issue(&self.profile(kind))?;
        Ok(files::write_credentials(Path::new(dir), &self.ca, &issued.certificate, &issued.key)?)
    }

    /// Gives this machine's agent a certificate, unless it has one that is valid.
    pub fn agent(&self) -> Result<()> {
        if has_certificate(AGENT_TLS) && !is_out_of_date(AGENT_TLS) {
            return Ok(());
        }
        systemd::require_restart(Service::AGENT)?;
        self.issue(Kind::Agent, AGENT_TLS)
    }

    /// Replaces the node's certificate if it is not valid now, or lacks the machine's address.
    pub fn node(&self, choices: &Choices) -> Result<()> {
        let info = CertificateInfo::from_pem(&files::read(Path::new(NODE_TLS), files::CERTIFICATE)?)?;
        let address = choices.host.parse::<IpAddr>().ok();
        let is_host = |host: &String| {
            host.eq_ignore_ascii_case(&choices.host) || (address.is_some() && host.parse().ok() == address)
        };
        if !info.issued_by_sandkeeper || (info.hosts.iter().any(is_host) && !is_out_of_date(NODE_TLS)) {
            return Ok(());
        }
        self.replace_node(choices)
    }

    /// Replaces the certificates of a machine whose old ones may have been revoked.
    pub fn replace_all(&self, choices: &Choices) -> Result<()> {
        if has_certificate(AGENT_TLS) {
            systemd::require_restart(Service::AGENT)?;
            self.issue(Kind::Agent, AGENT_TLS)?;
        }
        self.replace_node(choices)
    }

    fn replace_node(&self, choices: &Choices) -> Result<()> {
        note("Issuing a new certificate for the control node");
        // The key stays, so that an interrupt cannot leave it beside a certificate for another one.
        let request = KeyRequest::for_key(&files::read(Path::new(NODE_TLS), files::KEY)?)?.request;
        let profile = self.profile(Kind::Node).with_hosts(hosts(choices));
        systemd::require_restart(Service::SERVER)?;
        write_for_owner(NODE_TLS, files::CERTIFICATE, &self.authority.sign_request(&request, &profile)?)
    }

    /// Writes a new certificate for the admin, and a bundle of the system's roots with the cluster's.
    pub fn admin(&self) -> Result<()> {
        self.issue(Kind::Admin, ADMIN)?;
        let system = SYSTEM_BUNDLES.iter().find_map(|path| fs::read_to_string(path).ok()).unwrap_or_default();
        Ok(files::write(Path::new(ADMIN), "bundle.crt", &format!("{system}\n{}", self.ca))?)
    }

    /// Renews the certificates for HTTPS and for the admin. The admin's comes last, because it shows that both are due.
    pub fn renew(&self, choices: &Choices) -> Result<()> {
        let group = install::user("sandkeeper-gateway")?.gid.as_raw();
        self.gateway_keys(choices, Path::new(GATEWAY), Some(group))?;
        self.admin()
    }

    /// Fills the gateway's directory.
    pub async fn gateway(&self, choices: &Choices, admin: &Client) -> Result<(), CliError> {
        let dir = Path::new(GATEWAY);
        let group = Some(install::user("sandkeeper-gateway")?.gid.as_raw());
        let request = v1::CreateTokenRequest {
            name: gateway_token(&choices.name),
            role: v1::Role::Gateway.into(),
            grants: token_grants(admin).await?,
            ..Default::default()
        };
        let old = fs::read_to_string(dir.join(GATEWAY_TOKEN)).unwrap_or_default();
        if kept_token(admin, dir, GATEWAY_TOKEN, request).await? != old {
            systemd::require_restart(Service::GATEWAY)?;
        }
        install::set_access(dir, 0o750, group)?;
        install::set_access(&dir.join(GATEWAY_TOKEN), 0o640, group)?;
        Ok(self.gateway_keys(choices, dir, group)?)
    }

    /// Whether the operator has given the gateway a certificate for HTTPS.
    pub fn has_public_certificate(&self) -> Result<bool> {
        let dir = Path::new(GATEWAY);
        Ok(match files::read_optional(dir, HTTPS_CERTIFICATE)? {
            Some(pem) => !CertificateInfo::from_pem(&pem)
                .is_ok_and(|found| found.identity == Some(self.profile(Kind::Gateway).identity)),
            None => dir.join(HTTPS_KEY).exists(),
        })
    }

    /// All control nodes with this issuer derive the same key, so their gateways accept each other's tokens.
    fn derived_signing_key(&self) -> String {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, self.authority.key_pem().as_bytes());
        fingerprint(hmac::sign(&secret, b"gateway signing key").as_ref())
    }

    /// Gives the gateway the signing key of the current issuer.
    pub fn replace_signing_key(&self) -> Result<()> {
        let path = Path::new(GATEWAY).join(files::SIGNING_KEY);
        let key = self.derived_signing_key();
        if fs::read(&path).is_ok_and(|old| old == key.as_bytes()) {
            note(
                "The gateway already has the signing key of the current CA. For a new one, rotate the CA first.",
            );
            return Ok(());
        }
        systemd::require_restart(Service::GATEWAY)?;
        install::write(&path, key.as_bytes(), 0o640, Some(install::user("sandkeeper-gateway")?.gid.as_raw()))
    }

    fn gateway_keys(&self, choices: &Choices, dir: &Path, group: Option<u32>) -> Result<()> {
        let write = |name: &str, text: &str| install::write(&dir.join(name), text.as_bytes(), 0o640, group);
        write(files::CA, &self.ca)?;
        if !dir.join(files::SIGNING_KEY).exists() {
            let received = files::read_optional(Path::new(NODE_TLS), files::SIGNING_KEY)?;
            write(files::SIGNING_KEY, &received.unwrap_or_else(|| self.derived_signing_key()))?;
        }
        share_signing_key()?;
        if !self.has_public_certificate()? {
            let mut hosts = hosts(choices);
            hosts.extend(choices.domain.iter().flat_map(|domain| [domain.clone(), format!("*.{domain}")]));
            let profile = self.profile(Kind::Gateway).with_hosts(hosts).with_lifetime(HTTPS_LIFETIME);
            let issued = self.authority.issue_for_https(&profile)?;
            write(HTTPS_CERTIFICATE, &issued.certificate)?;
            write(HTTPS_KEY, &issued.key)?;
        }
        Ok(())
    }
}

/// The name of the token of a machine's gateway.
pub fn gateway_token(machine: &str) -> String {
    format!("gateway-{machine}")
}

/// This machine's key for E2B's SDKs. Applications may hold an earlier one, so none is ever revoked.
pub async fn api_key(choices: &Choices, admin: &Client) -> Result<String, CliError> {
    let dir = Path::new(ADMIN);
    let mut kept = working_token(admin, dir, API_KEY).await?;
    // It works again after the confirmation.
    if kept.is_none() && cluster::is_unconfirmed(admin).await? {
        kept = fs::read_to_string(dir.join(API_KEY)).ok();
    }
    if let Some(kept) = kept {
        return Ok(kept);
    }
    let tokens = admin.list_tokens(v1::ReadOptions::default()).await?.tokens;
    let mut name = format!("api-key-{}", choices.name);
    if tokens.iter().any(|token| token.name == name) {
        name.truncate(MAX_NAME);
        name = format!("{name}-{}", &Uuid::new_v4().simple().to_string()[..7]);
    }
    let request = v1::CreateTokenRequest {
        name,
        role: v1::Role::User.into(),
        namespace: "default".to_owned(),
        grants: token_grants(admin).await?,
        ..Default::default()
    };
    new_token(admin, dir, API_KEY, request).await
}

/// The grants of the gateway's token and of the API key. Neither has an effect until an agent allows nesting or offers devices.
async fn token_grants(admin: &Client) -> Result<Vec<i32>, CliError> {
    let mut grants = Vec::new();
    for (grant, since) in [(v1::Grant::Nesting, versions::NESTING), (v1::Grant::Devices, versions::DEVICES)] {
        if admin.has_version(since).await? {
            grants.push(grant.into());
        }
    }
    Ok(grants)
}
