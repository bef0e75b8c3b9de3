//! The limits of jobs.

use std::collections::BTreeMap;
use std::fmt;

use sandkeeper_vocabulary::nanos::{DAY, HOUR, MILLISECOND, SECOND};

use crate::job::JobInput;
use crate::limits::{MAX_TEXT_BYTES, Violation, check_program};

/// The most bytes of a job's command, stdin and files. They share one entry with the job's sandbox.
pub const MAX_JOB_INPUT_BYTES: usize = 512 * 1024;
/// The most files of a job without [`crate::JobOptions`].
pub const MAX_JOB_FILES: usize = 64;
/// The highest limit for a job's stdout, and for its stderr, with which both fit into one entry.
pub const MAX_JOB_OUTPUT_BYTES: u32 = 256 * 1024;
/// The most bytes of all jobs, as [`crate::Job::bytes`] counts them. Every control node holds them in memory. From cluster
/// version 17, the fixed part of a finished job does not count, because the number of jobs is limited too.
pub const MAX_JOB_BYTES: u64 = 1 << 30;
/// The highest output limit of a job with [`crate::JobOptions`], whose result may be a blob. Agents and gateways hold it in memory.
const MAX_BLOB_OUTPUT_BYTES: u32 = 16 << 20;
/// The most blobs of a job: an input and an answer for each case, and some files.
const MAX_JOB_BLOBS: usize = 2_048;
/// The size of one blob of a job.
pub(crate) const MAX_JOB_BLOB_BYTES: u64 = 1 << 30;
/// The size of all blobs of a job. An agent keeps them on its disk while the job runs.
pub(crate) const MAX_JOB_BLOBS_TOTAL_BYTES: u64 = 8 << 30;
/// The most jobs, whose records take about 3.6 GiB. A cluster runs up to 1,280 jobs at once, and this holds an hour of
/// their results if each takes a second.
pub(crate) const MAX_JOBS: u64 = 5_000_000;
const MAX_TAG_BYTES: usize = 63;
const MAX_URL_BYTES: usize = 2_048;
const MIN_TIME_LIMIT: i64 = MILLISECOND;
const MAX_TIME_LIMIT: i64 = HOUR;
const MIN_RETENTION: i64 = SECOND;
const MAX_RETENTION: i64 = DAY;

/// Checks what a job runs, and how long its result is kept.
///
/// # Errors
/// Every violation.
pub fn check_job(input: &JobInput, retention: i64) -> Result<(), Vec<Violation>> {
    let program = check_program(&input.command, &BTreeMap::new(), "").err().into_iter().flatten();
    let mut violations: Vec<_> =
        program.map(|found| Violation::new("task.command", found.description)).collect();
    let mut require = |holds: bool, field: &str, rule: fmt::Arguments<'_>| {
        violations.extend((!holds).then(|| Violation::new(field, rule.to_string())));
    };
    let is_text = |text: &str| text.len() <= MAX_TEXT_BYTES && !text.contains('\0');
    let has_program = input.command.first().is_some_and(|program| !program.is_empty());
    require(has_program, "task.command", format_args!("must name a program"));
    let bytes = input.bytes();
    require(
        bytes <= MAX_JOB_INPUT_BYTES,
        "task",
        format_args!(
            "the command and its inline data have {bytes} bytes, and the limit is {MAX_JOB_INPUT_BYTES}; use blobs"
        ),
    );
    require(
        input.files.len() <= MAX_JOB_FILES,
        "task.files",
        format_args!("must have at most {MAX_JOB_FILES} files"),
    );
    require(
        input.files.iter().all(|file| !file.path.is_empty() && is_text(&file.path)),
        "task.files",
        format_args!("a path must have 1 to {MAX_TEXT_BYTES} bytes, and no NUL"),
    );
    require(
        is_text(&input.user),
        "task.user",
        format_args!("must have at most {MAX_TEXT_BYTES} bytes, and no NUL"),
    );
    require(
        (MIN_TIME_LIMIT..=MAX_TIME_LIMIT).contains(&input.time_limit),
        "task.time_limit",
        format_args!("must be from 1 millisecond to 1 hour"),
    );
    let most = if input.options.is_some() { MAX_BLOB_OUTPUT_BYTES } else { MAX_JOB_OUTPUT_BYTES };
    require(input.output_limit <= most, "task.output_limit", format_args!("must be at most {most} bytes"));
    require(
        input.blobs().len() <= MAX_JOB_BLOBS,
        "task",
        format_args!("may refer to at most {MAX_JOB_BLOBS} blobs"),
    );
    require(
        input.note.iter().all(|note| note.tag.len() <= MAX_TAG_BYTES && !note.tag.contains(char::is_control)),
        "tag",
        format_args!("must have at most {MAX_TAG_BYTES} bytes, and no control characters"),
    );
    require(
        input.callback.iter().all(|callback| callback.url.len() <= MAX_URL_BYTES),
        "callback_url",
        format_args!("must have at most {MAX_URL_BYTES} bytes"),
    );
    require(
        (MIN_RETENTION..=MAX_RETENTION).contains(&retention),
        "retention",
        format_args!("must be from 1 second to 24 hours"),
    );
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}
