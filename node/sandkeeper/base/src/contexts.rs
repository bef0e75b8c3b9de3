//! The contexts file, in which `sandkeeper login` keeps the servers and credentials of clusters. Every function blocks.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::path::{self, Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fmt, thread};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use sandkeeper_system::Replacement;
use sandkeeper_system::os::{self, Directory};
use serde::{Deserialize, Serialize};

use crate::{output, suggest, text_file};

/// Names another file than the default one.
const FILE_VARIABLE: &str = "SANDKEEPER_CONTEXTS_FILE";
/// The largest file in bytes. A context with a CA certificate has about a thousand.
pub const MAX_FILE: u64 = 1024 * 1024;
/// How long a change waits for another one to finish.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_INTERVAL: Duration = Duration::from_millis(10);

/// The content of the file.
#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The context that commands use unless they select one.
    pub current: Option<String>,
    #[serde(default)]
    pub contexts: BTreeMap<String, Saved>,
}

/// How to reach one cluster. The fields are those of the global options.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Saved {
    pub servers: Vec<String>,
    pub namespace: Option<String>,
    /// The URL of a gateway, which may also get the token.
    pub gateway: Option<String>,
    #[serde(default)]
    pub tls: bool,
    pub token: Option<String>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// The CA certificates in PEM.
    pub ca: Option<String>,
    /// Set if `token` is a login.
    pub login: Option<SavedLogin>,
}

/// How to renew a login.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct SavedLogin {
    /// The id of who has signed in.
    pub subject: String,
    /// The namespace that the login is limited to, or else empty.
    pub namespace: String,
    /// When to renew it, in Unix milliseconds by this machine's clock.
    pub renew_time: i64,
    /// For a program: the file with its JWT.
    pub jwt_file: Option<PathBuf>,
    /// For a person, if the provider allows renewals.
    pub session: Option<SavedSession>,
}

impl fmt::Debug for SavedLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedLogin").field("subject", &self.subject).finish_non_exhaustive()
    }
}

/// A refresh token, and the only provider that may get it.
#[derive(Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct SavedSession {
    pub url: String,
    pub client_id: String,
    /// Further CA certificates in PEM.
    pub ca: String,
    pub refresh_token: String,
}

/// The user's contexts, while no other process changes them.
pub struct Locked {
    pub contexts: Contexts,
    path: PathBuf,
    _lock: File,
}

impl Locked {
    /// Replaces the file. Readers see it before or after that.
    pub fn save(&self) -> Result<()> {
        self.contexts.write(&self.path).with_context(|| format!("cannot write {}", self.path.display()))
    }
}

impl Contexts {
    /// Reads the user's file. A user without one, or without a home directory, has no contexts.
    pub fn load() -> Result<Self> {
        let Some(path) = path() else { return Ok(Self::default()) };
        let found = Self::read(&path)?;
        let has_token = found.contexts.values().any(|saved| saved.token.is_some());
        if has_token && path.metadata().is_ok_and(|file| os::is_shared(&file)) {
            output::warning(&format!(
                "other users can access the tokens in {}; set its mode to 600",
                path.display()
            ));
        }
        Ok(found)
    }

    /// Changes the user's file. Readers see it before or after the change, and concurrent changes take turns.
    pub fn change<T>(change: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let mut locked = Self::lock()?;
        let result = change(&mut locked.contexts)?;
        locked.save().map(|()| result)
    }

    /// Reads the user's file for a change.
    pub fn lock() -> Result<Locked> {
        let path = path().with_context(|| format!("cannot save contexts; set HOME or {FILE_VARIABLE}"))?;
        let failed = || format!("cannot write {}", path.display());
        // A symbolic link stays, and its target is replaced.
        let target = fs::canonicalize(&path).or_else(|_| path::absolute(&path)).with_context(failed)?;
        let lock = lock_directory(&target).with_context(failed)?;
        Ok(Locked { contexts: Self::read(&target)?, path: target, _lock: lock })
    }

    /// The context with this name. The error lists the others.
    pub fn get(&self, name: &str) -> Result<&Saved> {
        self.contexts.get(name).ok_or_else(|| {
            if self.contexts.is_empty() {
                return anyhow!("there is no context {name}; create it with `sandkeeper login {name}`");
            }
            let names = self.contexts.keys().map(String::as_str);
            anyhow!("there is no context {name}; {}", suggest::did_you_mean(name, names))
        })
    }

    fn read(path: &Path) -> Result<Self> {
        // This also covers a home directory that belongs to another user.
        if !path.exists() {
            return Ok(Self::default());
        }
        Self::parse(&text_file::read(path, MAX_FILE)?)
            .map_err(|problem| anyhow!("{}: {problem}; correct or delete the file", path.display()))
    }

    fn parse(text: &str) -> Result<Self> {
        // The parser's own message would quote the line, which may hold a token.
        let found: Self = toml::from_str(text).map_err(|error| {
            let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or_default();
            anyhow!("line {}: {}", before.matches('\n').count() + 1, error.message())
        })?;
        // Without servers, the token would go to the default address.
        if let Some((name, _)) = found.contexts.iter().find(|(_, saved)| saved.servers.is_empty()) {
            bail!("context {name} has no servers");
        }
        Ok(found)
    }

    fn write(&self, path: &Path) -> Result<()> {
        let text = toml::to_string(self)?;
        ensure!(
            text.len() as u64 <= MAX_FILE,
            "it would exceed 1 MiB; remove a context, or use a smaller CA file"
        );
        let replacement = Replacement::begin(path)?;
        if let Ok(old) = path.metadata() {
            os::copy_user(replacement.file(), &old).context("cannot keep its owner")?;
        }
        Ok(replacement.commit(text.as_bytes())?)
    }
}

fn path() -> Option<PathBuf> {
    let named = env::var_os(FILE_VARIABLE).filter(|value| !value.is_empty()).map(PathBuf::from);
    named.or_else(|| Some(os::config_dir()?.join("sandkeeper").join("contexts.toml")))
}

/// Creates and locks the file's directory. The file itself cannot hold the lock, because a change replaces it.
fn lock_directory(file: &Path) -> Result<File> {
    ensure!(!file.exists() || file.is_file(), "it is not a regular file");
    let parent = file.parent().context("it has no directory")?;
    os::create_private_dir(parent)?;
    let directory = Directory::open(parent)?.into_lock()?;
    let began = Instant::now();
    loop {
        match directory.try_lock() {
            Err(TryLockError::WouldBlock) if began.elapsed() < LOCK_TIMEOUT => thread::sleep(LOCK_INTERVAL),
            Err(TryLockError::WouldBlock) => bail!("another process has locked its directory; try again"),
            // NFS cannot lock a directory. The replacement is still atomic.
            Ok(()) | Err(TryLockError::Error(_)) => return Ok(directory),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What `login` of release 0.4.0 wrote. Its token protects nothing. Never regenerate it.
    const RELEASED: &str = include_str!("../golden/0.4.0/contexts.toml");

    #[test]
    fn the_contexts_of_release_0_4_0_are_read() {
        let found = Contexts::parse(RELEASED).unwrap();
        assert_eq!(found.current.as_deref(), Some("prod"));

        let prod = found.get("prod").unwrap();
        assert_eq!(prod.servers, ["10.0.0.1:7600", "10.0.0.2:7600"]);
        assert_eq!(prod.namespace.as_deref(), Some("team"));
        assert_eq!(prod.gateway.as_deref(), Some("https://sandboxes.example/"));
        assert_eq!(prod.token.as_deref(), Some("skt_aCPp3Tirs5b4Q6bwnzCCZnFoULQ2TjzYbop6OkcNrZ0"));
        assert!(prod.tls);
        assert!(prod.ca.as_ref().unwrap().starts_with("-----BEGIN CERTIFICATE-----\n"));

        let admin = found.get("admin").unwrap();
        assert_eq!(admin.cert_file, Some("/etc/sandkeeper/admin/tls.crt".into()));
        assert_eq!(admin.key_file, Some("/etc/sandkeeper/admin/tls.key".into()));
    }
}
