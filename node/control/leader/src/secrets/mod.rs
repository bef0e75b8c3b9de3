//! The keys that encrypt secret variables and named secrets. They are in a file, never in the state or in a backup.
//!
//! The node that receives a request seals its secrets. The leader opens them only to send them to an agent.

mod egress;
pub mod escrow;
mod host_key;
mod keys;
pub(crate) mod memory_keys;
mod rotation;
mod signing_key;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use sandkeeper_async::try_blocking;
use sandkeeper_control_consensus::raft::RaftNode;
use sandkeeper_control_settings::Config;
use sandkeeper_pki::files::SECRETS_KEY;
use sandkeeper_proto::redaction::Redactor;
use sandkeeper_statemachine::{SandboxSpec, State, TextMap};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::keys::OpenError;
pub use self::keys::{Keys, KeysError, is_sealed, key_id_of};
pub use self::rotation::BUILD_SECRETS;

/// How often the key file is read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The largest key file, which holds more than a thousand keys.
const MAX_FILE_BYTES: u64 = 64 * 1024;

/// The namespace of the cluster's own keys. No sandbox has it, so they cannot be opened as its variables.
const NO_NAMESPACE: &str = "";
const DAMAGED: &str = "it is damaged";

/// The secrets key file is unreadable or invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot use the secrets key file {}: {reason}; it needs one key per line, as printed by `openssl rand -base64 32`",
    path.display()
)]
pub struct KeyFileError {
    path: PathBuf,
    reason: String,
    is_missing: bool,
}

/// This node cannot decrypt a stored value.
#[derive(Debug, thiserror::Error)]
#[error("cannot decrypt {what}: {why}")]
pub(crate) struct DecryptError {
    what: String,
    why: String,
}

impl DecryptError {
    fn new(what: impl Into<String>, why: impl Display) -> Self {
        Self { what: what.into(), why: why.to_string() }
    }
}

/// This node's current keys, if it has any. Cheap to clone.
#[derive(Clone)]
pub struct Secrets {
    node: Arc<str>,
    file: Option<PathBuf>,
    keys: Arc<RwLock<Option<Arc<Keys>>>>,
}

impl Secrets {
    /// Reads the key file. Only the default file may be missing.
    pub async fn load(config: &Config) -> Result<Self, KeyFileError> {
        let default = || config.tls_dir.as_ref().map(|dir| dir.join(SECRETS_KEY));
        let file = config.secrets_key_file.clone().or_else(default);
        let secrets = Self { node: config.name.as_str().into(), file, keys: Arc::default() };
        match secrets.refresh().await {
            Err(error) if !error.is_missing || config.secrets_key_file.is_some() => Err(error),
            _ => Ok(secrets),
        }
    }

    /// The node n1, with a key for each of these bytes.
    #[cfg(test)]
    pub(crate) fn with_keys(keys: &[u8]) -> Self {
        use base64::Engine as _;
        let lines: Vec<_> =
            keys.iter().map(|byte| base64::prelude::BASE64_STANDARD.encode([*byte; 32])).collect();
        let keys = lines.join("\n").parse().ok().map(Arc::new);
        Self { node: "n1".into(), file: None, keys: Arc::new(RwLock::new(keys)) }
    }

    /// Follows changes of the key file until `stop`. An unusable file leaves the previous keys in place.
    pub async fn reload(self, raft: RaftNode, stop: CancellationToken) {
        let mut logged = None;
        let follow = async {
            while self.file.is_some() {
                raft.local().set_secrets_key_id(self.key_id());
                sleep(RELOAD_INTERVAL).await;
                let error =
                    self.refresh().await.err().filter(|error| !error.is_missing || self.keys().is_some());
                if let Some(error) = error.as_ref().filter(|_| error != logged) {
                    warn!(%error, "keeping the previous secrets keys");
                }
                logged = error;
            }
        };
        stop.run_until_cancelled(follow).await;
    }

    /// The key file, which need not exist.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Reads the key file again.
    pub async fn refresh(&self) -> Result<(), KeyFileError> {
        let Some(path) = &self.file else { return Ok(()) };
        let error = |reason, is_missing| KeyFileError { path: path.clone(), reason, is_missing };
        let owned = path.clone();
        let text = try_blocking(move || read(&owned)).await.map_err(io::Error::other).flatten();
        let text = text.map_err(|cause| error(cause.to_string(), cause.kind() == ErrorKind::NotFound))?;
        let keys: Keys = text.parse().map_err(|cause: KeysError| error(cause.to_string(), false))?;
        if self.keys().is_none_or(|current| !current.ids().eq(keys.ids())) {
            info!(ids = %keys.ids().collect::<Vec<_>>().join(","), "loaded the secrets keys");
            *self.keys.write() = Some(Arc::new(keys));
        }
        Ok(())
    }

    pub fn keys(&self) -> Option<Arc<Keys>> {
        self.keys.read().clone()
    }

    /// The id of the key that encrypts. Empty if there is none.
    pub fn key_id(&self) -> String {
        self.keys().and_then(|keys| keys.ids().next().map(str::to_owned)).unwrap_or_default()
    }

    /// Decrypts one secret. None: this node lacks its key, or it is damaged.
    pub fn open(&self, namespace: &str, name: &str, sealed: &str) -> Option<String> {
        self.keys()?.open(namespace, name, sealed).ok()
    }

    /// Decrypts one value. `what` names it in the error.
    fn decrypt(&self, what: &str, namespace: &str, name: &str, sealed: &str) -> Result<String, DecryptError> {
        let key = match self.keys().map(|keys| keys.open(namespace, name, sealed)) {
            Some(Ok(value)) => return Ok(value),
            Some(Err(OpenError::Invalid)) => return Err(DecryptError::new(what, DAMAGED)),
            Some(Err(OpenError::UnknownKey(id))) => format!("the key {id}"),
            None => "its key".to_owned(),
        };
        let node = &self.node;
        let why =
            format!("control node {node} lacks {key}; add it to the secrets key file of every control node");
        Err(DecryptError::new(what, why))
    }

    /// Decrypts all secrets of a sandbox. The error is the reason why it cannot start.
    pub fn open_all(&self, spec: &SandboxSpec) -> Result<BTreeMap<String, String>, String> {
        let Some(secrets) = &spec.template.secrets else { return Ok(BTreeMap::new()) };
        let keys = self.keys();
        let node = &self.node;
        let add = "add it to the secrets key file of every control node, then restart the sandbox";
        let open = |(name, sealed): (&str, &str)| {
            let why = match keys.as_ref().map(|keys| keys.open(spec.name.namespace.as_str(), name, sealed)) {
                Some(Ok(value)) => return Ok((name.to_owned(), value)),
                Some(Err(OpenError::UnknownKey(id))) => {
                    format!("control node {node} lacks the key {id}; {add}")
                }
                Some(Err(OpenError::Invalid)) => {
                    "it is damaged; set it with `sandkeeper update --secret-env`".to_owned()
                }
                None => format!("control node {node} lacks its key; {add}"),
            };
            Err(format!("cannot decrypt the secret {name}: {why}"))
        };
        secrets.iter().map(open).collect()
    }

    /// Knows a sandbox's secret variables, the others that look like secrets, and the named secrets in its egress headers.
    /// Those that this node cannot decrypt are left out.
    pub fn redactor(&self, state: &State, spec: &SandboxSpec) -> Redactor {
        let namespace = &spec.name.namespace;
        let variables = spec.template.secrets.iter().flat_map(TextMap::iter);
        let variables = variables.filter_map(|(name, sealed)| self.open(namespace.as_str(), name, sealed));
        let headers = &spec.template.options().egress_options().headers;
        let names: BTreeSet<_> = headers.iter().flat_map(|header| &header.secrets).collect();
        let named = names.into_iter().filter_map(|name| self.open_named(state.secret(namespace, name)?).ok());
        let mut redactor = Redactor::default();
        redactor.add_secrets(&variables.collect::<Vec<_>>());
        // The agent of a claimed sandbox knows only the variables of its template.
        redactor.add_variables(&BTreeMap::from(&spec.template.envs));
        redactor.add_whole_secrets(&named.collect::<Vec<_>>());
        redactor
    }
}

fn read(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    let length = File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_string(&mut text)?;
    if length as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("it has more than {MAX_FILE_BYTES} bytes")));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=\n";

    #[tokio::test]
    async fn the_default_file_may_appear_later_and_a_broken_one_keeps_the_keys() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { tls_dir: Some(dir.path().into()), ..Config::local("n1", dir.path(), 1) };
        let secrets = Secrets::load(&config).await.unwrap();
        assert_eq!(secrets.key_id(), "");
        fs::write(dir.path().join(SECRETS_KEY), KEY).unwrap();
        secrets.refresh().await.unwrap();
        let id = secrets.key_id();
        assert_eq!(id.len(), 12);
        fs::write(dir.path().join(SECRETS_KEY), &KEY[..20]).unwrap();
        assert!(secrets.refresh().await.is_err());
        assert_eq!(secrets.key_id(), id);
        assert!(Secrets::load(&config).await.is_err());
    }

    #[tokio::test]
    async fn a_named_file_must_exist() {
        let dir = tempfile::tempdir().unwrap();
        let secrets_key_file = Some(dir.path().join("absent.key"));
        let error = Secrets::load(&Config { secrets_key_file, ..Config::local("n1", dir.path(), 1) }).await;
        assert!(error.err().unwrap().to_string().contains("absent.key"));
    }
}
