//! Writes a job as a submission, with the attributes that the caller has selected.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use sandkeeper_async::try_blocking;
use sandkeeper_client::{Client, v1};
use serde_json::{Map, Value, json};

use super::attachment::Attachment;
use super::error::Error;
use super::scratch::Scratch;
use super::status::{self, Status};
use crate::request::extract::Seconds;

const DEFAULT_FIELDS: &str = "stdout,time,memory,stderr,token,compile_output,message,status";
/// The attributes that every job has inline.
const SUMMARY: &[&str] = &[
    "token",
    "status",
    "status_id",
    "time",
    "wall_time",
    "memory",
    "exit_code",
    "exit_signal",
    "created_at",
    "finished_at",
];
/// The attributes that need the job's full result.
const OUTPUTS: &[&str] = &["stdout", "stderr", "compile_output", "message"];
/// The attributes that need the job's attachment.
const ECHOED: &[&str] = &[
    "source_code",
    "language_id",
    "language",
    "compiler_options",
    "command_line_arguments",
    "stdin",
    "expected_output",
    "cpu_time_limit",
    "cpu_extra_time",
    "wall_time_limit",
    "memory_limit",
    "stack_limit",
    "max_processes_and_or_threads",
    "enable_per_process_and_thread_time_limit",
    "enable_per_process_and_thread_memory_limit",
    "max_file_size",
    "redirect_stderr_to_stdout",
    "enable_network",
    "number_of_runs",
    "additional_files",
    "callback_url",
];
/// Clients match on this text.
const NOT_UTF8: &str = "some attributes for this submission cannot be converted to UTF-8, use base64_encoded=true query parameter";

/// The parameters `fields` and `base64_encoded`.
#[derive(Clone)]
pub(super) struct View {
    fields: Vec<&'static str>,
    is_base64: bool,
}

impl View {
    pub(super) fn new(fields: Option<&str>, is_base64: bool) -> Result<Self, Error> {
        let names = || fields.unwrap_or(DEFAULT_FIELDS).split(',').map(str::trim);
        let mut fields = [SUMMARY, OUTPUTS, ECHOED].concat();
        let unknown: Vec<_> =
            names().filter(|name| !matches!(*name, "" | "*") && !fields.contains(name)).collect();
        if !unknown.is_empty() {
            return Err(Error::bad_request(format!("invalid fields: [{}]", unknown.join(", "))));
        }
        fields.retain(|field| names().any(|name| name == "*" || name == *field));
        Ok(Self { fields, is_base64 })
    }

    /// Returns JSON, which counts for the request. Only the blobs that the fields need are read.
    pub(super) async fn render(
        &self,
        client: &Client,
        scratch: &Scratch,
        mut job: v1::Job,
    ) -> Result<String, Error> {
        let needs = |group: &[&str]| self.fields.iter().any(|field| group.contains(field));
        let data = job.attachment.take().filter(|_| needs(ECHOED)).unwrap_or_default();
        let full_result =
            job.result.as_ref().and_then(|result| result.full_result.as_ref()).filter(|_| needs(OUTPUTS));
        let blob_bytes: u64 = data.blob.iter().chain(full_result).filter_map(|blob| blob.length).sum();
        scratch.grow_to(blob_bytes as usize + data.content.len() + job.encoded_len())?;
        if full_result.is_some() {
            client.load_full_result(&mut job).await?;
        }
        let attachment =
            Attachment::decode(client.read_job_data(&job.namespace, &data).await?).unwrap_or_default();
        let view = self.clone();
        let admission = scratch.admission.clone();
        let write = move || {
            let submission = view.select(&job, &attachment)?;
            drop((job, attachment));
            admission.hold(submission.values().filter_map(Value::as_str).map(escaped_len).sum())?;
            Ok(Value::Object(submission).to_string())
        };
        try_blocking(write).await?
    }

    fn select(&self, job: &v1::Job, attachment: &Attachment) -> Result<Map<String, Value>, Error> {
        let status = Status::from_job(job);
        let run = status::deciding_run(job);
        let compile = job.result.as_ref().and_then(|result| result.compile.as_deref());
        let mut settings: Map<String, Value> = serde_json::from_str(&attachment.settings).unwrap_or_default();
        let mut submission = Map::new();
        for &field in &self.fields {
            let value = match field {
                "token" => json!(job.job_id),
                "status" => json!({ "id": status.id(), "description": status.description() }),
                "status_id" => json!(status.id()),
                "time" => mean_time(job, |run| run.cpu_time),
                "wall_time" => mean_time(job, |run| run.wall_time),
                "memory" => json!(mean(job, |run| Some(run.peak_memory_bytes? / 1024))),
                "exit_code" => json!(run.and_then(|run| run.exit_code)),
                "exit_signal" => json!(run.and_then(|run| run.signal)),
                "created_at" => timestamp(job.create_time),
                "finished_at" => timestamp(job.finish_time),
                "stdout" => {
                    self.output(run.map(|run| whole_characters(&run.stdout, run.stdout_truncated)))?
                }
                "stderr" => {
                    self.output(run.map(|run| whole_characters(&run.stderr, run.stderr_truncated)))?
                }
                "compile_output" => self.output(compile.map(compile_output).as_deref())?,
                "message" => self.output(status::message(job).as_deref().map(str::as_bytes))?,
                "source_code" => self.text(attachment.source_code.as_deref())?,
                "stdin" => self.text(attachment.stdin.as_deref())?,
                "expected_output" => self.text(attachment.expected_output.as_deref())?,
                "additional_files" => {
                    attachment.additional_files.as_ref().map(|zip| STANDARD.encode(zip)).into()
                }
                // The other attributes are those of the request.
                _ => settings.remove(field).unwrap_or_default(),
            };
            submission.insert(field.to_owned(), value);
        }
        Ok(submission)
    }

    fn output(&self, bytes: Option<&[u8]>) -> Result<Value, Error> {
        self.text(bytes.filter(|bytes| !bytes.is_empty()))
    }

    fn text(&self, bytes: Option<&[u8]>) -> Result<Value, Error> {
        match bytes {
            None => Ok(Value::Null),
            Some(bytes) if self.is_base64 => Ok(STANDARD.encode(bytes).into()),
            Some(bytes) => str::from_utf8(bytes).map(Value::from).map_err(|_| Error::bad_request(NOT_UTF8)),
        }
    }
}

/// The size of a text in JSON.
fn escaped_len(text: &str) -> usize {
    let width = |byte| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        ..b' ' => 6,
        _ => 1,
    };
    text.bytes().map(width).sum()
}

fn compile_output(run: &v1::CaseResult) -> Vec<u8> {
    [whole_characters(&run.stdout, run.stdout_truncated), whole_characters(&run.stderr, run.stderr_truncated)]
        .concat()
}

/// Drops a last character that truncation has split, so that text remains text.
fn whole_characters(bytes: &[u8], is_truncated: bool) -> &[u8] {
    match is_truncated.then(|| str::from_utf8(bytes)) {
        Some(Err(error)) if error.error_len().is_none() => &bytes[..error.valid_up_to()],
        _ => bytes,
    }
}

fn mean(job: &v1::Job, measure: impl Fn(&v1::CaseResult) -> Option<u64>) -> Option<u64> {
    let values: Vec<_> = status::runs(job).filter_map(measure).collect();
    values.iter().sum::<u64>().checked_div(values.len() as u64)
}

fn mean_time(job: &v1::Job, time: fn(&v1::CaseResult) -> Option<prost_types::Duration>) -> Value {
    let micros = mean(job, |run| Some(Seconds::from_wire(time(run))?.0.as_micros() as u64));
    micros.map(|micros| format!("{:.3}", micros as f64 / 1e6)).into()
}

/// The Python client demands a fraction, of at most six digits.
fn timestamp(nanos: i64) -> Value {
    let time = jiff::Timestamp::from_nanosecond(nanos.into()).ok().filter(|_| nanos != 0);
    time.map(|time| format!("{time:.3}")).into()
}
