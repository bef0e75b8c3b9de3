//! The keys, certificates and client settings of a `dev` cluster.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Error;
use sandkeeper_cli_base::contexts::Contexts;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{Client, ClientBuilder, v1};
use sandkeeper_pki::{Authority, Identity, Kind, Profile, files, generate_secrets_key};
use sandkeeper_redaction::shell_word;
use sandkeeper_setup::kept_token::kept_token;

/// The cluster name in the certificates.
const CLUSTER: &str = "dev";
/// The name of the admin's TLS directory, certificate and token.
const ADMIN: &str = "admin";
/// The file that a shell sources to use the cluster.
const CLIENT_ENV: &str = "client.env";
/// The file in the admin's TLS directory that keeps the token for later runs.
const TOKEN: &str = "token";
/// The variables with which a shell would present another cluster's credentials.
const CREDENTIAL_VARIABLES: [&str; 6] = [
    "SANDKEEPER_CA_FILE",
    "SANDKEEPER_CERT_FILE",
    "SANDKEEPER_KEY_FILE",
    "SANDKEEPER_TLS",
    "SANDKEEPER_TOKEN",
    "SANDKEEPER_TOKEN_FILE",
];

/// The security files in a cluster's directory. An open cluster has only the key for secrets.
#[derive(Debug)]
pub struct SecurityFiles {
    root: PathBuf,
    secure: bool,
}

impl SecurityFiles {
    /// For the cluster in `root`.
    pub fn new(root: &Path, secure: bool) -> Self {
        Self { root: root.to_owned(), secure }
    }

    /// Whether the cluster requires TLS and credentials.
    pub fn is_secure(&self) -> bool {
        self.secure
    }

    /// The key for secrets, which all nodes share.
    pub fn secrets_key(&self) -> PathBuf {
        self.root.join(files::SECRETS_KEY)
    }

    /// The TLS directory of a process, if the cluster is secured.
    pub fn tls_dir(&self, name: &str) -> Option<PathBuf> {
        self.secure.then(|| self.dir(name))
    }

    /// The CA certificate of a secured cluster.
    pub fn ca_file(&self) -> PathBuf {
        self.dir(ADMIN).join(files::CA)
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.root.join("tls").join(name)
    }

    /// Creates the keys that are missing, and issues a new certificate to the admin and to each process. `processes`
    /// has their names and identities.
    pub fn prepare<'a>(&self, processes: impl Iterator<Item = (&'a str, String)>) -> Result<(), CliError> {
        let prepare = || {
            if files::read_optional(&self.root, files::SECRETS_KEY)?.is_none() {
                files::write(&self.root, files::SECRETS_KEY, &generate_secrets_key()?)?;
            }
            if !self.secure {
                return Ok(());
            }
            let authority = self.authority()?;
            let mut holders = processes.chain([(ADMIN, format!("admin/{ADMIN}"))]);
            holders.try_for_each(|(name, identity)| issue(&authority, &self.dir(name), &identity))
        };
        prepare().map_err(|error| Error::new(error).context("cannot prepare the cluster's keys").into())
    }

    fn authority(&self) -> Result<Authority, sandkeeper_pki::Error> {
        let dir = self.dir("ca");
        if let Some(authority) = Authority::load(&dir)? {
            return Ok(authority);
        }
        let authority = Authority::generate(CLUSTER)?;
        authority.save(&dir)?;
        Ok(authority)
    }

    /// A client builder with all rights.
    pub fn admin(&self) -> ClientBuilder {
        let Some(dir) = self.tls_dir(ADMIN) else { return Client::builder() };
        let builder = Client::builder().ca_file(self.ca_file());
        builder.certificate_files(dir.join(files::CERTIFICATE), dir.join(files::KEY))
    }

    /// Writes `client.env` if the cluster is secured, and returns its token.
    pub async fn write_client_env(&self, admin: &Client) -> Result<Option<String>, CliError> {
        if !self.secure {
            return Ok(None);
        }
        let request = v1::CreateTokenRequest {
            name: format!("dev-{ADMIN}"),
            role: v1::Role::Admin.into(),
            ..Default::default()
        };
        let token = kept_token(admin, &self.dir(ADMIN), TOKEN, request).await?;
        let variables = [
            ("SANDKEEPER_SERVERS", admin.servers().collect::<Vec<_>>().join(",")),
            ("SANDKEEPER_CA_FILE", self.ca_file().to_string_lossy().into_owned()),
            ("SANDKEEPER_TOKEN", token.clone()),
        ];
        let lines = variables.map(|(name, value)| format!("export {name}={}\n", shell_word(&value)));
        files::write(&self.root, CLIENT_ENV, &lines.concat()).map_err(Error::new)?;
        Ok(Some(token))
    }

    /// The indented commands that prepare a shell for this cluster, each on its own line.
    pub fn shell_setup(&self, servers: &[String]) -> String {
        let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let is_replaced =
            |name: &&str| self.secure && ["SANDKEEPER_CA_FILE", "SANDKEEPER_TOKEN"].contains(name);
        let stale: Vec<_> =
            CREDENTIAL_VARIABLES.into_iter().filter(|name| is_set(name) && !is_replaced(name)).collect();
        // Without servers, the suggested commands would reach the context's cluster.
        let has_context =
            || is_set(&"SANDKEEPER_CONTEXT") || !Contexts::load().is_ok_and(|saved| saved.current.is_none());
        let mut lines = String::new();
        if !stale.is_empty() {
            let _ = writeln!(lines, "  unset {}", stale.join(" "));
        }
        if self.secure {
            let _ = writeln!(lines, "  . {}", shell_word(&self.root.join(CLIENT_ENV).to_string_lossy()));
        } else if !servers[0].ends_with(":7600") || is_set(&"SANDKEEPER_SERVERS") || has_context() {
            let _ = writeln!(lines, "  export SANDKEEPER_SERVERS={}", servers.join(","));
        }
        lines
    }
}

/// Fills a TLS directory. Control nodes get the CA's key, so that they can serve joins and renewals.
fn issue(authority: &Authority, dir: &Path, identity: &str) -> Result<(), sandkeeper_pki::Error> {
    let mut profile = Profile::new(Identity::from_path(CLUSTER, identity)?);
    if profile.identity.kind == Kind::Node {
        profile = profile.with_hosts(["localhost", "127.0.0.1"]);
        authority.save(dir)?;
    }
    let issued = authority.issue(&profile)?;
    files::write_credentials(dir, authority.certificate_pem(), &issued.certificate, &issued.key)
}
