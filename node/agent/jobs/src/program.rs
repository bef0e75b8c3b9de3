//! One program of a job with cases: the submission, the checker or the interactor. Everything here blocks.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read as _, Seek as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use rustix::fs::{Mode, fchmod};
use sandkeeper_agent_runtimes::runtime::oci::{Clock, Completed, Outputs, Runner, Runners, Sink};
use sandkeeper_agent_shim::runner::protocol::{Limits, NewFile, Run};
use sandkeeper_proto::v1;
use tempfile::NamedTempFile;
use tokio_util::sync::CancellationToken;

use super::inputs::{Inputs, content_of};
use super::outputs::{Capture, set_streams};
use super::verdict::{self, USUAL_STACK};

/// How much of each stream of a compiler is kept, and how much it may write.
const COMPILER_KEPT: usize = 64 << 10;
const COMPILER_OUTPUT: u64 = 16 << 20;
/// The processes and threads of a compiler, a checker or an interactor.
const TOOL_PROCESSES: u64 = 512;
/// Lets any user of a run reopen a stream, for example as `/dev/stdout`.
const ANY_USER: Mode = Mode::from_raw_mode(0o666);

pub(super) struct Program<'a> {
    pub(super) runner: Runner<'a>,
    pub(super) run: Run,
    /// How much of each stream is kept.
    pub(super) kept: usize,
}

/// The files of one run.
pub(super) struct Streams<'a> {
    pub(super) stdin: BorrowedFd<'a>,
    /// `None`: it is captured.
    pub(super) stdout: Option<PipeWriter>,
    /// The files of `JURY_PATHS`. One that is `None` is captured.
    pub(super) jury: &'a [Option<BorrowedFd<'a>>],
    /// Gets all that is captured.
    pub(super) spool: Option<&'a NamedTempFile>,
    pub(super) clock: Clock<'a>,
    /// Kills the run.
    pub(super) stop: Option<&'a CancellationToken>,
}

impl<'a> Streams<'a> {
    pub(super) fn reading(stdin: BorrowedFd<'a>) -> Self {
        Self { stdin, stdout: None, jury: &[], spool: None, clock: Clock::default(), stop: None }
    }
}

/// A run that has ended.
pub(super) struct Finished {
    pub(super) result: v1::CaseResult,
    /// The files to collect, by path.
    pub(super) files: Vec<(String, File)>,
}

/// A program whose files are in place, and whose compiler has run.
pub(super) struct Compiled<P> {
    pub(super) program: P,
    /// `None`: it has no compiler.
    pub(super) compiler_result: Option<v1::CaseResult>,
}

/// What the programs of a job share.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) task: &'a v1::JobTask,
    pub(super) runners: &'a Runners,
    pub(super) inputs: &'a Inputs,
    pub(super) cancelled: &'a CancellationToken,
}

impl<'a> Context<'a> {
    /// Prepares the submission.
    pub(super) fn submission(self) -> io::Result<Compiled<Program<'a>>> {
        let task = self.task;
        let Compiled { program: runner, compiler_result } =
            self.prepare(&task.files, task.compile.as_deref())?;
        let limits = verdict::limits(task, task.run_memory_limit);
        let run = Run {
            command: task.command.clone(),
            limits,
            collect: task.collect.clone(),
            input_file: task.input_file.clone(),
            output_file: task.output_file.clone(),
            ..Run::default()
        };
        Ok(Compiled { program: Program { runner, run, kept: task.output_limit as usize }, compiler_result })
    }

    /// Writes the files, and runs the compiler.
    pub(super) fn prepare(
        self,
        files: &[v1::JobFile],
        compile: Option<&v1::JobCompile>,
    ) -> io::Result<Compiled<Runner<'a>>> {
        let open = |file: &v1::JobFile| {
            let content = self.inputs.expose(Some(&content_of(file)))?;
            Ok((NewFile { path: file.path.clone(), executable: file.executable }, content))
        };
        let runner = self.runners.start(None, files.iter().map(open), self.cancelled)?;
        let Some(compile) = compile else { return Ok(Compiled { program: runner, compiler_result: None }) };
        let limits = tool_limits(compile.time_limit, compile.memory_limit, COMPILER_OUTPUT);
        let run = Run { command: compile.command.clone(), limits, keeps_files: true, ..Run::default() };
        let compiler = Program { runner, run, kept: COMPILER_KEPT };
        let Finished { result, .. } = compiler.run(Streams::reading(self.inputs.expose(None)?.as_fd()))?;
        Ok(Compiled { program: compiler.runner, compiler_result: Some(result) })
    }
}

pub(super) fn tool_limits(time: Option<prost_types::Duration>, memory: u64, output: u64) -> Limits {
    Limits {
        wall_time: verdict::time(time).unwrap_or_default(),
        cpu_time: None,
        memory,
        stack: memory.max(USUAL_STACK),
        processes: TOOL_PROCESSES,
        file_size: None,
        output: Some(output),
        unlimited_stderr: false,
    }
}

impl Program<'_> {
    pub(super) fn run(&self, streams: Streams<'_>) -> io::Result<Finished> {
        let (output, to_output) = pipe()?;
        let (errors, to_errors) = pipe()?;
        let mut run = Run { is_interactive: streams.stdout.is_some(), ..self.run.clone() };
        let kept = if run.is_interactive { 0 } else { self.kept };
        let direct = streams.spool.filter(|file| can_write_directly(&run, file));
        let stdout: OwnedFd = match (streams.stdout, direct) {
            (Some(pipe), _) => pipe.into(),
            (None, Some(file)) => {
                // One more byte shows that a program which ignores SIGXFSZ has exceeded the output limit.
                if run.limits.file_size == run.limits.output {
                    run.limits.file_size = run.limits.file_size.map(|bytes| bytes + 1);
                }
                fchmod(file, ANY_USER)?;
                file.reopen()?.into()
            }
            (None, None) => to_output.try_clone()?.into(),
        };
        // The write ends of the captured pipes stay open here, so that polling never reports a hang-up.
        let mut files = vec![streams.stdin.try_clone_to_owned()?, stdout, to_errors.try_clone()?.into()];
        for file in streams.jury {
            files.push(file.unwrap_or(to_output.as_fd()).try_clone_to_owned()?);
        }
        let file = direct.map(NamedTempFile::as_file);
        let spool = streams.spool.filter(|_| file.is_none()).map(NamedTempFile::as_file);
        let mut stdout = Capture::new(kept, spool);
        let mut stderr = Capture::new(self.kept, None);
        let outputs = Outputs {
            pipes: [
                Sink { pipe: output, destination: &mut stdout },
                Sink { pipe: errors, destination: &mut stderr },
            ],
            file,
        };
        if !run.output_file.is_empty() {
            run.collect.push(run.output_file.clone());
        }
        let Completed { mut measured, files: mut collected } =
            self.runner.run(&run, files, outputs, streams.clock, streams.stop)?;
        // The output file is a link, and is collected only if the command has replaced it.
        let replaced = collected.pop_if(|(path, _)| *path == run.output_file);
        if let Some(file) = file {
            // A command that runs as root may have changed the mode.
            fchmod(file, ANY_USER)?;
            io::copy(&mut file.take(kept as u64 + 1), &mut stdout)?;
        }
        if let Some((_, file)) = replaced {
            let spool = streams.spool.map(NamedTempFile::as_file);
            spool.map_or(Ok(()), |mut spool| spool.set_len(0).and_then(|()| spool.rewind()))?;
            stdout = Capture::new(kept, spool);
            let most = run.limits.output.map_or(u64::MAX, |bytes| bytes + 1);
            measured.output_bytes += io::copy(&mut file.take(most), &mut stdout)?;
        }
        let mut result = verdict::of_run(&measured, &self.run.limits);
        set_streams(&mut result, stdout, stderr);
        Ok(Finished { result, files: collected })
    }
}

/// Whether `file` itself can be standard output. A pipe takes its place if the output would otherwise fall under a lower
/// limit on files, or under the memory limit.
fn can_write_directly(run: &Run, file: &NamedTempFile) -> bool {
    !run.is_interactive
        && run.limits.file_size.is_none_or(|bytes| Some(bytes) >= run.limits.output)
        && fstatfs(file).is_ok_and(|found| found.filesystem_type() != TMPFS_MAGIC)
}

pub(super) fn pipe() -> io::Result<(PipeReader, PipeWriter)> {
    let (reader, writer) = io::pipe()?;
    fchmod(&reader, ANY_USER)?;
    Ok((reader, writer))
}
