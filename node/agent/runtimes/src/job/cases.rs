//! Compiles a job's programs once, and judges its cases one after the other. Everything here blocks.

use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _};
use std::os::fd::AsFd as _;

use futures::executor::block_on;
use sandkeeper_proto::v1::{self, CaseStatus, JobStatus};

use super::cpus::Cpus;
use super::inputs::stdin_of;
use super::interactive::interact;
use super::outputs::{Budget, Capture, MAX_MESSAGE, cut_text};
use super::program::{Context, JURY_KEPT, Program, Streams};
use super::{compare, jury, verdict};

/// A job that fails keeps the cases that it has judged.
pub(super) fn run(context: Context<'_>, cpus: &Cpus) -> v1::JobResult {
    let mut result = v1::JobResult { status: JobStatus::Exited.into(), ..v1::JobResult::default() };
    if let Err(error) = fill(context, cpus, &mut result) {
        (result.status, result.error) = (JobStatus::Failed.into(), error.to_string());
    }
    if !context.task.cases.is_empty() {
        verdict::sum_up(&mut result, context.task.cases.len());
    }
    result
}

fn fill(context: Context<'_>, cpus: &Cpus, result: &mut v1::JobResult) -> io::Result<()> {
    let (task, (submission, compiled)) = (context.task, context.submission()?);
    result.compile = compiled.map(Box::new);
    if let Some(failed) = result.compile.as_mut().filter(|run| run.status() != CaseStatus::Accepted) {
        cut_text(&mut failed.message, MAX_MESSAGE);
        // A compiler that is missing is not the submission's fault. A shell or `env` reports that with 127.
        match failed.exit_code {
            None => return Err(io::Error::other(failed.message.clone())),
            Some(127) => {
                let mut cause = String::from_utf8_lossy(&failed.stderr).trim().to_owned();
                cut_text(&mut cause, MAX_MESSAGE);
                return Err(io::Error::other(format!("cannot start the compiler: {cause}")));
            }
            Some(_) => {}
        }
        result.set_status(JobStatus::CompileError);
        return Ok(());
    }
    let checker = context.jury("checker", task.checker.as_deref())?;
    let mut interactor = context.jury("interactor", task.interactor.as_deref())?;
    if let Some(interactor) = &mut interactor {
        interactor.run.limits.wall_time += submission.run.limits.wall_time;
    }
    let mut judge = Judge {
        context,
        cpus,
        submission,
        checker,
        interactor,
        budget: Budget::default(),
        has_accepted: false,
    };
    if task.cases.is_empty() {
        let run = judge.case(&v1::JobCase { stdin: Some(stdin_of(task)), expected_output: None })?;
        *result = v1::JobResult { compile: result.compile.take(), ..verdict::of_only_run(run) };
    }
    for (number, case) in (1..).zip(&task.cases) {
        let run = judge.case(case).map_err(|error| io::Error::other(format!("case {number}: {error}")))?;
        let stops = task.stop_on_failure && run.status() != CaseStatus::Accepted;
        result.cases.push(run);
        if stops {
            break;
        }
    }
    Ok(())
}

struct Judge<'a> {
    context: Context<'a>,
    cpus: &'a Cpus,
    submission: Program<'a>,
    checker: Option<Program<'a>>,
    interactor: Option<Program<'a>>,
    budget: Budget,
    /// An earlier case was accepted, so the checker works.
    has_accepted: bool,
}

impl Judge<'_> {
    fn case(&mut self, case: &v1::JobCase) -> io::Result<v1::CaseResult> {
        let Context { task, inputs, cancelled, .. } = self.context;
        let is_checked =
            self.checker.is_some() || (case.expected_output.is_some() && self.interactor.is_none());
        let needs_file = is_checked || self.interactor.is_none();
        let space = match needs_file.then(|| inputs.cache.reserve(task.max_output, cancelled)).transpose() {
            Err(_) if !is_checked => None,
            space => space?,
        };
        let output = space.as_ref().map(|_| inputs.cache.temporary(0)).transpose()?;
        let (input, spool) = (inputs.expose(case.stdin.as_ref())?, output.as_ref());

        let cpu = block_on(cancelled.run_until_cancelled(self.cpus.take_if(task.pin_cpu, &inputs.namespace)));
        let cpu = cpu.ok_or_else(|| io::Error::other("the job was cancelled"))?;
        // They take turns, which is fastest on one CPU.
        for program in self.interactor.iter_mut().chain([&mut self.submission]) {
            program.run.cpu = cpu.as_ref().map(|cpu| cpu.number);
        }
        let (mut result, files) = if let Some(interactor) = &self.interactor {
            let answer = inputs.expose(case.expected_output.as_ref())?;
            let jury = &[Some(input.as_fd()), None, Some(answer.as_fd())];
            // An interactor works if it gets as far as reading from the submission.
            let works = || {
                let mut line = inputs.expose(Some(&v1::JobData { content: "\n".into(), blob: None }))?;
                interactor.run(Streams { jury, ..Streams::reading(line.as_fd()) })?;
                Ok(line.stream_position()? > 0)
            };
            interact(&self.submission, interactor, jury, spool, works)?
        } else {
            self.submission.run(Streams { spool, ..Streams::reading(input.as_fd()) })?
        };
        drop(cpu);
        // Only through a compiler can the submission decide whether its command exists.
        if result.status() == CaseStatus::RuntimeError && result.exit_code.is_none() && task.compile.is_none()
        {
            return Err(io::Error::other(result.message));
        }

        self.budget.keep_streams(&mut result);
        for (path, file) in files {
            let mut content = Capture::new(self.budget.0, None);
            io::copy(&mut file.take(self.budget.0 as u64 + 1), &mut content)?;
            result.files.extend(self.budget.keep_file(path, content));
        }
        if let Some(output) = output.filter(|_| is_checked && result.status() == CaseStatus::Accepted) {
            let (status, message) = self.check(case, &input, &inputs.cache.expose(output.path())?)?;
            (result.status, result.message) = (status.into(), message);
        }
        self.has_accepted |= result.status() == CaseStatus::Accepted;
        cut_text(&mut result.message, MAX_MESSAGE);
        Ok(result)
    }

    fn check(&self, case: &v1::JobCase, input: &File, mut output: &File) -> io::Result<(CaseStatus, String)> {
        let Context { task, inputs, .. } = self.context;
        let Some(checker) = &self.checker else {
            let mut expected = inputs.read(&case.expected_output.clone().unwrap_or_default())?;
            let found = compare::difference(
                task.comparison(),
                task.tolerance,
                &mut expected,
                &mut BufReader::new(output),
            )?;
            return Ok(
                found.map_or((CaseStatus::Accepted, String::new()), |text| (CaseStatus::WrongAnswer, text))
            );
        };
        let answer = inputs.expose(case.expected_output.as_ref())?;
        let run_on = |output: &File| {
            let jury = &[input, output, &answer].map(|file| Some(file.as_fd()));
            checker.run(Streams { jury, ..Streams::reading(output.as_fd()) }).map(|(run, _)| run)
        };
        let (run, mut start) = (run_on(output)?, Vec::new());
        output.rewind()?;
        output.take(JURY_KEPT as u64).read_to_end(&mut start)?;
        jury::verdict("checker", &run, &start, || {
            let lacks_answer = answer.metadata()?.len() == 0;
            Ok(self.has_accepted
                || (lacks_answer && jury::has_parse_error(&run))
                || jury::has_decided(&run_on(&answer)?, &[]))
        })
    }
}
