//! All printing: results go to standard output, and messages to standard error.

use std::fmt::Write as _;
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use clap::ValueEnum;
use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use indicatif::{BinaryBytes, ProgressBar, ProgressStyle};
use sandkeeper_async::try_blocking;
use sandkeeper_client::text::{escape, escape_line, is_control};
use serde::Serialize;
use tokio::time::{interval, sleep};

use crate::document::to_yaml;
use crate::error::CliError;
use crate::json::Shown;
use crate::{os, redact};

/// Progress is reported for work that takes longer than this.
pub const PROGRESS_AFTER: Duration = Duration::from_secs(2);
/// The refresh interval of spinners and bars.
pub const BAR_EVERY: Duration = Duration::from_millis(120);
/// The interval between progress lines when standard error is not a terminal.
pub const PROGRESS_EVERY: Duration = Duration::from_secs(30);

static REDIRECTION: OnceLock<fn(Severity, Vec<u8>)> = OnceLock::new();

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable tables
    #[default]
    Table,
    /// Canonical protobuf JSON, with the API's field names
    Json,
    /// The same fields in YAML
    Yaml,
    /// Comma-separated values, only for `usage`
    Csv,
}

/// Prints results in the selected format.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    format: Format,
}

impl Output {
    /// Selects the format.
    pub fn new(format: Format) -> Self {
        Self { format }
    }

    /// Whether the format is the human-readable one.
    pub fn is_table(self) -> bool {
        self.format == Format::Table
    }

    /// Prints a response. `table` renders it for the table format.
    pub fn response<M: prost::Name>(
        self,
        message: &M,
        table: impl FnOnce(&M) -> String,
    ) -> Result<(), CliError> {
        if self.is_table() { text(&table(message)) } else { self.value(&Shown::new(message)?) }
    }

    /// Prints a value that no single message holds.
    pub fn value(self, value: &impl Serialize) -> Result<(), CliError> {
        text(&self.render(value)?)
    }

    /// Prints one of a stream of messages.
    pub fn item<M: prost::Name>(self, message: &M, line: impl FnOnce(&M) -> String) -> Result<(), CliError> {
        text(&self.item_text(message, line)?)
    }

    /// One of a stream of messages as it is printed: one line of JSON, or one YAML document.
    pub fn item_text<M: prost::Name>(
        self,
        message: &M,
        line: impl FnOnce(&M) -> String,
    ) -> Result<String, CliError> {
        Ok(match self.format {
            Format::Table | Format::Csv => escape(&line(message)).into_owned(),
            Format::Json => escape_json(serde_json::to_string(&Shown::new(message)?))?,
            Format::Yaml => format!("---\n{}", self.render(&Shown::new(message)?)?),
        })
    }

    fn render(self, value: &impl Serialize) -> Result<String, CliError> {
        let rendered = match self.format {
            Format::Yaml => to_yaml(value)?,
            Format::Json | Format::Table | Format::Csv => escape_json(serde_json::to_string_pretty(value))?,
        };
        Ok(rendered)
    }
}

/// Escapes the control characters that JSON allows in strings. The values stay the same.
fn escape_json(json: serde_json::Result<String>) -> anyhow::Result<String> {
    let mut escaped = String::new();
    for c in json?.chars() {
        if c != '\n' && is_control(c) { write!(escaped, "\\u{:04x}", u32::from(c))? } else { escaped.push(c) }
    }
    Ok(escaped)
}

/// Writes a text that ends with one line break to standard output. Control characters are escaped, because names,
/// commands and reasons come from other users.
pub fn text(text: &str) -> Result<(), CliError> {
    styled(&escape(text))
}

/// Like [`text`], for a text with escape sequences of this program's own.
pub fn styled(text: &str) -> Result<(), CliError> {
    bytes(format!("{}\n", text.trim_end_matches('\n')).as_bytes())
}

/// Writes bytes to standard output as they are.
pub fn bytes(bytes: &[u8]) -> Result<(), CliError> {
    Ok(os::write_stdout(bytes)?)
}

/// A raw output stream. Writes do not block the runtime, so a slow reader does not break the connection to the
/// cluster.
#[derive(Clone, Copy, Debug)]
pub enum Pipe {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

impl Pipe {
    /// Returns when all of `content` is written.
    pub async fn write(self, content: impl AsRef<[u8]> + Send + 'static) -> Result<(), CliError> {
        let written = try_blocking(move || self.write_blocking(content.as_ref()));
        Ok(written.await.map_err(anyhow::Error::from)??)
    }

    pub fn write_blocking(self, content: &[u8]) -> io::Result<()> {
        match self {
            Self::Stdout => os::write_stdout(content),
            Self::Stderr => os::write_stderr(content),
        }
    }
}

/// How serious a message is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    Note,
    Warning,
    Error,
}

/// Passes the lines for standard error to `write` from now on. Only the first call counts.
pub fn redirect_messages(write: fn(Severity, Vec<u8>)) {
    REDIRECTION.get_or_init(|| write);
}

/// Writes a line to standard error without escaping it. Write errors are ignored.
pub fn write_line(severity: Severity, text: &str) {
    let line = format!("{text}\n").into_bytes();
    match REDIRECTION.get() {
        Some(write) => write(severity, line),
        None => drop(os::write_stderr(&line)),
    }
}

/// Writes a message to standard error, ignoring write errors.
pub fn note(message: impl AsRef<str>) {
    write_line(Severity::Note, &escape(message.as_ref()));
}

/// Prints a warning, such as that of a response, unless it is empty.
pub fn warning(message: &str) {
    if !message.is_empty() {
        write_line(Severity::Warning, &escape(&format!("warning: {message}")));
    }
}

/// Prints an error to standard error and returns its exit code.
pub fn report(error: &CliError) -> ExitCode {
    print_error(error);
    ExitCode::from(error.code())
}

/// Like [`report`], for a caller that chooses the exit code itself.
pub fn print_error(error: &CliError) {
    if let Some(message) = error.message() {
        note_error(&message);
    }
}

/// Like [`note`], for an error, which may quote any input.
pub fn note_error(message: &str) {
    write_line(Severity::Error, &escape(&redact::error(message, &redact::command_line())));
}

/// A table like `kubectl`'s: no lines, aligned columns, capital headings. Each row takes one line.
pub fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = plain_table();
    table.set_header(header.to_vec());
    for row in rows {
        table.add_row(row.iter().map(|cell| escape_line(cell)));
    }
    finish(table)
}

/// A list of names and values.
pub fn fields(rows: impl IntoIterator<Item = (&'static str, String)>) -> String {
    let mut table = plain_table();
    table.add_rows(rows.into_iter().map(|(name, value)| vec![name.to_owned(), escape(&value).into_owned()]));
    finish(table)
}

fn plain_table() -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled).force_no_tty();
    table
}

fn finish(mut table: Table) -> String {
    for column in table.column_iter_mut() {
        column.set_padding((0, 3)).set_cell_alignment(CellAlignment::Left);
    }
    table.trim_fmt()
}

/// How many bytes slow work has processed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ByteCount {
    pub done: u64,
    /// 0 if it is unknown.
    pub total: u64,
}

/// What slow work is doing now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub what: String,
    pub bytes: ByteCount,
}

/// Runs `work`, and reports `what` on standard error if it is slow.
pub async fn with_progress<T>(what: &str, work: impl Future<Output = T>) -> T {
    with_bar(what, ByteCount::default, Box::pin(work)).await
}

/// Like [`with_progress`], with a bar for the bytes.
pub async fn with_bar<T>(what: &str, bytes: impl Fn() -> ByteCount, work: impl Future<Output = T>) -> T {
    with_steps(|| Step { what: what.to_owned(), bytes: bytes() }, work).await
}

/// Like [`with_bar`], for work with several steps. `step` returns the current step and its bytes.
pub async fn with_steps<T>(step: impl Fn() -> Step, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    tokio::select! {
        done = &mut work => return done,
        () = sleep(PROGRESS_AFTER) => {}
    }
    let bar = io::stderr().is_terminal().then(spinner);
    let mut ticks = interval(if bar.is_some() { BAR_EVERY } else { PROGRESS_EVERY });
    loop {
        tokio::select! {
            done = &mut work => {
                bar.iter().for_each(ProgressBar::finish_and_clear);
                return done;
            }
            _ = ticks.tick() => show_step(bar.as_ref(), step()),
        }
    }
}

/// Moves the bar, or prints a line if there is none.
fn show_step(bar: Option<&ProgressBar>, Step { what, bytes }: Step) {
    match (bar, bytes) {
        (Some(bar), ByteCount { done: done @ 1.., total: 0 }) => {
            move_bar(bar, &format!("{what}: {}", BinaryBytes(done)), 0, 0);
        }
        (None, ByteCount { done: done @ 1.., total: 0 }) => note(format!("{what}: {} …", BinaryBytes(done))),
        (Some(bar), ByteCount { done, total }) => move_bar(bar, &what, done, total),
        (None, ByteCount { total: 0, .. }) => note(format!("{what} …")),
        (None, ByteCount { done, total }) => note(format!("{what} … {}%", done * 100 / total)),
    }
}

fn spinner() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    bar.enable_steady_tick(BAR_EVERY);
    bar
}

/// Shows a spinner until the total is known, and then a bar.
fn move_bar(bar: &ProgressBar, what: &str, done: u64, total: u64) {
    if total > 0 && bar.length() != Some(total) {
        bar.set_length(total);
        if let Ok(style) =
            ProgressStyle::with_template("{msg} {wide_bar} {binary_bytes} of {binary_total_bytes}")
        {
            bar.set_style(style);
        }
    } else if total == 0 && bar.length().is_some() {
        bar.unset_length();
        bar.set_style(ProgressStyle::default_spinner());
    }
    bar.set_message(escape_line(what).into_owned());
    bar.set_position(done);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_stays_in_its_row_and_column() {
        insta::assert_snapshot!(table(&["A", "B"], [vec!["a\n\u{202e}".to_owned(), "b".into()]]), @r"
        A             B
        a\n\u{202e}   b
        ");
    }

    #[test]
    fn tables_are_aligned_and_have_no_trailing_blanks() {
        let rows = [vec!["web".to_owned(), "RUNNING".into()], vec!["a-longer-name".into(), String::new()]];
        insta::assert_snapshot!(table(&["NAME", "PHASE"], rows), @r"
        NAME            PHASE
        web             RUNNING
        a-longer-name
        ");
        insta::assert_snapshot!(fields([("name", "web".to_owned()), ("agent", "a b".into())]), @r"
        name    web
        agent   a b
        ");
    }
}
