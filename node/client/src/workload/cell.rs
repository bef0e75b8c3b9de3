//! Describes a cell of a code interpreter for its sandbox's activity. Agents do not read the bytes of a connection.

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_redaction::SEARCH_MARGIN;
use sandkeeper_redaction::text::shorten;

/// How much of each text is sent. The agent searches it for secrets, and keeps 4 KiB.
const TEXT_BYTES: usize = 2 * SEARCH_MARGIN;

/// A message for [`crate::PortWriter::report`].
#[derive(Debug)]
pub struct CellReport(pub(crate) Input);

impl CellReport {
    /// Reports that a cell with this code is about to be sent.
    pub fn started(code: &str) -> Self {
        Self(Input::CellStarted(shorten(code, TEXT_BYTES).into_owned()))
    }
}

/// Collects the result of a cell. It counts as interrupted unless it completes or fails.
#[derive(Debug, Default)]
pub struct CellRecord {
    output: String,
    output_bytes: u64,
    error: String,
    is_complete: bool,
}

impl CellRecord {
    /// Adds to its output.
    pub fn print(&mut self, text: &str) {
        self.output_bytes += text.len() as u64;
        self.output.push_str(end_of(text));
        self.output.drain(..self.output.len() - end_of(&self.output).len());
    }

    /// Records an exception, or the interpreter's refusal.
    pub fn fail(&mut self, error: &str) {
        self.error = shorten(error, TEXT_BYTES).into_owned();
    }

    /// Records that it has ended.
    pub fn complete(&mut self) {
        self.is_complete = true;
    }

    /// Reports its result.
    pub fn into_report(self) -> CellReport {
        let Self { output, output_bytes, error, is_complete } = self;
        CellReport(Input::CellEnded(Box::new(v1::CellResult {
            output,
            output_bytes,
            error,
            interrupted: !is_complete,
        })))
    }
}

fn end_of(text: &str) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(TEXT_BYTES))..]
}
