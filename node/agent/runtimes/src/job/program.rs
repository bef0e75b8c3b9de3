//! One program of a job with cases: the submission, the checker or the interactor. Everything here blocks.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd as _, BorrowedFd};

use rustix::fs::{Mode, fchmod};
use sandkeeper_agent_shim::shim::runner::protocol::{JURY_PATHS, Limits, NewFile, Run};
use sandkeeper_proto::v1;
use tokio_util::sync::CancellationToken;

use super::inputs::{Inputs, content_of};
use super::outputs::Capture;
use super::verdict::{self, USUAL_STACK};
use crate::runtime::oci::{Runner, Runners, Sink};

/// How much of each stream of a compiler is kept, and how much it may write.
const COMPILER_KEPT: usize = 64 << 10;
const COMPILER_OUTPUT: u64 = 16 << 20;
/// How much of each stream of a checker or an interactor is kept, and the least that it may write.
const JURY_KEPT: usize = 1 << 10;
const JURY_OUTPUT: u64 = 128 << 20;
/// The processes and threads of all three.
const TOOL_PROCESSES: u64 = 512;

pub(super) struct Program<'a> {
    runner: Runner<'a>,
    pub(super) run: Run,
    /// How much of each stream is kept.
    kept: usize,
}

/// The files of one run.
pub(super) struct Streams<'a> {
    pub(super) stdin: BorrowedFd<'a>,
    /// `None`: it is captured.
    pub(super) stdout: Option<PipeWriter>,
    /// The files of [`JURY_PATHS`]. One that is `None` is captured.
    pub(super) jury: &'a [Option<BorrowedFd<'a>>],
    /// Gets all that is captured.
    pub(super) spool: Option<&'a File>,
    /// Kills the run.
    pub(super) stop: Option<&'a CancellationToken>,
}

impl<'a> Streams<'a> {
    pub(super) fn reading(stdin: BorrowedFd<'a>) -> Self {
        Self { stdin, stdout: None, jury: &[], spool: None, stop: None }
    }
}

/// The result of a run, and the files to collect.
pub(super) type Finished = (v1::CaseResult, Vec<(String, File)>);

/// What the programs of a job share.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) task: &'a v1::JobTask,
    pub(super) runners: &'a Runners,
    pub(super) inputs: &'a Inputs,
    pub(super) cancelled: &'a CancellationToken,
}

impl<'a> Context<'a> {
    /// Also returns the result of its compiler.
    pub(super) fn submission(self) -> io::Result<(Program<'a>, Option<v1::CaseResult>)> {
        let task = self.task;
        let (runner, compiled) = self.prepare(&task.files, task.compile.as_deref())?;
        let limits = verdict::limits(task, task.run_memory_limit);
        let run =
            Run { command: task.command.clone(), limits, collect: task.collect.clone(), ..Run::default() };
        Ok((Program { runner, run, kept: task.output_limit as usize }, compiled))
    }

    pub(super) fn jury(
        self,
        role: &str,
        program: Option<&v1::JobProgram>,
    ) -> io::Result<Option<Program<'a>>> {
        let Some(program) = program else { return Ok(None) };
        let (runner, compiled) = self.prepare(&program.files, program.compile.as_ref())?;
        if let Some(failed) = compiled.filter(|run| run.status() != v1::CaseStatus::Accepted) {
            let output = [failed.stderr, failed.stdout].concat();
            let output = String::from_utf8_lossy(&output);
            return Err(io::Error::other(format!(
                "the {role} does not compile: {}\n{output}",
                failed.message
            )));
        }
        let limits =
            tool_limits(program.time_limit, program.memory_limit, self.task.max_output.max(JURY_OUTPUT));
        let command = program.command.iter().cloned().chain(JURY_PATHS.map(str::to_owned)).collect();
        Ok(Some(Program { runner, run: Run { command, limits, ..Run::default() }, kept: JURY_KEPT }))
    }

    /// Writes the files, and runs the compiler.
    fn prepare(
        self,
        files: &[v1::JobFile],
        compile: Option<&v1::JobCompile>,
    ) -> io::Result<(Runner<'a>, Option<v1::CaseResult>)> {
        let open = |file: &v1::JobFile| {
            let content = self.inputs.expose(Some(&content_of(file)))?;
            Ok((NewFile { path: file.path.clone(), executable: file.executable }, content))
        };
        let runner = self.runners.start(files.iter().map(open), self.cancelled)?;
        let Some(compile) = compile else { return Ok((runner, None)) };
        let limits = tool_limits(compile.time_limit, compile.memory_limit, COMPILER_OUTPUT);
        let run = Run { command: compile.command.clone(), limits, keeps_files: true, ..Run::default() };
        let compiler = Program { runner, run, kept: COMPILER_KEPT };
        let (compiled, _) = compiler.run(Streams::reading(self.inputs.expose(None)?.as_fd()))?;
        Ok((compiler.runner, Some(compiled)))
    }
}

fn tool_limits(time: Option<prost_types::Duration>, memory: u64, output: u64) -> Limits {
    Limits {
        wall_time: verdict::time(time).unwrap_or_default(),
        cpu_time: None,
        memory,
        stack: memory.max(USUAL_STACK),
        processes: TOOL_PROCESSES,
        file_size: None,
        output: Some(output),
    }
}

impl Program<'_> {
    pub(super) fn run(&self, streams: Streams<'_>) -> io::Result<Finished> {
        let ((output, to_output), (errors, to_errors)) = (pipe()?, pipe()?);
        let kept = if streams.stdout.is_none() { self.kept } else { 0 };
        let stdout = streams.stdout.map_or_else(|| to_output.try_clone(), Ok)?;
        // The write ends of the captured pipes stay open here, so that polling never reports a hang-up.
        let mut files =
            vec![streams.stdin.try_clone_to_owned()?, stdout.into(), to_errors.try_clone()?.into()];
        for file in streams.jury {
            files.push(file.unwrap_or(to_output.as_fd()).try_clone_to_owned()?);
        }
        let (mut stdout, mut stderr) = (Capture::new(kept, streams.spool), Capture::new(self.kept, None));
        let mut sinks: [Sink<'_>; 2] = [(output, &mut stdout), (errors, &mut stderr)];
        let (measured, collected) = self.runner.run(&self.run, files, &mut sinks, streams.stop)?;
        drop(sinks);
        let mut result = verdict::of_run(&measured, &self.run.limits);
        (result.stdout, result.stdout_truncated) = stdout.finish();
        (result.stderr, result.stderr_truncated) = stderr.finish();
        Ok((result, collected))
    }
}

/// A pipe that any user of a run can reopen, for example as `/dev/stdout`.
pub(super) fn pipe() -> io::Result<(PipeReader, PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    fchmod(&reader, Mode::from_raw_mode(0o666))?;
    Ok((reader, writer))
}
