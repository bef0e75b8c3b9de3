//! Finds the cells in a connection to the code interpreter: `POST /execute`, and the lines of JSON in its response.

use sandkeeper_proto::v1::ActivityKind;
use serde::Deserialize;

use super::http::{Messages, Part};
use super::journal::Journal;
use super::recording::Recording;

/// The port on which E2B's SDKs expect the interpreter.
const PORT: i32 = 49_999;
/// A longer request, or line of a response, loses all but its two ends.
const MAX_JSON_BYTES: usize = 128 << 10;
const END_BYTES: usize = 8 << 10;
/// The length of a surrogate pair.
const LONGEST_ESCAPE: usize = 12;

/// The fields of a request, and of a line. A request's variables are never read.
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

pub(crate) struct Cells {
    journal: Journal,
    requests: Messages,
    responses: Messages,
    /// The body so far, if the current request is a cell.
    body: Option<Vec<u8>>,
    cell: Option<Recording>,
    line: Vec<u8>,
}

impl Cells {
    /// `None` for another port.
    pub(crate) fn of(journal: &Journal, port: i32) -> Option<Self> {
        let (requests, responses, body, cell, line) = Default::default();
        (port == PORT).then(|| Self { journal: journal.clone(), requests, responses, body, cell, line })
    }

    pub(crate) fn sent(&mut self, data: &[u8]) {
        self.requests.feed(data, &mut |part| match (part, &mut self.body) {
            (Part::Head(line), body) => *body = line.starts_with("POST /execute").then(Vec::new),
            (Part::Body(data), Some(body)) => extend(body, data),
            (Part::End, Some(body)) => {
                let code = parse(&std::mem::take(body)).map(|json| json.code);
                let code = code.as_deref().unwrap_or("[a cell that is too large or malformed]");
                self.cell = Some(Recording::start(&self.journal, ActivityKind::Cell, code));
            }
            _ => {}
        });
    }

    pub(crate) fn received(&mut self, data: &[u8]) {
        self.responses.feed(data, &mut |part| match (part, &mut self.cell) {
            (Part::Head(line), Some(cell)) if line.split(' ').nth(1) != Some("200") => cell.fail(line),
            (Part::Body(data), Some(cell)) => {
                for piece in data.split_inclusive(|byte| *byte == b'\n') {
                    extend(&mut self.line, piece);
                    if piece.ends_with(b"\n") {
                        describe(cell, &std::mem::take(&mut self.line));
                    }
                }
            }
            (Part::End, Some(cell)) => {
                describe(cell, &std::mem::take(&mut self.line));
                cell.complete();
                self.cell = None;
            }
            _ => {}
        });
    }
}

fn extend(json: &mut Vec<u8>, data: &[u8]) {
    json.extend_from_slice(data);
    if let Some(excess) = json.len().checked_sub(MAX_JSON_BYTES) {
        json.drain(END_BYTES..END_BYTES + excess);
    }
}

/// What makes JSON long is a string. It stays valid without its middle, unless a cut divides an escape or a character.
fn parse(json: &[u8]) -> Option<Json> {
    if json.len() < MAX_JSON_BYTES {
        return serde_json::from_slice(json).ok();
    }
    let lengths = || END_BYTES - LONGEST_ESCAPE..END_BYTES;
    lengths().flat_map(|start| lengths().map(move |end| (start, end))).find_map(|(start, end)| {
        serde_json::from_slice(&[&json[..start], "…".as_bytes(), &json[json.len() - end..]].concat()).ok()
    })
}

fn describe(cell: &mut Recording, line: &[u8]) {
    let Some(json) = parse(line) else {
        if line.starts_with(br#"{"type": "error""#) {
            cell.fail("the cell has raised an error");
        }
        return cell.print(if line.len() < MAX_JSON_BYTES { line } else { b"[a large output is omitted]\n" });
    };
    match (json.r#type.as_str(), json.text) {
        ("stdout" | "stderr", Some(text)) => cell.print(text.as_bytes()),
        ("result", Some(text)) => cell.print((text + "\n").as_bytes()),
        ("error", _) => {
            cell.print(json.traceback.as_bytes());
            cell.fail(&format!("{}: {}", json.name, json.value));
        }
        ("end_of_execution", _) => cell.complete(),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_output_keeps_its_end() {
        for unit in ["x", "€", r"1\n", r#"\\\""#, r"\ud83d\ude00"] {
            let (line, mut kept) = (format!(r#"{{"text": "{}end"}}"#, unit.repeat(200_000)), Vec::new());
            line.as_bytes().chunks(10_000).for_each(|part| extend(&mut kept, part));
            assert!(
                kept.len() == MAX_JSON_BYTES && parse(&kept).unwrap().text.unwrap().ends_with("end"),
                "{unit}"
            );
        }
    }

    #[test]
    fn fuzz_large_cells() {
        test_fuzz::fuzz_text!("large cells", ["print(\"a\\n\")\n", "€\u{1}\u{1f600}\\"], |unit: &str| {
            let quoted = serde_json::to_string(&format!("{unit} ")).unwrap();
            let escaped = &quoted[1..quoted.len() - 1];
            let middle = escaped.repeat(MAX_JSON_BYTES / escaped.len() + 1);
            let (body, mut kept) = (format!(r#"{{"code": "start{middle}end"}}"#), Vec::new());
            for part in body.as_bytes().chunks(10_000) {
                extend(&mut kept, part);
            }
            assert_eq!(kept.len(), MAX_JSON_BYTES);
            let code = parse(&kept).unwrap().code;
            assert!(code.starts_with("start") && code.ends_with("end"), "{unit:?}");
            true
        });
    }
}
