//! Logging and signal handling for `server`, `agent` and `gateway`.

use std::time::Duration;

use clap::Args;
use nix::unistd::{Pid, getppid};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::os;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::interval;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::logging::{self, LogFormat, filter};
use crate::settings::SettingsFile;
use crate::traces::TraceArgs;

/// Exit code of a program that was interrupted twice: 128 + SIGINT.
const INTERRUPTED: i32 = 130;
/// How often a child of `dev` checks that its parent is still running.
const PARENT_CHECK: Duration = Duration::from_millis(500);

/// Flags of long-running processes.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Logging")]
pub struct ServiceArgs {
    /// Format of the log lines on standard error
    #[arg(long, env = "SANDKEEPER_LOG_FORMAT", value_enum, default_value_t, hide_env_values = true)]
    pub log_format: LogFormat,
    /// Log filter: error, warn, info, debug or trace, or per module, such as sandkeeper_control=debug,info. Falls back
    /// to RUST_LOG
    #[arg(long, env = "SANDKEEPER_LOG_LEVEL", value_name = "FILTER", hide_env_values = true)]
    log_level: Option<String>,
    /// Stop when this process is no longer the parent, so that `dev` leaves no children behind
    #[arg(long, hide = true, value_name = "PID")]
    exit_with_parent: Option<i32>,
    #[command(flatten)]
    pub traces: TraceArgs,
}

impl ServiceArgs {
    /// Takes the unset settings from the settings file.
    pub(crate) fn fill_from(&mut self, file: &mut SettingsFile) {
        self.traces.fill_from(file);
        self.log_level.take_if(|text| filter::is_blank(text));
        file.value(&mut self.log_level, "log_level", |text| {
            filter::parse(text, "invalid filter").map(|_| text.to_owned()).map_err(|error| error.to_string())
        });
    }

    /// The log filter from the settings, or else from `RUST_LOG`.
    pub(crate) fn log_filter(&self) -> Result<EnvFilter, CliError> {
        let (text, source) = match self.log_level.clone().filter(|text| !filter::is_blank(text)) {
            Some(text) => (text, "--log-level or SANDKEEPER_LOG_LEVEL"),
            None => (std::env::var("RUST_LOG").unwrap_or_default(), "RUST_LOG"),
        };
        Ok(filter::parse(&text, source)?)
    }
}

/// Starts logging and signal handling. The token is cancelled when the process should stop.
pub fn start(args: &ServiceArgs) -> Result<CancellationToken, CliError> {
    logging::start(args.log_filter()?, args.log_format)?;
    allow_open_files();
    #[cfg(feature = "planted-bugs")]
    crate::failpoints::from_environment()?;
    let token = CancellationToken::new();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = token.clone();
    // Runs until the process exits, and is never awaited.
    tokio::spawn(async move {
        let mut next =
            async || tokio::select! { _ = interrupt.recv() => "SIGINT", _ = terminate.recv() => "SIGTERM" };
        let name = next().await;
        tracing::info!("received {name}, shutting down; a second signal exits immediately");
        stop.cancel();
        let name = next().await;
        tracing::warn!("received a second signal ({name}), exiting immediately");
        logging::flush_briefly();
        std::process::exit(INTERRUPTED);
    });
    if let Some(parent) = args.exit_with_parent {
        tokio::spawn(follow_parent(Pid::from_raw(parent), token.clone()));
    }
    Ok(token)
}

/// An agent needs two or three files per sandbox. A control node needs one per agent, and stops if it cannot open a file
/// for its log.
fn allow_open_files() {
    if let Err(error) = os::allow_open_files() {
        tracing::warn!(%error, "cannot raise the open file limit; it may be too low for many agents or sandboxes");
    }
}

async fn follow_parent(parent: Pid, token: CancellationToken) {
    let mut ticks = interval(PARENT_CHECK);
    while getppid() == parent {
        tokio::select! {
            _ = ticks.tick() => {}
            () = token.cancelled() => return,
        }
    }
    tracing::warn!("the parent process exited, shutting down");
    token.cancel();
}
