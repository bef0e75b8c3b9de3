//! Bounds the outputs and files in a job's result.

use std::fs::File;
use std::io::{self, Write};

use bytes::Bytes;
use prost::Message as _;
use sandkeeper_proto::v1;

/// The outputs and files of one job. The rest of the result fits into what is missing from 32 MiB.
const MAX_BYTES: usize = 31 << 20;
/// The longest message of a case, and the longest error.
pub(super) const MAX_MESSAGE: usize = 256;
const MAX_ERROR: usize = 1_024;

/// The beginning of a stream.
pub(super) struct Capture<'a> {
    kept: Vec<u8>,
    limit: usize,
    is_truncated: bool,
    /// Gets all that is written through [`Write`].
    spool: Option<&'a File>,
}

impl<'a> Capture<'a> {
    pub(super) fn new(limit: usize, spool: Option<&'a File>) -> Self {
        Self { kept: Vec::new(), limit, is_truncated: false, spool }
    }

    pub(super) fn push(&mut self, data: &[u8]) {
        let free = self.limit - self.kept.len();
        self.kept.extend_from_slice(&data[..data.len().min(free)]);
        self.is_truncated |= data.len() > free;
    }
}

/// Gives a run its captured streams.
pub(super) fn set_streams(run: &mut v1::CaseResult, stdout: Capture<'_>, stderr: Capture<'_>) {
    run.stdout = stdout.kept.into();
    run.stdout_truncated = stdout.is_truncated;
    run.stderr = stderr.kept.into();
    run.stderr_truncated = stderr.is_truncated;
}

impl Write for Capture<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.push(data);
        self.spool.map_or(Ok(()), |mut file| file.write_all(data)).map(|()| data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The bytes that a job's result can still take.
pub(super) struct Budget {
    pub(super) bytes: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self { bytes: MAX_BYTES }
    }
}

impl Budget {
    pub(super) fn keep_streams(&mut self, run: &mut v1::CaseResult) {
        for (data, is_truncated) in
            [(&mut run.stdout, &mut run.stdout_truncated), (&mut run.stderr, &mut run.stderr_truncated)]
        {
            cut(data, is_truncated, self.bytes);
            self.bytes -= data.len();
        }
    }

    /// `content` is limited to this budget. `None`: nothing is left of it.
    pub(super) fn keep_file(&mut self, path: String, content: Capture<'_>) -> Option<v1::CollectedFile> {
        let truncated = content.is_truncated;
        let content = content.kept.into();
        let file = (self.bytes > 0).then_some(v1::CollectedFile { path, content, truncated })?;
        self.bytes = self.bytes.saturating_sub(file.encoded_len() + 4);
        Some(file)
    }
}

/// A copy releases the memory of the rest.
fn cut(data: &mut Bytes, is_truncated: &mut bool, limit: usize) {
    if data.len() > limit {
        *data = Bytes::copy_from_slice(&data[..limit]);
        *is_truncated = true;
    }
}

pub(super) fn cut_text(text: &mut String, limit: usize) {
    text.truncate(text.floor_char_boundary(limit));
}

/// Cuts the longest outputs until the encoded result has at most `bytes`. Verdicts and measurements stay.
pub(super) fn shrink(result: &mut v1::JobResult, bytes: usize) {
    cut_text(&mut result.error, MAX_ERROR);
    let mut limit = bytes;
    while limit > 0 && result.encoded_len() > bytes {
        limit = limit * 3 / 4;
        let cut_files = |files: &mut Vec<v1::CollectedFile>| {
            files.retain_mut(|file| {
                cut(&mut file.content, &mut file.truncated, limit);
                limit > 0
            })
        };
        cut(&mut result.stdout, &mut result.stdout_truncated, limit);
        cut(&mut result.stderr, &mut result.stderr_truncated, limit);
        cut_files(&mut result.files);
        for run in result.cases.iter_mut().chain(result.compile.as_deref_mut()) {
            cut(&mut run.stdout, &mut run.stdout_truncated, limit);
            cut(&mut run.stderr, &mut run.stderr_truncated, limit);
            cut_files(&mut run.files);
            cut_text(&mut run.message, limit);
        }
    }
}
