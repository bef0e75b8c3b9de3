//! Standard error of long-running commands. One thread writes it, so a stalled reader blocks nothing else.
//!
//! Helper processes that fork never start this thread: `main` runs them first.

mod audit;
pub mod filter;
mod journal;
mod queue;
mod ssh_requests;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::io::{self, IsTerminal};
use std::panic::PanicHookInfo;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::thread;
use std::time::Duration;

use clap::ValueEnum;
use sandkeeper_cli_base::output::{self, Severity, write_line};
use sandkeeper_client::text::escape_line;
use sandkeeper_telemetry::audit::{DROPPED_ACCESSES, DROPPED_REFUSALS, Line, Outcome, set_writer};
use sandkeeper_telemetry::metrics::DROPPED_LOG_LINES;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, reload};

use self::audit::AuditFile;
use self::queue::{Lane, Queue};

/// About 20,000 ordinary lines, in each lane.
const QUEUE_BYTES: usize = 4 << 20;
/// How long an exiting process waits for its last lines to be written.
const EXIT_FLUSH: Duration = Duration::from_secs(2);
/// How long it waits after a panic, which may abort the process, and after a second signal.
const BRIEF_FLUSH: Duration = Duration::from_millis(200);

/// By [`Lane`].
static DROPPED: [&AtomicU64; 3] = [&DROPPED_LOG_LINES, &DROPPED_ACCESSES, &DROPPED_REFUSALS];
static QUEUE: Queue<'static> = Queue::new(QUEUE_BYTES, DROPPED);
static AUDIT_FILE_QUEUE: Queue<'static> = Queue::new(QUEUE_BYTES, DROPPED);
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

/// Escapes control characters in the fields of a text log, because they quote users and sandboxes.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape_line(&text))
    }
}

/// Sends log events, messages and panics through the queue from now on. Call it at most once.
pub fn start(filter: EnvFilter, format: LogFormat) -> io::Result<()> {
    let report =
        |lines: u64| tracing::error!(lines, "dropped log lines because standard error did not accept them");
    thread::Builder::new()
        .name("log-writer".to_owned())
        .spawn(move || QUEUE.write_to(io::stderr(), report))?;
    output::redirect_messages(|severity, line| {
        QUEUE.push(journal::with_level(journal::level_of(severity), &line))
    });
    std::panic::set_hook(Box::new(log_panic));
    let (filter, handle) = reload::Layer::new(ssh_requests::admit(filter));
    FILTER.get_or_init(|| handle);
    let registry = Registry::default().with(filter).with(ssh_requests::Intercept);
    let writer = journal::Leveled { queue: &QUEUE, level: tracing::Level::INFO };
    let lines = tracing_subscriber::fmt::layer().with_writer(writer).log_internal_errors(false);
    match format {
        LogFormat::Text => {
            registry.with(lines.with_ansi(io::stderr().is_terminal()).fmt_fields(EscapedFields)).init();
        }
        LogFormat::Json => registry.with(lines.json().flatten_event(true)).init(),
    }
    Ok(())
}

/// Sends the audit log to standard error, past the filter. Call it after [`start`].
pub(crate) fn audit_to_stderr(format: LogFormat) {
    match format {
        LogFormat::Text => set_writer(|line| QUEUE.push_to(lane(line), audit::text(line))),
        LogFormat::Json => set_writer(|line| QUEUE.push_to(lane(line), audit::json(line))),
    }
}

/// Sends the audit log to a file, which another thread writes.
pub(crate) fn audit_to_file(path: &Path) -> io::Result<()> {
    let file = AuditFile::open(path)?;
    thread::Builder::new()
        .name("audit-writer".to_owned())
        .spawn(move || AUDIT_FILE_QUEUE.write_to(file, |_| ()))?;
    set_writer(|line| AUDIT_FILE_QUEUE.push_to(lane(line), audit::json(line)));
    Ok(())
}

fn lane(line: &Line) -> Lane {
    if line.outcome() == Outcome::Refused { Lane::Refusals } else { Lane::Accesses }
}

/// Replaces the filter that [`start`] was given.
pub(crate) fn set_filter(filter: EnvFilter) {
    if let Some(Err(error)) = FILTER.get().map(|handle| handle.reload(ssh_requests::admit(filter))) {
        tracing::error!(%error, "cannot change the log level");
    }
}

/// Like [`start`], for a command that prints messages but has no log.
pub fn start_for_messages() -> io::Result<()> {
    start(EnvFilter::new(module_path!()), LogFormat::Text)
}

/// Waits a bounded time for the queued lines to be written. Call it before the process exits.
pub fn flush() {
    AUDIT_FILE_QUEUE.flush(EXIT_FLUSH);
    QUEUE.flush(EXIT_FLUSH);
}

/// Like [`flush`], when the process must not wait noticeably.
pub(crate) fn flush_briefly() {
    AUDIT_FILE_QUEUE.flush(BRIEF_FLUSH);
    QUEUE.flush(BRIEF_FLUSH);
}

/// Replaces the default panic hook, which writes to standard error directly.
fn log_panic(panic: &PanicHookInfo<'_>) {
    write_line(
        Severity::Error,
        &format!("thread '{}' {panic}", thread::current().name().unwrap_or("<unnamed>")),
    );
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        write_line(Severity::Error, &format!("stack backtrace:\n{backtrace}"));
    }
    flush_briefly();
}
