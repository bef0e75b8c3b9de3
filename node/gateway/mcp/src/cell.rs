//! Reduces the interpreter's response to a result that fits a model's context. Code in the sandbox can forge it.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rmcp::model::{CallToolResult, ContentBlock};
use rmcp::{schemars, serde_json};
use sandkeeper_client::CellRecord;
use serde::{Deserialize, Serialize};

use crate::error::ToolError;
use crate::output::Excerpt;

const MAX_LINE_BYTES: usize = 32 << 20;
const MAX_IMAGES: usize = 8;
/// In base64. Model APIs reject larger images.
const MAX_IMAGE_BYTES: usize = 5 << 20;

#[derive(Serialize, schemars::JsonSchema)]
pub(crate) struct Outcome {
    stdout: String,
    stderr: String,
    /// The text of each displayed value and of the last expression, one after the other.
    results: String,
    /// The exception that ended the cell, with its traceback. For bash, the exit code.
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
    /// What else happened: a timeout, or omitted output.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
}

/// A line of the body.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Event {
    r#type: String,
    text: String,
    png: Option<String>,
    jpeg: Option<String>,
    name: String,
    value: String,
    traceback: String,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Part {
    #[default]
    Status,
    Headers {
        is_ok: bool,
    },
    Events,
    Refusal,
    End,
}

/// An HTTP response in progress.
#[derive(Default)]
pub(crate) struct Response {
    part: Part,
    line: Vec<u8>,
    stdout: Excerpt,
    stderr: Excerpt,
    results: Excerpt,
    error: Excerpt,
    images: Vec<ContentBlock>,
    notes: BTreeSet<String>,
    /// For the sandbox's activity.
    pub(crate) record: CellRecord,
}

impl Response {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            if self.part == Part::Refusal {
                self.error.push(piece);
                continue;
            }
            if self.line.len() < MAX_LINE_BYTES {
                self.line.extend_from_slice(piece);
            }
            if piece.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                self.read_line(line.trim_ascii_end());
            }
        }
    }

    fn read_line(&mut self, line: &[u8]) {
        match self.part {
            Part::Status => self.part = Part::Headers { is_ok: line.get(8..12) == Some(b" 200".as_slice()) },
            Part::Headers { is_ok } if line.is_empty() => {
                self.part = if is_ok { Part::Events } else { Part::Refusal };
                if !is_ok {
                    self.record.fail("the interpreter refused the cell");
                }
            }
            Part::Events => match serde_json::from_slice(line) {
                Ok(event) => self.add(event),
                Err(_) => self.note("Some output is omitted, because it is too large or malformed."),
            },
            Part::Headers { .. } | Part::Refusal | Part::End => {}
        }
    }

    fn add(&mut self, event: Event) {
        let Event { r#type, text, png, jpeg, name, value, traceback } = event;
        match r#type.as_str() {
            "stdout" | "stderr" => {
                let stream = if r#type == "stdout" { &mut self.stdout } else { &mut self.stderr };
                stream.push(text.as_bytes());
                self.record.print(&text);
            }
            "error" => {
                let name = if name.is_empty() { "exit code" } else { &name };
                self.error.push(format!("{name}: {value}\n{traceback}").trim_end().as_bytes());
                self.record.print(&traceback);
                self.record.fail(&format!("{name}: {value}"));
            }
            "result" => {
                let text = text + "\n";
                self.results.push(text.as_bytes());
                self.record.print(&text);
                if let Some(data) = png {
                    self.add_image(data, "image/png");
                } else if let Some(data) = jpeg {
                    self.add_image(data, "image/jpeg");
                }
            }
            "end_of_execution" => {
                self.part = Part::End;
                self.record.complete();
            }
            _ => {}
        }
    }

    fn add_image(&mut self, mut data: String, kind: &str) {
        data.retain(|character| !character.is_ascii_whitespace());
        if self.images.len() < MAX_IMAGES
            && data.len() <= MAX_IMAGE_BYTES
            && BASE64_STANDARD.decode(&data).is_ok()
        {
            self.images.push(ContentBlock::image(data, kind));
        } else {
            let mebibytes = MAX_IMAGE_BYTES >> 20;
            self.note(format!(
                "Images are omitted. A call returns {MAX_IMAGES}, of {mebibytes} MiB each in base64."
            ));
        }
    }

    fn note(&mut self, note: impl Into<String>) {
        self.notes.insert(note.into());
    }

    pub(crate) fn time_out(&mut self, seconds: u32) {
        self.part = Part::End;
        self.note(format!(
            "The cell was interrupted at its timeout of {seconds} s. Raise `timeout_seconds`."
        ));
    }

    /// An exception in the cell is not an error of the tool.
    pub(crate) fn finish(mut self) -> Result<CallToolResult, ToolError> {
        match self.part {
            Part::End => {}
            Part::Refusal => {
                return Err(ToolError(format!(
                    "The interpreter refused the cell: {}",
                    self.error.into_text()
                )));
            }
            _ => self
                .note("The interpreter closed the connection before the cell ended. Its state may be lost."),
        }
        if [&self.stdout, &self.stderr, &self.results, &self.error].into_iter().any(Excerpt::is_truncated) {
            self.note("The output is truncated. To see all, write it to a file and call read_file.");
        }
        let outcome = Outcome {
            stdout: self.stdout.into_text(),
            stderr: self.stderr.into_text(),
            results: self.results.into_text(),
            error: self.error.into_text(),
            notes: self.notes.into_iter().collect(),
        };
        let mut result = CallToolResult::structured(serde_json::json!(outcome));
        result.content.extend(self.images);
        Ok(result)
    }
}
