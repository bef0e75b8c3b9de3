//! SIGHUP for `server`, `agent` and `gateway`: reads the settings again, and applies those that need no restart.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use sandkeeper_async::try_blocking;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::text_file;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tracing::{error, info, warn};

use crate::logging;
use crate::service::ServiceArgs;
use crate::settings::Origins;
use crate::traces::Traces;

/// The key that every command applies.
const LOG_LEVEL: &str = "log_level";
/// How much of a token or key file is compared.
const MAX_SECRET_BYTES: u64 = 64 * 1024;

/// One reading of a command's settings.
#[derive(Debug)]
pub struct Loaded {
    /// The settings that all three commands have.
    pub service: ServiceArgs,
    origins: Origins,
    /// A hash of each file that the command reads only at its start.
    files: BTreeMap<&'static str, u64>,
}

impl Loaded {
    /// `service` must have been filled from the file that `origins` describes.
    pub fn new(service: ServiceArgs, origins: Origins) -> Self {
        Self { service, origins, files: BTreeMap::new() }
    }

    /// The trace settings, which apply only at the start.
    pub fn traces(&self) -> Result<Traces, CliError> {
        self.service.traces.resolve(&self.origins)
    }

    /// Makes new contents of the file at `path` count as a change of `key`. This blocks.
    pub fn track_file(&mut self, key: &'static str, path: &Path) {
        if !text_file::is_stream(path) {
            let mut hasher = DefaultHasher::new();
            text_file::read(path, MAX_SECRET_BYTES).ok().hash(&mut hasher);
            self.files.insert(key, hasher.finish());
        }
    }

    /// The keys that differ from `earlier`.
    fn changes(&self, earlier: &Self) -> BTreeSet<&'static str> {
        let files = self.files.iter().filter(|(key, hash)| earlier.files.get(*key) != Some(*hash));
        self.origins.changes(&earlier.origins).into_iter().chain(files.map(|(key, _)| *key)).collect()
    }
}

/// Catches SIGHUP from its creation on. A signal that arrives before [`Self::spawn`] is handled then.
pub struct Reload {
    hangup: Signal,
    /// Whether the settings came from a pipe, which cannot be read again.
    is_stream: bool,
}

impl Reload {
    /// `file` is the settings file. Call this inside a tokio runtime.
    pub fn listen(file: Option<&Path>) -> io::Result<Self> {
        Ok(Self { hangup: signal(SignalKind::hangup())?, is_stream: file.is_some_and(text_file::is_stream) })
    }

    /// Reloads at each signal, until the returned task is dropped.
    ///
    /// `read` checks all settings as at the start, and may block. If it succeeds, `apply` puts the keys in `live`
    /// into effect.
    pub fn spawn<T: Send + 'static>(
        mut self,
        started: Loaded,
        live: &'static [&'static str],
        read: impl Fn() -> Result<(T, Loaded), CliError> + Send + Sync + 'static,
        apply: impl Fn(T) + Send + 'static,
    ) -> JoinSet<()> {
        let read = Arc::new(move || {
            let (settings, loaded) = read()?;
            Ok::<_, CliError>((settings, loaded.service.log_filter()?, loaded))
        });
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut previous = None;
            while self.hangup.recv().await.is_some() {
                let result = if self.is_stream {
                    Err(anyhow!("they came from a pipe or standard input; pass a file to --config").into())
                } else {
                    // A panic in a parser must not end a service that runs.
                    let read = Arc::clone(&read);
                    try_blocking(move || read()).await.unwrap_or_else(|panic| Err(anyhow!(panic).into()))
                };
                match result {
                    Ok((settings, filter, loaded)) => {
                        logging::set_filter(filter);
                        apply(settings);
                        report(&started, previous.as_ref().unwrap_or(&started), &loaded, live);
                        previous = Some(loaded);
                    }
                    Err(problem) => {
                        let message = problem.message().unwrap_or_default();
                        let error = message.trim_start_matches("error: ");
                        error!(error, "cannot reload the settings; the previous ones stay in use");
                    }
                }
            }
        });
        task
    }
}

/// Logs what a reload has and has not applied. It logs no values, because they can contain credentials.
fn report(started: &Loaded, previous: &Loaded, now: &Loaded, live: &[&str]) {
    let is_live = |key: &&str| *key == LOG_LEVEL || live.contains(key);
    let list = |keys: Vec<&str>| keys.join(", ");
    let pending = list(now.changes(started).into_iter().filter(|key| !is_live(key)).collect());
    if !pending.is_empty() {
        warn!(settings = pending, "these settings have changed, but take effect only after a restart");
    }
    let ignored = list(now.origins.overridden_changes(&previous.origins));
    if !ignored.is_empty() {
        warn!(
            settings = ignored,
            "these settings have changed in the file, but a flag or variable overrides them"
        );
    }
    let applied = list(now.changes(previous).into_iter().filter(is_live).collect());
    info!(applied, "reloaded the settings");
}
