//! Describes the cells that pass to a code interpreter, for the sandbox's activity.

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use futures::StreamExt as _;
use sandkeeper_client::{CellRecord, CellReport};
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::error::ApiError;
use crate::request::extract::read_body_within;

/// A larger request, or line of a response, passes without being read.
const MAX_JSON_BYTES: usize = 1 << 20;
const UNREAD_CODE: &str = "[a cell that is too large or malformed]";

/// The fields of a request, and of a line of its response. A request's variables are never read.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Json {
    code: String,
    r#type: String,
    text: Option<String>,
    name: String,
    value: String,
    traceback: String,
}

/// Returns the code, if a request to the interpreter runs a cell.
pub(super) async fn read_code(request: &mut Request) -> Result<Option<String>, ApiError> {
    if request.method() != Method::POST || request.uri().path() != "/execute" {
        return Ok(None);
    }
    if request.body().size_hint().exact().is_none_or(|length| length > MAX_JSON_BYTES as u64) {
        return Ok(Some(UNREAD_CODE.to_owned()));
    }
    let mut whole = Request::new(std::mem::take(request.body_mut()));
    whole.extensions_mut().clone_from(request.extensions());
    let body = read_body_within(whole, MAX_JSON_BYTES, "send a smaller cell").await?;
    let code = serde_json::from_slice(&body).map_or_else(|_| UNREAD_CODE.to_owned(), |json: Json| json.code);
    *request.body_mut() = body.into();
    Ok(Some(code))
}

/// A cell in progress. Its result is reported when this is dropped.
pub(super) struct Cell {
    reports: mpsc::Sender<CellReport>,
    record: CellRecord,
    line: Vec<u8>,
}

impl Cell {
    /// A report that does not fit into the queue is dropped, because no cell may wait for its record.
    pub(super) fn start(reports: mpsc::Sender<CellReport>, code: &str) -> Option<Self> {
        reports.try_send(CellReport::started(code)).ok()?;
        Some(Self { reports, record: CellRecord::default(), line: Vec::new() })
    }

    /// Reads the response while it passes.
    pub(super) fn observe(mut self, status: StatusCode, body: Body) -> Body {
        if status != StatusCode::OK {
            self.record.fail(&format!("the interpreter responded with status {status}"));
        }
        Body::from_stream(async_stream::stream! {
            let mut chunks = body.into_data_stream();
            // It is dropped first, so its result precedes the next cell on this connection.
            let mut cell = self;
            while let Some(chunk) = chunks.next().await {
                let Ok(data) = &chunk else {
                    yield chunk;
                    return;
                };
                cell.push(data);
                yield chunk;
            }
            cell.read_line();
            cell.record.complete();
        })
    }

    fn push(&mut self, data: &[u8]) {
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(&piece[..piece.len().min(MAX_JSON_BYTES - self.line.len())]);
            if piece.ends_with(b"\n") {
                self.read_line();
            }
        }
    }

    fn read_line(&mut self) {
        let line = std::mem::take(&mut self.line);
        let Ok(Json { r#type, text, name, value, traceback, .. }) = serde_json::from_slice(&line) else {
            if line.starts_with(br#"{"type": "error""#) {
                self.record.fail("the cell has raised an error");
            }
            let text = String::from_utf8_lossy(&line);
            self.record.print(if line.len() < MAX_JSON_BYTES {
                &text
            } else {
                "[a large output is omitted]\n"
            });
            return;
        };
        match (r#type.as_str(), text) {
            ("stdout" | "stderr", Some(text)) => self.record.print(&text),
            ("result", Some(text)) => self.record.print(&(text + "\n")),
            ("error", _) => {
                self.record.print(&traceback);
                self.record.fail(&format!("{name}: {value}"));
            }
            ("end_of_execution", _) => self.record.complete(),
            _ => {}
        }
    }
}

impl Drop for Cell {
    fn drop(&mut self) {
        drop(self.reports.try_send(std::mem::take(&mut self.record).into_report()));
    }
}
