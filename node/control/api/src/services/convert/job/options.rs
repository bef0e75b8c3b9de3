//! Checks a job's cases, further limits and blobs, and fills in their defaults. Agents apply no defaults of their own,
//! except those that depend on the sandbox.

use std::collections::BTreeMap;

use prost::Message;
use prost_types::Duration as WireDuration;
use sandkeeper_control_wire::duration;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::{MAX_TEXT_BYTES, check_program};
use sandkeeper_statemachine::{
    BlobDigest, JobNote, JobOptions, MAX_JOB_FILES, MAX_JOB_OUTPUT_BYTES, Payload, RunMemory,
};
use sandkeeper_vocabulary::nanos::{HOUR, MILLISECOND, SECOND};

use super::judging::{self, MAX_CASES, MAX_PASSES};
use crate::services::convert::Fields;
use crate::services::convert::durations::nanos_of;

const MIB: u64 = 1 << 20;
const MAX_TIME: i64 = HOUR;
/// Other pinned runs wait for the CPU meanwhile.
const MAX_PINNED_TIME: i64 = 300 * SECOND;
const MAX_FILES: usize = 1_024;
const MAX_COLLECTED: usize = 64;
/// An agent keeps the output of a case on its disk until it is checked.
const MAX_OUTPUT: u64 = 1_024 * MIB;
const MAX_PROCESSES: u32 = 65_536;
/// A program cannot be loaded with much less.
const MIN_STACK: u64 = 64 << 10;
/// The bytes reserved in a recorded result: for its measurements, for those of each case, and for the outputs of
/// compilers and cases.
const RESULT_BYTES: u32 = 2 << 10;
const CASE_BYTES: u32 = 128;
const DETAIL_BYTES: u32 = 64 << 10;

/// Sets the two limits that every job has.
pub(super) fn fill_defaults(task: &mut v1::JobTask) {
    let cpu_time = task.cpu_time_limit.as_ref().and_then(nanos_of).map(|nanos| nanos.clamp(0, MAX_TIME));
    task.time_limit
        .get_or_insert(duration(cpu_time.map_or(60 * SECOND, |cpu| MAX_TIME.min(3 * cpu + SECOND))));
    fill_default(&mut task.output_limit, if task.cases.is_empty() { 64 << 10 } else { 1 << 10 });
}

/// Replaces an unset value with `default`, and returns the value.
fn fill_default<T: Copy + Default + PartialEq>(value: &mut T, default: T) -> T {
    if *value == T::default() {
        *value = default;
    }
    *value
}

/// Whether a task without its command has anything that cluster version 9 lacks.
pub(super) fn are_needed(task: &v1::JobTask) -> bool {
    let plain = v1::JobTask {
        stdin: task.stdin.clone(),
        files: task.files.iter().take(MAX_JOB_FILES).filter(|file| file.blob.is_none()).cloned().collect(),
        time_limit: task.time_limit,
        output_limit: task.output_limit.min(MAX_JOB_OUTPUT_BYTES),
        user: task.user.clone(),
        ..v1::JobTask::default()
    };
    plain != *task
}

pub(super) fn note(fields: &mut Fields, tag: String, attachment: Option<&v1::JobData>) -> Option<JobNote> {
    let mut note = JobNote::default();
    let mut checker = Checker::new(fields);
    checker.data("attachment", attachment);
    note.tag = tag;
    note.attachment = Payload::new(attachment.map_or_default(Message::encode_to_vec), checker.blobs);
    (note != JobNote::default()).then_some(note)
}

pub(super) fn decode(fields: &mut Fields, mut task: v1::JobTask) -> JobOptions {
    let is_isolated = task.compile.is_some() || !task.cases.is_empty();
    if is_isolated {
        fill_default(&mut task.process_limit, 256);
        fill_default(&mut task.max_output, 128 * MIB);
    }
    let time_limit = task.time_limit.as_ref().and_then(nanos_of).unwrap_or(0).clamp(0, MAX_TIME);
    check_limits(fields, &task, time_limit);
    judging::check(fields, &task);

    let mut checker = Checker::new(fields);
    checker.blob("task.stdin_blob", &task.stdin, task.stdin_blob.as_ref());
    checker.files("task.files", &task.files);
    checker.paths("task.collect", task.collect.iter(), MAX_COLLECTED);
    if task.cpu_time_limit.is_some() {
        checker.time("task.cpu_time_limit", &mut task.cpu_time_limit, 0);
    }
    checker.compile("task.compile", task.compile.as_deref_mut());
    for (index, case) in task.cases.iter().enumerate().take(MAX_CASES) {
        checker.data(&format!("task.cases[{index}].stdin"), case.stdin.as_ref());
        checker.data(&format!("task.cases[{index}].expected_output"), case.expected_output.as_ref());
    }
    let case_time = time_limit
        + checker.program("task.checker", task.checker.as_deref_mut())
        + checker.program("task.interactor", task.interactor.as_deref_mut());

    let cases = task.cases.len().min(MAX_CASES) as u32;
    let outputs =
        if cases == 0 { 2 * task.output_limit.min(MAX_JOB_OUTPUT_BYTES) } else { cases * CASE_BYTES };
    let mut options = JobOptions::default();
    options.result_bytes =
        RESULT_BYTES + outputs + if is_isolated || !task.collect.is_empty() { DETAIL_BYTES } else { 0 };
    options.total_time =
        checker.compile_time + i64::from(cases.max(1) * task.max_passes().min(MAX_PASSES)) * case_time;
    options.scores = task.scoring_field().map(drop);
    options.memory = is_isolated.then_some(checker.memory);
    options.task = Payload::new(task.encode_to_vec(), checker.blobs);
    options
}

fn check_limits(fields: &mut Fields, task: &v1::JobTask, time_limit: i64) {
    fields.require(task.max_output <= MAX_OUTPUT, "task.max_output", "must be at most 1 GiB");
    fields.require(
        task.process_limit <= MAX_PROCESSES,
        "task.process_limit",
        format!("must be at most {MAX_PROCESSES}"),
    );
    fields.require(
        !(1..MIN_STACK).contains(&task.stack_limit),
        "task.stack_limit",
        "must be at least 64 KiB",
    );
    for (field, bytes) in
        [("task.stack_limit", task.stack_limit), ("task.file_size_limit", task.file_size_limit)]
    {
        fields.require(bytes <= MIB * MIB, field, "must be at most 1 TiB");
    }
    fields.require(
        !task.pin_cpu || time_limit <= MAX_PINNED_TIME,
        "task.time_limit",
        "must be at most 5 minutes with pin_cpu",
    );
    fields.require(task.run_memory_limit == 0, "task.run_memory_limit", "is reserved for the leader");
    fields.require(task.max_result_bytes == 0, "task.max_result_bytes", "is reserved for the leader");
}

/// Checks the parts of a task, and adds up what they need.
struct Checker<'a> {
    fields: &'a mut Fields,
    blobs: Vec<BlobDigest>,
    memory: RunMemory,
    compile_time: i64,
}

impl<'a> Checker<'a> {
    fn new(fields: &'a mut Fields) -> Self {
        Self { fields, blobs: Vec::new(), memory: RunMemory::default(), compile_time: 0 }
    }

    fn data(&mut self, field: &str, data: Option<&v1::JobData>) {
        if let Some(data) = data {
            self.blob(&format!("{field}.blob"), &data.content, data.blob.as_ref());
        }
    }

    fn blob(&mut self, field: &str, inline: &[u8], blob: Option<&v1::BlobRange>) {
        let Some(blob) = blob else { return };
        self.fields.require(inline.is_empty(), field, "cannot be combined with inline content");
        self.blobs.extend(self.fields.parsed::<BlobDigest>(field, &blob.digest));
    }

    fn paths<'p>(&mut self, field: &str, mut paths: impl ExactSizeIterator<Item = &'p String>, most: usize) {
        self.fields.require(paths.len() <= most, field, format!("must have at most {most} files"));
        let are_valid = paths.all(|path| (1..=MAX_TEXT_BYTES).contains(&path.len()) && !path.contains('\0'));
        self.fields.require(
            are_valid,
            field,
            format!("a path must have 1 to {MAX_TEXT_BYTES} bytes, and no NUL"),
        );
    }

    fn files(&mut self, field: &str, files: &[v1::JobFile]) {
        self.paths(field, files.iter().map(|file| &file.path), MAX_FILES);
        for file in files {
            self.blob(field, &file.content, file.blob.as_ref());
        }
    }

    fn command(&mut self, parent: &str, command: &[String]) {
        let mut own = Fields::default();
        own.require(
            command.first().is_some_and(|program| !program.is_empty()),
            "command",
            "must name a program",
        );
        own.check(check_program(command, &BTreeMap::new(), ""));
        self.fields.merge(&format!("{parent}."), own);
    }

    /// Returns nanoseconds.
    fn time(&mut self, field: &str, time: &mut Option<WireDuration>, default: i64) -> i64 {
        let nanos = nanos_of(time.get_or_insert(duration(default)));
        let nanos = nanos.filter(|nanos| (MILLISECOND..=MAX_TIME).contains(nanos));
        self.fields.require(nanos.is_some(), field, "must be from 1 millisecond to 1 hour");
        nanos.unwrap_or(0)
    }

    fn memory_limit(&mut self, parent: &str, bytes: &mut u64, default: u64) -> u64 {
        let is_valid = (MIB..=MIB * MIB).contains(&fill_default(bytes, default));
        self.fields.require(is_valid, &format!("{parent}.memory_limit"), "must be from 1 MiB to 1 TiB");
        *bytes
    }

    fn compile(&mut self, field: &str, compile: Option<&mut v1::JobCompile>) {
        let Some(compile) = compile else { return };
        self.command(field, &compile.command);
        self.compile_time += self.time(&format!("{field}.time_limit"), &mut compile.time_limit, 60 * SECOND);
        self.memory.compiler =
            self.memory_limit(field, &mut compile.memory_limit, 512 * MIB).max(self.memory.compiler);
    }

    /// Returns its time limit.
    fn program(&mut self, field: &str, program: Option<&mut v1::JobProgram>) -> i64 {
        let Some(program) = program else { return 0 };
        self.command(field, &program.command);
        self.files(&format!("{field}.files"), &program.files);
        self.compile(&format!("{field}.compile"), program.compile.as_mut());
        self.memory.jury =
            self.memory_limit(field, &mut program.memory_limit, 256 * MIB).max(self.memory.jury);
        self.time(&format!("{field}.time_limit"), &mut program.time_limit, 30 * SECOND)
    }
}
