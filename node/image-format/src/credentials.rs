//! Finds the login for a registry in the files of Docker and podman, and their credential helpers.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use sandkeeper_proto::v1::{self, RegistryLoginKind};
use sandkeeper_system::os;
use serde::Deserialize;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use crate::name::{ImageName, canonical_host};

/// The name under which `docker login` stores the login for Docker Hub.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";
/// What precedes a helper's name in the name of its program.
const HELPER_PREFIX: &str = "docker-credential-";
/// How long a helper may run.
const HELPER_TIMEOUT: Duration = Duration::from_secs(60);
/// The largest config file or output of a helper, in bytes.
const MAX_BYTES: u64 = 8 * 1024 * 1024;

/// Ends the message for a registry that denies an anonymous pull.
pub const LOGIN_ADVICE: &str = "as the agent's user on the agent's host, or set --registry-config";

/// The credentials for one registry.
#[derive(Clone, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(Debug))]
pub enum Login {
    #[default]
    Anonymous,
    Password {
        user: String,
        password: String,
    },
    /// An OAuth 2 refresh token for the token service.
    IdentityToken(String),
    /// A bearer token for the registry itself.
    RegistryToken(String),
}

impl Login {
    /// The message for a registry that rejected this login.
    pub fn denied_by(&self, host: &str) -> String {
        match self {
            Self::Anonymous => {
                format!(
                    "{host} requires a login, or the image does not exist; run `docker login {host}` {LOGIN_ADVICE}"
                )
            }
            Self::Password { user, .. } => {
                format!(
                    "{host} denied access to user {user:?}; check the password and the user's permissions"
                )
            }
            Self::IdentityToken(_) | Self::RegistryToken(_) => {
                format!("{host} rejected the stored token; log in to it again")
            }
        }
    }
}

impl From<&v1::RegistryLogin> for Login {
    fn from(login: &v1::RegistryLogin) -> Self {
        let password = login.password.clone();
        match login.kind() {
            RegistryLoginKind::Unspecified => Self::Password { user: login.username.clone(), password },
            RegistryLoginKind::IdentityToken => Self::IdentityToken(password),
            RegistryLoginKind::RegistryToken => Self::RegistryToken(password),
        }
    }
}

/// Why a stored login cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LoginError(String);

/// What a path in a key of `auths` means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dialect {
    /// The login is preferred below that path, and also serves the rest of the registry.
    Docker,
    /// The login is only for the repositories below that path.
    Podman,
}

/// `config.json`. Any value may be missing, null or empty.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DockerConfig {
    auths: Option<BTreeMap<String, Option<Entry>>>,
    creds_store: Option<String>,
    cred_helpers: Option<BTreeMap<String, Option<String>>>,
}

#[derive(Deserialize)]
struct Entry {
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
    registrytoken: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HelperResponse {
    username: String,
    secret: String,
}

/// The login for `name`, which is `HOST` or `HOST/REPOSITORY`. It comes from `file`, or else from the first of the
/// default files that has one.
///
/// # Errors
/// Why a file or a helper cannot be used, if no other has a login. A missing login is not an error.
pub async fn find(name: &str, file: Option<&Path>) -> Result<Login, LoginError> {
    let files = file.map_or_else(|| default_files(false), |file| vec![(file.to_owned(), Dialect::Docker)]);
    search(name, files, file.is_none()).await.map_err(LoginError)
}

async fn search(name: &str, files: Vec<(PathBuf, Dialect)>, may_be_missing: bool) -> Result<Login, String> {
    let mut failure = None;
    for (path, dialect) in files {
        let found = match async { read_bounded(File::open(&path).await?).await }.await {
            Err(error) if error.kind() == ErrorKind::NotFound && may_be_missing => continue,
            // Its directories may be those of another user, as after `su`.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && dialect == Dialect::Podman => {
                continue;
            }
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
            Ok(text) => find_in(&text, name, dialect, HELPER_PREFIX).await.map_err(|why| {
                format!("cannot use the credentials for {} in {}: {why}", host_of(name), path.display())
            }),
        };
        match found {
            Ok(Login::Anonymous) => {}
            Ok(login) => return Ok(login),
            Err(why) => failure = failure.or(Some(why)),
        }
    }
    failure.map_or(Ok(Login::Anonymous), Err)
}

/// The login of any kind that `docker login` or `podman login` has stored for an image.
///
/// # Errors
/// Why the stored login cannot be used.
pub async fn stored_login(image: &ImageName) -> Result<Option<v1::RegistryLogin>, String> {
    let (kind, username, password) = match search(&image.repository(), default_files(true), true).await? {
        Login::Anonymous => return Ok(None),
        Login::Password { user, password } => (RegistryLoginKind::Unspecified, user, password),
        Login::IdentityToken(token) => (RegistryLoginKind::IdentityToken, String::new(), token),
        Login::RegistryToken(token) => (RegistryLoginKind::RegistryToken, String::new(), token),
    };
    Ok(Some(v1::RegistryLogin { username, password, kind: kind.into() }))
}

/// The user name and password that `docker login` has stored for `host`, if any.
///
/// # Errors
/// Why the stored login cannot be used.
pub async fn docker_login(host: &str) -> Result<Option<(String, String)>, String> {
    match find(host, None).await.map_err(|error| error.0)? {
        Login::Anonymous => Ok(None),
        Login::Password { user, password } => Ok(Some((user, password))),
        Login::IdentityToken(_) | Login::RegistryToken(_) => {
            Err(format!("the login for {host} is an OAuth token; log in with a password or an access token"))
        }
    }
}

/// Docker's file, and then those of podman, buildah and skopeo. An agent's logins serve every namespace, so it reads
/// podman's only from a file that its operator has named.
fn default_files(is_for_caller: bool) -> Vec<(PathBuf, Dialect)> {
    let variable = |name: &str| std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    // `home_dir` also works for a systemd service of root, which has no `HOME`.
    let dir =
        |name: &str, in_home: &str| variable(name).or_else(|| Some(std::env::home_dir()?.join(in_home)));
    let docker = dir("DOCKER_CONFIG", ".docker").map(|dir| (dir.join("config.json"), Dialect::Docker));
    if !is_for_caller {
        return docker
            .into_iter()
            .chain(variable("REGISTRY_AUTH_FILE").map(|path| (path, Dialect::Podman)))
            .collect();
    }
    let below = |dir: PathBuf| dir.join("containers/auth.json");
    let primary = variable("REGISTRY_AUTH_FILE")
        .or_else(|| variable("XDG_RUNTIME_DIR").map(below))
        .or_else(|| Some(format!("/run/containers/{}/auth.json", os::user_id()?).into()));
    let podman = primary.into_iter().chain(dir("XDG_CONFIG_HOME", ".config").map(below));
    docker.into_iter().chain(podman.map(|path| (path, Dialect::Podman))).collect()
}

/// Asks the host's helper in `credHelpers`, or else `credsStore`. If that gives no login, `auths` is used.
async fn find_in(text: &[u8], name: &str, dialect: Dialect, helper_prefix: &str) -> Result<Login, String> {
    let host = host_of(name);
    let config: DockerConfig = match text.trim_ascii() {
        [] => DockerConfig::default(),
        // serde's message may quote a secret.
        _ => serde_json::from_slice(text).map_err(|error| {
            format!(
                "the file is not a valid Docker config (line {}, column {})",
                error.line(),
                error.column()
            )
        })?,
    };
    let server = if canonical_host(host) == "docker.io" { DOCKER_HUB } else { host };
    // An empty name in `credHelpers` exempts the host from `credsStore`.
    let helper = lookup(config.cred_helpers.as_ref(), server).unwrap_or(&config.creds_store);
    let from_helper = match non_empty(helper.as_ref()) {
        Some(helper) => ask_helper(&format!("{helper_prefix}{helper}"), server).await,
        None => Ok(Login::Anonymous),
    };
    if from_helper.as_ref().is_ok_and(|login| *login != Login::Anonymous) {
        return from_helper;
    }
    let mut auths = config.auths.unwrap_or_default();
    let mut prefixes = std::iter::successors(Some(name), |name| Some(name.rsplit_once('/')?.0));
    let longest = prefixes.find(|prefix| *prefix != host && auths.contains_key(*prefix));
    let for_repository = longest.and_then(|prefix| auths.remove(prefix));
    auths.retain(|key, _| dialect == Dialect::Docker || key.contains("://") || !key.contains('/'));
    let entry = for_repository.as_ref().or_else(|| lookup(Some(&auths), server)).and_then(Option::as_ref);
    match entry.map(Entry::login).transpose()? {
        None | Some(Login::Anonymous) => from_helper,
        Some(login) => Ok(login),
    }
}

/// The value for `server`. Keys may be URLs, and an exact match wins.
fn lookup<'a, T>(map: Option<&'a BTreeMap<String, T>>, server: &str) -> Option<&'a T> {
    let host = |key: &str| {
        let rest = key.split_once("://").map_or(key, |(_, rest)| rest);
        canonical_host(host_of(rest))
    };
    let map = map?;
    map.get(server).or_else(|| map.iter().find(|(key, _)| host(key) == host(server)).map(|(_, value)| value))
}

fn host_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(host, _)| host)
}

fn non_empty(text: Option<&String>) -> Option<String> {
    text.filter(|text| !text.is_empty()).cloned()
}

impl Entry {
    fn login(&self) -> Result<Login, String> {
        if let Some(token) = non_empty(self.registrytoken.as_ref()) {
            return Ok(Login::RegistryToken(token));
        }
        if let Some(token) = non_empty(self.identitytoken.as_ref()) {
            return Ok(Login::IdentityToken(token));
        }
        let Some(auth) = non_empty(self.auth.as_ref()) else {
            let text = |text: &Option<String>| text.clone().unwrap_or_default();
            return Ok(password_login(text(&self.username), text(&self.password)));
        };
        // `base64` wraps long lines.
        let auth = auth.replace(['\r', '\n', '='], "");
        let decoded =
            BASE64_STANDARD_NO_PAD.decode(auth).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let pair = decoded.as_deref().and_then(|text| text.split_once(':'));
        let (user, password) = pair.ok_or("`auth` is not USER:PASSWORD in base64")?;
        Ok(password_login(user.to_owned(), password.to_owned()))
    }
}

fn password_login(user: String, password: String) -> Login {
    if user.is_empty() && password.is_empty() { Login::Anonymous } else { Login::Password { user, password } }
}

async fn ask_helper(program: &str, server: &str) -> Result<Login, String> {
    let run = async {
        let mut command = Command::new(program);
        command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn()?;
        let piped = "the stream is piped";
        // A helper may exit without reading its input.
        let _ = child.stdin.take().expect(piped).write_all(server.as_bytes()).await;
        let stdout = child.stdout.take().expect(piped);
        let stderr = child.stderr.take().expect(piped);
        tokio::try_join!(child.wait(), read_bounded(stdout), read_bounded(stderr))
    };
    let (status, stdout, stderr) = tokio::time::timeout(HELPER_TIMEOUT, run)
        .await
        .map_err(|_| format!("{program} did not finish within {HELPER_TIMEOUT:?}"))?
        .map_err(|error| format!("cannot run {program}: {error}"))?;
    if !status.success() {
        let stdout = String::from_utf8_lossy(&stdout);
        let stderr = String::from_utf8_lossy(&stderr);
        // The protocol's response for an unknown server.
        if stdout.contains("not found") {
            return Ok(Login::Anonymous);
        }
        let output: String =
            format!("{} {}", stdout.trim(), stderr.trim()).trim().chars().take(200).collect();
        return Err(format!("{program} failed ({status}): {output}"));
    }
    let HelperResponse { username, secret } =
        serde_json::from_slice(&stdout).map_err(|_| format!("{program} printed no valid credentials"))?;
    Ok(if username == "<token>" { Login::IdentityToken(secret) } else { password_login(username, secret) })
}

async fn read_bounded(reader: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if reader.take(MAX_BYTES + 1).read_to_end(&mut bytes).await? as u64 > MAX_BYTES {
        return Err(io::Error::other(format!("more than {MAX_BYTES} bytes")));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests;
